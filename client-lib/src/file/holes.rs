//! Finds data and holes. A range is a hole if neither the buffer nor the backing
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

/// Each range of data takes several requests to find, so shorter ones are extended to this length.
const DATA_RANGE_BYTES_MIN: u64 = 64 << 10;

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
    /// Returns the first offset at or after `offset` that has data, as `SEEK_DATA` does.
    ///
    /// # Errors
    /// [`Error`], with `ENXIO` if there is none.
    pub async fn seek_data(&self, offset: u64) -> Result<u64> {
        let file = self.on_server().await?;
        let Some((registered, size)) = file.begin_seek(offset).await? else { return Ok(offset) };
        let found = file.first_data(&registered, offset..size).await?;
        if found < size { Ok(found) } else { Err(no_data()) }
    }

    /// The first offset in a range that has data, or the end of the range.
    async fn first_data(&self, registered: &Registered, range: Range<u64>) -> Result<u64> {
        let Range { start: offset, end } = range;
        let start = |data: Option<Range<u64>>| data.map_or(end, |data| data.start.min(end));
        let mut found = start(self.backing_data(offset).await?);
        if registered.next(offset).is_some_and(|next| next < found) {
            found = self.first_buffered(registered, offset..found, true).await?;
            if found > offset {
                found = found.min(start(self.backing_data(offset).await?));
            }
        }
        Ok(found)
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
        file.first_hole(&registered, offset..size).await
    }

    /// The first offset in a range that is in a hole, or the end of the range.
    async fn first_hole(&self, registered: &Registered, range: Range<u64>) -> Result<u64> {
        let Range { start: mut at, end } = range;
        while at < end {
            at = self.first_buffered(registered, at..end, false).await?;
            match if at < end { self.backing_data(at).await? } else { None } {
                Some(data) if data.contains(&at) => at = data.end,
                _ => break,
            }
        }
        Ok(at.min(end))
    }

    /// The parts of `range` that may have data, including the committed writes of other clients.
    pub(super) async fn data_ranges(&self, range: Range<u64>) -> Result<Vec<Range<u64>>> {
        self.check_writers(range.clone()).await?;
        self.client.inner.writer.flush(&self.inode).await?;
        self.discard_cached_state();
        let registered = Registered::of(&self.client.inner.files.query_size(&self.inode).await?);
        let end = range.end.min(self.inode.size());
        let mut ranges = Vec::new();
        let mut at = range.start;
        while at < end {
            let start = self.first_data(&registered, at..end).await?;
            let past_start = (start + DATA_RANGE_BYTES_MIN).min(end);
            at = self.first_hole(&registered, past_start..end).await?;
            if start < at {
                ranges.push(start..at);
            }
        }
        Ok(ranges)
    }

    /// Returns the registered regions and the size. Returns `None` if the open does not permit
    /// reading the fragment map. The file then counts as having no holes.
    async fn begin_seek(&self, offset: u64) -> Result<Option<(Registered, u64)>> {
        self.check_writers(offset..u64::MAX).await?;
        self.client.inner.writer.flush(&self.inode).await?;
        let state = self.client.inner.files.query_size(&self.inode).await?;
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
            if self.flags() & libc::O_ACCMODE == libc::O_WRONLY {
                // This open may not read the fragment map, so the whole region counts as buffered.
                if wanted {
                    return Ok(at);
                }
                at = (at + 1).next_multiple_of(1 << registered.region_log2);
                continue;
            }
            let end = (at | (inner.options.map_piece_bytes - 1)).saturating_add(1).min(range.end);
            let (capability, mut extents) = (self.opened.capability.get(), Vec::new());
            inner
                .reader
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
