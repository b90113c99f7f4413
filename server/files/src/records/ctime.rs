//! Hides the changes that a sync makes to a file's ctime on the BFS.
//!
//! No call sets a ctime, so a sync first stores the one that applications see in the file's record.
//! This *kept ctime* applies during the sync, and afterwards while the BFS has the ctime that the
//! sync left. A write advances it.
//!
//! During the sync, the ctime on the BFS reveals no other change. A digest of the file's status
//! shows most of them, and the namespace service reports the rest.
//!
//! After the eviction of the record, the primary remembers the kept ctime in a bounded table. A
//! purge would otherwise change the ctime, and git would take the file for modified.

use std::rc::Rc;

use bb_erasure::crc32c;
use bb_partition::Partition;
use bb_partition::file::record::{recorded_mtime, reported_mtime};
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{Attributes, BfsStatus, FormerCtime};
use bb_proto::{Failure, Fid};

use super::Records;
use crate::context::{FileContext, to_failure};

/// A shard remembers at least this many kept ctimes of evicted records. It takes up to 20 MiB.
const RETIRED_CTIMES: usize = 1 << 17;

/// The kept ctime of an evicted record.
#[derive(Clone, Copy)]
pub(super) struct RetiredCtime {
    /// The status for which it applies.
    status: BfsStatus,
    ctime_ns: i64,
}

/// The status in a file's attributes on the BFS.
pub fn status_of(found: &Attributes) -> BfsStatus {
    let fields = [found.mode, found.uid, found.gid, found.links].map(u32::to_le_bytes);
    BfsStatus { ctime_ns: found.ctime_ns, digest: crc32c(fields.as_flattened()) }
}

/// The record's kept ctime, if it applies to a file with this status.
fn kept(record: &FileRecord, status: BfsStatus) -> Option<i64> {
    let is_explained = record.rare().sync.is_some() || status.ctime_ns == record.clean_ctime_ns;
    (record.kept_ctime_ns != 0 && is_explained && status.digest == record.kept_digest)
        .then_some(record.kept_ctime_ns)
}

/// True if `status` may date from the middle of a sync, and the kept ctime does not match it.
fn is_in_doubt(record: &FileRecord, status: BfsStatus) -> bool {
    record.kept_ctime_ns != 0
        && kept(record, status).is_none()
        && (record.rare().sync.is_some() || status.ctime_ns < record.clean_ctime_ns)
}

impl FileContext {
    /// The ctime to show if none is kept. A buffered write is a status change too.
    pub fn ctime_with_writes(&self, found: &Attributes, recorded_mtime_ns: i64) -> i64 {
        // A time that utimens has set is on the BFS too, and may lie far in the future.
        let granularity_ns = self.bfs.properties().timestamp_granularity_ns.cast_unsigned();
        reported_mtime(recorded_mtime_ns)
            .filter(|mtime_ns| mtime_ns.abs_diff(found.mtime_ns) >= granularity_ns)
            .map_or(found.ctime_ns, |mtime_ns| mtime_ns.max(found.ctime_ns))
    }

    /// The change that makes a new sync session keep the times that applications see now.
    pub fn keep_times(&self, record: &FileRecord, found: &Attributes) -> Option<FileChange> {
        let shown = kept(record, status_of(found));
        keep(record, found, shown.unwrap_or_else(|| self.ctime_with_writes(found, record.mtime_ns)))
    }
}

fn keep(record: &FileRecord, found: &Attributes, ctime_ns: i64) -> Option<FileChange> {
    let mtime_ns = match record.mtime_ns {
        0 if record.was_truncated() => recorded_mtime(found.mtime_ns),
        // The writer has not reported a time, so only the sync shows that the file has changed.
        0 => return None,
        mtime_ns => mtime_ns,
    };
    let change = FileChange::KeepTimes { ctime_ns, mtime_ns, digest: status_of(found).digest };
    (ctime_ns > 0).then_some(change)
}

impl Records {
    /// The ctime to show instead of the one in `seen`, if any.
    pub(crate) async fn kept_ctime(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        seen: Option<BfsStatus>,
    ) -> Option<i64> {
        let seen = seen?;
        {
            let state = partition.state();
            let has_times =
                |record: &&FileRecord| record.kept_ctime_ns != 0 || record.mtime_ns != 0;
            let Some(record) = state.files.get(fid).filter(has_times) else {
                let retired = self.retired_ctimes.borrow().get(&fid).copied()?;
                return (retired.status == seen).then_some(retired.ctime_ns);
            };
            if !is_in_doubt(record, seen) {
                return kept(record, seen);
            }
        }
        // After an error the ctime on the BFS applies, which hides no change.
        let _lock = self.locks.lock(fid).await;
        let status = status_of(&self.stat_on_bfs(&self.record(partition, fid)?).await.ok()?);
        if is_in_doubt(&self.record(partition, fid)?, status) {
            self.advance_ctime(partition, fid).await.ok()?;
        }
        Some(kept(&self.record(partition, fid)?, status).unwrap_or(status.ctime_ns))
    }

    /// Remembers the kept ctime of a record that is being evicted.
    pub(crate) fn retire_ctime(&self, fid: Fid, record: &FileRecord) {
        if record.kept_ctime_ns != 0 {
            let status = BfsStatus { ctime_ns: record.clean_ctime_ns, digest: record.kept_digest };
            let retired = RetiredCtime { status, ctime_ns: record.kept_ctime_ns };
            self.retired_ctimes.borrow_mut().insert(fid, retired, RETIRED_CTIMES);
        }
    }

    /// Handles the report of a change of names or attributes, which the digest may not show.
    pub(crate) async fn status_changed(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        before: Option<FormerCtime>,
    ) -> Result<(), Failure> {
        let _lock = self.locks.lock(fid).await;
        self.accept_own_change(partition, fid, before).await?;
        self.advance_ctime(partition, fid).await
    }

    /// Advances the kept ctime after a change that a sync could hide. The caller holds the file lock.
    pub(crate) async fn advance_ctime(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        assert!(self.locks.is_locked(fid), "a change of the kept ctime needs the file lock");
        self.retired_ctimes.borrow_mut().remove(&fid);
        let tenure = partition.tenure();
        let may_hide =
            |record: &FileRecord| record.kept_ctime_ns != 0 || record.rare().sync.is_some();
        let Some(record) = self.record(partition, fid).filter(may_hide) else { return Ok(()) };
        let found = self.stat_on_bfs(&record).await?;
        if record.rare().sync.is_none() && found.ctime_ns != record.clean_ctime_ns {
            return Ok(());
        }
        let ctime_ns = found.ctime_ns.max(record.kept_ctime_ns.saturating_add(1));
        let Some(change) = keep(&record, &found, ctime_ns) else { return Ok(()) };
        self.change_within(partition, tenure, fid, change).await.map(drop)
    }

    pub(super) async fn stat_on_bfs(&self, record: &FileRecord) -> Result<Attributes, Failure> {
        let bfs_handle = self.bfs_handle(&record.key);
        let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(&bfs_handle)).await;
        found.map_err(|error| to_failure(&error))
    }
}
