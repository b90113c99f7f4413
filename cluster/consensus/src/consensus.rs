//! The public API of a voter.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{Instant, Rt};
use futures_channel::oneshot;
use raft::eraftpb::{ConfState, EntryType, HardState, Snapshot};
use raft::{Config, RawNode, ReadOnlyOption};

use crate::core::RaftCore;
use crate::encoding::VOTERS_MAX;
use crate::errors::{
    ChangeError, CreateError, NotLeader, ProposeError, StartError, StepError, StopReason,
};
use crate::log::RaftLog;
use crate::records::encode_checkpoint;
use crate::wire::{self, DecodedMessage};
use crate::{Net, RecoverError, RecoveredVoter, Settings, StateMachine, Store, VoterNumber};

/// A voter's current Raft role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Is running an election.
    Candidate,
    /// Won an election. Only a read barrier confirms that it is still the leader.
    Leader,
}

/// A voter's state, for status output and tests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// Current role.
    pub role: Role,
    /// Current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<VoterNumber>,
    /// Index of the last entry.
    pub last_index: u64,
    /// Highest index known to be committed.
    pub commit: u64,
    /// Highest index applied to the state machine.
    pub applied: u64,
    /// Index of the last checkpoint.
    pub checkpoint: u64,
    /// Memory used by the log and the last snapshot.
    pub memory_bytes: u64,
    /// The voters, as of the last applied entry.
    pub voters: BTreeSet<VoterNumber>,
    /// The voters being replaced. Empty unless a configuration change is in progress.
    pub voters_outgoing: BTreeSet<VoterNumber>,
    /// Future voters that are still catching up with the log.
    pub learners: BTreeSet<VoterNumber>,
    /// This node knows the configuration and is neither a voter nor a learner in it, as of the last
    /// applied entry (right after a start: as of the last checkpoint).
    ///
    /// A node may have been removed even if this is false: one that was offline when the change
    /// committed is never notified. It then starts elections that fail without disrupting the
    /// group. The caller's cluster map is authoritative.
    pub removed: bool,
}

/// The end of a voter's durable log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Unapplied {
    /// Term and index of the last entry. Raft elects the log that is highest in this order.
    pub last: (u64, u64),
    /// The term and the bytes of each command after the applied index. They may be uncommitted.
    pub commands: Vec<(u64, Vec<u8>)>,
}

/// State that callers can read without borrowing the core.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RaftView {
    pub(crate) role: Role,
    pub(crate) term: u64,
    pub(crate) leader: Option<VoterNumber>,
    pub(crate) since: Option<Instant>,
}

pub(crate) struct Inner {
    pub(crate) rt: Rt,
    pub(crate) number: VoterNumber,
    pub(crate) settings: Settings,
    pub(crate) store: Rc<dyn Store>,
    pub(crate) net: Rc<dyn Net>,
    pub(crate) core: RefCell<RaftCore>,
    pub(crate) inbox: RefCell<VecDeque<(VoterNumber, DecodedMessage)>>,
    /// Wakes the voter's task when there is work.
    pub(crate) wake: Notify,
    /// Notified when the role, term or leader changes.
    pub(crate) changed: Notify,
    /// Notified when a Raft round or a checkpoint completes.
    pub(crate) progress: Notify,
    pub(crate) view: Cell<RaftView>,
    pub(crate) next_tick: Cell<Instant>,
    pub(crate) checkpointing: Cell<bool>,
    stopped: RefCell<Option<StopReason>>,
    change_lock: Semaphore,
}

impl Inner {
    pub(crate) fn stop(&self, reason: StopReason) {
        if self.stopped.borrow().is_some() {
            return;
        }
        if reason != StopReason::Shutdown {
            tracing::error!(voter = %self.number, %reason, "Raft voter stopped");
        }
        *self.stopped.borrow_mut() = Some(reason);
        let no_leader =
            RaftView { role: Role::Follower, leader: None, since: None, ..self.view.get() };
        self.view.set(no_leader);
        self.inbox.borrow_mut().clear();
        let mut core = self.core.borrow_mut();
        core.fail_pending();
        for (_, reply) in std::mem::take(&mut core.proposals) {
            let _ = reply.send(Err(NotLeader { hint: None }.into()));
        }
        drop(core);
        self.changed.notify_all();
        self.progress.notify_all();
        self.wake.notify_all();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.borrow().is_some()
    }

