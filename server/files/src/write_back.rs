//! The file records of write-back trees. Their host, in the same partition, decides when a file is
//! opened and when it is deleted.

use std::rc::Rc;

use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_proto::meta::{ByteCounts, FileState};
use bb_proto::{Failure, Fid, SessionId};

use super::service::FileService;

impl FileService {
    /// The state in a file's record. Without a record, it is not known.
    pub fn state_of(&self, partition: &Partition, fid: Fid) -> FileState {
        let record = self.live_record(partition, fid);
        record.map_or_else(FileState::default, |record| self.state(fid, &record))
    }

    /// The buffered bytes of a file, if its holes matter and are cheap to find.
    pub async fn counts(&self, partition: &Partition, fid: Fid) -> Option<ByteCounts> {
        let record =
            self.live_record(partition, fid).filter(|it| self.is_worth_counting(fid, it))?;
        Box::pin(self.count(fid, &record)).await.ok()
    }

    /// Whether a sync of the file is in progress.
    pub fn is_syncing(&self, partition: &Partition, fid: Fid) -> bool {
        self.record(partition, fid).is_some_and(|record| record.rare().sync.is_some())
    }

    /// Whether a client has the file open, or may still reclaim an open of it.
    pub fn is_in_use(&self, partition: &Partition, fid: Fid) -> bool {
        self.opens.is_open(fid, self.ctx.rt.now()) && self.live_record(partition, fid).is_some()
    }

    /// True if this shard has been told of the end of `session`.
    pub fn has_session_ended(&self, session: SessionId) -> bool {
        self.opens.has_ended(session)
    }

    /// Ends an open that has nothing to report.
    pub fn close(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid, open_id: u64) {
        self.opens.remove(fid, open_id);
        if let Some(record) = self.record(partition, fid) {
            self.after_close(partition, fid, &record);
        }
    }

    /// Checks that no file of a tree is open in `partition`.
    pub fn check_closed(&self, partition: &Partition, tree: u64) -> Result<(), Failure> {
        let state = partition.state();
        let is_own =
            |record: &FileRecord| record.key.tree() == Some(tree) && !record.rare().dropping;
        let mut result = Ok(());
        for (fid, _) in state.files.iter().filter(|(_, record)| is_own(record)) {
            if self.opens.is_known(fid) {
                let why =
                    "a file in the tree is open; a killed program's files close after a minute";
                return Err(Failure::errno(libc::EBUSY, why));
            }
            if self.opens.is_in_grace(fid, self.ctx.rt.now()) {
                let why =
                    "a server has just taken over, and learns within a minute which files are open";
                result = Err(Failure::errno(libc::EAGAIN, why));
            }
        }
        result
    }

    /// Drops a file's record and data. `interrupt` runs first if a change of the backing file has
    /// begun, because its end will not be recorded.
    pub async fn discard(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        interrupt: impl AsyncFnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let _lock = self.locks.lock(fid).await;
        let is_changing =
            |record: FileRecord| record.rare().sync.is_some() || record.rare().truncating.is_some();
        if self.record(partition, fid).is_some_and(is_changing) {
            interrupt().await?;
        }
        self.drop_file(partition, fid, true).await
    }
}
