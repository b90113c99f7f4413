//! The commands of versions 4 and 5: quotas, slices and the stored format.

use crate::common::{cluster, run};
use bb_cluster::{Change, Command, Quota, SetSlice, Tick};

#[test]
fn older_commands_keep_the_version_that_the_previous_release_applies() {
    let version = |change| Command::new(change).version;
    assert_eq!(version(Change::Tick(Tick { tick: 1 })), 3);
    assert_eq!(version(Change::Quota(Quota::default())), 4);
}

#[test]
fn quotas_stay_sorted_and_the_map_remembers_that_all_nodes_know_them() {
    let mut state = cluster(3, 8, 1);
    let quota = |gid, limit_bytes| Change::Quota(Quota { gid, limit_bytes });
    assert!(!quota(1, None).is_known_to(&state.map));
    for (gid, limit) in
        [(7, Some(1)), (3, Some(2)), (5, Some(3)), (7, Some(4)), (5, None), (9, None)]
    {
        assert_eq!(run(&mut state, quota(gid, limit)).rejection, "");
    }
    assert_eq!([3, 5, 7, 9].map(|gid| state.map.quota(gid)), [Some(2), None, Some(4), None]);
    assert_eq!(state.map.quotas.len(), 2);
    assert!(quota(1, None).is_known_to(&state.map));
}

#[test]
fn slice_needs_a_known_node_and_a_valid_name() {
    let mut state = cluster(3, 8, 1);
    let mut set = |node, slice: &str| {
        run(&mut state, Change::SetSlice(SetSlice { node, slice: slice.into() }))
            .rejection
            .is_empty()
    };
    assert_eq!(
        [set(2, "b"), set(9, "b"), set(1, "\x1b[2J"), set(3, "0")],
        [true, false, false, true]
    );
    assert_eq!(Vec::from_iter(state.map.slices()), ["", "b"]);
}

#[test]
fn format_8_is_enabled_once_and_only_by_its_own_command() {
    let stored = [0x08, 5, 0xDA, 0x01, 0];
    let mut state = cluster(3, 8, 1);
    let quota = Command::new(Change::Quota(Quota { gid: 1, limit_bytes: Some(1) }));
    assert_eq!(state.execute(1, &Command { format_8: Some(()), ..quota }).rejection, "");
    assert!(!state.map.has_format_8());
    let (epoch, command) = (state.map.epoch, Command::decode_command(&stored).unwrap());
    for _ in 0..2 {
        assert_eq!(state.execute(1, &command).rejection, "");
        assert_eq!((state.map.has_format_8(), state.map.epoch), (true, epoch + 1));
    }
}
