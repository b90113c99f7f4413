//! Self-fencing, the fence command, and the files that wait meanwhile.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bb_client::admin::Policy;
use bb_client::{Client, File};
use bb_proto::meta::{Credentials, Residency};
use bb_runtime::{BufPool, Executor};
use bb_server::bfs::Bfs;
use bb_server::membership::{FenceCommand, FenceFuture};
use bb_server::process_id::ProcessId;
use bb_sim::bfs::{Personality, SimBfs};
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Machine, Operator, Setup, World};

use super::engine::on_bfs;
use super::stranded::{run, write};
use super::{FAILOVER_TIME, FLAGS, REGION_BYTES, client, home_of, in_cluster, primary};

const SECOND: Duration = Duration::from_secs(1);
/// Service must resume within this time.
const STALL_MAX: Duration = Duration::from_secs(30);

fn process_of(machine: &Machine) -> ProcessId {
    machine.node().expect("runs").context().shared.process()
}

async fn holds_lock(world: &World, process: ProcessId) -> bool {
    world.bfs.process_on(99).inspect_lock(process).await.expect("inspected").is_held
}

fn blockers(world: &World) -> Vec<u32> {
    let annexes = world.nodes().into_iter().map(|node| node.context().shared.annex());
    let newest = annexes.max_by_key(|annex| annex.epoch).expect("a node runs");
    newest.fencing.blockers.iter().map(|wait| wait.node).collect()
}

async fn soon(world: &World, what: &str, holds: impl Fn() -> bool) {
    world.wait_for(STALL_MAX, || (!holds()).then(|| what.to_owned())).await.expect("in time");
}

async fn start_sync(file: &File, offset: u64) {
    file.pwrite(b"old", offset).await.expect("written");
    file.fsync().await.expect("durable");
    file.start(Residency::Sync, 0, 0, 0).await.expect("started");
}

/// Starts a sync of "/f" whose write hangs, and returns the machine on which it does.
async fn hang_a_sync(world: &World, client: &Client) -> Rc<Machine> {
    let file = client.open(b"/f", FLAGS, 0o644).await.expect("created");
    let victim = primary(world, home_of(file.fid(), 0));
    world.bfs.hang_writes(victim.number(), true);
    start_sync(&file, 0).await;
    soon(world, "the write hangs", || world.bfs.hung_calls(victim.number()) > 0).await;
    victim
}

#[test]
fn invariant_10_isolated_server_fences_itself() {
    let keeps_lock = || {
        in_cluster(4, |world| async move {
            let process = process_of(world.first());
            world.net.set_offline(&world.first().address, true);
            world.rt.sleep(FAILOVER_TIME).await;
            holds_lock(&world, process).await
        })
    };
    assert!(!keeps_lock());
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::KeepLockWhenIsolated.inject();
        assert!(keeps_lock());
    }
}

#[test]
fn invariant_10_isolated_server_keeps_its_lock_while_a_write_hangs() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let victim = hang_a_sync(&world, &writer.client).await;
        let old = process_of(&victim);
        world.bfs.cache_writes(victim.number(), true);
        world.net.set_offline(&victim.address, true);
        soon(&world, "the node is named", || blockers(&world) == [old.node.0]).await;
        let fid = write(&writer.client, "/f", 0, b"new").await;
        let next = primary(&world, home_of(fid, 0));
        let partition = next.node().expect("runs").partitions().find(|p| p.id() == home_of(fid, 0));
        let has_intents = |of| partition.as_ref().expect("served").state().has_intents(of);
        assert!(has_intents(old) && !has_intents(process_of(&next)), "a handover need not wait");
        world.rt.sleep(STALL_MAX).await;
        assert!(holds_lock(&world, old).await && on_bfs(&world, "/f").is_empty());

        world.bfs.hang_writes(victim.number(), false);
        soon(&world, "the wait ends", || blockers(&world).is_empty()).await;
        run(&writer.client, "/f", Residency::Sync).await;
        world.bfs.cache_writes(victim.number(), false);
        assert_eq!(on_bfs(&world, "/f"), b"new");
        world.rt.sleep(STALL_MAX).await;
        world.net.set_offline(&victim.address, false);
        soon(&world, "the node rejoins", || victim.is_serving()).await;
        assert_eq!(process_of(&victim).incarnation.0, old.incarnation.0 + 1, "one restart");
    });
}

