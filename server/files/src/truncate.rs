//! The truncate protocol: log the intent, truncate the regions, truncate on the BFS, log
//! completion. An unfinished truncate is redone after a crash. See invariant 7 (truncate).

use std::rc::Rc;

use bb_bfs::BfsError;
use bb_bfs::fencing::Waiter;
use bb_context::authorize::check_capability;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::file::record::{FileRecord, Truncate};
use bb_partition::file::{FileChange, FileOutcome};
use bb_proto::meta::{BfsStamp, FileState, FileTruncate, RegionTruncate};
use bb_proto::{Capability, ClientSequence, Code, Failure, Fid, Kind, Rights, SessionId};
use bb_runtime::boxed;
use bb_transport::Peer;
use futures_util::future::LocalBoxFuture;

use super::context::{fid_of, to_failure};
use super::service::{FileService, stale};
use super::stamp::stamp_of;

impl FileService {
    pub(super) async fn truncate(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &FileTruncate,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        check_capability(&self.ctx.shared, &capability, Rights::WRITE, peer)?;
        match self.exclude_holders(partition, capability.fid, SessionId(request.session)).await {
            Ok(_exclusion) => {
                self.apply_truncate(partition, request, ClientSequence(request.sequence)).await
            }
            Err(busy) => {
                Box::pin(self.truncate_ahead(partition, peer, request)).await?;
                Err(busy)
            }
        }
    }

    /// Applies a truncate to the committed data while the request still waits for earlier writes,
    /// because those may need the space. The request itself then removes them too.
    pub(super) async fn truncate_ahead(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &FileTruncate,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        check_capability(&self.ctx.shared, &capability, Rights::WRITE, peer)?;
        let fid = capability.fid;
        let record = self.record(partition, fid).ok_or_else(stale)?;
        // Space does not help a stopped holder, and the caller may give up before it continues.
        if self.may_have_silent_holder(partition, fid) {
            return Ok(self.state(fid, &record));
        }
        // No session reaches these numbers, so the request is not mistaken for a retry.
        self.apply_truncate(partition, request, ClientSequence(u64::MAX - record.epoch.0)).await
    }

    /// Logs a truncate under the number `logged_as` and completes it, unless the record shows that
    /// the request has been applied. The caller has checked the capability.
    async fn apply_truncate(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: &FileTruncate,
        logged_as: ClientSequence,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        let fid = capability.fid;
        let _lock = self.locks.lock(fid).await;
        if request.size > 0 {
            self.check_quarantine(partition, fid)?;
        }
        let known = self.record(partition, fid).ok_or_else(stale)?;
        let (session, sequence) = (SessionId(request.session), ClientSequence(request.sequence));
        let retried_epoch = known
            .rare()
            .truncates
            .iter()
            .find(|begun| begun.session == session && begun.sequence == sequence)
            .map(|begun| begun.epoch);
        // First finish any truncate in progress, whether it is this request's or another's.
        if known.rare().truncating.is_some() {
            self.finish_truncate(partition, fid).await?;
        }
        if retried_epoch.is_none() {
            self.check_truncate(&capability, &known, request.size).await?;
            self.clear_set_id_for(partition, &capability, &known).await?;
            if request.size < known.stamp.size {
                self.overwritten.note_overwritten(partition, fid);
            }
            let begin = FileChange::TruncateBegin {
                size: request.size,
                session,
                sequence: logged_as,
                process: self.ctx.process(),
            };
            let begun = self.change(partition, fid, begin).await?;
            if matches!(begun, FileOutcome::Truncating { is_retry: false, .. })
                && let Err(failure) = self.finish_truncate(partition, fid).await
            {
                // The intent is logged, so the truncate must complete even if the client does not
                // retry.
                self.finish_later(partition, fid);
                return Err(failure);
            }
            // If this fails, a sync in progress only moves the file's times again.
            let _ = self.advance_ctime(partition, fid).await;
        }
        let record = self.record(partition, fid).ok_or_else(stale)?;
        Ok(self.state(fid, &record))
    }

