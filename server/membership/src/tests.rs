//! Tests of a node that does not vote, against a simulated leader.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{
    AnnexChange, Change, ClusterMap, ClusterState, Command, Join, NodeEntry, NodeState,
    PartitionEntry, PlanLimits, Tree, TreeChange, WriteBack,
};
use bb_context::Shared;
use bb_proto::cluster::{Propose, ProposeReply};
use bb_proto::meta::{GetMapReply, decode, encode};
use bb_proto::quorum::ReplicaEnd;
use bb_proto::tree::TreeMode;
use bb_proto::{Code, ConfigNumber, Incarnation, Kind, NodeId, PartitionId, Tick};
use bb_runtime::{Executor, Rt};
use bb_transport::{Address, CallError, CallFuture, CallReply, Caller, LoadReport, Outgoing};
use futures_util::future::LocalBoxFuture;

use crate::local::{LocalState, LocalStore};
use crate::{LocalShards, Membership, RETRY_DELAY, ViewChange, test_log};

const ME: NodeId = NodeId(2);

/// Node 1 of a cluster whose node 3 never replies.
struct FakeLeader {
    rt: Rt,
    state: RefCell<ClusterState>,
    /// The commands that have changed the map.
    applied: RefCell<Vec<Command>>,
    /// So many further requests for the map time out.
    lost_maps: Cell<u32>,
    lease_requests: Cell<u32>,
}

impl FakeLeader {
    /// A cluster from before the annex, in which `commands` were applied.
    fn new(rt: &Rt, commands: Vec<Command>) -> Rc<Self> {
        let first = NodeEntry {
            id: 1,
            address: "n1".into(),
            log: vec![1; 16],
            voter: 1,
            ..NodeEntry::default()
        };
        let map = ClusterMap {
            epoch: 1,
            cluster: vec![1; 16],
            bfs: vec![2; 16],
            nodes: vec![first],
            partitions: vec![PartitionEntry { config: 1, primary: 1, ..PartitionEntry::default() }],
            data: 1,
            region_log2: 26,
            lease_ms: 3_000,
            heartbeat_ms: 250,
            suspect_ms: 2_000,
            ..ClusterMap::default()
        };
        let mut state = ClusterState::new(map, Tick(1)).expect("a valid map");
        let joins = [("n2", 7), ("n3", 3)].map(|(address, log)| {
            let address = address.to_owned();
            Change::Join(Join { log: vec![log; 16], address, witness: true, ..Join::default() })
                .into()
        });
        for command in joins.into_iter().chain(commands) {
            assert_eq!(state.execute(1, &command).rejection, "");
        }
        Rc::new(Self {
            rt: rt.clone(),
            state: RefCell::new(state),
            applied: RefCell::default(),
            lost_maps: Cell::new(0),
            lease_requests: Cell::new(0),
        })
    }

    fn reply(&self, request: &Outgoing) -> Option<Vec<u8>> {
        let mut state = self.state.borrow_mut();
        match request.kind {
            Kind::Propose => {
                let proposal: Propose = decode(&request.body).expect("a proposal");
                let command = Command::decode_command(&proposal.command).expect("a command");
                let before = state.map.epoch;
                let outcome = encode(&state.execute(1, &command));
                if state.map.epoch > before {
                    self.applied.borrow_mut().push(command);
                }
                Some(encode(&ProposeReply { epoch: state.map.epoch, outcome }))
            }
            Kind::GetMap if self.lost_maps.get() > 0 => {
                self.lost_maps.update(|left| left - 1);
                None
            }
            Kind::GetMap => {
                let map = state.map.encode_map();
                Some(encode(&GetMapReply {
                    map,
                    annex: encode(&state.annex),
                    ..Default::default()
                }))
            }
            Kind::Lease => {
                self.lease_requests.update(|count| count + 1);
                Some(vec![0xff; 3])
            }
            _ => None,
        }
    }

    /// A process of node 2, whose stored map is the present one. It has no stored annex.
    async fn process(self: &Rc<Self>) -> Rc<Membership> {
        let rt = &self.rt;
        let map = self.state.borrow().map.clone();
        let log = test_log::empty(rt).await;
        let local = LocalStore::new(rt.clone(), log.clone(), LocalState::new(ME, &map));
        let shared = Rc::new(Shared::new(rt, ME, "n2".into(), Incarnation(1), map, Tick(1)));
        Membership::without_voter(
            rt.clone(),
            log,
            self.clone(),
            shared,
            local,
            PlanLimits::default(),
        )
    }
}

