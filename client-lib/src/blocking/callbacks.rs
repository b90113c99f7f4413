//! Asynchronous requests that report their result through a callback.
//!
//! Callbacks run on the background thread, and never while it drives the executor. A callback may
//! therefore make any call on this client, including a blocking one.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::call::{Job, LocalFuture};
use super::core::ClientState;
use super::drive::{Shared, lock};
use super::stopped;
use crate::error::Result;

/// Receives the result of a request.
pub(super) type Callback = Box<dyn FnOnce(Result<usize>) + Send>;

/// Memory that a caller lends to a request.
#[derive(Clone, Copy, Debug)]
pub struct RawBuffer {
    /// First byte.
    pub address: *mut u8,
    /// Length in bytes.
    pub len: usize,
}

// SAFETY: this is only an address and a length. The functions that start requests state the
// conditions for accessing the memory.
unsafe impl Send for RawBuffer {}

impl RawBuffer {
    /// # Safety
    /// The memory must be readable and unmodified for `'a`.
    pub(super) unsafe fn bytes<'a>(self) -> &'a [u8] {
        if self.len == 0 {
            return &[];
        }
        // SAFETY: guaranteed by the caller. The length is not 0, so the address is not null.
        unsafe { std::slice::from_raw_parts(self.address, self.len) }
    }

    /// # Safety
    /// The memory must be writable, and nothing else may access it, for `'a`.
    pub(super) unsafe fn bytes_mut<'a>(self) -> &'a mut [u8] {
        if self.len == 0 {
            return &mut [];
        }
        // SAFETY: as above.
        unsafe { std::slice::from_raw_parts_mut(self.address, self.len) }
    }
}

/// The callbacks of all asynchronous requests, pending and ready.
#[derive(Default)]
pub(super) struct Callbacks {
    pending: Mutex<Pending>,
    pending_count: AtomicUsize,
    ready: Mutex<VecDeque<(Callback, Result<usize>)>>,
    ready_count: AtomicUsize,
}

#[derive(Default)]
struct Pending {
    callbacks: BTreeMap<u64, Callback>,
    next: u64,
}

impl Callbacks {
    /// True while a request is in flight, so that some thread must drive the executor.
    pub fn has_pending(&self) -> bool {
        self.pending_count.load(Ordering::Acquire) > 0
    }

    pub fn has_callbacks(&self) -> bool {
        self.ready_count.load(Ordering::Acquire) > 0
    }

    fn register(&self, callback: Callback) -> u64 {
        let mut pending = lock(&self.pending);
        let id = pending.next;
        pending.next += 1;
        pending.callbacks.insert(id, callback);
        self.pending_count.store(pending.callbacks.len(), Ordering::Release);
        id
    }

    /// Queues the request's callback. Returns false if it was queued before.
    fn complete(&self, id: u64, result: Result<usize>) -> bool {
        let mut pending = lock(&self.pending);
        let callback = pending.callbacks.remove(&id);
        self.pending_count.store(pending.callbacks.len(), Ordering::Release);
        drop(pending);
        let Some(callback) = callback else { return false };
        let mut ready = lock(&self.ready);
        ready.push_back((callback, result));
        self.ready_count.store(ready.len(), Ordering::Release);
        true
    }

    /// Fails all requests in flight, after the executor has stopped.
    pub fn fail_all(&self) {
        let ids: Vec<u64> = lock(&self.pending).callbacks.keys().copied().collect();
        for id in ids {
            self.complete(id, Err(stopped()));
        }
    }

    /// Runs the ready callbacks. Call it only on the background thread, with no lock held.
    pub fn run_callbacks(&self) {
        loop {
            let next = {
                let mut ready = lock(&self.ready);
                let next = ready.pop_front();
                self.ready_count.store(ready.len(), Ordering::Release);
                next
            };
            let Some((callback, result)) = next else { return };
            callback(result);
        }
    }
}

/// Completes a request when it is dropped, whether it ran or not. It is declared after the
/// request's borrows, so those are dropped before the callback can run.
struct CompletionGuard {
    id: u64,
    result: Option<Result<usize>>,
    shared: Arc<Shared>,
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or_else(|| Err(stopped()));
        if self.shared.callbacks.complete(self.id, result) {
            // The leader may be the background thread itself.
            self.shared.wake_leader();
            self.shared.wake_background();
        }
    }
}

struct CallbackJob<F> {
    job: F,
    completion: CompletionGuard,
}

impl<F> Job<'static> for CallbackJob<F>
where
    F: FnOnce(Rc<ClientState>) -> LocalFuture<'static, Result<usize>> + Send + 'static,
{
    fn begin(self: Box<Self>, state: Rc<ClientState>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            // `completion` is dropped last, also if this future is cancelled.
            let Self { job, mut completion } = *self;
            completion.result = Some(job(state).await);
        })
    }
}

impl Shared {
    /// Runs `job` asynchronously. `callback` is always called exactly once.
    pub fn call_async<F>(self: &Arc<Self>, job: F, callback: Callback)
    where
        F: FnOnce(Rc<ClientState>) -> LocalFuture<'static, Result<usize>> + Send + 'static,
    {
        let id = self.callbacks.register(callback);
        let completion = CompletionGuard { id, result: None, shared: self.clone() };
        self.submit_all(std::iter::once(
            Box::new(CallbackJob { job, completion }) as Box<dyn Job<'static>>
        ));
        self.wake_background();
    }
}