    /// Resets a file to `size`, which it has on the BFS. This takes a new truncate epoch, because a
    /// client that knows a larger size would not report that its next write extends the file. The
    /// caller holds the file lock.
    #[inline(never)]
    pub fn reset_size<'a>(
        self: &'a Rc<Self>,
        partition: &'a Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
        size: u64,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            assert!(self.locks.is_locked(fid), "a reset of the size needs the file lock");
            let sequence = ClientSequence(self.record(partition, fid).ok_or_else(stale)?.epoch.0);
            let (session, process) = (Truncate::RESET, self.ctx.process());
            let begin = FileChange::TruncateBegin { size, session, sequence, process };
            self.change_within(partition, tenure, fid, begin).await?;
            self.recall_holders(fid);
            self.finish_truncate(partition, fid)
                .await
                .inspect_err(|_| self.finish_later(partition, fid))
        })
    }

    /// Runs a fence: a truncate that removes nothing. The caller holds the file lock.
    pub(super) async fn begin_epoch(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
    ) -> Result<(), Failure> {
        assert!(self.locks.is_locked(fid), "a fence needs the file lock");
        self.finish_truncate(partition, fid).await?;
        // Without a record, no commit succeeds before an open has made one in a new epoch.
        if self.live_record(partition, fid).is_none() {
            return Ok(());
        }
        let fence = FileChange::Fence { process: self.ctx.process() };
        self.change_within(partition, tenure, fid, fence).await?;
        let finished = self.finish_truncate(partition, fid).await;
        finished.inspect_err(|_| self.finish_later(partition, fid))
    }

    /// Completes the truncate that the record shows as in progress. The caller holds the file lock.
    pub(super) async fn finish_truncate(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        let Some(record) = self.record(partition, fid) else { return Ok(()) };
        let Some(process) = record.rare().truncating else { return Ok(()) };
        let Some(last) = record.rare().truncates.last().copied() else { return Ok(()) };
        assert!(self.locks.is_locked(fid), "a truncate needs the file lock");
        // A fence makes no call on the BFS.
        if process != self.ctx.process() && !last.is_fence() {
            // The previous owner's call may still hang in its kernel, and would truncate later
            // writes.
            let fenced = self.ctx.is_fenced(process).await;
            if !fenced.map_err(|error| to_failure(&error))? {
                self.ctx.shared.note_waiter(&self.ctx.rt, process, Waiter::Truncate(fid));
                return Err(Failure::new(
                    Code::Busy,
                    "waiting for the server that began an earlier truncate of the file to be \
                     fenced",
                ));
            }
            let resume = FileChange::TruncateResume { process: self.ctx.process() };
            self.change(partition, fid, resume).await?;
        }
        self.notify_truncate(&record, fid, last.size, false).await?;
        if last.is_fence() && !Mutant::FenceWithoutSize.is_active() {
            // A size that a writer reports in the old epoch no longer counts. Read the record
            // again: a region may have been registered meanwhile.
            let record = self.record(partition, fid).ok_or_else(stale)?;
            self.raise_to_fenced_regions(partition, fid, &record).await?;
        }
        let stamp = match last.session {
            Truncate::RESET => None,
            _ => self.truncate_bfs(&record, last.size).await?,
        };
        // Regions that registered meanwhile have the newest epoch from the start.
        let done = FileChange::TruncateDone { epoch: last.epoch, stamp };
        self.change(partition, fid, done).await?;
        // A region that misses this notification queries the file's partition itself.
        if let Err(failure) = self.notify_truncate(&record, fid, last.size, true).await {
            tracing::warn!(%fid, %failure, "cannot notify a region that a truncate has completed");
        }
        Ok(())
    }

    async fn notify_truncate(
        &self,
        record: &FileRecord,
        fid: Fid,
        size: u64,
        done: bool,
    ) -> Result<(), Failure> {
        let message = |region: bb_proto::RegionIndex| RegionTruncate {
            fid: fid.into(),
            region: region.0,
            epoch: record.epoch.0,
            size,
            done,
            region_log2: u32::from(record.region_log2),
        };
        self.ctx.notify_regions(Kind::RegionTruncate, fid, record.regions(), message).await
    }

    /// Truncates the file on the BFS and returns its new stamp, or `None` if the file was deleted.
    /// If the file merely cannot be reached, this fails, and the truncate stays pending.
    ///
    /// The truncate is made durable before the log records it. Otherwise a power cut could undo it,
    /// which would look like an out-of-band change.
    async fn truncate_bfs(
        &self,
        record: &FileRecord,
        size: u64,
    ) -> Result<Option<BfsStamp>, Failure> {
        let bfs = &self.ctx.bfs;
        if record.key.tree().is_none() {
            bfs.check().await.map_err(|error| to_failure(&error))?;
        }
        let bfs_handle = self.bfs_handle(&record.key);
        let truncate = async || {
            bfs.truncate(&bfs_handle, size).await?;
            if Mutant::TrustLooseChange.is_active() {
                return Ok(());
            }
            self.ctx
                .shared
                .process_wide
                .writers
                .begin(fid_of(&bfs_handle))
                .fsync(&**bfs, &bfs_handle)
                .await
        };
        match self.ctx.retry_if_stale(truncate).await {
            Ok(()) => {}
            Err(BfsError::Errno(libc::ESTALE)) if Mutant::TrustEstale.is_active() => {
                return Ok(None);
            }
            Err(BfsError::Errno(libc::ESTALE)) if record.rare().deleted => return Ok(None),
            Err(BfsError::Errno(
                libc::EFBIG | libc::EINVAL | libc::ENOSPC | libc::EDQUOT | libc::EPERM,
            )) if size >= record.stamp.size => {
                // The file only grows, and the BFS cannot extend it now. The record holds the size
                // until the next sync.
            }
            Err(error) => return Err(to_failure(&error)),
        }
        match self.ctx.retry_if_stale(|| bfs.stat(&bfs_handle)).await {
            Ok(found) => Ok(Some(stamp_of(&found))),
            Err(BfsError::Errno(libc::ESTALE)) if record.rare().deleted => Ok(None),
            Err(error) => Err(to_failure(&error)),
        }
    }
}
