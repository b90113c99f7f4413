//! Counts an application's calls and bytes by user and job, until the session reports them.
//!
//! The counting is here and not on the servers, which see parity, retries and readahead, and
//! parity groups that mix the writes of several jobs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::{Rc, Weak};

use bb_proto::accounting::{Account, Call, Row, Usage, UsageDelta};
use bb_proto::activity::Timed;
use bb_proto::engine::ReadBytes;
use bb_proto::meta::NamespaceOp;
use bb_proto::qos::Payer;
use bb_runtime::{Instant, Rt};

use super::latency::Latencies;
use super::payers::payer_of;
use crate::BatchJob;
use crate::client::Client;
use crate::connection::session::Session;
use crate::error::Result;

/// The most jobs and steps of one user that a client counts at a time. The usage of further ones is
/// charged to the user alone.
const JOBS_PER_USER_MAX: usize = 256;
/// The most rows in a report. A request with three reports still fits in a frame.
const REPORT_ROWS_MAX: usize = 1_024;

/// The counters of one user and job step in one client. Cheap to clone.
#[derive(Clone)]
pub struct Meter(Rc<Counters>);

struct Counters {
    payer: Payer,
    job: Option<BatchJob>,
    rt: Rt,
    session: Weak<Session>,
    reads: ReadTally,
    written_bytes: Cell<u64>,
    calls: [Cell<u64>; Call::ALL.len()],
    latencies: Latencies,
    /// The time of the first call since the last report, if there was one.
    first: Cell<Option<Instant>>,
    last: Cell<Instant>,
}

fn add(counter: &Cell<u64>, amount: usize) {
    counter.set(counter.get().wrapping_add(amount as u64));
}

/// The result of a read.
#[derive(Clone, Copy, Default)]
pub(crate) struct Delivered {
    pub len: usize,
    /// The part that came from the backing file system, directly or through a cache of the client.
    pub backing_bytes: usize,
}

/// Adds up the bytes of reads by their source.
#[derive(Default)]
pub(crate) struct ReadTally {
    buffer: Cell<u64>,
    backing: Cell<u64>,
}

impl ReadTally {
    #[inline]
    pub fn add(&self, read: Delivered) {
        add(&self.buffer, read.len.saturating_sub(read.backing_bytes));
        add(&self.backing, read.backing_bytes);
    }

    /// Returns the sums unless both are 0, and resets them.
    pub fn take(&self) -> Option<ReadBytes> {
        let bytes = ReadBytes { buffer: self.buffer.take(), backing: self.backing.take() };
        (bytes != ReadBytes::default()).then_some(bytes)
    }
}

/// The meter on which a read counts.
#[derive(Clone, Copy)]
pub(crate) enum Charge<'a> {
    /// The read is a call of the application.
    Call(&'a Meter),
    /// The read is a part of a call, so only its bytes count.
    Part(&'a Meter),
}

impl<'a> Charge<'a> {
    pub const fn meter(self) -> &'a Meter {
        let (Self::Call(meter) | Self::Part(meter)) = self;
        meter
    }

    pub const fn is_call(self) -> bool {
        matches!(self, Self::Call(_))
    }

    #[inline]
    pub fn count(self, read: Delivered) {
        self.meter().0.reads.add(read);
        if self.is_call() {
            self.meter().count(Call::Read);
        }
    }
}

impl Meter {
    pub(crate) fn payer(&self) -> Payer {
        self.0.payer
    }

    pub(crate) fn job_id(&self) -> &str {
        self.0.job.as_ref().map_or("", |job| &job.id)
    }

    #[inline]
    pub(crate) fn count(&self, call: Call) {
        add(&self.0.calls[call as usize], 1);
        self.0.last.set(self.0.rt.cached_now());
        if self.0.first.get().is_none() {
            self.activate();
        }
    }

    #[inline]
    pub(crate) fn count_write(&self, bytes: usize) {
        add(&self.0.written_bytes, bytes);
        self.count(Call::Write);
    }

    /// Runs a read or a write, and times it if it moves data. It must count itself then.
    #[inline]
    pub(crate) fn time_transfer<F: Future<Output = Result<usize>>>(
        &self,
        class: Timed,
        call: Pin<&mut F>,
    ) -> impl Future<Output = Result<usize>> {
        self.0.latencies.time(&self.0.rt, class, call, |moved| matches!(moved, Ok(1..)))
    }

    /// Runs and times a call that was counted when it began.
    pub(crate) fn time<F: Future>(
        &self,
        class: Timed,
        call: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        self.0.latencies.time(&self.0.rt, class, call, move |_| {
            // A slow call ends after the report that has its count.
            if self.0.first.get().is_none() {
                self.activate();
            }
            true
        })
    }

    pub(crate) fn count_namespace(&self, op: &NamespaceOp) {
        use NamespaceOp as Op;
        self.count(match op {
            Op::At(at) => return at.op.iter().for_each(|op| self.count_namespace(op)),
            Op::LookupNames(batch) => {
                return batch.names.iter().for_each(|_| self.count(Call::Stat));
            }
            // An open can take several requests, so its caller counts it.
            Op::Open(_) | Op::Create(_) | Op::BeginWrite(_) | Op::NextData(_) => return,
            Op::Stat(_) | Op::Fstat(_) | Op::Lookup(_) | Op::Access(_) | Op::Readlink(_) => {
                Call::Stat
            }
            Op::Mknod(_) => Call::Create,
            Op::Mkdir(_) => Call::Mkdir,
            Op::Rmdir(_) => Call::Rmdir,
            Op::Unlink(_) => Call::Remove,
            Op::Rename(_) => Call::Rename,
            Op::Readdir(_) | Op::ReaddirPlus(_) => Call::Readdir,
            Op::Symlink(_) | Op::Link(_) => Call::Link,
            Op::Chmod(_) | Op::Chown(_) | Op::Utimens(_) | Op::SetAttributes(_) => Call::Setattr,
            Op::Truncate(_) => Call::Truncate,
            Op::GetXattr(_) | Op::SetXattr(_) | Op::ListXattr(_) | Op::RemoveXattr(_) => {
                Call::Xattr
            }
            Op::Statvfs(_) => Call::Statfs,
            Op::SyncDirectory(_) | Op::Publish(_) => Call::Fsync,
        });
    }

