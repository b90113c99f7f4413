//! Makes a batch of entries true on the BFS.
//!
//! 1. Each new inode gets a complete backing file, in the staging directory.
//! 2. The pass looks at what each name has on the BFS, and logs that with its intent.
//! 3. It changes the names, each after those that it depends on. See `steps`.
//! 4. It flushes the directories and sets their attributes.
//! 5. It logs what each name now has.
//!
//! After a crash, a name has the old file, the intended one or neither, and step 2 finds out which.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_files::opens::FileLocks;
use bb_mutants::Mutant;
use bb_partition::names::records::Entry;
use bb_proto::Failure;
use bb_proto::meta::BfsHandle;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::phases::Phase;
use super::prepare::Prepared;
use super::round::Round;
use crate::write_back::changed_meanwhile;
use crate::write_back::messages::{Check, Name, Node, Prepare};
use crate::write_back::moves::{is_gone, with_suffix};
use crate::write_back::scans::{IN_FLIGHT, Item, only_name};
use crate::write_back::staging::SUBDIRECTORIES;
use crate::write_back::survey::Survey;
use crate::write_back::view::{View, lost};

/// The work on one name.
pub(super) struct Task {
    pub item: Item,
    pub directory: BfsHandle,
    /// The inode to place, or 0.
    pub intent: u64,
    /// The inode that the name has on the BFS, or 0. `None` while that is unknown.
    pub holds: Cell<Option<u64>>,
}

/// The end of some tasks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// This inode has its new names.
    Placed(u64),
    /// The names in this directory are done.
    Cleared(u64),
}

/// Why a task has not completed.
pub(super) enum Halt {
    /// Its directory must first get its place.
    Waits(Event),
    /// The old file cannot leave the name yet.
    Occupied(Event),
    Failed(Failure),
}

impl From<Failure> for Halt {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl Task {
    pub fn path(&self) -> Vec<u8> {
        anchored(&self.directory, &self.item.key.name)
    }

    const fn events(&self) -> [Event; 2] {
        [Event::Placed(self.intent), Event::Cleared(self.item.key.directory)]
    }

    /// The entry to log, unless the state of the name is unknown.
    fn record(&self, is_in_doubt: bool) -> Option<Item> {
        let intent = if is_in_doubt { self.intent } else { 0 };
        let entry = Entry { published: self.holds.get()?, intent, is_in_doubt, ..self.item.entry };
        Some(Item { entry, ..self.item.clone() })
    }
}

pub(super) struct Batch<'a> {
    pub round: &'a Round<'a>,
    pub view: &'a View,
    pub survey: Survey,
    pub tasks: BTreeMap<Name, Rc<Task>>,
    /// The tasks whose names had each inode before they changed.
    pub holders: BTreeMap<u64, Vec<Rc<Task>>>,
    /// The inodes that were moved, and the directories whose names were changed.
    pub touched: RefCell<BTreeSet<u64>>,
    /// The names of one file take turns.
    pub turns: FileLocks,
    /// The number of tasks that each event waits for.
    open: BTreeMap<Event, usize>,
    /// The events that will not happen.
    failed: BTreeMap<Event, Failure>,
}

impl<'a> Batch<'a> {
    /// Returns the names that are done.
    pub async fn reconcile(
        round: &'a Round<'a>,
        items: Vec<Item>,
    ) -> Result<BTreeSet<Name>, Failure> {
        if items.is_empty() {
            return Ok(BTreeSet::new());
        }
        let mut batch = Self {
            round,
            view: round.view,
            survey: round.view.survey(),
            tasks: BTreeMap::new(),
            holders: BTreeMap::new(),
            touched: RefCell::default(),
            turns: FileLocks::default(),
            open: BTreeMap::new(),
            failed: BTreeMap::new(),
        };
        let ready = Box::pin(batch.plan(items)).await?;
        let ready = Box::pin(batch.log_intents(ready)).await?;
        Box::pin(batch.execute(ready)).await?;
        Box::pin(batch.make_durable()).await?;
        let refused =
            round.log(batch.tasks.values().filter_map(|task| task.record(false)).collect()).await?;
        let is_done = |task: &&Rc<Task>| {
            task.holds.get() == Some(task.item.entry.current)
                && !refused.contains(&task.item.partition)
        };
        let done: BTreeSet<Name> =
            batch.tasks.values().filter(is_done).map(|task| task.item.key.clone()).collect();
        round.pass.count(done.len() as u64, 0);
        Ok(done)
    }

