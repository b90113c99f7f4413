//! The fast path for small reads: one range of one block on a healthy member. It sends a single
//! request and uses little memory. On any problem, [`PgIo::gather`] takes over.

use std::future::Future;
use std::ops::Range;
use std::pin::pin;

use bb_proto::{Capability, Kind, PAGE_LOG2, PgDescriptor, PgId};
use bb_runtime::{Buf, BufMut, Instant, Redirect};
use bb_transport::{CallError, CallFuture, CallReply, Outgoing};
use futures_util::FutureExt;
use futures_util::future::{Either, select};

use super::degraded::{ReadOptions, ReadOutput, ReadReport, SlowRequest};
use crate::ReadError;
use crate::devices::IoKind;
use crate::get::{BlockChunks, Expected, LARGE_BYTES};
use crate::io::{DeviceRoute, PgIo};
use crate::layout::BlockLayout;

/// A single-request read: the chunks or pages to fetch, and the wanted bytes within them.
struct FastRead<'a> {
    layout: BlockLayout<'a>,
    want: BlockChunks,
    /// Pages of the single chunk. Empty if whole chunks are read.
    pages: Range<u8>,
    /// The wanted byte range in the block.
    part: Range<usize>,
}

impl FastRead<'_> {
    /// The byte range of the block that the reply contains.
    fn reply_range(&self) -> Range<usize> {
        let chunks = &self.want.chunks;
        let (log2, at) = (self.layout.pg_layout.chunk_log2, usize::from(chunks.start));
        if self.pages.is_empty() {
            return at << log2..usize::from(chunks.end) << log2;
        }
        let page = |page: u8| (at << log2) + (usize::from(page) << PAGE_LOG2);
        page(self.pages.start)..page(self.pages.end)
    }

    /// Slices the wanted bytes out of a buffer that starts at offset `from` in the block.
    fn slice(&self, buf: &Buf, from: usize) -> Buf {
        buf.slice(self.part.start - from..self.part.end - from)
    }

    fn slice_reply(&self, buf: &Buf) -> (Buf, ReadReport) {
        (self.slice(buf, self.reply_range().start), ReadReport::default())
    }

    /// Slices the wanted bytes out of the whole chunks that the general path returned.
    fn slice_output(&self, (mut bufs, report): ReadOutput) -> Option<(Buf, ReadReport)> {
        let from = usize::from(self.want.chunks.start) << self.layout.pg_layout.chunk_log2;
        Some((self.slice(&bufs.pop()?, from), report))
    }
}

