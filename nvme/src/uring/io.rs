//! Reads, writes, unmaps and flushes. Short and interrupted transfers are resumed, so an operation
//! either completes in full or fails.

use std::io;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::{Buf, BufMut, Instant, Rt};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{pread, pwrite, retry_on_intr};

use super::Core;
use super::open::{self, Medium};
use crate::device::{BLOCK_BYTES, DeviceError, DeviceStats, Durability, OpStats};
use crate::flush::FlushTarget;

/// The maximum number of retries after EINTR or EAGAIN. Those after EAGAIN are 1 ms apart.
const RETRIES_MAX: u32 = 1000;

/// The errors with which the kernel ends a request during a reset, or while it has no path.
const PATH_ERRORS: [i32; 4] = [libc::EIO, libc::ENOLINK, libc::ETIMEDOUT, libc::EREMOTEIO];
/// As long as the user-space drivers allow for a reset.
const PATH_TIMEOUT: Duration = Duration::from_secs(60);
const PATH_RETRY_INTERVAL: Duration = Duration::from_millis(250);

const BLOCK_LEN: usize = 4096;
const _: () = assert!(BLOCK_LEN as u64 == BLOCK_BYTES);

/// The next step after a system call.
pub(super) enum Next {
    /// The transfer is complete.
    Finished,
    /// Continue at this offset in the buffer.
    At(usize),
}

/// The progress of one transfer.
pub(super) struct Progress<'a> {
    core: &'a Core,
    offset: u64,
    len: usize,
    done: usize,
    retries: u32,
}

impl Progress<'_> {
    /// Handles the result of one call. A short transfer resumes after its last whole block. A
    /// transfer without progress means that the file was truncated.
    pub(super) async fn advance(&mut self, result: io::Result<usize>) -> Result<Next, DeviceError> {
        let offset = self.offset + self.done as u64;
        match result {
            Ok(bytes) => {
                let before = self.done;
                self.done = (self.done + bytes) / BLOCK_LEN * BLOCK_LEN;
                if self.done >= self.len {
                    return Ok(Next::Finished);
                }
                if self.done == before {
                    self.core.check_size()?;
                    return Err(DeviceError::Io { errno: libc::EIO, offset });
                }
                Ok(Next::At(self.done))
            }
            Err(error) => {
                let errno = error.raw_os_error().unwrap_or(libc::EIO);
                let again = matches!(errno, libc::EINTR | libc::EAGAIN);
                if again && self.retries < RETRIES_MAX {
                    self.retries += 1;
                    if errno == libc::EAGAIN {
                        self.core.rt.sleep(Duration::from_millis(1)).await;
                    }
                    return Ok(Next::At(self.done));
                }
                Err(DeviceError::Io { errno, offset })
            }
        }
    }
}

impl Core {
    pub(super) fn alive(&self) -> Result<(), DeviceError> {
        match &*self.failed.borrow() {
            Some(why) => Err(DeviceError::Failed(why.clone())),
            None => Ok(()),
        }
    }

    /// Marks the device as failed, so that no later operation succeeds.
    pub(super) fn fail(&self, why: String) -> DeviceError {
        let mut failed = self.failed.borrow_mut();
        let first = failed.get_or_insert_with(|| {
            tracing::error!(device = self.info.name, why, "device has failed");
            why
        });
        DeviceError::Failed(first.clone())
    }

    /// Fails the device if it has shrunk since it was opened.
    pub(super) fn check_size(&self) -> Result<(), DeviceError> {
        match open::size_bytes(self.fd.as_fd(), self.is_block_device) {
            Ok(now) if now < self.info.capacity_bytes => Err(self.fail(format!(
                "{} was truncated while in use: it has {now} of {} bytes",
                self.path.display(),
                self.info.capacity_bytes
            ))),
            _ => Ok(()),
        }
    }

    /// Pauses after a failed write or flush, and returns true if it should be repeated. A file is
    /// never retried, because its file system may have lost metadata too.
    async fn awaits_path(&self, errno: i32, first_error: &mut Option<Instant>) -> bool {
        if !self.is_block_device || !PATH_ERRORS.contains(&errno) {
            return false;
        }
        self.cache_losses.update(|count| count + 1);
        let since = *first_error.get_or_insert_with(|| {
            let error = io::Error::from_raw_os_error(errno);
            tracing::warn!(device = self.info.name, %error, "a write or flush failed; will retry");
            self.rt.now()
        });
        self.rt.sleep(PATH_RETRY_INTERVAL).await;
        self.rt.now() - since < PATH_TIMEOUT
            && !self.presence.has_ended(&self.fd)
            && self.alive().is_ok()
    }

    pub(super) fn record(
        &self,
        pick: fn(&mut DeviceStats) -> &mut OpStats,
        ok: bool,
        bytes: u64,
        start: Instant,
    ) {
        let took = self.rt.now() - start;
        pick(&mut self.stats.borrow_mut()).record(ok, bytes, took);
    }

