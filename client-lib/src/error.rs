//! Errors as applications see them.

use bb_pgio::{ReadError, WriteError};
use bb_proto::{Code, Failure};

/// The error of a client call. [`Error::errno`] converts it to an errno.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// An errno from the backing file system, or from an equivalent check.
    #[error("{}", describe_errno(*errno, detail))]
    Errno {
        /// The errno.
        errno: i32,
        /// A human-readable description.
        detail: String,
    },
    /// A server rejected the request, and a retry would not help.
    #[error("the server rejected the request: {0}")]
    Refused(Failure),
    /// No reply within the command timeout.
    #[error(
        "no reply from the cluster within {seconds} s; check that the servers are running and \
         reachable"
    )]
    TimedOut {
        /// The command timeout.
        seconds: u64,
    },
    /// Too few of a parity group's devices were reachable until the command timeout expired. The
    /// data is not lost.
    #[error(
        "too few devices are reachable; check `bbadm cluster status` and this host's connection \
         to the servers' rails, and retry"
    )]
    TooFewDevices,
    /// The protocol version or the cluster does not match, or authentication failed.
    #[error("cannot establish a connection to the cluster: {0}")]
    Rejected(String),
    /// The buffer stayed full until the command timeout expired.
    #[error("no space left in the buffer")]
    NoSpace,
    /// A parity group has lost more blocks than its parity can reconstruct.
    #[error("data lost: {0}")]
    Lost(String),
    /// A server sent an invalid reply.
    #[error("invalid reply from the server: {0}")]
    Protocol(String),
}

/// Starts the detail of an `ENOTCONN` that concerns the connection to a server. A network file
/// system behind a server can return the same errno.
const NOT_CONNECTED: &str = "not connected: ";

fn describe_errno(errno: i32, detail: &str) -> String {
    if errno == libc::ENOTCONN && detail.starts_with(NOT_CONNECTED) {
        return detail.to_owned();
    }
    let system = std::io::Error::from_raw_os_error(errno);
    if detail.is_empty() { system.to_string() } else { format!("{system}: {detail}") }
}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn errno_of(errno: i32, detail: impl Into<String>) -> Self {
        Self::Errno { errno, detail: detail.into() }
    }

    /// The error for a request that found no connection. `cause` is why connecting failed.
    pub(crate) fn not_connected(cause: Option<&str>) -> Self {
        let cause = cause.unwrap_or("the connection was lost");
        Self::errno_of(libc::ENOTCONN, format!("{NOT_CONNECTED}{cause}"))
    }

    /// If there was no connection to a server: the cause, such as "Connection refused". The errno
    /// is `ENOTCONN` whatever the cause.
    pub fn connection_failure(&self) -> Option<&str> {
        match self {
            Self::Errno { errno: libc::ENOTCONN, detail } => detail.strip_prefix(NOT_CONNECTED),
            _ => None,
        }
    }

    /// The corresponding errno.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Errno { errno, .. } => *errno,
            Self::Refused(failure) => match failure.kind() {
                Code::NoSpace => libc::ENOSPC,
                Code::Denied => libc::EACCES,
                Code::NoSession if failure.is_revoked() => libc::EACCES,
                Code::Invalid => libc::EINVAL,
                Code::Unsupported => libc::EOPNOTSUPP,
                Code::Cancelled => libc::ECANCELED,
                Code::StaleFile | Code::Stale => libc::ESTALE,
                // The server stayed busy until the timeout expired.
                Code::Busy => libc::ETIMEDOUT,
                _ => libc::EIO,
            },
            Self::TimedOut { .. } | Self::TooFewDevices => libc::ETIMEDOUT,
            Self::Rejected(_) => libc::EACCES,
            Self::NoSpace => libc::ENOSPC,
            Self::Lost(_) | Self::Protocol(_) => libc::EIO,
        }
    }

    /// True if a server rejected the request with this code.
    pub fn is(&self, code: Code) -> bool {
        matches!(self, Self::Refused(failure) if failure.kind() == code)
    }

    /// See [`Failure::revoked`].
    pub(crate) const fn is_revoked(&self) -> bool {
        matches!(self, Self::Refused(failure) if failure.is_revoked())
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure.kind() {
            Code::Errno => Self::Errno { errno: failure.errno, detail: failure.detail },
            Code::NoSpace => Self::NoSpace,
            _ => Self::Refused(failure),
        }
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::NoSpace { .. } => Self::NoSpace,
            WriteError::Refused(failure) => failure.into(),
            WriteError::Unreachable => Self::TooFewDevices,
            WriteError::Erasure(error) => Self::Protocol(error.to_string()),
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Refused(failure) => failure.into(),
            ReadError::Unreachable => Self::TooFewDevices,
            other => Self::Lost(other.to_string()),
        }
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        Self::from_raw_os_error(error.errno())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_connection_names_its_cause_and_keeps_its_errno() {
        let error = Error::not_connected(Some("Connection refused"));
        assert_eq!(error.errno(), libc::ENOTCONN);
        assert_eq!(error.to_string(), "not connected: Connection refused");
        let from_bfs = Error::from(Failure::errno(libc::ENOTCONN, "stat failed"));
        assert_eq!(from_bfs.connection_failure(), None);
        assert!(from_bfs.to_string().contains("Transport endpoint"), "{from_bfs}");
    }

    #[test]
    fn unreachable_devices_are_not_reported_as_data_loss() {
        let read = Error::from(ReadError::Unreachable);
        let write = Error::from(WriteError::Unreachable);
        assert_eq!((read.errno(), write.errno()), (libc::ETIMEDOUT, libc::ETIMEDOUT));
        assert!(!read.to_string().contains("lost"), "{read}");
        assert!(write.to_string().contains("connection to the servers' rails"), "{write}");
        let later = Error::from(Failure::new(Code::Busy, "too few devices are reachable"));
        assert_eq!(later.errno(), libc::ETIMEDOUT);
        let lost = Error::from(ReadError::Lost { missing: 2, parity: 1 });
        assert_eq!(lost.errno(), libc::EIO);
    }
}
