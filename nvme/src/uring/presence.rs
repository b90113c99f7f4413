//! Detects, without I/O to it, that an open device was pulled or that its file was deleted.

use std::os::fd::AsFd;
use std::path::PathBuf;

use rustix::fs::{FileType, fstat};

/// The evidence that a device is still there.
pub(super) enum Presence {
    /// The file has a name. Writes to a deleted file succeed, but do not survive a restart.
    Linked,
    /// The kernel lists the block device in this directory.
    Listed(PathBuf),
    /// There was no evidence when the device was opened.
    Unknown,
}

impl Presence {
    pub(super) fn of(fd: impl AsFd) -> Self {
        let Ok(stat) = fstat(fd) else { return Self::Unknown };
        if FileType::from_raw_mode(stat.st_mode) != FileType::BlockDevice {
            return if stat.st_nlink > 0 { Self::Linked } else { Self::Unknown };
        }
        let (major, minor) = (libc::major(stat.st_rdev), libc::minor(stat.st_rdev));
        let directory = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
        if directory.exists() { Self::Listed(directory) } else { Self::Unknown }
    }

    /// True only on positive evidence, because the device is then given up for good.
    pub(super) fn has_ended(&self, fd: impl AsFd) -> bool {
        match self {
            Self::Linked => fstat(fd).is_ok_and(|stat| stat.st_nlink == 0),
            Self::Listed(directory) => {
                // Without sysfs, every device would seem to be gone.
                matches!(directory.try_exists(), Ok(false)) && directory.with_file_name("").exists()
            }
            Self::Unknown => false,
        }
    }
}
