//! One claim on a part: its steps, and the limits, counters and errors that they share.

use std::cell::{Cell, RefCell};
use std::fs::DirBuilder;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::transfer::{
    ERROR_BYTES_MAX, Grant, LEASE_MS, Limits, Outcome, Progress, QueueReply, Status,
};
use bb_runtime::limiter::{Rate, TokenBucket, WaitMeter};
use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{Instant, Rt, ThreadPool};
use bb_staging::error::{Error, Result, invalid};
use bb_staging::residency::visit::Interruption;
use bb_staging::text::counted;
use futures_util::future::{Either, FutureExt, select};
use tempfile::TempDir;

use super::{copy, discard, residency};
use crate::clusters::{Cluster, Clusters};
use crate::plan::{Plan, Request, Share, Step, TEMPORARY_PREFIX};
use crate::queue::Queue;

/// The memory for the data of all files in flight.
const MEMORY_BYTES_DEFAULT: u64 = 256 << 20;
const MEMORY_BYTES_MIN: u64 = 64 << 20;
/// Threads for S3's requests and for the pipes of programs, which all block.
const THREADS_MAX: usize = 128;
const PROGRAMS_MAX: usize = 8;
/// A limit lets work run this far ahead, and is looked at again after this long.
const PACE_STEP: Duration = Duration::from_millis(100);
const WAKERS_MAX: u64 = 1_024;
const ERRORS_SHOWN_MAX: usize = 5;
/// After so many failures in a row of a kind that concerns a whole tier, the attempt gives up. Each
/// further file would wait for a timeout.
const OUTAGES_MAX: u32 = 16;
const OUTAGES: [i32; 6] =
    [libc::ETIMEDOUT, libc::ENOTCONN, libc::ECONNREFUSED, libc::EIO, libc::ENOSPC, libc::EDQUOT];

fn memory_setting() -> Result<u64> {
    let text = std::env::var("BB_MOVER_MEMORY").unwrap_or_default();
    if text.trim().is_empty() {
        return Ok(MEMORY_BYTES_DEFAULT);
    }
    match bb_proto::bb_conf::parse_size(&text) {
        Ok(..MEMORY_BYTES_MIN) => Err(invalid("BB_MOVER_MEMORY must be at least 64MiB")),
        bytes => bytes.map_err(|why| invalid(format!("BB_MOVER_MEMORY: {why}"))),
    }
}

/// One of the transfer's limits.
struct Pace {
    rate: Cell<u64>,
    bucket: TokenBucket,
    turn: Semaphore,
}

impl Pace {
    fn new() -> Self {
        let bucket = TokenBucket::new(PACE_STEP, WaitMeter::default());
        Self { rate: Cell::new(0), bucket, turn: Semaphore::new(1) }
    }

    /// Waits in short steps, so that a new rate applies at once.
    async fn take(&self, rt: &Rt, mut units: u64) {
        if self.rate.get() == 0 {
            return;
        }
        let _turn = self.turn.acquire(1).await;
        while units > 0 && self.rate.get() > 0 {
            let step = units.min((self.rate.get() / 10).max(1));
            self.bucket.take(rt, rt.now(), Rate::per_second(self.rate.get()).cost(step)).await;
            units -= step;
        }
    }
}

pub struct Attempt<'a> {
    pub request: &'a Request,
    pub share: Option<Share<'a>>,
    pub grant: Grant,
    /// The first claim on the transfer, in nanoseconds since 1970.
    pub started_ns: i64,
    pub umask: u32,
    pub rt: Rt,
    pub clusters: Clusters<'a>,
    /// Its threads serve the local files.
    pub local: Rc<Cluster>,
    pub threads: ThreadPool,
    pub memory: Semaphore,
    pub memory_bytes: u64,
    pub programs: Semaphore,
    progress: Cell<Progress>,
    /// The files and bytes that a walk ahead of the work has found.
    expected: Cell<(u64, u64)>,
    bandwidth: Pace,
    operations: Pace,
    lease_end: Cell<Instant>,
    is_stopped: Cell<bool>,
    is_cancelled: Cell<bool>,
    on_stop: Notify,
    /// The calls of `until_stopped` so far.
    waits: Cell<u64>,
    on_renewal: Notify,
    errors: RefCell<Vec<String>>,
    failures: Cell<u64>,
    outages: Cell<u32>,
    notes: RefCell<(String, u64)>,
}

