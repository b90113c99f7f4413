//! The fast path for small reads: one range of one block on a healthy member. It sends a single
//! request and uses little memory. On any problem, [`PgIo::gather`] takes over.

use std::future::Future;
use std::ops::Range;
use std::pin::pin;

use bb_proto::{Capability, Kind, PAGE_LOG2, PgDescriptor, PgId};
use bb_runtime::{Buf, Instant};
use bb_transport::{Answer, CallError, CallFuture, Outgoing};
use futures_util::FutureExt;
use futures_util::future::{Either, select};

use super::degraded::{Awaited, Done, ReadOptions, ReadReport};
use crate::ReadError;
use crate::devices::Work;
use crate::get::Want;
use crate::io::{PgIo, Place};
use crate::layout::BlockLayout;

/// A single-request read: the chunks or pages to fetch, and the wanted bytes within them.
struct Lone<'a> {
    layout: BlockLayout<'a>,
    want: Want,
    /// Pages of the single chunk. Empty if whole chunks are read.
    pages: Range<u8>,
    /// The wanted byte range in the block.
    part: Range<usize>,
}

impl Lone<'_> {
    /// The byte range of the block that the reply contains.
    fn asked(&self) -> Range<usize> {
        let chunks = &self.want.chunks;
        let (log2, at) = (self.layout.shape.chunk_log2, usize::from(chunks.start));
        if self.pages.is_empty() {
            return at << log2..usize::from(chunks.end) << log2;
        }
        let page = |page: u8| (at << log2) + (usize::from(page) << PAGE_LOG2);
        page(self.pages.start)..page(self.pages.end)
    }

    /// Slices the wanted bytes out of a buffer that starts at offset `from` in the block.
    fn cut(&self, buf: &Buf, from: usize) -> Buf {
        buf.slice(self.part.start - from..self.part.end - from)
    }

    /// Slices the wanted bytes out of the whole chunks that the general path returned.
    fn cut_done(&self, (mut bufs, report): Done) -> Option<(Buf, ReadReport)> {
        let from = usize::from(self.want.chunks.start) << self.layout.shape.chunk_log2;
        Some((self.cut(&bufs.pop()?, from), report))
    }
}

