//! Logs one partition's part of a transaction, and brings prepared transactions to their end.

use std::pin::pin;
use std::rc::Rc;

use bb_partition::names::mutation::{
    Action, Attempt, Finish, NameChange, NameMutation, NameOutcome, Transaction, Verdict,
};
use bb_partition::{Mutation, Partition};
use bb_proto::{Failure, Kind, PartitionId, ServiceClass};
use futures_util::future::{poll_immediate, try_join_all};

use super::{Hosted, NameHost, log, mutation};
use crate::write_back::messages::{Call, Opening, Reply, Request, Transact};

/// An attempt is refused after this many ticks. Results are kept for longer.
pub(super) const ATTEMPT_TICKS: u64 = 30;

/// The change of names in a mutation.
const fn name_change(mutation: &Mutation) -> Option<&NameChange> {
    match mutation {
        Mutation::Name(NameMutation { change }) => change.as_ref(),
        _ => None,
    }
}

impl Hosted {
    pub(super) async fn transact(
        &self,
        Transact { transaction, opening, has_absent_holder }: Transact,
    ) -> Result<Reply, Failure> {
        if has_absent_holder {
            self.note_absent_holder();
        }
        let changing = Rc::new(self.begin_change(self.inodes_changed_by(&transaction)));
        let is_lent = !changing.try_end_loans().await;
        self.keep_for_absent_holders(&transaction);
        let temporary = self.linked_temporary(&transaction);
        let _lifetime = match opening.as_ref().map(|opening| opening.inode).or(temporary) {
            Some(number) => Some(self.host.lifetimes.lock(self.view.fid(number)).await),
            None => None,
        };
        let (attempt, mut reply) = (transaction.attempt, Reply::default());
        let is_old = attempt.tick + ATTEMPT_TICKS < self.view.trees.ctx.shared.tick().0;
        let admitted = match attempt.sequence {
            0 => Ok(()),
            _ if temporary.is_some_and(|number| self.has_lost_data(number)) => {
                Err(Failure::errno(libc::ENOENT, "the file was deleted"))
            }
            _ => self.check_active().and_then(|()| self.check_budget(&transaction)),
        };
        if is_old || is_lent || admitted.is_err() {
            // This may repeat a request that was admitted.
            reply.outcome = log(&self.partition, NameChange::Resolve(attempt)).await?;
            if reply.outcome.verdict() == Verdict::Rejected {
                if admitted.as_ref().is_err_and(|failure| failure.errno == libc::ENOSPC)
                    && Box::pin(self.evict_for_names()).await
                {
                    return Err(crate::write_back::busy("old files are being evicted"));
                }
                admitted?;
            }
            return Ok(reply);
        }
        let joint = opening.as_ref().filter(|opening| self.is_certain(&transaction, opening));
        let new = joint.and_then(|_| {
            transaction.steps.iter().find_map(|step| match &step.action {
                Some(Action::Create(inode)) => Some((**inode).clone()),
                _ => None,
            })
        });
        let class =
            if attempt.sequence == 0 { ServiceClass::Reclaim } else { ServiceClass::Client };
        let change = mutation(NameChange::Transact(Box::new(transaction)));
        let mut submitted = pin!(self.partition.submit_within(self.tenure, class, change));
        let mut outcome = poll_immediate(&mut submitted).await;
        let is_logged = self.partition.has_pending(|mutation| {
            matches!(name_change(mutation), Some(NameChange::Transact(it)) if it.attempt == attempt)
        });
        let mut opened = None;
        if let Some((opening, inode)) = joint.zip(new).filter(|_| is_logged) {
            // The file's records follow the name in the log, and share its write.
            opened = Some(self.open_inode(opening, &inode, true).await);
        }
        let outcome = match outcome.take() {
            Some(outcome) => outcome,
            None => submitted.await,
        };
        reply.outcome = outcome?.name()?;
        self.host.start_chores(&self.partition, self.id());
        if let Some(opening) = opening.filter(|_| reply.outcome.verdict() == Verdict::Committed) {
            let opened = match opened {
                Some(opened) => opened,
                None => match self.live_inode(opening.inode) {
                    Ok(inode) => self.open_inode(&opening, &inode, true).await,
                    Err(failure) => Err(failure),
                },
            };
            if self.inode(opening.inode).is_some_and(|inode| inode.is_temporary()) {
                // Only its file record keeps the file alive through a failover. This write follows it.
                self.change(self.local(opening.inode)).await?;
            }
            // After a failure, the coordinator opens the file with a request of its own.
            reply.opened = opened.and_then(|it| self.opened(&opening, it)).ok().map(Box::new);
        }
        Ok(reply)
    }

