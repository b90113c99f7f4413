//! Opens a file or block device exclusively and for direct I/O, and queries its properties.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bb_runtime::Rt;
use rustix::fs::{AtFlags, StatxFlags, fstat, ioctl_blksszget, statx};

use crate::device::BLOCK_BYTES;
use crate::opener::AttachError;
use crate::userspace::NamespaceError;

/// A busy device is retried, because locks can be brief. udev locks a block device while it probes
/// it. The ring of a killed process keeps its files open until the kernel has torn it down, some
/// time after the process has exited.
const LOCK_ATTEMPTS: u32 = 60;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Why a device could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another server, a mount or a volume manager is using the device.
    #[error("{path} is in use by another process (`fuser -v {path}` shows which)")]
    InUse {
        /// The path.
        path: PathBuf,
    },
    /// The path is a directory, a character device or another special file.
    #[error("{path} is neither a regular file nor a block device")]
    Kind {
        /// The path.
        path: PathBuf,
    },
    /// The device is smaller than one block.
    #[error(
        "{path} has only {bytes} bytes, less than one 4 KiB block: it was truncated, or never \
         formatted"
    )]
    TooSmall {
        /// The path.
        path: PathBuf,
        /// Its size in bytes.
        bytes: u64,
    },
    /// The file system or device does not support direct I/O of aligned 4 KiB blocks.
    #[error(
        "{path} does not support direct I/O in 4 KiB blocks (reported alignment: {needs_bytes} \
         bytes); use a device or file system that supports O_DIRECT"
    )]
    NotDirect {
        /// The path.
        path: PathBuf,
        /// The alignment that it requires, or 0 if it has no direct I/O.
        needs_bytes: u64,
    },
    /// A system call failed.
    #[error("cannot open {path}: {source}")]
    Io {
        /// The path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A controller cannot be driven from user space.
    #[error("{controller}: {source}")]
    Controller {
        /// Its address.
        controller: String,
        /// The reason.
        source: AttachError,
    },
    /// A namespace of an attached controller cannot be used.
    #[error("{device}: {source}")]
    Namespace {
        /// Its address.
        device: String,
        /// The reason.
        source: NamespaceError,
    },
}

impl OpenError {
    /// True if another process has the device.
    pub const fn is_in_use(&self) -> bool {
        matches!(
            self,
            Self::InUse { .. } | Self::Controller { source: AttachError::InUse { .. }, .. }
        )
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Exclusive,
    /// For writing, while another reactor of this process holds the lock.
    Shared,
    ReadOnly,
}

/// What holds a device's contents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Medium {
    /// A block device, or a file with a name.
    Persistent,
    /// A file without a name, reached through /proc. It cannot outlast a power cut, so it needs no
    /// flushes.
    Unnamed,
    /// Such a file in memory. Its calls only copy, which costs less than a switch of threads.
    Memory,
}

pub(super) struct Opened {
    pub(super) medium: Medium,
    pub(super) fd: OwnedFd,
    pub(super) capacity_bytes: u64,
    pub(super) volatile_cache: bool,
    pub(super) is_block_device: bool,
    pub(super) is_nvme: bool,
    /// An NVMe namespace that is not tied to one PCI function.
    pub(super) may_be_remote: bool,
}

