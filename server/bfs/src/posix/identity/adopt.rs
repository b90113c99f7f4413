//! Writes the identity file: at format, at the first start after an upgrade, and on request after
//! a restore.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, fsync, linkat, renameat, unlinkat};
use rustix::io::Errno;

use super::method::{Method, Scheme, Tagging};
use super::random;
use super::record::{self, Measured, Record};
use super::verify::{RootIdentity, Verdict, is_same_file, reference};
use crate::posix::root::{Root, SetupError, display_path, io_error, open_formatted};
use crate::posix::{OwnershipFiles, marker, probe, sys};
use crate::{BfsError, PRIVATE_DIRECTORY};

/// A network file system may take the birth time and the mtime from different clocks.
const CLOCK_SKEW_NS_MAX: i64 = 2_000_000_000;

/// How far the end of birth times lies in the future. No file may be born after it while a server
/// still has the old record, even on a metadata server whose clock is ahead.
const CHANGE_DELAY_NS: i64 = 300 * 1_000_000_000;

/// The result of [`adopt`] or [`drop_birth_time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adoption {
    /// False if the identity file has stayed as it was.
    pub changed: bool,
    /// The method in use from now on.
    pub method: Method,
}

/// Accepts the files of a restored or copied backing file system with the identities that they
/// have now. Running servers notice at their next call. Does nothing if no identity has changed.
///
/// # Errors
/// [`SetupError`].
pub fn adopt(path: &Path) -> Result<Adoption, SetupError> {
    probe::require_root()?;
    let (root, _) = open_formatted(path, 0)?;
    let (verdict, mount) = (root.identity.verdict, &root.identity.mount);
    if let Verdict::Valid(record) = verdict {
        return Ok(Adoption { changed: false, method: record.scheme.newest_method() });
    }
    let (method, measured) = probe::examine(path, root.private.as_fd(), None)?;
    let failed = write_failed(path);
    let scheme = match verdict {
        // Files were restored over the original tree. Handles are unique within one file system, so
        // the files that the restore left alone can keep theirs, and with them their dirty data.
        Verdict::Changed(old)
            if old.scheme.method.uses_kernel_handles()
                && is_same_file(old.scheme, mount, root.private.as_fd(), old.directory)
                    .map_err(&failed)? =>
        {
            old.scheme
        }
        _ => Scheme::new(method, random().map_err(&failed)?),
    };
    write(&root, scheme, measured, Mode::Replace).map_err(failed)?;
    Ok(Adoption { changed: true, method: scheme.newest_method() })
}

/// Takes the birth time out of the identities of future files, if the file system does not need it.
/// Existing files keep their identities, so the servers may be running and may have dirty data.
///
/// # Errors
/// [`SetupError`].
pub fn drop_birth_time(path: &Path) -> Result<Adoption, SetupError> {
    drop_birth_time_after(path, CHANGE_DELAY_NS)
}

pub(super) fn drop_birth_time_after(path: &Path, delay_ns: i64) -> Result<Adoption, SetupError> {
    probe::require_root()?;
    // Two commands must not record different times.
    let _lock = OwnershipFiles::new(path).lock_marker()?;
    let (root, _) = open_formatted(path, 0)?;
    let failed = write_failed(path);
    let old = root.identity.verdict.scheme().map_err(&failed)?;
    let (method, measured) = probe::examine(path, root.private.as_fd(), None)?;
    if method == old.newest_method() || method != old.method.without_birth() {
        return Ok(Adoption { changed: false, method: old.newest_method() });
    }
    let births_end_ns = probe::birth_clock_ns(root.private.as_fd()).map_err(&failed)? + delay_ns;
    write(&root, Scheme { births_end_ns, ..old }, measured, Mode::Replace).map_err(failed)?;
    Ok(Adoption { changed: true, method })
}

/// Gives a new cluster its identity file, unless the directory has a valid one. The private
/// directory must exist. Call this before the first [`PosixBfs::open`], which would otherwise take
/// the cluster for one that was formatted without an identity file.
///
/// [`PosixBfs::open`]: crate::posix::PosixBfs::open
///
/// # Errors
/// [`SetupError`].
pub fn create_identity(path: &Path) -> Result<(), SetupError> {
    let failed = write_failed(path);
    let root = Root::open(path, 0).map_err(&failed)?;
    if let Verdict::Valid(_) = RootIdentity::of(&root).map_err(&failed)?.verdict {
        return Ok(());
    }
    let (method, measured) = probe::examine(path, root.private.as_fd(), None)?;
    write(&root, Scheme::new(method, 0), measured, Mode::Replace).map_err(failed)
}

