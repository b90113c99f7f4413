//! One pass: takes the tree's lock, finds the entries that its jobs need, and reconciles them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::process_id::ProcessId;
use bb_partition::names::mutation::{Action, SetPublisher};
use bb_partition::names::records::{NamedEntry, Publisher, ROOT};
use bb_proto::{Code, Failure, PartitionId};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::Running;
use crate::write_back::messages::{Call, Name, Reply, Scan, Scope, Selection};
use crate::write_back::transaction::Plan;
use crate::write_back::view::{DEPTH_MAX, View};

/// How often a pass starts over for names that changed while it worked on them.
const ROUNDS_MAX: u32 = 10;
/// The entries that are reconciled together, and share their log writes and flushes.
const BATCH_ENTRIES: usize = 500;
/// The requests or BFS calls in flight.
pub(super) const IN_FLIGHT: usize = 32;
/// The pause before a pass asks for the lock again.
const LOCK_INTERVAL: Duration = Duration::from_millis(200);

/// An entry with the partition that has it.
pub(super) type Item = (PartitionId, NamedEntry);

/// The work of some jobs.
pub(super) struct Pass<'a> {
    pub view: View,
    pub jobs: &'a [Rc<Running>],
    /// The newest name of the directories and of the jobs' files, as far as the pass has read them.
    pub names: RefCell<BTreeMap<u64, Name>>,
    /// The names that have failed, and are not tried again.
    pub failed: RefCell<BTreeSet<Name>>,
    /// A name has changed under the pass, so another round is needed.
    pub is_unfinished: Cell<bool>,
    /// An inode that must leave a name may still be there.
    pub has_outdated: Cell<bool>,
    /// The jobs need the old names of renamed files removed.
    pub needs_outdated: Cell<bool>,
    /// The BFS is full, so deleted files go even before their successors are complete.
    pub frees_space: Cell<bool>,
    only_removes: Cell<bool>,
    /// The next round does that.
    pub wants_space: Cell<bool>,
    /// The pass has visited all outdated names once.
    pub has_seen_outdated: Cell<bool>,
    /// How often each inode was put off until it has left its old name.
    pub waits: RefCell<BTreeMap<u64, u32>>,
    /// The live inodes that the pass has moved to the staging directory, and not placed again.
    pub withdrawn: RefCell<BTreeSet<u64>>,
}

impl<'a> Pass<'a> {
    pub fn new(view: View, jobs: &'a [Rc<Running>]) -> Self {
        Self {
            view,
            jobs,
            names: RefCell::default(),
            failed: RefCell::default(),
            is_unfinished: Cell::new(false),
            has_outdated: Cell::new(false),
            needs_outdated: Cell::new(false),
            frees_space: Cell::new(false),
            wants_space: Cell::new(false),
            only_removes: Cell::new(false),
            withdrawn: RefCell::default(),
            has_seen_outdated: Cell::new(false),
            waits: RefCell::default(),
        }
    }

    pub fn has(&self, scope: Scope) -> bool {
        self.jobs.iter().any(|running| running.job.scope() == scope)
    }

    fn inodes_of(&self, scope: Scope) -> impl Iterator<Item = u64> {
        self.jobs.iter().filter(move |it| it.job.scope() == scope).map(|it| it.job.inode)
    }

    /// False if the pass only removes files.
    pub fn places(&self) -> bool {
        !self.only_removes.get() && self.jobs.iter().any(|it| it.job.scope() != Scope::Removals)
    }

    pub async fn run(self) {
        let result = match self.lock().await {
            Ok(own) => {
                let result = self.work().await;
                self.unlock(own).await;
                result
            }
            Err(failure) => Err(failure),
        };
        if let Err(failure) = result {
            self.fail_all(&failure);
        }
    }

