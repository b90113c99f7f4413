//! Copies one file from any tier, through any programs, to several targets.

use std::cell::Cell;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bb_staging::error::{Error, Result, invalid};
use bb_staging::store;
use bb_staging::store::open_file::{CHUNK_BYTES, buffer_bytes};
use bb_staging::store::tree::{Kind, SourceAttributes};
use futures_channel::oneshot;
use futures_util::future::{FutureExt, join, join_all};
use futures_util::stream::{StreamExt, TryStreamExt};

use super::attempt::Attempt;
use super::data::{Checksum, Chunk, Data, changed, next, read_file, selected_bytes};
use super::draft::{self, Draft};
use super::extended::Extended;
use super::object::{PART_BYTES, SECOND_NS};
use super::partial::{self, Partial};
use super::place::{FileName, Item, Place};
use super::program::{self, Input};
use super::upload::Upload;
use super::{discard, residency};
use crate::plan::{Actions, Operation};

/// A store into a mapping changes no time while its page is dirty, which lasts up to 35 s by the
/// kernel's defaults. A file that has changed this recently is read twice.
const RECENT_NS: i64 = 60 * SECOND_NS;
/// Over slow connections, the parts of a download arrive in bursts. Each pause records the progress.
const PAUSE_BEFORE_MARK: Duration = Duration::from_millis(500);

/// Where a file goes.
#[derive(Clone)]
pub struct Destination<'a> {
    pub place: Place,
    pub actions: &'a Actions,
    /// This attempt has created its directory, so the name is free.
    pub is_new: bool,
}

/// A file to copy.
pub struct Source<'a> {
    pub place: Place,
    pub item: Item,
    pub ranges: &'a [Range<u64>],
    pub operations: &'a [Operation],
    /// The bytes that have been added to the progress.
    pub counted: Cell<u64>,
    /// Of the data that the latest copy has read.
    pub checksum: Cell<Checksum>,
}

/// What the writers know about the data before it arrives.
#[derive(Clone, Copy)]
pub enum Origin<'a> {
    /// The output of a program.
    Stream,
    /// Some ranges of a source, or a small object.
    Bytes { size: u64 },
    /// A whole file, which an upload can read again.
    File { name: &'a FileName, size: u64 },
    /// A whole large object, whose download can resume.
    Object { version: u64, size: u64 },
}

impl Origin<'_> {
    const fn size(self) -> Option<u64> {
        match self {
            Self::Stream => None,
            Self::Bytes { size } | Self::File { size, .. } | Self::Object { size, .. } => {
                Some(size)
            }
        }
    }
}

/// Whether a target has the modification time of its source. If the times have only seconds, the
/// source can have changed again in that second, unless the target was written later.
fn has_time_of(target: &SourceAttributes, source: &SourceAttributes) -> bool {
    if target.mtime_ns % SECOND_NS != 0 {
        return target.mtime_ns == source.mtime_ns;
    }
    target.mtime_ns / SECOND_NS == source.mtime_ns.div_euclid(SECOND_NS)
        && target.ctime_ns >= target.mtime_ns.saturating_add(SECOND_NS)
}

impl Destination<'_> {
    /// The present file. Fails if a file of type `kind` must not replace it.
    pub async fn existing(
        &self,
        attempt: &Attempt<'_>,
        kind: Kind,
    ) -> Result<Option<(Kind, SourceAttributes)>> {
        let is_temporary = attempt.request.hints.is_temporary();
        let found = match &self.place {
            _ if self.is_new => None,
            Place::File(name) => name.find(false).await?,
            Place::Object(_)
                if !is_temporary && !attempt.request.is_update && attempt.grant.attempt == 1 =>
            {
                None
            }
            Place::Object(object) => object.head(attempt).await?.map(|it| (it.kind, it.facts)),
        };
        let why = match found {
            Some((Kind::Directory, _)) => return Err(Error::from_errno(libc::EISDIR)),
            Some((Kind::Other, _)) => "it is a special file",
            // The link may point to that very file.
            Some((Kind::File, _)) if kind == Kind::Link => "a symbolic link would replace a file",
            Some(_) if is_temporary && !discard::is_new(attempt, &self.place, 0).await? => {
                "it may be older than the job, and a temporary copy would replace it"
            }
            _ => return Ok(found),
        };
        Err(Error::new(libc::EEXIST, why))
    }
}

