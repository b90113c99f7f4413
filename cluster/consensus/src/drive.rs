//! The voter's task. It processes incoming messages, persists the resulting state, and only then
//! sends the messages that depend on that state.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{Ready, SnapshotStatus, StateRole};

use bb_mutants::Mutant;

use crate::VoterNumber;
use crate::consensus::{Inner, RaftView, Role};
use crate::errors::StopReason;
use crate::records::{encode_append, encode_checkpoint};
use crate::validate::{Disposition, classify};
use crate::wire::{self, Chunk, DecodedMessage};

type Outgoing = BTreeMap<VoterNumber, Vec<Vec<u8>>>;

impl Inner {
    pub(crate) async fn run(self: Rc<Self>) {
        // A random phase keeps the voters from ticking at the same moment.
        let phase = self.rt.random_below(self.tick().as_nanos().try_into().unwrap_or(u64::MAX));
        self.next_tick.set(self.rt.now() + Duration::from_nanos(phase));
        loop {
            let woken = self.wake.notified();
            if let Err(reason) = self.drive().await {
                self.stop(reason);
            }
            if self.is_stopped() {
                return;
            }
            let wait = self.next_tick.get().since(self.rt.now());
            let _ = self.rt.timeout(wait, woken).await;
        }
    }

    fn tick(&self) -> Duration {
        Duration::from_millis(self.settings.tick_ms)
    }

    /// Runs Raft rounds until no work is left.
    async fn drive(self: &Rc<Self>) -> Result<(), StopReason> {
        loop {
            if self.is_stopped() {
                return Ok(());
            }
            // At this point all raft-rs state is durable.
            self.tick_if_due();
            self.process_inbox()?;
            self.check_conf_stable();
            self.update_view();
            {
                let mut core = self.core.borrow_mut();
                core.submit_proposals();
                core.begin_barrier();
                core.drive_change();
                if !core.node.has_ready() {
                    return Ok(());
                }
            }
            self.handle_ready().await?;
            self.check_conf_stable();
            self.core.borrow_mut().end_barrier();
            self.update_view();
            self.progress.notify_all();
            self.checkpoint_if_due();
        }
    }

    fn tick_if_due(&self) {
        let now = self.rt.now();
        let due = self.next_tick.get();
        if now < due {
            return;
        }
        // Skip the ticks missed during a stall (a slow store), so that heartbeats that arrived
        // meanwhile do not appear late.
        let late = now.since(due) > self.tick();
        self.next_tick.set(if late { now + self.tick() } else { due + self.tick() });
        let mut out = Outgoing::new();
        {
            let mut core = self.core.borrow_mut();
            core.tick(&self.settings, &self.rt);
            let (resend, timed_out) = core.transfers.tick();
            for (peer, chunk) in resend {
                queue_chunks(self.number, &mut out, peer, &[chunk]);
            }
            for peer in timed_out {
                core.node.report_snapshot(peer.0, SnapshotStatus::Failure);
            }
        }
        self.post(out);
    }

    /// Checks whether the new configuration no longer needs the old voters.
    fn check_conf_stable(&self) {
        let settled = {
            let mut core = self.core.borrow_mut();
            let settled = core.check_conf_stable();
            core.step_down_if_removed(&self.settings);
            settled
        };
        if settled {
            self.progress.notify_all();
        }
    }

    /// Feeds queued messages to raft-rs. Stops at a message that must wait until the current state
    /// is durable.
    fn process_inbox(&self) -> Result<(), StopReason> {
        let mut out = Outgoing::new();
        let taken = self.process_inbox_into(&mut out);
        self.post(out);
        taken
    }

