//! A submission and completion ring, with which one thread keeps hundreds of requests in flight.
//!
//! Requests are queued, submitted in batches, and reaped in any order. A thread that waits for
//! completions drives the executor itself, as in a blocking call.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, Thread};

use super::call::{Job, LocalFuture};
use super::callbacks::RawBuffer;
use super::core::Inside;
use super::drive::lock;
use super::{Client, File, Handle, stopped};
use crate::error::{Error, Result};

/// A client's submission and completion ring. Several threads may use it. Each completion is
/// delivered to one of them.
///
/// The ring owns its registered buffers. A request names one by its index, and the buffer is
/// inaccessible until the request has completed.
pub struct Ring {
    shared: Arc<Handle>,
    state: Arc<State>,
    queued: Mutex<Vec<Box<dyn Job<'static>>>>,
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
}

#[derive(Default)]
struct Inner {
    ended: VecDeque<Completion>,
    /// Requests in flight, with their user data and registered buffer.
    flying: BTreeMap<u64, Flying>,
    next: u64,
    waiting: Vec<(Thread, usize)>,
    /// Registered buffers whose requests have completed.
    returned: Vec<usize>,
}

struct Flying {
    user_data: u64,
    buffer: Option<usize>,
}

impl State {
    /// Completes a request. Returns true if that satisfied a waiting thread.
    fn end(&self, id: u64, result: Result<usize>) -> bool {
        let mut inner = lock(&self.inner);
        let Some(flying) = inner.flying.remove(&id) else { return false };
        inner.returned.extend(flying.buffer);
        inner.ended.push_back(Completion { user_data: flying.user_data, result });
        let ready = inner.ended.len();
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
struct Ending {
    id: u64,
    result: Option<Result<usize>>,
    state: Arc<State>,
    shared: Arc<super::drive::Shared>,
}

impl Drop for Ending {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or_else(|| Err(stopped()));
        if self.state.end(self.id, result) {
            self.shared.wake_leader();
        }
    }
}

enum What {
    Read(RawBuffer),
    Write(RawBuffer),
    Fsync,
}

struct Request {
    file: u64,
    what: What,
    offset: u64,
    ending: Ending,
}

impl Job<'static> for Request {
    fn begin(self: Box<Self>, inside: Rc<Inside>) -> LocalFuture<'static, ()> {
        bb_runtime::boxed(|| async move {
            let Self { file, what, offset, mut ending } = *self;
            let carried_out = async move {
                let file = inside.file(file)?;
                match what {
                    // SAFETY: the caller of `Ring::queue` guarantees that the memory stays valid
                    // until the request completes, and `completion` is dropped after this block.
                    What::Read(buffer) => file.pread(unsafe { buffer.bytes_mut() }, offset).await,
                    // SAFETY: as above.
                    What::Write(buffer) => file.pwrite(unsafe { buffer.bytes() }, offset).await,
                    What::Fsync => file.fsync().await.map(|()| 0),
                }
            };
            ending.result = Some(carried_out.await);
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
            buffers: Mutex::default(),
            depth: depth.max(1),
        }
    }
}

impl Ring {
    /// Registers a buffer and returns its index.
    pub fn register(&self, bytes: Box<[u8]>) -> usize {
        let mut buffers = lock(&self.buffers);
        buffers.push(Registered { bytes, requests: 0 });
        buffers.len() - 1
    }

    /// Gives access to a registered buffer.
    ///
    /// # Errors
    /// `EINVAL` for an unknown index, `EBUSY` while a request uses the buffer.
    pub fn with_buffer<R>(&self, buffer: usize, look: impl FnOnce(&mut [u8]) -> R) -> Result<R> {
        let mut buffers = lock(&self.buffers);
        self.take_back(&mut buffers);
        let registered = buffers.get_mut(buffer).ok_or_else(no_such_buffer)?;
        if registered.requests > 0 {
            return Err(Error::errno_of(libc::EBUSY, "the buffer is in use by a request"));
        }
        Ok(look(&mut registered.bytes))
    }

