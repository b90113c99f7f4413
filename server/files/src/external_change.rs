//! Handles out-of-band changes that an open or a stat reveals. See [`super::stamp`].

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::file::FileChange;
use bb_partition::file::record::FileRecord;
use bb_proto::meta::{Attributes, BfsStamp, FileCheck, FileState};
use bb_proto::{Code, Failure, Fid, Tick};

use super::context::to_failure;
use super::records::identify::is_unidentified;
use super::records::owners::is_new_owner;
use super::records::quarantine::SIZE_MIN;
use super::records::regions::COUNTED_BYTES_MIN;
use super::service::FileService;
use super::stamp::{Comparison, compare, stamp_of};

/// What a check does with the clean data of a file whose backing file was emptied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfEmptied {
    /// The data stays recoverable, and the file appears empty.
    Keep,
    /// The data is purged, because the file is about to get new data or its time is over.
    Purge,
}

impl FileService {
    /// Like [`Self::check`], and also counts the buffered bytes if the request asks for that.
    pub(super) async fn check_and_count(
        &self,
        partition: &Rc<Partition>,
        request: &FileCheck,
    ) -> Result<FileState, Failure> {
        let fid = Fid::from(request.fid);
        if self.records.is_quarantined(partition, fid) {
            Box::pin(self.records.await_creator(partition, fid, request.stamp)).await;
        }
        let state = self.check(partition, request).await?;
        let (may_be_deleted, mut state) = (state.is_none(), state.unwrap_or_default());
        if request.stamp.size == 0 && self.records.is_quarantined(partition, fid) {
            (state.known, state.size) = (true, state.size.max(SIZE_MIN));
        }
        let kept_ctime_ns = self.records.kept_ctime(partition, fid, request.status).await;
        if request.count_bytes
            && state.size > COUNTED_BYTES_MIN
            && let Some(record) = self.records.record(partition, fid)
            && self.records.is_worth_counting(fid, &record)
        {
            // A drop during the count would make the file look like one hole.
            let counts = self.records.count(fid, &record).await.ok();
            state.bytes = counts.filter(|_| self.records.live_record(partition, fid).is_some());
        }
        Ok(FileState { kept_ctime_ns, may_be_deleted, ..state })
    }

