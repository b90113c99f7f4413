//! The background work of a host. All of it follows from the table, so a new primary continues it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_files::stamp::UNKNOWN_NS;
use bb_partition::Partition;
use bb_partition::names::Key;
use bb_partition::names::mutation::{Action, Attempt, Local, NameChange, Sessions, Split};
use bb_partition::names::records::{NamedEntry, ROOT, Stripe};
use bb_proto::meta::FileOwner;
use bb_proto::write_back::stripe_of;
use bb_proto::{Failure, Fid, PartitionId, ServiceClass, SessionId};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::transactions::ATTEMPT_TICKS;
use super::{Hosted, NameHost, log, mutation};
use crate::write_back::transaction::Plan;

/// The interval between the sweeps of a shard. A transaction that two of them find prepared is in
/// doubt.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// The results of a session that has ended are kept for this many ticks.
const RESULT_TICKS: u64 = 2 * ATTEMPT_TICKS;
/// Those of any idle session are kept for a day, because its end may not have reached this node.
const IDLE_TICKS: u64 = 86_400;
/// The most sessions or file records that one step discards.
const BATCH: usize = 4_096;
/// A directory has this many stripes for each server, so that new servers can take some.
const STRIPES_PER_NODE: usize = 4;
const STRIPES_MAX: usize = 128;
/// After a change, this many unlinked files are examined at once. The rest wait for the sweep.
const PROMPT_DROPS: usize = 256;
/// Drops start at multiples of this time, so that those of an `rm -r` share log writes.
const DROP_INTERVAL_NS: u64 = 100_000_000;

/// One piece of background work.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Chore {
    Announce(Attempt),
    Inquire(Attempt),
    Split { tree: u64, directory: u64 },
    Drop { tree: u64, inode: u64 },
    Discard { tree: u64 },
    Expire { tree: u64 },
    Forget,
}

/// The sweeps between two searches for files that have been unused for `idle_seconds`.
fn expiry_rounds(idle_seconds: u64) -> u64 {
    (idle_seconds / 10).clamp(1, 60)
}

