//! The raft-rs node and the state that changes with it. Nothing in this module blocks or awaits.

use std::collections::{BTreeMap, BTreeSet};

use bb_mutants::Mutant;
use bb_runtime::Rt;
use futures_channel::oneshot;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry,
    EntryType, Message, MessageType, Snapshot,
};
use raft::{RawNode, ReadState, StateRole};

use crate::chunking::Transfers;
use crate::encoding::VoterChange;
use crate::errors::{NotLeader, ProposeError, StopReason};
use crate::log::RaftLog;
use crate::records::encode_checkpoint;
use crate::{Position, Settings, StateMachine, VoterNumber};

/// A learner within this many entries of the log's end counts as caught up: the rest is in flight.
const LEARNER_LAG_MAX: u64 = 64;

pub(crate) type ProposalReply = oneshot::Sender<Result<Vec<u8>, ProposeError>>;
pub(crate) type BarrierReply = oneshot::Sender<Result<(), NotLeader>>;

/// A read barrier in flight, shared by all callers that requested one before it started.
pub(crate) struct ReadBarrier {
    context: u64,
    /// The index that must be applied. Set once the quorum has confirmed the barrier.
    index: Option<u64>,
    callers: Vec<BarrierReply>,
}

pub(crate) struct RaftCore {
    pub(crate) number: VoterNumber,
    pub(crate) node: RawNode<RaftLog>,
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) transfers: Transfers,
    /// The configuration as of the last applied entry.
    pub(crate) conf: ConfState,
    /// The index at which `conf` took effect, or a later one.
    pub(crate) conf_index: u64,
    /// The last `conf_index` that a majority of the voters has durably recorded as committed.
    pub(crate) stable_conf_index: u64,
    /// Ticks for which this node has remained leader after its own removal.
    leaving_ticks: u32,
    /// Index and term of the last entry applied.
    pub(crate) applied: (u64, u64),
    pub(crate) proposals: Vec<(Vec<u8>, ProposalReply)>,
    /// Proposals by log index: the term in which each was proposed, and its waiter.
    pub(crate) pending: BTreeMap<u64, (u64, ProposalReply)>,
    pub(crate) barriers: Vec<BarrierReply>,
    barrier_in_flight: Option<ReadBarrier>,
    barriers_begun: u64,
    pub(crate) change: Option<VoterChange>,
    election_ticks: usize,
}

impl RaftCore {
    pub(crate) fn new(
        number: VoterNumber,
        node: RawNode<RaftLog>,
        machine: Box<dyn StateMachine>,
        settings: &Settings,
        rt: &Rt,
    ) -> Self {
        let meta = node.store().snapshot.get_metadata();
        let (conf, applied) = (meta.get_conf_state().clone(), (meta.index, meta.term));
        let bulk = Transfers::new(
            settings.message_bytes_max,
            settings.snapshot_bytes_max,
            rt.random_u64(),
        );
        let mut core = Self {
            number,
            node,
            machine,
            transfers: bulk,
            conf,
            conf_index: applied.0,
            stable_conf_index: 0,
            leaving_ticks: 0,
            applied,
            proposals: Vec::new(),
            pending: BTreeMap::new(),
            barriers: Vec::new(),
            barrier_in_flight: None,
            barriers_begun: 0,
            change: None,
            election_ticks: 0,
        };
        core.draw_election_ticks(settings, rt);
        core
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether the configuration is known and lists this node neither as a voter nor as a learner.
    pub(crate) fn is_removed(&self) -> bool {
        let (me, conf) = (&self.number.0, &self.conf);
        let named = [&conf.voters, &conf.voters_outgoing, &conf.learners];
        !conf.voters.is_empty() && !named.iter().any(|set| set.contains(me))
    }

    pub(crate) fn leader(&self) -> Option<VoterNumber> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then_some(VoterNumber(leader))
    }

    pub(crate) fn not_leader(&self) -> NotLeader {
        NotLeader { hint: self.leader().filter(|leader| *leader != self.number) }
    }

    /// Draws a new election timeout from the runtime's RNG. Called on every change of role or term.
    /// raft-rs draws its own from the thread-local RNG, but reads it only in `tick`, and this value
    /// overrides it before each tick.
    pub(crate) fn draw_election_ticks(&mut self, settings: &Settings, rt: &Rt) {
        let (min, max) = (settings.election_ticks_min, settings.election_ticks_max);
        let ticks = u64::from(min) + rt.random_below(u64::from(max - min) + 1);
        self.election_ticks = usize::try_from(ticks).expect("a u32 fits");
    }

