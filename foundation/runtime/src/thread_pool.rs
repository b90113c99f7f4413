//! A thread pool for blocking calls, such as those to the backing file system and device `ioctl`s.
//! Only providers that wrap the operating system use it. Decision-making code never does.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::oneshot;

use crate::time::Instant;
use crate::uring::clock;

/// Why a call returned no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// All threads are busy and the queue is full, because earlier calls hang or there are too
    /// many. The call was not run.
    #[error("all worker threads are busy and their queue is full")]
    Full,
    /// No thread could be started. The call was not run.
    #[error("cannot start a thread")]
    NoThread,
    /// The call panicked.
    #[error("the call panicked")]
    Panicked,
}

/// A pool's activity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThreadPoolStats {
    /// Threads that exist.
    pub threads: usize,
    /// Calls currently running.
    pub running: usize,
    /// Calls that wait for a thread.
    pub queued: usize,
    /// Calls that have completed.
    pub completed: u64,
    /// Total run time of the completed calls, excluding time in the queue.
    pub worked: Duration,
    /// How long the oldest running call has been running. This reveals a hung file system.
    pub oldest_running: Option<Duration>,
}

/// A pool of named threads that start on demand. Cheap to clone and usable from any thread.
///
/// Calls are independent: a hung call occupies its thread but does not delay other results. When
/// the last clone is dropped, the threads run the queued calls and exit. They are not joined.
#[derive(Clone)]
pub struct ThreadPool {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
}

struct Shared {
    name: String,
    threads_max: usize,
    queue_max: usize,
    state: Mutex<State>,
    work: Condvar,
}

/// Runs a call and returns a closure that delivers its result.
type Job = Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>;

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    threads: usize,
    /// Threads that wait for work.
    idle: usize,
    running: BTreeMap<u64, Instant>,
    calls: u64,
    completed: u64,
    worked: Duration,
    closing: bool,
}

impl ThreadPool {
    /// Creates a pool of at most `threads_max` threads, named `name` plus a number, with at most
    /// `queue_max` queued calls.
    pub fn new(name: &str, threads_max: usize, queue_max: usize) -> Self {
        let shared = Shared {
            name: name.to_owned(),
            threads_max: threads_max.max(1),
            queue_max,
            state: Mutex::default(),
            work: Condvar::new(),
        };
        Self { handle: Arc::new(Handle { shared: Arc::new(shared) }) }
    }

    /// Ensures that the pool has a thread, so that no later call fails with [`PoolError::NoThread`].
    pub(crate) fn start(&self) -> Result<(), PoolError> {
        self.handle.shared.queue(Box::new(|| -> Box<dyn FnOnce()> { Box::new(|| ()) }))
    }

