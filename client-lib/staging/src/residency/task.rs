//! Runs one kind of operation on whole files, and counts the results.

use super::fit::Fit;
use super::operation::{Request, with_file};
use super::publish::{self, Manner};
use super::visit::{FILES_IN_FLIGHT, Interruption, Listed, Processed, Work};
use super::{SyncOptions, Synced, verb};
use crate::error::{Error, Result};
use crate::events::{self, Meter, Total};
use crate::session::Session;
use crate::store::tree::{self, Entries};
use crate::text;
use bb_client::{File, PageFiller};
use bb_proto::lease::CONTENTS_BYTES_MAX;
use bb_proto::meta::{OperationState, Residency};
use bb_runtime::boxed;
use bb_runtime::sync::Semaphore;
use futures_util::future::{LocalBoxFuture, OptionFuture, Shared};
use futures_util::stream::{self, Stream, StreamExt};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{pending, ready};

/// The number of files whose share of the progress is kept. Further ones are measured again.
const SHARES_MAX: usize = 100_000;
/// The maximum number of concurrent syncs or prestages. If the backing file system has times in
/// whole seconds, each may wait a second, so this number limits the files per second.
const TRANSFERS_IN_FLIGHT: usize = 512;
/// Only [`FILES_IN_FLIGHT`] of them concern larger files, which would merely slow each other down.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The version of a file that stays after a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Winner {
    /// The changes in the buffer.
    Buffer,
    /// The file on the backing file system.
    Backing,
}

/// The progress of one file.
pub enum Step<'a> {
    /// Its operation is queued, and the task does not wait.
    Started,
    /// It is running.
    Running(&'a OperationState),
    /// It has ended after this many bytes.
    Done(u64),
}

type Walker<'a> = &'a dyn Fn(&[u8]) -> Entries<'a>;
type Watcher<'a> = &'a dyn Fn(Residency, &[u8], Step<'_>);

/// An operation to run on whole files.
pub struct Task<'a> {
    /// The kind of operation.
    pub residency: Residency,
    /// The version to keep after a conflict.
    pub force: Option<Winner>,
    /// Whether a prestage keeps the clean data that is already buffered.
    pub keep: bool,
    /// Whether a prestage that does not fit is a failure. Otherwise it causes a warning.
    pub must_fit: bool,
    /// Whether each operation is only started.
    pub no_wait: bool,
    /// Whether a root may be a directory.
    pub recursive: bool,
    /// Whether a purge of clean data also discards lost data, and counts the dirty data.
    pub examines_dirty: bool,
    /// Whether a purge counts the kept files that it leaves.
    pub counts_kept: bool,
    /// Whether the listener gets a meter.
    pub shows_progress: bool,
    /// Replaces the plain walk of a root, which follows no link below it.
    pub walker: Option<Walker<'a>>,
    /// Gets the progress of each file.
    pub watcher: Option<Watcher<'a>>,
    /// Completes when the caller stops waiting.
    pub interruption: Option<Shared<LocalBoxFuture<'a, Interruption>>>,
}

/// The results of a task. Its failures are in the session.
#[derive(Default)]
pub struct Summary {
    /// The files that have succeeded.
    pub files: u64,
    /// The bytes that were processed, also for published names.
    pub bytes: u64,
    /// The further results of a sync.
    pub synced: Synced,
    /// The files in which a purge has left dirty or pending data.
    pub dirty_files: u64,
    /// The size of that data.
    pub dirty_bytes: u64,
    /// The files from which a purge has discarded lost data.
    pub lost_files: u64,
    /// The size of that data.
    pub lost_bytes: u64,
    /// The names that a purge has left in write-back trees.
    pub unpublished_names: u64,
    /// The kept files whose clean data a purge has left.
    pub kept_files: u64,
}

impl Task<'_> {
    /// A recursive operation that waits, without options.
    pub const fn new(residency: Residency) -> Self {
        Self {
            residency,
            force: None,
            keep: true,
            must_fit: true,
            no_wait: false,
            recursive: true,
            examines_dirty: false,
            counts_kept: false,
            shows_progress: false,
            walker: None,
            watcher: None,
            interruption: None,
        }
    }

    /// Runs the operation on the files at and below the `roots`.
    #[inline(never)]
    pub fn run<'a>(
        &'a self,
        session: &'a Session,
        roots: &'a [Vec<u8>],
    ) -> LocalBoxFuture<'a, Summary> {
        boxed(|| async move {
            let mut job = Job::new(self, session);
            job.measure_all(roots).await;
            let mut synced = Synced::default();
            if self.residency == Residency::Sync {
                let options =
                    SyncOptions { manner: self.manner(), files_first: self.force.is_some() };
                synced = Box::pin(super::sync(session, roots, options, &job)).await;
            } else {
                Box::pin(super::apply(roots, &job)).await;
            }
            job.pages.finish().await;
            job.meter.finish();
            Box::pin(job.check_fit(roots)).await;
            let mut summary = job.summary.take();
            if self.examines_dirty {
                summary.unpublished_names = publish::count(session, roots).await;
            }
            Summary { bytes: summary.bytes + synced.published.bytes, synced, ..summary }
        })
    }

    /// Only publishes the names at and below the `roots`.
    pub async fn publish(&self, session: &Session, roots: &[Vec<u8>]) {
        publish::Published::default()
            .add(session, roots, self.manner(), &Job::new(self, session))
            .await;
    }

    const fn manner(&self) -> Manner {
        Manner { recursive: self.recursive, waits: !self.no_wait, has_bar: self.shows_progress }
    }
}