    /// The meter of the same job for another user.
    pub(crate) fn for_user(&self, session: &Rc<Session>, uid: u32) -> Self {
        if uid == self.0.payer.uid { self.clone() } else { session.meter(uid, self.0.job.as_ref()) }
    }

    #[cold]
    fn activate(&self) {
        self.0.first.set(Some(self.0.rt.now()));
        if let Some(session) = self.0.session.upgrade() {
            session.meters.active.borrow_mut().push(self.clone());
            session.schedule_report();
        }
    }

    /// Returns the usage since the last call, and resets the counters.
    fn take(&self) -> Row {
        let Counters { payer, job, rt, reads, written_bytes, calls, first, last, .. } = &*self.0;
        let now = rt.now();
        let age_ms = |time| u64::try_from(now.since(time).as_millis()).unwrap_or(u64::MAX);
        let first = first.take().unwrap_or(now);
        let (job, step) = job.clone().map(|job| (job.id, job.step)).unwrap_or_default();
        let read = reads.take().unwrap_or_default();
        Row {
            account: Account { uid: payer.uid, job, step, host: String::new() },
            usage: Usage {
                read_bytes: read.buffer.wrapping_add(read.backing),
                hit_bytes: read.buffer,
                miss_bytes: read.backing,
                written_bytes: written_bytes.take(),
                calls: calls.iter().map(Cell::take).collect(),
                first_age_ms: age_ms(first),
                last_age_ms: age_ms(last.get().max(first)),
            },
        }
    }
}

/// The meters of a client, and its reports.
#[derive(Default)]
pub(crate) struct Meters {
    by_user: RefCell<BTreeMap<u32, Vec<Meter>>>,
    /// The meters that have counted a call since their last report.
    active: RefCell<Vec<Meter>>,
    unconfirmed: RefCell<Vec<UsageDelta>>,
    reports: Cell<u64>,
}

impl Meters {
    pub fn has_unreported(&self) -> bool {
        !self.active.borrow().is_empty() || self.has_unconfirmed()
    }

    pub fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.borrow().is_empty()
    }

    /// Moves the counts into a new report.
    pub fn begin_report(&self) {
        let mut active = self.active.borrow_mut();
        let count = active.len().min(REPORT_ROWS_MAX);
        let (rows, timings): (Vec<Row>, Vec<_>) =
            active.drain(..count).map(|meter| (meter.take(), meter.0.latencies.take())).unzip();
        if !rows.is_empty() {
            self.reports.set(self.reports.get() + 1);
            let number = self.reports.get();
            self.unconfirmed.borrow_mut().push(UsageDelta { number, rows, timings });
        }
        self.by_user.borrow_mut().retain(|_, meters| {
            meters.retain(|meter| Rc::strong_count(&meter.0) > 1);
            !meters.is_empty()
        });
    }

    /// The reports to send, and the number that confirms them.
    pub fn unconfirmed(&self) -> (Vec<UsageDelta>, u64) {
        (self.unconfirmed.borrow().clone(), self.reports.get())
    }

    pub fn confirm(&self, number: u64) {
        self.unconfirmed.borrow_mut().retain(|report| report.number > number);
    }
}

impl Session {
    pub fn meter(self: &Rc<Self>, uid: u32, job: Option<&BatchJob>) -> Meter {
        let mut by_user = self.meters.by_user.borrow_mut();
        let meters = by_user.entry(uid).or_default();
        let find = |job| meters.iter().find(|meter| meter.0.job.as_ref() == job).cloned();
        let admitted = job.filter(|_| meters.len() < JOBS_PER_USER_MAX);
        find(job).or_else(|| find(admitted)).unwrap_or_else(|| {
            let payer = payer_of(uid, admitted);
            self.rpc.payers().note_payer(payer);
            let meter = Meter(Rc::new(Counters {
                payer,
                job: admitted.cloned(),
                rt: self.rt().clone(),
                session: Rc::downgrade(self),
                reads: ReadTally::default(),
                written_bytes: Cell::default(),
                calls: Default::default(),
                latencies: Latencies::default(),
                first: Cell::default(),
                last: Cell::new(Instant::ZERO),
            }));
            meters.push(meter.clone());
            meter
        })
    }
}

impl Client {
    /// This client's counters for a user and job. With munge, only root's client can charge
    /// another user.
    pub fn meter(&self, uid: u32, job: Option<&BatchJob>) -> Meter {
        self.inner.session.meter(uid, job)
    }

    /// Returns a handle to the same client whose calls, and those on the files that it opens, count
    /// on `meter`.
    #[must_use]
    pub fn charged_to(self, meter: Meter) -> Self {
        Self { meter, ..self }
    }

    /// Reports the usage now, for a process that is about to end without [`Self::disconnect`].
    /// Gives up after a second.
    pub async fn report_usage(&self) {
        self.inner.session.report_now().await;
    }
}