    /// Runs a blocking call on a pool thread. Dropping the future discards the result, but the call
    /// still runs.
    pub fn run<T, F>(&self, call: F) -> impl Future<Output = Result<T, PoolError>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let queued = self.handle.shared.queue(Box::new(move || {
            let result = std::panic::catch_unwind(AssertUnwindSafe(call));
            Box::new(move || {
                // The caller may have stopped waiting.
                let _ = sender.send(result);
            })
        }));
        async move {
            queued?;
            match receiver.await {
                Ok(Ok(value)) => Ok(value),
                Ok(Err(_)) | Err(_) => Err(PoolError::Panicked),
            }
        }
    }

    /// If calls wait because all threads are occupied, returns the time since a thread last took a
    /// call. It stays short in a pool that is merely busy, however long the queue is.
    pub fn blocked_for(&self) -> Option<Duration> {
        let state = self.handle.shared.lock();
        let is_full = !state.queue.is_empty() && state.running.len() == state.threads;
        state.running.values().max().filter(|_| is_full).map(|start| clock::now() - *start)
    }

    /// Returns the pool's current activity.
    pub fn stats(&self) -> ThreadPoolStats {
        let state = self.handle.shared.lock();
        ThreadPoolStats {
            threads: state.threads,
            running: state.running.len(),
            queued: state.queue.len(),
            completed: state.completed,
            worked: state.worked,
            oldest_running: state.running.values().min().map(|start| clock::now() - *start),
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn queue(self: &Arc<Self>, job: Job) -> Result<(), PoolError> {
        let mut state = self.lock();
        // Threads that were woken for a queued call still count as idle until they have taken it.
        let thread_free = state.idle > state.queue.len();
        if thread_free {
            state.queue.push_back(job);
            // The woken thread may run at once, and would then go to sleep again on the lock.
            drop(state);
            self.work.notify_one();
            return Ok(());
        }
        if state.threads < self.threads_max {
            let shared = self.clone();
            let name = format!("{}-{}", self.name, state.threads);
            match std::thread::Builder::new().name(name).spawn(move || shared.work()) {
                Ok(_) => state.threads += 1,
                Err(_) if state.threads > 0 => {}
                Err(_) => return Err(PoolError::NoThread),
            }
        } else if state.queue.len() >= self.queue_max {
            return Err(PoolError::Full);
        }
        state.queue.push_back(job);
        Ok(())
    }

    fn work(&self) {
        // The thread that queued the first call may be a pinned reactor.
        crate::cores::unpin();
        let mut state = self.lock();
        loop {
            let Some(job) = state.queue.pop_front() else {
                if state.closing {
                    state.threads -= 1;
                    return;
                }
                state.idle += 1;
                state = self.work.wait(state).unwrap_or_else(PoisonError::into_inner);
                state.idle -= 1;
                continue;
            };
            let call = state.calls;
            state.calls += 1;
            state.running.insert(call, clock::now());
            drop(state);
            let deliver = job();
            state = self.lock();
            if let Some(start) = state.running.remove(&call) {
                state.worked += clock::now() - start;
            }
            state.completed += 1;
            drop(state);
            // Deliver after the counters are updated, and without the lock, because this runs the
            // receiver's waker.
            deliver();
            state = self.lock();
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.lock().closing = true;
        self.shared.work.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::Executor;
    use crate::uring::{UringOptions, executor};

    fn real() -> Executor {
        executor(&UringOptions::for_reactor()).expect("ring").0
    }

    #[test]
    fn hung_call_does_not_block_others() {
        let pool = ThreadPool::new("test", 2, 10);
        let (release, hang) = mpsc::channel::<()>();
        let hung = pool.run(move || hang.recv().is_ok());
        let executor = real();
        executor.block_on(async {
            for i in 0..100 {
                assert_eq!(pool.run(move || i * 2).await, Ok(i * 2));
            }
            let stats = pool.stats();
            assert_eq!((stats.threads, stats.running, stats.queued), (2, 1, 0));
            assert!(stats.oldest_running.is_some());
            release.send(()).expect("waits");
            assert_eq!(hung.await, Ok(true));
        });
        assert_eq!((pool.stats().completed, pool.stats().running), (101, 0));
        assert!(pool.stats().worked > Duration::ZERO, "the hung one took some time");
    }

    #[test]
    fn pool_is_blocked_only_since_its_last_progress_and_while_calls_wait() {
        let pool = ThreadPool::new("test", 2, 10);
        let hang = || {
            let ((release, released), (start, started)) = (mpsc::channel::<()>(), mpsc::channel());
            drop(pool.run(move || start.send(()).is_ok() && released.recv().is_ok()));
            (release, started)
        };
        let [first, second] = [(); 2].map(|()| hang());
        assert_eq!((first.1.recv(), second.1.recv()), (Ok(()), Ok(())));
        assert_eq!(pool.blocked_for(), None);
        let (third, _fourth) = (hang(), hang());
        assert!(pool.blocked_for().is_some());
        let progress = clock::now();
        drop(second);
        third.1.recv().unwrap();
        assert!(pool.blocked_for().unwrap() <= clock::now() - progress);
    }

    #[test]
    fn full_pool_rejects_calls_and_recovers() {
        let pool = ThreadPool::new("test", 1, 1);
        let (release, hang) = mpsc::channel::<()>();
        let executor = real();
        executor.block_on(async {
            let first = pool.run(move || hang.recv().is_ok());
            // Wait until the thread has dequeued the first call, which frees the queue's only slot.
            while pool.stats().queued > 0 {
                executor.rt().yield_now().await;
            }
            let second = pool.run(|| 2);
            assert_eq!(pool.run(|| 3).await, Err(PoolError::Full));
            release.send(()).expect("waits");
            assert_eq!((first.await, second.await), (Ok(true), Ok(2)));
            assert_eq!(pool.run(|| 4).await, Ok(4));
        });
    }

    #[test]
    fn call_runs_after_its_future_and_pool_are_dropped() {
        let pool = ThreadPool::new("test", 1, 10);
        let (sender, made) = mpsc::channel();
        let second = sender.clone();
        drop(pool.run(move || sender.send(1)));
        drop(pool.run(move || second.send(2)));
        drop(pool);
        assert_eq!(made.iter().collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn panic_returns_an_error_and_the_thread_survives() {
        let pool = ThreadPool::new("test", 1, 10);
        real().block_on(async {
            assert_eq!(pool.run(|| panic!("on purpose")).await, Err::<(), _>(PoolError::Panicked));
            assert_eq!(pool.run(|| 1).await, Ok(1));
        });
        assert_eq!(pool.stats().threads, 1);
    }
}
