//! Has a file's setuid and setgid bits cleared before a commit by a user other than root. See
//! invariant 17 (client trust).
//!
//! Setting such a bit moves the file to a new truncate epoch, and a region refuses commits of older
//! epochs. One check therefore serves all commits of an epoch. An ordinary file needs no request for
//! it: the record's own partition sees that in the record, and another asks with the request that
//! opens the region.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_proto::meta::{FileStat, FileState, SetIdStep};
use bb_proto::{Commit, Failure, Fid, OpId, RegionIndex, Rights, ServiceClass, TruncateEpoch};

use crate::host::PartitionHost;
use crate::replication::engine::Partition;

/// The table is emptied at this size, about 1 MiB. Each file in use then costs one request.
const CHECKED_FILES_MAX: usize = 1 << 15;

/// For each file, an epoch in which it was found without the bits. That fact never changes, so it
/// outlasts a change of the primary.
#[derive(Default)]
pub(crate) struct CheckedEpochs(RefCell<BTreeMap<Fid, TruncateEpoch>>);

impl CheckedEpochs {
    fn contains(&self, fid: Fid, epoch: TruncateEpoch) -> bool {
        self.0.borrow().get(&fid) == Some(&epoch)
    }

    fn insert(&self, fid: Fid, epoch: TruncateEpoch) {
        let mut epochs = self.0.borrow_mut();
        if epochs.len() >= CHECKED_FILES_MAX {
            epochs.clear();
        }
        epochs.insert(fid, epoch);
    }
}

/// True for the write of a user other than root.
fn clears_set_id(commit: &Commit) -> bool {
    commit.stage == OpId(0)
        && commit.packed.is_empty()
        && !commit.capability.rights.allows(Rights::KEEP_SET_ID)
}

impl PartitionHost {
    /// True if the commit must wait for [`Self::file_state_for`].
    pub(super) fn needs_set_id_check(&self, partition: &Partition, commit: &Commit) -> bool {
        let fid = commit.capability.fid;
        let is_plain = || {
            self.partition_of(fid, RegionIndex(0)) == partition.id()
                && partition.state().files.get(fid).is_none_or(|record| !record.may_be_set_id())
        };
        clears_set_id(commit) && !is_plain() && !self.checked_epochs.contains(fid, commit.epoch)
    }

    /// Like [`Self::file_state`], and has the bits cleared if the commit requires that.
    pub(super) async fn file_state_for(
        &self,
        commit: &Commit,
        after: TruncateEpoch,
        class: ServiceClass,
    ) -> Result<FileState, Failure> {
        let fid = commit.capability.fid;
        let step = if clears_set_id(commit) { SetIdStep::BeforeCommit } else { SetIdStep::None };
        let request = FileStat {
            fid: fid.into(),
            truncates_after: Some(after.0),
            set_id: step.into(),
            ..FileStat::default()
        };
        let file = self.send_stat(self.partition_of(fid, RegionIndex(0)), &request, class).await?;
        if step == SetIdStep::BeforeCommit && file.known {
            self.checked_epochs.insert(fid, TruncateEpoch(file.epoch));
        }
        Ok(file)
    }
}
