//! Opens and stats of [quarantined](bb_partition::file::quarantine) files.

use std::time::Duration;

use bb_partition::Partition;
use bb_partition::file::{FileRecord, quarantine};
use bb_proto::meta::{BfsStamp, FileState};
use bb_proto::{Failure, Fid, RegionIndex};

use super::Records;

/// The least size that a quarantined file reports. An unsynced file is usually empty on the BFS, and
/// tar, rsync and the kernel would copy an empty file without a read that could fail.
pub(crate) const SIZE_MIN: u64 = 1;
/// An empty file of up to this age may be one whose creator has not yet opened it here.
const CREATION_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a request waits for that open.
const CREATION_WAIT: Duration = Duration::from_secs(3);

impl Records {
    pub(crate) fn is_quarantined(&self, partition: &Partition, fid: Fid) -> bool {
        quarantine::covers(&self.ctx.shared.map(), &partition.state(), fid)
    }

    pub(crate) fn check_quarantine(&self, partition: &Partition, fid: Fid) -> Result<(), Failure> {
        quarantine::check(&self.ctx.shared.map(), &partition.state(), fid)
    }

    /// Withholds the BFS handle of a quarantined file, so that no region reads the file there.
    pub(super) fn restrict(&self, fid: Fid, record: &FileRecord, state: FileState) -> FileState {
        let owner = self.ctx.partition_of(fid, RegionIndex(0));
        if !quarantine::applies(&self.ctx.shared.map(), owner) || record.was_emptied() {
            return state;
        }
        FileState { size: state.size.max(SIZE_MIN), binding: None, ..state }
    }

    /// If many ranks create one file, the request of the one that succeeded need not arrive first.
    /// The clock only decides whether to wait for it.
    pub(crate) async fn await_creator(&self, partition: &Partition, fid: Fid, seen: BfsStamp) {
        let age = Duration::from_nanos(self.ctx.rt.wall().0.abs_diff(seen.mtime_ns));
        if seen.size > 0 || age > CREATION_AGE_MAX {
            return;
        }
        let released = async {
            while self.is_quarantined(partition, fid) {
                partition.changed().notified().await;
            }
        };
        let _ = self.ctx.rt.timeout(CREATION_WAIT, released).await;
    }
}