    /// Logs this pass in the root. A pass of another process must have ended, or the process must be
    /// fenced. See invariant 10 (fencing).
    async fn lock(&self) -> Result<Publisher, Failure> {
        let (view, ctx) = (&self.view, &self.view.trees.ctx);
        let ProcessId { node, incarnation } = ctx.process();
        let own = Publisher { node: node.0, incarnation: incarnation.0, pass: ctx.rt.random_u64() };
        if self.has(Scope::End) && view.tree.details().is_forced || self.has(Scope::CleanUp) {
            view.create_root().await?;
        }
        loop {
            let old = view.node(ROOT).await?.inode.rare().publisher;
            let is_free = match old.map(|old| ProcessId::new(old.node, old.incarnation)) {
                Some(other) if other != ctx.process() => ctx.is_fenced(other).await == Ok(true),
                _ => true,
            };
            self.needs_outdated.set(self.needs_outdated.get() || old.is_some() && is_free);
            if is_free && self.set_publisher(old, Some(own)).await? {
                return Ok(own);
            }
            ctx.rt.sleep(LOCK_INTERVAL).await;
        }
    }

    async fn set_publisher(
        &self,
        expected: Option<Publisher>,
        new: Option<Publisher>,
    ) -> Result<bool, Failure> {
        let mut plan = Plan::default();
        plan.add(self.view.publisher(), ROOT, Action::Publisher(SetPublisher { expected, new }));
        self.view.commit_own(plan).await
    }

    /// Persists, because another server's pass waits for as long as this process lives.
    async fn unlock(&self, own: Publisher) {
        let is_transient = |failure: &Failure| matches!(failure.kind(), Code::Busy | Code::Fenced);
        while !self.set_publisher(Some(own), None).await.unwrap_or(false) {
            match self.view.node(ROOT).await {
                Ok(root) if root.inode.rare().publisher != Some(own) => return,
                Err(failure) if !is_transient(&failure) => return,
                _ => self.view.trees.ctx.rt.sleep(LOCK_INTERVAL).await,
            }
        }
    }

    async fn work(&self) -> Result<(), Failure> {
        let view = &self.view;
        view.on_bfs(|| view.trees.ctx.bfs.check()).await?;
        if view.tree.details().is_sealed {
            return if self.has(Scope::CleanUp) { self.remove_staging().await } else { Ok(()) };
        }
        if self.jobs.iter().any(|running| running.job.scope() != Scope::File) {
            self.needs_outdated.set(true);
        }
        self.wants_space.set(self.has(Scope::Removals));
        for round in 0..ROUNDS_MAX {
            if round > 1 {
                view.trees.ctx.rt.sleep(LOCK_INTERVAL / 10 * round).await;
            }
            self.is_unfinished.set(false);
            self.round().await?;
            if !self.is_unfinished.get() {
                return self.tidy_staging().await;
            }
        }
        let why = "the names keep changing; stop the programs that change them, and sync again";
        Err(Failure::errno(libc::EAGAIN, why))
    }

    async fn round(&self) -> Result<(), Failure> {
        self.names.borrow_mut().clear();
        if self.wants_space.get() && !self.frees_space.get() {
            // No file is prepared until the space is free.
            self.frees_space.set(true);
            self.only_removes.set(true);
            self.remove_outdated().await?;
            self.only_removes.set(false);
        }
        if self.needs_outdated.get() && self.places() {
            self.remove_outdated().await?;
        }
        let named = self.inodes_of(Scope::File).chain(self.inodes_of(Scope::Below));
        self.publish_inodes(named.collect()).await?;
        let tops: BTreeSet<u64> =
            self.inodes_of(Scope::Below).chain(self.inodes_of(Scope::End)).collect();
        if tops.is_empty() {
            return Ok(());
        }
        let is_wanted = async |directory| -> Result<bool, Failure> {
            Ok(tops.contains(&ROOT)
                || self.ancestry(directory).await?.iter().any(|it| tops.contains(it)))
        };
        self.each_batch(Selection::Differing, async |items, _| {
            let mut wanted = Vec::new();
            for item in items {
                wanted.extend(is_wanted(item.1.directory).await?.then_some(item));
            }
            self.reconcile(wanted).await
        })
        .await?;
        // An attribute costs little to publish, so those outside the jobs' directories go too.
        let selection =
            if self.has(Scope::End) { Selection::Unsettled } else { Selection::Changed };
        self.each_batch(selection, async |_, inodes| self.complete(inodes).await).await
    }

