//! One blocking call: how it lends borrowed data to the executor, and how the caller learns that it
//! has completed.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, Thread};

use super::core::ClientState;
use super::drive::{Shared, lock};
use super::stopped;
use crate::error::Result;

pub(super) type LocalFuture<'a, R> = Pin<Box<dyn Future<Output = R> + 'a>>;

/// A caller's unit of work.
pub(super) trait Job<'a>: Send {
    /// Creates the job's future, on the thread that holds the executor.
    fn begin(self: Box<Self>, state: Rc<ClientState>) -> LocalFuture<'a, ()>;
}

/// Receives a call's result.
struct Slot<R> {
    result: Mutex<Option<Result<R>>>,
    done: AtomicBool,
    caller: Thread,
}

/// Wakes the caller if its job is dropped before it completes.
struct CompletionGuard<R> {
    slot: Arc<Slot<R>>,
    shared: Arc<Shared>,
}

impl<R> Drop for CompletionGuard<R> {
    fn drop(&mut self) {
        if !self.slot.done.swap(true, Ordering::AcqRel) {
            self.slot.caller.unpark();
            self.shared.wake_leader();
        }
    }
}

/// A call that has not started. The field order matters: the job's borrows must be dropped before
/// the caller is woken.
struct BorrowedJob<F, R> {
    job: F,
    finish: CompletionGuard<R>,
}

impl<'a, R, F, Fut> Job<'a> for BorrowedJob<F, R>
where
    R: Send + 'static,
    F: FnOnce(Rc<ClientState>) -> Fut + Send + 'a,
    Fut: Future<Output = Result<R>> + 'a,
{
    fn begin(self: Box<Self>, state: Rc<ClientState>) -> LocalFuture<'a, ()> {
        bb_runtime::boxed(|| async move {
            let Self { job, finish } = *self;
            // On cancellation, the job's future is dropped before `finish`. On completion, it is
            // dropped by the end of this statement.
            let result = job(state.clone()).await;
            let slot = &finish.slot;
            *lock(&slot.result) = Some(result);
            // From here on, the caller may return and free everything that it has lent.
            slot.done.store(true, Ordering::Release);
            state.notify_caller(&slot.caller);
        })
    }
}

/// Erases the job's lifetime.
///
/// # Safety
/// The job and its future must be dropped before `'a` ends.
unsafe fn forget_lifetime<'a>(job: Box<dyn Job<'a> + 'a>) -> Box<dyn Job<'static>> {
    // SAFETY: guaranteed by the caller. The types differ only in `'a`.
    unsafe { std::mem::transmute::<Box<dyn Job<'a> + 'a>, Box<dyn Job<'static>>>(job) }
}

/// A job that no caller waits for.
struct DetachedJob<F>(F);

impl<F: FnOnce(&ClientState) + Send + 'static> Job<'static> for DetachedJob<F> {
    fn begin(self: Box<Self>, state: Rc<ClientState>) -> LocalFuture<'static, ()> {
        (self.0)(&state);
        Box::pin(std::future::ready(()))
    }
}

impl Shared {
    /// Runs `job` on the executor, on this thread or on the one that holds it, and returns its
    /// result. The job may borrow from the caller.
    pub fn call<'a, R, F, Fut>(self: &Arc<Self>, job: F) -> Result<R>
    where
        R: Send + 'static,
        F: FnOnce(Rc<ClientState>) -> Fut + Send + 'a,
        Fut: Future<Output = Result<R>> + 'a,
    {
        let slot = Arc::new(Slot {
            result: Mutex::new(None),
            done: AtomicBool::new(false),
            caller: thread::current(),
        });
        let finish = CompletionGuard { slot: slot.clone(), shared: self.clone() };
        // SAFETY: the job and its future may hold borrows of `'a`. They must be dropped, or never
        // be touched again, before this function returns. It returns only once `done` or `broken`
        // is set. Nothing in between unwinds: a panic in the executor is caught by the thread that
        // holds the executor's lock. The transmute changes only lifetimes.
        //
        // - `done` is set in two places, both after the borrows have ended. One is
        //   `BorrowedJob::begin`, after the job's future has completed and was dropped. The other
        //   is the drop of `finish`, if that did not happen. `finish` follows the job in
        //   `BorrowedJob` and outlives the future, so those are dropped first. Only an empty box
        //   outlives `done`.
        // - `broken` is set under the executor's lock, after the executor was taken out of it
        //   (`abandon`). Futures that had started are in an executor that is never polled or dropped
        //   again. Starting or polling a job needs that lock and finds it empty, and a leader that
        //   sleeps without the lock holds no part of the executor. The same thread dropped the jobs
        //   that had not started before it set `broken`.
        let job = unsafe { forget_lifetime(Box::new(BorrowedJob { job, finish })) };
        self.start(job, || slot.done.load(Ordering::Acquire));
        let result = lock(&slot.result).take();
        result.unwrap_or_else(|| Err(stopped()))
    }

    /// Queues a job without waiting for it.
    pub fn send(&self, job: impl FnOnce(&ClientState) + Send + 'static) {
        self.submit_all(std::iter::once(Box::new(DetachedJob(job)) as Box<dyn Job<'static>>));
    }
}