    /// True if an event is still to come. Fails if it will not.
    pub fn is_pending(&self, event: Event) -> Result<bool, Failure> {
        match self.failed.get(&event) {
            Some(failure) => Err(failure.clone()),
            None => Ok(self.open.contains_key(&event)),
        }
    }

    async fn fail(&mut self, item: &Item, failure: Failure) {
        for event in [Event::Placed(item.entry.current), Event::Cleared(item.key.directory)] {
            self.failed.insert(event, failure.clone());
        }
        self.round.fail_item(item, failure).await;
    }

    /// Step 1. Returns the tasks that can run. The name of any other may still give up its old file.
    async fn plan(&mut self, items: Vec<Item>) -> Result<Vec<Rc<Task>>, Failure> {
        let round = self.round;
        let intent_of =
            |item: &Item| if round.phase == Phase::Remove { 0 } else { item.entry.current };
        let placing = items.iter().filter(|item| {
            intent_of(item) != 0 && !round.pass.failed.borrow().contains_key(&item.key)
        });
        let inodes: BTreeSet<u64> =
            placing.flat_map(|item| [item.key.directory, item.entry.current]).collect();
        let mut prepared =
            round.prepare(Prepare { inodes: Vec::from_iter(inodes), ..Prepare::default() }).await?;
        // A preparation can take hours, so the inodes are read after it.
        let involved = |item: &Item| item.occupants().chain([item.key.directory, intent_of(item)]);
        self.survey.load(items.iter().flat_map(involved)).await?;
        if Box::pin(round.leave_subtrees(&self.survey, &mut prepared)).await {
            self.survey = self.view.survey();
            self.survey.load(items.iter().flat_map(involved)).await?;
        }
        let mut ready = Vec::new();
        let mut gone = Vec::new();
        for item in items {
            let forked: Vec<u64> = involved(&item)
                .filter(|inode| {
                    self.survey.loaded(*inode).is_some_and(|node| node.inode.former().is_some())
                })
                .collect();
            if !forked.is_empty() {
                round.again().repairs.extend(forked);
                self.fail(&item, changed_meanwhile()).await;
                continue;
            }
            let verdict = self.check_ready(&item, intent_of(&item), &prepared).await;
            if let Err(failure) = &verdict {
                self.fail(&item, failure.clone()).await;
            }
            let is_ready = verdict == Ok(true);
            if !is_ready && !item.entry.is_outdated() {
                continue;
            }
            let Some(directory) =
                self.survey.loaded(item.key.directory).and_then(|node| node.backing().cloned())
            else {
                // The directory was lost, and its files stay on the BFS as they are.
                gone.push(Item {
                    entry: Entry { uid: item.entry.uid, ..Entry::default() },
                    ..item
                });
                continue;
            };
            let intent = if is_ready { intent_of(&item) } else { 0 };
            let task = Rc::new(Task { item, directory, intent, holds: Cell::new(None) });
            let twin = self.tasks.insert(task.item.key.clone(), task.clone());
            assert!(twin.is_none(), "a batch has a name twice");
            ready.extend(is_ready.then_some(task));
        }
        round.log(gone).await?;
        Ok(ready)
    }

    /// Checks that a name can get the inode `intent`. False for a new name that has gone already.
    async fn check_ready(
        &self,
        item: &Item,
        intent: u64,
        prepared: &Prepared,
    ) -> Result<bool, Failure> {
        if let Some(failure) = self.round.pass.failed.borrow().get(&item.key) {
            return Err(failure.clone());
        }
        if intent == 0 {
            return Ok(true);
        }
        for inode in [item.key.directory, intent] {
            let is_live = self.survey.loaded(inode).is_some_and(|node| node.inode.links > 0);
            if let Some(result) = prepared.get(&inode).filter(|_| is_live) {
                result.clone()?;
                continue;
            }
            // A removal changes the name first, so a name that has stayed has lost an inode.
            let current =
                self.round.item(item.key.clone()).await?.map_or(0, |now| now.entry.current);
            if current == intent && self.view.may_have_lost(self.view.home(inode)) {
                return Err(lost());
            }
            return if current == 0 && !item.entry.is_outdated() {
                Ok(false)
            } else {
                Err(changed_meanwhile())
            };
        }
        // A file that has moved on may have new data that is not meant for this directory.
        let name = self.survey.loaded(intent).and_then(|node| only_name(&node.inode));
        if name.is_some_and(|name| name.directory != item.key.directory) {
            return Err(changed_meanwhile());
        }
        Ok(true)
    }