    /// Decodes a message and runs the checks that need no Raft state.
    pub(crate) fn check(
        &self,
        from: VoterNumber,
        bytes: &[u8],
    ) -> Result<DecodedMessage, StepError> {
        let (claimed, incoming) = wire::decode(bytes)?;
        if claimed != from || from == self.number {
            return Err(StepError::WrongSender { from, claimed });
        }
        if let DecodedMessage::Raft(message) = &incoming
            && message.to != self.number.0
        {
            return Err(StepError::WrongRecipient { to: VoterNumber(message.to), me: self.number });
        }
        Ok(incoming)
    }
}

fn is_valid_voter_set(voters: &BTreeSet<VoterNumber>) -> bool {
    (1..=VOTERS_MAX).contains(&voters.len()) && !voters.contains(&VoterNumber(0))
}

/// One voter of a group. Cheap to clone; its task lives as long as the domain of the `Rt` that it
/// was started with.
#[derive(Clone)]
pub struct Consensus {
    inner: Rc<Inner>,
}

impl Consensus {
    /// Writes the initial checkpoint of a new group durably. Each initial voter calls this once,
    /// with the same voter set and an identical state machine, and then starts with the result.
    pub async fn create(
        number: VoterNumber,
        voters: &BTreeSet<VoterNumber>,
        machine: &dyn StateMachine,
        store: &dyn Store,
    ) -> Result<RecoveredVoter, CreateError> {
        Self::create_in_term(number, voters, 1, machine, store).await
    }

    /// Like [`Self::create`], for a group that replaces one whose terms were all below `term`.
    pub async fn create_in_term(
        number: VoterNumber,
        voters: &BTreeSet<VoterNumber>,
        term: u64,
        machine: &dyn StateMachine,
        store: &dyn Store,
    ) -> Result<RecoveredVoter, CreateError> {
        if !is_valid_voter_set(voters) || !voters.contains(&number) {
            return Err(CreateError::InvalidVoters { count: voters.len() });
        }
        // Pretend that an entry was committed: raft-rs treats index 0 as "no group".
        let mut hard = HardState::default();
        (hard.term, hard.commit) = (term, 1);
        let voters = voters.iter().map(|voter| voter.0).collect();
        let conf = ConfState { voters, ..ConfState::default() };
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (1, term);
        *meta.mut_conf_state() = conf;
        snapshot.data = machine.snapshot().into();
        let bytes = encode_checkpoint(number, &hard, &snapshot, &[]);
        let durable = store.checkpoint(bytes.clone());
        durable.await?;
        let mut recovered = RecoveredVoter::new();
        recovered.snapshot(&bytes).expect("the checkpoint was just encoded");
        Ok(recovered)
    }

    /// Starts a voter from the state that its store replayed. The state machine is restored from
    /// the checkpoint, if there is one, and then applies the later entries. A voter with an empty
    /// log waits until a leader contacts it.
    pub fn start(
        rt: &Rt,
        number: VoterNumber,
        store: Rc<dyn Store>,
        net: Rc<dyn Net>,
        mut machine: Box<dyn StateMachine>,
        recovered: RecoveredVoter,
        settings: Settings,
    ) -> Result<Self, StartError> {
        settings.check().map_err(StartError::Settings)?;
        if number.0 == 0 {
            return Err(StartError::Number);
        }
        if let Some(found) = recovered.voter().filter(|found| *found != number) {
            return Err(RecoverError::OtherVoter { expected: number, found }.into());
        }
        recovered.check()?;
        if let Some((_, snapshot)) = recovered.machine() {
            machine.restore(snapshot)?;
        }
        let applied = recovered.snapshot.get_metadata().index;
        let log = RaftLog::new(recovered.hard, recovered.snapshot, recovered.entries);
        let node = RawNode::new(&config(number, applied, &settings), log, &crate::logger::logger());
        let node = node.map_err(|error| StartError::Library(error.to_string()))?;
        let mut core = RaftCore::new(number, node, machine, &settings, rt);
        if core.conf.voters == [number.0] && core.conf.voters_outgoing.is_empty() {
            // A sole voter need not wait for an election timeout. The campaign fails only if a
            // configuration change must be applied first; the timeout then starts the election.
            let _ = core.node.campaign();
        }
        let inner = Rc::new(Inner {
            rt: rt.clone(),
            number,
            settings,
            store,
            net,
            core: RefCell::new(core),
            inbox: RefCell::default(),
            wake: Notify::new(),
            changed: Notify::new(),
            progress: Notify::new(),
            view: Cell::new(RaftView { role: Role::Follower, term: 0, leader: None, since: None }),
            next_tick: Cell::new(rt.now()),
            checkpointing: Cell::new(false),
            stopped: RefCell::default(),
            change_lock: Semaphore::new(1),
        });
        rt.spawn(inner.clone().run());
        Ok(Self { inner })
    }