    /// Takes renamed and removed files from their old names, and gives the former their new ones.
    async fn remove_outdated(&self) -> Result<(), Failure> {
        // A dropped inode has no current name, so the scan that follows finds all its old ones.
        let dropped = RefCell::new(Vec::new());
        let collect = async |_, inodes: Vec<u64>| {
            dropped.borrow_mut().extend(inodes);
            Ok(())
        };
        self.each_batch(Selection::Dropped, collect).await?;
        self.has_outdated.set(false);
        self.each_batch(Selection::Outdated, async |items, _| self.reconcile(items).await).await?;
        if self.places() {
            self.has_seen_outdated.set(true);
        }
        let moved = self.withdrawn.borrow().clone();
        self.publish_inodes(moved).await?;
        if self.has_outdated.get() {
            return Ok(());
        }
        self.remove_dropped(dropped.into_inner()).await
    }

    /// Publishes the names of some inodes and of their ancestors, and their attributes.
    async fn publish_inodes(&self, inodes: BTreeSet<u64>) -> Result<(), Failure> {
        let (mut seen, mut next) = (inodes.clone(), inodes);
        let (mut items, mut changed) = (Vec::new(), Vec::new());
        while !next.is_empty() {
            let found = self.entries_of(std::mem::take(&mut next), &mut changed).await?;
            next.extend(
                found.iter().map(|(_, named)| named.directory).filter(|it| seen.insert(*it)),
            );
            items.extend(found.into_iter().filter(|(_, named)| named.entry.differs()));
        }
        // Parents come first.
        items.reverse();
        for batch in items.chunks(BATCH_ENTRIES) {
            self.reconcile(batch.to_vec()).await?;
        }
        self.complete(changed).await
    }

    /// Finds the entries that name the inodes. Adds those with new attributes to `changed`.
    pub async fn entries_of(
        &self,
        inodes: BTreeSet<u64>,
        changed: &mut Vec<u64>,
    ) -> Result<Vec<Item>, Failure> {
        let (mut known, mut unknown) = (Vec::new(), Vec::new());
        for (number, node) in self.view.nodes(inodes).await? {
            let (directory, inode) = (node.inode.parent, &node.inode);
            changed.extend(inode.is_changed().then_some(number));
            match inode.links {
                _ if number == ROOT => {}
                0 => {}
                1 if directory != 0 => {
                    known.push((number, Name { directory, name: inode.name.clone() }));
                }
                _ => unknown.push(number),
            }
        }
        let read = async |(number, name): (u64, Name)| {
            let slot = match self.view.entry(name.directory, &name.name).await {
                Err(failure) if failure.kind() == Code::StaleFile => None,
                Err(failure) if failure.errno == libc::EIO => {
                    self.fail(&name, number, 0, failure).await;
                    return Ok(None);
                }
                slot => Some(slot?).filter(|slot| slot.entry.current == number),
            };
            self.is_unfinished.set(self.is_unfinished.get() || slot.is_none());
            Ok::<_, Failure>(slot.map(|slot| {
                (
                    slot.partition,
                    NamedEntry { directory: slot.directory, name: slot.name, entry: slot.entry },
                )
            }))
        };
        let reads = stream::iter(known).map(read).buffer_unordered(IN_FLIGHT);
        let items = RefCell::new(
            reads.try_collect::<Vec<_>>().await?.into_iter().flatten().collect::<Vec<_>>(),
        );
        for inodes in unknown.chunks(16_384) {
            let scan = Scan {
                selection: Selection::Naming.into(),
                inodes: inodes.to_vec(),
                ..Scan::default()
            };
            let collect = async |found: Vec<Item>, _| {
                items.borrow_mut().extend(found);
                Ok(())
            };
            self.view.scan(&scan, collect).await?;
        }
        Ok(items.into_inner())
    }