    /// Step 2. Returns those of the tasks that can still run.
    async fn log_intents(&mut self, mut ready: Vec<Rc<Task>>) -> Result<Vec<Rc<Task>>, Failure> {
        let tasks = Vec::from_iter(self.tasks.values().cloned());
        // The changes of an interrupted pass must be durable before this one builds on them.
        let in_doubt = tasks.iter().filter(|task| task.item.entry.is_in_doubt);
        self.flush(in_doubt.map(|task| task.item.key.directory).collect()).await?;
        let observed: Vec<_> =
            stream::iter(&tasks).map(|task| self.observe(task)).buffered(IN_FLIGHT).collect().await;
        let refused =
            self.round.log(tasks.iter().filter_map(|task| task.record(true)).collect()).await?;
        for (task, mut result) in tasks.into_iter().zip(observed) {
            if refused.contains(&task.item.partition) {
                result = Err(changed_meanwhile());
            }
            match result {
                Ok(0) => {}
                Ok(old) => self.holders.entry(old).or_default().push(task),
                Err(failure) => {
                    task.holds.set(None);
                    self.fail(&task.item, failure).await;
                }
            }
        }
        let missing = self
            .tasks
            .values()
            .filter(|task| task.holds.get() == Some(0) && !task.item.entry.is_in_doubt);
        stream::iter(missing)
            .for_each_concurrent(IN_FLIGHT, |task| {
                self.report_moved(task, task.item.entry.published)
            })
            .await;
        ready.retain(|task| task.holds.get().is_some());
        Ok(ready)
    }

    /// Finds out which of its inodes a name has on the BFS.
    async fn observe(&self, task: &Task) -> Result<u64, Failure> {
        let mut holds = 0;
        if task.item.occupants().next().is_some()
            && !Box::pin(self.is_in_subtree(task)).await?
            && let Some(found) = self.view.find(&task.path()).await?
        {
            let is_there = |inode: &u64| {
                self.survey.loaded(*inode).is_some_and(|node| {
                    node.backing() == Some(&found.bfs_handle)
                        || Mutant::SkipIdentityCheck.is_active()
                })
            };
            let is_known = |inode: &u64| {
                *inode == task.item.entry.published || !Mutant::IgnoreOldIntent.is_active()
            };
            holds = task.item.occupants().filter(is_known).find(is_there).unwrap_or(0);
            // An interrupted move by link has left the staged name.
            if task.item.entry.is_in_doubt
                && found.attributes.links > 1
                && let Some(node) = self.survey.loaded(holds)
                && node.inode.links > 0
                && !node.inode.is_directory()
                && let Some(backing) = &node.inode.backing
            {
                self.view.remove_staged(holds, backing, false).await?;
            }
        }
        task.holds.set(Some(holds));
        Ok(holds)
    }

    /// A file in a staged subtree has its name there, and is still unpublished.
    async fn is_in_subtree(&self, task: &Task) -> Result<bool, Failure> {
        match self.survey.loaded(task.item.key.directory) {
            Some(directory) => Ok(self.view.subtree_of(&directory).await?.is_some()),
            None => Ok(false),
        }
    }