    pub(super) fn progress(&self, offset: u64, len: usize) -> Progress<'_> {
        Progress { core: self, offset, len, done: 0, retries: 0 }
    }

    pub(super) async fn read(
        self: Rc<Self>,
        offset: u64,
        buf: BufMut,
    ) -> Result<BufMut, DeviceError> {
        let (start, len) = (self.rt.now(), buf.len() as u64);
        let result = self.read_all(offset, buf).await.and_then(|buf| self.alive().map(|()| buf));
        self.record(|stats| &mut stats.read, result.is_ok(), len, start);
        result
    }

    async fn read_all(&self, offset: u64, mut buf: BufMut) -> Result<BufMut, DeviceError> {
        let len = buf.len();
        let mut progress = self.progress(offset, len);
        let mut at = 0;
        loop {
            let result;
            if self.medium == Medium::Memory {
                result = pread(&self.fd, &mut buf[at..], offset + at as u64).map_err(Into::into);
            } else {
                (result, buf) =
                    self.uring.read_at(&self.fd, offset + at as u64, buf, at..len).await;
            }
            match progress.advance(result).await? {
                Next::Finished => return Ok(buf),
                Next::At(next) => at = next,
            }
        }
    }

    pub(super) async fn write(
        self: Rc<Self>,
        offset: u64,
        buf: Buf,
        durability: Durability,
    ) -> Result<(), DeviceError> {
        let (start, len) = (self.rt.now(), buf.len() as u64);
        let result = self.write_all(offset, &buf, durability).await.and_then(|()| self.alive());
        self.record(|stats| &mut stats.write, result.is_ok(), len, start);
        if result.is_ok() && durability == Durability::Durable {
            self.stats.borrow_mut().durable_writes += 1;
        }
        result
    }

    async fn write_all(
        &self,
        offset: u64,
        buf: &Buf,
        durability: Durability,
    ) -> Result<(), DeviceError> {
        let durable = self.writes_through
            || durability == Durability::Durable && self.medium == Medium::Persistent;
        let mut first_error = None;
        let mut progress = self.progress(offset, buf.len());
        let mut at = 0;
        loop {
            let rest = buf.slice(at..);
            let result = if self.medium == Medium::Memory {
                pwrite(&self.fd, &rest, offset + at as u64).map_err(Into::into)
            } else {
                self.uring.write_at(&self.fd, offset + at as u64, rest, durable).await
            };
            match progress.advance(result).await {
                Ok(Next::Finished) => return Ok(()),
                Ok(Next::At(next)) => at = next,
                Err(DeviceError::Io { errno, .. })
                    if self.awaits_path(errno, &mut first_error).await => {}
                // A failed durable write fails the device, because its flush may have dropped other
                // cached writes. ENOSPC occurs before that flush.
                Err(error) if !durable || error.is_out_of_space() => return Err(error),
                Err(DeviceError::Io { errno, offset }) => {
                    let error = io::Error::from_raw_os_error(errno);
                    return Err(self.fail(format!("durable write at {offset}: {error}")));
                }
                Err(error) => return Err(error),
            }
        }
    }

    pub(super) async fn punch_hole(
        self: Rc<Self>,
        offset: u64,
        len: u64,
    ) -> Result<(), DeviceError> {
        let start = self.rt.now();
        let punch = async {
            let fd = self.fd.as_fd().try_clone_to_owned()?;
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let call = move || retry_on_intr(|| fallocate(&fd, flags, offset, len));
            self.threads.run(call).await.map_err(io::Error::other)?.map_err(io::Error::from)
        };
        let errno = |error: io::Error| error.raw_os_error().unwrap_or(libc::EIO);
        let result = punch.await.map_err(|error| DeviceError::Io { errno: errno(error), offset });
        let result = result.and_then(|()| self.alive());
        self.record(|stats| &mut stats.unmap, result.is_ok(), len, start);
        result
    }

    pub(super) async fn unmap(self: Rc<Self>, offset: u64, len: u64) -> Result<(), DeviceError> {
        let start = self.rt.now();
        let result = loop {
            let result = if self.is_block_device {
                let fd = self.fd.clone();
                // The thread needs its own descriptor, because a `RingFd` must stay on its reactor.
                match fd.as_fd().try_clone_to_owned() {
                    Ok(fd) => match self.threads.run(move || open::discard(&fd, offset, len)).await
                    {
                        Ok(result) => result,
                        Err(error) => Err(io::Error::other(error)),
                    },
                    Err(error) => Err(error),
                }
            } else {
                // Do not punch holes in a file. Other files could take the freed space, and the
                // next write to the hole would fail.
                Ok(())
            };
            match result {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // An unmap is only a hint, so lack of support is not an error.
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => break Ok(()),
                Err(error) => {
                    let errno = error.raw_os_error().unwrap_or(libc::EIO);
                    break Err(DeviceError::Io { errno, offset });
                }
                Ok(()) => break Ok(()),
            }
        };
        let result = result.and_then(|()| self.alive());
        self.record(|stats| &mut stats.unmap, result.is_ok(), len, start);
        result
    }
}

impl FlushTarget for Core {
    fn rt(&self) -> &Rt {
        &self.rt
    }

    fn alive(&self) -> Result<(), DeviceError> {
        Core::alive(self)
    }

    async fn flush_once(&self) -> Result<(), DeviceError> {
        if self.medium != Medium::Persistent {
            return Ok(());
        }
        let start = self.rt.now();
        let mut first_error = None;
        let result = loop {
            match self.uring.fdatasync(&self.fd).await {
                Ok(()) => break self.check_size(),
                // The flush did not start, so no data can have been dropped.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    let errno = error.raw_os_error().unwrap_or(libc::EIO);
                    if !self.awaits_path(errno, &mut first_error).await {
                        break Err(self.fail(format!("flush: {error}")));
                    }
                }
            }
        };
        self.record(|stats| &mut stats.flush, result.is_ok(), 0, start);
        result
    }
}
