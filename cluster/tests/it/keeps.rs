//! Format 23, and the registry of kept directories.

use bb_cluster::{
    AnnexChange, ClusterState, Command, EventKind, Footprint, Keep, KeepChange, KeepEnd,
    Measurement, Tree, TreeChange,
};
use bb_proto::Fid;
use bb_proto::meta::Credentials;
use bb_proto::tree::{TreeMode, TreeState};
use prost::Message;

use crate::events::{enabled, lead};

fn keep(uid: u32, directory: u128, expires_ms: u64) -> Keep {
    Keep {
        path: format!("/d{directory}").into(),
        fid: Fid(directory).into(),
        user: Credentials { uid, ..Credentials::default() },
        expires_ms,
        ..Keep::default()
    }
}

fn start(state: &mut ClusterState, new: Keep) -> String {
    lead(state, Command::keep(KeepChange::Start(new)))
}

fn end(state: &mut ClusterState, id: u64, expired_ms: Option<u64>) {
    assert_eq!(lead(state, Command::keep(KeepChange::End(KeepEnd { id, expired_ms }))), "");
}

#[test]
fn format_23_switches_the_cache_on_once_and_leaves_directory_leases_off() {
    let mut state = enabled(3);
    let enable = || Command::annex(AnnexChange::EnableFormat23(()));
    assert_eq!(state.encode_snapshot()[..2], [8, 13], "release 0.5 reads this version");
    assert_eq!(lead(&mut state, enable()), "");
    assert_eq!(state.encode_snapshot()[..2], [8, 14]);
    assert_eq!(state.map.command_version, 19);
    assert!(state.annex.read_cache == Some(true) && state.annex.directory_leases.is_none());
    assert_eq!(lead(&mut state, Command::annex(AnnexChange::ReadCache(false))), "");
    assert_eq!(lead(&mut state, enable()), "");
    assert_eq!(state.annex.read_cache, Some(false));
}

#[test]
fn renewal_keeps_the_id_and_outlasts_a_late_expiry() {
    let mut state = enabled(3);
    for expires_ms in [100, 300, 200] {
        assert_eq!(start(&mut state, keep(5, 1, expires_ms)), "");
    }
    let [entry] = &state.annex.keeps.clone()[..] else { panic!("one keep") };
    assert!(entry.expires_ms == 300 && entry.revision == entry.id + 2);
    assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()).unwrap(), state);
    assert_eq!(state.annex.for_clients().keeps, []);
    end(&mut state, entry.id, Some(100));
    assert!(!state.annex.has_keep_ended(entry.id));
    end(&mut state, entry.id, Some(300));
    assert!(state.annex.has_keep_ended(entry.id));
    assert!(!state.annex.has_keep_ended(state.annex.epoch + 1), "a later keep is only unknown");
    let last = state.events.events.last().unwrap();
    assert!(last.is(EventKind::Keep) && last.text == "end the keep of /d1 for user 5");
    assert_eq!(last.without_paths().text, "end the keep of (path hidden)");
}

#[test]
fn new_keep_gets_all_its_room_or_none_and_a_growing_one_the_rest() {
    let mut state = enabled(3);
    for directory in [1, 2] {
        assert_eq!(start(&mut state, keep(5, directory, 9)), "");
    }
    let mut measure = |index: usize, bytes, files| {
        let Keep { id, path, .. } = state.annex.keeps[index].clone();
        let limit = Footprint { bytes: 100, files: 10 };
        let new = Measurement { id, path, needed: Footprint { bytes, files }, limit };
        assert_eq!(lead(&mut state, Command::keep(KeepChange::Measure(new))), "");
        state.annex.keeps[index].reserved.map(|reserved| reserved.bytes)
    };
    assert_eq!(measure(0, 60, 5), Some(60));
    assert_eq!(measure(1, 41, 1), None);
    assert_eq!(measure(1, 1, 6), None);
    assert_eq!(measure(1, 30, 5), Some(30));
    assert_eq!(measure(0, 90, 5), Some(70));
}

#[test]
fn one_user_cannot_fill_the_registry_and_all_users_cannot_overflow_it() {
    let mut state = enabled(3);
    let mut fill = |uid| {
        let long = |directory| Keep { path: vec![b'/'; 512], ..keep(uid, directory, 9) };
        (1..100).take_while(|directory| start(&mut state, long(*directory)).is_empty()).count()
    };
    assert_eq!([fill(1), fill(2)], [16, 16]);
    assert!((3..20).map(fill).any(|count| count == 0));
    assert!(state.annex.encoded_len() < 66 << 10);
    assert_eq!(start(&mut state, Keep { path: vec![b'/'; 512], ..keep(1, 1, 1 << 40) }), "");
    assert!(start(&mut state, Keep { path: vec![b'/'; 513], ..keep(0, 1, 9) }).contains("512"));
}

#[test]
fn keep_ends_only_the_tree_that_it_has_started() {
    for (is_for_keep, expected) in [(true, TreeState::Ending), (false, TreeState::Starting)] {
        let mut state = enabled(3);
        let tree = Command::tree(TreeChange::Start(Tree {
            path: b"/d1".into(),
            fids: vec![Fid(9).into(), Fid(1).into()],
            mode: TreeMode::Cached.into(),
            uid: 5,
            is_for_keep,
            ..Tree::default()
        }));
        assert_eq!(lead(&mut state, tree.clone()).is_empty(), !is_for_keep);
        assert_eq!(start(&mut state, keep(5, 1, 9)), "");
        assert_eq!(lead(&mut state, tree), "");
        let id = state.annex.keeps[0].id;
        end(&mut state, id, None);
        assert_eq!(state.annex.trees[0].state(), expected);
    }
}

#[test]
fn footprint_rounds_a_tail_up_to_its_block() {
    let sizes = [1, 4_097, 175 << 10, 1 << 20, (3 << 20) + 1];
    let expected = [4 << 10, 8 << 10, 256 << 10, 1 << 20, (3 << 20) + (4 << 10)];
    assert_eq!(sizes.map(|size| Footprint::of_file(size).bytes), expected);
}
