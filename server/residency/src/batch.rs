//! Plans the reads and writes of a sync. This module does no I/O.
//!
//! Fragments are sorted by file offset and split into batches. A batch is the data held in memory
//! at one time: up to [`BATCH_BYTES`] of buffers, all within one aligned range of the file.
//! Fragments that are adjacent in the file share a buffer. Fragments that are close together in one
//! parity group share a read.

use std::collections::BTreeMap;

use bb_partition::region::mutation::Written;
use bb_proto::{Fragment, PgDescriptor, PgId};
use bb_runtime::{SLAB_BYTES_MAX, SLAB_BYTES_MIN};

/// Maximum size of a batch, and the alignment of batch boundaries in the file.
pub(super) const BATCH_BYTES: u64 = bb_bfs::posix::STRIPE_BYTES as u64;
/// Maximum buffer size. A buffer never crosses a multiple of this file offset.
const BUFFER_BYTES: u64 = SLAB_BYTES_MAX as u64;
/// Two ranges of a parity group with at most this gap are read together. A separate request would
/// cost as much as reading the gap.
const GAP_BYTES: u32 = 64 << 10;
/// Maximum read size: half of a full parity group.
const READ_BYTES_MAX: u32 = 1 << 20;

/// A range of the file and its location in a parity group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SyncExtent {
    /// Index into the round's parity groups.
    pub group: usize,
    pub fragment: Fragment,
}

/// The file range that one buffer of a batch holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub offset: u64,
    pub len: usize,
}

/// A range to read from a parity group, and the extents in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PgRead {
    pub group: usize,
    pub from: u32,
    pub to: u32,
    pub extents: Vec<SyncExtent>,
}

/// Extents that are read, buffered and written together.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ExtentBatch {
    pub spans: Vec<Span>,
    /// Sorted by file offset. Each is within one span.
    pub extents: Vec<SyncExtent>,
}

/// The data that one round of a sync writes.
#[derive(Clone, Debug, Default)]
pub(super) struct SyncRound {
    pub groups: Vec<PgDescriptor>,
    /// Sorted by file offset, without overlap.
    pub extents: Vec<SyncExtent>,
}

impl SyncExtent {
    fn slice(self, from: u64, to: u64) -> Self {
        let Fragment { offset, pg_offset, .. } = self.fragment;
        let skipped = u32::try_from(from - offset).expect("within the extent");
        let len = u32::try_from(to - from).expect("within the extent");
        let fragment = Fragment { offset: from, pg_offset: pg_offset + skipped, len };
        Self { group: self.group, fragment }
    }
}

impl Span {
    const fn end(&self) -> u64 {
        self.offset + self.len as u64
    }
}

impl ExtentBatch {
    /// Splits extents, sorted by file offset, into batches.
    pub(super) fn split(extents: &[SyncExtent]) -> Vec<Self> {
        let mut batches: Vec<Self> = Vec::new();
        for whole in extents {
            let (mut at, end) = (whole.fragment.offset, whole.fragment.end());
            while at < end {
                let boundary = (at / BUFFER_BYTES + 1) * BUFFER_BYTES;
                let extent = whole.slice(at, end.min(boundary));
                let fits = batches.last().is_some_and(|batch| batch.has_space_for(&extent));
                if !fits {
                    batches.push(Self::default());
                }
                if let Some(batch) = batches.last_mut() {
                    batch.push(extent);
                }
                at = extent.fragment.end();
            }
        }
        batches
    }

    fn has_space_for(&self, extent: &SyncExtent) -> bool {
        let Some(first) = self.spans.first() else { return true };
        let same = first.offset / BATCH_BYTES == extent.fragment.offset / BATCH_BYTES;
        same && (self.continues(extent) || self.buffer_bytes() < BATCH_BYTES)
    }

    fn continues(&self, extent: &SyncExtent) -> bool {
        let at = extent.fragment.offset;
        self.spans.last().is_some_and(|s| s.end() == at && !at.is_multiple_of(BUFFER_BYTES))
    }

    fn push(&mut self, extent: SyncExtent) {
        let len = extent.fragment.len as usize;
        assert!(
            self.spans.last().is_none_or(|last| last.end() <= extent.fragment.offset),
            "the extents of a batch are sorted and disjoint"
        );
        if self.continues(&extent) {
            if let Some(span) = self.spans.last_mut() {
                span.len += len;
                assert!(span.len <= SLAB_BYTES_MAX, "a span fits in one buffer");
            }
        } else {
            self.spans.push(Span { offset: extent.fragment.offset, len });
        }
        self.extents.push(extent);
    }

    /// Memory used by the batch's buffers. Slab sizes are powers of two.
    pub(super) fn buffer_bytes(&self) -> u64 {
        self.spans.iter().map(|s| s.len.next_power_of_two().max(SLAB_BYTES_MIN) as u64).sum()
    }

    /// The span that holds an offset.
    pub(super) fn span_of(&self, offset: u64) -> usize {
        self.spans.partition_point(|span| span.offset <= offset).saturating_sub(1)
    }

    /// The reads for this batch, by parity group, with nearby ranges merged.
    pub(super) fn reads(&self) -> Vec<PgRead> {
        let mut by_group: BTreeMap<usize, Vec<SyncExtent>> = BTreeMap::new();
        for extent in &self.extents {
            by_group.entry(extent.group).or_default().push(*extent);
        }
        let mut reads: Vec<PgRead> = Vec::new();
        for (group, mut extents) in by_group {
            extents.sort_unstable_by_key(|extent| extent.fragment.pg_offset);
            for extent in extents {
                let from = extent.fragment.pg_offset;
                let to = from + extent.fragment.len;
                match reads.last_mut() {
                    Some(read)
                        if read.group == group
                            && from <= read.to.saturating_add(GAP_BYTES)
                            && to.max(read.to) - read.from <= READ_BYTES_MAX =>
                    {
                        read.to = read.to.max(to);
                        read.extents.push(extent);
                    }
                    _ => reads.push(PgRead { group, from, to, extents: vec![extent] }),
                }
            }
        }
        reads
    }
}

/// The contiguous file ranges that the sorted `extents` cover, in order.
pub(super) fn runs(extents: &[SyncExtent]) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for extent in extents {
        match runs.last_mut() {
            Some(run) if run.1 == extent.fragment.offset => run.1 = extent.fragment.end(),
            _ => runs.push((extent.fragment.offset, extent.fragment.end())),
        }
    }
    runs
}

/// Converts sorted `extents` to the list for the log record, merging contiguous ones.
pub(super) fn written(groups: &[PgDescriptor], extents: &[SyncExtent]) -> Vec<Written> {
    let mut list: Vec<Written> = Vec::new();
    let name = |extent: &SyncExtent| -> PgId { groups[extent.group].pg };
    for extent in extents {
        let (pg, next) = (name(extent), extent.fragment);
        assert!(
            list.last().is_none_or(|last| last.fragment.end() <= next.offset),
            "the written extents are sorted and disjoint"
        );
        if let Some(last) = list.last_mut()
            && last.pg == pg
            && last.fragment.end() == next.offset
            && last.fragment.pg_offset + last.fragment.len == next.pg_offset
        {
            last.fragment.len += next.len;
        } else {
            list.push(Written { pg, fragment: next });
        }
    }
    list
}

#[cfg(test)]
#[path = "batch_tests.rs"]
mod tests;
