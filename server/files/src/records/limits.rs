//! Checks that refuse a change before it is logged, if the backing file system would not accept it.

use bb_bfs::{BfsError, confirmed};
use bb_partition::file::record::FileRecord;
use bb_partition::size_limit::SizeLimit;
use bb_proto::{Capability, Failure, Rights};

use super::Records;

impl Records {
    /// The maximum size of a file.
    pub fn size_limit(&self, record: &FileRecord) -> SizeLimit {
        SizeLimit::new(self.ctx.bfs.properties().file_size_max, u32::from(record.region_log2))
    }

    /// Checks a truncate before its intent is logged. After that, the regions drop their data even
    /// if the backing file system refuses.
    pub(crate) async fn check_truncate(
        &self,
        capability: &Capability,
        record: &FileRecord,
        size: u64,
    ) -> Result<(), Failure> {
        self.size_limit(record).check(size)?;
        if capability.rights.allows(Rights::SERVER) {
            // A truncate by path or `O_TRUNC` has just opened the file for writing.
            return Ok(());
        }
        let writable = self.ctx.bfs.check_writable(&self.bfs_handle(&record.key)).await;
        match confirmed(&*self.ctx.bfs, writable).await {
            Err(BfsError::Errno(errno @ (libc::EPERM | libc::EROFS | libc::ETXTBSY))) => {
                Err(Failure::errno(errno, "the file cannot be modified on the backing file system"))
            }
            // Other errors may be transient, and the truncate is redone until it completes.
            _ => Ok(()),
        }
    }
}