    /// Queues a message from a peer that the transport has authenticated.
    pub fn step(&self, from: VoterNumber, message: &[u8]) -> Result<(), StepError> {
        if let Some(reason) = self.stopped() {
            return Err(StepError::Stopped(reason));
        }
        let incoming = self.inner.check(from, message)?;
        let mut inbox = self.inner.inbox.borrow_mut();
        inbox.push_back((from, incoming));
        if inbox.len() > self.inner.settings.inbox_messages_max {
            inbox.pop_front();
        }
        drop(inbox);
        self.inner.wake.notify_all();
        Ok(())
    }

    /// Proposes a command and returns the state machine's result once it is applied locally.
    /// Dropping the future does not withdraw the proposal.
    pub async fn propose(&self, data: Vec<u8>) -> Result<Vec<u8>, ProposeError> {
        let max = self.inner.settings.proposal_bytes_max;
        if data.is_empty() || data.len() > max {
            return Err(ProposeError::Size { bytes: data.len(), max });
        }
        if self.role() != Role::Leader {
            return Err(self.not_leader().into());
        }
        let (reply, outcome) = oneshot::channel();
        self.inner.core.borrow_mut().proposals.push((data, reply));
        self.inner.wake.notify_all();
        outcome.await.unwrap_or(Err(ProposeError::Lost))
    }

    /// Waits until a quorum has confirmed this voter's leadership after the call began, and until
    /// all entries committed before the call are applied. Concurrent callers share one barrier.
    ///
    /// There is no timeout. Without a quorum, the call fails when the leader steps down, after at
    /// most twice `Settings::election_ticks_min`.
    pub async fn read_barrier(&self) -> Result<(), NotLeader> {
        if self.role() != Role::Leader {
            return Err(self.not_leader());
        }
        let (reply, outcome) = oneshot::channel();
        self.inner.core.borrow_mut().barriers.push(reply);
        self.inner.wake.notify_all();
        outcome.await.unwrap_or(Err(NotLeader { hint: None }))
    }

    /// Changes the voter set to exactly `wanted`. Returns once the change is committed and a
    /// majority of the new voters has recorded that durably. The removed voters may be shut down
    /// then, **but not before**: after an error, they must keep running until a later call on the
    /// current leader succeeds.
    ///
    /// New voters are learners until they have caught up. All additions and removals then happen in
    /// one joint change. Concurrent calls are serialized. A new voter must be running (started with
    /// [`RecoveredVoter::new`]), because nothing else changes until it has caught up.
    ///
    /// The call fails when leadership is lost, or after [`Settings::change_timeout_ms`]. Dropping
    /// the future prevents further steps from starting.
    ///
    /// A leader that is not in `wanted` leads until the change completes, and then steps down.
    /// Removed voters are notified once and may miss the message: see [`Status::removed`].
    pub async fn change_voters(&self, wanted: BTreeSet<VoterNumber>) -> Result<(), ChangeError> {
        if !is_valid_voter_set(&wanted) {
            return Err(ChangeError::InvalidVoters { count: wanted.len() });
        }
        let timeout_ms = self.inner.settings.change_timeout_ms;
        let limit = Duration::from_millis(timeout_ms);
        let changed = self.inner.rt.timeout(limit, self.change_to(wanted)).await;
        changed.unwrap_or_else(|_| {
            Err(ChangeError::Timeout { timeout_ms, learners: self.status().learners })
        })
    }

    async fn change_to(&self, wanted: BTreeSet<VoterNumber>) -> Result<(), ChangeError> {
        let inner = &self.inner;
        let _turn = inner.change_lock.acquire(1).await;
        let mut begun = false;
        let term = self.term();
        loop {
            let progress = inner.progress.notified();
            let changed = inner.changed.notified();
            let Status { voters, voters_outgoing, learners, .. } = self.status();
            let settled = {
                let core = inner.core.borrow();
                core.stable_conf_index == core.conf_index
            };
            let reached = voters == wanted && voters_outgoing.is_empty() && settled;
            if begun && reached && learners.is_empty() {
                return Ok(());
            }
            if self.role() != Role::Leader || self.term() != term {
                return Err(self.not_leader().into());
            }
            {
                let mut core = inner.core.borrow_mut();
                if let Some(step) = core.next_change(&wanted) {
                    core.change = Some(step);
                    begun = true;
                    inner.wake.notify_all();
                } else if reached
                    && core.node.raft.commit_to_current_term()
                    && !core.node.raft.has_pending_conf()
                {
                    return Ok(());
                }
            }
            futures_util::future::select(Box::pin(progress), Box::pin(changed)).await;
        }
    }