struct Job<'a, 't> {
    task: &'a Task<'t>,
    session: &'a Session,
    meter: Box<dyn Meter>,
    /// The total of the meter, until the first file starts it.
    total: Cell<Option<Total>>,
    /// If the meter counts bytes, the files' shares of its total.
    shares: Option<BTreeMap<Vec<u8>, u64>>,
    summary: RefCell<Summary>,
    large_files: Semaphore,
    pages: PageFiller,
    /// Present for a prestage.
    fit: Option<Fit<'a>>,
}

impl Work for Job<'_, '_> {
    fn files_max(&self) -> usize {
        match self.task.residency {
            Residency::Sync | Residency::Prestage if self.task.force.is_none() => {
                TRANSFERS_IN_FLIGHT
            }
            _ => FILES_IN_FLIGHT,
        }
    }

    fn walk(&self, root: &[u8], with_attributes: bool) -> Entries<'_> {
        match self.task.walker {
            Some(walker) => walker(root),
            None => tree::walk_argument(self.session, root, self.task.recursive, with_attributes),
        }
    }

    async fn process(&self, Listed { path, .. }: &Listed) -> Result<Processed> {
        if let Some(total) = self.total.take() {
            self.meter.start(total);
        }
        let share = match self.shares.as_ref().map(|shares| shares.get(path)) {
            Some(Some(share)) => *share,
            Some(None) => self.measure(path).await.unwrap_or(0),
            None => 1,
        };
        let left = Cell::new(share);
        let result = self.one(path, &left).await;
        self.meter.advance(left.get());
        result.map_err(|why| why.cannot(verb(self.task.residency), &self.session.shown(path)))
    }

    fn finished(&self, _: &Listed, result: Result<Option<u64>>) {
        let mut summary = self.summary.borrow_mut();
        match result {
            Ok(Some(bytes)) => {
                summary.files += 1;
                summary.bytes += bytes;
                self.meter.set_files(summary.files);
            }
            Ok(None) => {}
            // The end of the prestage reports all of these in one message.
            Err(error)
                if self.fit.as_ref().is_some_and(Fit::is_short)
                    && error.errno() == Some(libc::ENOSPC) => {}
            Err(error) => self.fail(error),
        }
    }

    fn fail(&self, error: Error) {
        self.session.report_error(error);
    }

    async fn interruption(&self) -> Interruption {
        match &self.task.interruption {
            _ if self.task.no_wait => Interruption::Detach,
            Some(interruption) => interruption.clone().await,
            None => pending().await,
        }
    }
}

impl<'a, 't> Job<'a, 't> {
    fn new(task: &'a Task<'t>, session: &'a Session) -> Self {
        let meter = events::listener().meter(verb(task.residency));
        Self {
            task,
            session,
            meter,
            total: Cell::new(None),
            shares: None,
            summary: RefCell::default(),
            large_files: Semaphore::new(FILES_IN_FLIGHT as u64),
            pages: session.client.page_filler(),
            fit: (task.residency == Residency::Prestage).then(|| Fit::new(&session.client)),
        }
    }

    /// Reports a prestage whose files are not all in the buffer.
    async fn check_fit(&self, roots: &[Vec<u8>]) {
        let Some(fit) = &self.fit else { return };
        let checked = self.unless_interrupted(fit.check_loaded(self.paths(roots))).await;
        let Some(shortfall) = checked.unwrap_or_else(|_| fit.check_started()) else { return };
        if self.task.must_fit {
            self.fail(shortfall);
        } else {
            events::warning(format_args!(
                "{shortfall}; the rest will be read from the backing file system"
            ));
        }
    }

    /// The files of the task. The operation itself reports the failures of the walk.
    fn paths(&self, roots: &[Vec<u8>]) -> impl Stream<Item = Vec<u8>> {
        let found = stream::iter(roots).flat_map(|root| tree::files_of(self.walk(root, false)));
        found.filter_map(|path| ready(path.ok()))
    }

    /// Measuring costs a walk and three requests per file, which only a visible bar justifies.
    async fn measure_all(&mut self, roots: &[Vec<u8>]) {
        if !self.task.shows_progress || !events::listener().shows_progress() {
            return;
        }
        let paths = self.paths(roots);
        if self.task.no_wait || matches!(self.task.residency, Residency::Pin | Residency::Unpin) {
            return self.total.set(Some(Total::Files(paths.count().await as u64)));
        }
        let mut measured = paths
            .map(async |path: Vec<u8>| (self.measure(&path).await.unwrap_or(0), path))
            .buffered(FILES_IN_FLIGHT);
        let mut shares = BTreeMap::new();
        let mut total = 0_u64;
        while let Some((share, path)) = measured.next().await {
            total = total.saturating_add(share);
            if shares.len() < SHARES_MAX {
                shares.insert(path, share);
            }
        }
        drop(measured);
        self.total.set(Some(Total::Bytes(total)));
        self.shares = Some(shares);
    }

