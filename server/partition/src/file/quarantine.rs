//! Decides whether a file may have lost its record with an abandoned partition. See decision 52.
//!
//! Nothing shows which files had a record there. Until the loss is accepted, every file of the
//! partition is therefore *quarantined*, unless its new record shows that it has been empty since.

use bb_cluster::{ClusterMap, PartitionEntry};
use bb_mutants::Mutant;
use bb_proto::{Failure, Fid, PartitionId};

use super::FileRecord;
use crate::PartitionState;

/// Whether the files that belong to `partition` are quarantined by default.
pub fn applies(map: &ClusterMap, partition: PartitionId) -> bool {
    map.partition(partition).is_some_and(PartitionEntry::is_abandoned)
        && !Mutant::TrustAbandoned.is_active()
}

/// Whether a file is quarantined. `state` is that of the file's partition.
pub fn covers(map: &ClusterMap, state: &PartitionState, fid: Fid) -> bool {
    applies(map, state.id()) && !state.files.get(fid).is_some_and(FileRecord::was_emptied)
}

/// Like [`covers`], as a result.
///
/// # Errors
/// [`refusal`].
pub fn check(map: &ClusterMap, state: &PartitionState, fid: Fid) -> Result<(), Failure> {
    if covers(map, state, fid) { Err(refusal()) } else { Ok(()) }
}

/// The error for a request about a quarantined file.
pub fn refusal() -> Failure {
    Failure::errno(
        libc::EIO,
        "the file may have lost unsynced data with an abandoned partition; replace or remove it, \
         or see `bbadm cluster lost`",
    )
}
