//! Makes a batch of entries true on the BFS.
//!
//! 1. Each new inode gets a complete backing file, in the staging directory.
//! 2. The pass looks at what each name has on the BFS, and logs that with its intent.
//! 3. It *withdraws* the old files: a live one moves to the staging directory, a deleted one goes.
//! 4. It *places* the new files, sets the attributes of the directories, and flushes them.
//! 5. It logs what each name now has.
//!
//! After a crash, a name has the old file, the intended one or neither, and step 2 finds out which.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use bb_bfs::anchor::anchored;
use bb_mutants::Mutant;
use bb_partition::names::mutation::Action;
use bb_partition::names::records::{Entry, NamedEntry};
use bb_proto::meta::BfsHandle;
use bb_proto::{Code, Failure, PartitionId};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::is_full;
use super::moves::Placed;
use super::pass::{IN_FLIGHT, Item, Pass};
use crate::write_back::messages::{Call, Name, Node, Prepare};
use crate::write_back::staging::SUBDIRECTORIES;
use crate::write_back::transaction::Plan;
use crate::write_back::view::lost;

/// The entries that fit into one log record.
const RECORD_ENTRIES: usize = 500;

/// The inodes that are ready, or why they are not. One that is missing has been removed.
type Prepared = BTreeMap<u64, Result<Node, Failure>>;

/// The work on one name.
struct Task<'a> {
    partition: PartitionId,
    key: Name,
    entry: Entry,
    directory: &'a BfsHandle,
    /// The inode to place.
    new: Option<&'a Node>,
    /// The inode that the name has on the BFS. `None` while that is unknown.
    holds: Cell<Option<u64>>,
    is_logged: Cell<bool>,
}

impl Task<'_> {
    fn path(&self) -> Vec<u8> {
        anchored(self.directory, &self.key.name)
    }

    fn intent(&self) -> u64 {
        self.new.map_or(0, |node| node.number)
    }
}

