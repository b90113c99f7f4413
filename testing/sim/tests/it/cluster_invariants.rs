//! Directed tests of the invariants (docs/internals/invariants.md) that need several nodes. They
//! run the production clients and servers in the simulated world.

mod appends;
mod background;
mod cache;
mod claims;
mod directory_leases;
mod domains;
mod ejection;
mod engine;
mod events;
mod fencing;
mod former_primary;
mod handles;
mod handover;
mod keeps;
mod links;
mod lost;
mod mounts_and_logs;
mod new_key;
mod old_copies;
mod qos;
mod quarantine;
mod queued;
mod quota;
mod rebalance;
mod rebuild;
mod retention;
mod rollback;
mod scratch;
mod set_id;
mod shards;
mod shutdown;
mod slices;
mod small_files;
mod space_limits;
mod staging;
mod starting;
mod stranded;
mod strict;
mod temporary_files;
mod times;
mod transfers;
mod tree_cache;
mod tree_leases;
mod tree_moves;
mod tree_pages;
mod tree_registry;
mod unfinished;
mod usage;
mod write_back;
mod write_back_loans;

use std::rc::Rc;
use std::time::Duration;

use bb_client::ClientOptions;
use bb_proto::meta::Residency;
use bb_proto::{Fid, NodeId, PartitionId, RegionIndex, Tick, partition_of};
use bb_runtime::Executor;
use bb_sim::bfs::BfsFaults;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Machine, Setup, World};
use bb_transport::Address;

/// The region size in these tests.
const REGION_BYTES: u64 = 1 << 20;
/// Longer than a failover takes.
const FAILOVER_TIME: Duration = Duration::from_secs(12);

/// Runs a test in a healthy 2+1 cluster.
fn in_cluster<F: Future>(nodes: usize, test: impl FnOnce(Rc<World>) -> F) -> F::Output {
    in_cluster_of(nodes, 0, 1, test)
}

/// Runs a test in a cluster whose last `late` nodes have not joined yet.
fn in_cluster_of<F: Future>(
    nodes: usize,
    late: usize,
    parity: u8,
    test: impl FnOnce(Rc<World>) -> F,
) -> F::Output {
    in_seeded_cluster(1, nodes, late, parity, test)
}

fn in_seeded_cluster<F: Future>(
    seed: u64,
    nodes: usize,
    late: usize,
    parity: u8,
    test: impl FnOnce(Rc<World>) -> F,
) -> F::Output {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes, devices: 2, data: 2, parity, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(late).await.expect("a cluster");
        // Wait until the primaries are balanced.
        rt.sleep(FAILOVER_TIME * 2).await;
        test(world).await
    })
}

async fn client(world: &World) -> Rc<ClientProcess> {
    let options =
        ClientOptions { command_timeout: Duration::from_secs(120), ..ClientOptions::default() };
    world.connect(options).await.expect("connected")
}

fn home_of(fid: Fid, region: u32) -> PartitionId {
    partition_of(fid, RegionIndex(region), 8)
}

/// The machine that is the primary of a partition.
fn primary(world: &World, partition: PartitionId) -> Rc<Machine> {
    let map = world.map().expect("a map");
    let node = NodeId(map.partition(partition).expect("the partition exists").primary);
    let is_match = |machine: &&Rc<Machine>| {
        machine.node().is_some_and(|running| running.context().shared.node == node)
    };
    world.machines.iter().find(is_match).cloned().expect("its machine runs")
}

/// Kills the server and keeps it down.
fn kill_and_keep_down(machine: &Machine) {
    machine.auto_restart.set(false);
    machine.kill();
}

fn bytes_of(len: usize, salt: usize) -> Vec<u8> {
    (0..len).map(|at| u8::try_from((at + salt) % 251).unwrap_or(0) + 1).collect()
}

const FLAGS: i32 = libc::O_RDWR | libc::O_CREAT;

async fn expect_bytes(world: &World, path: &[u8], expected: &[u8]) {
    let reader = client(world).await;
    let file = reader.client.open(path, libc::O_RDONLY, 0).await.expect("opened");
    let mut got = vec![0; expected.len() + 1];
    let len = file.pread(&mut got, 0).await.expect("read");
    assert_eq!(len, expected.len());
    assert!(got[..len] == *expected, "the data differs from what was written");
    world.kill_client(&reader);
}

