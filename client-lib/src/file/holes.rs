//! Finds data and holes, and extends files. A range is a hole if neither the buffer nor the backing
//! file system has data in it.
//!
//! A sync and a purge move data from the buffer to the backing file system. Each search therefore
//! asks the backing file system last.

use std::ops::Range;

use bb_proto::meta::{FileState, NamespaceOp, OpNextData};

use super::File;
use super::inode::RUN_REGIONS;
use crate::error::{Error, Result};
use crate::namespace::ReplyDetail;
use crate::read::ExtentSource;
use crate::read::readahead::LookupScope;

/// The regions of a file that can have buffered data.
struct Registered {
    region_log2: u32,
    /// Sorted ranges of region numbers.
    regions: Vec<Range<u64>>,
}

impl Registered {
    fn of(state: &FileState) -> Self {
        let run = u64::from(RUN_REGIONS);
        let whole = state.runs.iter().map(|at| u64::from(*at) * run..(u64::from(*at) + 1) * run);
        let partial = state.run_ends.iter().map(|end| u64::from(*end) / run * run..u64::from(*end));
        let mut regions: Vec<_> = whole.chain(partial).collect();
        regions.sort_by_key(|range| range.start);
        Self { region_log2: state.region_log2, regions }
    }

    /// The first offset at or after `offset` that is in a registered region.
    fn next(&self, offset: u64) -> Option<u64> {
        let range = self.regions.iter().find(|range| offset >> self.region_log2 < range.end)?;
        Some(offset.max(range.start << self.region_log2))
    }
}

impl File {
    /// Extends the file to `offset + len` bytes if it is shorter. `mode` is that of fallocate(2).
    /// No space is reserved, so `FALLOC_FL_KEEP_SIZE` leaves nothing to do.
    ///
    /// # Errors
    /// [`Error`], with `EOPNOTSUPP` for any other mode.
    pub async fn allocate(&self, mode: i32, offset: u64, len: u64) -> Result<()> {
        if len == 0 {
            return Err(Error::errno_of(libc::EINVAL, "the length must not be 0"));
        }
        if mode & !libc::FALLOC_FL_KEEP_SIZE != 0 {
            return Err(Error::errno_of(libc::EOPNOTSUPP, "fallocate can only extend a file"));
        }
        self.check_access(bb_proto::Rights::WRITE)?;
        if self.local.is_some() {
            return Box::pin(self.on_server().await?.allocate(mode, offset, len)).await;
        }
        let (inner, inode, end) = (&self.client.inner, &self.inode, offset.saturating_add(len));
        inode.writable_len(end - 1, 1)?;
        if mode != 0 {
            return Ok(());
        }
        self.begin_write().await?;
        // The server ignores the size if another client has truncated the file meanwhile.
        while inner.query_size(inode).await?.size < end {
            let mtime_ns = inner.rt().wall().0;
            inode.mtime_ns.set(mtime_ns);
            if inner.update_size(inode, end, 0, false).await?.size >= end {
                inode.mtime_acknowledged(mtime_ns);
                break;
            }
        }
        Ok(())
    }

    /// Returns the first offset at or after `offset` that has data, as `SEEK_DATA` does.
    ///
    /// # Errors
    /// [`Error`], with `ENXIO` if there is none.
    pub async fn seek_data(&self, offset: u64) -> Result<u64> {
        let file = self.on_server().await?;
        let Some((registered, size)) = file.begin_seek(offset).await? else { return Ok(offset) };
        let start = |data: Option<Range<u64>>| data.map_or(size, |data| data.start.min(size));
        let mut found = start(file.backing_data(offset).await?);
        if registered.next(offset).is_some_and(|next| next < found) {
            found = file.first_buffered(&registered, offset..found, true).await?;
            if found > offset {
                found = found.min(start(file.backing_data(offset).await?));
            }
        }
        if found < size { Ok(found) } else { Err(no_data()) }
    }

    /// Returns the first offset at or after `offset` that is in a hole or is the file's end, as
    /// `SEEK_HOLE` does.
    ///
    /// # Errors
    /// [`Error`], with `ENXIO` if `offset` is not within the file.
    pub async fn seek_hole(&self, offset: u64) -> Result<u64> {
        let file = self.on_server().await?;
        let Some((registered, size)) = file.begin_seek(offset).await? else {
            return Ok(file.inode.size());
        };
        let mut at = offset;
        while at < size {
            at = file.first_buffered(&registered, at..size, false).await?;
            match if at < size { file.backing_data(at).await? } else { None } {
                Some(data) if data.contains(&at) => at = data.end,
                _ => break,
            }
        }
        Ok(at.min(size))
    }

    /// Returns the registered regions and the size. Returns `None` if the open does not permit
    /// reading the fragment map. The file then counts as having no holes.
    async fn begin_seek(&self, offset: u64) -> Result<Option<(Registered, u64)>> {
        self.client.inner.flush(&self.inode).await?;
        let state = self.client.inner.query_size(&self.inode).await?;
        if offset >= self.inode.size() {
            return Err(no_data());
        }
        let may_read = self.flags() & libc::O_ACCMODE != libc::O_WRONLY;
        Ok(may_read.then(|| (Registered::of(&state), self.inode.size())))
    }

    /// Returns the first offset in `range` that the buffer has data for, or with `wanted` false,
    /// has none for. Returns the end of the range if there is no such offset.
    async fn first_buffered(
        &self,
        registered: &Registered,
        range: Range<u64>,
        wanted: bool,
    ) -> Result<u64> {
        let (inner, mut at) = (&self.client.inner, range.start);
        while at < range.end {
            match registered.next(at) {
                Some(next) if next == at => {}
                _ if !wanted => return Ok(at),
                next => {
                    at = next.unwrap_or(range.end);
                    continue;
                }
            }
            let end = (at | (inner.options.map_piece_bytes - 1)).saturating_add(1).min(range.end);
            let (capability, mut extents) = (self.opened.capability.get(), Vec::new());
            inner
                .plan(&self.inode, &capability, &(at..end), LookupScope::Forward, &mut extents)
                .await?;
            let is_buffered = |source: &ExtentSource| matches!(source, ExtentSource::Group { .. });
            if let Some(found) = extents.iter().find(|extent| is_buffered(&extent.source) == wanted)
            {
                return Ok(found.range.start);
            }
            at = end;
        }
        Ok(range.end)
    }

    /// The first range at or after `offset` that has data on the backing file system.
    async fn backing_data(&self, offset: u64) -> Result<Option<Range<u64>>> {
        let file = self.proof().ok_or_else(|| Error::Protocol("missing BFS handle".into()))?;
        let op = NamespaceOp::NextData(OpNextData { file, offset });
        let reply = self.client.admitted_op(op, ReplyDetail::Attributes).await?;
        Ok(reply.data.map(|data| data.start.max(offset)..data.end))
    }
}

fn no_data() -> Error {
    Error::errno_of(libc::ENXIO, "the file has no data at or after this offset")
}
