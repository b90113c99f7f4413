//! Tests that a file system behaves as Burstbay needs, and measures its limits.
//!
//! The probe works in a temporary directory, which it removes. It runs on one node, so it cannot
//! show that nodes agree: the identity file and the lock test between servers do that.

mod features;
mod gpfs;
mod identity;
mod limits;
mod scratch;

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{Gid, Uid, fchown, fsync};
use rustix::io::Errno;

pub use self::features::{AclKind, Features};
use self::scratch::Scratch;
use super::credentials::ServerCredentials;
use super::identity::method::Method;
use super::identity::record::Measured;
use super::identity::verify::{RootIdentity, Verdict, properties};
use super::mount::Mount;
use super::root::{Root, SetupError, display_path, io_error};
use super::single_user::is_single_user;
use super::sys;
use crate::{BfsError, BfsProperties};

/// The warning for a cluster on Lustre whose file identities include the birth time.
pub(super) const UNSTABLE_BIRTHS: &str = "file identities include the birth time, which an MDT \
    failover can change; this slows creates and can strand data; upgrade all servers, then run \
    `bbd adopt --drop-birth-time` on one";

/// Why a file system cannot back a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Root has no privileges on the file system.
    #[error(
        "root is squashed, so the servers could not write back users' files; exempt the servers \
         (NFS: export with no_root_squash; Lustre: nosquash_nids, or admin=1 in their nodemap; \
         GlusterFS: server.root-squash off)"
    )]
    RootSquash,
    /// A FUSE mount admits only the user who mounted it.
    #[error("only root can access this FUSE mount; mount it with the option allow_other")]
    OtherUsersExcluded,
    /// File locks fail or do not exclude each other.
    #[error(
        "file locks do not work, so a failed server could not be fenced; enable them (Lustre: \
         mount option flock; NFS 3: run rpc.statd)"
    )]
    NoLocks,
    /// A file's inode number depends on its name or on the mount.
    #[error(
        "files have neither stable handles nor stable inode numbers; enable stable inode numbers \
         (FUSE: mount option use_ino; SMB: mount option serverino)"
    )]
    UnstableInodes,
    /// A new file can have the identity of a deleted one.
    #[error(
        "a new file could not be distinguished from a deleted one with the same inode number; \
         enable extended attributes, stable handles or 64-bit inode numbers (NFS: export with \
         no_subtree_check; BeeGFS: sysInodeIDStyle=md4hash64; GlusterFS: mount without \
         enable-ino32)"
    )]
    ReusedInodes,
    /// A stat does not show the mtime of another node's write.
    #[error(
        "modification times reach other nodes late, so a direct change could go unnoticed; run \
         `mmchfs DEVICE -E yes`, and mount without nomtime"
    )]
    LateMtimes,
}

/// The results of [`probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Findings {
    /// The type in the mount table, such as "ext4".
    pub file_system: String,
    /// The recorded method of file identity. Without a valid record, the one that suits the file
    /// system.
    pub method: Method,
    /// What a server on this node would assume.
    pub properties: BfsProperties,
    /// The optional features of this node's mount.
    pub features: Features,
    /// Set if a server would refuse to serve because identities have changed. Includes the remedy.
    pub replaced: Option<String>,
    /// Conditions that may need an administrator, each with its remedy.
    pub notes: Vec<String>,
}

/// Probes the directory `path`, which need not be formatted, and leaves nothing in it.
///
/// # Errors
/// [`SetupError::Unsuitable`] if the file system cannot be used, or another [`SetupError`] if the
/// probe cannot run.
pub fn probe(path: &Path) -> Result<Findings, SetupError> {
    require_root()?;
    super::check_not_covered(path)?;
    let cannot_open = |error| SetupError::Open { path: display_path(path), error };
    let top = std::fs::File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path);
    let top = top.map_err(|error| cannot_open(io_error(&error)))?;
    let mount = Mount::of(top.as_fd()).map_err(cannot_open)?;
    let root = match Root::open(path, 0) {
        Err(BfsError::Errno(libc::ENOENT)) => None,
        opened => Some(opened.map_err(cannot_open)?),
    };
    let identity = match root.as_ref().map(RootIdentity::of) {
        Some(Err(BfsError::Errno(libc::EACCES))) if !is_single_user() => {
            return Err(refuse(path, Refusal::RootSquash));
        }
        Some(identity) => Some(identity.map_err(cannot_open)?),
        None => None,
    };
    let verdict = identity.as_ref().map(|identity| identity.verdict);
    let recorded = match verdict {
        Some(Verdict::Valid(record)) => Some(record.scheme.newest_method()),
        _ => None,
    };
    let parent = root.as_ref().map_or(top.as_fd(), |root| root.private.as_fd());
    let (method, measured) = examine(path, parent, recorded)?;
    // The first start creates a missing identity file.
    let verdict = verdict.filter(|verdict| *verdict != Verdict::Absent || mount.is_fuse());
    let features = Scratch::create(parent).and_then(|scratch| Features::observe(&scratch));
    let mut notes = notes(&mount);
    if identity.is_some_and(|identity| identity.has_unstable_births()) {
        notes.push(UNSTABLE_BIRTHS.to_owned());
    }
    match gpfs::has_exact_mtimes(&mount) {
        Some(true) => {}
        Some(false) => return Err(refuse(path, Refusal::LateMtimes)),
        None => notes.push("cannot run `mmlsfs DEVICE -E`; check that it shows yes".to_owned()),
    }
    Ok(Findings {
        method,
        features: features.map_err(probe_failed(path))?,
        properties: properties(top.as_fd(), measured, &mount),
        replaced: match verdict.map(|verdict| verdict.scheme()) {
            Some(Err(BfsError::Replaced(why))) => Some(why),
            _ => None,
        },
        notes,
        file_system: mount.kind,
    })
}