#[test]
fn invariant_10_exit_leaves_no_write_in_the_page_cache() {
    let contents = || {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let bfs = SimBfs::new(&rt, [1; 16]);
            let (old, pool) = (bfs.process(), BufPool::new(4 << 20, false).expect("a pool"));
            let file = old.open(&Credentials::default(), b"/f", FLAGS, 0o644).await;
            let data = vec![(0, pool.alloc(4096).await.freeze())];
            bfs.cache_writes(0, true);
            drop(old.write(&file.expect("created").bfs_handle, data));
            bb_server::fencing::quiesce(&rt, &*old).await;
            bfs.external_write(b"/f", b"new").expect("the successor writes");
            rt.sleep(SECOND).await;
            bfs.cache_writes(0, false);
            bfs.files().remove(&b"/f"[..]).expect("exists")
        })
    };
    assert_eq!(contents(), b"new");
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::ExitWithoutFlush.inject();
        assert_ne!(contents(), b"new");
    }
}

#[test]
fn invariant_10_failed_sync_leaves_no_write_in_the_page_cache() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let victim = hang_a_sync(&world, &writer.client).await;
        world.bfs.cache_writes(victim.number(), true);
        // The write reaches the page cache, and then reports an error.
        victim.node().expect("runs").context().bfs.retire();
        world.bfs.hang_writes(victim.number(), false);
        world.rt.sleep(SECOND).await;
        assert_eq!(on_bfs(&world, "/f"), b"old");
    });
}

#[test]
fn invariant_10_retired_member_is_fenced_only_after_its_last_write() {
    in_cluster(4, |world| async move {
        let writer = client(&world).await;
        let victim = hang_a_sync(&world, &writer.client).await;
        let (node, process) = (victim.node().expect("runs"), process_of(&victim));
        let peer = world.machines[(victim.number() + 1) % 4].node().expect("runs");
        let peer = peer.context();
        node.membership().retire(node.context().bfs.clone());
        for is_fenced in [false, true] {
            world.rt.sleep(2 * SECOND).await;
            assert_eq!(peer.shared.is_fenced(&world.rt, &*peer.bfs, process).await, Ok(is_fenced));
            world.bfs.hang_writes(victim.number(), false);
        }
    });
}

#[test]
fn invariant_8_thawed_server_expires_no_live_session() {
    // A single frozen server is replaced. If all are frozen, they keep their partitions.
    for frozen in [1, 3] {
        in_cluster(3, |world| async move {
            let mut holders = Vec::new();
            for _ in 0..12 {
                let holder = client(&world).await;
                let file = holder.client.open(b"/f", FLAGS, 0o644).await.expect("created");
                file.pwrite(b"kept", 0).await.expect("written");
                file.fsync().await.expect("durable");
                holder.client.unlink(b"/f").await.expect("unlinked");
                holders.push((holder, file));
            }
            world.machines[..frozen].iter().for_each(|machine| machine.freeze());
            world.rt.sleep(3 * STALL_MAX).await;
            world.machines.iter().for_each(|machine| machine.thaw());
            world.rt.sleep(STALL_MAX).await;
            assert_eq!(world.bfs.hidden_names().len(), holders.len(), "{frozen} frozen");
            for (_, file) in &holders {
                assert_eq!(file.fstat().await.expect("still open").size, 4);
            }
        });
    }
}

/// The targets of the fence command's runs.
type Runs = Rc<RefCell<Vec<u32>>>;

/// Runs a test on five nodes with K = 1. The first `hung_runs` of the fence command never end.
fn with_fence_command(hung_runs: usize, test: impl AsyncFnOnce(&Rc<World>, Runs)) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes: 5, devices: 1, data: 2, parity: 1, partitions: 8, ..setup };
        let (world, runs) = (World::new(&rt, setup), Runs::default());
        let (site, targets) = (Rc::downgrade(&world), runs.clone());
        let start = move |node: &bb_cluster::NodeEntry| -> FenceFuture {
            targets.borrow_mut().push(node.id);
            if targets.borrow().len() <= hung_runs {
                return Box::pin(std::future::pending());
            }
            let world = site.upgrade().expect("the test runs");
            let host = world.machines.iter().find(|host| *host.address.0 == *node.address);
            let host = host.expect("a machine");
            world
                .bfs
                .set_personality(Personality { evicts_slowly: true, ..world.bfs.personality() });
            host.auto_restart.set(false);
            host.cut_power();
            Box::pin(async { Ok(()) })
        };
        for machine in &world.machines {
            let (delay, timeout, start) = (15 * SECOND, 5 * SECOND, start.clone());
            let create = move || FenceCommand { delay, timeout, start: Box::new(start.clone()) };
            *machine.fence_command.borrow_mut() = Some(Box::new(create));
        }
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME * 2).await;
        test(&world, runs).await;
    });
}

