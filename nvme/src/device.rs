//! The block device interface, which the block store and the commit log use and every provider
//! implements.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::{Buf, BufMut};

use crate::health::Health;

/// The alignment of offsets and lengths on every device, in bytes. It also applies to devices with
/// smaller blocks, so that the on-disk formats are the same everywhere.
pub const BLOCK_BYTES: u64 = 4096;

/// The future of one device operation. Dropping it discards the result but does not cancel the
/// operation. The buffer is not reused until the device is done with it.
pub type IoFuture<T> = Pin<Box<dyn Future<Output = Result<T, DeviceError>>>>;

/// A device that is shared by the tasks of one reactor.
pub type DeviceRef = Rc<dyn Device>;

/// The static properties of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// The path or address, for messages.
    pub name: String,
    /// Usable size, in bytes; a multiple of [`BLOCK_BYTES`].
    pub capacity_bytes: u64,
    /// True unless the kernel or the controller reports that completed writes are durable.
    pub volatile_cache: bool,
    /// The code that drives the device.
    pub provider: Provider,
}

/// An implementation of [`Device`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// A file or kernel block device.
    IoUring,
    /// Burstbay's own user-space NVMe driver.
    Vfio,
    /// SPDK's NVMe driver.
    Spdk,
    /// Memory, in the simulator and in tests.
    Simulated,
}

impl Provider {
    /// The name used in configuration files and status reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Vfio => "vfio",
            Self::Spdk => "spdk",
            Self::Simulated => "simulated",
        }
    }
}

/// When a write completes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// When the device has accepted it. A later [`Device::flush`] makes it durable.
    Cached,
    /// When it would survive a power cut (FUA, `RWF_DSYNC`).
    Durable,
}

/// Why an operation failed. A provider retries only transient conditions, such as EINTR or a
/// controller reset.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// The range is misaligned, empty or outside the device. This is a bug in the caller.
    #[error("range {offset}+{len} is misaligned, empty or outside the device")]
    Range {
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// This operation failed with a media or path error. Others may still succeed.
    #[error("device I/O error {errno} at offset {offset}")]
    Io {
        /// The errno.
        errno: i32,
        /// Offset in bytes.
        offset: u64,
    },
    /// The device was removed or has failed as a whole, for example after a failed flush. No later
    /// operation will succeed.
    #[error("device has failed: {0}")]
    Failed(String),
}

impl DeviceError {
    /// Whether a write to a file-backed device failed because its file system is full or over
    /// quota. The device remains usable.
    pub const fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Io { errno: libc::ENOSPC | libc::EDQUOT, .. })
    }
}

/// Statistics for one kind of operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpStats {
    /// Operations that succeeded.
    pub count: u64,
    /// Operations that failed.
    pub errors: u64,
    /// Bytes transferred.
    pub bytes: u64,
    /// Sum of the latencies of all operations, including those that failed.
    pub took: Duration,
    /// Latency histogram: entry `i` counts operations that took `2^i ..2^(i+1)` microseconds
    /// (entry 0 also those below one).
    pub latency_us_log2: [u64; 32],
}

/// A device's statistics since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceStats {
    /// Reads.
    pub read: OpStats,
    /// Writes.
    pub write: OpStats,
    /// Flushes.
    pub flush: OpStats,
    /// Unmaps.
    pub unmap: OpStats,
    /// Successful [`Durability::Durable`] writes. Each includes its own flush, or uses FUA.
    pub durable_writes: u64,
}

impl DeviceStats {
    /// The number of flushes, including those implied by durable writes.
    pub fn flushes(&self) -> u64 {
        self.flush.count + self.durable_writes
    }
}

/// A block device.
///
/// Operations that are in flight at the same time are not ordered. A flush covers the writes that
/// completed before it was submitted. Writes are not atomic: a power cut can leave any subset of a
/// write's 4 KiB blocks, unless the write had completed and was durable.
pub trait Device {
    /// The device's static properties.
    fn info(&self) -> &DeviceInfo;

    /// Reads `buf.len()` bytes at `offset` and returns the filled buffer. The offset and the length
    /// must be multiples of [`BLOCK_BYTES`].
    fn read(&self, offset: u64, buf: BufMut) -> IoFuture<BufMut>;

    /// Writes all of `buf` at `offset`. The offset, the length and the buffer's position in its
    /// slab must be multiples of [`BLOCK_BYTES`].
    fn write(&self, offset: u64, buf: Buf, durability: Durability) -> IoFuture<()>;

    /// Makes every write that completed before this call durable, unless [`Device::cache_losses`]
    /// has changed since that write began. After a failure the device is [`DeviceError::Failed`].
    fn flush(&self) -> IoFuture<()>;

    /// How often a reset or a lost connection may have dropped the cached writes. A writer that
    /// sees this change between its write and the end of its flush must write again.
    fn cache_losses(&self) -> u64 {
        0
    }

    /// Hints that the contents of a range are no longer needed. They are undefined afterwards. The
    /// space stays reserved for the device, so a later write to it cannot run out of space.
    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()>;

    /// True for a file. [`Device::unmap`] leaves a file alone, to keep its space reserved.
    fn is_file(&self) -> bool {
        false
    }

    /// Like [`Device::unmap`], but a file returns the range to its file system. A later write to
    /// the range is slower, and may fail for lack of space.
    fn deallocate(&self, offset: u64, len: u64) -> IoFuture<()> {
        self.unmap(offset, len)
    }

    /// The statistics since the device was opened.
    fn stats(&self) -> DeviceStats;

    /// The latest SMART data, if the device reports any. Does no I/O.
    fn health(&self) -> Option<Health> {
        None
    }

    /// The reason if the device is known to have failed, even if no operation has reported it yet.
    fn failure(&self) -> Option<String> {
        None
    }
}

/// Checks that a range is aligned, not empty, and within the device.
///
/// # Errors
/// [`DeviceError::Range`].
pub fn check_range(info: &DeviceInfo, offset: u64, len: u64) -> Result<(), DeviceError> {
    let aligned = offset.is_multiple_of(BLOCK_BYTES) && len.is_multiple_of(BLOCK_BYTES);
    let inside = offset.checked_add(len).is_some_and(|end| end <= info.capacity_bytes);
    if aligned && inside && len > 0 { Ok(()) } else { Err(DeviceError::Range { offset, len }) }
}
