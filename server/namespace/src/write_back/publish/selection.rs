//! Finds the entries that the jobs of a pass ask for, and the entries that those depend on.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bb_mutants::Mutant;
use bb_partition::names::records::{Inode, ROOT};
use bb_proto::{Code, Failure};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::pass::Pass;
use super::phases::{Agenda, Phase};
use super::round::Round;
use crate::write_back::messages::{Job, Name, Node, Scope, Selection};
use crate::write_back::permissions::{READ, Rules, SEARCH, WRITE};
use crate::write_back::scans::{BATCH_ENTRIES, IN_FLIGHT, Item, Page, only_name};
use crate::write_back::survey::Survey;
use crate::write_back::view::View;

/// Whether a job covers a name in the directory at the start of `ancestry`, which has `file`. As in a
/// default directory, the caller must be able to list the directories and to open the file.
fn covers(job: &Job, ancestry: &[Rc<Node>], file: Option<&Node>) -> bool {
    let top = ancestry.iter().position(|node| node.number == job.inode);
    if !matches!(job.scope(), Scope::Below | Scope::End) || top.is_none() && job.inode != ROOT {
        return false;
    }
    may_sync(job, &ancestry[..top.map_or(ancestry.len(), |top| top + 1)], file)
}

fn may_sync(job: &Job, directories: &[Rc<Node>], file: Option<&Node>) -> bool {
    let Some(caller) = job.caller.as_ref().filter(|_| !Mutant::PublishForAnyUser.is_active())
    else {
        return true;
    };
    let permits = |node: &Node, wanted| {
        node.inode.uid == caller.uid || Rules::from(&node.inode).check(caller, wanted).is_ok()
    };
    directories.iter().all(|directory| permits(directory, READ | SEARCH))
        && file.is_none_or(|file| {
            file.inode.kind() != libc::S_IFREG || permits(file, READ) || permits(file, WRITE)
        })
}