impl NameHost {
    /// Sweeps the served partitions until the host is dropped.
    #[inline(never)]
    pub fn run(host: Weak<Self>, rt: bb_runtime::Rt) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let mut prepared = BTreeSet::new();
            for round in 0_u64.. {
                rt.sleep(INTERVAL).await;
                let Some(host) = host.upgrade() else { return };
                host.preparations.expire(rt.now());
                host.publishers.expire(rt.now());
                host.mark_open_files();
                let has_tree = |id| host.trees.tree(id).is_some();
                host.loans.sweep(rt.now(), has_tree);
                host.ledgers.retain(has_tree);
                host.partitions.allowances.retain(has_tree);
                let before = std::mem::take(&mut prepared);
                for partition in host.partitions.partitions() {
                    host.loans.note_tenure(&partition, host.trees.ctx.shared.map().epoch);
                    if partition.state().names.is_empty() {
                        continue;
                    }
                    for attempt in partition.state().names.prepared().keys() {
                        prepared.insert((partition.id(), *attempt));
                        if before.contains(&(partition.id(), *attempt)) {
                            host.start(&partition, Chore::Inquire(*attempt));
                        }
                    }
                    if round % ATTEMPT_TICKS == 0 {
                        host.start(&partition, Chore::Forget);
                    }
                    host.sweep(&partition, round);
                }
            }
        })
    }

    fn sweep(self: &Rc<Self>, partition: &Rc<Partition>, round: u64) {
        let state = partition.state();
        self.start_chores(partition, 0);
        for (id, table) in state.names.trees() {
            let Some(tree) = self.trees.tree(*id) else {
                // A tree's id is the epoch of its start.
                if self.trees.ctx.shared.annex().epoch > *id {
                    self.start(partition, Chore::Discard { tree: *id });
                }
                continue;
            };
            self.start_tree_chores(partition, *id, usize::MAX);
            let idle_seconds = tree.scratch().and_then(|settings| settings.idle_seconds);
            if idle_seconds.is_some_and(|seconds| round.is_multiple_of(expiry_rounds(seconds))) {
                self.start(partition, Chore::Expire { tree: *id });
            }
            if table.inodes().get(&ROOT).is_some_and(|root| root.rare().publisher.is_some()) {
                self.publishers.recover(&self.trees.view(tree));
            }
        }
    }

    /// Starts the work that a change in `tree` may have caused.
    pub(super) fn start_chores(self: &Rc<Self>, partition: &Rc<Partition>, tree: u64) {
        for attempt in partition.state().names.decisions().keys() {
            self.start(partition, Chore::Announce(*attempt));
        }
        self.start_tree_chores(partition, tree, PROMPT_DROPS);
    }

    fn start_tree_chores(self: &Rc<Self>, partition: &Rc<Partition>, tree: u64, drops: usize) {
        let state = partition.state();
        let table = state.names.tree(tree);
        for directory in table.splitting() {
            self.start(partition, Chore::Split { tree, directory: *directory });
        }
        let hosted = self.hosted(partition, tree).filter(|_| !table.unlinked().is_empty());
        for (hosted, inode) in hosted.iter().cycle().zip(table.unlinked()).take(drops) {
            if !self.files.is_in_use(partition, hosted.view.fid(*inode)) && !hosted.is_kept(*inode)
            {
                self.start(partition, Chore::Drop { tree, inode: *inode });
            }
        }
    }

    /// Runs a chore unless it is running. After a failure, a later sweep starts it again.
    fn start(self: &Rc<Self>, partition: &Rc<Partition>, chore: Chore) {
        let key = (partition.id().0, partition.tenure(), chore);
        if !self.chores.borrow_mut().insert(key) {
            return;
        }
        let (this, partition) = (self.clone(), partition.clone());
        self.trees.ctx.rt.spawn(async move {
            if let Err(failure) = this.perform(&partition, chore).await {
                tracing::debug!(?chore, %failure, "background work on names failed; will retry");
                this.trees.ctx.rt.sleep(INTERVAL).await;
            }
            this.chores.borrow_mut().remove(&key);
        });
    }

    async fn perform(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        chore: Chore,
    ) -> Result<(), Failure> {
        let hosted =
            |tree| self.hosted(partition, tree).ok_or_else(|| super::busy("the tree has ended"));
        match chore {
            Chore::Announce(attempt) => Box::pin(self.announce(partition, attempt)).await,
            Chore::Inquire(attempt) => Box::pin(self.inquire(partition, attempt)).await,
            Chore::Split { tree, directory } => Box::pin(hosted(tree)?.split(directory)).await,
            Chore::Drop { tree, inode } => Box::pin(hosted(tree)?.drop_inode(inode)).await,
            Chore::Discard { tree } => Box::pin(self.discard(partition, tree)).await,
            Chore::Expire { tree } => Box::pin(hosted(tree)?.expire()).await,
            Chore::Forget => Box::pin(self.forget(partition)).await,
        }
    }

    async fn forget(&self, partition: &Rc<Partition>) -> Result<(), Failure> {
        loop {
            let now = self.trees.ctx.shared.tick().0;
            let before_tick = now.saturating_sub(RESULT_TICKS);
            let is_over = |(id, tick, is_own): &(u64, u64, bool)| {
                let has_ended = *is_own || self.files.has_session_ended(SessionId(*id));
                *tick < before_tick && (has_ended || tick + IDLE_TICKS < now)
            };
            let ids: Vec<u64> = {
                let state = partition.state();
                state.names.sessions().filter(is_over).map(|(id, ..)| id).take(BATCH).collect()
            };
            if ids.is_empty() {
                return Ok(());
            }
            log(partition, NameChange::Forget(Sessions { ids, before_tick })).await?;
        }
    }

    /// Drops the buffered data of a tree that has ended, and then its records.
    async fn discard(&self, partition: &Rc<Partition>, tree: u64) -> Result<(), Failure> {
        let mut after = None;
        loop {
            let page: Vec<(Fid, bool)> = {
                let state = partition.state();
                let records = state.files.iter_after(after).take(BATCH);
                records.map(|(fid, record)| (fid, record.key.tree() == Some(tree))).collect()
            };
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            let own = page.into_iter().filter(|(_, is_own)| *is_own);
            let drops = stream::iter(own)
                .map(|(fid, _)| self.files.discard(partition, fid, async || Ok(())));
            drops.buffer_unordered(PROMPT_DROPS).try_collect::<()>().await?;
            self.trees.ctx.rt.yield_to_io().await;
        }
        while partition.state().names.trees().contains_key(&tree) {
            log(partition, NameChange::Discard(tree)).await?;
        }
        Ok(())
    }
}