impl PgIo {
    /// Reads `len` bytes at `pg_offset` of the group's data on the fast path.
    ///
    /// Returns `None` unless the range is in one block, its member is healthy, and the request can
    /// be sent without waiting. The future yields `None` if one reply is not enough. In both cases,
    /// fall back to [`PgIo::fetch`].
    pub fn fetch_fast<'a>(
        &'a self,
        capability: &'a Capability,
        descriptor: &'a PgDescriptor,
        pg_offset: usize,
        len: usize,
    ) -> Option<impl Future<Output = Option<Buf>> + 'a> {
        self.fetch_redirected(capability, descriptor, pg_offset, len, None)
    }

    /// Like [`Self::fetch_fast`], but a large range of whole chunks may arrive in the memory of
    /// `redirect`. If that is verified afterwards, the returned buffer has undefined contents.
    // Otherwise each small read would copy the future once more.
    #[inline(always)]
    pub fn fetch_redirected<'a>(
        &'a self,
        capability: &'a Capability,
        descriptor: &'a PgDescriptor,
        pg_offset: usize,
        len: usize,
        redirect: Option<Redirect>,
    ) -> Option<impl Future<Output = Option<Buf>> + 'a> {
        let redirect = redirect.filter(|redirect| redirect.bytes() == len && len >= LARGE_BYTES);
        let layout = BlockLayout::of(&descriptor.body).ok()??;
        let block_bytes = layout.pg_layout.block_bytes();
        let (index, from) = (pg_offset / block_bytes, pg_offset % block_bytes);
        if len == 0 || from + len > block_bytes || index >= layout.pg_layout.geometry.data() {
            return None;
        }
        let part = (index, from..from + len);
        let got = self.start_fast_read(
            capability,
            descriptor.pg,
            layout,
            part,
            ReadOptions::default(),
            redirect,
        )?;
        Some(got.map(|got| got.ok().flatten().map(|(buf, _)| buf)))
    }

    /// Reads the byte range `part` of block `index`.
    ///
    /// # Errors
    /// [`ReadError`].
    pub(crate) async fn read_block_range(
        &self,
        capability: &Capability,
        pg: PgId,
        layout: &BlockLayout<'_>,
        (index, part): (usize, Range<usize>),
        options: ReadOptions,
    ) -> Result<(Buf, ReadReport), ReadError> {
        let got = pin!(self.start_fast_read(
            capability,
            pg,
            *layout,
            (index, part.clone()),
            options,
            None
        ));
        if let Some(got) = got.as_pin_mut()
            && let Some(done) = got.await?
        {
            return Ok(done);
        }
        let fast = FastRead::new(*layout, index, part);
        let wants = std::slice::from_ref(&fast.want);
        // Boxed to keep the fast path's future small.
        let done = Box::pin(self.gather(capability, pg, layout, wants, options)).await?;
        fast.slice_output(done).ok_or(ReadError::Unreachable)
    }

    /// Starts a fast-path read, or returns `None` if it would have to wait first. The future yields
    /// `None` if the general path is needed. It releases all buffers first, because that path waits
    /// for buffers (invariant 14, no deadlock when full).
    #[inline(always)]
    fn start_fast_read<'a>(
        &'a self,
        capability: &'a Capability,
        pg: PgId,
        layout: BlockLayout<'a>,
        (index, part): (usize, Range<usize>),
        options: ReadOptions,
        redirect: Option<Redirect>,
    ) -> Option<impl Future<Output = Result<Option<(Buf, ReadReport)>, ReadError>> + 'a> {
        let fast = FastRead::new(layout, index, part);
        let (device, range) = (layout.members[index].device, fast.reply_range());
        let (map, now) = (self.view.map(), self.rt.cached_now());
        let DeviceRoute::At(address, fence) = self.route(device) else { return None };
        if self.devices.is_unresponsive(&map, device, now) || fast.want.chunks.end > layout.chunks()
        {
            return None;
        }
        let (mut sink, permit) = self.try_take_for_read(range.len())?;
        sink.set_len(range.len());
        sink.set_redirect(redirect);
        let get = fast.want.to_request(capability, pg, &layout, fast.pages.clone());
        let request =
            Outgoing::new(Kind::GetBlock, self.limits.class, self.limits.get_timeout, get.encode())
                .to(device.0, fence)
                .with_sink(sink);
        self.read_hedges.earn();
        self.count(|stats| stats.gets += 1);
        let in_flight = self.devices.begin(&map, device, IoKind::Read, now);
        let hedge_delay = self.devices.hedge_delay(device);
        let mut call = self.caller.call(&address, request);
        Some(async move {
            // Hold both until the read completes.
            let _ = (&permit, &in_flight);
            let reply = match self.rt.timeout(hedge_delay, &mut call).await {
                Ok(reply) => reply,
                Err(_) => {
                    let hedge = self.hedge_fast_read(capability, pg, &fast, options, now, call);
                    return Box::pin(hedge).await;
                }
            };
            if fast.part.len() >= LARGE_BYTES {
                return Ok(Box::pin(self.finish_fast_read(&fast, now, reply)).await);
            }
            let Some((expected, payload)) = self.accept_reply(&fast, now, reply) else {
                return Ok(None);
            };
            Ok(expected.verify_now(payload).ok().map(|buf| fast.slice_reply(&buf)))
        })
    }

    /// Hedges the request sent at `began`, if that is possible without waiting. The first result
    /// wins.
    async fn hedge_fast_read(
        &self,
        capability: &Capability,
        pg: PgId,
        fast: &FastRead<'_>,
        options: ReadOptions,
        began: Instant,
        call: CallFuture,
    ) -> Result<Option<(Buf, ReadReport)>, ReadError> {
        let wants = std::slice::from_ref(&fast.want);
        let awaited = SlowRequest { index: fast.want.index, began };
        let hedge = self.hedge_read(capability, pg, &fast.layout, wants, options, awaited);
        match select(call, pin!(hedge)).await {
            // If the reply is an error, drop the hedge too: it is still counting on this request.
            Either::Left((reply, _)) => Ok(self.finish_fast_read(fast, began, reply).await),
            Either::Right((done, _)) => Ok(done?.and_then(|done| fast.slice_output(done))),
        }
    }

    /// Verifies a reply and returns the wanted bytes.
    async fn finish_fast_read(
        &self,
        fast: &FastRead<'_>,
        began: Instant,
        reply: Result<CallReply, CallError>,
    ) -> Option<(Buf, ReadReport)> {
        let (expected, payload) = self.accept_reply(fast, began, reply)?;
        Some(fast.slice_reply(&self.verify_payload(expected, payload).await.ok()?))
    }

    /// Records a reply, and returns its unverified payload.
    fn accept_reply(
        &self,
        fast: &FastRead<'_>,
        began: Instant,
        reply: Result<CallReply, CallError>,
    ) -> Option<(Expected, BufMut)> {
        let device = fast.layout.members[fast.want.index].device;
        let reply = reply.map_err(|error| self.record_error(device, &error)).ok()?;
        self.record_read_reply(device, reply.vitals, began);
        let range = fast.reply_range();
        let chunk_bytes =
            if fast.pages.is_empty() { 1 << fast.layout.pg_layout.chunk_log2 } else { range.len() };
        let expected =
            Expected::new(&fast.layout, &fast.want, range.len(), chunk_bytes, reply.body);
        Some((expected, reply.payload?))
    }
}

impl<'a> FastRead<'a> {
    fn new(layout: BlockLayout<'a>, index: usize, part: Range<usize>) -> Self {
        let log2 = layout.pg_layout.chunk_log2;
        let small = |n: usize| u16::try_from(n).unwrap_or(u16::MAX);
        let chunks = small(part.start >> log2)..small(part.end.div_ceil(1 << log2));
        let pages = pages_of(&part, log2).unwrap_or(0..0);
        Self { layout, want: BlockChunks { index, chunks }, pages, part }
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
    fn pages_are_used_only_for_part_of_one_chunk() {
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