impl Pass<'_> {
    /// Has the hosts prepare inodes. With `completes`, directories get their attributes.
    async fn prepare(&self, inodes: BTreeSet<u64>, completes: bool) -> Result<Prepared, Failure> {
        let (id, prepared) = (self.view.trees.ctx.rt.random_u64(), RefCell::new(Prepared::new()));
        let request = async |(host, mut inodes): (PartitionId, Vec<u64>)| {
            while !inodes.is_empty() {
                let reply =
                    self.view.call(host, Call::Prepare(Prepare { id, inodes, completes })).await?;
                let mut prepared = prepared.borrow_mut();
                prepared.extend(reply.nodes.into_iter().map(|node| (node.number, Ok(node))));
                prepared.extend(reply.failed.into_iter().map(|it| (it.inode, Err(it.failure))));
                self.count(0, reply.bytes);
                inodes = reply.inodes;
            }
            Ok::<(), Failure>(())
        };
        let requests = stream::iter(self.view.by_host(inodes)).map(request);
        requests.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
        Ok(prepared.into_inner())
    }

    /// Gives the backing files of inodes their data and attributes.
    pub async fn complete(&self, inodes: Vec<u64>) -> Result<(), Failure> {
        for (number, result) in self.prepare(inodes.into_iter().collect(), true).await? {
            let Err(failure) = result else { continue };
            let node = self.view.nodes([number]).await?.remove(&number).unwrap_or_default();
            let name = Name { directory: node.inode.parent, name: node.inode.name };
            self.fail_unless_full(&name, number, node.inode.uid, failure).await;
        }
        Ok(())
    }

    /// Reports a failure, unless the removal of deleted files may end it.
    async fn fail_unless_full(&self, name: &Name, inode: u64, uid: u32, failure: Failure) {
        if is_full(failure.errno) && !self.frees_space.get() {
            self.wants_space.set(true);
            self.is_unfinished.set(true);
        } else {
            self.fail(name, inode, uid, failure).await;
        }
    }

    /// Reports the failure of a task, whose name is unknown on the BFS from then on.
    async fn fail_task(&self, task: &Task<'_>, failure: Failure) {
        task.holds.set(None);
        self.fail_unless_full(&task.key, task.entry.current, task.entry.uid, failure).await;
    }

    pub async fn reconcile(&self, mut items: Vec<Item>) -> Result<(), Failure> {
        let key =
            |named: &NamedEntry| Name { directory: named.directory, name: named.name.clone() };
        let outdated = items.iter().filter(|(_, named)| named.entry.is_outdated()).count();
        items.retain(|(_, named)| !self.failed.borrow().contains(&key(named)));
        let placing = items.iter().filter(|(_, named)| named.entry.current != 0 && self.places());
        let wanted = placing.flat_map(|(_, named)| [named.directory, named.entry.current]);
        let prepared = self.prepare(wanted.collect(), false).await?;
        let others =
            items.iter().flat_map(|(_, it)| [it.directory, it.entry.published, it.entry.intent]);
        let is_ready = |number: &u64| *number == 0 || matches!(prepared.get(number), Some(Ok(_)));
        let others: BTreeSet<u64> = others.filter(|number| !is_ready(number)).collect();
        let others = self.view.nodes(others).await?;
        let node = |number: u64| {
            prepared.get(&number).and_then(|it| it.as_ref().ok()).or(others.get(&number))
        };
        let (mut tasks, mut gone) = (Vec::new(), Vec::new());
        for (partition, named) in &items {
            let (key, entry) = (key(named), named.entry);
            let new = self.successor(&key, entry, &prepared).await?;
            let holds = Cell::new(Some(0).filter(|_| !entry.is_outdated()));
            match node(key.directory).and_then(Node::backing) {
                _ if new.is_none() && !entry.is_outdated() => {}
                Some(directory) => {
                    let is_logged = Cell::new(false);
                    tasks.push(Task {
                        partition: *partition,
                        key,
                        entry,
                        directory,
                        new,
                        holds,
                        is_logged,
                    });
                }
                // The directory was lost, and its files stay on the BFS as they are.
                None => gone.push((*partition, key, Entry { uid: entry.uid, ..Entry::default() })),
            }
        }
        let mut left = outdated - gone.len().min(outdated);
        self.log(gone).await?;
        self.observe(&tasks, &node).await?;
        self.change(&mut tasks, &node).await?;
        let is_cleared =
            |task: &&Task<'_>| task.is_logged.get() && task.holds.get() == Some(task.intent());
        left -= tasks.iter().filter(|task| task.entry.is_outdated()).filter(is_cleared).count();
        self.has_outdated.set(self.has_outdated.get() || left > 0);
        Ok(())
    }

    /// The inode to place under a name, if it and its directory are ready.
    async fn successor<'a>(
        &self,
        key: &Name,
        entry: Entry,
        prepared: &'a Prepared,
    ) -> Result<Option<&'a Node>, Failure> {
        if entry.current == 0 || !self.places() {
            return Ok(None);
        }
        let failure = match (prepared.get(&key.directory), prepared.get(&entry.current)) {
            (Some(Ok(_)), Some(Ok(new))) => return Ok(Some(new)),
            (Some(Err(failure)), _) | (_, Some(Err(failure))) => failure.clone(),
            _ => {
                // A removal changes the name first, so a name that has stayed has lost an inode.
                let is_lost = match self.view.entry(key.directory, &key.name).await {
                    Ok(slot) => slot.entry.current == entry.current,
                    Err(failure) if failure.kind() == Code::StaleFile => false,
                    Err(failure) if failure.errno == libc::EIO => true,
                    Err(failure) => return Err(failure),
                };
                let hosts = [key.directory, entry.current].map(|it| self.view.home(it));
                if !is_lost || !hosts.into_iter().any(|host| self.view.may_have_lost(host)) {
                    // The name may have a newer file, which replaces a published one.
                    self.is_unfinished.set(self.is_unfinished.get() || entry.is_outdated());
                    return Ok(None);
                }
                lost()
            }
        };
        self.fail_unless_full(key, entry.current, entry.uid, failure).await;
        Ok(None)
    }

    /// Finds out which of its inodes each outdated name has on the BFS.
    async fn observe<'a>(
        &self,
        tasks: &[Task<'_>],
        node: &impl Fn(u64) -> Option<&'a Node>,
    ) -> Result<(), Failure> {
        // The changes of an interrupted pass must be durable before this one builds on them.
        let in_doubt = tasks.iter().filter(|task| task.entry.is_in_doubt);
        let directories: BTreeMap<_, _> =
            in_doubt.map(|it| (it.key.directory, it.directory)).collect();
        try_join_all(directories.into_values().map(|it| self.flush_if_present(it))).await?;
        let observe = async |task: &Task<'_>| {
            let found = match self.view.find(&task.path()).await {
                // The directory was removed directly, and the name with it.
                Err(failure) if failure.kind() == Code::StaleFile && task.new.is_none() => None,
                Err(failure) => return self.fail_task(task, failure).await,
                Ok(found) => found.map(|found| found.bfs_handle),
            };
            let intent = if Mutant::IgnoreOldIntent.is_active() { 0 } else { task.entry.intent };
            let is_there = |number: &u64| {
                let own = node(*number).and_then(Node::backing);
                own.is_some()
                    && (own == found.as_ref()
                        || found.is_some() && Mutant::SkipIdentityCheck.is_active())
            };
            task.holds
                .set(Some([task.entry.published, intent].into_iter().find(is_there).unwrap_or(0)));
        };
        let outdated = tasks.iter().filter(|task| task.entry.is_outdated());
        stream::iter(outdated).for_each_concurrent(IN_FLIGHT, observe).await;
        Ok(())
    }

    /// Steps 2 to 5 of the module's list, from the logging on.
    async fn change<'a>(
        &self,
        tasks: &mut Vec<Task<'_>>,
        node: &impl Fn(u64) -> Option<&'a Node>,
    ) -> Result<(), Failure> {
        tasks.retain(|task| task.holds.get().is_some_and(|old| self.may_change(task, node(old))));
        self.log_tasks(tasks, true).await?;
        tasks.retain(|task| task.is_logged.get());
        let touched = RefCell::new(BTreeSet::new());
        // The names of one file take turns, because they share its place in the staging directory.
        let by_inode = |inode: &dyn Fn(&Task<'_>) -> u64| {
            let mut groups = BTreeMap::<u64, Vec<&Task<'_>>>::new();
            let open =
                tasks.iter().filter(|task| task.holds.get().is_some_and(|it| it != task.intent()));
            open.for_each(|task| groups.entry(inode(task)).or_default().push(task));
            stream::iter(
                groups.into_iter().filter_map(|(inode, group)| Some((node(inode)?, group))),
            )
        };
        let withdraw = async |(old, group): (&Node, Vec<&Task<'_>>)| {
            for task in group {
                touched.borrow_mut().extend([task.key.directory, old.number]);
                match self.withdraw(&task.key, task.directory, old, task.new).await {
                    Ok(stays) => task.holds.set(Some(if stays { old.number } else { 0 })),
                    Err(failure) => self.fail_task(task, failure).await,
                }
            }
        };
        by_inode(&|task| task.holds.get().unwrap_or(0))
            .for_each_concurrent(IN_FLIGHT, withdraw)
            .await;
        let place = async |(new, group): (&Node, Vec<&Task<'_>>)| {
            for task in group {
                touched.borrow_mut().extend([task.key.directory, new.number]);
                let replaces = task.holds.get() != Some(0);
                match self.place(&task.key, task.directory, new, replaces).await {
                    Ok(Placed::Done) => task.holds.set(Some(new.number)),
                    Ok(Placed::Later) => {
                        self.needs_outdated.set(true);
                        self.is_unfinished.set(true);
                    }
                    Err(failure) => self.fail_task(task, failure).await,
                }
            }
        };
        by_inode(&|task| task.intent()).for_each_concurrent(IN_FLIGHT, place).await;
        let touched: Vec<&Node> = touched.into_inner().into_iter().filter_map(node).collect();
        self.make_durable(&touched).await?;
        self.log_tasks(tasks, false).await?;
        let done = tasks
            .iter()
            .filter(|it| it.is_logged.get() && it.holds.get() == Some(it.entry.current));
        self.count(done.count() as u64, 0);
        Ok(())
    }

    /// False if the name must keep the file `old` for now.
    fn may_change(&self, task: &Task<'_>, old: Option<&Node>) -> bool {
        let Some(old) = old.filter(|_| task.new.is_none()) else { return true };
        if old.number == task.entry.current {
            return false;
        }
        match old.inode.links {
            // A predecessor stays until its successor is complete.
            0 => task.entry.current == 0 || self.frees_space.get(),
            // The pass that publishes the new name moves the file.
            _ => self.places(),
        }
    }

    /// Sets the attributes of the directories that a batch has changed or moved, and flushes them.
    async fn make_durable(&self, touched: &[&Node]) -> Result<(), Failure> {
        let directories = || touched.iter().filter(|node| node.inode.is_directory());
        let mut handles: Vec<BfsHandle> =
            directories().filter_map(|it| it.backing().cloned()).collect();
        let staged: BTreeMap<u64, u64> =
            touched.iter().map(|it| (it.number % SUBDIRECTORIES, it.number)).collect();
        handles.extend(try_join_all(staged.into_values().map(|it| self.view.staging(it))).await?);
        let flushes = stream::iter(&handles).map(|handle| self.flush_if_present(handle));
        flushes.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
        self.complete(directories().filter(|it| it.inode.links > 0).map(|it| it.number).collect())
            .await
    }

    async fn flush_if_present(&self, directory: &BfsHandle) -> Result<(), Failure> {
        match self.view.flush(directory).await {
            Err(failure) if failure.kind() == Code::StaleFile => Ok(()),
            result => result,
        }
    }

    /// Logs what the names have on the BFS, with or without the intents of the tasks.
    async fn log_tasks(&self, tasks: &[Task<'_>], is_in_doubt: bool) -> Result<(), Failure> {
        let record = |task: &Task<'_>| {
            let (published, uid) = (task.holds.get()?, task.entry.uid);
            let intent = if is_in_doubt { task.intent() } else { 0 };
            let entry = Entry { published, intent, is_in_doubt, uid, ..Entry::default() };
            Some((task.partition, task.key.clone(), entry))
        };
        let logged = self.log(tasks.iter().filter_map(record).collect()).await?;
        for task in tasks {
            task.is_logged.set(task.holds.get().is_some() && logged.contains(&task.partition));
        }
        Ok(())
    }

    /// Returns the partitions that have logged all their records. A split or a lock makes one refuse.
    async fn log(
        &self,
        records: Vec<(PartitionId, Name, Entry)>,
    ) -> Result<BTreeSet<PartitionId>, Failure> {
        let mut by_partition = BTreeMap::<PartitionId, Vec<NamedEntry>>::new();
        for (partition, Name { directory, name }, entry) in records {
            by_partition.entry(partition).or_default().push(NamedEntry { directory, name, entry });
        }
        let commit = async |(partition, records): (PartitionId, Vec<NamedEntry>)| {
            let mut is_logged = true;
            for some in records.chunks(RECORD_ENTRIES) {
                let mut plan = Plan::default();
                some.iter().for_each(|it| {
                    plan.add(partition, it.directory, Action::Published(it.clone()));
                });
                is_logged = is_logged && self.view.commit_own(plan).await?;
            }
            self.is_unfinished.set(self.is_unfinished.get() || !is_logged);
            Ok::<_, Failure>(is_logged.then_some(partition))
        };
        Ok(try_join_all(by_partition.into_iter().map(commit))
            .await?
            .into_iter()
            .flatten()
            .collect())
    }
}
