//! Error replies.

use std::fmt;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $value:literal => $text:literal,)*) => {
        /// The reason why a request was rejected. Callers branch on it. The numbers are part of the
        /// protocol.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
        #[repr(u32)]
        pub enum Code { $($(#[$doc])* $name = $value,)* }

        impl Code {
            /// Converts a wire value. Values from a newer version become [`Code::Unknown`].
            pub const fn from_wire(value: u32) -> Self {
                match value { $($value => Self::$name,)* _ => Self::Unknown }
            }

            /// A short description for error messages.
            const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

codes! {
    /// A code from a newer version.
    Unknown = 0 => "unknown error from a newer version",
    /// A system call on the backing file system, or an equivalent check, failed with the given
    /// errno. Do not retry.
    Errno = 1 => "system call failed",
    /// The server cannot serve the request now (starting, out of buffers, log full, device busy).
    /// Retry later.
    Busy = 2 => "server busy",
    /// The addressed partition or device is not on this node, or has a different configuration or
    /// incarnation. Fetch the cluster map and retry.
    Fenced = 3 => "outdated cluster map",
    /// The device holds no such block of that parity group. Fetch the fragment map again.
    Stale = 4 => "block not found",
    /// The parity group's slot is at or below the horizon. Rewrite its data under a new id.
    BehindHorizon = 5 => "parity group id expired",
    /// The parity group's slot is ahead of the server's tick. Wait and retry.
    SlotAhead = 6 => "parity group id not yet valid",
    /// The commit carries a stale truncate epoch. Resend it with the epoch given in the reply.
    OldTruncateEpoch = 7 => "file was truncated concurrently",
    /// No space for data or metadata on this node. Place the parity group elsewhere, or fail with
    /// ENOSPC if no node has space.
    NoSpace = 8 => "no space",
    /// The session has expired, was lost or is [revoked](Failure::revoked). Open a new one and
    /// reopen the files.
    NoSession = 9 => "session expired",
    /// The capability does not permit the request.
    Denied = 10 => "permission denied",
    /// Payload or block contents do not match their checksum.
    Corrupt = 11 => "data corrupt",
    /// A device failed for this request.
    DeviceFailed = 12 => "device failed",
    /// The file has dirty data in the buffer and was also changed out of band on the backing file
    /// system.
    Conflict = 13 => "conflict",
    /// The message is malformed or violates the protocol. This indicates a bug in the sender.
    Invalid = 14 => "invalid request",
    /// The server does not support the request.
    Unsupported = 15 => "not supported",
    /// The operation was cancelled.
    Cancelled = 16 => "cancelled",
    /// The client cancelled the commit. The data must be written again.
    CommitCancelled = 17 => "commit cancelled",
    /// The region is not registered in the file record: register it and commit again.
    RegionUnknown = 18 => "region not registered",
    /// The backing file system is not mounted, or does not belong to this cluster.
    BfsUnavailable = 19 => "backing file system unavailable",
    /// The server has no record of the file, or dropped it after it was opened.
    StaleFile = 20 => "stale file handle",
    /// This node is not the Raft leader. The reply gives the leader's node id, or 0 if it is
    /// unknown.
    NotLeader = 21 => "not the Raft leader",
}

/// An error reply: the reason, and any value that the caller needs in order to retry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Failure {
    /// See [`Code`].
    #[prost(uint32, tag = "1")]
    pub code: u32,
    /// For [`Code::Errno`]: the system's error number.
    #[prost(int32, tag = "2")]
    pub errno: i32,
    /// For [`Code::BehindHorizon`] and [`Code::SlotAhead`]: the current tick; for
    /// [`Code::OldTruncateEpoch`]: the current epoch; for [`Code::NotLeader`]: the leader's node.
    #[prost(uint64, tag = "3")]
    pub value: u64,
    /// A human-readable description.
    #[prost(string, tag = "4")]
    pub detail: String,
}

impl Failure {
    /// The value that marks a [`Code::NoSession`] as [revoked](Self::revoked).
    const REVOKED: u64 = 1;

    /// Creates an error with a human-readable description.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self { code: code as u32, errno: 0, value: 0, detail: detail.into() }
    }

    /// A failed system call.
    pub fn errno(errno: i32, detail: impl Into<String>) -> Self {
        Self { code: Code::Errno as u32, errno, value: 0, detail: detail.into() }
    }

    /// The refusal of a session or capability that was not issued to the peer under the servers'
    /// present key and method. The session has not expired, so its locks have not lapsed.
    pub fn revoked(detail: impl Into<String>) -> Self {
        Self::new(Code::NoSession, detail).with_value(Self::REVOKED)
    }

    /// True for a failure from [`Self::revoked`].
    pub const fn is_revoked(&self) -> bool {
        matches!(self.kind(), Code::NoSession) && self.value == Self::REVOKED
    }

    /// The reply of a service or router that lacks the code for a kind.
    pub fn unhandled(kind: crate::Kind) -> Self {
        Self::new(Code::Unsupported, format!("the server has no handler for {kind:?}"))
    }

    /// Adds the tick or epoch that the caller needs.
    #[must_use]
    pub const fn with_value(mut self, value: u64) -> Self {
        self.value = value;
        self
    }

    /// The error code to branch on. Not named `code()`, to avoid a clash with the raw field.
    pub const fn kind(&self) -> Code {
        Code::from_wire(self.code)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.errno == 0 {
            let code = if self.is_revoked() { Code::Denied } else { self.kind() };
            f.write_str(code.text())?;
        } else {
            let errno = std::io::Error::from_raw_os_error(self.errno);
            match self.kind() {
                Code::Errno => write!(f, "{errno}")?,
                code => write!(f, "{} ({errno})", code.text())?,
            }
        }
        if !self.detail.is_empty() {
            write!(f, ": {}", self.detail)?;
        }
        Ok(())
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_displayed_without_rust_identifiers() {
        let failure = Failure::new(Code::BfsUnavailable, "/lustre is not mounted");
        assert_eq!(failure.to_string(), "backing file system unavailable: /lustre is not mounted");
        assert_eq!(Failure::errno(2, "a").to_string(), "No such file or directory (os error 2): a");
    }
}