impl Source<'_> {
    /// The bytes to read.
    pub fn size(&self) -> u64 {
        selected_bytes(self.ranges, self.item.facts.size)
    }

    /// Advances the progress to `done` bytes of this file.
    pub fn reach(&self, attempt: &Attempt<'_>, done: u64) {
        let more = done.min(self.size()).saturating_sub(self.counted.get());
        self.counted.set(self.counted.get() + more);
        attempt.count(|progress| progress.bytes_done += more);
    }

    /// Whether the target needs no copy, because of `--update` or an earlier attempt.
    pub async fn is_at(&self, attempt: &Attempt<'_>, target: &Destination<'_>) -> Result<bool> {
        let Some((Kind::File, found)) = target.existing(attempt, Kind::File).await? else {
            return Ok(false);
        };
        // S3 reports the time of an upload in seconds.
        let slack_ns = if matches!(target.place, Place::Object(_)) { SECOND_NS - 1 } else { 0 };
        let written_ns = found.ctime_ns + slack_ns;
        let is_resumed = attempt.grant.attempt > 1
            && written_ns >= attempt.started_ns.max(self.item.facts.ctime_ns);
        // The size of a program's output says nothing about its input.
        let has_contents = if attempt.request.operations.is_empty() {
            found.size == self.size()
        } else {
            found.ctime_ns >= self.item.facts.ctime_ns
        };
        let is_current = (attempt.request.is_update || is_resumed)
            && has_time_of(&found, &self.item.facts)
            && has_contents;
        if let (true, Place::File(name)) = (is_current, &target.place) {
            Box::pin(residency::act_on_name(attempt, name, &target.actions.all())).await?;
        }
        Ok(is_current)
    }

    fn origin(&self) -> Origin<'_> {
        let size = self.size();
        match &self.place {
            _ if !self.operations.is_empty() => Origin::Stream,
            Place::File(name) if self.ranges.is_empty() => Origin::File { name, size },
            Place::Object(_) if self.ranges.is_empty() && size > PART_BYTES as u64 => {
                Origin::Object { version: partial::version_of(&self.item), size }
            }
            _ => Origin::Bytes { size },
        }
    }

    /// The data that an earlier attempt has downloaded to one of the targets.
    async fn partial(&self, attempt: &Attempt<'_>, targets: &[Destination<'_>]) -> Option<Partial> {
        let Origin::Object { .. } = self.origin() else { return None };
        for target in targets {
            if let Place::File(name) = &target.place
                && let Some(partial) = Partial::find(attempt, name, &self.item).await
            {
                return Some(partial);
            }
        }
        None
    }

    /// The data, at the pace of the transfer's limits. They do not apply to `partial` again.
    fn read<'a>(
        &'a self,
        attempt: &'a Attempt<'_>,
        window_bytes: usize,
        partial: Option<Partial>,
    ) -> Data<'a> {
        let kept_bytes = partial.as_ref().map_or(0, Partial::end);
        let data = match &self.place {
            Place::File(name) => {
                read_file(name.clone(), self.item.facts, self.ranges, self.operations.is_empty())
            }
            Place::Object(object) => {
                object.read(attempt, &self.item, self.ranges, window_bytes, partial)
            }
        };
        let paced =
            data.map_err(self.place.cannot("read")).and_then(move |chunk: Chunk| async move {
                if !chunk.data.is_empty() && chunk.offset >= kept_bytes {
                    attempt.pace(chunk.data.len() as u64).await;
                }
                self.checksum.update(|checksum| checksum.with(&chunk));
                self.reach(attempt, chunk.offset + chunk.data.len() as u64);
                Ok(chunk)
            });
        paced.boxed_local()
    }

    /// The data after all programs.
    async fn transformed<'a>(
        &'a self,
        attempt: &'a Attempt<'_>,
        window_bytes: usize,
        targets: &[Destination<'_>],
    ) -> Data<'a> {
        let path =
            self.operations.first().filter(|it| it.has(Operation::INPUT) && self.ranges.is_empty());
        let input = match path.and_then(|operation| program::direct_path(operation, &self.place)) {
            Some(path) => {
                attempt.pace(self.size()).await;
                Input::Path(path)
            }
            None => {
                let partial = Box::pin(self.partial(attempt, targets)).await;
                Input::Data(self.read(attempt, window_bytes, partial))
            }
        };
        program::chain(attempt, self.operations, input, &self.place)
    }

    /// An object is read with its version, so only a file can change unnoticed.
    async fn check_unchanged(&self, start_ns: i64) -> Result<()> {
        let Place::File(name) = &self.place else { return Ok(()) };
        let before = self.item.facts;
        let key = |facts: &SourceAttributes| (facts.inode, facts.size, facts.mtime_ns);
        let found = name.find(true).await.map_err(self.place.cannot("stat"))?;
        let is_recent = start_ns.saturating_sub(before.ctime_ns) < RECENT_NS
            && self.size() > CHUNK_BYTES as u64;
        let is_same = match found.filter(|(_, now)| key(now) == key(&before)) {
            None => false,
            Some((_, now)) if !self.checksum.get().is_whole => now.ctime_ns == before.ctime_ns,
            Some((_, now)) if now.ctime_ns == before.ctime_ns && !is_recent => true,
            // A new ctime can stand for a harmless chmod, or for a write whose mtime was set back.
            Some(_) => self.read_again(name).await? == self.checksum.get(),
        };
        if is_same { Ok(()) } else { Err(self.place.cannot("read")(changed())) }
    }

    async fn read_again(&self, name: &FileName) -> Result<Checksum> {
        let mut data =
            read_file(name.clone(), self.item.facts, self.ranges, self.operations.is_empty());
        let mut checksum = Checksum::default();
        while !checksum.is_whole {
            checksum = checksum.with(&next(&mut data).await.map_err(self.place.cannot("read"))?);
        }
        Ok(checksum)
    }

    /// Writes a regular file to all `targets`. A target that fails does not stop the others.
    pub async fn copy(&self, attempt: &Attempt<'_>, targets: &[Destination<'_>]) -> Result<()> {
        if let Some(range) = self.ranges.iter().find(|range| range.end > self.item.facts.size) {
            let (start, size) = (range.start, self.item.facts.size);
            let why = format!("the range {start}+{} exceeds its {size} bytes", range.end - start);
            return Err(self.place.cannot("read")(invalid(why)));
        }
        let has_programs = !self.operations.is_empty();
        let origin = self.origin();
        let size = origin.size().unwrap_or(u64::MAX);
        let places = targets.iter().map(|target| &target.place).chain([&self.place]);
        let objects = places.filter(|place| matches!(place, Place::Object(_))).count() as u64;
        let window_bytes = window_bytes(attempt, origin.size(), targets);
        let memory = buffer_bytes(size) as u64 * 2 + objects * size.min(window_bytes as u64);
        let turn = async {
            let program = attempt.programs.acquire(has_programs.into()).await;
            Ok((program, attempt.memory.acquire(memory.min(attempt.memory_bytes)).await))
        };
        let _turn = attempt.until_stopped(turn).await?;
        let mut extended = attempt.until_stopped(self.place.extended()).await?;
        if has_programs || !self.ranges.is_empty() {
            extended.keep_only_acls();
        }
        self.checksum.take();
        let start_ns = attempt.rt.wall().0;
        let data = attempt
            .until_stopped(async { Ok(self.transformed(attempt, window_bytes, targets).await) })
            .await?;
        deliver(
            attempt,
            data,
            self.item.facts,
            &extended,
            origin,
            targets,
            self.check_unchanged(start_ns),
        )
        .await
    }

    /// Copies a symbolic link.
    pub async fn copy_link(
        &self,
        attempt: &Attempt<'_>,
        targets: &[Destination<'_>],
    ) -> Result<()> {
        let text = match &self.place {
            Place::File(name) => store::read_link(name.session(), &name.at).await,
            Place::Object(object) => object.read_link(attempt, &self.item).await,
        };
        let (text, facts) = (text.map_err(self.place.cannot("read"))?, &self.item.facts);
        let one = async |target: &Destination<'_>| {
            let created = async {
                target.existing(attempt, Kind::Link).await?;
                match &target.place {
                    Place::File(name) => draft::symbolic_link(attempt, name, &text, facts).await,
                    Place::Object(object) => object.put_link(attempt, text.clone(), facts).await,
                }
            };
            created.await.map_err(target.place.cannot("create"))
        };
        join_all(targets.iter().map(one)).await.into_iter().collect()
    }
}

