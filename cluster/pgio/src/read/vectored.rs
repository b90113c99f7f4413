//! Vectored reads: several non-contiguous ranges of one block in one request. Used by readahead.

use std::ops::Range;

use bb_erasure::crc32c_chunks;
use bb_proto::{Capability, GetBlock, GetBlockReply, Kind, PgDescriptor};
use bb_transport::Outgoing;

use crate::devices::IoKind;
use crate::io::{DeviceRoute, PgIo};
use crate::layout::BlockLayout;
use crate::read::PgSlice;

/// A range of chunks in a block.
type ChunkRun = Range<usize>;

impl PgIo {
    /// Reads `ranges` of a group's data and returns one slice for each. The ranges must be sorted,
    /// disjoint and in one block.
    ///
    /// Does not retry or reconstruct. If it returns `None`, use [`PgIo::fetch`] to get the data or
    /// the error.
    pub async fn fetch_vectored(
        &self,
        capability: &Capability,
        descriptor: &PgDescriptor,
        ranges: &[Range<usize>],
    ) -> Option<Vec<PgSlice>> {
        let layout = BlockLayout::of(&descriptor.body).ok()??;
        let pg_layout = layout.pg_layout;
        let index = ranges.first()?.start / pg_layout.block_bytes();
        let base = index * pg_layout.block_bytes();
        let inside = |range: &Range<usize>| {
            base <= range.start
                && range.start < range.end
                && range.end <= base + pg_layout.block_bytes()
        };
        let disjoint = ranges.is_sorted_by(|one, next| one.end <= next.start);
        if index >= pg_layout.geometry.data() || !ranges.iter().all(inside) || !disjoint {
            return None;
        }
        let runs = runs_of(ranges, base, pg_layout.chunk_log2);
        let device = layout.members[index].device;
        let (map, now) = (self.view.map(), self.rt.now());
        let DeviceRoute::At(address, fence) = self.route(device) else { return None };
        if self.devices.is_unresponsive(&map, device, now) {
            return None;
        }
        let small = |n: usize| u16::try_from(n).ok();
        let numbers = runs.iter().map(|run| Some((small(run.start)?, small(run.len())?)));
        let mut numbers = numbers.collect::<Option<Vec<_>>>()?.into_iter();
        let (chunk_first, chunk_count) = numbers.next()?;
        let body = GetBlock {
            pg: descriptor.pg,
            capability: *capability,
            index: u8::try_from(index).ok()?,
            chunk_log2: pg_layout.chunk_log2,
            chunk_first,
            chunk_count,
            extra_runs: numbers.collect(),
            pages: 0..0,
        }
        .encode();
        let bytes = runs.iter().map(ChunkRun::len).sum::<usize>() << pg_layout.chunk_log2;
        let (mut sink, _permit) = self.take_one_for_read(bytes).await;
        sink.set_len(bytes);
        self.count(|stats| stats.gets += 1);
        let sent_at = self.rt.now();
        let _in_flight = self.devices.begin(&map, device, IoKind::Read, sent_at);
        let request =
            Outgoing::new(Kind::GetBlock, self.limits.class, self.limits.get_timeout, body)
                .to(device.0, fence)
                .with_sink(sink);
        let reply = match self.caller.call(&address, request).await {
            Ok(reply) => reply,
            Err(error) => {
                self.record_error(device, &error);
                return None;
            }
        };
        let now = self.rt.now();
        self.record_load(device, reply.vitals);
        self.devices.record_success(device, IoKind::Read, now.since(sent_at), now);
        let (payload, crcs) = (reply.payload?.freeze(), GetBlockReply::crcs(&reply.body).ok()?);
        let valid =
            payload.len() == bytes && crc32c_chunks(&payload, 1 << pg_layout.chunk_log2).eq(crcs);
        if !valid {
            tracing::warn!(device = device.0, index, "{}", crate::CORRUPT_BLOCK_WARNING);
            return None;
        }
        let cut = |range: &Range<usize>| {
            let at = payload_offset(&runs, range.start - base, pg_layout.chunk_log2);
            PgSlice { pg_offset: range.start, bytes: payload.slice(at..at + range.len()) }
        };
        Some(ranges.iter().map(cut).collect())
    }
}

/// The runs of chunks that cover these ranges of a block that starts at `base`. Adjacent runs are
/// merged.
fn runs_of(ranges: &[Range<usize>], base: usize, chunk_log2: u8) -> Vec<ChunkRun> {
    let mut runs: Vec<ChunkRun> = Vec::with_capacity(ranges.len());
    for range in ranges {
        let first = (range.start - base) >> chunk_log2;
        let end = (range.end - base).div_ceil(1 << chunk_log2);
        match runs.last_mut() {
            Some(last) if first <= last.end => last.end = last.end.max(end),
            _ => runs.push(first..end),
        }
    }
    runs
}

/// Maps offset `within` in the block to its offset in the payload of these runs.
fn payload_offset(runs: &[ChunkRun], within: usize, chunk_log2: u8) -> usize {
    let chunk = within >> chunk_log2;
    let before: usize = runs.iter().take_while(|run| run.end <= chunk).map(ChunkRun::len).sum();
    let start = runs.iter().find(|run| run.contains(&chunk)).map_or(0, |run| run.start);
    within - (start << chunk_log2) + (before << chunk_log2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn payload_offset_locates_every_requested_byte(
            lens in proptest::collection::vec((1_usize..9_000, 0_usize..20_000), 1..12),
            base in 0_usize..3,
        ) {
            const LOG2: u8 = 12;
            let base = base << 20;
            let (mut at, mut ranges) = (base, Vec::new());
            for (len, gap) in lens {
                at += gap;
                ranges.push(at..at + len);
                at += len;
            }
            let runs = runs_of(&ranges, base, LOG2);
            prop_assert!(runs.windows(2).all(|pair| pair[0].end < pair[1].start));
            // The payload, as offsets in the block.
            let offsets = |run: &ChunkRun| run.start << LOG2..run.end << LOG2;
            let payload: Vec<usize> = runs.iter().flat_map(offsets).collect();
            for range in &ranges {
                let from = payload_offset(&runs, range.start - base, LOG2);
                let found = &payload[from..from + range.len()];
                prop_assert!(found.iter().copied().eq(range.start - base..range.end - base));
            }
        }
    }
}
