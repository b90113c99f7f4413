//! The C ring (`bb_ring_*`), with which one thread keeps many small requests in flight.

use std::mem::ManuallyDrop;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_client::blocking::{Completion, File, RawBuffer, Ring};
use libc::{c_int, c_void, off_t, size_t};

use crate::bb_api::bb_ring_completion;
use crate::fd_table::{self, BufferFd, find};
use crate::ffi_boundary::{Errno, Result, fail};
use crate::library::{self, Connection};
use crate::monitor;
use crate::open_file::OpenFile;

/// The implementation of the opaque `struct bb_ring`.
pub struct CRing {
    // Declared before the connection, because dropping the ring waits for its requests.
    ring: Ring,
    slots: Mutex<Slots>,
    fd_cache: Mutex<Vec<CachedFd>>,
    buffers: Mutex<Vec<RawBuffer>>,
    connection: Arc<Connection>,
}

#[derive(Default)]
struct Slots {
    all: Vec<Option<Slot>>,
    free: Vec<usize>,
}

/// Maximum number of cached descriptor lookups.
const FD_CACHE_MAX: usize = 16;

/// A descriptor lookup, cached until the next submit or wait. A lookup costs a system call, and a
/// request needs few others.
#[derive(Clone)]
struct CachedFd {
    fd: c_int,
    changes: u64,
    open: Arc<OpenFile>,
    file: Arc<File>,
}

/// The state needed to complete a request.
struct Slot {
    user_data: u64,
    kind: Kind,
    file: Arc<OpenFile>,
    fd: c_int,
}

/// The kind of a request.
#[derive(Clone)]
pub enum Kind {
    /// A read.
    Read,
    /// A write to this range.
    Write(Range<u64>),
    /// An fsync.
    Fsync,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Slots {
    fn put(&mut self, slot: Slot) -> usize {
        let index = self.free.pop().unwrap_or_else(|| {
            self.all.push(None);
            self.all.len() - 1
        });
        self.all[index] = Some(slot);
        index
    }

    fn take(&mut self, index: usize) -> Option<Slot> {
        let slot = self.all.get_mut(index)?.take()?;
        self.free.push(index);
        Some(slot)
    }
}

impl CRing {
    pub fn new(depth: usize) -> Result<Self> {
        let connection = library::connection()?;
        let ring = connection.client.ring(depth);
        Ok(Self {
            ring,
            slots: Mutex::default(),
            fd_cache: Mutex::default(),
            buffers: Mutex::default(),
            connection,
        })
    }

    /// Fails if the ring belongs to an earlier generation. A forked child must not use its parent's
    /// ring.
    fn check(&self) -> Result<()> {
        if self.connection.generation == library::generation() {
            return Ok(());
        }
        fail(
            libc::EINVAL,
            "the ring was created before a fork or a client failure; create a new one",
        )
    }

    /// Registers buffers and returns the index of the first.
    pub fn register(&self, buffers: impl Iterator<Item = RawBuffer>) -> Result<usize> {
        self.check()?;
        let mut all = lock(&self.buffers);
        let first = all.len();
        all.extend(buffers.inspect(|buffer| self.ring.register_raw(*buffer)));
        Ok(first)
    }

    /// The address of a part of a registered buffer.
    pub fn part(&self, buffer: usize, from: size_t, len: size_t) -> Result<*mut c_void> {
        let all = lock(&self.buffers);
        let whole = all.get(buffer).ok_or(Errno(libc::EINVAL))?;
        match from.checked_add(len) {
            Some(end) if end <= whole.len => Ok(whole.address.wrapping_add(from).cast()),
            _ => fail(libc::EINVAL, "the range exceeds the registered buffer"),
        }
    }