    fn take_back(&self, buffers: &mut [Registered]) {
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
        self.registered(file, buffer, part, offset, user_data, What::Read)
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
        self.registered(file, buffer, part, offset, user_data, What::Write)
    }

    fn registered(
        &self,
        file: &File,
        buffer: usize,
        part: Range<usize>,
        offset: u64,
        user_data: u64,
        what: impl FnOnce(RawBuffer) -> What,
    ) -> Result<()> {
        let mut buffers = lock(&self.buffers);
        self.take_back(&mut buffers);
        let registered = buffers.get_mut(buffer).ok_or_else(no_such_buffer)?;
        if registered.requests > 0 {
            return Err(Error::errno_of(libc::EBUSY, "the buffer is in use by a request"));
        }
        let bytes = registered
            .bytes
            .get_mut(part)
            .ok_or_else(|| Error::errno_of(libc::EINVAL, "the range exceeds the buffer"))?;
        let raw = RawBuffer { address: bytes.as_mut_ptr(), len: bytes.len() };
        self.queue(file, what(raw), offset, user_data, Some(buffer))?;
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
        self.queue(file, What::Read(buffer), offset, user_data, None)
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
        self.queue(file, What::Write(buffer), offset, user_data, None)
    }

    /// Queues an fsync. It covers the writes that completed before it was queued.
    ///
    /// # Errors
    /// `EAGAIN` if the ring is full.
    pub fn fsync(&self, file: &File, user_data: u64) -> Result<()> {
        self.queue(file, What::Fsync, 0, user_data, None)
    }

    fn queue(
        &self,
        file: &File,
        what: What,
        offset: u64,
        user_data: u64,
        buffer: Option<usize>,
    ) -> Result<()> {
        if !Arc::ptr_eq(&file.shared, &self.shared) {
            return Err(Error::errno_of(libc::EINVAL, "the file belongs to another client"));
        }
        let id = {
            let mut inner = lock(&self.state.inner);
            if inner.flying.len() + inner.ended.len() >= self.depth {
                return Err(Error::errno_of(libc::EAGAIN, "the ring is full"));
            }
            let id = inner.next;
            inner.next += 1;
            inner.flying.insert(id, Flying { user_data, buffer });
            id
        };
        let ending = Ending {
            id,
            result: None,
            state: self.state.clone(),
            shared: self.shared.shared.clone(),
        };
        lock(&self.queued).push(Box::new(Request { file: file.id, what, offset, ending }));
        Ok(())
    }

    /// Submits the queued requests and returns their number. They make progress in the background
    /// or during the next wait.
    pub fn submit(&self) -> usize {
        let count = self.pass_on();
        if count > 0 {
            self.shared.shared.begin_unattended();
        }
        count
    }

    fn pass_on(&self) -> usize {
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
        inner.flying.len() + inner.ended.len()
    }

    /// Submits the queued requests and waits until `count` requests, or all outstanding ones, have
    /// completed. Passes up to `max` completions to `each` and returns their number. With a `count`
    /// of 0 it does not wait, and requests in flight continue in the background.
    pub fn wait(&self, count: usize, max: usize, mut each: impl FnMut(Completion)) -> usize {
        let made = self.pass_on();
        let shared = &self.shared.shared;
        let wanted = {
            let mut inner = lock(&self.state.inner);
            let wanted = count.min(max).min(inner.flying.len() + inner.ended.len());
            if wanted > inner.ended.len() {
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
        } else if made > 0 {
            shared.begin_unattended();
        }
        if shared.is_broken() {
            let ids: Vec<u64> = lock(&self.state.inner).flying.keys().copied().collect();
            for id in ids {
                self.state.end(id, Err(stopped()));
            }
        }
        let mut picked = 0;
        while picked < max {
            let next = {
                let mut inner = lock(&self.state.inner);
                let next = inner.ended.pop_front();
                self.state.ready.store(inner.ended.len(), Ordering::Release);
                next
            };
            let Some(next) = next else { break };
            each(next);
            picked += 1;
        }
        if picked > 0 {
            self.wake_others();
        }
        picked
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