    pub(crate) fn tick(&mut self, settings: &Settings, rt: &Rt) {
        self.node.raft.set_randomized_election_timeout(self.election_ticks);
        self.node.tick();
        self.leaving_ticks = if self.is_leaving() { self.leaving_ticks + 1 } else { 0 };
        if !self.is_leader() && self.node.raft.election_elapsed == 0 {
            // An election has just started. If it fails, the next one uses a different timeout.
            self.draw_election_ticks(settings, rt);
        }
    }

    /// Submits all queued proposals as one batch, so that each follower gets one message.
    pub(crate) fn submit_proposals(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let proposals = std::mem::take(&mut self.proposals);
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.number.0;
        let (mut entries, mut replies) = (Vec::new(), Vec::new());
        for (data, reply) in proposals {
            entries.push(Entry { data: data.into(), ..Entry::default() });
            replies.push(reply);
        }
        message.set_entries(entries.into());
        // A follower would forward the proposals, and their outcome would be unknown.
        if !self.is_leader() || self.is_leaving() || self.node.step(message).is_err() {
            for reply in replies {
                let _ = reply.send(Err(self.not_leader().into()));
            }
            return;
        }
        let (end, term) = (self.node.raft.raft_log.last_index() + 1, self.node.raft.term);
        for (index, reply) in (end - replies.len() as u64..end).zip(replies) {
            self.pending.insert(index, (term, reply));
        }
    }

    /// Starts a barrier for all waiting callers. If one is already in flight, they wait for the
    /// next. A new leader must first commit an entry of its own term, because it does not know the
    /// commit index until then.
    pub(crate) fn begin_barrier(&mut self) {
        if self.barriers.is_empty() {
            return;
        }
        // A removed leader must not confirm its own leadership. With only one voter left, raft-rs
        // would mistake this node for that voter.
        if !self.is_leader() || self.is_leaving() {
            self.fail_barriers();
            return;
        }
        if Mutant::BarrierWithoutQuorum.is_active() {
            for caller in self.barriers.drain(..) {
                let _ = caller.send(Ok(()));
            }
            return;
        }
        if self.barrier_in_flight.is_some() || !self.node.raft.commit_to_current_term() {
            return;
        }
        self.barriers_begun += 1;
        let callers = std::mem::take(&mut self.barriers);
        self.barrier_in_flight =
            Some(ReadBarrier { context: self.barriers_begun, index: None, callers });
        self.node.read_index(self.barriers_begun.to_le_bytes().to_vec());
    }

    /// Records the barriers that the quorum has confirmed.
    pub(crate) fn confirmed(&mut self, states: &[ReadState]) {
        for state in states {
            let reading = self.barrier_in_flight.as_mut();
            if let Some(reading) =
                reading.filter(|r| r.context.to_le_bytes() == state.request_ctx.as_slice())
            {
                reading.index = Some(state.index);
            }
        }
    }

    /// Completes the barrier in flight if its index has been applied.
    pub(crate) fn end_barrier(&mut self) {
        let applied = self.applied.0;
        let done = |r: &mut ReadBarrier| r.index.is_some_and(|index| index <= applied);
        if let Some(reading) = self.barrier_in_flight.take_if(done) {
            for caller in reading.callers {
                let _ = caller.send(Ok(()));
            }
        }
    }

    pub(crate) fn fail_barriers(&mut self) {
        let reading = self.barrier_in_flight.take().map_or(Vec::new(), |reading| reading.callers);
        for caller in reading.into_iter().chain(std::mem::take(&mut self.barriers)) {
            let _ = caller.send(Err(self.not_leader()));
        }
    }

    /// Fails all waiters after leadership is lost. The outcome of their proposals is unknown.
    pub(crate) fn fail_pending(&mut self) {
        for (_, (_, reply)) in std::mem::take(&mut self.pending) {
            let _ = reply.send(Err(ProposeError::Lost));
        }
        self.fail_barriers();
        self.transfers.stop_sending();
        self.change = None;
    }