    /// The file to which a transaction gives its first name. That must exclude the file's drop.
    fn linked_temporary(&self, transaction: &Transaction) -> Option<u64> {
        let mut steps = transaction.steps.iter();
        let step = steps
            .find(|step| matches!(&step.action, Some(Action::Link(link)) if link.change > 0))?;
        self.inode(step.inode)?.is_temporary().then_some(step.inode)
    }

    fn has_lost_data(&self, number: u64) -> bool {
        self.inode(number).is_none_or(|inode| self.describe(number, inode, None).is_deleted)
    }

    /// True if no mutation ahead of a create in the log can make it fail.
    fn is_certain(&self, create: &Transaction, opening: &Opening) -> bool {
        let state = self.partition.state();
        let directory = create.steps.first().map_or(0, |step| step.inode);
        let found = state.names.tree(self.id()).directories().get(&directory);
        let unsplit = found.filter(|it| it.stripe.partitions.is_empty()).map(|it| it.entries.len());
        let room =
            unsplit.map_or(usize::MAX, |len| (create.split_entries as usize).saturating_sub(len));
        let room = std::cell::Cell::new(room);
        let interferes = |mutation: &Mutation| match name_change(mutation) {
            Some(NameChange::Transact(other)) => other.steps.iter().any(|step| {
                room.set(room.get().saturating_sub(usize::from(step.inode == directory)));
                room.get() == 0 || create.steps.iter().any(|own| step.locks(own.key()))
            }),
            Some(NameChange::Resolve(other)) => other.session == opening.session,
            Some(NameChange::Finish(_)) => {
                room.set(room.get().saturating_sub(2));
                room.get() == 0
            }
            _ => false,
        };
        create.participants.is_empty()
            && state.names.admits(self.partition.id(), create)
            && !self.partition.has_pending(interferes)
    }

    /// Checks the tree's state in the latest annex.
    pub(super) fn check_active(&self) -> Result<(), Failure> {
        let tree = self.view.trees.tree(self.id());
        tree.ok_or_else(|| crate::write_back::busy("the tree has ended"))?.check_active()
    }
}

impl NameHost {
    async fn send(&self, to: u32, call: Call) -> Result<NameOutcome, Failure> {
        let request = Request { tree: 0, call: Some(call), loan: None };
        let reply: Reply = self.trees.ctx.call(Kind::Names, PartitionId(to), &request).await?;
        Ok(reply.outcome)
    }

    /// Tells the participants of a decision, and then forgets it.
    pub(super) async fn announce(
        &self,
        partition: &Rc<Partition>,
        attempt: Attempt,
    ) -> Result<(), Failure> {
        let participants = partition.state().names.decisions().get(&attempt).cloned();
        let finish = |to| self.send(to, Call::Finish(Finish { attempt, commits: true }));
        try_join_all(participants.into_iter().flatten().map(finish)).await?;
        let acknowledge = mutation(NameChange::Acknowledge(attempt));
        partition.submit_unawaited(ServiceClass::Reclaim, acknowledge).await?;
        let forgotten = async {
            while partition.state().names.decisions().contains_key(&attempt) {
                partition.changed().notified().await;
            }
        };
        // Until then, each change in the partition would start this again.
        let _ = self.trees.ctx.rt.timeout(super::upkeep::INTERVAL, forgotten).await;
        Ok(())
    }

    /// Asks the decider about a prepared transaction, which thereby fails unless it has committed.
    pub(super) async fn inquire(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        attempt: Attempt,
    ) -> Result<(), Failure> {
        let decider = partition.state().names.prepared().get(&attempt).map(|it| it.decider);
        let Some(decider) = decider else { return Ok(()) };
        let commits =
            self.send(decider, Call::Resolve(attempt)).await?.verdict() == Verdict::Committed;
        self.finish(partition, Finish { attempt, commits }).await.map(drop)
    }

    /// Applies or discards a prepared transaction.
    pub(super) async fn finish(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        finish: Finish,
    ) -> Result<NameOutcome, Failure> {
        let tree = partition.state().names.prepared().get(&finish.attempt).map(|it| it.tree);
        let outcome = log(partition, NameChange::Finish(finish)).await?;
        self.start_chores(partition, tree.unwrap_or(0));
        Ok(outcome)
    }
}
