//! The working directory on the measured disk, and properties of its file system.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor, statvfs};
use tempfile::TempDir;

/// The directory that holds all files of a run. It is removed on drop.
#[derive(Debug)]
pub struct Workdir {
    /// The directory.
    pub path: PathBuf,
    /// Device number of its file system.
    pub device: u64,
    _remove_on_drop: TempDir,
}

impl Workdir {
    /// Creates a working directory in `parent`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or if its file system lacks O_DIRECT.
    pub fn create(parent: &Path) -> Result<Self, String> {
        let parent = parent.canonicalize().map_err(|e| format!("{}: {e}", parent.display()))?;
        let directory = TempDir::with_prefix_in("burstbay-bench-", &parent).map_err(|error| {
            format!("cannot create a directory in {}: {error}", parent.display())
        })?;
        let path = directory.path().to_owned();
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        let device = fs::metadata(&path).map_err(failed)?.dev();
        let probe = path.join("probe");
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).custom_flags(libc::O_DIRECT);
        options.open(&probe).map_err(|error| {
            format!("{} does not support O_DIRECT ({error}); use --directory", parent.display())
        })?;
        fs::remove_file(&probe).map_err(failed)?;
        Ok(Self { path, device, _remove_on_drop: directory })
    }

    /// Returns a subdirectory, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the subdirectory cannot be created.
    pub fn folder(&self, name: &str) -> Result<PathBuf, String> {
        let path = self.path.join(name);
        fs::create_dir_all(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    }
}

/// Returns the free bytes on the file system of `path`.
///
/// # Errors
/// Fails if the path does not exist.
pub fn free_bytes(path: &Path) -> Result<u64, String> {
    let usage = statvfs(path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(usage.f_bavail.saturating_mul(usage.f_frsize))
}

/// Returns true if the device holds ext4 without a journal. Small-file results are unrepresentative
/// there: inode allocation scans recently deleted inodes one by one, and a directory fsync does not
/// persist new inodes.
pub fn has_no_journal(device: u64) -> bool {
    let number = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let Ok(path) = fs::canonicalize(number) else { return false };
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let journals = fs::read_dir("/proc/fs/jbd2").into_iter().flatten().flatten();
    let of_device = format!("{name}-");
    let mut names = journals.map(|entry| entry.file_name().to_string_lossy().into_owned());
    Path::new("/proc/fs/ext4").join(name).exists() && !names.any(|n| n.starts_with(&of_device))
}
