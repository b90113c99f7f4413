//! fallocate(2). The buffer cannot record a hole over data on the backing file system, so punching
//! writes zeros. See decision 73.

use std::ops::Range;

use libc::{FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE};

use super::File;
use crate::error::{Error, Result};

/// The size of one write of zeros. A single one needs no check for room.
const ZEROS_BYTES: u64 = 1 << 20;

impl File {
    /// Changes a range as fallocate(2) does with this `mode`. It reserves and frees no space.
    /// `FALLOC_FL_PUNCH_HOLE` and `FALLOC_FL_ZERO_RANGE` write zeros over the data in the range.
    ///
    /// # Errors
    /// [`Error`], with `EOPNOTSUPP` for any other mode. If the buffer could not hold the zeros, the
    /// call changes nothing and fails with `ENOSPC`.
    pub async fn allocate(&self, mode: i32, offset: u64, len: u64) -> Result<()> {
        if len == 0 {
            return Err(Error::errno_of(libc::EINVAL, "the length must not be 0"));
        }
        let keeps_size = mode & FALLOC_FL_KEEP_SIZE != 0;
        let writes_zeros = match mode & !FALLOC_FL_KEEP_SIZE {
            0 => false,
            FALLOC_FL_ZERO_RANGE => true,
            FALLOC_FL_PUNCH_HOLE if keeps_size => true,
            _ => {
                let why = "fallocate can only extend a file, punch a hole or zero a range";
                return Err(Error::errno_of(libc::EOPNOTSUPP, why));
            }
        };
        self.check_access(bb_proto::Rights::WRITE)?;
        let file = self.on_server().await?;
        let end = offset.saturating_add(len);
        file.inode.writable_len(end - 1, 1)?;
        if writes_zeros {
            Box::pin(file.zero(offset..end)).await?;
        }
        if keeps_size { Ok(()) } else { file.extend(end).await }
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        let ranges = self.data_ranges(range).await?;
        let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        if bytes > ZEROS_BYTES && bytes > self.client.buffer_room().await {
            let why = format!("the buffer cannot hold {} MiB of zeros", bytes.div_ceil(1 << 20));
            return Err(Error::errno_of(libc::ENOSPC, why));
        }
        let write_len = |bytes: u64| usize::try_from(bytes.min(ZEROS_BYTES)).unwrap_or(0);
        let zeros = vec![0; write_len(bytes)];
        for Range { start: mut at, end } in ranges {
            while at < end {
                let data = [&zeros[..write_len(end - at)]];
                at += self.write_placed(&data, at, false, &self.client.meter).await? as u64;
            }
        }
        // Buffered zeros would extend the file again after another client's truncate.
        self.client.inner.writer.write_back(&self.inode, false).await
    }

    async fn extend(&self, end: u64) -> Result<()> {
        let inner = &self.client.inner;
        let inode = &self.inode;
        self.begin_write().await?;
        // Another client must not take the old size from its cache.
        let _hold = self.claim_write(end - 1..end).await?;
        // The server ignores the size if another client has truncated the file meanwhile.
        while inner.files.query_size(inode).await?.size < end {
            let mtime_ns = inner.rt().wall().0;
            inode.mtime_ns.set(mtime_ns);
            if inner.files.update_size(inode, end, false).await?.size >= end {
                inode.mtime_acknowledged(mtime_ns);
                break;
            }
        }
        Ok(())
    }
}
