//! Converts BFS, region and parity group errors to protocol failures.

use bb_pgio::{ReadError, WriteError};
use bb_proto::{Code, Failure};

use crate::bfs::{Bfs, BfsError, confirmed};
use crate::partition::region::mutation::RegionRefusal;

/// Converts the result of the BFS call `what`. An errno is trusted only if the file system is still
/// the BFS. See invariant 11 (BFS identity).
pub(super) async fn confirm<T>(
    bfs: &dyn Bfs,
    result: Result<T, BfsError>,
    what: &str,
) -> Result<T, Failure> {
    confirmed(bfs, result).await.map_err(|error| of_bfs(&error, what))
}

/// Converts the error of the BFS call `what`.
pub(super) fn of_bfs(error: &BfsError, what: &str) -> Failure {
    match error {
        BfsError::Errno(libc::ESTALE) => {
            Failure::new(Code::StaleFile, format!("{what}: the file is gone"))
        }
        BfsError::Errno(libc::ENOSPC) => {
            Failure::errno(libc::ENOSPC, format!("{what}: the backing file system is full"))
        }
        BfsError::Errno(errno) => {
            Failure::errno(*errno, format!("{what}: the backing file system's answer"))
        }
        BfsError::Unavailable(why) => Failure::new(Code::BfsUnavailable, why.clone()),
    }
}

/// Converts a region's rejection.
pub(super) fn of_region(refusal: RegionRefusal) -> Failure {
    match refusal {
        RegionRefusal::NotOpen => Failure::new(Code::RegionUnknown, "the region is not open"),
        RegionRefusal::Dropped => Failure::new(Code::StaleFile, "the file was dropped"),
        RegionRefusal::Truncating => Failure::new(Code::Busy, "a truncate is under way"),
        RegionRefusal::Overlap => Failure::new(Code::Busy, "another operation is under way here"),
        RegionRefusal::PredecessorUnproven => Failure::new(
            Code::Busy,
            "a former server process may still be writing here: it is not proven gone",
        ),
        RegionRefusal::Epoch(epoch) => {
            Failure::new(Code::OldTruncateEpoch, "the file was truncated").with_value(epoch.0)
        }
        RegionRefusal::UnknownOperation => {
            Failure::new(Code::StaleFile, "the file was dropped meanwhile")
        }
        RegionRefusal::Invalid(why) => Failure::new(Code::Invalid, why),
    }
}

/// Converts a parity group read error.
pub(super) fn of_read(error: &ReadError) -> Failure {
    let code = match error {
        ReadError::Stale | ReadError::Unreachable => Code::Busy,
        ReadError::Refused(failure) => return failure.clone(),
        ReadError::Lost { .. } | ReadError::Descriptor(_) => Code::Corrupt,
    };
    Failure::new(code, error.to_string())
}

/// Converts a parity group write error.
pub(super) fn of_write(error: &WriteError) -> Failure {
    let code = match &error {
        WriteError::NoSpace { .. } => Code::NoSpace,
        WriteError::Unreachable => Code::Busy,
        WriteError::Refused(failure) => return failure.clone(),
        WriteError::Erasure(_) => Code::Invalid,
    };
    Failure::new(code, error.to_string())
}