/// Creates a file whose first two regions have different primaries.
async fn spread_file(world: &World, process: &ClientProcess) -> (bb_client::File, Vec<u8>) {
    for n in 0..50 {
        let path = format!("/spread{n}").into_bytes();
        let file = process.client.open(&path, FLAGS, 0o644).await.expect("created");
        let (one, other) = (home_of(file.fid(), 0), home_of(file.fid(), 1));
        if one != other && primary(world, one).address != primary(world, other).address {
            return (file, path);
        }
        file.close().await.expect("closed");
    }
    panic!("no file has regions with different primaries");
}

#[test]
fn invariant_2_partial_commit_completes_after_participant_failover() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let (file, path) = spread_file(&world, &writer).await;
        let participant = primary(&world, home_of(file.fid(), 1));
        let expected = bytes_of(40_000, 3);
        let zeros = vec![0; usize::try_from(REGION_BYTES).expect("small") - 20_000];
        file.pwrite(&expected, REGION_BYTES - 20_000).await.expect("written");
        // The home partition commits, but the participant never receives the commit.
        let own = Address::from("client1");
        world.net.partition(&own, &participant.address);
        let syncing = writer.rt.spawn(async move { file.fsync().await });
        world.rt.sleep(Duration::from_millis(500)).await;
        kill_and_keep_down(&participant);
        world.net.heal_all();
        syncing.await.expect("alive").expect("durable after the failover");
        expect_bytes(&world, &path, &[zeros, expected].concat()).await;
    });
}

#[test]
fn invariant_3_commit_retried_after_failover_is_applied_once() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let file = writer.client.open(b"/again", FLAGS, 0o644).await.expect("created");
        let home = primary(&world, home_of(file.fid(), 0));
        let expected = bytes_of(60_000, 5);
        file.pwrite(&expected, 0).await.expect("written");
        // The home partition's reply is lost.
        world.net.block(&home.address, &Address::from("client1"));
        let syncing = writer.rt.spawn(async move { file.fsync().await });
        world.rt.sleep(Duration::from_millis(800)).await;
        kill_and_keep_down(&home);
        world.net.heal_all();
        syncing.await.expect("alive").expect("durable after the failover");
        expect_bytes(&world, b"/again", &expected).await;
        let partitions = world.nodes().into_iter().flat_map(|node| node.partitions());
        let dirty: u64 = partitions.map(|p| p.state().regions.totals().dirty).sum();
        assert_eq!(dirty, expected.len() as u64);
    });
}

#[test]
fn invariant_7_concurrent_truncates_keep_each_client_in_program_order() {
    let outcome = |rounds| {
        in_cluster(4, |world| async move {
            for _ in 0..rounds {
                bb_sim::scenario::truncate_race::run(&world).await?;
            }
            Ok::<_, String>(())
        })
    };
    assert_eq!(outcome(6), Ok(()));
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::ResendAfterTruncate.inject();
        let violation = outcome(100).expect_err("the mutant is detected");
        assert!(violation.contains("an earlier write survived"), "{violation}");
    }
}

#[test]
fn invariant_1_horizon_survives_failover() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let file = writer.client.open(b"/orphan", FLAGS, 0o644).await.expect("created");
        let id = home_of(file.fid(), 0);
        let home = primary(&world, id);
        file.pwrite(&bytes_of(1_000, 1), 0).await.expect("written");
        file.fsync().await.expect("durable: home knows the file and its region");
        file.pwrite(&bytes_of(200_000, 7), 0).await.expect("written");
        // The blocks reach their members, the commit does not reach the home partition, and the
        // writer dies.
        world.net.block(&Address::from("client1"), &home.address);
        let syncing = writer.rt.spawn(async move { drop(file.fsync().await) });
        world.rt.sleep(Duration::from_secs(5)).await;
        world.kill_client(&writer);
        drop(syncing);
        world.net.heal_all();
        // Members query blocks older than the window W. The home partition advances its horizon
        // before it replies.
        world.rt.sleep(Duration::from_secs(40)).await;
        let horizon = |machine: &Machine| {
            let node = machine.node().expect("runs");
            let replica = node.replicas().into_iter().find(|replica| replica.id() == id);
            replica.map_or(Tick(0), |replica| replica.state().horizon())
        };
        let before = horizon(&home);
        assert!(before > Tick(0), "no orphan query has advanced the horizon");
        kill_and_keep_down(&home);
        world.rt.sleep(FAILOVER_TIME).await;
        let next = primary(&world, id);
        assert_ne!(next.address, home.address);
        assert!(horizon(&next) >= before, "the horizon regressed in the failover");
    });
}

