//! Copies a tree: its directories, which get their attributes last, and its hard links.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::sync::{Notify, Semaphore};
use futures_util::future::{join_all, select};
use futures_util::stream::StreamExt;

use super::attempt::Attempt;
use super::copy::Job;
use super::file::Destination;
use super::place::{FileName, Item, Items, Place, is_missing};
use crate::error::CommandError;
use crate::transfer::{Result, invalid};
use crate::tree::{Kind, SourceAttributes};

/// As in `bbctl cp`.
const FILES_IN_FLIGHT: usize = 128;
/// Work that takes longer gets a second walk, which finds its total.
const COUNT_DELAY: Duration = Duration::from_secs(3);
/// The most files whose further names are awaited. Beyond that, each name becomes a copy.
const LINKED_FILES_MAX: usize = 200_000;

/// What a target's directory is like.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Unusable,
    /// It keeps its attributes.
    Foreign,
    Own,
    Created,
}

/// A directory with unfinished work. Its attributes are set after its contents.
struct Directory {
    parent: Option<Rc<Directory>>,
    item: Item,
    /// Its two visits, and its entries.
    unfinished: Cell<u64>,
    has_entries: Cell<bool>,
    found: OnceCell<Vec<Found>>,
    on_found: Notify,
}

/// A source with several names.
struct Linked {
    turn: Semaphore,
    names_left: Cell<u64>,
    /// The first name that all targets have.
    first: OnceCell<Vec<u8>>,
}

type Links = RefCell<BTreeMap<(Option<u64>, u64), Rc<Linked>>>;

/// Runs `work`. If that takes long, a second walk of `root` finds the totals for the progress.
pub async fn with_totals(attempt: &Attempt<'_>, root: &Place, work: impl Future<Output = ()>) {
    let before = attempt.progress();
    let count = async {
        attempt.rt.sleep(COUNT_DELAY).await;
        let (mut files, mut bytes, mut items) =
            (before.files_total, before.bytes_total, root.walk(attempt));
        while let Some(item) = items.next().await {
            if let Ok(Item { kind: Kind::File, facts, .. }) = item {
                (files, bytes) = (files + 1, bytes.saturating_add(facts.size));
                attempt.expect(files, bytes);
            }
        }
        std::future::pending::<()>().await;
    };
    select(pin!(work), pin!(count)).await;
    attempt.expect(0, 0);
}

impl Directory {
    async fn found(&self) -> &[Found] {
        loop {
            match self.found.get() {
                Some(found) => return found,
                None => self.on_found.notified().await,
            }
        }
    }
}

