//! Runs a copy: finds the names of its targets, and decides which files need their data.

use std::cell::Cell;
use std::future::ready;
use std::ops::Range;

use bb_staging::error::{Error, Result, invalid};
use bb_staging::store::location::Location;
use bb_staging::store::tree::Kind;
use futures_util::stream::StreamExt;

use super::attempt::Attempt;
use super::extended::Extended;
use super::file::{self, Destination, Source};
use super::place::{FileName, Item, Place, is_missing, new_attributes};
use super::program::{self, Input, Output};
use super::tree::with_totals;
use super::{draft, residency};
use crate::plan::{Action, Actions, Copy, Operation, Renaming};

/// A copy whose names are open.
#[derive(Clone)]
pub struct Job<'a> {
    pub attempt: &'a Attempt<'a>,
    pub source: Place,
    ranges: &'a [Range<u64>],
    operations: &'a [Operation],
    /// Each root, and whether the user has marked it as a directory.
    pub targets: Vec<(Destination<'a>, bool)>,
    /// The name of a single file that goes into a directory.
    name: &'a [u8],
    /// `None` if the targets are not the user's, but a spool or a program's input.
    renaming: Option<&'a Renaming>,
    /// The targets lie in the source's directories.
    pub is_in_place: bool,
}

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
                self.publish(self.targets.iter().map(|(target, _)| target), true).await
            }
            Kind::Directory => {
                Err(self.source.cannot("take ranges of")(Error::from_errno(libc::EISDIR)))
            }
            Kind::Other => Err(self.source.cannot("read")(invalid("it is a special file"))),
            _ => {
                let targets = self.single_targets().await?;
                let is_link = root.kind == Kind::Link;
                let mut copied = self.entry(root, &targets, None).await;
                if is_link && copied.as_ref().is_ok_and(|is_copied| *is_copied) {
                    copied = self.publish(targets.iter(), false).await.and(copied);
                }
                let synced = sync_parents(&targets).await;
                self.attempt.count_file(copied.and_then(|is_copied| synced.map(|()| is_copied)));
                Ok(())
            }
        }
    }

    /// Gives the BFS the directories and links of those targets that are in write-back trees.
    async fn publish<'b>(
        &self,
        targets: impl Iterator<Item = &'b Destination<'b>>,
        is_tree: bool,
    ) -> Result<()> {
        for target in targets.filter(|target| target.actions.all().contains(&Action::Sync)) {
            if let Place::File(name) = &target.place
                && matches!(name.at, Location::Buffer(_))
                && !name.cluster.is_scratch
                && name.find(false).await?.is_some()
            {
                Box::pin(residency::publish(self.attempt, name, is_tree)).await?;
            }
        }
        Ok(())
    }

    /// Runs the operation `index` once, on the whole source.
    async fn through_program(&self, index: usize) -> Result<()> {
        let (attempt, (before, rest)) = (self.attempt, self.operations.split_at(index));
        let (scratch, failures) = (attempt.scratch()?, attempt.failures());
        let direct = program::direct_path(&rest[0], &self.source);
        let input = match direct.filter(|_| index == 0 && self.ranges.is_empty()) {
            Some(path) => self.source.check_direct_read(attempt).await.map(|()| path)?,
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
                            (it.bytes_done + bytes, it.bytes_total + bytes);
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
                let written = file::deliver(
                    attempt,
                    data,
                    facts,
                    &Extended::default(),
                    file::Origin::Stream,
                    &targets,
                    ready(Ok(())),
                )
                .await;
                attempt.count_file(written.and(sync_parents(&targets).await).map(|()| true));
                Ok(())
            }
        }
    }

    /// The target's name for a file, or `None` if the file is the output of this very transfer.
    pub fn renamed(&self, name: &[u8]) -> Result<Option<Vec<u8>>> {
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
                    bb_staging::text::line(strip_suffix)
                ));
                Err(why.cannot("rename", name))
            }
        }
    }

    pub fn parent_mode(&self) -> u32 {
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
            if is_directory && self.renaming.is_some() && self.attempt.request.owns_targets {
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

    /// Copies a file or a link. `first` is an earlier name of the file. Returns false if it was skipped.
    pub async fn entry(
        &self,
        item: Item,
        targets: &[Destination<'_>],
        first: Option<&[u8]>,
    ) -> Result<bool> {
        let (attempt, place) = (self.attempt, self.source.join(&item.relative));
        let (ranges, operations) = (self.ranges, self.operations);
        let mut source = Source {
            place,
            item,
            ranges,
            operations,
            counted: Cell::new(0),
            checksum: Cell::default(),
        };
        let size = if source.item.kind == Kind::File { source.size() } else { 0 };
        attempt.count(|it| {
            (it.files_total, it.bytes_total) =
                (it.files_total + 1, it.bytes_total.saturating_add(size));
        });
        attempt.admit(0).await?;
        let is_gone = |why: &Error| matches!(why.errno(), Some(libc::ESTALE | libc::ENOENT));
        let mut result = Box::pin(self.version(&mut source, targets, first, false)).await;
        if result.as_ref().is_err_and(is_gone) {
            // The listing can be older than the file's last write.
            result = Box::pin(self.version(&mut source, targets, first, true)).await;
        }
        if result.is_ok() {
            attempt.count(|it| it.bytes_done += size.saturating_sub(source.counted.get()));
        } else {
            attempt.count(|it| it.bytes_done -= source.counted.get());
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
            _ => {
                let why = "it was removed during the transfer, perhaps by a data operation";
                return Err(source.place.cannot("read")(Error::new(libc::ENOENT, why)));
            }
        }
        if attempt.is_too_young(source.item.facts.mtime_ns) {
            return Ok(false);
        }
        if let Place::Object(object) = &source.place
            && source.item.facts.size == 0
            && !source.item.relative.is_empty()
            && object.is_folder(attempt).await.map_err(source.place.cannot("read"))?
        {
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

async fn sync_parents(targets: &[Destination<'_>]) -> Result<()> {
    for Destination { place, .. } in targets {
        if let Place::File(name) = place {
            name.parent().sync_directory().await.map_err(place.cannot("sync"))?;
        }
    }
    Ok(())
}
