//! Tests of a sync whose data is overwritten while it runs. The BFS must get one of the versions.

use std::time::Duration;

use bb_partition::file::FileChange;
use bb_proto::meta::Residency;
use futures_util::future::join;

use super::world::{HANDLE, simulate};

#[test]
fn sync_saves_a_version_of_data_that_is_overwritten_at_any_moment() {
    for step in 0..200 {
        simulate(step, |world| async move {
            let node = world.start_with_an_empty_file().await;
            node.write_inline(&world, 0, &[1; 1000]).await;
            // A reported mtime selects the fast path.
            let mtime_ns = i64::from(step % 2 == 0);
            node.file(FileChange::RaiseSize { epoch: node.epoch(), size: 1000, mtime_ns }).await;
            world.wait_ms(2_100).await;
            let overwrite = async {
                world.rt.sleep(Duration::from_micros(30 * step)).await;
                node.write_inline(&world, 0, &[2; 1000]).await;
            };
            let (synced, ()) = join(node.run(Residency::Sync, 0), overwrite).await;
            synced.unwrap();
            let saved = world.bfs.get(HANDLE).bytes;
            assert!(saved == [1; 1000] || saved == [2; 1000], "step {step}");
        });
    }
}
