//! Compares the mounted file system with its identity file.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::CWD;
use rustix::process::{Resource, getrlimit};

use super::locator::Locator;
use super::method::{Scheme, Tagging};
use super::record::{self, Measured, Record, RecordError, Reference};
use crate::posix::mount::Mount;
use crate::posix::resolve::c_path;
use crate::posix::root::{Root, private_name};
use crate::posix::sys::{self, FileStatus};
use crate::posix::xattrs;
use crate::{BfsError, BfsProperties, PRIVATE_DIRECTORY};

/// Assumed while there is no valid identity file.
const UNMEASURED: Measured =
    Measured { timestamp_granularity_ns: 1_000_000_000, file_size_max: sys::OFFSET_MAX };

/// The result of the comparison.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::posix) enum Verdict {
    /// Files have the identities that they had when the record was written.
    Valid(Record),
    /// The record is intact, but it describes other files.
    Changed(Record),
    /// The identity file existed, and is now missing or corrupt.
    Lost,
    /// The directory was formatted by a release without identity files.
    #[default]
    Absent,
}

impl Verdict {
    /// Returns the scheme, or the error for every call that needs one.
    pub fn scheme(&self) -> Result<Scheme, BfsError> {
        let cause = match self {
            Self::Valid(record) => return Ok(record.scheme),
            Self::Changed(_) => {
                "the files do not have their recorded identities: they were restored or copied, or \
                 this mount numbers them differently"
            }
            Self::Lost => ".burstbay/identity is missing or corrupt, so files cannot be identified",
            Self::Absent => {
                "an earlier release identified the files by handles that are not stable on this \
                 mount"
            }
        };
        Err(BfsError::Replaced(format!(
            "{cause}; mount the original file system, or save dirty data with `bbadm data recover` \
             and then run `bbd adopt` on one server"
        )))
    }
}

/// Changes whenever a file is replaced: its inode number, ctime and link count. No program can
/// restore a ctime.
pub(in crate::posix) type Version = (u64, i64, u32);

pub(in crate::posix) const fn version(status: &FileStatus) -> Version {
    (status.attributes.inode, status.attributes.ctime_ns, status.attributes.links)
}

/// The identity file that gave a verdict.
struct Examined {
    /// Opened with `O_PATH`, which a file system's servers do not see.
    fd: OwnedFd,
    version: Version,
}

/// What is known about the files beneath one root. A new verdict needs a new root.
#[derive(Default)]
pub(in crate::posix) struct RootIdentity {
    pub verdict: Verdict,
    pub mount: Mount,
    pub properties: BfsProperties,
    pub locator: Locator,
    examined: Mutex<Option<Arc<Examined>>>,
}

impl RootIdentity {
    /// Examines the file system of `root`.
    pub fn of(root: &Root) -> Result<Self, BfsError> {
        let mount = Mount::of(root.fd.as_fd())?;
        let (verdict, examined) = compare(root, &mount)?;
        let measured = match verdict {
            Verdict::Valid(record) | Verdict::Changed(record) => record.measured,
            Verdict::Lost | Verdict::Absent => UNMEASURED,
        };
        let properties = properties(root.fd.as_fd(), measured, &mount);
        let examined = Mutex::new(examined);
        Ok(Self { verdict, mount, properties, locator: Locator::default(), examined })
    }

    /// True if a failover of a metadata server can change the identity of a new file. Lustre then
    /// replays the uncommitted creates, with new birth times.
    pub fn has_unstable_births(&self) -> bool {
        let Verdict::Valid(record) = self.verdict else { return false };
        self.mount.is_lustre()
            && record.scheme.newest_method() != record.scheme.method.without_birth()
    }

    /// True if the examined identity file is unchanged and has not lost its name. This costs the file
    /// system one request, so it can follow every open.
    pub fn is_untouched(&self) -> bool {
        self.examined().is_some_and(|examined| {
            let status = sys::status(examined.fd.as_fd(), c"");
            status.is_ok_and(|status| version(&status) == examined.version)
        })
    }

    /// Like [`Self::is_untouched`], but looks the name up.
    pub fn is_current(&self, root: &Root) -> bool {
        let status =
            private_name(record::NAME).and_then(|name| sys::status(root.private.as_fd(), &name));
        status.is_ok_and(|status| self.was_examined(&status))
    }

    /// Like [`Self::is_current`], and the same call shows that `mount_point` leads to that file.
    /// No other file system can get the device number while `root` is open.
    pub fn is_current_at(&self, root: &Root, mount_point: &Path) -> bool {
        let path = mount_point.join(PRIVATE_DIRECTORY).join(record::NAME);
        let status = c_path(path.as_os_str().as_bytes()).and_then(|path| sys::status(CWD, &path));
        status.is_ok_and(|status| status.dev == root.dev && self.was_examined(&status))
    }

