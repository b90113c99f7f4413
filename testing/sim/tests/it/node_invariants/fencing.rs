//! When a free lock proves that a process has exited, and when the lock test refuses a server. See
//! invariant 10 (fencing).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, NodeEntry, NodeState};
use bb_proto::NodeId;
use bb_proto::meta::{NodeStatus, encode};
use bb_runtime::{Executor, Rt};
use bb_server::bfs::Bfs;
use bb_server::fencing::{Fencing, LockError, LockTest, take_lock};
use bb_server::process_id::ProcessId;
use bb_sim::bfs::{EVICTION_TIME, Personality, SimBfs, SimProcess};
use bb_sim::scenario::local_locks::lose_locks;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};
use bb_transport::{Address, CallError, CallFuture, CallReply, Caller, LoadReport, Outgoing};

/// Node 2 answers status requests with the listed incarnations, and then with the last one forever.
/// Incarnation 0 stands for no reply.
struct Peer(RefCell<Vec<u64>>);

impl Caller for Peer {
    fn call(&self, address: &Address, _: Outgoing) -> CallFuture {
        let mut replies = self.0.borrow_mut();
        let incarnation = match replies.len() {
            _ if &*address.0 != "n2" => 0,
            1 => replies[0],
            _ => replies.remove(0),
        };
        let body = encode(&NodeStatus { node: 2, incarnation, ..NodeStatus::default() });
        let reply = CallReply { body, payload: None, vitals: LoadReport::default() };
        let reply = if incarnation == 0 { Err(CallError::TimedOut) } else { Ok(reply) };
        Box::pin(std::future::ready(reply))
    }
}

/// The view of node 1, on host 1, of a cluster of three nodes in their first incarnation.
struct Observer {
    rt: Rt,
    bfs: SimBfs,
    process: Rc<SimProcess>,
    fencing: Fencing,
    map: ClusterMap,
}

const SECOND: ProcessId = ProcessId::new(2, 1);
const THIRD: ProcessId = ProcessId::new(3, 1);

impl Observer {
    async fn start(&self, process: ProcessId, host: usize) -> Rc<SimProcess> {
        let started = self.bfs.process_on(host);
        started.hold_lock(process).await.expect("takes its lock");
        started
    }

    fn mark_down(&mut self, process: ProcessId) {
        self.map.nodes[process.node.0 as usize - 1].set_state(NodeState::Down);
    }

    async fn is_fenced(&self, process: ProcessId) -> bool {
        let fenced =
            self.fencing.is_fenced(&self.rt, &*self.process, &self.map, NodeId(1), process);
        fenced.await.expect("inspects the lock")
    }

    async fn test_locks(&self, replies: &[u64]) -> Result<(), LockError> {
        let Self { rt, fencing, map, .. } = self;
        let (bfs, caller) = (&*self.process, &Peer(RefCell::new(replies.to_vec())));
        LockTest { rt, bfs, caller, fencing, map, this_node: Some(NodeId(1)) }.at_start().await
    }
}

fn observe(test: impl AsyncFnOnce(Observer)) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    let node = |id| {
        let mut node = NodeEntry { id, address: format!("n{id}"), ..NodeEntry::default() };
        node.incarnation = 1;
        node.set_state(NodeState::Active);
        node
    };
    let map = ClusterMap { nodes: (1..=3).map(node).collect(), ..ClusterMap::default() };
    let bfs = SimBfs::new(&rt, [1; 16]);
    let process = bfs.process_on(1);
    executor.block_on(test(Observer { rt, bfs, process, fencing: Fencing::default(), map }));
}

#[test]
fn invariant_10_free_lock_of_another_host_counts_only_once_locks_are_shown_to_be_shared() {
    observe(async |mut observer| {
        drop(observer.start(THIRD, 3).await);
        observer.mark_down(THIRD);
        assert!(!observer.is_fenced(THIRD).await, "no lock has been seen held");
        let neighbour = observer.start(SECOND, 1).await;
        observer.test_locks(&[1]).await.expect("passes");
        assert!(!observer.is_fenced(THIRD).await, "a lock of the same host shows nothing");
        drop(neighbour);
        let _second = observer.start(ProcessId::new(2, 2), 2).await;
        observer.test_locks(&[2]).await.expect("passes");
        assert!(observer.is_fenced(THIRD).await);
    });
}