#[test]
fn invariant_1_reset_partition_never_reports_blocks_as_orphans() {
    in_cluster(5, |world| async move {
        assert!(bb_sim::scenario::partition_loss::is_applicable(&world));
        bb_sim::scenario::partition_loss::lose_state(&world)
            .await
            .expect("the surviving data stays readable");
    });
}

#[test]
fn invariant_12_site_power_cut_with_one_corrupt_log_loses_no_data() {
    in_cluster(4, |world| async move {
        const BLOCK: usize = 4096;
        let writer = client(&world).await;
        let file = writer.client.open(b"/power", FLAGS, 0o644).await.expect("created");
        let victim = primary(&world, home_of(file.fid(), 0));
        let size = victim.log_bytes();
        let before = victim.log_disk.peek(0, size);
        let expected = bytes_of(300_000, 11);
        for at in (0..expected.len()).step_by(10_000) {
            file.pwrite(&expected[at..at + 10_000], at as u64).await.expect("written");
            file.fsync().await.expect("durable");
        }
        drop(file);
        for machine in &world.machines {
            machine.auto_restart.set(false);
            machine.cut_power();
        }
        world.kill_client(&writer);
        let after = victim.log_disk.peek(0, size);
        let changed: Vec<usize> = (0..size / BLOCK)
            .filter(|n| before[n * BLOCK..(n + 1) * BLOCK] != after[n * BLOCK..(n + 1) * BLOCK])
            .collect();
        let at = changed[changed.len() / 2] * BLOCK;
        let rotten: Vec<u8> = after[at..at + 64].iter().map(|byte| !byte).collect();
        victim.log_disk.poke(at as u64, &rotten);
        world.machines.iter().for_each(|machine| machine.auto_restart.set(true));
        world.rt.sleep(FAILOVER_TIME * 2).await;
        assert!(!victim.is_serving(), "the node serves despite a corrupt log");
        expect_bytes(&world, b"/power", &expected).await;
    });
}

/// Isolates a primary, with its clock drifting by `own_drift_ppm` and the others' the opposite way.
async fn isolate_primary(world: &Rc<World>, own_drift_ppm: i32) {
    let others: Vec<_> = world.machines.clone();
    let victim = primary(world, PartitionId(0));
    for machine in &world.machines {
        let own = machine.address == victim.address;
        machine.drift_ppm.set(if own { own_drift_ppm } else { -own_drift_ppm });
        machine.kill();
    }
    assert!(
        world.wait_until_healthy(Duration::from_secs(120)).await,
        "{}",
        world.health_problems()
    );
    assert_stops_before_failover(world, &victim, || {
        for other in others.iter().filter(|machine| machine.address != victim.address) {
            world.net.partition(&victim.address, &other.address);
        }
    })
    .await;
}

/// Triggers `event` and samples the cluster every 10 ms. Asserts that the victim's lease ends
/// before another node serves one of its partitions.
async fn assert_stops_before_failover(
    world: &Rc<World>,
    victim: &Rc<Machine>,
    event: impl FnOnce(),
) {
    let victim_node = victim.node().expect("runs");
    let held: Vec<PartitionId> = victim_node.partitions().map(|p| p.id()).collect();
    assert!(!held.is_empty());
    event();
    let (mut ended, mut taken) = (None, None);
    for _ in 0..3_000 {
        let now = world.rt.now();
        if ended.is_none() && !victim_node.has_lease() {
            ended = Some(now);
        }
        let serves = |machine: &&Rc<Machine>| {
            machine.address != victim.address
                && machine.node().is_some_and(|node| {
                    node.has_lease() && node.partitions().any(|p| held.contains(&p.id()))
                })
        };
        if taken.is_none() && world.machines.iter().find(serves).is_some() {
            taken = Some(now);
        }
        world.rt.sleep(Duration::from_millis(10)).await;
    }
    let (ended, taken) = (ended.expect("its lease ends"), taken.expect("another node takes over"));
    // Both are sampled together, so equal times mean that the victim had already stopped.
    assert!(ended <= taken, "the victim served until {ended:?}, and another node from {taken:?}");
}

