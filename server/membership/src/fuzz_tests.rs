//! Fuzzes the decoder of node records.

use bb_fuzz::{Counting, Target};

use crate::LocalState;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const DIR: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn fuzz_map_records() {
    let map = bb_cluster::ClusterMap { cluster: vec![1; 16], epoch: 3, ..Default::default() };
    Target {
        name: "map-records",
        crate_dir: DIR,
        seeds: vec![
            ("good-snapshot", LocalState::new(bb_proto::NodeId(1), &map).snapshot()),
            ("good-empty", Vec::new()),
            ("bad-newer", vec![8, 100]),
        ],
        repair: None,
        memory_bytes_max: (16 << 10, 64),
        run: &|bytes| {
            let mut state = LocalState::default();
            let read = state.replay(bytes).is_ok();
            let _ = state.map();
            read
        },
    }
    .check();
}