    fn process_inbox_into(&self, out: &mut Outgoing) -> Result<(), StopReason> {
        let mut core = self.core.borrow_mut();
        loop {
            let Some((from, incoming)) = self.inbox.borrow_mut().pop_front() else {
                return Ok(());
            };
            match incoming {
                DecodedMessage::Raft(message) => match classify(&core.node, &message) {
                    Disposition::Accept if core.is_leaving() && core.is_append_reply(&message) => {
                        core.note_commit(&message);
                    }
                    Disposition::Accept => {
                        if let Err(error) = core.node.step(*message) {
                            tracing::debug!(%from, %error, "Raft did not accept a message");
                        }
                    }
                    Disposition::Invalid(what) => {
                        tracing::warn!(%from, what, "rejected an invalid Raft message");
                    }
                    Disposition::LogLost { commit, last } => {
                        return Err(StopReason::LogLost { commit, last });
                    }
                    Disposition::Defer => {
                        self.inbox.borrow_mut().push_front((from, DecodedMessage::Raft(message)));
                        return Ok(());
                    }
                },
                DecodedMessage::Chunk(chunk) => {
                    let Some((ack, whole)) = core.transfers.on_chunk(from, &chunk) else {
                        tracing::warn!(
                            %from,
                            bytes = chunk.total_bytes,
                            "rejected a Raft snapshot chunk: the total size is too large or \
                             inconsistent"
                        );
                        continue;
                    };
                    let ack = wire::encode_chunk_ack(self.number, ack);
                    out.entry(from).or_default().push(ack);
                    if let Some(whole) = whole {
                        self.queue_reassembled(from, &whole);
                    }
                }
                DecodedMessage::ChunkAck(taken) => {
                    let (chunks, ended) = core.transfers.on_ack(from, taken);
                    queue_chunks(self.number, out, from, &chunks);
                    if ended {
                        core.node.report_snapshot(from.0, SnapshotStatus::Finish);
                    }
                }
            }
        }
    }

    /// Queues a message that was reassembled from chunks.
    fn queue_reassembled(&self, from: VoterNumber, bytes: &[u8]) {
        match self.check(from, bytes) {
            Ok(DecodedMessage::Raft(message)) => {
                self.inbox.borrow_mut().push_front((from, DecodedMessage::Raft(message)));
            }
            Ok(_) => {
                tracing::warn!(
                    %from,
                    "rejected a chunked Raft message that contains another chunk message"
                );
            }
            Err(error) => tracing::warn!(%from, %error, "rejected a reassembled Raft message"),
        }
    }

    /// One raft-rs `Ready` round: persists the new state, then does the work that depends on it.
    async fn handle_ready(self: &Rc<Self>) -> Result<(), StopReason> {
        let mut ready = self.core.borrow_mut().node.ready();
        // A leader may send appends before its own copy is durable, because it counts itself only
        // afterwards. Its vote for itself must be durable first, though: a sole voter is elected
        // within this round, and could be elected again in the same term after a crash.
        let early = ready.take_messages();
        let elected = ready.hs().is_some_and(|hard| {
            let core = self.core.borrow();
            let known = &core.node.store().hard;
            (hard.term, hard.vote) != (known.term, known.vote)
        });
        if !elected {
            self.send(&early);
        }
        self.core.borrow_mut().confirmed(ready.read_states());
        if Mutant::SendBeforePersist.is_active() {
            self.send(&ready.take_persisted_messages());
        }
        self.persist_snapshot(&ready).await?;
        self.persist_entries(ready.hs(), ready.entries()).await?;
        if elected {
            self.send(&early);
        }
        self.send(&ready.take_persisted_messages());
        let messages = {
            let mut core = self.core.borrow_mut();
            let committed = ready.take_committed_entries();
            // Advance before applying configuration changes: raft-rs expects the leader to be a
            // voter while it counts durable entries.
            let mut light = core.node.advance_append(ready);
            let commit = core.node.raft.raft_log.committed;
            core.node.mut_store().hard.commit = commit;
            core.apply(committed, &self.rt)?;
            core.apply(light.take_committed_entries(), &self.rt)?;
            let applied = core.applied.0;
            core.node.advance_apply_to(applied);
            light.take_messages()
        };
        // A leader may just have advanced the commit index.
        self.persist_entries(None, &[]).await?;
        self.send(&messages);
        Ok(())
    }

    /// Replaces the log and the state machine with a snapshot from the leader.
    async fn persist_snapshot(&self, ready: &Ready) -> Result<(), StopReason> {
        let snapshot = ready.snapshot();
        if snapshot.is_empty() {
            return Ok(());
        }
        while self.checkpointing.get() {
            self.progress.notified().await;
        }
        let bytes = {
            let mut core = self.core.borrow_mut();
            // Restore first, so that an unreadable snapshot never replaces a readable log.
            core.machine.restore(&snapshot.data)?;
            let hard = core.node.raft.hard_state();
            let meta = snapshot.get_metadata();
            core.conf = meta.get_conf_state().clone();
            core.applied = (meta.index, meta.term);
            core.conf_index = meta.index;
            let mut durable = hard;
            // The checkpoint does not hold the entries that may follow in this round.
            durable.commit = meta.index;
            let bytes = encode_checkpoint(self.number, &durable, snapshot, &[]);
            let log = core.node.mut_store();
            log.hard = durable;
            log.install(snapshot.clone());
            bytes
        };
        self.rt.trace(snapshot.get_metadata().index);
        self.store.checkpoint(bytes).await?;
        self.core.borrow_mut().node.mut_store().commit_durable = snapshot.get_metadata().index;
        Ok(())
    }