impl Caller for FakeLeader {
    fn call(&self, address: &Address, request: Outgoing) -> CallFuture {
        let body = if &*address.0 == "n1" { self.reply(&request) } else { None };
        let rt = self.rt.clone();
        Box::pin(async move {
            rt.sleep(Duration::from_millis(1)).await;
            let body = body.ok_or(CallError::TimedOut)?;
            Ok(CallReply { body, payload: None, vitals: LoadReport::default() })
        })
    }
}

/// Shards that fail the test if their replicas take roles before format 21.
struct CheckingShards(Rc<Shared>);

impl LocalShards for CheckingShards {
    fn publish(&self, change: ViewChange) {
        assert!(!change.moves_replicas || self.0.annex().has_format_21);
    }

    fn end_lease(&self) -> LocalBoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn drain(
        &self,
        _: PartitionId,
        _: ConfigNumber,
        _: NodeId,
        _: Duration,
    ) -> LocalBoxFuture<'static, bool> {
        Box::pin(async { false })
    }

    fn replica_ends(&self) -> LocalBoxFuture<'static, Vec<ReplicaEnd>> {
        Box::pin(async { Vec::new() })
    }
}

/// Starts node 2 after `commands`. Returns the commands that precede its `Started`, and the state.
fn join_after(commands: Vec<Command>, lost_maps: u32) -> (Vec<Command>, ClusterState) {
    let executor = Executor::simulated(1);
    let rt = &executor.rt();
    executor.block_on(async {
        let leader = FakeLeader::new(rt, commands);
        leader.lost_maps.set(lost_maps);
        let process = leader.process().await;
        process.start(Rc::new(CheckingShards(process.env.shared.clone())));
        rt.timeout(Duration::from_secs(10), process.joined()).await.expect("the node joins");
        let state = leader.state.borrow().clone();
        assert_eq!(state.map.node(ME).map(NodeEntry::state), Some(NodeState::Active));
        assert_eq!(**process.env.shared.annex(), state.annex);
        let mut applied = leader.applied.take();
        assert!(matches!(applied.pop().and_then(|last| last.change), Some(Change::Started(_))));
        (applied, state)
    })
}

fn enable_annex() -> Command {
    Command::annex(AnnexChange::Enable(()))
}

fn enable_21() -> Command {
    Command::annex(AnnexChange::EnableFormat21(()))
}

#[test]
fn formats_are_enabled_before_the_join_although_a_node_is_down() {
    for lost_maps in [0, 5] {
        let (applied, state) = join_after(Vec::new(), lost_maps);
        assert_eq!(applied, [enable_annex(), enable_21()]);
        assert!(!state.annex.has_format_14, "the cluster has no write-back tree");
        assert!(state.annex.directory_leases.is_none(), "format 22 needs an administrator");
    }
}

#[test]
fn join_with_format_21_proposes_no_format() {
    assert_eq!(join_after(vec![enable_annex(), enable_21()], 0).0, []);
}

#[test]
fn format_16_is_enabled_before_the_join_if_a_write_back_tree_was_started() {
    let tree = Tree {
        path: b"/".to_vec(),
        fids: vec![Default::default()],
        mode: TreeMode::WriteBack.into(),
        write_back: Some(WriteBack::default()),
        ..Tree::default()
    };
    let (applied, _) = join_after(vec![enable_annex(), Command::tree(TreeChange::Start(tree))], 0);
    assert_eq!(applied, [enable_21(), Command::tree(TreeChange::EnableFormat16(()))]);
}

#[test]
fn annex_is_not_changed_before_format_21() {
    let executor = Executor::simulated(1);
    let rt = &executor.rt();
    executor.block_on(async {
        let leader = FakeLeader::new(rt, vec![enable_annex()]);
        let forbid = Command::tree(TreeChange::Forbid(true));
        let result = leader.process().await.change_annex(&forbid).await;
        assert_eq!(result.map_err(|failure| failure.kind()), Err(Code::Busy));
        assert_eq!(leader.applied.take(), []);
    });
}

#[test]
fn undecodable_lease_reply_is_retried_after_a_pause() {
    let executor = Executor::simulated(1);
    let rt = &executor.rt();
    executor.block_on(async {
        let leader = FakeLeader::new(rt, Vec::new());
        let process = leader.process().await;
        process.env.lifecycle.join();
        let _ = rt.timeout(RETRY_DELAY * 10, process.renew_lease_loop()).await;
        assert_eq!(leader.lease_requests.get(), 10);
    });
}
