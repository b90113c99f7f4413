//! Keeps the changes of users other than root out of files with a setuid or setgid bit. See
//! invariant 17 (client trust).
//!
//! A capability to write can be older than the bit, and does not expire. The bit is therefore
//! checked where a change arrives. To spare ordinary files a call to the BFS, a fence follows the
//! chmod that sets a bit, and the open that finds one. Only a record with a fence in its history
//! needs the check, and the new epoch makes each region ask for it.

use std::rc::Rc;

use bb_bfs::BfsError;
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_proto::meta::SetIdStep;
use bb_proto::{Capability, Code, Failure, Fid, Rights, SessionId};

use super::context::to_failure;
use super::records::check_tenure;
use super::service::FileService;

impl FileService {
    /// Runs the step that another server requests.
    pub(super) async fn serve_set_id(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        step: SetIdStep,
    ) -> Result<(), Failure> {
        match step {
            SetIdStep::None => {}
            SetIdStep::BeforeCommit => self.clear_set_id(partition, fid).await?,
            // A write that has returned before the chmod must not clear the bits after it.
            SetIdStep::BeforeChmod => self.claims.collect_writes(fid, SessionId(0)).await,
            SetIdStep::AfterChmod => {
                let tenure = partition.tenure();
                let _lock = self.records.lock(fid).await;
                check_tenure(partition, tenure)?;
                // An open in flight may have seen the old mode. It must look again.
                self.evictions.note_drop(fid, self.ctx.shared.tick());
                self.claims.begin_epoch(partition, tenure, fid).await?;
            }
        }
        Ok(())
    }

    /// Makes the record show that the file may have the bits. The caller holds the file lock.
    pub(super) async fn note_set_id(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        if self.records.record(partition, fid).is_none_or(|record| record.may_be_set_id()) {
            return Ok(());
        }
        self.claims.begin_epoch(partition, partition.tenure(), fid).await
    }

    /// Clears the bits before the holder of `capability` changes the file's size.
    pub(super) async fn clear_set_id_for(
        &self,
        partition: &Partition,
        capability: &Capability,
        record: &FileRecord,
    ) -> Result<(), Failure> {
        if capability.rights.allows(Rights::KEEP_SET_ID) || !record.may_be_set_id() {
            return Ok(());
        }
        Box::pin(self.clear_set_id(partition, capability.fid)).await
    }

    async fn clear_set_id(&self, partition: &Partition, fid: Fid) -> Result<(), Failure> {
        let Some(record) =
            self.records.live_record(partition, fid).filter(FileRecord::may_be_set_id)
        else {
            return Ok(());
        };
        let bfs_handle = self.records.bfs_handle(&record.key);
        match self.ctx.retry_if_stale(|| self.ctx.bfs.clear_set_id(&bfs_handle)).await {
            Ok(_) => Ok(()),
            Err(BfsError::Errno(libc::ESTALE)) if record.rare().deleted => Ok(()),
            // The client still has its data, and waits.
            Err(error @ (BfsError::Errno(libc::EIO) | BfsError::Unavailable(_))) => {
                Err(Failure::new(Code::Busy, error.to_string()))
            }
            Err(error) => Err(to_failure(&error)),
        }
    }
}
