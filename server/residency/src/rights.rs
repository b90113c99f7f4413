//! The rights that residency operations require. See invariant 17 (client trust).
//!
//! | operation | requires |
//! |---|---|
//! | sync, prestage, purge of clean data, count of lost data | any open, because the file's contents stay the same |
//! | pin, unpin, purge of a pinned file | write access, or a read-only open by the owner or a user who may write |
//! | purge of dirty or lost data, either way of resolving a conflict | write access |

use bb_context::Shared;
use bb_context::authorize::check_capability;
use bb_partition::file::FileRecord;
use bb_proto::meta::Residency as Kind;
use bb_proto::{Capability, Code, Failure, Rights};
use bb_transport::Peer;

use super::file_jobs::{FileJob, Force};

/// Checks that `capability` permits an operation. Returns how the job may resolve a conflict.
pub(super) fn authorize(
    shared: &Shared,
    capability: &Capability,
    residency: Kind,
    force: Force,
    peer: &Peer,
) -> Result<Force, Failure> {
    let held = capability.rights;
    let write = [Rights::WRITE, Rights::DEFERRED_WRITE].into_iter().find(|w| held.allows(*w));
    let discards_data =
        matches!(residency, Kind::PurgeDirty | Kind::PurgeLost) || force != Force::Stop;
    let wanted = write.unwrap_or(if discards_data { Rights::WRITE } else { Rights::READ });
    check_capability(shared, capability, wanted, peer)?;
    if matches!(residency, Kind::Pin | Kind::Unpin) && !may_pin(held) {
        let why = "only the file's owner or a user with write permission may pin or unpin it";
        return Err(Failure::new(Code::Denied, why));
    }
    // Overwriting an out-of-band change is a write, which must first clear the setuid bit.
    let is_deferred = write == Some(Rights::DEFERRED_WRITE);
    Ok(if force == Force::Buffer && is_deferred { Force::Stop } else { force })
}

fn may_pin(held: Rights) -> bool {
    [Rights::WRITE, Rights::DEFERRED_WRITE, Rights::PIN].into_iter().any(|right| held.allows(right))
}

/// Checks that `job` may drop the file's clean data.
pub(super) fn check_pin(job: &FileJob, record: &FileRecord) -> Result<(), Failure> {
    if record.rare().pinned && !job.rights.is_none_or(may_pin) {
        let why = "the file is pinned; only its owner or a user with write permission may purge it";
        return Err(Failure::new(Code::Denied, why));
    }
    Ok(())
}
