//! A submission and completion ring, with which one thread keeps hundreds of requests in flight.
//!
//! Requests are queued, submitted in batches, and reaped in any order. A thread that waits for
//! completions drives the executor itself, as in a blocking call.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, Thread};
use std::time::Duration;

use bb_runtime::RegisteredMemory;

use super::call::{Job, LocalFuture};
use super::callbacks::RawBuffer;
use super::core::ClientState;
use super::drive::lock;
use super::{Client, File, Handle, stopped};
use crate::error::{Error, Result};
use crate::read::in_place::IN_PLACE_BYTES_MIN;

/// A client that has failed cannot destroy its queue pairs. This is twice the time after which a
/// server discards a read.
const EXPOSURE_WAIT_MAX: Duration = Duration::from_secs(10);

/// A client's submission and completion ring. Several threads may use it. Each completion is
/// delivered to one of them.
///
/// The ring owns its registered buffers. A request names one by its index, and the buffer is
/// inaccessible until the request has completed.
pub struct Ring {
    shared: Arc<Handle>,
    state: Arc<State>,
    queued: Mutex<Vec<Box<dyn Job<'static>>>>,
    /// The large registered buffers, by their address.
    exposable: Mutex<BTreeMap<usize, Arc<RegisteredMemory>>>,
    buffers: Mutex<Vec<Registered>>,
    depth: usize,
}

/// The result of a request.
#[derive(Debug)]
pub struct Completion {
    /// The value that was passed with the request.
    pub user_data: u64,
    /// Bytes transferred.
    pub result: Result<usize>,
}

struct Registered {
    bytes: Box<[u8]>,
    requests: u32,
}

#[derive(Default)]
struct State {
    inner: Mutex<Inner>,
    /// Number of completions that have not been reaped.
    ready: AtomicUsize,
    was_cut_short: AtomicBool,
}

#[derive(Default)]
struct Inner {
    completed: VecDeque<Completion>,
    /// Requests in flight, with their user data and registered buffer.
    in_flight: BTreeMap<u64, InFlight>,
    next: u64,
    waiting: Vec<(Thread, usize)>,
    /// Registered buffers whose requests have completed.
    returned: Vec<usize>,
}

struct InFlight {
    user_data: u64,
    buffer: Option<usize>,
}

impl State {
    /// Returns the error of a request that did not run to its end.
    fn cut_short(&self) -> Error {
        self.was_cut_short.store(true, Ordering::Release);
        stopped()
    }

    /// Completes a request. Returns true if that satisfied a waiting thread.
    fn complete(&self, id: u64, result: Result<usize>) -> bool {
        let mut inner = lock(&self.inner);
        let Some(request) = inner.in_flight.remove(&id) else { return false };
        inner.returned.extend(request.buffer);
        inner.completed.push_back(Completion { user_data: request.user_data, result });
        let ready = inner.completed.len();
        self.ready.store(ready, Ordering::Release);
        let mut enough = false;
        for (thread, wanted) in &inner.waiting {
            if ready >= *wanted {
                thread.unpark();
                enough = true;
            }
        }
        enough
    }
}

/// Completes a request when it is dropped. It is declared after the request's borrows.
struct CompletionGuard {
    id: u64,
    result: Option<Result<usize>>,
    state: Arc<State>,
    shared: Arc<super::drive::Shared>,
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or_else(|| Err(self.state.cut_short()));
        if self.state.complete(self.id, result) {
            self.shared.wake_leader();
        }
    }
}

enum RingOp {
    Read(RawBuffer, Option<Arc<RegisteredMemory>>),
    Write(RawBuffer),
    Fsync,
}

struct Request {
    file: u64,
    op: RingOp,
    offset: u64,
    completion: CompletionGuard,
}

impl Job<'static> for Request {
    fn begin(self: Box<Self>, client: Rc<ClientState>) -> LocalFuture<'static, ()> {
        bb_runtime::boxed(|| async move {
            let Self { file, op, offset, mut completion } = *self;
            let carried_out = async move {
                let file = client.file(file)?;
                match op {
                    // SAFETY: the caller of `Ring::queue` guarantees that the memory stays valid
                    // until the request completes, and `completion` is dropped after this block.
                    // If the client stops before that, `Ring::end_exposures` keeps the memory.
                    RingOp::Read(buffer, memory) => unsafe {
                        file.pread_in_place(buffer.bytes_mut(), offset, memory).await
                    },
                    // SAFETY: as above.
                    RingOp::Write(buffer) => file.pwrite(unsafe { buffer.bytes() }, offset).await,
                    RingOp::Fsync => file.fsync().await.map(|()| 0),
                }
            };
            completion.result = Some(carried_out.await);
        })
    }
}

impl Client {
    /// Creates a ring for up to `depth` outstanding requests.
    pub fn ring(&self, depth: usize) -> Ring {
        Ring {
            shared: self.shared.clone(),
            state: Arc::default(),
            queued: Mutex::default(),
            exposable: Mutex::default(),
            buffers: Mutex::default(),
            depth: depth.max(1),
        }
    }
}

