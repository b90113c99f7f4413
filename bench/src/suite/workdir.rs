//! A directory on the disk that is measured, how much fits there, and its removal.

use std::ffi::CString;
use std::fs::{self, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Where everything is.
#[derive(Debug)]
pub struct Place {
    /// The directory.
    pub path: PathBuf,
    /// Device number of the file system that it is on.
    pub device: u64,
}

impl Place {
    /// Makes a directory below `parent`, which must allow O_DIRECT.
    ///
    /// # Errors
    /// It cannot.
    pub fn make(parent: &Path) -> Result<Self, String> {
        let parent = parent.canonicalize().map_err(|e| format!("{}: {e}", parent.display()))?;
        let path = parent.join(format!("burstbay-bench-{}", std::process::id()));
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        fs::create_dir_all(&path).map_err(failed)?;
        let place = Self { device: fs::metadata(&path).map_err(failed)?.dev(), path: path.clone() };
        let probe = path.join("probe");
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).custom_flags(libc::O_DIRECT);
        options.open(&probe).map_err(|error| format!("no files with O_DIRECT there: {error}"))?;
        fs::remove_file(&probe).map_err(failed)?;
        Ok(place)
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

impl Drop for Place {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            super::output::progress(&format!(
                "bench: cannot remove {}: {error}",
                self.path.display()
            ));
        }
    }
}

/// Bytes that are free on the file system of `path`.
///
/// # Errors
/// It is not there.
pub fn free_bytes(path: &Path) -> Result<u64, String> {
    let name = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
    // SAFETY: all-zero is a valid `statvfs`.
    let mut answer: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a NUL, the answer is a local that outlives the call.
    if unsafe { libc::statvfs(name.as_ptr(), &raw mut answer) } != 0 {
        return Err(format!("{}: {}", path.display(), std::io::Error::last_os_error()));
    }
    Ok(answer.f_bavail.saturating_mul(answer.f_frsize))
}

/// Whether that device has an ext4 without a journal. There new inodes are looked for one by one among
/// those of files that were removed in the last minutes, and an fsync of a directory is not enough for
/// them: small files show something else than on the file systems that Burstbay is made for.
pub fn has_no_journal(device: u64) -> bool {
    let number = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    let Ok(path) = fs::canonicalize(number) else { return false };
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let journals = fs::read_dir("/proc/fs/jbd2").into_iter().flatten().flatten();
    let of_device = format!("{name}-");
    let mut names = journals.map(|entry| entry.file_name().to_string_lossy().into_owned());
    Path::new("/proc/fs/ext4").join(name).exists() && !names.any(|n| n.starts_with(&of_device))
}