impl PgIo {
    /// Reads `len` bytes at `pg_offset` of the group's data on the fast path.
    ///
    /// Returns `None` unless the range is in one block, its member is healthy, and the request can
    /// be sent without waiting. The future yields `None` if one reply is not enough. In both cases,
    /// fall back to [`PgIo::fetch`].
    pub fn fetch_at_once<'a>(
        &'a self,
        capability: &'a Capability,
        descriptor: &'a PgDescriptor,
        pg_offset: usize,
        len: usize,
    ) -> Option<impl Future<Output = Option<Buf>> + 'a> {
        let layout = BlockLayout::of(&descriptor.body).ok()??;
        let block_bytes = layout.shape.block_bytes();
        let (index, from) = (pg_offset / block_bytes, pg_offset % block_bytes);
        if len == 0 || from + len > block_bytes || index >= layout.shape.geometry.data() {
            return None;
        }
        let part = (index, from..from + len);
        let got = self.lone(capability, descriptor.pg, layout, part, ReadOptions::default())?;
        Some(got.map(|got| got.ok().flatten().map(|(buf, _)| buf)))
    }

    /// Reads the byte range `part` of block `index`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub(crate) async fn stretch(
        &self,
        capability: &Capability,
        pg: PgId,
        layout: &BlockLayout<'_>,
        (index, part): (usize, Range<usize>),
        options: ReadOptions,
    ) -> Result<(Buf, ReadReport), ReadError> {
        let got = pin!(self.lone(capability, pg, *layout, (index, part.clone()), options));
        if let Some(got) = got.as_pin_mut()
            && let Some(done) = got.await?
        {
            return Ok(done);
        }
        let lone = Lone::new(*layout, index, part);
        let wants = std::slice::from_ref(&lone.want);
        // Boxed to keep the fast path's future small.
        let done = Box::pin(self.gather(capability, pg, layout, wants, options)).await?;
        lone.cut_done(done).ok_or(ReadError::Unreachable)
    }

    /// Starts a fast-path read, or returns `None` if it would have to wait first. The future yields
    /// `None` if the general path is needed. It releases all buffers first, because that path waits
    /// for buffers (invariant 14, no deadlock when full).
    fn lone<'a>(
        &'a self,
        capability: &'a Capability,
        pg: PgId,
        layout: BlockLayout<'a>,
        (index, part): (usize, Range<usize>),
        options: ReadOptions,
    ) -> Option<impl Future<Output = Result<Option<(Buf, ReadReport)>, ReadError>> + 'a> {
        let lone = Lone::new(layout, index, part);
        let (device, asked) = (layout.members[index].device, lone.asked());
        let (map, now) = (self.view.map(), self.rt.turn_began());
        let Place::At(address, fence) = self.place(device) else { return None };
        if self.devices.is_silent(&map, device, now) || lone.want.chunks.end > layout.chunks() {
            return None;
        }
        let (mut sink, permit) = self.try_take_for_read(asked.len())?;
        sink.set_len(asked.len());
        let get = lone.want.question(capability, pg, &layout, lone.pages.clone());
        let request =
            Outgoing::new(Kind::GetBlock, self.limits.class, self.limits.get_timeout, get.encode())
                .to(device.0, fence)
                .with_sink(sink);
        self.late_reads.earn();
        self.count(|stats| stats.gets += 1);
        let under_way = self.devices.begin(&map, device, Work::Read, now);
        let late = self.devices.read_late(device);
        let mut call = self.caller.call(&address, request);
        Some(async move {
            // Hold both until the read completes.
            let _ = (&permit, &under_way);
            let answer = match self.rt.timeout(late, &mut call).await {
                Ok(answer) => answer,
                Err(_) => {
                    let others = self.with_others(capability, pg, &lone, options, now, call);
                    return Box::pin(others).await;
                }
            };
            Ok(self.take(&lone, now, answer).map(|buf| (buf, ReadReport::default())))
        })
    }

    /// Hedges the request sent at `began`, if that is possible without waiting. The first result
    /// wins.
    async fn with_others(
        &self,
        capability: &Capability,
        pg: PgId,
        lone: &Lone<'_>,
        options: ReadOptions,
        began: Instant,
        call: CallFuture,
    ) -> Result<Option<(Buf, ReadReport)>, ReadError> {
        let wants = std::slice::from_ref(&lone.want);
        let awaited = Awaited { index: lone.want.index, began };
        let others = self.instead(capability, pg, &lone.layout, wants, options, awaited);
        match select(call, pin!(others)).await {
            // If the reply is an error, drop the hedge too: it is still counting on this request.
            Either::Left((answer, _)) => {
                Ok(self.take(lone, began, answer).map(|buf| (buf, ReadReport::default())))
            }
            Either::Right((done, _)) => Ok(done?.and_then(|done| lone.cut_done(done))),
        }
    }

    /// Verifies a reply and returns the wanted bytes.
    fn take(
        &self,
        lone: &Lone<'_>,
        began: Instant,
        answer: Result<Answer, CallError>,
    ) -> Option<Buf> {
        let device = lone.layout.members[lone.want.index].device;
        let answer = answer.map_err(|error| self.note_error(device, &error)).ok()?;
        self.answered(device, answer.vitals, began);
        let asked = lone.asked();
        let chunk_bytes =
            if lone.pages.is_empty() { 1 << lone.layout.shape.chunk_log2 } else { asked.len() };
        let sizes = (asked.len(), chunk_bytes);
        let buf = self.checked(&lone.layout, &lone.want, sizes, &answer.body, answer.payload?);
        Some(lone.cut(&buf.ok()?, asked.start))
    }
}

impl<'a> Lone<'a> {
    fn new(layout: BlockLayout<'a>, index: usize, part: Range<usize>) -> Self {
        let log2 = layout.shape.chunk_log2;
        let small = |n: usize| u16::try_from(n).unwrap_or(u16::MAX);
        let chunks = small(part.start >> log2)..small(part.end.div_ceil(1 << log2));
        let pages = pages_of(&part, log2).unwrap_or(0..0);
        Self { layout, want: Want { index, chunks }, pages, part }
    }
}

/// The pages that a range of a block touches, or `None` unless they are a proper part of one chunk.
fn pages_of(part: &Range<usize>, chunk_log2: u8) -> Option<Range<u8>> {
    let chunk = part.start >> chunk_log2;
    let inside = part.start - (chunk << chunk_log2)..part.end - (chunk << chunk_log2);
    let pages = inside.start >> PAGE_LOG2..inside.end.div_ceil(1 << PAGE_LOG2);
    let all = 1_usize << (chunk_log2 - PAGE_LOG2);
    if pages.end > all || pages.len() == all {
        return None;
    }
    Some(u8::try_from(pages.start).ok()?..u8::try_from(pages.end).ok()?)
}

#[cfg(test)]
mod tests {
    use super::pages_of;

    #[test]
    fn pages_are_those_that_are_touched_and_no_more_than_a_part_of_one_chunk() {
        assert_eq!(pages_of(&(0..1), 14), Some(0..1));
        assert_eq!(pages_of(&(4095..4097), 14), Some(0..2));
        assert_eq!(pages_of(&((5 << 14) + 8192..6 << 14), 14), Some(2..4));
        assert_eq!(pages_of(&((5 << 14) + 1..6 << 14), 14), None, "all of the chunk");
        assert_eq!(pages_of(&((5 << 14) + 8192..(6 << 14) + 1), 14), None, "two chunks");
        assert_eq!(pages_of(&(8192..8193), 12), None, "the chunk is a page");
        assert_eq!(pages_of(&(0..1 << 20), 20), None);
        assert_eq!(pages_of(&((1 << 20) - 1..1 << 20), 20), None, "the page index overflows a u8");
    }
}