    /// Transfers leadership to the most up-to-date voter, if this voter is the leader and another
    /// voter exists. Proposals are rejected until the transfer completes or an election timeout
    /// passes; in the latter case, call this again. Wait on [`Consensus::changed`] for the result.
    pub fn transfer_leadership(&self) -> bool {
        let given = self.inner.core.borrow_mut().transfer_leadership();
        if given {
            self.inner.wake.notify_all();
        }
        given
    }

    /// Like [`Consensus::transfer_leadership`], to a voter that the caller has chosen.
    pub fn transfer_leadership_to(&self, successor: VoterNumber) -> bool {
        let given = self.inner.core.borrow_mut().transfer_leadership_to(successor.0);
        if given {
            self.inner.wake.notify_all();
        }
        given
    }

    fn not_leader(&self) -> NotLeader {
        NotLeader { hint: self.leader().filter(|leader| *leader != self.inner.number) }
    }

    /// This voter's number.
    pub fn number(&self) -> VoterNumber {
        self.inner.number
    }

    /// The current role.
    pub fn role(&self) -> Role {
        self.inner.view.get().role
    }

    /// The leader, if known. May be this voter.
    pub fn leader(&self) -> Option<VoterNumber> {
        self.inner.view.get().leader
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.inner.view.get().term
    }

    /// When this voter became the leader, if it is the leader. Never earlier than its election.
    pub fn leading_since(&self) -> Option<Instant> {
        self.inner.view.get().since
    }

    /// Notified when role, term or leader has changed, or the voter has stopped.
    pub fn changed(&self) -> &Notify {
        &self.inner.changed
    }

    /// Stops the voter for a clean shutdown. It writes nothing afterwards.
    pub fn shutdown(&self) {
        self.inner.stop(StopReason::Shutdown);
    }

    /// Why the voter has stopped, if it has.
    pub fn stopped(&self) -> Option<StopReason> {
        self.inner.stopped.borrow().clone()
    }

    /// Returns the commands that are logged but not applied, for a recovery without a quorum.
    pub fn unapplied(&self) -> Unapplied {
        let core = self.inner.core.borrow();
        let mut unapplied =
            Unapplied { last: (core.applied.1, core.applied.0), commands: Vec::new() };
        for entry in core.node.store().retained(core.applied.0, 0) {
            unapplied.last = (entry.term, entry.index);
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                unapplied.commands.push((entry.term, entry.data.to_vec()));
            }
        }
        unapplied
    }

    /// Returns a snapshot of the voter's state.
    pub fn status(&self) -> Status {
        let view = self.inner.view.get();
        let core = self.inner.core.borrow();
        let log = &core.node.raft.raft_log;
        let set = |voters: &[u64]| voters.iter().map(|&voter| VoterNumber(voter)).collect();
        Status {
            role: view.role,
            term: view.term,
            leader: view.leader,
            last_index: log.last_index(),
            commit: log.committed,
            applied: core.applied.0,
            checkpoint: log.store.snapshot.get_metadata().index,
            memory_bytes: log.store.memory_bytes(),
            voters: set(&core.conf.voters),
            voters_outgoing: set(&core.conf.voters_outgoing),
            learners: set(&core.conf.learners),
            removed: core.is_removed(),
        }
    }
}

fn config(number: VoterNumber, applied: u64, settings: &Settings) -> Config {
    let ticks = |count: u32| usize::try_from(count).expect("a u32 fits");
    Config {
        applied,
        election_tick: ticks(settings.election_ticks_min),
        heartbeat_tick: ticks(settings.heartbeat_ticks),
        min_election_tick: ticks(settings.election_ticks_min),
        // The upper bound is exclusive.
        max_election_tick: ticks(settings.election_ticks_max) + 1,
        max_size_per_msg: settings.append_bytes_max as u64,
        // Appends in flight per follower. At `append_bytes_max` each, this is a few MiB.
        max_inflight_msgs: 32,
        check_quorum: true,
        pre_vote: true,
        // Leases would rely on clocks.
        read_only_option: ReadOnlyOption::Safe,
        ..Config::new(number.0)
    }
}
