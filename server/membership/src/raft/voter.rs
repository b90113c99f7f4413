//! This node's Raft voter.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bb_bfs::BfsError;
use bb_cluster::{Change, ClusterMap, ClusterState, Command, CommandResult, MapError};
use bb_commitlog::{Log, LogError};
use bb_consensus::{Consensus, CreateError, Role, Settings, StartError, StopReason, VoterNumber};
use bb_context::event_queue::unix_ms;
use bb_proto::meta::decode;
use bb_proto::{Code, Failure, NodeId};
use bb_runtime::{Rt, boxed};
use futures_util::future::LocalBoxFuture;

use crate::Membership;
use crate::env::Env;
use crate::raft::network::{AddressOverrides, RaftNetwork};
use crate::raft::state_machine::{MapStateMachine, ReplicatedState};
use crate::raft::storage::{Mirror, RaftReplay, RaftStorage, StorageHandle};

/// An error from starting a voter.
#[derive(Debug, thiserror::Error)]
pub enum VoterError {
    /// The Raft log cannot be loaded.
    #[error("Raft log: {0}")]
    Start(#[from] StartError),
    /// The stream of a previous voter cannot be retired.
    #[error("Raft log: {0}")]
    Log(#[from] LogError),
    /// A new Raft group cannot be created.
    #[error("cannot create the Raft group: {0}")]
    Create(#[from] CreateError),
    /// The backing file system cannot show whether the Raft majority was restored.
    #[error("cannot look for a restored cluster map: {0}")]
    Bfs(#[from] BfsError),
    /// The map of a restore is invalid.
    #[error("cannot create the Raft group: {0}")]
    Map(#[from] MapError),
    /// The log holds a command or a snapshot that this program cannot apply.
    #[error("{0}; install the release that the other servers run")]
    Incompatible(StopReason),
}

/// This node's member of the Raft group.
pub(crate) struct Voter {
    rt: Rt,
    pub(crate) consensus: Consensus,
    pub(crate) replicated: Rc<ReplicatedState>,
    pub(crate) store: Rc<RaftStorage>,
    pub(crate) moved: Rc<AddressOverrides>,
    /// A change of voters is in progress.
    pub(crate) changing: Cell<bool>,
    /// The last term in which [`Self::catch_up`] succeeded.
    caught_up: Cell<u64>,
}

/// Creates the Raft group of a new cluster, with a single voter. `bbd format` calls this.
///
/// # Errors
/// [`VoterError`].
#[inline(never)]
pub fn create_raft_group<'a>(
    rt: &'a Rt,
    log: &'a Rc<Log>,
    number: u64,
    state: ClusterState,
) -> LocalBoxFuture<'a, Result<(), VoterError>> {
    boxed(|| async move { found_raft_group(rt, log, number, 1, state).await.map(drop) })
}

/// Replaces the Raft stream with a new group of one voter, and returns the stream's contents.
pub(crate) async fn found_raft_group(
    rt: &Rt,
    log: &Rc<Log>,
    number: u64,
    term: u64,
    state: ClusterState,
) -> Result<RaftReplay, VoterError> {
    let number = VoterNumber(number);
    let store = StorageHandle(RaftStorage::new(rt.clone(), log.clone(), Mirror::default()));
    let machine = MapStateMachine(ReplicatedState::new(state));
    let voters = BTreeSet::from([number]);
    let recovered = Consensus::create_in_term(number, &voters, term, &machine, &store).await?;
    Ok(store.0.take_replay(recovered))
}

impl Voter {
    /// Starts the voter `number` from its replayed stream.
    pub(crate) fn start(
        env: &Env,
        log: &Rc<Log>,
        number: VoterNumber,
        raft_log: RaftReplay,
    ) -> Result<Rc<Self>, VoterError> {
        let (recovered, mirror) = raft_log.take();
        let replicated = ReplicatedState::new(ClusterState::default());
        let store = RaftStorage::new(env.rt.clone(), log.clone(), mirror);
        let moved = Rc::new(AddressOverrides::default());
        let net = RaftNetwork {
            rt: env.rt.clone(),
            caller: env.caller.clone(),
            shared: env.shared.clone(),
            replicated: replicated.clone(),
            own: number,
            address_overrides: moved.clone(),
        };
        let consensus = Consensus::start(
            &env.rt,
            number,
            Rc::new(StorageHandle(store.clone())),
            Rc::new(net),
            Box::new(MapStateMachine(replicated.clone())),
            recovered,
            Settings::default(),
        )?;
        let (changing, caught_up) = Default::default();
        Ok(Rc::new(Self {
            rt: env.rt.clone(),
            consensus,
            replicated,
            store,
            moved,
            changing,
            caught_up,
        }))
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.consensus.role() == Role::Leader
    }

    /// Waits until this leader has applied the commands of earlier terms, so that it describes no
    /// event by an outdated state. Returns false if it loses the leadership first.
    pub(crate) async fn catch_up(&self) -> bool {
        let term = self.consensus.term();
        if self.caught_up.get() != term && self.consensus.read_barrier().await.is_ok() {
            self.caught_up.set(term);
        }
        self.caught_up.get() == self.consensus.term()
    }

    /// The node that is the Raft leader, if known.
    pub(crate) fn leader_node(&self, map: &ClusterMap) -> Option<NodeId> {
        let number = self.consensus.leader()?;
        let known = |map: &ClusterMap| {
            map.nodes.iter().find(|node| node.voter == number.0).map(|node| NodeId(node.id))
        };
        known(&self.replicated.state().map).or_else(|| known(map))
    }

    /// Proposes a command on this voter, which must be the leader.
    pub(crate) async fn propose(&self, command: Vec<u8>) -> Result<CommandResult, Failure> {
        if !self.catch_up().await {
            return Err(Failure::new(Code::NotLeader, ""));
        }
        let command = self.complete(command)?;
        match self.consensus.propose(command).await {
            Ok(bytes) => decode(&bytes),
            Err(bb_consensus::ProposeError::NotLeader(_)) => Err(Failure::new(Code::NotLeader, "")),
            Err(error) => Err(Failure::new(Code::Busy, error.to_string())),
        }
    }

    /// Checks a command before it enters the Raft log, and adds the leader's term and the events.
    fn complete(&self, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        // A command in the log that cannot be decoded would stop every voter.
        let parse = |bytes: &[u8]| {
            Command::decode_command(bytes)
                .map_err(|error| Failure::new(Code::Invalid, error.to_string()))
        };
        let (command, state) = (parse(&bytes)?, self.replicated.state());
        let bytes = Self::stamp_term(bytes, self.consensus.term());
        let events = command.describe(&state, unix_ms(&self.rt));
        if events.is_empty() {
            return Ok(bytes);
        }
        Ok(parse(&bytes)?.with_events(events).encode_command())
    }

    /// Adds the leader's term to a `Down` that has none. A process proposes its own `Down` without
    /// knowing the term. That is safe in any term, because it has ended its lease permanently.
    fn stamp_term(command: Vec<u8>, term: u64) -> Vec<u8> {
        match Command::decode_command(&command) {
            Ok(Command { change: Some(Change::Down(name)), term: 0, .. }) => {
                Command::in_term(Change::Down(name), term).encode_command()
            }
            _ => command,
        }
    }
}

impl Membership {
    /// The error, if the voter has stopped at an entry that a restart would only find again.
    pub fn voter_error(&self) -> Option<VoterError> {
        match self.group.voter()?.consensus.stopped()? {
            reason @ (StopReason::Log { .. } | StopReason::Machine(_)) => {
                Some(VoterError::Incompatible(reason))
            }
            _ => None,
        }
    }
}
