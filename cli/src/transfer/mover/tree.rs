//! Copies a file or a tree: the names of the targets, their directories, and hard links.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::sync::{Notify, Semaphore};
use futures_util::future::{join_all, select};
use futures_util::stream::StreamExt;

use super::attempt::Attempt;
use super::draft;
use super::file::{self, Destination, Source};
use super::place::{FileName, Item, Items, Place, is_missing};
use super::program::{self, Input, Output};
use crate::error::CommandError;
use crate::transfer::plan::{Actions, Copy, Operation, Renaming};
use crate::transfer::{Result, invalid};
use crate::tree::{Kind, SourceAttributes};

/// As in `bbctl cp`.
const FILES_IN_FLIGHT: usize = 128;
/// Work that takes longer gets a second walk, which finds its total.
const COUNT_DELAY: Duration = Duration::from_secs(3);
/// The most files whose further names are awaited. Beyond that, each name becomes a copy.
const LINKED_FILES_MAX: usize = 200_000;

/// A copy whose names are open.
#[derive(Clone)]
struct Job<'a> {
    attempt: &'a Attempt<'a>,
    source: Place,
    ranges: &'a [Range<u64>],
    operations: &'a [Operation],
    /// Each root, and whether the user has marked it as a directory.
    targets: Vec<(Destination<'a>, bool)>,
    /// The name of a single file that goes into a directory.
    name: &'a [u8],
    /// `None` if the targets are not the user's, but a spool or a program's input.
    renaming: Option<&'a Renaming>,
    /// The targets lie in the source's directories.
    is_in_place: bool,
}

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

/// Runs a step.
pub async fn run(attempt: &Attempt<'_>, copy: &Copy) -> Result<()> {
    let mut targets = Vec::new();
    for target in &copy.targets {
        let place = Place::open(attempt, &target.endpoint).await?;
        let destination = Destination { place, actions: &target.residency, is_new: false };
        targets.push((destination, target.endpoint.is_directory));
    }
    let job = Job {
        attempt,
        source: Place::open(attempt, &copy.source).await?,
        ranges: &copy.ranges,
        operations: &copy.operations,
        targets,
        name: &copy.name.0,
        renaming: (!copy.is_to_spool).then_some(&attempt.request.renaming),
        is_in_place: copy.targets.iter().any(|it| {
            (&it.endpoint.store, &it.endpoint.path) == (&copy.source.store, &copy.source.path)
        }),
    };
    match Box::pin(job.run()).await {
        // The first stage has skipped a single young file.
        Err(why)
            if is_missing(&why)
                && copy.is_from_spool
                && attempt.request.min_age_seconds.is_some() =>
        {
            Ok(())
        }
        result => result,
    }
}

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

impl<'a> Job<'a> {
    async fn run(&self) -> Result<()> {
        if let Some(index) = self.operations.iter().position(|it| it.has(Operation::DATASET)) {
            return Box::pin(self.through_program(index)).await;
        }
        let mut items = self.source.walk(self.attempt);
        let Some(root) = items.next().await.transpose()? else { return Ok(()) };
        match root.kind {
            Kind::Directory if self.ranges.is_empty() => {
                with_totals(self.attempt, &self.source, self.tree(root, items)).await;
                Ok(())
            }
            Kind::Directory => {
                Err(self.source.cannot("take ranges of")(CommandError::from_errno(libc::EISDIR)))
            }
            Kind::Other => Err(self.source.cannot("read")(invalid("it is a special file"))),
            _ => {
                let targets = self.single_targets().await?;
                let copied = self.entry(root, &targets, None).await;
                let synced = sync_parents(&targets).await;
                self.attempt.count_file(copied.and_then(|is_copied| synced.map(|()| is_copied)));
                Ok(())
            }
        }
    }

