//! Starts and runs this node's Raft voter.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::BfsError;
use bb_cluster::{Change, ClusterMap, ClusterState, Command, CommandResult, MapError};
use bb_commitlog::{Log, LogError};
use bb_consensus::{Consensus, CreateError, Role, Settings, StartError, StopReason, VoterNumber};
use bb_context::Stream;
use bb_context::event_queue::unix_ms;
use bb_proto::meta::decode;
use bb_proto::{Code, Failure, NodeId};
use bb_runtime::{Rt, boxed};
use futures_util::future::LocalBoxFuture;

use crate::raft::network::{AddressOverrides, RaftNetwork};
use crate::raft::state_machine::{MapStateMachine, ReplicatedState};
use crate::raft::storage::{Mirror, RaftReplay, RaftStorage, StorageHandle};
use crate::{Membership, RETRY_DELAY};

/// How long a voter tries to report its own corrupt log. The leader first waits for its lease.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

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
    /// Starts the voter if the map lists this node as one.
    pub(crate) fn start_voter(self: &Rc<Self>, raft_log: RaftReplay) -> Result<(), VoterError> {
        let map = self.env.shared.map();
        let Some(number) =
            map.node(self.env.shared.node).map(|node| node.voter).filter(|n| *n != 0)
        else {
            return Ok(());
        };
        let raft_log = match raft_log.recovered().voter() {
            Some(own) if own.0 == number => raft_log,
            _ => {
                self.retire_raft_log()?;
                RaftReplay::default()
            }
        };
        let (recovered, mirror) = raft_log.take();
        let number = VoterNumber(number);
        let replicated = ReplicatedState::new(ClusterState::default());
        let store = RaftStorage::new(self.env.rt.clone(), self.log.clone(), mirror);
        let moved = Rc::new(AddressOverrides::default());
        let net = RaftNetwork {
            rt: self.env.rt.clone(),
            caller: self.env.caller.clone(),
            shared: self.env.shared.clone(),
            replicated: replicated.clone(),
            own: number,
            address_overrides: moved.clone(),
        };
        let consensus = Consensus::start(
            &self.env.rt,
            number,
            Rc::new(StorageHandle(store.clone())),
            Rc::new(net),
            Box::new(MapStateMachine(replicated.clone())),
            recovered,
            Settings::default(),
        )?;
        let (changing, caught_up) = Default::default();
        let voter = Rc::new(Voter {
            rt: self.env.rt.clone(),
            consensus,
            replicated,
            store,
            moved,
            changing,
            caught_up,
        });
        self.group.set_voter(voter.clone());
        self.env.rt.spawn(self.proposer.clone().record_elections(voter.clone()));
        let this = self.clone();
        self.env.rt.spawn({
            let voter = voter.clone();
            async move { this.follow_raft(&voter).await }
        });
        self.env.rt.spawn(self.leader.clone().lead_when_elected(voter));
        Ok(())
    }

    /// Retires the stream of a previous voter id. This must precede the new voter's first record,
    /// or the next replay would mix the records of two voters.
    fn retire_raft_log(&self) -> Result<(), VoterError> {
        let is_idle = self.group.voter().is_none_or(|former| former.store.is_idle());
        assert!(is_idle, "the former voter has no write in flight");
        match self.log.retire(Stream::Map.id()) {
            // The log preserves the order, so no later record becomes durable before the
            // retirement.
            Ok(_) | Err(LogError::UnknownStream { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts voting if the map has given this node a new voter id.
    pub(crate) fn update_voter(self: &Rc<Self>) {
        let map = self.env.shared.map();
        if map.generation() > self.local.generation() {
            // A peer has sent the restored map before this process found it by itself.
            return self.process.restart_after_restore();
        }
        let wanted = map.node(self.env.shared.node).map_or(0, |node| node.voter);
        let own = self.group.voter().map_or(0, |voter| voter.consensus.number().0);
        if wanted == own || wanted == 0 {
            // A removed voter cannot lead. It is discarded at the next start, or for a new id.
            return;
        }
        let former = self.group.voter();
        match former {
            None => self.start_new_voter(),
            Some(former) => drop(self.env.rt.spawn(self.clone().replace_voter(former))),
        }
    }

    /// The node keeps serving meanwhile. It usually gets a vote because another node is down, so a
    /// restart could make data unavailable.
    async fn replace_voter(self: Rc<Self>, former: Rc<Voter>) {
        former.consensus.shutdown();
        // No write of the former voter may follow the retirement of its stream.
        while !former.store.is_idle() {
            self.env.rt.sleep(RETRY_DELAY).await;
        }
        let is_present = self.group.voter().is_some_and(|voter| Rc::ptr_eq(&voter, &former));
        if is_present && self.env.lifecycle.is_running() {
            self.start_new_voter();
        }
    }

    fn start_new_voter(self: &Rc<Self>) {
        if let Err(error) = self.start_voter(RaftReplay::default()) {
            self.process.request_exit(format!("cannot start the Raft voter: {error}"));
        }
    }

    /// The error, if the voter has stopped at an entry that a restart would only find again.
    pub fn voter_error(&self) -> Option<VoterError> {
        match self.group.voter()?.consensus.stopped()? {
            reason @ (StopReason::Log { .. } | StopReason::Machine(_)) => {
                Some(VoterError::Incompatible(reason))
            }
            _ => None,
        }
    }

    /// Has this node marked as damaged, because its log has lost entries. A restart would only find
    /// that again.
    async fn give_up_log(self: &Rc<Self>, why: String) {
        drop(self.process.end_lease());
        let report = self.report_corruption(self.env.shared.node, &why);
        let _ = self.env.rt.timeout(REPORT_TIMEOUT, report).await;
        self.process.exit_permanently(why);
    }

    /// Installs each map that the Raft group commits.
    async fn follow_raft(self: Rc<Self>, voter: &Rc<Voter>) {
        loop {
            let (applied, role) =
                (voter.replicated.changed.notified(), voter.consensus.changed().notified());
            if let Some(why) = voter.consensus.stopped() {
                if self.env.lifecycle.is_stopped() || matches!(why, StopReason::Shutdown) {
                    return;
                }
                if matches!(why, StopReason::LogLost { .. }) {
                    return self.give_up_log(why.to_string()).await;
                }
                return self.process.request_exit(format!("the Raft voter has stopped: {why}"));
            }
            self.sync_from_raft(voter);
            futures_util::future::select(Box::pin(applied), Box::pin(role)).await;
        }
    }
}