#[test]
fn lease_of_an_isolated_node_ends_before_failover() {
    in_cluster(4, |world| async move { isolate_primary(&world, 0).await });
}

#[test]
fn lease_of_a_node_with_a_corrupt_log_ends_before_failover() {
    in_cluster(4, |world| async move {
        let victim = primary(&world, PartitionId(0));
        let id = victim.node().expect("runs").context().shared.node;
        let other = world.machines.iter().find(|m| m.address != victim.address).expect("four");
        let membership = other.node().expect("runs").membership().clone();
        let report = || {
            membership.report_corrupt_log(id, "injected by a test");
        };
        assert_stops_before_failover(&world, &victim, report).await;
    });
}

#[test]
fn lease_ends_before_failover_despite_clock_drift() {
    // First with a slow clock on the victim and fast ones elsewhere, which stretches its lease;
    // then the reverse.
    in_cluster(4, |world| async move { isolate_primary(&world, -20_000).await });
    in_cluster(4, |world| async move { isolate_primary(&world, 20_000).await });
}

#[test]
fn node_marked_down_cannot_change_data_while_it_keeps_running() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let file = Rc::new(writer.client.open(b"/down", FLAGS, 0o644).await.expect("created"));
        file.pwrite(&bytes_of(50_000, 1), 0).await.expect("written");
        file.fsync().await.expect("durable");
        // Isolate the primary from the other servers, but not from the client.
        let victim = primary(&world, home_of(file.fid(), 0));
        for machine in world.machines.iter().filter(|m| m.address != victim.address) {
            world.net.partition(&victim.address, &machine.address);
        }
        let expected = bytes_of(50_000, 2);
        file.pwrite(&expected, 0).await.expect("written");
        file.fsync().await.expect("durable through the new primary");
        world.net.heal_all();
        world.rt.sleep(FAILOVER_TIME).await;
        expect_bytes(&world, b"/down", &expected).await;
        assert!(
            world.wait_until_healthy(Duration::from_secs(90)).await,
            "{}",
            world.health_problems()
        );
        expect_bytes(&world, b"/down", &expected).await;
    });
}

#[test]
fn invariant_10_old_primarys_hung_write_never_overwrites_newer_data() {
    in_cluster(4, |world| async move {
        const HANG_MAX: Duration = Duration::from_secs(8);
        let writer = client(&world).await;
        let file = writer.client.open(b"/last", FLAGS, 0o644).await.expect("created");
        let id = home_of(file.fid(), 0);
        file.pwrite(&bytes_of(50_000, 1), 0).await.expect("written");
        file.fsync().await.expect("durable");
        let hang = BfsFaults { hang_ppm: 600_000, hang_max: HANG_MAX, ..BfsFaults::default() };
        world.bfs.set_faults(hang);
        let syncing = writer.rt.spawn(async move {
            if let Ok(operation) = file.start(Residency::Sync, 0, 0, 0).await {
                let _ = operation.wait(|_| {}).await;
            }
        });
        world.rt.sleep(Duration::from_secs(2)).await;
        kill_and_keep_down(&primary(&world, id));
        world.kill_client(&writer);
        drop(syncing);
        world.bfs.set_faults(BfsFaults::default());
        let writer = client(&world).await;
        let file = writer.client.open(b"/last", FLAGS, 0o644).await.expect("opened");
        let newer = bytes_of(50_000, 9);
        file.pwrite(&newer, 0).await.expect("written");
        file.fsync().await.expect("durable");
        for kind in [Residency::Sync, Residency::Purge] {
            let operation = file.start(kind, 0, 0, 0).await.expect("begun");
            operation.wait(|_| {}).await.expect("done");
        }
        world.rt.sleep(HANG_MAX).await;
        expect_bytes(&world, b"/last", &newer).await;
        assert_eq!(world.bfs.files().get(&b"/last"[..]), Some(&newer));
    });
}

