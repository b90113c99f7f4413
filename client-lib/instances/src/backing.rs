//! Chooses the backing directory of a new instance. Only `--scratch` starts one without it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bb_staging::error::{Error, Result, cannot, invalid};
use bb_staging::paths::mounts;
use bb_staging::text::{errno_text, shown};
use rustix::fs::Access;

use crate::options::Start;

const CHOICES: &str =
    "add --backing DIRECTORY to save the instance's files there, or --scratch to discard them";

/// The backing directory without symbolic links, or `None` for a scratch instance.
pub fn choose(start: &Start) -> Result<Option<PathBuf>> {
    let mount_point = start.mount_point.as_deref();
    if let Some(file) =
        mount_point.filter(|path| path.metadata().is_ok_and(|found| !found.is_dir()))
    {
        let text = format!("the mount point {} is not a directory", shown(file));
        return Err(Error::new(libc::ENOTDIR, text));
    }
    match (&start.shape.backing, mount_point) {
        (Some(path), _) => {
            readable(path).map(Some).map_err(cannot("use the backing directory", path))
        }
        (None, _) if start.shape.scratch => Ok(None),
        (None, Some(path)) => beneath(path).map(Some),
        (None, None) => Err(invalid(format!("the instance has no backing directory; {CHOICES}"))),
    }
}

fn readable(directory: &Path) -> std::io::Result<PathBuf> {
    directory.read_dir().and(directory.canonicalize())
}

/// The mount point itself, in which the user expects the files afterwards.
fn beneath(mount_point: &Path) -> Result<PathBuf> {
    let refusal = |errno: i32, why: &str| {
        Error::new(errno, format!("the mount point {} {why}; {CHOICES}", shown(mount_point)))
    };
    let unusable = |error: std::io::Error| {
        let errno = error.raw_os_error().unwrap_or(libc::EIO);
        if error.kind() == ErrorKind::NotFound {
            return refusal(errno, "does not exist, so the instance has no backing directory");
        }
        refusal(errno, &format!("cannot be the backing directory: {}", errno_text(errno)))
    };
    let directory = readable(mount_point).map_err(unusable)?;
    // The files would only move to another buffer, which may be a scratch instance.
    if mounts::all().iter().any(|mount| directory.starts_with(&mount.path)) {
        return Err(refusal(libc::EBUSY, "is on the mount of another buffer"));
    }
    rustix::fs::access(&directory, Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|errno| unusable(errno.into()))?;
    Ok(directory)
}