/// Undoes [`create_identity`] as far as possible, after a failed format.
pub fn remove_identity(path: &Path) {
    for name in [record::REQUIRED_NAME, record::NAME] {
        let _ = std::fs::remove_file(path.join(PRIVATE_DIRECTORY).join(name));
    }
}

/// Gives a cluster without an identity file one that preserves its handles. If those
/// handles cannot be trusted on this mount, the verdict stays [`Verdict::Absent`] until [`adopt`].
pub(in crate::posix) fn upgrade(path: &Path, root: &mut Root) -> Result<(), SetupError> {
    if root.identity.verdict != Verdict::Absent || root.identity.mount.is_fuse() {
        return Ok(());
    }
    let failed = write_failed(path);
    let scheme = Scheme::new(Method::Legacy, 0);
    match reference(scheme, root.private.as_fd(), Tagging::ReadOnly) {
        // No cluster without an identity file ran on such a file system, so this is a copy.
        Err(BfsError::Errno(libc::EOPNOTSUPP | libc::EOVERFLOW)) => return Ok(()),
        found => found.map_err(&failed)?,
    };
    let measured = probe::measure(path, root.private.as_fd())?;
    let is_restored = is_marker_restored(root).map_err(&failed)?;
    write(root, scheme, measured, Mode::Upgrade { is_restored }).map_err(&failed)?;
    root.identity = RootIdentity::of(root).map_err(failed)?;
    Ok(())
}

/// Without an identity file, the marker is the only evidence of a restore: an
/// archiver gives the new file an mtime from before its birth.
fn is_marker_restored(root: &Root) -> Result<bool, BfsError> {
    let status = sys::status(root.open_private(marker::NAME, libc::O_PATH)?.as_fd(), c"")?;
    let limit_ns = status.attributes.mtime_ns.saturating_add(CLOCK_SKEW_NS_MAX);
    Ok(status.birth_ns.is_some_and(|birth_ns| birth_ns > limit_ns))
}

/// Rewrites the identity file with another method.
#[cfg(test)]
pub(in crate::posix) fn force_method(path: &Path, method: Method) {
    let (root, _) = open_formatted(path, 0).expect("formatted");
    let Verdict::Valid(record) = root.identity.verdict else { panic!("no identity file") };
    write(&root, Scheme::new(method, 0), record.measured, Mode::Replace).expect("write");
}

fn write_failed(path: &Path) -> impl Fn(BfsError) -> SetupError {
    move |error| SetupError::Os {
        doing: format!("write {}/.burstbay/{}", display_path(path), record::NAME),
        error,
    }
}

/// How the identity file is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Replace,
    /// An existing file stays: several nodes may upgrade at once, and the first one wins. If
    /// `is_restored`, the record does not match its own file, so that it needs adoption.
    Upgrade {
        is_restored: bool,
    },
}

/// Writes the identity file atomically and durably.
fn write(root: &Root, scheme: Scheme, measured: Measured, mode: Mode) -> Result<(), BfsError> {
    let (private, draft) = (&root.private, format!("{}.{:016x}", record::NAME, random()?));
    let written = write_draft(root, &draft, scheme, measured, mode).and_then(|()| {
        let installed = match mode {
            Mode::Replace => renameat(private, &draft, private, record::NAME),
            // NFS lacks `RENAME_NOREPLACE`.
            Mode::Upgrade { .. } => {
                linkat(private, &draft, private, record::NAME, AtFlags::empty())
            }
        };
        match installed {
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    });
    // After a rename, the draft's name no longer exists.
    let _ = unlinkat(private, &draft, AtFlags::empty());
    written?;
    let directory = sys::open_without_links(private.as_fd(), c".", libc::O_RDONLY, 0)?;
    fsync(&directory)?;
    // On Lustre, only the fsync of a new file commits the directory operations before it.
    let flushed = root.open_private(&draft, libc::O_WRONLY | libc::O_CREAT).map(fsync);
    let _ = unlinkat(private, &draft, AtFlags::empty());
    flushed??;
    fsync(root.open_private(record::REQUIRED_NAME, libc::O_WRONLY | libc::O_CREAT)?)?;
    Ok(fsync(&directory)?)
}

fn write_draft(
    root: &Root,
    name: &str,
    scheme: Scheme,
    measured: Measured,
    mode: Mode,
) -> Result<(), BfsError> {
    let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL;
    let mut file = File::from(root.open_private(name, flags)?);
    let mut record = Record {
        scheme,
        file: reference(scheme, file.as_fd(), Tagging::Assign)?,
        directory: reference(scheme, root.private.as_fd(), Tagging::Assign)?,
        measured,
    };
    if mode == (Mode::Upgrade { is_restored: true }) {
        record.file.handle_hash = !record.file.handle_hash;
    }
    let written = file.write_all(&record.encode()).and_then(|()| file.sync_all());
    written.map_err(|error| io_error(&error))
}