    /// Runs the operation `index` once, on the whole source.
    async fn through_program(&self, index: usize) -> Result<()> {
        let (attempt, (before, rest)) = (self.attempt, self.operations.split_at(index));
        let (scratch, failures) = (attempt.scratch()?, attempt.failures());
        let direct = program::direct_path(&rest[0], &self.source);
        let input = match direct.filter(|_| index == 0 && self.ranges.is_empty()) {
            Some(path) => path,
            None => {
                let path = scratch.path().join(program::file_name(&self.source));
                let place = Place::File(FileName::local(attempt, path.clone()));
                let targets =
                    vec![(Destination { place, actions: Actions::NONE, is_new: false }, false)];
                Job { operations: before, targets, renaming: None, ..self.clone() }.run().await?;
                if attempt.failures() > failures {
                    return Ok(());
                }
                path.into()
            }
        };
        let started = program::start(attempt, &rest[0], Input::Path(input), &self.source);
        match attempt.until_stopped(started).await? {
            Output::Path(path, _scratch) => {
                let source = Place::File(FileName::local(attempt, path));
                Job { source, ranges: &[], operations: &rest[1..], ..self.clone() }.run().await
            }
            Output::Data(data) => {
                let paced = data.then(async |chunk| {
                    let bytes = chunk.as_ref().map_or(0, |it| it.data.len() as u64);
                    attempt.pace(bytes).await;
                    attempt.count(|it| {
                        (it.bytes_done, it.bytes_total) =
                            (it.bytes_done + bytes, it.bytes_total + bytes)
                    });
                    chunk
                });
                let data = program::chain(
                    attempt,
                    &rest[1..],
                    Input::Data(paced.boxed_local()),
                    &self.source,
                );
                let (targets, facts) =
                    (self.single_targets().await?, new_attributes(attempt, Kind::File));
                for target in &targets {
                    target
                        .existing(attempt, Kind::File)
                        .await
                        .map_err(target.place.cannot("write"))?;
                }
                attempt.count(|progress| progress.files_total += 1);
                let written =
                    file::deliver(attempt, data, facts, None, &targets, ready(Ok(()))).await;
                attempt.count_file(written.and(sync_parents(&targets).await).map(|()| true));
                Ok(())
            }
        }
    }

    /// The target's name for a file, or `None` if the file is the output of this very transfer.
    fn renamed(&self, name: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(Renaming { strip_suffix, suffix }) = self.renaming else {
            return Ok(Some(name.to_vec()));
        };
        let stem = name.strip_suffix(strip_suffix.as_bytes());
        let is_name = |stem: &&[u8]| {
            !matches!(stem.rsplit(|it| *it == b'/').next(), Some(b"" | b"." | b".."))
        };
        let is_output = suffix.len() > strip_suffix.len() && name.ends_with(suffix.as_bytes());
        match stem.filter(is_name) {
            stem if self.is_in_place && (stem.is_none() || is_output) => Ok(None),
            Some(stem) => Ok(Some([stem, suffix.as_bytes()].concat())),
            None if name.is_empty() => {
                Err(invalid("the result has no name; add one to the target"))
            }
            None => {
                let why = invalid(format!(
                    "it does not end with '{}'",
                    crate::output::line(strip_suffix)
                ));
                Err(why.cannot("rename", name))
            }
        }
    }

    fn parent_mode(&self) -> u32 {
        if self.renaming.is_some() { 0o777 } else { 0o700 }
    }

