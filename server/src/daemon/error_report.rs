//! An error as `--json` prints it.

use bb_bfs::BfsError;
use bb_bfs::posix::SetupError;
use bb_nvme::OpenError;
use bb_runtime::errno_name;
use bb_runtime::uring::UringError;
use bb_transport::auth::KeyError;
use serde::Serialize;

use super::{DaemonError, FormatError};
use crate::node::StartError;

/// The value of the key `error`. `bbctl` and `bbadm` print the same keys, and `kind`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ErrorReport {
    /// The message, which may have several lines.
    pub message: String,
    /// The name of the errno, such as `ENOENT`, if the error has one.
    pub errno: Option<&'static str>,
    /// The file, directory or device that the error is about.
    pub path: Option<String>,
}

impl From<&DaemonError> for ErrorReport {
    fn from(error: &DaemonError) -> Self {
        let (errno, path) = cause(error);
        Self { message: error.to_string(), errno: errno.and_then(errno_name), path }
    }
}

/// An errno and a path.
type Cause = (Option<i32>, Option<String>);

pub(super) fn cause(error: &DaemonError) -> Cause {
    use DaemonError as E;
    match error {
        E::Config(errors) => (errors.errno, Some(errors.path.display().to_string())),
        E::Unsupported { device: path, .. }
        | E::NotBlank { path, .. }
        | E::LogMisplaced { configured: path, .. }
        | E::Key(KeyError::Exposed { path, .. } | KeyError::Length { path, .. }) => {
            (None, Some(path.clone()))
        }
        E::Unreadable { device, .. } => (Some(libc::EIO), Some(device.clone())),
        E::Create { path, error } | E::Key(KeyError::Io { path, error }) => {
            let is_full = error.kind() == std::io::ErrorKind::StorageFull;
            let is_absent = error.kind() == std::io::ErrorKind::NotFound;
            let implied = is_full.then_some(libc::ENOSPC).or(is_absent.then_some(libc::ENOENT));
            (error.raw_os_error().or(implied), Some(path.clone()))
        }
        E::Key(KeyError::Missing { path })
        | E::NoKeyForDefaultMethod(KeyError::Missing { path }) => {
            (Some(libc::ENOENT), Some(path.clone()))
        }
        E::Kernel(error) => (error.error.raw_os_error(), None),
        E::Ring(UringError::Memory(error) | UringError::Io(error) | UringError::Epoll(error))
        | E::Os { error, .. } => (error.raw_os_error(), None),
        E::Listen { errno, .. } => (*errno, None),
        E::Open(error) | E::LogMissing(error) | E::LogInUse(error) => open_cause(error),
        E::Bfs(error) | E::Start(StartError::Setup(error)) => setup_cause(error),
        E::Start(StartError::Bfs(error)) => (bfs_errno(error), None),
        E::Format(FormatError::NotMounted { path } | FormatError::Overlap { path, .. }) => {
            (None, Some(path.display().to_string()))
        }
        _ => (None, None),
    }
}

fn open_cause(error: &OpenError) -> Cause {
    let (errno, path) = match error {
        OpenError::InUse { path } => (Some(libc::EBUSY), path.display().to_string()),
        OpenError::Io { path, source } => (source.raw_os_error(), path.display().to_string()),
        OpenError::Kind { path }
        | OpenError::TooSmall { path, .. }
        | OpenError::NotDirect { path, .. } => (None, path.display().to_string()),
        OpenError::Controller { controller: name, .. }
        | OpenError::Namespace { device: name, .. } => {
            (error.is_in_use().then_some(libc::EBUSY), name.clone())
        }
    };
    (errno, Some(path))
}

fn setup_cause(error: &SetupError) -> Cause {
    match error {
        SetupError::Open { path, error } => (bfs_errno(error), Some(path.clone())),
        SetupError::NoMarker { path }
        | SetupError::Marker { path, .. }
        | SetupError::AlreadyFormatted { path }
        | SetupError::Unsuitable { path, .. }
        | SetupError::Replaced { path, .. } => (None, Some(path.clone())),
        SetupError::Privileges { .. } => (Some(libc::EPERM), None),
        SetupError::Os { error, .. } => (bfs_errno(error), None),
    }
}

const fn bfs_errno(error: &BfsError) -> Option<i32> {
    match error {
        BfsError::Errno(errno) => Some(*errno),
        _ => None,
    }
}