/// The memory for each object of a copy. It leaves a share for the source.
fn window_bytes(attempt: &Attempt<'_>, size: Option<u64>, targets: &[Destination<'_>]) -> usize {
    let uploads = targets.iter().filter(|target| matches!(target.place, Place::Object(_))).count();
    // Several programs run at once, and each sets its own pace.
    let shares = (uploads + 1).max(if size.is_some() { 2 } else { 8 });
    usize::try_from(attempt.memory_bytes).unwrap_or(usize::MAX) / shares
}

enum Writer<'a> {
    File(Box<Draft>),
    Object(Box<Upload<'a>>),
}

/// A writer, which stays after an error until its temporary file is removed.
struct Output<'a> {
    target: &'a Destination<'a>,
    writer: Writer<'a>,
    result: Result<()>,
}

impl<'a> Output<'a> {
    async fn create(
        attempt: &'a Attempt<'a>,
        target: &'a Destination<'a>,
        facts: SourceAttributes,
        extended: &Extended,
        origin: Origin<'_>,
        window_bytes: usize,
    ) -> Result<Self> {
        let writer = match &target.place {
            Place::File(name) => {
                let created = Draft::create(attempt, name).await;
                let mut draft = created.map_err(target.place.cannot("create"))?;
                if let Origin::Object { version, size } = origin {
                    draft.mark_progress(version, size);
                }
                Writer::File(draft.into())
            }
            Place::Object(object) => {
                let facts = extended.omit(attempt, &object.display(), facts);
                let mut upload = Upload::new(attempt, object, &facts, origin.size(), window_bytes);
                if let Origin::File { name, size } = origin {
                    upload.set_source(name, size).await.map_err(target.place.cannot("create"))?;
                }
                Writer::Object(upload.into())
            }
        };
        Ok(Self { target, writer, result: Ok(()) })
    }

