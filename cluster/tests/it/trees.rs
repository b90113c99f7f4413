//! The registry of trees.

use bb_cluster::{
    ClusterState, Command, EventKind, GENERATION_STRIDE, TREES_MAX, Tree, TreeChange, path_chain,
    restored_state,
};
use bb_proto::Fid;
use bb_proto::quorum::QuorumSurvey;
use bb_proto::tree::{TreeMode, TreeState};
use prost::Message;

use crate::events::{count, enabled, lead};

fn tree(path: &str) -> Tree {
    let mix = |sum: u128, byte: &u8| sum.wrapping_mul(257).wrapping_add((*byte).into());
    let fids = path_chain(path.as_bytes()).map(|at| Fid(at.iter().fold(1 << 64, mix)).into());
    Tree {
        path: path.into(),
        fids: fids.collect(),
        mode: TreeMode::Cached.into(),
        ..Tree::default()
    }
}

fn start(state: &mut ClusterState, path: &str) -> String {
    lead(state, Command::tree(TreeChange::Start(tree(path))))
}

#[test]
fn first_tree_does_not_turn_format_11_off() {
    let mut state = enabled(3);
    assert!(!state.map.has_format_11());
    let enable = Command::annex(bb_cluster::AnnexChange::EnableFormat11(()));
    assert_eq!(Command::decode_command(&enable.encode_command()).unwrap(), enable);
    assert_eq!((enable.version, lead(&mut state, enable)), (8, String::new()));
    assert_eq!(start(&mut state, "/a"), "");
    assert!(state.map.has_format_11());
}

#[test]
fn format_13_enables_the_earlier_formats_and_stays_on() {
    let mut state = enabled(3);
    let enable = Command::annex(bb_cluster::AnnexChange::EnableFormat13(()));
    assert_eq!(Command::decode_command(&enable.encode_command()).unwrap(), enable);
    assert_eq!((enable.version, lead(&mut state, enable)), (10, String::new()));
    assert!(state.map.has_format_11() && state.annex.has_format_13);
    // A stored log may enable a lower format after a higher one.
    assert_eq!(lead(&mut state, Command::annex(bb_cluster::AnnexChange::EnableFormat12(()))), "");
    assert_eq!(start(&mut state, "/a"), "");
    assert!(state.annex.has_format_13);
    assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()).unwrap(), state);
}

#[test]
fn first_tree_starts_format_10_and_survives_a_restore() {
    let mut state = enabled(3);
    assert_ne!(start(&mut state, "/"), "");
    assert_eq!(state.map.command_version, 6);
    assert_eq!(start(&mut state, "/a"), "");
    assert_eq!(state.map.command_version, 7);
    assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()).unwrap(), state);
    let survey = QuorumSurvey { annex: state.annex.encode_to_vec(), ..QuorumSurvey::default() };
    state.map.epoch = GENERATION_STRIDE;
    let restored = restored_state(state.map, &[survey, QuorumSurvey::default()], 9).unwrap();
    assert_eq!(restored.annex.trees, state.annex.trees);
}

#[test]
fn delayed_commands_never_skip_or_undo_a_state() {
    use TreeChange::{Activate, End, Remove, Start};
    let mut state = enabled(3);
    start(&mut state, "/a");
    let id = state.annex.trees[0].id;
    for (changes, expected) in [
        ([Start(tree("/a")), Remove(id)], TreeState::Starting),
        ([Activate(id), Remove(id)], TreeState::Active),
        ([End(id), Activate(id)], TreeState::Ending),
        ([End(id), Start(tree("/a"))], TreeState::Ending),
        ([Remove(id), Start(tree("/a"))], TreeState::Starting),
        ([Activate(id), End(id)], TreeState::Starting),
    ] {
        assert_eq!(changes.map(|change| lead(&mut state, Command::tree(change))), ["", ""]);
        assert_eq!(Vec::from_iter(state.annex.all_trees().map(Tree::state)), [expected]);
    }
    assert_eq!(count(&state, EventKind::Tree), 3);
}

#[test]
fn nested_malformed_and_forbidden_trees_are_rejected() {
    let mut state = enabled(3);
    assert_eq!(["/a/b", "/a/bc"].map(|path| start(&mut state, path)), ["", ""]);
    for (path, why) in [
        ("/a", "contains the tree /a/b"),
        ("/a/b/c", "lies in the tree /a/b"),
        ("", "invalid"),
        ("/c/", "invalid"),
        ("/c/../d", "invalid"),
        (&"/c".repeat(21), "at most"),
        (&format!("/{:512}", 1), "at most"),
    ] {
        assert!(start(&mut state, path).contains(why), "{path}");
    }
    let moved = Command::tree(TreeChange::Start(Tree { path: "/x/y".into(), ..tree("/a/b") }));
    assert_eq!(moved.admin_action(), None);
    assert!(lead(&mut state, moved).contains("nested"));
    lead(&mut state, Command::tree(TreeChange::Forbid(true)));
    assert!(start(&mut state, "/c").contains("forbidden"));
    assert_eq!(start(&mut state, "/a/b"), "");
}

#[test]
fn full_registry_fits_a_reply() {
    let mut state = enabled(3);
    for number in 0..256 {
        assert_eq!(start(&mut state, &format!("{}/{number:473}", "/a".repeat(19))), "");
    }
    assert!(start(&mut state, "/b").contains("256 trees"));
    assert!(state.annex.encoded_len() < bb_proto::BODY_BYTES_MAX as usize / 4);
    // From format 24 on, only a client's list must fit.
    let count = usize::try_from(TREES_MAX).unwrap() + bb_proto::tree::SCRATCH_IDS_MAX;
    let trees = vec![state.annex.trees[0].info(); count];
    let list = bb_proto::tree::TreeReply { trees, ..Default::default() };
    assert!(list.encoded_len() < bb_proto::BODY_BYTES_MAX as usize);
}

#[test]
fn write_back_tree_leaves_the_registry_only_after_it_was_sealed() {
    let (mut state, mode) = (enabled(3), TreeMode::WriteBack.into());
    let new = Tree { mode, write_back: Some(bb_cluster::WriteBack::default()), ..tree("/a") };
    let command = Command::tree(TreeChange::Start(new));
    assert_eq!((command.version, lead(&mut state, command)), (11, String::new()));
    assert_eq!(ClusterState::decode_snapshot(&state.encode_snapshot()).unwrap(), state);
    let id = state.annex.trees[0].id;
    let mut change = |change| {
        assert_eq!(lead(&mut state, Command::tree(change)), "");
        state.annex.tree(id).map(|tree| (tree.state(), tree.write_back.clone().unwrap().ending))
    };
    let conclude =
        |ending, failure| TreeChange::Conclude(bb_cluster::Conclusion { id, ending, failure });
    change(TreeChange::Activate(id));
    let (_, first) = change(TreeChange::End(id)).unwrap();
    let failure = bb_proto::Failure::errno(5, "");
    assert_eq!(change(conclude(first, Some(failure))), Some((TreeState::Active, first)));
    let (_, second) = change(TreeChange::End(id)).unwrap();
    // The result of the first attempt says nothing about the names that were made since.
    change(conclude(first, None));
    assert_eq!(change(TreeChange::Remove(id)), Some((TreeState::Ending, second)));
    change(conclude(second, None));
    assert_eq!(change(TreeChange::Remove(id)), None);
}
