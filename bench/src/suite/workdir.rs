//! A directory on the disk that is measured, how much fits there, and its removal.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor, statvfs};
use tempfile::TempDir;

/// Where everything is.
#[derive(Debug)]
pub struct Place {
    /// The directory.
    pub path: PathBuf,
    /// Device number of the file system that it is on.
    pub device: u64,
    _remove_on_drop: TempDir,
}

impl Place {
    /// Makes a directory below `parent`, which must allow O_DIRECT.
    ///
    /// # Errors
    /// It cannot.
    pub fn make(parent: &Path) -> Result<Self, String> {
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
        options.open(&probe).map_err(|error| format!("no files with O_DIRECT there: {error}"))?;
        fs::remove_file(&probe).map_err(failed)?;
        Ok(Self { path, device, _remove_on_drop: directory })
    }

    /// A directory in it, made if it is not there.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn folder(&self, name: &str) -> Result<PathBuf, String> {
        let path = self.path.join(name);
        fs::create_dir_all(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    }
}

/// Bytes that are free on the file system of `path`.
///
/// # Errors
/// It is not there.
pub fn free_bytes(path: &Path) -> Result<u64, String> {
    let usage = statvfs(path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(usage.f_bavail.saturating_mul(usage.f_frsize))
}

/// Whether that device has an ext4 without a journal. There new inodes are looked for one by one among
/// those of files that were removed in the last minutes, and an fsync of a directory is not enough for
/// them: small files show something else than on the file systems that Burstbay is made for.
pub fn has_no_journal(device: u64) -> bool {
    let number = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let Ok(path) = fs::canonicalize(number) else { return false };
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let journals = fs::read_dir("/proc/fs/jbd2").into_iter().flatten().flatten();
    let of_device = format!("{name}-");
    let mut names = journals.map(|entry| entry.file_name().to_string_lossy().into_owned());
    Path::new("/proc/fs/ext4").join(name).exists() && !names.any(|n| n.starts_with(&of_device))
}