#[test]
fn invariant_10_hung_server_is_not_fenced_after_a_remount_with_node_local_locks() {
    observe(async |mut observer| {
        let _running = (observer.start(SECOND, 2).await, observer.start(THIRD, 3).await);
        observer.test_locks(&[1]).await.expect("passes");
        observer.mark_down(THIRD);
        observer.bfs.remount(1, true);
        assert!(!observer.is_fenced(THIRD).await);
        observer.bfs.remove_lock_file(THIRD);
        assert!(observer.is_fenced(THIRD).await, "an administrator has declared it dead");
    });
}

#[test]
fn invariant_10_server_that_ran_without_a_visible_lock_is_fenced_only_by_its_successor() {
    observe(async |mut observer| {
        observer.bfs.remount(2, true);
        let second = observer.start(SECOND, 2).await;
        observer.test_locks(&[1]).await.expect_err("its lock is not visible");
        let _third = observer.start(THIRD, 3).await;
        observer.test_locks(&[1]).await.expect("this host's mount works");
        observer.mark_down(SECOND);
        assert!(!observer.is_fenced(SECOND).await);
        drop(second);
        observer.bfs.remount(2, false);
        let _successor = observer.start(ProcessId::new(2, 2), 2).await;
        observer.map.nodes[1].incarnation = 2;
        observer.test_locks(&[2]).await.expect("passes");
        assert!(observer.is_fenced(SECOND).await);
    });
}

#[test]
fn invariant_10_evicted_member_is_not_fenced() {
    observe(async |observer| {
        let _second = observer.start(SECOND, 2).await;
        observer.test_locks(&[1]).await.expect("passes");
        observer.bfs.evict(2);
        assert!(!observer.is_fenced(SECOND).await);
    });
}

#[test]
fn invariant_10_node_local_locks_suffice_on_one_host() {
    observe(async |mut observer| {
        observer.bfs.remount(1, true);
        let second = observer.start(SECOND, 1).await;
        observer.test_locks(&[1]).await.expect("passes");
        observer.mark_down(SECOND);
        assert!(!observer.is_fenced(SECOND).await);
        drop(second);
        assert!(observer.is_fenced(SECOND).await);
    });
}

#[test]
fn peer_that_dies_restarts_or_renews_its_lock_during_the_test_causes_no_refusal() {
    observe(async |observer| {
        drop(observer.start(SECOND, 2).await);
        observer.test_locks(&[0]).await.expect("it is dead");
        observer.test_locks(&[1, 0]).await.expect("it dies after its first reply");
        observer.test_locks(&[1, 2]).await.expect("it restarts after its first reply");
        let second = observer.start(SECOND, 2).await;
        observer.bfs.evict(2);
        let renew = async {
            observer.rt.sleep(bb_server::fencing::RENEWAL_INTERVAL).await;
            second.hold_lock(SECOND).await
        };
        let (tested, renewed) = futures_util::future::join(observer.test_locks(&[1]), renew).await;
        assert_eq!((tested, renewed), (Ok(()), Ok(())));
    });
}

#[test]
fn start_waits_for_the_lock_of_a_start_that_lost_power() {
    observe(async |observer| {
        observer.bfs.set_personality(Personality { evicts_slowly: true, ..Personality::default() });
        let own = ProcessId::new(1, 1);
        observer.start(own, 1).await.lose_power();
        let began = observer.rt.now();
        take_lock(&observer.rt, &*observer.process, own).await.expect("takes the lock");
        assert!(observer.rt.now().since(began) >= EVICTION_TIME);
        let copy = observer.bfs.process_on(2);
        assert_eq!(take_lock(&observer.rt, &*copy, own).await, Err(LockError::InUse(own)));
    });
}

#[test]
fn invariant_10_server_with_node_local_locks_cannot_join_or_stay() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let world = World::new(&rt, Setup { nodes: 4, data: 2, parity: 1, partitions: 4, ..setup });
        world.start_cluster(1).await.expect("a cluster");
        world.bfs.remount(3, true);
        let refusal = world.add_machine(&world.machines[3]).await.expect_err("it cannot join");
        assert!(refusal.contains("localflock"), "{refusal}");
        assert!(world.wait_until_healthy(Duration::from_secs(30)).await);
        assert_eq!(lose_locks(&world).await, Ok(()));
    });
}