impl Round<'_> {
    fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.pass.jobs.iter().map(|running| &running.job)
    }

    fn covers_everything(&self) -> bool {
        self.jobs().any(|job| {
            covers(job, &[], None) && job.caller.as_ref().is_none_or(|caller| caller.uid == 0)
        })
    }

    /// Those of the entries that a job or the agenda asks for.
    pub async fn wanted(&self, mut items: Vec<Item>) -> Result<Vec<Item>, Failure> {
        if self.covers_everything() {
            return Ok(items);
        }
        let is_on_agenda = |item: &mut Item| {
            self.agenda.recovers && item.entry.is_in_doubt
                || self.agenda.clears.contains(&item.key.directory)
        };
        let mut wanted: Vec<Item> = items.extract_if(.., is_on_agenda).collect();
        if !self.agenda.walks {
            return Ok(wanted);
        }
        let subject = |item: &Item| {
            if item.entry.current == 0 { item.entry.published } else { item.entry.current }
        };
        let files = self.view.nodes(items.iter().map(subject)).await?;
        self.directories.load(items.iter().map(|item| item.key.directory)).await?;
        for item in items {
            let file = files.get(&subject(&item)).filter(|file| file.inode.links > 0);
            let here = self.directories.ancestry(item.key.directory).await?;
            // The old name of a renamed file draws in its new one.
            let destination =
                file.filter(|_| item.entry.current == 0).map_or(0, |file| file.inode.parent);
            let mut there = self.directories.ancestry(destination).await?;
            there.retain(|directory| here.iter().all(|common| common.number != directory.number));
            if self.jobs().any(|job| covers(job, &here, file) && may_sync(job, &there, None)) {
                wanted.push(item);
            }
        }
        Ok(wanted)
    }

    /// Those of the inodes whose attributes a job asks for.
    pub async fn wanted_inodes(&self, inodes: Vec<u64>) -> Result<Vec<u64>, Failure> {
        if self.covers_everything() {
            return Ok(inodes);
        }
        let mut wanted = Vec::new();
        for (number, node) in self.view.nodes(inodes).await? {
            let ancestry = self.directories.ancestry(node.inode.parent).await?;
            if self.jobs().any(|job| covers(job, &ancestry, Some(&node))) {
                wanted.push(number);
            }
        }
        Ok(wanted)
    }

    /// Reads an entry, unless its directory was removed.
    pub async fn item(&self, key: Name) -> Result<Option<Item>, Failure> {
        match self.view.entry(key.directory, &key.name).await {
            Ok(slot) => Ok(Some(Item { partition: slot.partition, key, entry: slot.entry })),
            Err(failure) if failure.kind() == Code::StaleFile => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Finds the entries that name the inodes.
    pub async fn entries_of(
        &self,
        survey: &Survey,
        inodes: &BTreeSet<u64>,
    ) -> Result<Vec<Item>, Failure> {
        survey.load(inodes.iter().copied()).await?;
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        for node in inodes.iter().filter_map(|inode| survey.loaded(*inode)) {
            match only_name(&node.inode) {
                Some(key) => known.push((node.number, key)),
                None if node.number == ROOT || node.inode.links == 0 => {}
                None => unknown.push(node.number),
            }
        }
        let read = async |(number, key): (u64, Name)| {
            match self.item(key.clone()).await {
                Ok(Some(item)) if item.entry.current == number => return Ok(vec![item]),
                Ok(_) => drop(self.again()),
                Err(failure) if failure.errno == libc::EIO => {
                    self.fail(&key, number, 0, failure).await;
                }
                Err(failure) => return Err(failure),
            }
            Ok(Vec::new())
        };
        let mut items =
            stream::iter(known).map(read).buffer_unordered(IN_FLIGHT).try_concat().await?;
        items.extend(self.view.entries_about(Selection::Naming, &unknown).await?);
        Ok(items)
    }

    /// The entries of some inodes and of their ancestors, apart from the inodes that were `seen`.
    pub async fn lineage(
        &self,
        survey: &Survey,
        mut inodes: BTreeSet<u64>,
        seen: &mut BTreeSet<u64>,
    ) -> Result<Vec<Item>, Failure> {
        let mut items = Vec::new();
        loop {
            inodes.retain(|inode| seen.insert(*inode));
            if inodes.is_empty() {
                return Ok(items);
            }
            let found = self.entries_of(survey, &inodes).await?;
            inodes = found.iter().map(|item| item.key.directory).collect();
            items.extend(found);
        }
    }

    /// The live inode that must be published before `old` leaves the BFS.
    pub async fn successor_of(&self, survey: &Survey, old: &Inode) -> Result<Option<u64>, Failure> {
        let successor = old.rare().successor;
        if successor == 0 || old.is_directory() || self.phase == Phase::Remove {
            return Ok(None);
        }
        if survey.node(successor).await?.is_some_and(|node| node.inode.links > 0) {
            return Ok(Some(successor));
        }
        if old.parent == 0 {
            return Ok(None);
        }
        // The successor may have been replaced in turn.
        let item = self.item(Name { directory: old.parent, name: old.name.clone() }).await?;
        Ok(item.map(|item| item.entry.current).filter(|current| *current != 0))
    }

    /// Adds the entries that must change together with `added`: those of their directories, the other
    /// ends of renames, and the contents of removed directories.
    pub async fn with_prerequisites(&self, mut added: Vec<Item>) -> Result<Vec<Item>, Failure> {
        let survey = self.view.survey();
        let mut all = BTreeMap::new();
        let mut seen = BTreeSet::new();
        while !added.is_empty() {
            survey.load(added.iter().flat_map(Item::occupants)).await?;
            survey
                .load(
                    added
                        .iter()
                        .flat_map(Item::occupants)
                        .filter_map(|old| survey.loaded(old))
                        .map(|old| old.inode.rare().successor),
                )
                .await?;
            let mut inodes = BTreeSet::new();
            let mut outdated = Vec::new();
            for item in added {
                if all.contains_key(&item.key) {
                    continue;
                }
                if item.entry.current != 0 {
                    inodes.insert(item.key.directory);
                    outdated.extend(self.backlog.borrow().holding(item.entry.current).cloned());
                }
                for old in item.occupants().filter_map(|old| survey.loaded(old)) {
                    if old.inode.links > 0 {
                        inodes.insert(old.number);
                    } else {
                        inodes.extend(self.successor_of(&survey, &old.inode).await?);
                        outdated.extend(self.backlog.borrow().within(old.number).cloned());
                    }
                }
                all.insert(item.key.clone(), item);
            }
            added = self.lineage(&survey, inodes, &mut seen).await?;
            added.extend(outdated);
            added.retain(|item| item.entry.differs() && !all.contains_key(&item.key));
            self.drawn_in.borrow_mut().extend(added.iter().map(|item| item.key.clone()));
        }
        Ok(all.into_values().collect())
    }
}

impl View {
    /// Whether a file at or below an inode has a writer or unsynced data.
    pub async fn has_unsynced_files(&self, inode: u64) -> Result<bool, Failure> {
        let unsynced = self.collect(Selection::Unsynced, &[]).await?.inodes;
        let survey = self.survey();
        for some in unsynced.chunks(BATCH_ENTRIES) {
            survey.load(some.iter().copied()).await?;
            for file in some {
                let ancestry = survey.ancestry(*file).await?;
                if inode == ROOT || ancestry.iter().any(|node| node.number == inode) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The number of names at and below an inode, and of its ancestors, that differ on the BFS.
    pub async fn count_unpublished(&self, inode: u64) -> Result<u64, Failure> {
        let pass = Pass::new(self.clone(), &[]);
        let survey = self.survey();
        let node = self.node(inode).await?;
        let lineage = Round::new(&pass, Agenda::default())
            .lineage(&survey, [inode].into(), &mut BTreeSet::new())
            .await?;
        let differs = node.inode.is_changed() || lineage.iter().any(|item| item.entry.differs());
        let count = Cell::new(u64::from(differs));
        if node.inode.is_directory() {
            let add = async |page: Page| {
                for item in page.items {
                    if inode == ROOT
                        || survey
                            .ancestry(item.key.directory)
                            .await?
                            .iter()
                            .any(|above| above.number == inode)
                    {
                        count.set(count.get() + 1);
                    }
                }
                Ok(())
            };
            self.scan(Selection::Differing, &[], add).await?;
        }
        Ok(count.get())
    }
}