    async fn each_batch(
        &self,
        selection: Selection,
        visit: impl AsyncFn(Vec<Item>, Vec<u64>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.view.scan(&Scan { selection: selection.into(), ..Scan::default() }, visit).await
    }

    /// A directory or a job's file, and then its ancestors as far as they are known.
    pub async fn ancestry(&self, inode: u64) -> Result<Vec<u64>, Failure> {
        let mut chain = vec![inode];
        while let Some(last) =
            chain.last().copied().filter(|it| *it != ROOT && chain.len() < DEPTH_MAX)
        {
            if !self.names.borrow().contains_key(&last) {
                let Some(node) = self.view.nodes([last]).await?.remove(&last) else { break };
                let name = Name { directory: node.inode.parent, name: node.inode.name };
                self.names.borrow_mut().insert(last, name);
            }
            let parent = self.names.borrow()[&last].directory;
            if parent == 0 {
                break;
            }
            chain.push(parent);
        }
        Ok(chain)
    }
}

impl View {
    /// Passes the records that `scan` selects in all partitions to `visit`, a batch at a time.
    pub(super) async fn scan(
        &self,
        scan: &Scan,
        visit: impl AsyncFn(Vec<Item>, Vec<u64>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let partitions = (0..self.trees.ctx.shared.map().partition_count()).map(PartitionId);
        let mut cursors: Vec<_> = partitions.map(|id| (id, Name::default())).collect();
        let (mut items, mut inodes) = (Vec::new(), Vec::new());
        while !cursors.is_empty() {
            let ask = async |(id, after)| {
                Ok::<_, Failure>((
                    id,
                    self.call(id, Call::Scan(Scan { after, ..scan.clone() })).await?,
                ))
            };
            let some = cursors.split_off(cursors.len().saturating_sub(IN_FLIGHT));
            for (id, reply) in futures_util::future::try_join_all(some.into_iter().map(ask)).await?
            {
                let Reply { entries, inodes: numbers, next, .. } = reply;
                items.extend(entries.into_iter().map(|named| (id, named)));
                inodes.extend(numbers);
                cursors.extend(next.map(|next| (id, next)));
                if items.len() + inodes.len() >= BATCH_ENTRIES {
                    visit(std::mem::take(&mut items), std::mem::take(&mut inodes)).await?;
                }
            }
        }
        visit(items, inodes).await
    }

    /// The number of names at and below an inode, and of its ancestors, that differ on the BFS.
    pub async fn count_unpublished(&self, inode: u64) -> Result<u64, Failure> {
        let (pass, count) = (Pass::new(self.clone(), &[]), Cell::new(0));
        let mut changed = Vec::new();
        let own = pass.entries_of([inode].into(), &mut changed).await?;
        let mut differs = own.iter().any(|(_, named)| named.entry.differs()) || !changed.is_empty();
        let ancestors = pass.ancestry(inode).await?.into_iter().skip(1).collect();
        let above = pass.entries_of(ancestors, &mut changed).await?;
        differs |= above.iter().any(|(_, named)| named.entry.differs());
        if self.node(inode).await?.inode.is_directory() {
            let add = async |items: Vec<Item>, _| {
                for (_, named) in items {
                    let is_below =
                        inode == ROOT || pass.ancestry(named.directory).await?.contains(&inode);
                    count.set(count.get() + u64::from(is_below));
                }
                Ok(())
            };
            pass.each_batch(Selection::Differing, add).await?;
        }
        Ok(count.get() + u64::from(differs))
    }
}
