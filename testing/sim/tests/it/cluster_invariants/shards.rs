//! Directed tests of what the shards of a node must do together.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{BfsHandle, Credentials, Residency};
use bb_proto::{Fid, RegionIndex, partition_of};
use bb_runtime::Executor;
use bb_server::shard_id::shard_of;
use bb_sim::bfs::BfsFaults;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};
use futures_util::FutureExt;

use super::{FAILOVER_TIME, FLAGS, client};

/// Runs a test in a healthy cluster whose nodes have three shards.
fn with_shards<F: Future>(
    nodes: usize,
    partitions: u32,
    test: impl FnOnce(Rc<World>) -> F,
) -> F::Output {
    with_shard_count(3, nodes, partitions, test)
}

fn with_shard_count<F: Future>(
    shards: u32,
    nodes: usize,
    partitions: u32,
    test: impl FnOnce(Rc<World>) -> F,
) -> F::Output {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup =
            Setup { devices: 3, data: 2, parity: 1, ..Setup::draw(&rt, Scenario::NodesCalm) };
        let world = World::new(&rt, Setup { nodes, partitions, shards: shards..=shards, ..setup });
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME).await;
        test(world).await
    })
}

/// Stops a node whose second shard hears nothing. True if the shard still had its lease when the
/// map marked the node down.
fn lease_outlives_the_node() -> bool {
    // The only partition is in the first shard, so the handover does not wait for the second.
    with_shards(4, 1, |world| async move {
        let machine = world.machines[3].clone();
        let shard = machine.node().expect("it runs").shards[1].clone();
        machine.mailboxes.stalled.set(Some(1));
        machine.auto_restart.set(false);
        world.rt.spawn(async move { machine.stop(FAILOVER_TIME).await });
        let is_active =
            || world.map().is_some_and(|map| map.is_active(shard.context().shared.node.0));
        let active = || is_active().then(|| "the node is active".to_owned());
        world.wait_for(FAILOVER_TIME, active).await.expect("it is marked down");
        shard.has_lease()
    })
}

/// True if a writer in one shard learns that an fsync of its file has failed in another.
fn fsync_error_crosses_shards() -> bool {
    with_shards(1, 3, |world| async move {
        let node = world.first().node().expect("it runs");
        let begin = |at: usize| node.shards[at].context().shared.process_wide.writers.begin(Fid(7));
        let (bfs, first, second) = (&*node.context().bfs, begin(1), begin(2));
        let file =
            bfs.open(&Credentials::default(), b"/file", FLAGS, 0o644).await.expect("created");
        second.fsync(bfs, &file.bfs_handle).await.expect("nothing has failed yet");
        first.fsync(bfs, &BfsHandle::default()).await.expect_err("no file has that handle");
        second.fsync(bfs, &file.bfs_handle).await.is_err()
    })
}

/// True if the server ends after a write to its second shard's ring has failed.
fn failed_ring_ends_the_node() -> bool {
    with_shards(1, 3, |world| async move {
        let (writer, machine) = (client(&world).await, world.first());
        let log = machine.node().expect("it runs").shards[1].context().log.clone();
        let mut names = (0..).map(|number| format!("/file{number}"));
        let file = loop {
            let name = names.next().expect("a name");
            let file = writer.client.open(name.as_bytes(), FLAGS, 0o644).await.expect("created");
            if shard_of(partition_of(file.fid(), RegionIndex(0), 3), 3) == 1 {
                break file;
            }
        };
        file.pwrite(b"first", 0).await.expect("written");
        file.fsync().await.expect("durable");
        file.pwrite(b"second", 0).await.expect("written");
        machine.log_disk.inject(bb_nvme::FaultKind::WriteError);
        let synced = world.rt.timeout(Duration::from_secs(2), file.fsync()).await;
        assert!(!matches!(synced, Ok(Ok(()))) && log.failed().now_or_never().is_some());
        !machine.is_serving()
    })
}

#[test]
fn node_is_marked_down_only_after_every_shard_has_ended_its_lease() {
    assert!(!lease_outlives_the_node());
}

#[test]
fn failed_fsync_reaches_the_writers_of_all_shards() {
    assert!(fsync_error_crosses_shards());
}

#[test]
fn failed_ring_of_any_shard_ends_the_node() {
    assert!(failed_ring_ends_the_node());
}

#[test]
fn stuck_shard_restarts_the_node() {
    with_shards(3, 8, |world| async move {
        let machine = &world.machines[1];
        let before = machine.entry().expect("it runs").incarnation;
        machine.mailboxes.stalled.set(Some(2));
        world.rt.sleep(Duration::from_secs(25)).await;
        assert!(machine.is_serving(), "a shard may be slow for a while");
        world.rt.sleep(Duration::from_secs(8)).await;
        machine.mailboxes.stalled.set(None);
        assert!(world.wait_until_healthy(5 * FAILOVER_TIME).await, "{}", world.health_problems());
        assert!(machine.entry().expect("it runs").incarnation > before);
    });
}

#[cfg(feature = "mutants")]
#[test]
fn mutants_of_the_shards_are_detected() {
    use bb_mutants::Mutant;
    let with = |mutant: Mutant, test: fn() -> bool| {
        let _mutant = mutant.inject();
        test()
    };
    assert!(with(Mutant::DownBeforeShardsConfirm, lease_outlives_the_node));
    assert!(!with(Mutant::FsyncErrorsPerShard, fsync_error_crosses_shards));
    assert!(!with(Mutant::IgnoreFailedRing, failed_ring_ends_the_node));
}

#[test]
fn transfer_limit_holds_with_one_and_four_shards() {
    for shards in [1, 4] {
        with_shard_count(shards, 1, 8, |world| async move {
            assert_eq!(world.nodes()[0].shards.len(), shards as usize);
            let process = client(&world).await;
            let (mut files, mut syncs) = (Vec::new(), Vec::new());
            for number in 0..270 {
                let path = format!("/f{number}");
                let file =
                    process.client.open(path.as_bytes(), FLAGS, 0o644).await.expect("created");
                super::queued::put(&file, 0, b"data").await;
                files.push(file);
            }
            let hang_max = Duration::from_secs(30);
            world.bfs.set_faults(BfsFaults {
                hang_ppm: 1_000_000,
                hang_max,
                ..BfsFaults::default()
            });
            for file in &files {
                syncs.push(super::queued::start(file, Residency::Sync).await);
            }
            let listed = process.client.operations(false).await.operations;
            let running = listed.iter().filter(|entry| entry.started).count();
            assert_eq!((listed.len(), running), (270, 256), "{shards} shards");
            world.bfs.set_faults(BfsFaults::default());
            for sync in syncs {
                sync.wait(|_| ()).await.expect("completed");
            }
        });
    }
}