    /// Returns the next step from the current voters toward `wanted`. New voters first catch up as
    /// learners, so that the group never depends on a majority that lacks the log. All voters then
    /// change at once. Returns `None` while a learner is catching up or a step is in progress.
    pub(crate) fn next_change(&self, wanted: &BTreeSet<VoterNumber>) -> Option<VoterChange> {
        let raft = &self.node.raft;
        let busy = self.is_leaving()
            || self.change.is_some()
            || raft.has_pending_conf()
            || !raft.commit_to_current_term()
            || !self.conf.voters_outgoing.is_empty();
        if busy {
            return None;
        }
        let wanted: BTreeSet<u64> = wanted.iter().map(|voter| voter.0).collect();
        let (voters, learners) = (&self.conf.voters, &self.conf.learners);
        let new: Vec<u64> = wanted.iter().copied().filter(|v| !voters.contains(v)).collect();
        let learn: Vec<u64> = new.iter().copied().filter(|v| !learners.contains(v)).collect();
        let stray = learners.iter().copied().filter(|v| !wanted.contains(v));
        if !learn.is_empty() {
            return Some(VoterChange {
                add: Vec::new(),
                add_learners: learn,
                remove: stray.collect(),
            });
        }
        let last = raft.raft_log.last_index();
        let caught_up = |id: &u64| {
            raft.prs().get(*id).is_some_and(|progress| {
                // Require some progress: in a short log, an empty learner is not far behind either.
                progress.matched > 0 && progress.matched + LEARNER_LAG_MAX >= last
            })
        };
        if !new.iter().all(caught_up) {
            return None;
        }
        let gone = voters.iter().copied().filter(|v| !wanted.contains(v));
        let remove: Vec<u64> = gone.chain(stray).collect();
        let step = VoterChange { add: new, add_learners: Vec::new(), remove };
        (!step.add.is_empty() || !step.remove.is_empty()).then_some(step)
    }

    /// Proposes a requested configuration change, or leaves a joint configuration that has been
    /// applied, including one that an earlier leader entered.
    pub(crate) fn drive_change(&mut self) {
        if !self.is_leader() || self.is_leaving() || self.node.raft.has_pending_conf() {
            return;
        }
        // raft-rs rejects these only if this node is not the leader, which the caller detects.
        if !self.conf.voters_outgoing.is_empty() {
            let _ = self.node.propose_conf_change(Vec::new(), ConfChangeV2::default());
        } else if let Some(change) = self.change.take() {
            let _ = self.node.propose_conf_change(change.encode(), joint(&change));
        }
    }