impl Job<'_> {
    pub async fn tree(&self, root: Item, items: Items<'_>) {
        let (attempt, links) = (self.attempt, Links::default());
        let new = |parent, item| {
            let (found, on_found) = (OnceCell::new(), Notify::new());
            Rc::new(Directory {
                parent,
                item,
                unfinished: Cell::new(2),
                has_entries: Cell::new(false),
                found,
                on_found,
            })
        };
        let mut current = new(None, root);
        self.enter(&current).await;
        if current.found().await.iter().all(|found| *found == Found::Unusable) {
            return;
        }
        self.leave(current.clone()).await;
        let roots = self.root_inodes().await;
        let items = items.filter_map(|item| {
            let is_tolerated =
                |why: &CommandError| is_missing(why) && attempt.request.min_age_seconds.is_some();
            let report = |why| {
                if !is_tolerated(&why) {
                    attempt.fail(&why);
                }
            };
            ready(item.map_err(report).ok())
        });
        // Through a symbolic link, a target can lie inside the source. The walk would never end.
        let items = items.take_while(|item| {
            let is_target = item.kind == Kind::Directory
                && !item.relative.is_empty()
                && roots.iter().any(|root| root.may_be_same_file(&item.facts));
            if is_target {
                attempt.fail(&self.source.join(&item.relative).cannot("read")(invalid(
                    "it is the target",
                )));
            }
            ready(!is_target)
        });
        let visits = items.map(|item| {
            let directory = current.clone();
            if item.is_leaving {
                current = directory.parent.clone().unwrap_or_else(|| directory.clone());
                return (directory, item);
            }
            directory.unfinished.set(directory.unfinished.get() + 1);
            directory.has_entries.set(true);
            if item.kind != Kind::Directory {
                return (directory, item);
            }
            current = new(Some(directory), item.clone());
            (current.clone(), item)
        });
        let visit = async |(directory, item): (Rc<Directory>, Item)| {
            match item.kind {
                Kind::Directory if item.is_leaving => {}
                Kind::Directory => self.enter(&directory).await,
                Kind::Other => {
                    attempt.note(format!(
                        "skipped the special file '{}'",
                        self.source.join(&item.relative).display()
                    ));
                }
                _ => Box::pin(self.in_directory(&directory, item, &links)).await,
            }
            self.leave(directory).await;
        };
        visits.for_each_concurrent(FILES_IN_FLIGHT, visit).await;
    }

    /// The attributes of the targets' roots that are in the source's tier.
    async fn root_inodes(&self) -> Vec<SourceAttributes> {
        let mut roots = Vec::new();
        for (Destination { place, .. }, _) in &self.targets {
            if let (true, Place::File(name)) = (place.is_in_store_of(&self.source), place) {
                roots.extend(name.find(true).await.ok().flatten().map(|(_, facts)| facts));
            }
        }
        roots
    }

    /// Creates a directory in all targets, after its parent.
    async fn enter(&self, directory: &Directory) {
        let above = match &directory.parent {
            Some(parent) => parent.found().await.to_vec(),
            None => vec![Found::Foreign; self.targets.len()],
        };
        let one = async |((root, _), above): (&(Destination<'_>, bool), Found)| {
            let place = root.place.join(&directory.item.relative);
            let created = match &place {
                _ if above == Found::Unusable => return Found::Unusable,
                Place::Object(_) => return Found::Foreign,
                Place::File(name) => self.create_directory(name, &directory.item).await,
            };
            created
                .map_err(|why| self.attempt.fail(&place.cannot("create directory")(why)))
                .unwrap_or(Found::Unusable)
        };
        let found = join_all(self.targets.iter().zip(above).map(one)).await;
        directory.found.get_or_init(|| found);
        directory.on_found.notify_all();
    }

    async fn create_directory(&self, name: &FileName, item: &Item) -> Result<Found> {
        let (attempt, is_root) = (self.attempt, item.relative.is_empty());
        attempt.admit(0).await?;
        if is_root {
            name.create_parents(self.parent_mode()).await?;
        }
        let refusal = match name.create_directory(item.facts.mode & 0o777 | 0o700).await {
            Ok(()) if is_root => {
                return name.parent().sync_directory().await.map(|()| Found::Created);
            }
            Ok(()) => return Ok(Found::Created),
            Err(why) => why,
        };
        let facts = match name.find(is_root).await {
            Ok(Some((Kind::Directory, facts))) => facts,
            Ok(Some((Kind::Link, _))) => {
                return Err(CommandError::new(libc::ELOOP, "it is a symbolic link"));
            }
            Ok(Some(_)) => return Err(CommandError::from_errno(libc::ENOTDIR)),
            _ => return Err(refusal),
        };
        let request = attempt.request;
        if is_root
            && request.owns_targets
            && name.birth_ns().await?.is_some_and(|it| it < request.job_start_ns)
        {
            let why = "it is older than the job, and the hint would cover all new files in it; name a new one";
            return Err(CommandError::new(libc::EEXIST, why));
        }
        // An existing root can be a project's directory, whose mode others depend on.
        let is_resumed = attempt.grant.attempt > 1;
        let is_copy = !is_root
            || (is_resumed && name.birth_ns().await?.is_some_and(|it| it >= attempt.started_ns));
        let own = rustix::process::geteuid();
        if !is_copy || self.is_in_place || !(own.is_root() || facts.uid == own.as_raw()) {
            return Ok(Found::Foreign);
        }
        if facts.mode & 0o700 != 0o700 {
            name.set_attributes(SourceAttributes { mode: facts.mode | 0o700, ..facts }).await?;
        }
        Ok(Found::Own)
    }

    /// Ends one piece of a directory's work, and finishes the directories that have none left.
    async fn leave(&self, directory: Rc<Directory>) {
        let mut next = Some(directory);
        while let Some(directory) =
            next.filter(|it| it.unfinished.replace(it.unfinished.get() - 1) == 1)
        {
            for ((root, _), found) in self.targets.iter().zip(directory.found().await) {
                let place = root.place.join(&directory.item.relative);
                let finish = async {
                    match (&place, found) {
                        (_, Found::Unusable) => Ok(()),
                        (Place::Object(_), _) if directory.has_entries.get() => Ok(()),
                        (Place::Object(object), _) => object.put_directory(self.attempt).await,
                        (Place::File(name), Found::Foreign) => name.sync_directory().await,
                        (Place::File(name), _) => {
                            name.sync_directory().await?;
                            name.set_attributes(directory.item.facts).await
                        }
                    }
                };
                Box::pin(finish)
                    .await
                    .unwrap_or_else(|why| self.attempt.fail(&place.cannot("finish")(why)));
            }
            next = directory.parent.clone();
        }
    }

    async fn in_directory(&self, directory: &Directory, item: Item, links: &Links) {
        let (attempt, found) = (self.attempt, directory.found().await);
        let name = match self.renamed(&item.relative) {
            _ if item.kind == Kind::Link && self.is_in_place => return,
            _ if item.kind == Kind::Link => item.relative.clone(),
            Ok(None) => return,
            Ok(Some(name)) => name,
            Err(why) => {
                attempt.count(|progress| progress.files_total += 1);
                return attempt.count_file(Err(why));
            }
        };
        let usable = self.targets.iter().zip(found).filter(|(_, found)| **found != Found::Unusable);
        let targets = usable.map(|((root, _), found)| Destination {
            place: root.place.join(&name),
            actions: root.actions,
            is_new: *found == Found::Created,
        });
        let targets: Vec<_> = targets.collect();
        if targets.is_empty() {
            return attempt.count(|it| {
                (it.files_total, it.files_failed) = (it.files_total + 1, it.files_failed + 1);
            });
        }
        let is_linked =
            item.kind == Kind::File && item.facts.links > 1 && targets.len() == found.len();
        let Some(linked) = is_linked.then(|| linked(links, &item.facts)).flatten() else {
            return attempt.count_file(self.entry(item, &targets, None).await);
        };
        let _turn = linked.turn.acquire(1).await;
        let result = self.entry(item, &targets, linked.first.get().map(Vec::as_slice)).await;
        if result.is_ok() && attempt.request.min_age_seconds.is_none_or(|_| result == Ok(true)) {
            linked.first.get_or_init(|| name);
        }
        attempt.count_file(result);
    }
}

/// The state that the names of one file share, or `None` if there are too many such files.
fn linked(links: &Links, facts: &SourceAttributes) -> Option<Rc<Linked>> {
    let (mut links, key) = (links.borrow_mut(), (facts.device, facts.inode));
    if !links.contains_key(&key) && links.len() < LINKED_FILES_MAX {
        let (turn, names_left) = (Semaphore::new(1), Cell::new(facts.links));
        links.insert(key, Rc::new(Linked { turn, names_left, first: OnceCell::new() }));
    }
    let linked = links.get(&key)?.clone();
    if linked.names_left.replace(linked.names_left.get() - 1) == 1 {
        links.remove(&key);
    }
    Some(linked)
}
