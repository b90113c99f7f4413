//! Spreads a fast client's copies, parity, checksums and encryption over several cores (decision 27). The jobs
//! make no decisions, so the simulator runs the same protocol without threads.

mod shared_work;
mod threads;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bb_runtime::{Instant, Rt};
use bb_transport::encryption::Workers;
use futures_channel::oneshot;

pub(crate) use self::threads::Threads;
use crate::file::copy::copy;

/// Less work is done faster than another thread could take it.
const JOB_BYTES_MIN: usize = 128 << 10;
/// A client needs helpers if its jobs reach [`BUSY_BYTES`] within this time. Most bytes are in two
/// jobs, so that is a transfer of about 500 MB/s, and longer than filling the write buffers takes.
const BUSY_PERIOD: Duration = Duration::from_millis(125);
const BUSY_BYTES: usize = 128 << 20;

/// The setting `helper_threads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HelperCount {
    /// At most this many and one for each further core, while the client is busy.
    OnDemand(usize),
    /// This many, for all large transfers.
    Fixed(usize),
}

/// Runs the work on a client's file data, on this thread or on another.
pub(crate) struct Helpers {
    rt: Rt,
    pub count: Cell<HelperCount>,
    threads: Arc<Threads>,
    has_requested: Cell<bool>,
    starts_threads: Cell<bool>,
    period_began: Cell<Instant>,
    period_bytes: Cell<usize>,
    busy_until: Cell<Instant>,
    copied_bytes: Cell<u64>,
}

/// Marks work that any thread may run. `./x bench --instructions` counts the rest as serial, and
/// finds this function by its name.
#[inline(never)]
fn parallel_part<R>(work: impl FnOnce() -> R) -> R {
    std::hint::black_box(work())
}

impl Helpers {
    pub fn new(rt: Rt) -> Self {
        Self {
            rt,
            count: Cell::new(HelperCount::Fixed(0)),
            threads: Arc::default(),
            has_requested: Cell::new(false),
            starts_threads: Cell::new(true),
            period_began: Cell::default(),
            period_bytes: Cell::new(0),
            busy_until: Cell::default(),
            copied_bytes: Cell::new(0),
        }
    }

    /// Leaves [`Threads::start_requested`] to the caller. A program's thread cannot start another
    /// safely, because it may be in a signal handler, or bound to one core.
    pub fn delegate_start(&self) -> Arc<Threads> {
        self.starts_threads.set(false);
        self.threads.clone()
    }

    fn is_busy(&self, bytes: usize) -> bool {
        let now = self.rt.now();
        if now.since(self.period_began.get()) > BUSY_PERIOD {
            self.period_began.set(now);
            self.period_bytes.set(0);
        }
        self.period_bytes.update(|sum| sum + bytes);
        if self.period_bytes.get() >= BUSY_BYTES {
            self.busy_until.set(now + 2 * BUSY_PERIOD);
        }
        now < self.busy_until.get()
    }

    /// Counts a large job, and returns whether a helper should get it.
    fn accepts(&self, bytes: usize) -> bool {
        if matches!(self.count.get(), HelperCount::OnDemand(_)) && !self.is_busy(bytes) {
            return false;
        }
        if !self.has_requested.replace(true) {
            self.threads.request(self.count.get());
            if self.starts_threads.get() {
                self.threads.start_requested();
            }
        }
        self.threads.have_room()
    }

    /// Runs a job that processes `bytes`. If the future is dropped, the job may still run.
    pub async fn run<R: Send + 'static>(
        &self,
        bytes: usize,
        job: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        let (sender, result) = oneshot::channel();
        self.start(bytes, move || drop(sender.send(job())));
        result.await.expect("a job does not panic")
    }

    /// Like [`Self::run`], without a result.
    pub fn start(&self, bytes: usize, job: impl FnOnce() + Send + 'static) {
        if bytes < JOB_BYTES_MIN {
            job();
        } else if self.accepts(bytes) {
            self.threads.push(Box::new(job));
        } else {
            parallel_part(job);
        }
    }

    /// Copies file data, and counts it.
    pub fn copy(&self, to: &mut [u8], from: &[u8]) {
        self.count_copy(from.len());
        if from.len() < JOB_BYTES_MIN {
            copy(to, from);
        } else if self.accepts(from.len()) {
            shared_work::run_copy(&self.threads, to, from);
        } else {
            parallel_part(|| copy(to, from));
        }
    }

    pub fn count_copy(&self, bytes: usize) {
        self.copied_bytes.update(|sum| sum + bytes as u64);
    }
}