    /// Queues a request.
    ///
    /// # Safety
    /// The memory must stay valid until the request completes.
    pub unsafe fn queue(
        &self,
        fd: c_int,
        write: Option<bool>,
        memory: (*mut c_void, size_t),
        offset: off_t,
        user_data: u64,
    ) -> Result<()> {
        self.check()?;
        let CachedFd { open, file, .. } = self.lookup_fd(fd)?;
        let (address, len) = memory;
        let from = u64::try_from(offset).map_err(|_| Errno(libc::EINVAL))?;
        if isize::try_from(len).is_err() {
            return Err(Errno(libc::EINVAL));
        }
        if address.is_null() && len > 0 {
            return Err(Errno(libc::EFAULT));
        }
        let kind = match write {
            None => Kind::Fsync,
            Some(false) => Kind::Read,
            Some(true) => Kind::Write(from..from.saturating_add(len as u64)),
        };
        if let Some(write) = write {
            open.check_access(write)?;
        }
        let slot = Slot { user_data, kind: kind.clone(), file: open, fd };
        let index = lock(&self.slots).put(slot);
        let buffer = RawBuffer { address: address.cast(), len };
        let queued = match kind {
            // SAFETY: guaranteed by the caller.
            Kind::Read => unsafe { self.ring.read_raw(&file, buffer, from, index as u64) },
            // SAFETY: as above.
            Kind::Write(_) => unsafe { self.ring.write_raw(&file, buffer, from, index as u64) },
            Kind::Fsync => self.ring.fsync(&file, index as u64),
        };
        queued.map_err(|error| {
            lock(&self.slots).take(index);
            Errno::from(error)
        })
    }

    fn lookup_fd(&self, fd: c_int) -> Result<CachedFd> {
        let changes = fd_table::changes();
        let mut fd_cache = lock(&self.fd_cache);
        if let Some(found) = fd_cache.iter().find(|l| l.fd == fd && l.changes == changes) {
            return Ok(found.clone());
        }
        let Some(BufferFd { file: open, .. }) = find(fd)? else {
            return fail(libc::EBADF, "a ring accepts only burst buffer files");
        };
        open.load_append(fd)?;
        let found = CachedFd { fd, changes, file: open.file()?, open };
        fd_cache.retain(|l| l.fd != fd);
        if fd_cache.len() < FD_CACHE_MAX {
            fd_cache.push(found.clone());
        }
        Ok(found)
    }

    pub fn submit(&self) -> Result<usize> {
        self.check()?;
        lock(&self.fd_cache).clear();
        Ok(self.ring.submit())
    }

    /// Waits for `min` completions and stores up to `out.len()`. Returns their number.
    pub fn wait(
        &self,
        out: &mut [std::mem::MaybeUninit<bb_ring_completion>],
        min: usize,
    ) -> Result<usize> {
        self.check()?;
        lock(&self.fd_cache).clear();
        let mut next = out.iter_mut();
        let max = next.len();
        let reaped = self.ring.wait(min, max, |completion| {
            if let Some(slot) = next.next() {
                slot.write(self.complete(completion));
            }
        });
        Ok(reaped)
    }

    fn complete(&self, completion: Completion) -> bb_ring_completion {
        let index = usize::try_from(completion.user_data).unwrap_or(usize::MAX);
        let result = completion.result.map_err(Errno::from);
        let Some(slot) = lock(&self.slots).take(index) else {
            return bb_ring_completion { user_data: 0, result: -i64::from(libc::EIO) };
        };
        let result = match &slot.kind {
            Kind::Read => {
                monitor::transferred(false, result.map_err(|errno| errno.0));
                result
            }
            Kind::Write(range) => {
                let result = slot.file.wrote(range.clone(), result);
                if let Ok(written @ 1..) = result
                    && let Ok(end) = slot.file.end_of_write(range.start, written)
                {
                    fd_table::resize(slot.fd, &slot.file, end, true);
                }
                result
            }
            Kind::Fsync => {
                monitor::FSYNCS.add(1);
                result.and(slot.file.check().map(|()| 0))
            }
        };
        let result = match result {
            Ok(bytes) => i64::try_from(bytes).unwrap_or(i64::MAX),
            Err(Errno(errno)) => -i64::from(errno),
        };
        bb_ring_completion { user_data: slot.user_data, result }
    }

    /// Destroys the ring. A ring inherited across a fork is leaked instead.
    pub fn destroy(ring: Box<Self>) {
        if ring.check().is_err() && !ring.connection.client.is_broken() {
            let _never_dropped = ManuallyDrop::new(ring);
        }
    }
}
