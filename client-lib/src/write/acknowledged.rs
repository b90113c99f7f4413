//! Writes that the caller has already reported as successful.

use crate::accounting::usage::Meter;
use crate::error::{Error, Result};
use crate::file::File;

impl File {
    /// A write that ends at or below this offset can fail only as a buffered write does later, so
    /// a caller may report its success in advance. The result is 0 if the file has an error or
    /// a tight QoS limit, is strict, or has yet to obtain the right to write. A coherent open also
    /// needs a pass from its [gate](Self::write_gate).
    pub fn acknowledgeable_end(&self) -> u64 {
        let file = self.current();
        let may_write = file.check_access(bb_proto::Rights::WRITE).is_ok()
            && file.local.is_none()
            && !file.is_strict()
            && !file.commits_next_write.get()
            && !file.opened.is_deferred()
            && file.may_queue_writes()
            && file.opened.check().is_ok();
        if may_write { file.inode.size_max.get() } else { 0 }
    }

    /// Like [`Self::pwrite`], but fsync and close report a failure. A `meter` replaces the meter of
    /// the open.
    pub async fn pwrite_acknowledged(&self, meter: Option<&Meter>, data: &[u8], offset: u64) {
        let write = self.pwrite_for(meter.unwrap_or(&self.client.meter), data, offset);
        self.run_acknowledged(data.len(), std::pin::pin!(write)).await;
    }

    /// Like [`Self::pwrite_acknowledged`], for any `write` of `wanted` bytes to this file.
    pub async fn run_acknowledged(
        &self,
        wanted: usize,
        write: impl Future<Output = Result<usize>>,
    ) {
        // The write would fail with this open's error, which must not reach later opens.
        if self.current().opened.check().is_err() {
            return;
        }
        match write.await {
            Ok(len) if len == wanted => {}
            Ok(_) => self
                .current()
                .inode
                .fail(Error::errno_of(libc::EFBIG, "a write exceeded the maximum file size")),
            Err(error) => self.current().inode.fail(error),
        }
    }
}
