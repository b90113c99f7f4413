//! The file records of write-back trees. Their host, in the same partition, decides when a file is
//! opened and when it is deleted.

use std::rc::Rc;

use bb_partition::Partition;
use bb_proto::{Failure, Fid, SessionId};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use super::service::FileService;

impl FileService {
    /// Whether a client has the file open, or may still reclaim an open of it.
    pub fn is_in_use(&self, partition: &Partition, fid: Fid) -> bool {
        self.opens.is_open(fid, self.ctx.rt.now())
            && self.records.live_record(partition, fid).is_some()
    }

    /// True if this shard has been told of the end of `session`.
    pub fn has_session_ended(&self, session: SessionId) -> bool {
        self.opens.has_ended(session)
    }

    /// Ends an open that has nothing to report.
    pub fn close(&self, partition: &Rc<Partition>, fid: Fid, open_id: u64) {
        self.opens.remove(fid, open_id);
        self.claims.end_writer(fid, open_id);
        if let Some(record) = self.records.record(partition, fid) {
            self.after_close(partition, fid, &record);
        }
    }

    /// The files of which an open is known, in all partitions.
    pub fn open_files(&self) -> Vec<Fid> {
        self.opens.files()
    }

    /// Whether a file has a writer, or changes that its backing file lacks.
    pub async fn has_changes(&self, partition: &Partition, fid: Fid) -> Result<bool, Failure> {
        let Some(record) = self.records.live_record(partition, fid) else { return Ok(false) };
        if self.opens.has_writer(fid) || record.size != record.stamp.size {
            return Ok(true);
        }
        let counts = self.records.count(fid, &record).await?;
        Ok(counts.dirty + counts.pending > 0)
    }

    /// Drops a file's record and data. `interrupt` runs first if a change of the backing file has
    /// begun, because its end will not be recorded.
    pub fn discard<'a>(
        &'a self,
        partition: &'a Rc<Partition>,
        fid: Fid,
        interrupt: impl AsyncFnOnce() -> Result<(), Failure> + 'a,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        self.drops.interrupt_and_drop(partition, fid, boxed(|| async move { interrupt().await }))
    }
}