/// Refuses a file system before `bbd format` changes anything. A server that `joins` a cluster must
/// also see the files with their recorded identities.
///
/// # Errors
/// As for [`probe`], and [`SetupError::Replaced`].
pub fn check_before_format(path: &Path, joins: bool) -> Result<(), SetupError> {
    let findings = probe(path)?;
    for note in &findings.notes {
        tracing::warn!("backing file system: {note}");
    }
    match findings.replaced {
        Some(why) if joins => Err(SetupError::Replaced { path: display_path(path), why }),
        _ => Ok(()),
    }
}

fn notes(mount: &Mount) -> Vec<String> {
    let locks = mount
        .local_lock_remedy()
        .map(|remedy| format!("file locks are local to this node; with several servers, {remedy}"));
    let caches = mount.is_fuse().then(|| {
        "FUSE may cache names and attributes; with several servers, mount with entry and attribute \
         timeouts of 0"
            .to_owned()
    });
    locks.into_iter().chain(caches).collect()
}

/// Returns the server's credentials if it can act for all the users that it serves.
pub(super) fn require_root() -> Result<ServerCredentials, SetupError> {
    let own = ServerCredentials::of_this_thread()
        .map_err(|error| SetupError::Os { doing: "read the server's credentials".into(), error })?;
    if !own.can_impersonate() && !is_single_user() {
        let missing = "the effective user is not root, or SECBIT_NO_SETUID_FIXUP is set";
        return Err(SetupError::Privileges { missing: missing.into() });
    }
    Ok(own)
}

/// Runs every test beneath `parent`. Chooses a method of file identity unless one is `recorded`.
pub(super) fn examine(
    path: &Path,
    parent: BorrowedFd<'_>,
    recorded: Option<Method>,
) -> Result<(Method, Measured), SetupError> {
    let failed = probe_failed(path);
    let mount = Mount::of(parent).map_err(&failed)?;
    let needs_root = !is_single_user();
    if needs_root && mount.excludes_other_users() {
        return Err(refuse(path, Refusal::OtherUsersExcluded));
    }
    let scratch = match Scratch::create(parent) {
        Err(BfsError::Errno(libc::EACCES)) if needs_root => {
            return Err(refuse(path, Refusal::RootSquash));
        }
        created => created.map_err(&failed)?,
    };
    if needs_root && is_root_squashed(&scratch).map_err(&failed)? {
        return Err(refuse(path, Refusal::RootSquash));
    }
    if !locks_work(&scratch).map_err(&failed)? {
        return Err(refuse(path, Refusal::NoLocks));
    }
    fsync(scratch.fd()).map_err(|errno| failed(errno.into()))?;
    let method = match recorded {
        Some(method) => method,
        None => {
            let observed = identity::observe(&scratch, &mount).map_err(&failed)?;
            if observed.lacks_privilege {
                let missing = "open_by_handle_at is not permitted".into();
                return Err(SetupError::Privileges { missing });
            }
            observed.choose().map_err(|refusal| refuse(path, refusal))?
        }
    };
    Ok((method, limits::measure(&scratch, &mount).map_err(failed)?))
}

/// Measures the limits beneath `parent`, and refuses nothing.
pub(super) fn measure(path: &Path, parent: BorrowedFd<'_>) -> Result<Measured, SetupError> {
    Mount::of(parent)
        .and_then(|mount| limits::measure(&Scratch::create(parent)?, &mount))
        .map_err(probe_failed(path))
}

/// The birth time that a file gets now, from the clock of the file system's server.
pub(super) fn birth_clock_ns(parent: BorrowedFd<'_>) -> Result<i64, BfsError> {
    let scratch = Scratch::create(parent)?;
    sys::status(scratch.fd(), c"")?.birth_ns.ok_or(BfsError::Errno(libc::EOPNOTSUPP))
}

fn refuse(path: &Path, refusal: Refusal) -> SetupError {
    SetupError::Unsuitable { path: display_path(path), refusal }
}

fn probe_failed(path: &Path) -> impl Fn(BfsError) -> SetupError {
    move |error| SetupError::Os { doing: format!("probe {}", display_path(path)), error }
}

/// Root is squashed if its files get another owner, or if it cannot give a file away.
fn is_root_squashed(scratch: &Scratch<'_>) -> Result<bool, BfsError> {
    let file = match scratch.create_file(c"owner") {
        Err(BfsError::Errno(libc::EACCES)) => return Ok(true),
        created => created?,
    };
    if sys::cached_status(file.as_fd(), c"")?.attributes.uid != 0 {
        return Ok(true);
    }
    // Any other error, such as an id that is not mapped, says nothing about root.
    let given = fchown(&file, Some(Uid::from_raw(1)), Some(Gid::from_raw(1)));
    Ok(matches!(given, Err(Errno::PERM | Errno::ACCESS)))
}

/// True if a lock can be taken, and excludes a second one on this node.
fn locks_work(scratch: &Scratch<'_>) -> Result<bool, BfsError> {
    let first = scratch.create_file(c"lock")?;
    let second = scratch.open(c"lock", libc::O_RDWR)?;
    match sys::try_lock(first.as_fd()) {
        Ok(taken) => Ok(taken && !sys::try_lock(second.as_fd())?),
        Err(BfsError::Errno(libc::ENOSYS | libc::ENOLCK | libc::EOPNOTSUPP | libc::EINVAL)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}