    /// Whether this node is still leader after its own removal. That lasts only until the new
    /// voters know of the change.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leader() && self.is_removed()
    }

    /// Whether `message` is a reply to an append of the current term.
    pub(crate) fn is_append_reply(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppendResponse
            && message.term == self.node.raft.term
    }

    /// Records the sender's commit index from an append reply, on a removed leader. raft-rs must
    /// not see the reply: on commit it updates its own progress too, and panics if it is not a
    /// voter.
    pub(crate) fn note_commit(&mut self, reply: &Message) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(reply.from) {
            progress.update_committed(reply.commit);
        }
    }

    /// Returns true, once per change, when a majority of the voters has durably recorded that the
    /// configuration is committed.
    ///
    /// Until then the group needs the old voters. A log may hold the entry that removes them, but
    /// the entry takes effect only once it is known to be committed, and no leader could be elected
    /// without them to establish that. Once a majority knows, every election includes a voter that
    /// passes the commit index on.
    pub(crate) fn check_conf_stable(&mut self) -> bool {
        let conf = &self.conf;
        if !self.is_leader()
            || self.stable_conf_index == self.conf_index
            || !conf.voters_outgoing.is_empty()
        {
            return false;
        }
        let knows = |id: &&u64| self.commit_known_by(**id) >= self.conf_index;
        if conf.voters.iter().filter(knows).count() <= conf.voters.len() / 2 {
            return false;
        }
        self.stable_conf_index = self.conf_index;
        true
    }

    /// The commit index that `voter` has reported. The local one is durable too if it covers a
    /// configuration change.
    fn commit_known_by(&self, voter: u64) -> u64 {
        self.node.raft.prs().get(voter).map_or(0, |progress| progress.committed_index)
    }

    /// Makes a removed leader pick a successor and step down, once a majority knows the new
    /// configuration or an election timeout has passed.
    pub(crate) fn step_down_if_removed(&mut self, settings: &Settings) {
        let settled = self.stable_conf_index == self.conf_index;
        if !self.is_leaving() || (!settled && self.leaving_ticks < settings.election_ticks_min) {
            return;
        }
        let successor = self.successor();
        let raft = &mut self.node.raft;
        if let Some(successor) = successor {
            raft.send_timeout_now(successor);
        }
        raft.become_follower(raft.term, 0);
    }

    /// The most up-to-date other voter.
    fn successor(&self) -> Option<u64> {
        let matched = |id: u64| self.node.raft.prs().get(id).map_or(0, |p| p.matched);
        let knows_configuration = |id: &u64| self.commit_known_by(*id) >= self.conf_index;
        let rank = |id: &&u64| (knows_configuration(id), matched(**id), **id);
        let others = self.conf.voters.iter().filter(|id| **id != self.node.raft.id);
        others.max_by_key(rank).copied()
    }

    /// Starts a leadership transfer. Returns false if this node is not the leader or has no
    /// successor.
    pub(crate) fn transfer_leadership(&mut self) -> bool {
        let Some(successor) = self.successor().filter(|_| self.is_leader()) else { return false };
        self.node.transfer_leader(successor);
        true
    }

    /// Like [`Self::transfer_leadership`], to a given voter.
    pub(crate) fn transfer_leadership_to(&mut self, successor: u64) -> bool {
        let is_possible = self.is_leader()
            && self.conf.voters.contains(&successor)
            && self.commit_known_by(successor) >= self.conf_index;
        if is_possible {
            self.node.transfer_leader(successor);
        }
        is_possible
    }

    pub(crate) fn apply(&mut self, entries: Vec<Entry>, rt: &Rt) -> Result<(), StopReason> {
        for entry in entries {
            let outcome = match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => None,
                EntryType::EntryNormal => {
                    let position = Position { index: entry.index, term: entry.term };
                    let applied = self.machine.apply(position, &entry.data);
                    Some(applied.map_err(|error| StopReason::Log {
                        what: format!("index {}: {error}", entry.index),
                    })?)
                }
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_change(&entry)?;
                    None
                }
            };
            self.applied = (entry.index, entry.term);
            rt.trace(entry.index ^ entry.term.rotate_left(32));
            if let Some((term, reply)) = self.pending.remove(&entry.index) {
                let outcome = outcome.filter(|_| term == entry.term);
                let _ = reply.send(outcome.ok_or(ProposeError::Lost));
            }
        }
        Ok(())
    }

    fn apply_change(&mut self, entry: &Entry) -> Result<(), StopReason> {
        let change = if entry.data.is_empty() {
            ConfChangeV2::default()
        } else {
            let change = VoterChange::decode(&entry.context);
            joint(&change.map_err(|error| StopReason::Log { what: error.to_string() })?)
        };
        let conf = self.node.apply_conf_change(&change);
        self.conf = conf.map_err(|error| StopReason::Log { what: error.to_string() })?;
        self.conf_index = entry.index;
        if self.is_leaving() {
            // Tell the followers that the change is committed.
            self.node.raft.bcast_append();
        }
        Ok(())
    }

    /// Takes a snapshot at the applied index, compacts the log, and returns the encoded checkpoint.
    pub(crate) fn compact(&mut self, keep: u64) -> Vec<u8> {
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = self.applied;
        *meta.mut_conf_state() = self.conf.clone();
        snapshot.data = self.machine.snapshot().into();
        let log = self.node.mut_store();
        log.hard.commit = log.hard.commit.max(self.applied.0);
        log.compacted(snapshot, keep);
        log.snapshot_wanted.set(false);
        encode_checkpoint(
            self.number,
            &log.hard,
            &log.snapshot,
            &log.retained(self.applied.0, keep),
        )
    }

    pub(crate) fn needs_checkpoint(&self, settings: &Settings) -> bool {
        let log = self.node.store();
        let since = self.applied.0 - log.snapshot.get_metadata().index;
        since > 0
            && (since >= settings.checkpoint_entries
                || log.bytes_since_snapshot() >= settings.checkpoint_bytes
                || log.snapshot_wanted.get())
    }
}

/// Converts a change to its raft-rs form. Every change uses a joint configuration with an explicit
/// exit, so that a new leader also exits one that it inherits.
fn joint(change: &VoterChange) -> ConfChangeV2 {
    let single = |voter: u64, kind| {
        let mut single = ConfChangeSingle { node_id: voter, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        single
    };
    let adds = change.add.iter().map(|&voter| single(voter, ConfChangeType::AddNode));
    let learns =
        change.add_learners.iter().map(|&voter| single(voter, ConfChangeType::AddLearnerNode));
    let removes = change.remove.iter().map(|&voter| single(voter, ConfChangeType::RemoveNode));
    let mut joint = ConfChangeV2::default();
    joint.set_transition(ConfChangeTransition::Explicit);
    joint.set_changes(adds.chain(learns).chain(removes).collect::<Vec<_>>().into());
    joint
}