#[test]
fn invariant_10_dead_primarys_hung_create_does_not_resurrect_a_file() {
    in_cluster(4, |world| async move {
        const HANG_MAX: Duration = Duration::from_secs(90);
        let creator = client(&world).await;
        let mut replicas = world.nodes().into_iter().flat_map(|node| node.partitions());
        let home = replicas.find(|p| p.state().sessions.iter().next().is_some());
        let home = home.expect("its session is somewhere").id();
        let hang = BfsFaults { hang_ppm: 1_000_000, hang_max: HANG_MAX, ..BfsFaults::default() };
        world.bfs.set_faults(hang);
        let opening = creator.client.clone();
        let creating = creator.rt.spawn(async move { opening.open(b"/made", FLAGS, 0o644).await });
        world.rt.sleep(Duration::from_millis(200)).await;
        kill_and_keep_down(&primary(&world, home));
        world.bfs.set_faults(BfsFaults::default());
        let file = creating.await.expect("alive").expect("created eventually");
        file.close().await.expect("closed");
        creator.client.unlink(b"/made").await.expect("removed");
        world.rt.sleep(HANG_MAX).await;
        assert!(world.bfs.files().is_empty(), "the unlinked file has reappeared");
    });
}

#[test]
fn invariant_7_truncated_data_is_not_read_through_from_the_bfs() {
    in_cluster(4, |world| async move {
        const REGION: usize = 1 << 20;
        let process = client(&world).await;
        let (file, path) = spread_file(&world, &process).await;
        // Only the first region has any state for the file.
        world.bfs.external_write(&path, &bytes_of(2 * REGION, 5)).expect("written");
        file.close().await.expect("closed");
        let file = process.client.open(&path, FLAGS, 0o644).await.expect("opened");
        let mut out = vec![0; 1000];
        assert!(file.pread(&mut out, REGION_BYTES + 500).await.is_ok_and(|len| len == out.len()));
        assert!(!out.contains(&0));
        let other = client(&world).await;
        let truncating = other.client.open(&path, FLAGS, 0o644).await.expect("opened");
        let hang_max = Duration::from_secs(3_000);
        world.bfs.set_faults(BfsFaults { hang_ppm: 1_000_000, hang_max, ..BfsFaults::default() });
        let truncate = other.rt.spawn(async move { truncating.truncate(1000).await });
        world.rt.sleep(Duration::from_secs(1)).await;
        world.bfs.set_faults(BfsFaults::default());
        file.pwrite(&[7; 20_000], 5 * REGION_BYTES).await.expect("written past the truncated size");
        file.fsync().await.expect("durable");
        assert!(file.pread(&mut out, REGION_BYTES + 500).await.is_ok_and(|len| len == out.len()));
        assert!(!truncate.is_finished(), "the BFS truncate is still hung");
        assert!(out.iter().all(|byte| *byte == 0), "truncated data has reappeared");
    });
}

/// The longest write plus fsync during a graceful shutdown of `victim`.
async fn longest_stall(world: &Rc<World>, victim: &Rc<Machine>) -> Duration {
    let writer = client(world).await;
    let ended = Rc::new(std::cell::Cell::new(false));
    let mut files = Vec::new();
    for n in 0..8 {
        let path = format!("/pause{n}").into_bytes();
        files.push(writer.client.open(&path, FLAGS, 0o644).await.expect("created"));
    }
    let (rt, over) = (world.rt.clone(), ended.clone());
    let writing = writer.rt.spawn(async move {
        let mut longest = Duration::ZERO;
        loop {
            for file in &files {
                rt.sleep(Duration::from_millis(20)).await;
                let began = rt.now();
                file.pwrite(&bytes_of(40_000, 7), 0).await.expect("written");
                file.fsync().await.expect("durable");
                longest = longest.max(rt.now().since(began));
            }
            if over.get() {
                break;
            }
        }
        longest
    });
    world.rt.sleep(Duration::from_secs(1)).await;
    victim.auto_restart.set(false);
    let began = world.rt.now();
    victim.stop(Duration::from_secs(10)).await;
    assert!(world.rt.now().since(began) < Duration::from_secs(8), "the shutdown takes too long");
    world.rt.sleep(FAILOVER_TIME).await;
    ended.set(true);
    let longest = writing.await.expect("alive");
    world.kill_client(&writer);
    longest
}

#[test]
fn node_started_right_after_joining_is_not_marked_down() {
    in_cluster_of(4, 1, 1, |world| async move {
        world.add_machine(&world.machines[3]).await.expect("it joins");
        world.rt.sleep(FAILOVER_TIME).await;
        let map = world.map().expect("a map");
        let node = map.nodes.last().expect("nodes");
        assert!(node.is_active() && node.incarnation == 1, "{node:?}");
    });
}

