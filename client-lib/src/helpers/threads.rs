//! The helper threads and their queue.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use super::HelperCount;

/// A thread looks for another job this often before it sleeps, which takes some tens of
/// microseconds. Waking it would cost the executor as much as a checksum.
const POLLS_MAX: u32 = 64;
/// With more jobs per thread in the queue, the executor's thread has time to run one itself.
const QUEUED_PER_THREAD: usize = 2;

type Job = Box<dyn FnOnce() + Send>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    polling: usize,
    sleeping: usize,
    is_closed: bool,
}

/// The threads of one client.
#[derive(Default)]
pub(crate) struct Threads {
    queue: Mutex<Queue>,
    work: Condvar,
    /// The length of the queue, for reading without the lock.
    queued: AtomicUsize,
    requested: Mutex<Option<HelperCount>>,
    running: AtomicUsize,
    handles: Mutex<Vec<JoinHandle<()>>>,
}

impl Threads {
    pub(super) fn request(&self, count: HelperCount) {
        *lock(&self.requested) = Some(count);
    }

    pub fn are_requested(&self) -> bool {
        lock(&self.requested).is_some()
    }

    /// Starts the requested threads, as far as the process may.
    pub fn start_requested(self: &Arc<Self>) {
        let requested = lock(&self.requested).take();
        let count = match requested {
            None => return,
            Some(HelperCount::Fixed(count)) => count,
            Some(HelperCount::OnDemand(most)) => most.min(bb_runtime::cores::count() - 1),
        };
        for _ in 0..count {
            let threads = self.clone();
            let builder = thread::Builder::new().name("bb-helper".into());
            match bb_runtime::without_signals(|| builder.spawn(move || threads.serve())) {
                Ok(handle) => lock(&self.handles).push(handle),
                Err(error) => return tracing::debug!(%error, "cannot start a helper thread"),
            }
        }
    }

    /// Waits until the threads have emptied the queue and exited.
    pub fn stop(&self) {
        lock(&self.queue).is_closed = true;
        self.work.notify_all();
        for handle in std::mem::take(&mut *lock(&self.handles)) {
            // The owner of a job reports its panic.
            let _ = handle.join();
        }
    }

    pub(super) fn have_room(&self) -> bool {
        self.queued.load(Ordering::Relaxed)
            < QUEUED_PER_THREAD * self.running.load(Ordering::Relaxed)
    }

    pub(super) fn push(&self, job: Job) {
        let mut queue = lock(&self.queue);
        queue.jobs.push_back(job);
        self.announce(queue);
    }

    /// Gives the same job to at most `most` idle threads.
    pub(super) fn share(&self, most: usize, job: &(impl FnOnce() + Clone + Send + 'static)) {
        let mut queue = lock(&self.queue);
        let idle = (queue.polling + queue.sleeping.min(1)).saturating_sub(queue.jobs.len());
        for _ in 0..idle.min(most) {
            queue.jobs.push_back(Box::new(job.clone()));
        }
        if idle > 0 {
            self.announce(queue);
        }
    }

    fn announce(&self, queue: MutexGuard<'_, Queue>) {
        self.queued.store(queue.jobs.len(), Ordering::Relaxed);
        let must_wake = queue.jobs.len() > queue.polling && queue.sleeping > 0;
        drop(queue);
        if must_wake {
            self.work.notify_one();
        }
    }

    fn serve(&self) {
        bb_runtime::wake_without_preempting();
        self.running.fetch_add(1, Ordering::Relaxed);
        super::parallel_part(|| {
            while let Some(job) = self.next() {
                // The owner of a job reports its panic.
                let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
            }
        });
        self.running.fetch_sub(1, Ordering::Relaxed);
    }

    fn next(&self) -> Option<Job> {
        let mut queue = lock(&self.queue);
        if queue.jobs.is_empty() {
            queue.polling += 1;
            drop(queue);
            for _ in (0..POLLS_MAX).take_while(|_| self.queued.load(Ordering::Relaxed) == 0) {
                thread::yield_now();
            }
            queue = lock(&self.queue);
            queue.polling -= 1;
        }
        while queue.jobs.is_empty() && !queue.is_closed {
            queue.sleeping += 1;
            queue = self.work.wait(queue).unwrap_or_else(PoisonError::into_inner);
            queue.sleeping -= 1;
        }
        let job = queue.jobs.pop_front();
        self.queued.store(queue.jobs.len(), Ordering::Relaxed);
        job
    }
}