impl Workers for Helpers {
    fn share(&self, bytes: usize, parts: usize, work: &(dyn Fn(usize) + Sync)) {
        // The other jobs have counted these bytes, and have started the threads if they are needed.
        let is_wanted = matches!(self.count.get(), HelperCount::Fixed(_)) || self.is_busy(0);
        if bytes >= JOB_BYTES_MIN && is_wanted && self.threads.have_room() {
            shared_work::run(&self.threads, parts, work);
        } else {
            parallel_part(|| (0..parts).for_each(work));
        }
    }
}

impl Drop for Helpers {
    fn drop(&mut self) {
        self.threads.stop();
    }
}

impl crate::Client {
    /// The bytes of file data that reads and positioned writes have copied in user space so far.
    pub fn copied_bytes(&self) -> u64 {
        self.inner.rpc.helpers().copied_bytes.get()
    }

    /// Runs a job that processes `bytes` of data: on a helper thread if the client is busy, and
    /// otherwise before this returns. The job must not wait for the client.
    pub fn offload(&self, bytes: usize, job: impl FnOnce() + Send + 'static) {
        self.inner.rpc.helpers().start(bytes, job);
    }
}

#[cfg(test)]
mod tests {
    use bb_runtime::Executor;

    use super::*;

    #[test]
    fn only_a_fast_transfer_requests_threads() {
        let executor = Executor::simulated(1);
        let helpers = Helpers::new(executor.rt());
        helpers.count.set(HelperCount::OnDemand(2));
        let threads = helpers.delegate_start();
        let requests_at = |bytes, microseconds| {
            for _ in 0..1000 {
                helpers.start(bytes, || ());
                executor.block_on(executor.rt().sleep(Duration::from_micros(microseconds)));
            }
            threads.are_requested()
        };
        assert!(!requests_at(64 << 10, 1) && !requests_at(1 << 20, 2000));
        assert!(requests_at(1 << 20, 100));
    }

    #[test]
    fn helpers_take_parts_of_the_cipher() {
        let (executor, _ring) = crate::executor().unwrap();
        let helpers = Helpers::new(executor.rt());
        helpers.count.set(HelperCount::Fixed(1));
        helpers.accepts(JOB_BYTES_MIN);
        let names = std::sync::Mutex::new(Vec::new());
        while !names.lock().unwrap().contains(&Some("bb-helper".to_owned())) {
            names.lock().unwrap().clear();
            helpers.share(JOB_BYTES_MIN, 4, &|_| {
                names.lock().unwrap().push(std::thread::current().name().map(str::to_owned));
                std::thread::yield_now();
            });
            assert_eq!(names.lock().unwrap().len(), 4);
        }
    }

    #[test]
    fn helpers_run_jobs_and_finish_each_copy_within_the_call() {
        let (executor, _ring) = crate::executor().unwrap();
        let helpers = Helpers::new(executor.rt());
        helpers.count.set(HelperCount::Fixed(3));
        while !helpers.accepts(JOB_BYTES_MIN) {
            std::thread::yield_now();
        }
        let worker = executor.block_on(helpers.run(JOB_BYTES_MIN, std::thread::current));
        assert_eq!(worker.name(), Some("bb-helper"));
        let mut random = fastrand::Rng::with_seed(1);
        let mut source = vec![0; 4 << 20];
        random.fill(&mut source);
        for _ in 0..200 {
            let from = &source[random.usize(..source.len())..];
            let mut to = vec![0; from.len()];
            helpers.copy(&mut to, from);
            assert!(to.rchunks(4096).eq(from.rchunks(4096)));
        }
    }
}