#[test]
fn graceful_shutdown_stalls_writers_for_less_than_a_lease() {
    for lead in [false, true] {
        in_cluster(4, |world| async move {
            let leader = world.nodes()[0].membership().leader().expect("a Raft leader");
            let is_match = |machine: &&Rc<Machine>| {
                let node = machine.node().expect("it runs").context().shared.node;
                (node == leader) == lead
            };
            let victim = world.machines.iter().find(is_match).expect("there are several").clone();
            let longest = longest_stall(&world, &victim).await;
            assert!(longest < Duration::from_millis(500), "{longest:?}, leader: {lead}");
            // Its roles have moved to other nodes. It must be able to rejoin.
            victim.auto_restart.set(true);
            assert!(
                world.wait_until_healthy(FAILOVER_TIME * 5).await,
                "{}",
                world.health_problems()
            );
        });
    }
}

#[test]
fn timed_out_handover_is_retried() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(1).await.expect("a cluster of three");
        rt.sleep(FAILOVER_TIME * 2).await;
        let writer = client(&world).await;
        let hang_max = Duration::from_secs(25);
        for n in 0..40 {
            let path = format!("/busy{n}").into_bytes();
            let file = writer.client.open(&path, FLAGS, 0o644).await.expect("created");
            file.pwrite(&bytes_of(30_000, n), 0).await.expect("written");
            file.fsync().await.expect("durable");
            // Keep every partition busy with calls to a backing file system that hangs.
            let hang = BfsFaults { hang_ppm: 1_000_000, hang_max, ..BfsFaults::default() };
            let clock = writer.rt.clone();
            drop(writer.rt.spawn(async move {
                sync_forever(&clock, &file).await;
            }));
            if n == 39 {
                world.bfs.set_faults(hang);
            }
        }
        let machine = world.machines[3].clone();
        world.add_machine(&machine).await.expect("joins");
        rt.sleep(hang_max * 2).await;
        world.bfs.set_faults(BfsFaults::default());
        rt.sleep(Duration::from_secs(90)).await;
        let map = world.map().expect("a map");
        let node = machine.node().expect("it runs").context().shared.node.0;
        let primaries = map.partitions.iter().filter(|entry| entry.primary == node).count();
        assert_eq!(primaries, 2, "an even share of eight partitions");
    });
}

/// Writes and syncs a file forever.
async fn sync_forever(rt: &bb_runtime::Rt, file: &bb_client::File) {
    loop {
        rt.sleep(Duration::from_millis(200)).await;
        let _ = file.pwrite(&bytes_of(100, 1), 0).await;
        if let Ok(operation) = file.start(Residency::Sync, 0, 0, 0).await {
            let _ = operation.wait(|_| {}).await;
        }
    }
}

#[test]
fn voter_readded_with_a_new_raft_id_can_restart() {
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
    in_cluster_of(5, 0, 2, |world| async move {
        let replaced = &world.machines[1];
        replaced.auto_restart.set(false);
        replaced.kill();
        world.rt.sleep(FAILOVER_TIME).await;
        let entry = world.map().and_then(|map| {
            let mut nodes = map.nodes.iter().filter(|node| !node.has_left());
            nodes.find(|node| node.address == *replaced.address.0).cloned()
        });
        // Four nodes have three voters, and five nodes have five. So one of the other nodes stops
        // voting and later votes again.
        world.remove_node(&entry.expect("known"), false).await.expect("removed");
        let voters = || {
            let map = world.map().expect("a map");
            map.nodes.iter().map(|node| node.voter).collect::<Vec<_>>()
        };
        for _ in 0..60 {
            if voters().iter().filter(|voter| **voter > 0).count() > 3 {
                world.rt.sleep(FAILOVER_TIME).await;
            }
        }
        world.add_machine(replaced).await.expect("joined");
        assert!(world.wait_until_healthy(RECOVERY_TIMEOUT).await, "{}", world.health_problems());
        let new = || voters().into_iter().filter(|voter| *voter > 5).count();
        for _ in 0..60 {
            if new() < 2 {
                world.rt.sleep(FAILOVER_TIME).await;
            }
        }
        assert_eq!(new(), 2, "new numbers: {:?}", voters());
        for machine in &world.machines {
            machine.auto_restart.set(false);
            machine.kill();
            machine.auto_restart.set(true);
            world.rt.sleep(FAILOVER_TIME).await;
            assert!(
                world.wait_until_healthy(RECOVERY_TIMEOUT).await,
                "{}",
                world.health_problems()
            );
        }
    });
}