    /// The bytes that the operation will process in one file.
    async fn measure(&self, path: &[u8]) -> Result<u64> {
        let query = async |file: &File| Ok(file.fragment_statistics().await?);
        let state = with_file(&self.session.client, path, false, query).await?;
        let held = state.bytes.unwrap_or_default();
        let unsynced = held.dirty + held.pending;
        let synced = held.clean + held.deletable;
        Ok(match self.task.residency {
            Residency::Prestage => state.size,
            Residency::Purge => synced,
            Residency::PurgeDirty => synced + unsynced,
            _ => unsynced,
        })
    }

    /// `left` is the part of the file's share that the meter has not advanced by yet.
    async fn one(&self, path: &[u8], left: &Cell<u64>) -> Result<Processed> {
        // Discarding dirty data and resolving a conflict both modify the file.
        let changes = self.task.residency == Residency::PurgeDirty || self.task.force.is_some();
        with_file(&self.session.client, path, changes, async |file| {
            let bytes = self.operate(file, path, left).await?;
            if self.task.residency == Residency::Prestage
                && !self.task.no_wait
                && (1..=CONTENTS_BYTES_MAX).contains(&file.size_hint())
            {
                self.pages.add(path).await;
            }
            if self.task.examines_dirty || self.task.counts_kept {
                // The purge has succeeded, so a failure of this query does not count.
                let state = file.fragment_statistics().await.unwrap_or_default();
                let held = state.bytes.unwrap_or_default();
                self.summary.borrow_mut().kept_files += u64::from(state.kept && held.clean > 0);
                if self.task.examines_dirty {
                    self.examine_dirty(file, path, held.dirty + held.pending).await?;
                }
            }
            Ok(Processed { inode: file.inode_number(), bytes })
        })
        .await
    }

    async fn operate(&self, file: &File, path: &[u8], left: &Cell<u64>) -> Result<u64> {
        let Task { residency, force, keep, no_wait, watcher, .. } = *self.task;
        let tell = |step: Step<'_>| {
            if let Some(watcher) = watcher {
                watcher(residency, path, step);
            }
        };
        let mut done = 0;
        let on_progress = |state: &OperationState| {
            // The file may have grown since it was measured.
            let step = state.bytes_done.saturating_sub(done).min(left.get());
            self.meter.advance(step);
            left.set(left.get() - step);
            done = done.max(state.bytes_done);
            if !state.ended {
                tell(Step::Running(state));
            }
        };
        let is_large = file.size_hint() > SMALL_BYTES_MAX;
        let _turn = OptionFuture::from(is_large.then(|| self.large_files.acquire(1))).await;
        if is_large && self.is_cancelled() {
            return Ok(0);
        }
        let request = Request { force, keep, ..Request::new(residency) };
        if self.fit.as_ref().is_some_and(|fit| !fit.admit(file.size_hint())) {
            return Err(Error::from_errno(libc::ENOSPC));
        }
        let result = request.run(file, self.interruption(), on_progress).await;
        match (&self.fit, &result) {
            (Some(fit), Ok(bytes)) => fit.note_loaded(path, *bytes),
            (Some(fit), Err(error)) if error.errno() == libc::ENOSPC => fit.note_full(),
            _ => {}
        }
        let bytes = result?;
        tell(if no_wait { Step::Started } else { Step::Done(bytes) });
        Ok(bytes)
    }

    /// Counts the `unsynced` bytes that a purge has left, and discards the part of them that is lost.
    async fn examine_dirty(&self, file: &File, path: &[u8], unsynced: u64) -> Result<()> {
        let mut lost = 0;
        if unsynced > 0 && run_to_end(file, Residency::CountLost).await.unwrap_or(0) > 0 {
            let purge = async |file: &File| run_to_end(file, Residency::PurgeLost).await;
            lost = with_file(&self.session.client, path, true, purge).await?;
        }
        if lost > 0 {
            events::warning(format_args!(
                "discarded {} of lost data from '{}'; those ranges now read as on the backing file \
                 system, which has older data or zeros",
                text::bytes(lost),
                text::path(path)
            ));
        }
        let mut summary = self.summary.borrow_mut();
        summary.lost_files += u64::from(lost > 0);
        summary.lost_bytes += lost;
        // No sync would let a purge drop the data of a scratch file.
        if file.fid().scratch_tree().is_none() {
            summary.dirty_files += u64::from(unsynced > lost);
            summary.dirty_bytes += unsynced.saturating_sub(lost);
        }
        Ok(())
    }
}

async fn run_to_end(file: &File, residency: Residency) -> Result<u64> {
    Ok(Request::new(residency).run(file, pending(), |_| ()).await?)
}