    fn examined(&self) -> Option<Arc<Examined>> {
        self.examined.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn was_examined(&self, status: &FileStatus) -> bool {
        self.examined().is_some_and(|examined| examined.version == version(status))
    }

    /// Repeats the comparison, and returns true if the verdict is the same.
    pub fn still_holds(&self, root: &Root) -> Result<bool, BfsError> {
        let (verdict, examined) = compare(root, &self.mount)?;
        if verdict == self.verdict {
            *self.examined.lock().unwrap_or_else(PoisonError::into_inner) = examined;
        }
        Ok(verdict == self.verdict)
    }
}

/// Combines the limits of the file system with those of this mount and this process.
pub(in crate::posix) fn properties(
    root: BorrowedFd<'_>,
    measured: Measured,
    mount: &Mount,
) -> BfsProperties {
    let own_limit = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    BfsProperties {
        timestamp_granularity_ns: measured.timestamp_granularity_ns.cast_signed(),
        file_size_max: measured.file_size_max.min(own_limit),
        fsyncs_directories: mount.fsyncs_directories(),
        locks_are_shared: mount.local_lock_remedy().is_none(),
        has_user_xattrs: xattrs::is_supported(root, "user.burstbay.probe"),
        has_trusted_xattrs: xattrs::is_supported(root, "trusted.burstbay.probe"),
        has_layouts: mount.is_lustre(),
    }
}

/// An I/O error is returned as such, and never becomes a verdict.
fn compare(root: &Root, mount: &Mount) -> Result<(Verdict, Option<Arc<Examined>>), BfsError> {
    // Look for this file first. Another node may be creating both, and creates this one last.
    let required = private_name(record::REQUIRED_NAME)?;
    let is_required = match sys::cached_status(root.private.as_fd(), &required) {
        Err(BfsError::Errno(libc::ENOENT)) => false,
        found => found.map(|_| true)?,
    };
    let fd = match root.open_private(record::NAME, libc::O_RDONLY) {
        Err(BfsError::Errno(libc::ENOENT)) if is_required => return Ok((Verdict::Lost, None)),
        Err(BfsError::Errno(libc::ENOENT)) => return Ok((Verdict::Absent, None)),
        opened => opened?,
    };
    let version = version(&sys::status(fd.as_fd(), c"")?);
    // If the file has been replaced since, this one has another version, and never counts as untouched.
    let held = root.open_private(record::NAME, libc::O_PATH)?;
    let examined = Some(Arc::new(Examined { fd: held, version }));
    let mut bytes = [0; 4096];
    let len = sys::read_all(fd.as_fd(), 0, &mut bytes)?;
    let record = match Record::decode(&bytes[..len]) {
        Ok(record) => record,
        Err(RecordError::Corrupt) => return Ok((Verdict::Lost, examined)),
        Err(newer) => return Err(BfsError::Unavailable(newer.to_string())),
    };
    let is_valid = is_same_file(record.scheme, mount, fd.as_fd(), record.file)?
        && is_same_file(record.scheme, mount, root.private.as_fd(), record.directory)?;
    Ok((if is_valid { Verdict::Valid(record) } else { Verdict::Changed(record) }, examined))
}

/// True if the open file `fd` has the recorded identity.
pub(super) fn is_same_file(
    scheme: Scheme,
    mount: &Mount,
    fd: BorrowedFd<'_>,
    recorded: Reference,
) -> Result<bool, BfsError> {
    if scheme.method.uses_kernel_handles() && mount.is_fuse() {
        return Ok(false);
    }
    match reference(scheme, fd, Tagging::ReadOnly) {
        Ok(found) => Ok(found.matches(recorded)),
        // The files were copied to a file system on which the method does not work.
        Err(BfsError::Errno(libc::EOPNOTSUPP | libc::EOVERFLOW)) => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) fn reference(
    scheme: Scheme,
    fd: BorrowedFd<'_>,
    tagging: Tagging,
) -> Result<Reference, BfsError> {
    let status = sys::cached_status(fd, c"")?;
    let own = scheme.identify(fd, c"", Some(&status), tagging)?;
    let bytes =
        [&own.handle_type.to_le_bytes()[..], &own.handle, &own.birth_ns.to_le_bytes()].concat();
    Ok(Reference {
        handle_hash: xxhash_rust::xxh3::xxh3_64(&bytes).into(),
        birth_ns: status.birth_ns.unwrap_or(0).into(),
    })
}
