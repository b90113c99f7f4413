//! Tests of the fast path for the sync of a small file.

use bb_partition::file::FileChange;
use bb_proto::meta::{FileTruncate, Residency, encode};
use bb_proto::{Kind, OpId};
use futures_util::future::join;

use super::world::{FID, HANDLE, ServerProcess, World, server, simulate};

const MTIME_NS: i64 = 77;

/// Starts a server with a closed file of `size` bytes, of which the first 1,000 are dirty.
async fn start(world: &World, size: u64) -> ServerProcess {
    let node = world.start_with_an_empty_file().await;
    node.write_inline(world, 0, &[1; 1000]).await;
    node.file(FileChange::RaiseSize { epoch: node.epoch(), size, mtime_ns: MTIME_NS }).await;
    world.wait_ms(2_100).await;
    node
}

/// Starts a sync whose write hangs until the gate opens.
async fn hung_sync(world: &World, node: &ServerProcess) -> OpId {
    world.bfs.gate_closed.set(true);
    let op = node.begin(Residency::Sync, 0).await.unwrap();
    world.wait_ms(100).await;
    assert!(node.has_intent());
    op
}

async fn assert_succeeds(node: &ServerProcess, op: OpId) {
    let state = node.status(op, 5_000, false).await;
    assert!(state.ended && state.failure.is_none(), "{state:?}");
}

fn assert_durable(world: &World, bytes: &[u8]) {
    let file = world.bfs.get(HANDLE);
    assert!(file.durable == bytes);
    assert_eq!(file.durable_mtime_ns, MTIME_NS);
}

#[test]
fn small_file_takes_one_fsync_and_three_log_writes() {
    simulate(1, |world| async move {
        let node = start(&world, 1000).await;
        let before = node.log.stats().groups;
        assert_eq!(node.run(Residency::Sync, 0).await.unwrap().bytes_done, 1000);
        world.wait_ms(50).await;
        assert_durable(&world, &[1; 1000]);
        assert_eq!((world.bfs.fsyncs.get(), node.log.stats().groups - before), (1, 3));
        let record = node.partition(0).file(FID).unwrap();
        assert!(record.synced && record.rare().sync.is_none() && record.rare().queue.is_empty());
    });
}

#[test]
fn small_file_that_ends_in_a_hole_gets_its_size() {
    simulate(2, |world| async move {
        start(&world, 2000).await.run(Residency::Sync, 0).await.unwrap();
        assert_durable(&world, &[[1; 1000], [0; 1000]].concat());
    });
}

#[test]
fn small_file_stays_dirty_after_a_writeback_error() {
    simulate(3, |world| async move {
        let node = start(&world, 1000).await;
        world.bfs.writeback_fails.set(true);
        assert_eq!(node.run(Residency::Sync, 0).await.unwrap_err().errno, libc::EIO);
        assert_eq!(node.counts().await.dirty, 1000);
        node.run(Residency::Sync, 0).await.unwrap();
        assert_durable(&world, &[1; 1000]);
    });
}

#[test]
fn invariant_9_write_during_a_small_sync_stays_dirty() {
    simulate(4, |world| async move {
        let node = start(&world, 1000).await;
        let op = hung_sync(&world, &node).await;
        node.write_inline(&world, 0, &[2; 10]).await;
        world.bfs.open_gate();
        assert_succeeds(&node, op).await;
        let counts = node.counts().await;
        assert_eq!((counts.dirty, counts.clean), (10, 990));
    });
}

#[test]
fn invariant_7_truncate_and_small_sync_do_not_deadlock() {
    simulate(5, |world| async move {
        let node = start(&world, 1000).await;
        let op = hung_sync(&world, &node).await;
        let request =
            FileTruncate { capability: (&server()).into(), size: 10, session: 1, sequence: 1 };
        let finish = async {
            world.wait_ms(100).await;
            world.bfs.open_gate();
            assert_succeeds(&node, op).await;
        };
        join(node.call(Kind::FileTruncate, 0, encode(&request)), finish).await.0.unwrap();
        assert_eq!(world.bfs.get(HANDLE).durable, [1; 10]);
    });
}

#[test]
fn small_sync_is_resumed_after_a_crash() {
    simulate(6, |world| async move {
        let node = start(&world, 1000).await;
        let op = hung_sync(&world, &node).await;
        world.kill(node, true);
        world.bfs.open_gate();
        assert_succeeds(&world.start().await, op).await;
        assert_durable(&world, &[1; 1000]);
    });
}

#[cfg(feature = "mutants")]
#[test]
fn missing_fsyncs_are_found() {
    use bb_mutants::Mutant;
    for mutant in [Mutant::CleanBeforeBfsFsync, Mutant::TrustLooseChange] {
        let _injection = mutant.inject();
        let result = std::panic::catch_unwind(small_file_takes_one_fsync_and_three_log_writes);
        assert!(result.is_err(), "{mutant:?} is not found");
    }
}
