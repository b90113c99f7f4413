//! Slices: where writes, prestages, rebuilds and compactions put their blocks.

use std::rc::Rc;
use std::time::Duration;

use bb_client::admin::Policy;
use bb_client::{Client, ClientOptions};
use bb_proto::meta::Residency;
use bb_runtime::Executor;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Setup, World};

use super::engine::{contents, held, on_bfs, state};
use super::stranded::{run, settle, total, write};
use super::{FAILOVER_TIME, FLAGS, expect_bytes, kill_and_keep_down};

const MIB: usize = 1 << 20;

/// Runs a test on two nodes in the default slice and three in slice b, with 1+1 and 84 MiB in b.
fn with_slices<F: Future>(test: impl FnOnce(Rc<World>, Rc<ClientProcess>) -> F) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup {
            nodes: 5,
            slices: &["", "", "b", "b", "b"],
            devices: 2,
            device_bytes: 14 << 20,
            data: 1,
            parity: 1,
            partitions: 8,
            policy: Policy::default(),
            ..Setup::draw(&rt, Scenario::NodesCalm)
        };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME * 2).await;
        let writer = world.connect(options("b")).await.expect("connected");
        test(world, writer).await;
    });
}

fn options(slice: &str) -> ClientOptions {
    let (slice, command_timeout) = (Some(slice.to_owned()), Duration::from_secs(120));
    ClientOptions { slice, command_timeout, ..ClientOptions::default() }
}

async fn slices(client: &Client, path: &str) -> Vec<String> {
    state(client, path).await.slices
}

/// Kills and ejects the node of a machine, and waits for the rebuild.
async fn lose(world: &World, client: &Client, machine: usize) {
    let machine = &world.machines[machine];
    kill_and_keep_down(machine);
    world.rt.sleep(FAILOVER_TIME * 6).await;
    let map = world.map().expect("a map");
    let node = map.nodes.iter().find(|node| *node.address == *machine.address.0).expect("a node");
    world.remove_node(node, false).await.expect("ejected");
    world.rt.sleep(FAILOVER_TIME).await;
    settle(world, "the rebuild ends", async || total(client, |s| s.degraded_groups).await == 0)
        .await;
}

#[test]
fn writes_stay_in_their_slice_and_a_prestage_spreads() {
    with_slices(|world, writer| async move {
        let other = world.connect(options("")).await.expect("connected");
        for (path, len) in [("/tiny", 5), ("/large", 3 * MIB)] {
            write(&writer.client, path, 0, &contents(len, 1)).await;
            assert_eq!(slices(&other.client, path).await, ["b"], "{path}");
            expect_bytes(&world, path.as_bytes(), &contents(len, 1)).await;
        }
        write(&other.client, "/large", 0, &contents(MIB, 2)).await;
        assert_eq!(slices(&other.client, "/large").await, ["", "b"]);
        write(&other.client, "/large", 0, &contents(3 * MIB, 2)).await;
        assert_eq!(slices(&other.client, "/large").await, [""]);

        world.bfs.external_write(b"/input", &contents(12 * MIB, 3)).expect("written");
        run(&writer.client, "/input", Residency::Prestage).await;
        assert_eq!(slices(&writer.client, "/input").await, ["", "b"]);
        run(&writer.client, "/input", Residency::Purge).await;
        assert!(slices(&writer.client, "/input").await.is_empty());

        let refusal = world.connect(options("c")).await.err().expect("no such slice");
        assert!(refusal.contains("the slices are 0, b"), "{refusal}");
    });
}

#[test]
fn rebuild_leaves_a_slice_only_for_redundancy() {
    with_slices(|world, writer| async move {
        let (client, data) = (&writer.client, contents(6 * MIB, 1));
        write(client, "/file", 0, &data).await;
        lose(&world, client, 4).await;
        assert_eq!(slices(client, "/file").await, ["b"]);
        lose(&world, client, 3).await;
        assert_eq!(slices(client, "/file").await, ["", "b"]);
        // The last node of the slice must not hold both copies of new data either.
        write(client, "/new", 0, &data).await;
        assert_eq!(total(client, |status| status.crowded_groups).await, 0);
        kill_and_keep_down(&world.machines[2]);
        world.rt.sleep(FAILOVER_TIME).await;
        expect_bytes(&world, b"/file", &data).await;
        expect_bytes(&world, b"/new", &data).await;
    });
}

/// Writes a clean and a dirty file, which are the oldest of the cluster.
async fn write_bystanders(client: &Client) {
    for path in ["/clean", "/dirty"] {
        write(client, path, 0, &contents(2 * MIB, 1)).await;
    }
    run(client, "/clean", Residency::Sync).await;
}

async fn check_bystanders(world: &World, client: &Client) {
    world.rt.sleep(Duration::from_secs(5)).await;
    let kept = [held(client, "/clean").await.clean, held(client, "/dirty").await.dirty];
    assert_eq!(kept, [2 * MIB as u64; 2]);
}

#[test]
fn slice_that_pins_fill_leaves_the_other_to_its_own_thresholds() {
    with_slices(|world, writer| async move {
        let other = world.connect(options("")).await.expect("connected");
        write_bystanders(&other.client).await;
        run(&writer.client, "/pinned", Residency::Pin).await;
        // That is also more than half of the whole buffer.
        write(&writer.client, "/pinned", 0, &contents(34 * MIB, 2)).await;
        check_bystanders(&world, &other.client).await;
        // The skipped regions are chosen once their own slice fills, and it is not emptied.
        // The thresholds apply to each device, so a region on the emptier ones can stay.
        for file in 0..32 {
            write(&other.client, &format!("/f{file}"), 0, &contents(2 * MIB, file)).await;
            world.rt.sleep(Duration::from_secs(1)).await;
        }
        assert!(held(&other.client, "/clean").await.clean < 2 * MIB as u64);
        assert_eq!(on_bfs(&world, "/dirty").len(), 2 * MIB);
        let buffered = total(&other.client, |s| s.bytes.dirty + s.bytes.clean).await;
        assert!(buffered >= (34 + 8) * MIB as u64, "{buffered}");
    });
}

#[test]
fn full_slice_is_synced_and_purged_while_the_other_keeps_its_data() {
    with_slices(|world, other| async move {
        write_bystanders(&other.client).await;
        let writer = world.connect(options("")).await.expect("connected");
        // The slice holds less than 28 MiB.
        for file in 0..16 {
            write(&writer.client, &format!("/f{file}"), 0, &contents(4 * MIB, file)).await;
        }
        assert_eq!(slices(&writer.client, "/f15").await, [""]);
        expect_bytes(&world, b"/f0", &contents(4 * MIB, 0)).await;
        check_bystanders(&world, &other.client).await;
    });
}

#[test]
fn compaction_keeps_data_in_its_slice() {
    with_slices(|world, writer| async move {
        run(&writer.client, "/hot", Residency::Pin).await;
        let file = writer.client.open(b"/hot", FLAGS, 0o644).await.expect("opened");
        // Each round leaves 16 KiB alive in a group of 1 MiB. All groups are twice the slice.
        for round in 0..80 {
            file.pwrite(&contents(MIB, 1), round * (16 << 10)).await.expect("written");
            file.fsync().await.expect("durable");
        }
        file.close().await.expect("closed");
        assert_eq!(slices(&writer.client, "/hot").await, ["b"]);
        assert!(on_bfs(&world, "/hot").is_empty());
    });
}