impl Ring {
    /// Registers a buffer and returns its index.
    pub fn register(&self, mut bytes: Box<[u8]>) -> usize {
        self.register_raw(RawBuffer { address: bytes.as_mut_ptr(), len: bytes.len() });
        let mut buffers = lock(&self.buffers);
        buffers.push(Registered { bytes, requests: 0 });
        buffers.len() - 1
    }

    /// Declares memory that stays mapped as long as the ring. Over verbs, servers then write large
    /// reads straight into it. The first such read pins all of it.
    pub fn register_raw(&self, buffer: RawBuffer) {
        if buffer.len >= IN_PLACE_BYTES_MIN {
            let memory = || RegisteredMemory::new(buffer.address, buffer.len);
            lock(&self.exposable).entry(buffer.address.addr()).or_insert_with(memory);
        }
    }

    fn read_into(&self, buffer: RawBuffer) -> RingOp {
        if buffer.len < IN_PLACE_BYTES_MIN {
            return RingOp::Read(buffer, None);
        }
        let exposable = lock(&self.exposable);
        let nearest = exposable.range(..=buffer.address.addr()).next_back();
        RingOp::Read(buffer, nearest.map(|(_, memory)| memory.clone()))
    }

    /// If the client has stopped in the middle of a request, waits until no server can write to the
    /// registered buffers.
    fn end_exposures(&self) {
        if !self.state.was_cut_short.load(Ordering::Acquire) {
            return;
        }
        let mut exposable = lock(&self.exposable);
        if !exposable.values().all(|memory| memory.wait_until_unexposed(EXPOSURE_WAIT_MAX)) {
            tracing::warn!("the stopped client could not revoke the keys of registered buffers");
        }
        exposable.clear();
    }

    /// Gives access to a registered buffer.
    ///
    /// # Errors
    /// `EINVAL` for an unknown index, `EBUSY` while a request uses the buffer.
    pub fn with_buffer<R>(&self, buffer: usize, access: impl FnOnce(&mut [u8]) -> R) -> Result<R> {
        let mut buffers = lock(&self.buffers);
        self.release_buffers(&mut buffers);
        let registered = buffers.get_mut(buffer).ok_or_else(no_such_buffer)?;
        if registered.requests > 0 {
            return Err(Error::errno_of(libc::EBUSY, "the buffer is in use by a request"));
        }
        self.end_exposures();
        Ok(access(&mut registered.bytes))
    }

    fn release_buffers(&self, buffers: &mut [Registered]) {
        for buffer in lock(&self.state.inner).returned.drain(..) {
            buffers[buffer].requests -= 1;
        }
    }

    /// Queues a read into a part of a registered buffer.
    ///
    /// # Errors
    /// `EAGAIN` if the ring is full, `EINVAL` if the range exceeds the buffer, `EBUSY` if another
    /// request uses the buffer.
    pub fn read(
        &self,
        file: &File,
        buffer: usize,
        part: Range<usize>,
        offset: u64,
        user_data: u64,
    ) -> Result<()> {
        self.registered(file, buffer, part, offset, user_data, |raw| self.read_into(raw))
    }

    /// Queues a write from a part of a registered buffer.
    ///
    /// # Errors
    /// As [`Ring::read`].
    pub fn write(
        &self,
        file: &File,
        buffer: usize,
        part: Range<usize>,
        offset: u64,
        user_data: u64,
    ) -> Result<()> {
        self.registered(file, buffer, part, offset, user_data, RingOp::Write)
    }

    fn registered(
        &self,
        file: &File,
        buffer: usize,
        part: Range<usize>,
        offset: u64,
        user_data: u64,
        op: impl FnOnce(RawBuffer) -> RingOp,
    ) -> Result<()> {
        let mut buffers = lock(&self.buffers);
        self.release_buffers(&mut buffers);
        let registered = buffers.get_mut(buffer).ok_or_else(no_such_buffer)?;
        if registered.requests > 0 {
            return Err(Error::errno_of(libc::EBUSY, "the buffer is in use by a request"));
        }
        let bytes = registered
            .bytes
            .get_mut(part)
            .ok_or_else(|| Error::errno_of(libc::EINVAL, "the range exceeds the buffer"))?;
        let raw = RawBuffer { address: bytes.as_mut_ptr(), len: bytes.len() };
        self.queue(file, op(raw), offset, user_data, Some(buffer))?;
        registered.requests += 1;
        Ok(())
    }

    /// Queues a read into the caller's memory.
    ///
    /// # Errors
    /// `EAGAIN` if the ring is full.
    ///
    /// # Safety
    /// Until the request completes, the memory must stay writable and nothing else may access it.
    pub unsafe fn read_raw(
        &self,
        file: &File,
        buffer: RawBuffer,
        offset: u64,
        user_data: u64,
    ) -> Result<()> {
        self.queue(file, self.read_into(buffer), offset, user_data, None)
    }