    /// Serves a stat. The record's size and mtime replace those on the BFS, so they must first be
    /// brought up to date. Returns `None` if the file may have been deleted since its lookup.
    async fn check(
        &self,
        partition: &Rc<Partition>,
        request: &FileCheck,
    ) -> Result<Option<FileState>, Failure> {
        let fid = Fid::from(request.fid);
        if is_unidentified(partition, fid) {
            let _lock = self.records.lock(fid).await;
            self.records.identify(partition, fid, &request.bfs_handle).await?;
        }
        if let Some(record) = self.records.live_record(partition, fid) {
            let is_same = match record.rare().emptied {
                true => request.stamp.size == 0,
                false => record.stamp == request.stamp || is_mismatch_expected(&record),
            };
            let has_new_owner = is_new_owner(&record, request.file_owner);
            if is_same && !has_new_owner {
                return Ok(Some(self.records.state(fid, &record)));
            }
            let _lock = self.records.lock(fid).await;
            if has_new_owner {
                Box::pin(self.records.refresh_owner(partition, fid)).await?;
            }
            let checked = match is_same {
                true => Ok(()),
                false => {
                    self.check_external_change(partition, fid, request.stamp, 0, IfEmptied::Keep)
                        .await
                }
            };
            match checked {
                // The file may have been unlinked since the lookup. That is no reason to fail a stat.
                Err(failure) if failure.kind() == Code::StaleFile => {}
                result => result?,
            }
        }
        if let Some(record) = self.records.record(partition, fid) {
            return Ok((!record.rare().dropping).then(|| self.records.state(fid, &record)));
        }
        match self.evictions.stat_if_evicted(fid, &request.bfs_handle, Tick(request.tick)).await {
            Ok(Some(Attributes { size, mtime_ns, .. })) => {
                Ok(Some(FileState { known: true, size, mtime_ns, ..FileState::default() }))
            }
            Ok(None) => Ok(Some(FileState::default())),
            Err(failure) if failure.kind() == Code::StaleFile => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Runs before clean data is served. If the file may have changed out of band, its clean data
    /// is purged. If it has changed and also has dirty data, it is marked as in conflict, which the
    /// user must resolve. The caller holds the file lock.
    pub(super) async fn check_external_change(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        seen: BfsStamp,
        seen_ctime_ns: i64,
        if_emptied: IfEmptied,
    ) -> Result<(), Failure> {
        let tenure = partition.tenure();
        let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
        if compare(&record, seen, seen_ctime_ns) == Comparison::Same
            || is_mismatch_expected(&record)
            || Mutant::IgnoreGuard.is_active()
            || record.rare().emptied && seen.size == 0 && if_emptied == IfEmptied::Keep
        {
            return Ok(());
        }
        // The opener's stamp may predate one of Burstbay's own changes, so stat the file again.
        let bfs_handle = self.records.bfs_handle(&record.key);
        let found = self.ctx.retry_if_stale(|| self.ctx.bfs.stat(&bfs_handle)).await;
        let found = found.map_err(|error| to_failure(&error))?;
        let stamp = stamp_of(&found);
        let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
        let comparison = compare(&record, stamp, found.ctime_ns);
        if comparison == Comparison::Same || is_mismatch_expected(&record) {
            return Ok(());
        }
        let revalidation = self.ctx.revalidation(&record, &found);
        let purge = async || {
            self.records.purge(&record, fid).await?;
            self.claims.recall_holders(fid);
            for change in revalidation {
                self.records.change_within(partition, tenure, fid, change).await?;
            }
            Ok::<(), Failure>(())
        };
        if comparison == Comparison::Suspect {
            return purge().await;
        }
        let counts = self.records.count(fid, &record).await?;
        let size_is_dirty = record.size != record.stamp.size && counts.fragments == 0;
        if counts.dirty > 0 || counts.pending > 0 || size_is_dirty {
            let conflict = FileChange::SetConflict { conflict: true };
            return self.records.change_within(partition, tenure, fid, conflict).await.map(drop);
        }
        let has_clean_data = counts.clean + counts.deletable > 0;
        if if_emptied == IfEmptied::Keep
            && has_clean_data
            && self.may_keep_emptied(fid, &record, stamp)
        {
            return self.log_and_recall(partition, tenure, fid, FileChange::SetEmptied).await;
        }
        purge().await?;
        // A client may have written meanwhile, which makes this a conflict after all.
        let counts = self.records.count(fid, &record).await?;
        if counts.dirty > 0 || counts.pending > 0 {
            let conflict = FileChange::SetConflict { conflict: true };
            return self.records.change_within(partition, tenure, fid, conflict).await.map(drop);
        }
        self.log_and_recall(partition, tenure, fid, FileChange::Rebase { stamp }).await
    }

    /// Logs that the file has other contents. Its holders drop their caches even if that fails.
    async fn log_and_recall(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
        change: FileChange,
    ) -> Result<(), Failure> {
        let logged = self.records.change_within(partition, tenure, fid, change).await;
        self.claims.recall_holders(fid);
        logged.map(drop)
    }

    /// Whether a file with the stamp `found` was emptied out of band, and can keep its former data.
    /// A writer would mix new data with it.
    pub(super) fn may_keep_emptied(&self, fid: Fid, record: &FileRecord, found: BfsStamp) -> bool {
        found.size == 0
            && record.stamp.size > 0
            && !record.runs.is_empty()
            && !is_mismatch_expected(record)
            && !self.opens.has_writer(fid)
            && record.key.tree().is_none()
    }
}

/// True if a stamp mismatch is explained by a sync or truncate in progress, or by a known conflict.
fn is_mismatch_expected(record: &FileRecord) -> bool {
    let rare = record.rare();
    rare.sync.is_some() || rare.truncating.is_some() || rare.conflict
}