impl<'a> Attempt<'a> {
    pub fn new(
        queue: &Queue<'a>,
        plan: &'a Plan,
        grant: Grant,
        status: &Status,
        umask: u32,
    ) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let memory_bytes = memory_setting().unwrap_or(MEMORY_BYTES_DEFAULT);
        Self {
            request: &plan.request,
            share: plan.shares().nth(grant.part as usize),
            grant,
            started_ns: status.started_ms.cast_signed().saturating_mul(1_000_000),
            umask,
            rt: queue.session().rt.clone(),
            clusters: queue.clusters.for_job(&status.transfer.job),
            local: queue.cluster.clone(),
            threads: ThreadPool::new("transfer", THREADS_MAX, usize::MAX),
            memory: Semaphore::new(memory_bytes),
            memory_bytes,
            programs: Semaphore::new(cores.min(PROGRAMS_MAX) as u64),
            progress: Cell::default(),
            expected: Cell::default(),
            bandwidth: Pace::new(),
            operations: Pace::new(),
            lease_end: Cell::default(),
            is_stopped: Cell::new(false),
            is_cancelled: Cell::new(false),
            on_stop: Notify::new(),
            waits: Cell::new(0),
            on_renewal: Notify::new(),
            errors: RefCell::default(),
            failures: Cell::new(0),
            outages: Cell::new(0),
            notes: RefCell::default(),
        }
    }

    /// Runs the steps. Returns the outcome, with the errors or the note.
    pub async fn run(&self) -> (Outcome, String) {
        if let Err(why) = memory_setting() {
            self.note(format!("{why}; the default was used"));
        }
        // The first renewal brings the limits.
        let _ = self.await_lease().await;
        self.remove_scratch().await;
        for step in self.share.iter().flat_map(|share| &share.task.steps) {
            let result = match step {
                _ if self.is_stopped() => break,
                Step::Copy(step) => Box::pin(copy::run(self, step)).await,
                Step::Residency(step) => Box::pin(residency::run(self, step)).await,
                Step::Discard(root) => Box::pin(discard::new_files(self, root)).await,
                Step::RemoveSpool(root) => Box::pin(discard::everything(self, root)).await,
            };
            result.unwrap_or_else(|why| self.fail(&why));
        }
        self.remove_scratch().await;
        let (mut errors, (note, notes)) = (self.errors.take(), self.notes.take());
        if self.outages.get() >= OUTAGES_MAX {
            errors.push("the remaining files were not tried".to_owned());
        } else if self.is_stopped() {
            return (Outcome::Abandoned, String::new());
        } else if self.failures.get() > errors.len() as u64 {
            errors.push(format!("{} in all", counted(self.failures.get(), "error")));
        }
        match notes {
            _ if !errors.is_empty() => (Outcome::Failed, errors.join("\n")),
            0 | 1 => (Outcome::Done, note),
            _ => (Outcome::Done, format!("{note} (and {} more)", notes - 1)),
        }
    }

    /// Takes the reply to a renewal that was sent at `sent`.
    pub fn renewed(&self, sent: Instant, reply: &QueueReply) {
        let Limits { bandwidth, operations } = reply.limits;
        self.bandwidth.rate.set(bandwidth.div_ceil(reply.running.max(1).into()));
        self.operations.rate.set(operations.div_ceil(reply.running.max(1).into()));
        self.lease_end.set(sent + Duration::from_millis(LEASE_MS.into()) * 4 / 5);
        self.on_renewal.notify_all();
        if reply.must_stop {
            self.is_cancelled.set(true);
            self.stop();
        }
    }

    /// Waits until the claim is known to hold. A mover that was paused must not publish its files
    /// over those of its successor.
    pub async fn await_lease(&self) -> Result<()> {
        self.until_stopped(async {
            while self.rt.now() >= self.lease_end.get() {
                self.on_renewal.notified().await;
            }
            Ok(())
        })
        .await
    }

    pub fn stop(&self) {
        self.is_stopped.set(true);
        self.on_stop.notify_all();
    }

    /// Whether `--min-age` excludes a file with this modification time.
    pub fn is_too_young(&self, mtime_ns: i64) -> bool {
        let age_ns = (i128::from(self.rt.wall().0) - i128::from(mtime_ns)).abs();
        self.request.min_age_seconds.is_some_and(|it| age_ns < i128::from(it) * 1_000_000_000)
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    /// Whether the attempt has stopped in such a way that another one follows.
    pub fn will_resume(&self) -> bool {
        self.is_stopped() && !self.is_cancelled.get() && self.outages.get() < OUTAGES_MAX
    }

    /// Returns when the attempt stops.
    pub async fn interruption(&self) -> Interruption {
        let _: Result<()> = self.until_stopped(std::future::pending()).await;
        Interruption::Cancel
    }

    /// Drops `work` when the attempt stops.
    pub async fn until_stopped<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        // The event keeps the wakers of finished files until it fires.
        if self.waits.replace(self.waits.get() + 1).is_multiple_of(WAKERS_MAX) {
            self.on_stop.notify_all();
        }
        let stopped = async {
            while !self.is_stopped() {
                self.on_stop.notified().await;
            }
        };
        match select(pin!(stopped), pin!(work)).await {
            Either::Left(_) => Err(Error::from_errno(libc::ECANCELED)),
            Either::Right((result, _)) => result,
        }
    }

    /// Waits until the limits allow one operation with this many bytes.
    pub async fn pace(&self, bytes: u64) {
        self.operations.take(&self.rt, 1).await;
        self.bandwidth.take(&self.rt, bytes).await;
    }

    /// Like [`Self::pace`], but fails when the attempt stops.
    pub async fn admit(&self, bytes: u64) -> Result<()> {
        self.until_stopped(self.pace(bytes).map(Ok)).await
    }

    /// The limit on bytes per second, if there is one.
    pub fn bandwidth(&self) -> Option<u64> {
        Some(self.bandwidth.rate.get()).filter(|rate| *rate > 0)
    }

    pub fn progress(&self) -> Progress {
        let (found, (files, bytes)) = (self.progress.get(), self.expected.get());
        Progress {
            files_total: found.files_total.max(files),
            bytes_total: found.bytes_total.max(bytes),
            ..found
        }
    }

    pub fn count(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.get();
        change(&mut progress);
        self.progress.set(progress);
    }

    /// Sets the totals that the work is expected to reach.
    pub fn expect(&self, files: u64, bytes: u64) {
        self.expected.set((files, bytes));
    }

    /// Counts the end of a file's work. `Ok(false)` means that it was skipped.
    pub fn count_file(&self, result: Result<bool>) {
        match result {
            Ok(is_copied) => {
                if !self.is_stopped() {
                    self.outages.set(0);
                }
                self.count(|it| it.files_done += 1);
                self.count(|it| it.files_skipped += u64::from(!is_copied));
            }
            Err(_) if self.is_stopped() => {}
            Err(why) => {
                self.count(|it| it.files_failed += 1);
                self.fail(&why);
            }
        }
    }

    /// Records an error. The other work continues.
    pub fn fail(&self, why: &Error) {
        if self.is_stopped() {
            return;
        }
        self.failures.set(self.failures.get() + 1);
        let (mut errors, mut text) = (self.errors.borrow_mut(), why.to_string());
        if let Some(share) =
            self.share.as_ref().filter(|it| !it.host.is_empty() && it.host != self.request.host)
        {
            text = format!("{}: {text}", share.host);
        }
        let bytes = errors.iter().map(String::len).sum::<usize>() + text.len();
        let fits = errors.len() < ERRORS_SHOWN_MAX && bytes < ERROR_BYTES_MAX - 100;
        if errors.is_empty() || (fits && !errors.contains(&text)) {
            errors.push(text);
        }
        if why.errno().is_some_and(|errno| OUTAGES.contains(&errno)) {
            self.outages.set(self.outages.get() + 1);
            if self.outages.get() >= OUTAGES_MAX {
                self.stop();
            }
        }
    }

    pub fn failures(&self) -> u64 {
        self.failures.get()
    }

    /// Records something that the user should know, although the transfer succeeds.
    pub fn note(&self, text: String) {
        let mut notes = self.notes.borrow_mut();
        notes.1 += 1;
        if notes.1 == 1 {
            notes.0 = text;
        }
    }

    /// Runs a blocking call.
    pub fn spawn<T, F>(&self, call: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T> + Send + 'static,
    {
        let running = self.threads.run(call);
        async { running.await.map_err(std::io::Error::other)? }
    }

    /// The start of this part's temporary names.
    pub fn temporary_prefix(&self) -> String {
        format!("{TEMPORARY_PREFIX}{:012x}-{}", self.grant.id, self.grant.part)
    }

    fn scratch_root(&self) -> PathBuf {
        std::env::temp_dir().join(self.temporary_prefix())
    }

    /// Creates a private directory on this host.
    pub fn scratch(&self) -> Result<TempDir> {
        let root = self.scratch_root();
        let create = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
            if root.symlink_metadata()?.uid() != rustix::process::geteuid().as_raw() {
                return Err(std::io::Error::from_raw_os_error(libc::EEXIST));
            }
            TempDir::new_in(&root)
        };
        create().map_err(|why| Error::from(why).cannot("create", root.as_os_str().as_bytes()))
    }

    /// Also removes the files of an earlier attempt that was killed.
    async fn remove_scratch(&self) {
        if self.request.operations.is_empty() {
            return;
        }
        let root = self.scratch_root();
        let _ = self.threads.run(move || bb_instances::directory::remove_tree(&root)).await;
    }
}
