//! Opens and stats of [quarantined](bb_partition::file::quarantine) files.

use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::file::{FileRecord, quarantine};
use bb_proto::meta::{BfsStamp, FileOpen, FileState};
use bb_proto::{Failure, Fid, RegionIndex};

use super::service::{FileService, stale};

/// The least size that a quarantined file reports. An unsynced file is usually empty on the BFS, and
/// tar, rsync and the kernel would copy an empty file without a read that could fail.
pub(super) const SIZE_MIN: u64 = 1;
/// An empty file of up to this age may be one whose creator has not yet opened it here.
const CREATION_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a request waits for that open.
const CREATION_WAIT: Duration = Duration::from_secs(3);

impl FileService {
    pub(super) fn is_quarantined(&self, partition: &Partition, fid: Fid) -> bool {
        quarantine::covers(&self.ctx.shared.map(), &partition.state(), fid)
    }

    pub(super) fn check_quarantine(&self, partition: &Partition, fid: Fid) -> Result<(), Failure> {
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
    pub(super) async fn await_creator(&self, partition: &Partition, fid: Fid, seen: BfsStamp) {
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

    /// Decides the open of a quarantined file that has a record. The caller holds the file lock.
    pub(super) async fn admit(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: &FileOpen,
    ) -> Result<(), Failure> {
        let fid = Fid::from(request.fid);
        assert!(self.locks.is_locked(fid), "the open of a quarantined file needs the file lock");
        let record = self.record(partition, fid).ok_or_else(stale)?;
        // A request from before the loss proves nothing: the file may have been written since.
        let born = self.ctx.shared.map().partition(partition.id()).map(|entry| entry.born);
        if born == Some(request.created_after) && record.size == 0 {
            return self.reset_size(partition, partition.tenure(), fid, 0).await;
        }
        if request.admits_quarantined {
            return Ok(());
        }
        self.evict_if_unused(partition, fid, &record);
        Err(quarantine::refusal())
    }
}