    async fn persist_entries(
        &self,
        hard: Option<&HardState>,
        entries: &[Entry],
    ) -> Result<(), StopReason> {
        let (records, commit) = {
            let mut core = self.core.borrow_mut();
            let log = core.node.mut_store();
            let mut vote_changed = false;
            if let Some(hard) = hard {
                vote_changed = (hard.term, hard.vote) != (log.hard.term, log.hard.vote);
                if Mutant::ForgetVote.is_active() {
                    vote_changed = false;
                }
                log.hard = hard.clone();
            }
            log.append(entries);
            // A new commit index alone is not worth a write: it goes out with the next one, and the
            // leader resends it. A committed configuration change is the exception. A voter that
            // loses it would count the votes of removed voters, and the reply tells the leader that
            // it is recorded.
            if entries.is_empty() && !vote_changed && !log.has_unpersisted_conf_commit() {
                return Ok(());
            }
            (encode_append(self.number, &log.hard, entries), log.hard.commit)
        };
        self.store.append(records).await?;
        self.core.borrow_mut().node.mut_store().commit_durable = commit;
        Ok(())
    }

    fn checkpoint_if_due(self: &Rc<Self>) {
        if self.checkpointing.get() || !self.core.borrow().needs_checkpoint(&self.settings) {
            return;
        }
        let bytes = self.core.borrow_mut().compact(self.settings.keep_entries);
        self.checkpointing.set(true);
        // This call fixes the checkpoint's position in the log. The write runs in the background.
        let durable = self.store.checkpoint(bytes);
        let inner = self.clone();
        self.rt.spawn(async move {
            let written = durable.await;
            inner.checkpointing.set(false);
            inner.progress.notify_all();
            if let Err(error) = written {
                inner.stop(error.into());
            }
        });
    }

    fn send(&self, messages: &[Message]) {
        if messages.is_empty() {
            return;
        }
        let mut out = Outgoing::new();
        for message in messages {
            let to = VoterNumber(message.to);
            let Some(bytes) = wire::encode(message) else {
                debug_assert!(false, "{:?} is a local-only message type", message.get_msg_type());
                continue;
            };
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // Chunk every snapshot, whatever its size: chunks are acknowledged, and raft-rs
                // needs the outcome.
                let chunks = self.core.borrow_mut().transfers.begin(to, bytes);
                queue_chunks(self.number, &mut out, to, &chunks);
            } else if bytes.len() <= self.settings.message_bytes_max {
                out.entry(to).or_default().push(bytes);
            } else {
                tracing::error!(
                    %to,
                    bytes = bytes.len(),
                    "dropped an outgoing Raft message that exceeds the size limit"
                );
            }
        }
        self.post(out);
    }

    /// Sends the messages. No borrow may be held, because the peer may reply within the call.
    fn post(&self, out: Outgoing) {
        for (to, messages) in out {
            self.net.send(to, messages);
        }
    }

    /// Publishes changes of role, term and leader.
    fn update_view(&self) {
        let seen = self.view.get();
        let view = {
            let core = self.core.borrow();
            let raft = &core.node.raft;
            let role = match raft.state {
                StateRole::Leader => Role::Leader,
                StateRole::Follower => Role::Follower,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            };
            let since = if role != Role::Leader {
                None
            } else if (seen.role, seen.term) == (role, raft.term) {
                seen.since
            } else {
                Some(self.rt.now())
            };
            RaftView { role, term: raft.term, leader: core.leader(), since }
        };
        if view == seen {
            return;
        }
        self.view.set(view);
        if (view.role, view.term) != (seen.role, seen.term) {
            self.rt.trace(view.term << 2 | u64::from(view.role == Role::Leader));
            let mut core = self.core.borrow_mut();
            core.draw_election_ticks(&self.settings, &self.rt);
            if seen.role == Role::Leader {
                core.fail_pending();
            }
        }
        self.changed.notify_all();
    }
}

fn queue_chunks(me: VoterNumber, out: &mut Outgoing, to: VoterNumber, chunks: &[Chunk]) {
    if !chunks.is_empty() {
        let encoded = chunks.iter().map(|chunk| wire::encode_chunk(me, chunk));
        out.entry(to).or_default().extend(encoded);
    }
}