    /// The names of a single file, with their directories created.
    async fn single_targets(&self) -> Result<Vec<Destination<'a>>> {
        let mut targets = Vec::new();
        for (root, is_marked) in &self.targets {
            let (mut target, failed) = (root.clone(), root.place.cannot("write"));
            let is_directory = match &root.place {
                _ if *is_marked => true,
                Place::File(name) => {
                    matches!(name.find(true).await.map_err(&failed)?, Some((Kind::Directory, _)))
                }
                Place::Object(object) => object.is_root(),
            };
            if is_directory && self.renaming.is_some() && self.attempt.request.hints.is_temporary()
            {
                return Err(failed(invalid(
                    "the hint would cover the whole directory; name the file in it",
                )));
            }
            if is_directory {
                let name = Job { is_in_place: false, ..self.clone() }.renamed(self.name)?;
                target.place = root.place.join(&name.unwrap_or_default());
            }
            if target.place.display() == self.source.display() {
                return Err(failed(invalid("it is the source itself")));
            }
            if let Place::File(name) = &target.place {
                name.create_parents(self.parent_mode()).await.map_err(&failed)?;
            }
            targets.push(target);
        }
        Ok(targets)
    }

    async fn tree(&self, root: Item, items: Items<'_>) {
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
            ready(
                item.map_err(|why| {
                    is_tolerated(&why).then_some(()).unwrap_or_else(|| attempt.fail(&why))
                })
                .ok(),
            )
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
        attempt.until_stopped(async { Ok::<_, CommandError>(attempt.pace(0).await) }).await?;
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
                (it.files_total, it.files_failed) = (it.files_total + 1, it.files_failed + 1)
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

    /// Copies a file or a link. `first` is an earlier name of the file. Returns false if it was skipped.
    async fn entry(
        &self,
        item: Item,
        targets: &[Destination<'_>],
        first: Option<&[u8]>,
    ) -> Result<bool> {
        let (attempt, place) = (self.attempt, self.source.join(&item.relative));
        let (ranges, operations) = (self.ranges, self.operations);
        let mut source = Source { place, item, ranges, operations, counted: Cell::new(0) };
        let size = if source.item.kind == Kind::File { source.size() } else { 0 };
        attempt.count(|it| {
            (it.files_total, it.bytes_total) =
                (it.files_total + 1, it.bytes_total.saturating_add(size))
        });
        attempt.until_stopped(async { Ok::<_, CommandError>(attempt.pace(0).await) }).await?;
        let is_gone = |why: &CommandError| matches!(why.errno(), Some(libc::ESTALE | libc::ENOENT));
        let mut result = Box::pin(self.version(&mut source, targets, first, false)).await;
        if result.as_ref().is_err_and(is_gone) {
            // The listing can be older than the file's last write.
            result = Box::pin(self.version(&mut source, targets, first, true)).await;
        }
        if result.is_ok() {
            attempt.count(|it| it.bytes_done += size.saturating_sub(source.counted.get()));
        }
        result
    }

    /// Copies the version of a file that its listing has shown, or with `is_repeated` its latest.
    async fn version(
        &self,
        source: &mut Source<'_>,
        targets: &[Destination<'_>],
        first: Option<&[u8]>,
        is_repeated: bool,
    ) -> Result<bool> {
        let (attempt, min_age) = (self.attempt, self.attempt.request.min_age_seconds);
        let found = match &source.place {
            Place::Object(object) if is_repeated || !source.item.relative.is_empty() => {
                object.head(attempt).await
            }
            Place::File(name) if is_repeated => {
                let found = name.find(source.item.relative.is_empty()).await;
                found.map(|it| it.map(|(kind, facts)| Item { kind, facts, ..source.item.clone() }))
            }
            _ => Ok(Some(source.item.clone())),
        };
        match found.map_err(source.place.cannot("read"))? {
            Some(item @ Item { kind: Kind::File | Kind::Link, .. }) => {
                source.item = Item { relative: std::mem::take(&mut source.item.relative), ..item };
            }
            _ if min_age.is_some() => return Ok(false),
            _ => return Err(source.place.cannot("read")(CommandError::from_errno(libc::ENOENT))),
        }
        let age_ns = i128::from(attempt.rt.wall().0) - i128::from(source.item.facts.mtime_ns);
        if min_age.is_some_and(|seconds| age_ns.abs() < i128::from(seconds) * 1_000_000_000) {
            return Ok(false);
        }
        if source.item.kind == Kind::Link {
            return source.copy_link(attempt, targets).await.map(|()| true);
        }
        let (mut missing, mut is_linked, mut checked) = (Vec::new(), false, Ok(()));
        for (target, (root, _)) in targets.iter().zip(&self.targets) {
            let is_done = async {
                if source.is_at(attempt, target).await? {
                    return Ok(true);
                }
                let (Some(Place::File(first)), Place::File(name)) =
                    (first.map(|it| root.place.join(it)), &target.place)
                else {
                    return Ok(false);
                };
                draft::hard_link(attempt, &first, name)
                    .await
                    .inspect(|is_done| is_linked |= is_done)
            };
            match is_done.await {
                Ok(true) => {}
                Ok(false) => missing.push(target.clone()),
                Err(why) => checked = checked.and(Err(target.place.cannot("write")(why))),
            }
        }
        if missing.is_empty() {
            return checked.map(|()| is_linked);
        }
        source.copy(attempt, &missing).await.and(checked).map(|()| true)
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

async fn sync_parents(targets: &[Destination<'_>]) -> Result<()> {
    for Destination { place, .. } in targets {
        if let Place::File(name) = place {
            name.parent().sync_directory().await.map_err(place.cannot("sync"))?;
        }
    }
    Ok(())
}

/// The attributes of a file that has none of its own.
pub fn new_attributes(attempt: &Attempt<'_>, kind: Kind) -> SourceAttributes {
    let now_ns = attempt.rt.wall().0;
    SourceAttributes {
        mode: if kind == Kind::Directory { 0o777 } else { 0o666 } & !attempt.umask,
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        links: 1,
        atime_ns: now_ns,
        mtime_ns: now_ns,
        ..SourceAttributes::default()
    }
}