    async fn write(&mut self, chunk: &Chunk) {
        if self.result.is_ok() {
            self.result = match &mut self.writer {
                Writer::File(draft) => draft.write(chunk).await,
                Writer::Object(upload) => upload.write(chunk).await,
            };
        }
    }

    async fn mark(&mut self) {
        if let (Ok(()), Writer::File(draft)) = (&self.result, &mut self.writer) {
            self.result = draft.mark().await;
        }
    }

    /// Publishes the file if `size` is known, and removes it otherwise.
    async fn end(
        self,
        attempt: &Attempt<'_>,
        size: Option<u64>,
        facts: SourceAttributes,
        extended: &Extended,
    ) -> Result<()> {
        let mut result = self.result;
        match (self.writer, size.filter(|_| result.is_ok())) {
            (Writer::File(draft), Some(size)) => {
                result = draft.publish(attempt, size, facts, extended, self.target.actions).await;
            }
            (Writer::Object(upload), Some(size)) => result = upload.publish(size).await,
            (Writer::File(draft), None) if draft.has_mark() && attempt.will_resume() => {}
            (Writer::File(draft), None) => draft.abandon().await,
            (Writer::Object(upload), None) => upload.abandon().await,
        }
        result.map_err(self.target.place.cannot("write"))
    }
}

/// Writes `data` to the targets. They get their names only if `check` succeeds after the last byte.
pub async fn deliver(
    attempt: &Attempt<'_>,
    mut data: Data<'_>,
    facts: SourceAttributes,
    extended: &Extended,
    origin: Origin<'_>,
    targets: &[Destination<'_>],
    check: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (mut outputs, mut created) = (Vec::new(), Ok(()));
    let mut chunk = attempt.until_stopped(next(&mut data)).await?;
    let window_bytes = window_bytes(attempt, origin.size(), targets);
    for output in join_all(
        targets
            .iter()
            .map(|target| Output::create(attempt, target, facts, extended, origin, window_bytes)),
    )
    .await
    {
        created = created.and(output.map(|output| outputs.push(output)));
    }
    let pump = async {
        while !chunk.data.is_empty() {
            if outputs.iter().all(|output| output.result.is_err()) {
                return Ok(None);
            }
            let (reading, read_ended) = oneshot::channel::<()>();
            let read = next(&mut data).inspect(|_| drop(reading));
            let writes = async {
                join_all(outputs.iter_mut().map(|output| output.write(&chunk))).await;
                let is_download = matches!(origin, Origin::Object { .. });
                if is_download && attempt.rt.timeout(PAUSE_BEFORE_MARK, read_ended).await.is_err() {
                    join_all(outputs.iter_mut().map(Output::mark)).await;
                }
            };
            chunk = join(read, writes).await.0?;
        }
        check.await.map(|()| Some(chunk.offset))
    };
    let pumped = attempt.until_stopped(pin!(pump)).await;
    drop(data);
    let size = pumped.clone().ok().flatten();
    let ended =
        join_all(outputs.into_iter().map(|output| output.end(attempt, size, facts, extended)))
            .await;
    pumped.and(created).and(ended.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_in_seconds_counts_only_if_the_copy_is_later() {
        let at = |mtime_ms: i64, ctime_ms: i64| SourceAttributes {
            mtime_ns: mtime_ms * 1_000_000,
            ctime_ns: ctime_ms * 1_000_000,
            ..SourceAttributes::default()
        };
        assert!(has_time_of(&at(5_300, 5_400), &at(5_300, 0)));
        assert!(!has_time_of(&at(5_300, 9_000), &at(5_301, 0)));
        assert!(has_time_of(&at(5_000, 6_000), &at(5_300, 0)));
        assert!(!has_time_of(&at(5_000, 5_000), &at(5_300, 0)));
        assert!(!has_time_of(&at(5_000, 9_000), &at(6_300, 0)));
    }
}