#[test]
fn fence_command_takes_at_most_k_nodes_across_leaders() {
    with_fence_command(0, async |world, runs| {
        let writer = client(world).await;
        let victim = hang_a_sync(world, &writer.client).await;
        let first = process_of(&victim).node.0;
        victim.freeze();
        soon(world, "the sync resumes", || on_bfs(world, "/f") == b"old").await;
        assert_eq!(*runs.borrow(), [first]);

        world.rt.sleep(2 * STALL_MAX).await;
        let id = world.nodes()[0].membership().leader().expect("a leader");
        let leader = world.machines.iter().find(|m| m.entry().is_some_and(|node| node.id == id.0));
        leader.expect("it runs").freeze();
        soon(world, "it is marked down", || !world.map().expect("a map").is_active(id.0)).await;
        world.rt.sleep(STALL_MAX).await;
        assert_eq!(*runs.borrow(), [first], "the new leader counts the first run");
        world.bfs.hang_writes(victim.number(), false);
        victim.auto_restart.set(true);
        soon(world, "the first node is back", || *runs.borrow() == [first, id.0]).await;
    });
}

#[test]
fn lost_majority_fences_and_restarts_no_server() {
    with_fence_command(1, async |world, runs| {
        let (victim, others) = world.machines.split_last().expect("machines");
        let processes = || others.iter().map(|machine| process_of(machine)).collect::<Vec<_>>();
        let (frozen, before) = (process_of(victim), processes());
        victim.freeze();
        world.rt.sleep(FAILOVER_TIME).await;
        others.iter().for_each(|machine| world.net.set_offline(&machine.address, true));
        world.rt.sleep(2 * STALL_MAX).await;
        assert!(runs.borrow().is_empty() && processes() == before);

        others.iter().for_each(|machine| world.net.set_offline(&machine.address, false));
        soon(world, "the command runs", || runs.borrow().len() == 1).await;
        write(&client(world).await.client, "/f", 0, b"served").await;
        world.rt.sleep(20 * SECOND).await;
        assert!(holds_lock(world, frozen).await, "a run that timed out proves nothing");
        soon(world, "the command runs again", || runs.borrow().len() == 2).await;
        assert_eq!(processes(), before);
    });
}

#[test]
fn files_that_wait_for_fencing_delay_no_other_sync() {
    /// The requested syncs that a node runs at a time.
    const BLOCKED: usize = 256;
    in_cluster(3, |world| async move {
        let writer = client(&world).await;
        let mut machines = world.machines.clone();
        machines.sort_by_key(|machine| machine.node().expect("runs").partitions().count());
        let (owner, victim) = (&machines[1], &machines[2]);
        let (mut blocked, mut others) = (Vec::new(), Vec::new());
        for path in (0..).map(|n: u32| format!("/f{n}")) {
            let file = writer.client.open(path.as_bytes(), FLAGS, 0o644).await.expect("created");
            let on = |region| primary(&world, home_of(file.fid(), region)).number();
            match (on(0) == owner.number(), on(1) == victim.number()) {
                (true, true) if blocked.len() == BLOCKED => break,
                (true, true) => blocked.push(file),
                (true, false) => others.push(path),
                _ => {}
            }
        }
        world.bfs.hang_writes(victim.number(), true);
        futures_util::future::join_all(blocked.iter().map(|file| start_sync(file, REGION_BYTES)))
            .await;
        world.rt.sleep(SECOND).await;
        victim.freeze();
        soon(&world, "the files wait", || !blockers(&world).is_empty()).await;

        // A create that was first sent to the victim would wait for the fencing too.
        let writer = client(&world).await;
        write(&writer.client, &others[0], 0, b"requested").await;
        let sync = Box::pin(run(&writer.client, &others[0], Residency::Sync));
        world.rt.timeout(10 * SECOND, sync).await.expect("a slot is free");

        for file in &blocked {
            file.pwrite(b"more dirty data", 0).await.expect("written");
            file.fsync().await.expect("durable");
        }
        let policy = Policy { sync_percent: Some(0), ..Policy::default() };
        Operator::new(&world).expect("an operator").set(policy).await.expect("set");
        world.rt.sleep(3 * SECOND).await;
        write(&writer.client, &others[1], 0, b"automatic").await;
        soon(&world, "an automatic sync", || on_bfs(&world, &others[1]) == b"automatic").await;
    });
}