    /// Step 3. Runs the tasks in waves. Each wave ends the waits of the next.
    async fn execute(&mut self, mut ready: Vec<Rc<Task>>) -> Result<(), Failure> {
        ready.iter().for_each(|task| self.open_task(task));
        let mut waiting = BTreeMap::<Event, Vec<Rc<Task>>>::new();
        let mut occupied = BTreeMap::<Name, Event>::new();
        while !ready.is_empty() {
            let wave = std::mem::take(&mut ready);
            let results: Vec<_> = stream::iter(&wave)
                .map(|task| Box::pin(self.step(task)))
                .buffered(IN_FLIGHT)
                .collect()
                .await;
            let mut ended = Vec::new();
            for (task, result) in wave.into_iter().zip(results) {
                occupied.remove(&task.item.key);
                match result {
                    Ok(()) => {
                        assert_eq!(task.holds.get(), Some(task.intent), "a task has ended early");
                        ended.extend(task.events());
                    }
                    Err(Halt::Failed(failure)) => {
                        self.fail(&task.item, failure).await;
                        ended.extend(task.events());
                    }
                    Err(Halt::Occupied(event)) if task.intent != 0 => {
                        occupied.insert(task.item.key.clone(), event);
                        waiting.entry(event).or_default().push(task);
                    }
                    Err(Halt::Occupied(event) | Halt::Waits(event)) => {
                        waiting.entry(event).or_default().push(task);
                    }
                }
            }
            for event in ended {
                let count = self.open.get_mut(&event).expect("a task ends once");
                *count -= 1;
                if *count == 0 {
                    self.open.remove(&event);
                    ready.extend(waiting.remove(&event).unwrap_or_default());
                }
            }
            // The remaining tasks wait for each other, as after a swap of two names.
            if ready.is_empty()
                && let Some((key, event)) = occupied.pop_first()
            {
                let task = self.tasks[&key].clone();
                waiting.entry(event).or_default().retain(|other| other.item.key != key);
                ready.extend(self.park(&task).await?);
                ready.push(task);
            }
        }
        if waiting.values().any(|tasks| !tasks.is_empty()) {
            self.round.again();
        }
        Ok(())
    }

    fn open_task(&mut self, task: &Task) {
        for event in task.events() {
            *self.open.entry(event).or_default() += 1;
        }
    }

    /// Moves the old file of a name to a temporary name beside it, and returns the task for that name.
    async fn park(&mut self, task: &Task) -> Result<Option<Rc<Task>>, Failure> {
        let Some(old) = task.holds.get().and_then(|old| self.survey.loaded(old)) else {
            return Ok(None);
        };
        let suffix = format!(".moving-{:016x}", self.view.trees.ctx.rt.random_u64());
        let key = Name { name: with_suffix(&task.item.key.name, &suffix), ..task.item.key };
        let mut item = self.round.item(key.clone()).await?.ok_or_else(changed_meanwhile)?;
        item.entry =
            Entry { intent: old.number, is_in_doubt: true, uid: task.item.entry.uid, ..item.entry };
        if !self.round.log(vec![item.clone()]).await?.is_empty() {
            return Err(changed_meanwhile());
        }
        let parked = Rc::new(Task {
            item,
            directory: task.directory.clone(),
            intent: 0,
            holds: Cell::new(Some(old.number)),
        });
        self.round.drawn_in.borrow_mut().insert(key.clone());
        let moved = async {
            self.confirm(task, &old).await?;
            self.change(task, 0, self.view.rename(&task.path(), &parked.path(), false)).await
        };
        if let Err(failure) = moved.await {
            task.holds.set(None);
            self.fail(&task.item, failure).await;
            return Ok(None);
        }
        self.open_task(&parked);
        self.holders.entry(old.number).or_default().push(parked.clone());
        self.tasks.insert(key, parked.clone());
        Ok(Some(parked))
    }

    /// Step 4.
    async fn make_durable(&self) -> Result<(), Failure> {
        let touched = self.touched.take();
        let staged: BTreeMap<u64, u64> =
            touched.iter().map(|inode| (inode % SUBDIRECTORIES, *inode)).collect();
        let flush = async |inode| unless_gone(self.view.flush_staging(inode).await);
        try_join_all(staged.into_values().map(flush)).await?;
        let mut directories: Vec<Rc<Node>> =
            touched.into_iter().filter_map(|inode| self.survey.loaded(inode)).collect();
        directories.retain(|node| node.inode.is_directory());
        self.flush(directories.iter().map(|node| node.number).collect()).await?;
        let live = directories.iter().filter(|node| node.inode.links > 0);
        self.round.complete(live.map(|node| node.number).collect(), Check::Never).await
    }

    async fn flush(&self, directories: BTreeSet<u64>) -> Result<(), Failure> {
        let handles = directories
            .into_iter()
            .filter_map(|inode| self.survey.loaded(inode)?.backing().cloned());
        let flush = async |handle| unless_gone(self.view.flush(&handle).await);
        stream::iter(handles).map(flush).buffer_unordered(IN_FLIGHT).try_collect().await
    }
}

fn unless_gone(result: Result<(), Failure>) -> Result<(), Failure> {
    result.or_else(|failure| if is_gone(&failure) { Ok(()) } else { Err(failure) })
}