impl Hosted {
    /// Drops the data and the inode of a file without links, unless it is open.
    async fn drop_inode(&self, number: u64) -> Result<(), Failure> {
        let (files, fid) = (&self.host.files, self.view.fid(number));
        // A user who removes names to make room needs it at once.
        if !self.host.budget.is_tight.get() {
            let rt = &self.view.trees.ctx.rt;
            let batch_ns = rt.now().as_nanos().next_multiple_of(DROP_INTERVAL_NS);
            rt.sleep_until(bb_runtime::Instant::from_nanos(batch_ns)).await;
        }
        let _lifetime = self.host.lifetimes.lock(fid).await;
        // A prepared transaction may give a temporary file its name.
        self.unlocked(Key::Inode(number)).await?;
        let is_unlinked = self.live_inode(number).is_ok_and(|inode| inode.links == 0);
        if !is_unlinked || files.is_in_use(&self.partition, fid) || self.is_kept(number) {
            return Ok(());
        }
        let distrust_stamp = async || {
            let Some(mut backing) = self.inode(number).and_then(|it| it.backing) else {
                return Ok(());
            };
            // The sync's writes must not look like a direct change of the file.
            backing.stamp.mtime_ns = UNKNOWN_NS;
            self.change(Local { backing: Some(*backing), ..self.local(number) }).await
        };
        Box::pin(self.retain_if_published(number)).await?;
        files.discard(&self.partition, fid, distrust_stamp).await?;
        let _backing = self.host.backings.lock(fid).await;
        let Some(inode) = self.inode(number) else { return Ok(()) };
        if let Some(backing) = inode.backing.as_ref().filter(|_| !inode.is_published) {
            self.view.remove_staged(number, backing, inode.is_directory()).await?;
        }
        let local = Local { drops: true, removes: !inode.is_published, ..self.local(number) };
        let change = mutation(NameChange::Local(Box::new(local)));
        // This needs no write of its own. The locks keep the inode unchanged until it is applied.
        self.partition.submit_ahead(self.tenure, ServiceClass::Reclaim, change).await?;
        let id = self.id();
        self.until(|state| !state.names.tree(id).unlinked().contains(&number)).await
    }

    /// Keeps the unsynced changes of a removed file recoverable if the file is published. A tool may
    /// be replacing it with a copy of that older version.
    async fn retain_if_published(&self, number: u64) -> Result<(), Failure> {
        let fid = self.view.fid(number);
        let may_have_changes =
            self.partition.file(fid).is_some_and(|file| file.may_have_unsynced_data());
        let Some(inode) = self.inode(number).filter(|inode| inode.is_published && may_have_changes)
        else {
            return Ok(());
        };
        let Some(backing) = &inode.backing else { return Ok(()) };
        let path = self.bfs().path_of(&backing.handle).await.ok().flatten().unwrap_or_default();
        let owner = FileOwner::new(inode.uid, inode.mode);
        self.host.files.drops.retain(&self.partition, fid, owner, &path).await
    }

    /// The partitions for the stripes of a directory: its own, and then those of each server in turn.
    fn choose_stripes(&self) -> Vec<u32> {
        let (ctx, own) = (&self.view.trees.ctx, self.partition.id().0);
        let (map, mut taken) = (ctx.shared.map(), BTreeMap::<u32, usize>::new());
        let count = map.partition_count();
        let rotated = (0..count).map(|step| (own + step) % count);
        let mut ranked: Vec<(usize, u32)> = rotated
            .filter_map(|id| {
                let rank = taken.entry(map.partition(PartitionId(id))?.primary).or_default();
                *rank += 1;
                (*rank <= STRIPES_PER_NODE).then_some((*rank, id))
            })
            .collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, id)| id).take(STRIPES_MAX).collect()
    }

    /// Copies the entries of a directory to its stripes.
    async fn split(&self, directory: u64) -> Result<(), Failure> {
        self.unlocked(Key::Stripe(directory)).await?;
        let (partitions, mut plan) = (self.choose_stripes(), Plan::default());
        {
            let state = self.partition.state();
            let found = state.names.tree(self.id()).directories().get(&directory);
            let Some(found) = found.filter(|it| it.stripe.is_splitting) else { return Ok(()) };
            for partition in partitions.iter().copied().map(PartitionId) {
                let own = found
                    .after(b"")
                    .filter(|(name, _)| stripe_of(&partitions, name) == Some(partition));
                let entries = own.map(|(name, entry)| NamedEntry {
                    directory,
                    name: name.to_vec(),
                    entry: *entry,
                });
                let stripe =
                    Stripe { partitions: partitions.clone(), is_splitting: false, ..found.stripe };
                let split = Split { stripe, entries: entries.collect() };
                plan.add(partition, directory, Action::Split(Box::new(split)));
            }
        }
        match self.view.commit_own(plan).await? {
            true => Ok(()),
            false => Err(super::busy("the split has met another transaction")),
        }
    }
}
