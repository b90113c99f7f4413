//! The traffic monitor's files in `/tmp/ime`, which all users share.
//!
//! Another user may have made the directory, and may have put anything into it. So no symbolic link
//! is followed, and a file is used only if it belongs to the caller and has no other name.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

use rustix::fs::{Mode, OFlags};

use crate::error::CommandError;
use crate::output;

/// The directory, unless [`VARIABLE`] names another.
const DIRECTORY: &str = "/tmp/ime";
const VARIABLE: &str = "IME_TRAFFIC_DIR";
/// The name of the default output file.
pub const LOG: &str = "ime_traffic.log";

/// The path of the directory.
pub fn directory() -> PathBuf {
    let named = std::env::var_os(VARIABLE).filter(|path| !path.is_empty());
    // A final slash would make open(2) follow a link.
    PathBuf::from(named.unwrap_or_else(|| DIRECTORY.into())).components().collect()
}

fn uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn open_directory() -> io::Result<File> {
    let path = directory();
    let is_new = match std::fs::create_dir(&path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        made => made.is_ok(),
    };
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(rustix::fs::open(&path, flags, Mode::empty())?);
    if is_new && directory.metadata()?.uid() == uid() {
        directory.set_permissions(Permissions::from_mode(0o1777))?;
    }
    Ok(directory)
}

/// Opens or creates a private file for reading and writing, and locks it.
fn open(name: &str) -> Result<(File, PathBuf), CommandError> {
    let cannot = |error: io::Error, path: PathBuf| {
        let (path, why) = (output::path(path.as_os_str().as_bytes()), output::local_error(&error));
        let text = format!("cannot use '{path}': {why} ({VARIABLE} can name another directory)");
        CommandError::new(error.raw_os_error().unwrap_or(libc::EPERM), text)
    };
    let parent = open_directory().map_err(|error| cannot(error, directory()))?;
    let open_file = || {
        // A FIFO or a device must not block the open.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let flags = flags | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(&parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        let status = file.metadata()?;
        if !status.is_file() || status.uid() != uid() || status.nlink() != 1 {
            return Err(io::Error::other("it is not a regular file of yours with one link"));
        }
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)?;
        Ok(file)
    };
    let path = directory().join(name);
    open_file().map(|file| (file, path.clone())).map_err(|error| cannot(error, path))
}

/// The caller's file with the counts at each node's last reset.
pub fn baselines() -> Result<(File, PathBuf), CommandError> {
    open(&format!(".ime_traffic.{}.json", uid()))
}

/// The default output file. If that is unusable, as when another user has it, the caller's uid
/// becomes part of the name.
pub fn log() -> Result<(File, PathBuf), CommandError> {
    open(LOG).or_else(|error| {
        let (file, path) = open(&format!("ime_traffic.{}.log", uid()))?;
        crate::report::warning(format_args!("{error}; writing {} instead", path.display()));
        Ok((file, path))
    })
}