    /// Queues a write from the caller's memory.
    ///
    /// # Errors
    /// `EAGAIN` if the ring is full.
    ///
    /// # Safety
    /// Until the request completes, the memory must stay readable and unmodified.
    pub unsafe fn write_raw(
        &self,
        file: &File,
        buffer: RawBuffer,
        offset: u64,
        user_data: u64,
    ) -> Result<()> {
        self.queue(file, RingOp::Write(buffer), offset, user_data, None)
    }

    /// Queues an fsync. It covers the writes that completed before it was queued.
    ///
    /// # Errors
    /// `EAGAIN` if the ring is full.
    pub fn fsync(&self, file: &File, user_data: u64) -> Result<()> {
        self.queue(file, RingOp::Fsync, 0, user_data, None)
    }

    fn queue(
        &self,
        file: &File,
        op: RingOp,
        offset: u64,
        user_data: u64,
        buffer: Option<usize>,
    ) -> Result<()> {
        if !Arc::ptr_eq(&file.shared, &self.shared) {
            return Err(Error::errno_of(libc::EINVAL, "the file belongs to another client"));
        }
        let id = {
            let mut inner = lock(&self.state.inner);
            if inner.in_flight.len() + inner.completed.len() >= self.depth {
                return Err(Error::errno_of(libc::EAGAIN, "the ring is full"));
            }
            let id = inner.next;
            inner.next += 1;
            inner.in_flight.insert(id, InFlight { user_data, buffer });
            id
        };
        let completion = CompletionGuard {
            id,
            result: None,
            state: self.state.clone(),
            shared: self.shared.shared.clone(),
        };
        lock(&self.queued).push(Box::new(Request { file: file.id, op, offset, completion }));
        Ok(())
    }

    /// Submits the queued requests and returns their number. They make progress in the background
    /// or during the next wait.
    pub fn submit(&self) -> usize {
        let count = self.submit_queued();
        if count > 0 {
            self.shared.shared.start_queued_if_idle();
        }
        count
    }

    fn submit_queued(&self) -> usize {
        let queued = std::mem::take(&mut *lock(&self.queued));
        let count = queued.len();
        if count > 0 {
            self.shared.shared.submit_all(queued.into_iter());
        }
        count
    }

    /// Number of requests that were queued and have not been reaped.
    pub fn outstanding(&self) -> usize {
        let inner = lock(&self.state.inner);
        inner.in_flight.len() + inner.completed.len()
    }

    /// Submits the queued requests and waits until `count` requests, or all outstanding ones, have
    /// completed. Passes up to `max` completions to `each` and returns their number. With a `count`
    /// of 0 it does not wait, and requests in flight continue in the background.
    pub fn wait(&self, count: usize, max: usize, mut each: impl FnMut(Completion)) -> usize {
        let submitted = self.submit_queued();
        let shared = &self.shared.shared;
        let wanted = {
            let mut inner = lock(&self.state.inner);
            let wanted = count.min(max).min(inner.in_flight.len() + inner.completed.len());
            if wanted > inner.completed.len() {
                inner.waiting.push((thread::current(), wanted));
                wanted
            } else {
                0
            }
        };
        if wanted > 0 {
            // Another thread may reap the completions that this one waits for, leaving none
            // outstanding.
            let done = || {
                let ready = self.state.ready.load(Ordering::Acquire);
                ready >= wanted || ready >= self.outstanding()
            };
            shared.wait(done);
            let me = thread::current().id();
            lock(&self.state.inner).waiting.retain(|(thread, _)| thread.id() != me);
        } else if submitted > 0 {
            shared.start_queued_if_idle();
        }
        if shared.is_broken() {
            let ids: Vec<u64> = lock(&self.state.inner).in_flight.keys().copied().collect();
            for id in ids {
                self.state.complete(id, Err(self.state.cut_short()));
            }
        }
        let mut reaped = 0;
        while reaped < max {
            let next = {
                let mut inner = lock(&self.state.inner);
                let next = inner.completed.pop_front();
                self.state.ready.store(inner.completed.len(), Ordering::Release);
                next
            };
            let Some(next) = next else { break };
            self.end_exposures();
            each(next);
            reaped += 1;
        }
        if reaped > 0 {
            self.wake_others();
        }
        reaped
    }

    /// Wakes the threads that may be waiting for completions that this thread has reaped.
    fn wake_others(&self) {
        let inner = lock(&self.state.inner);
        if !inner.waiting.is_empty() {
            inner.waiting.iter().for_each(|(thread, _)| thread.unpark());
            drop(inner);
            self.shared.shared.wake_leader();
        }
    }
}

impl Drop for Ring {
    /// Waits for the requests in flight, because they use the ring's buffers.
    fn drop(&mut self) {
        while self.outstanding() > 0 {
            self.wait(usize::MAX, usize::MAX, drop);
        }
    }
}

fn no_such_buffer() -> Error {
    Error::errno_of(libc::EINVAL, "no such buffer")
}
