//! The truncate protocol: log the intent, truncate the regions, truncate on the BFS, log
//! completion. An unfinished truncate is redone after a crash. See invariant 7 (truncate).

use std::rc::Rc;

use bb_context::authorize::check_capability;
use bb_partition::Partition;
use bb_partition::file::record::Truncate;
use bb_partition::file::{FileChange, FileOutcome};
use bb_proto::meta::{FileState, FileTruncate};
use bb_proto::{Capability, ClientSequence, Failure, Fid, Rights, SessionId};
use bb_runtime::boxed;
use bb_transport::Peer;
use futures_util::future::LocalBoxFuture;

use super::records::stale;
use super::service::FileService;

impl FileService {
    pub(super) async fn truncate(
        &self,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &FileTruncate,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        check_capability(&self.ctx.shared, &capability, Rights::WRITE, peer)?;
        match self
            .claims
            .exclude_holders(partition, capability.fid, SessionId(request.session))
            .await
        {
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
        &self,
        partition: &Rc<Partition>,
        peer: &Peer,
        request: &FileTruncate,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        check_capability(&self.ctx.shared, &capability, Rights::WRITE, peer)?;
        let fid = capability.fid;
        let record = self.records.record(partition, fid).ok_or_else(stale)?;
        // Space does not help a stopped holder, and the caller may give up before it continues.
        if self.claims.may_have_silent_holder(partition, fid) {
            return Ok(self.records.state(fid, &record));
        }
        // No session reaches these numbers, so the request is not mistaken for a retry.
        self.apply_truncate(partition, request, ClientSequence(u64::MAX - record.epoch.0)).await
    }

    /// Logs a truncate under the number `logged_as` and completes it, unless the record shows that
    /// the request has been applied. The caller has checked the capability.
    async fn apply_truncate(
        &self,
        partition: &Rc<Partition>,
        request: &FileTruncate,
        logged_as: ClientSequence,
    ) -> Result<FileState, Failure> {
        let capability = Capability::from(&request.capability);
        let fid = capability.fid;
        let _lock = self.records.lock(fid).await;
        if request.size > 0 {
            self.records.check_quarantine(partition, fid)?;
        }
        let known = self.records.record(partition, fid).ok_or_else(stale)?;
        let (session, sequence) = (SessionId(request.session), ClientSequence(request.sequence));
        let retried_epoch = known
            .rare()
            .truncates
            .iter()
            .find(|begun| begun.session == session && begun.sequence == sequence)
            .map(|begun| begun.epoch);
        // First finish any truncate in progress, whether it is this request's or another's.
        if known.rare().truncating.is_some() {
            self.records.finish_truncate(partition, fid).await?;
        }
        if retried_epoch.is_none() {
            self.records.check_truncate(&capability, &known, request.size).await?;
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
            let begun = self.records.change(partition, fid, begin).await?;
            if matches!(begun, FileOutcome::Truncating { is_retry: false, .. })
                && let Err(failure) = self.records.finish_truncate(partition, fid).await
            {
                // The intent is logged, so the truncate must complete even if the client does not
                // retry.
                self.drops.finish_later(partition, fid);
                return Err(failure);
            }
            // If this fails, a sync in progress only moves the file's times again.
            let _ = self.records.advance_ctime(partition, fid).await;
        }
        let record = self.records.record(partition, fid).ok_or_else(stale)?;
        Ok(self.records.state(fid, &record))
    }

    /// Resets a file to `size`, which it has on the BFS. This takes a new truncate epoch, because a
    /// client that knows a larger size would not report that its next write extends the file. The
    /// caller holds the file lock.
    #[inline(never)]
    pub fn reset_size<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
        size: u64,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        boxed(|| async move {
            assert!(self.records.is_locked(fid), "a reset of the size needs the file lock");
            let sequence =
                ClientSequence(self.records.record(partition, fid).ok_or_else(stale)?.epoch.0);
            let (session, process) = (Truncate::RESET, self.ctx.process());
            let begin = FileChange::TruncateBegin { size, session, sequence, process };
            self.records.change_within(partition, tenure, fid, begin).await?;
            self.claims.recall_holders(fid);
            self.records
                .finish_truncate(partition, fid)
                .await
                .inspect_err(|_| self.drops.finish_later(partition, fid))
        })
    }
}
