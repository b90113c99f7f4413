//! Runs a region's automatic operation on the primary of its file, which knows the pin and owns the
//! sync session.

use std::collections::BTreeSet;
use std::rc::Rc;

use bb_files::service::reader_open;
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_partition::region::mutation::Range;
use bb_proto::engine::{AutoOperation, AutoReply};
use bb_proto::meta::{BfsHandle, Residency as Kind, decode, encode};
use bb_proto::{Code, Failure, Fid, RegionIndex, TruncateEpoch};
use bb_transport::{Incoming, Response};

use crate::ResidencyService;
use crate::file_jobs::{FileJob, Origin};
use crate::region::reply_wait;

/// A file of up to this many regions is synced as a whole. Of a larger file only the chosen regions
/// are synced, which keeps each job short.
const WHOLE_FILE_REGIONS: u64 = 4;

impl ResidencyService {
    pub(crate) async fn serve_automatic(
        self: &Rc<Self>,
        partition: Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: AutoOperation = decode(&request.body)?;
        let fid = Fid::from(message.fid);
        if self.ctx.partition_of(fid, RegionIndex(0)) != partition.id() {
            return Err(Failure::new(Code::Invalid, "the file belongs to another partition"));
        }
        if partition.is_draining() {
            return Err(Failure::new(Code::Busy, "the partition is changing its primary"));
        }
        // Part of a replaced file is of little use, so all its data goes when its space is needed.
        let is_retained =
            |record: FileRecord| record.rare().dropping && record.rare().retention.is_some();
        if message.residency() == Kind::Purge && partition.file(fid).is_some_and(is_retained) {
            self.files.drops.release(&partition, fid).await?;
        }
        let is_fill = message.bfs_handle.is_some();
        let _hold = is_fill.then(|| self.files.evictions.hold(&partition, fid));
        if let Some(bfs_handle) = &message.bfs_handle
            && !self.prepare_fill(&partition, fid, bfs_handle).await?
        {
            return Ok(Response::body(encode(&AutoReply::default())));
        }
        // The regions of a deleted file are about to be dropped.
        let Some(record) = partition
            .file(fid)
            .filter(|record| !record.rare().dropping && !record.key.is_scratch())
        else {
            return Ok(Response::body(encode(&AutoReply::default())));
        };
        if record.is_unidentified() {
            let why = "the file's record was lost; see `bbadm data list`";
            return Err(Failure::new(Code::StaleFile, why));
        }
        if message.only_if_pinned && !record.rare().pinned && !record.is_kept() {
            return Ok(Response::body(encode(&AutoReply::default())));
        }
        let start = u64::from(message.region).saturating_mul(1 << record.region_log2);
        let range = Range { start, end: start.saturating_add(1 << record.region_log2) };
        let op = self.queue.new_op();
        let mut job = FileJob::new(op, fid, partition.clone(), message.residency(), range);
        job.origin = Origin::Engine;
        job.charge_to(message.payer);
        // An empty reply makes the caller turn to other files for a while.
        if job.residency == Kind::Sync && self.blocked.is_blocked(&job) {
            return Ok(Response::body(encode(&AutoReply::default())));
        }
        let job = match job.residency {
            Kind::Sync => self.join_sync(job, &record, &message).await?,
            Kind::Purge | Kind::Prestage => self.queue.submit(&self.runner, job),
            _ => return Err(Failure::new(Code::Invalid, "the operation is never automatic")),
        };
        let ended = self.blocked.unless_blocked(&job, Box::pin(job.result()));
        let ended = self.ctx.rt.timeout(reply_wait(&request.header), ended).await;
        ended
            .map_err(|_| Failure::new(Code::Busy, "the operation is still running"))?
            .transpose()?;
        let is_exempt = |record: FileRecord| {
            record.rare().pinned || job.residency == Kind::Purge && record.is_kept()
        };
        let pinned = partition.file(fid).is_some_and(is_exempt);
        Ok(Response::body(encode(&AutoReply { pinned, bytes: job.bytes_done.get() })))
    }

    /// Returns whether the cache may load data of a file, which then has a record. The sync of a
    /// writer must not wait behind that.
    async fn prepare_fill(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        bfs_handle: &BfsHandle,
    ) -> Result<bool, Failure> {
        if self.files.opens.has_writer(fid) {
            return Ok(false);
        }
        let has_record =
            partition.state().files.get(fid).is_some() && !partition.has_pending_removal(fid);
        if has_record && self.ctx.shared.map().quotas.is_empty() {
            return Ok(true);
        }
        let tick = self.ctx.shared.tick().0;
        let found = self.ctx.bfs.stat(bfs_handle).await;
        let found = found.map_err(|error| crate::error::from_bfs(&error, "stat"))?;
        if found.links == 0 || self.quotas.is_full(found.gid) {
            return Ok(false);
        }
        self.files.ensure_record(partition, &reader_open(bfs_handle.clone(), &found, tick)).await?;
        Ok(true)
    }

    /// Submits the sync of a region, or of its whole file if that is small.
    async fn join_sync(
        self: &Rc<Self>,
        mut job: FileJob,
        record: &FileRecord,
        message: &AutoOperation,
    ) -> Result<Rc<FileJob>, Failure> {
        // A sync stops at the file's size, which a writer reports only at fsync and close.
        if message.end > record.size && !record.rare().pinned {
            let (epoch, size) = (TruncateEpoch(message.epoch), message.end);
            let raise = self.files.records.raise_to_data(job.fid, record, epoch, size).await?;
            self.files.records.resize(record, job.change_file(raise)).await?;
        }
        let region = RegionIndex(message.region);
        job.range = Range::ALL;
        if record.size.max(message.end) > WHOLE_FILE_REGIONS << record.region_log2 {
            job.regions.replace(Some(BTreeSet::from([region])));
        }
        Ok(self.queue.submit_automatic_sync(&self.runner, job, region))
    }
}