pub(super) async fn open(rt: &Rt, path: &Path, access: Access) -> Result<Opened, OpenError> {
    let failed = |source: io::Error| OpenError::Io { path: path.to_owned(), source };
    let found = std::fs::metadata(path).map_err(failed)?;
    let kind = found.file_type();
    let medium = if found.nlink() > 0 || !kind.is_file() || !path.starts_with("/proc") {
        Medium::Persistent
    } else if rustix::fs::statfs(path).is_ok_and(|of| of.f_type == libc::TMPFS_MAGIC) {
        Medium::Memory
    } else {
        Medium::Unnamed
    };
    let direct = if medium == Medium::Memory { 0 } else { libc::O_DIRECT };
    let is_block_device = kind.is_block_device();
    if !is_block_device && !kind.is_file() {
        return Err(OpenError::Kind { path: path.to_owned() });
    }
    // On a block device, O_EXCL excludes mounts and volume managers.
    let locks = access == Access::Exclusive;
    let exclusive = if is_block_device && locks { libc::O_EXCL } else { 0 };
    let mut options = OpenOptions::new();
    options.read(true).write(access != Access::ReadOnly);
    options.custom_flags(direct | libc::O_CLOEXEC | exclusive);
    let mut tries = LOCK_ATTEMPTS;
    let file = loop {
        let error = match options.open(path) {
            Ok(file) => break file,
            Err(error) => error,
        };
        match error.raw_os_error() {
            Some(libc::EBUSY) if is_block_device && tries > 1 => {}
            Some(libc::EBUSY) if is_block_device => {
                return Err(OpenError::InUse { path: path.to_owned() });
            }
            Some(libc::EINVAL) => {
                return Err(OpenError::NotDirect { path: path.to_owned(), needs_bytes: 0 });
            }
            _ => return Err(failed(error)),
        }
        tries -= 1;
        rt.sleep(LOCK_RETRY_INTERVAL).await;
    };
    if locks {
        lock(rt, &file, path, tries).await?;
    }
    // Check the open file, because the path may have changed since the first stat.
    let metadata = file.metadata().map_err(failed)?;
    if metadata.file_type() != kind {
        return Err(OpenError::Kind { path: path.to_owned() });
    }
    let needs_bytes = direct_io_alignment(&file, is_block_device).map_err(failed)?;
    if direct != 0 && (needs_bytes == 0 || needs_bytes > BLOCK_BYTES) {
        return Err(OpenError::NotDirect { path: path.to_owned(), needs_bytes });
    }
    let bytes = size_bytes(file.as_fd(), is_block_device).map_err(failed)?;
    let capacity_bytes = bytes / BLOCK_BYTES * BLOCK_BYTES;
    if capacity_bytes == 0 {
        return Err(OpenError::TooSmall { path: path.to_owned(), bytes });
    }
    let volatile_cache = medium == Medium::Persistent
        && (!is_block_device || has_volatile_cache(metadata.rdev()).unwrap_or(true));
    let is_nvme = is_block_device && super::smart::is_nvme(metadata.rdev());
    let may_be_remote = is_nvme && is_virtual(metadata.rdev());
    Ok(Opened {
        medium,
        fd: file.into(),
        capacity_bytes,
        volatile_cache,
        is_block_device,
        is_nvme,
        may_be_remote,
    })
}

fn is_virtual(device: u64) -> bool {
    let link = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    std::fs::canonicalize(link).is_ok_and(|path| path.starts_with("/sys/devices/virtual"))
}

async fn lock(rt: &Rt, file: &File, path: &Path, mut tries: u32) -> Result<(), OpenError> {
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(std::fs::TryLockError::WouldBlock) => {}
            Err(std::fs::TryLockError::Error(source)) => {
                return Err(OpenError::Io { path: path.to_owned(), source });
            }
        }
        tries -= 1;
        if tries == 0 {
            return Err(OpenError::InUse { path: path.to_owned() });
        }
        rt.sleep(LOCK_RETRY_INTERVAL).await;
    }
}

/// Size of the open file or block device.
pub(super) fn size_bytes(fd: BorrowedFd<'_>, is_block_device: bool) -> io::Result<u64> {
    if !is_block_device {
        return u64::try_from(fstat(fd)?.st_size).map_err(io::Error::other);
    }
    /// `_IOR(0x12, 114, size_t)`
    const BLKGETSIZE64: libc::Ioctl = 0x8008_1272;
    let mut bytes = 0_u64;
    // SAFETY: the request writes eight bytes.
    match unsafe { libc::ioctl(fd.as_raw_fd(), BLKGETSIZE64, &raw mut bytes) } {
        0 => Ok(bytes),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The alignment that direct I/O requires, or 0 if it is not supported.
fn direct_io_alignment(file: &File, is_block_device: bool) -> io::Result<u64> {
    if is_block_device {
        return Ok(ioctl_blksszget(file)?.into());
    }
    let statx = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;
    if statx.stx_mask & StatxFlags::DIOALIGN.bits() == 0 {
        // The file system does not report an alignment. It accepted O_DIRECT, and all that do
        // accept 4 KiB.
        return Ok(BLOCK_BYTES);
    }
    Ok(u64::from(statx.stx_dio_offset_align.max(statx.stx_dio_mem_align)))
}

/// Whether a block device has a volatile write cache, which makes flushes necessary. `device` is
/// its device number, such as the `st_dev` of a file on it. Returns `None` if sysfs does not report
/// it.
pub fn has_volatile_cache(device: u64) -> Option<bool> {
    let base = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    // For a partition, the queue attributes are in the parent directory.
    let mode = ["queue/write_cache", "../queue/write_cache"]
        .iter()
        .find_map(|tail| std::fs::read_to_string(format!("{base}/{tail}")).ok());
    Some(mode?.trim() != "write through")
}

/// Discards a range of a block device.
pub(super) fn discard(fd: &OwnedFd, offset: u64, len: u64) -> io::Result<()> {
    /// `_IO(0x12, 119)`
    const BLKDISCARD: libc::Ioctl = 0x1277;
    let range = [offset, len];
    // SAFETY: the request reads two `u64`.
    match unsafe { libc::ioctl(fd.as_raw_fd(), BLKDISCARD, range.as_ptr()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