#[test]
fn two_servers_reconnect_after_one_changes_its_address() {
    in_cluster(2, |world| async move {
        world.machines.iter().for_each(|machine| kill_and_keep_down(machine));
        *world.machines[1].moved_to.borrow_mut() = Some(Address::from("elsewhere"));
        world.machines.iter().for_each(|machine| machine.start());
        for machine in &world.machines {
            assert!(
                machine.start_until_serving(FAILOVER_TIME * 4).await,
                "no Raft leader was elected"
            );
        }
        let map = world.map().expect("a map");
        assert!(map.nodes.iter().any(|node| node.address == "elsewhere"));
    });
}

#[test]
fn cluster_returns_after_all_servers_have_changed_their_addresses() {
    in_cluster(5, |world| async move {
        let writer = client(&world).await;
        let data = bytes_of(300_000, 1);
        let file = writer.client.open(b"/f", FLAGS, 0o644).await.expect("opened");
        file.pwrite(&data, 0).await.expect("written");
        file.close().await.expect("closed");
        world.kill_client(&writer);
        world.machines.iter().for_each(|machine| kill_and_keep_down(machine));
        for (number, machine) in world.machines.iter().enumerate() {
            // The first server takes the last one's old address, where the clients look too.
            let address = match number {
                0 => world.machines[4].address.clone(),
                _ => Address::from(format!("elsewhere{number}").as_str()),
            };
            *machine.moved_to.borrow_mut() = Some(address);
            machine.auto_restart.set(true);
        }
        world.rt.sleep(FAILOVER_TIME * 3).await;
        assert!(world.machines.iter().all(|machine| machine.is_serving()));
        expect_bytes(&world, b"/f", &data).await;
    });
}

#[test]
fn writes_after_a_graceful_shutdown_do_not_wait_for_a_lease() {
    const FILES: usize = 24;
    // Shorter than the half second between lease replies, which would also announce the new map.
    const WAIT_MAX: Duration = Duration::from_millis(250);
    in_cluster(5, |world| async move {
        let rt = world.rt.clone();
        let writer = client(&world).await;
        let mut files = Vec::new();
        for n in 0..FILES {
            let path = format!("/f{n}");
            files.push(writer.client.open(path.as_bytes(), FLAGS, 0o644).await.expect("opened"));
        }
        for (number, machine) in world.machines.iter().enumerate() {
            machine.auto_restart.set(false);
            machine.stop(FAILOVER_TIME).await;
            let stopped = rt.now();
            let writes = files.iter().map(|file| async {
                file.pwrite(&bytes_of(100, 1), 0).await.expect("written");
                file.fsync().await.expect("durable");
            });
            futures_util::future::join_all(writes).await;
            let waited = rt.now().since(stopped);
            assert!(waited < WAIT_MAX, "{waited:?} after the shutdown of server {number}");
            assert!(machine.start_until_serving(FAILOVER_TIME).await);
            machine.auto_restart.set(true);
            assert!(
                world.wait_until_healthy(FAILOVER_TIME * 8).await,
                "{}",
                world.health_problems()
            );
        }
    });
}

#[test]
fn invariant_15_failed_close_leaves_no_committed_data_beyond_the_size() {
    in_cluster(3, |world| async move {
        let options =
            ClientOptions { command_timeout: Duration::from_secs(3), ..ClientOptions::default() };
        let writer = world.connect(options).await.expect("connected");
        let (file, path) = spread_file(&world, &writer).await;
        // The first 2 MiB fill a group, which is committed. The rest is written at the close.
        file.pwrite(&bytes_of((2 << 20) + 50_000, 1), REGION_BYTES).await.expect("written");
        world.rt.sleep(Duration::from_millis(100)).await;
        let disks = || world.machines.iter().flat_map(|machine| &machine.disks);
        disks().for_each(bb_nvme::SimDisk::stall);
        file.close().await.expect_err("no device stores the last group");
        disks().for_each(bb_nvme::SimDisk::release);
        let size = client(&world).await.client.stat(&path).await.expect("exists").size;
        assert_eq!(size, 3 * REGION_BYTES);
    });
}
