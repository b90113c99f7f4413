//! Large reads whose blocks arrive in the caller's memory (decision 27).
//!
//! A read is cut into parts. Whole segments that are not cached get a redirected request. All other
//! parts, and those whose request fails, take the general path.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_proto::PgBody;
use bb_proto::activity::Timed;
use bb_runtime::{Destination, RegisteredMemory};
use futures_util::{StreamExt, stream};

use super::cache::SEGMENT_BYTES;
use super::readahead::{AccessPattern, ReadAhead};
use super::{Delivery, ExtentSource, FetchError, ReadExtent, Reader, Target, index, segments};
use crate::accounting::usage::Charge;
use crate::error::Result;
use crate::file::File;

/// The smallest read that may arrive in place.
pub(crate) const IN_PLACE_BYTES_MIN: usize = SEGMENT_BYTES;
/// The blocks of a full group have at least this size.
const BLOCK_LOG2_MIN: u8 = 17;
/// An exposure lasts longer only if its queue pair cannot be destroyed. The read then fails, long
/// after the server has discarded the request.
const WITHDRAWAL_MAX: Duration = Duration::from_secs(60);

/// The permission to lend the buffer of one read. The read counts as in flight until it is dropped.
pub(crate) struct InPlace {
    registered: Option<Arc<RegisteredMemory>>,
    ahead: Rc<RefCell<ReadAhead>>,
    bytes: u64,
}

impl Drop for InPlace {
    fn drop(&mut self) {
        self.ahead.borrow_mut().requested_bytes -= self.bytes;
    }
}

impl File {
    /// Like [`Self::pread`], but a large read may receive into `out` without a copy. Over verbs,
    /// `out` must be a part of `registered` for that. After an error, its contents are undefined.
    ///
    /// # Errors
    /// [`crate::Error`].
    ///
    /// # Safety
    /// The future must not be leaked while the client runs. If it is dropped early, `out` must stay
    /// allocated and unused until [`RegisteredMemory::wait_until_unexposed`] has returned.
    pub async unsafe fn pread_in_place(
        &self,
        out: &mut [u8],
        offset: u64,
        registered: Option<Arc<RegisteredMemory>>,
    ) -> Result<usize> {
        let meter = &self.client.meter;
        let mut delivery = self.in_place(out.len(), registered);
        meter
            .time_transfer(
                Timed::Read,
                pin!(self.read_at(out, offset, Charge::Call(meter), delivery.as_mut())),
            )
            .await
    }

    /// Like [`Self::pread_in_place`], for several buffers.
    pub(crate) async unsafe fn preadv_in_place(
        &self,
        outs: &mut [&mut [u8]],
        offset: u64,
    ) -> Result<usize> {
        let mut delivery = self.in_place(outs.iter().map(|out| out.len()).min().unwrap_or(0), None);
        self.client
            .meter
            .time_transfer(Timed::Read, pin!(self.readv_at(outs, offset, delivery.as_mut())))
            .await
    }

    fn in_place(&self, len: usize, registered: Option<Arc<RegisteredMemory>>) -> Option<Delivery> {
        if len < IN_PLACE_BYTES_MIN {
            return None;
        }
        let ahead = self.current().readahead().clone();
        ahead.borrow_mut().requested_bytes += len as u64;
        Some(Delivery::InPlace(InPlace { registered, ahead, bytes: len as u64 }))
    }
}

/// Consecutive extents of a read.
struct Part {
    range: Range<u64>,
    extents: Vec<ReadExtent>,
    /// True for a single extent within one block, which can arrive in place.
    is_redirected: bool,
}

/// Appends the `range` of an extent to the parts.
fn add_part(parts: &mut Vec<Part>, extent: &ReadExtent, range: Range<u64>, is_redirected: bool) {
    if range.is_empty() {
        return;
    }
    let mut source = extent.source.clone();
    if let ExtentSource::Group { pg_offset, .. } = &mut source {
        *pg_offset += index(range.start - extent.range.start);
    }
    let extent = ReadExtent { range: range.clone(), source };
    match parts.last_mut() {
        Some(last) if !last.is_redirected && !is_redirected => {
            last.range.end = range.end;
            last.extents.push(extent);
        }
        _ => parts.push(Part { range, extents: vec![extent], is_redirected }),
    }
}

impl Reader {
    /// The file ranges within an extent that can arrive in place, at most one for each block.
    fn redirectable(&self, extent: &ReadExtent) -> Vec<Range<u64>> {
        let ExtentSource::Group { descriptor, pg_offset } = &extent.source else {
            return Vec::new();
        };
        let PgBody::Blocks { block_log2: log2 @ BLOCK_LOG2_MIN..=20, .. } = descriptor.body else {
            return Vec::new();
        };
        let unit = SEGMENT_BYTES.min(1 << log2);
        let start = pg_offset.next_multiple_of(unit);
        let end = (pg_offset + index(extent.range.end - extent.range.start)) / unit * unit;
        if start >= end || self.io.is_degraded(descriptor) {
            return Vec::new();
        }
        let in_file = |at: usize| extent.range.start + (at - pg_offset) as u64;
        (start >> log2..end.div_ceil(1 << log2))
            .map(|block| start.max(block << log2)..end.min((block + 1) << log2))
            .filter(|range| {
                !segments(descriptor, range.start, range.len()).any(|key| self.cache.contains(key))
            })
            .map(|range| in_file(range.start)..in_file(range.end))
            .collect()
    }

    /// Like [`Self::fetch_all`]. After an error it still awaits the parts in flight, because a
    /// server may write to their memory.
    pub(super) async fn fetch_in_place(
        &self,
        file: &File,
        plans: &[ReadExtent],
        range: &Range<u64>,
        (mut out, permission): (&mut [u8], &InPlace),
        order: AccessPattern,
        backing_bytes: &Cell<usize>,
    ) -> std::result::Result<(), FetchError> {
        let mut parts = Vec::new();
        for extent in plans {
            let mut at = extent.range.start;
            for range in self.redirectable(extent) {
                add_part(&mut parts, extent, at..range.start, false);
                at = range.end;
                add_part(&mut parts, extent, range, true);
            }
            add_part(&mut parts, extent, at..extent.range.end, false);
        }
        let mut at = range.start;
        let with_memory = parts.iter().map(|part| {
            let (own, rest) = std::mem::take(&mut out).split_at_mut(index(part.range.end - at));
            let skipped = index(part.range.start - at);
            out = rest;
            at = part.range.end;
            (part, &mut own[skipped..])
        });
        let failure = RefCell::new(None);
        let fetch = async |(part, out): (&Part, &mut [u8])| {
            let fetched = async {
                if part.is_redirected
                    && self.receive(file, &part.extents[0], out, permission).await?
                {
                    return Ok(());
                }
                let target = Target { out, loans: None, backing_bytes };
                Box::pin(self.fetch_all(file, &part.extents, &part.range, target, order, &[])).await
            };
            if failure.borrow().is_none()
                && let Err(error) = fetched.await
            {
                failure.borrow_mut().get_or_insert(error);
            }
        };
        let parallel = index(self.buffers.read_bytes_max()) / SEGMENT_BYTES;
        stream::iter(with_memory).for_each_concurrent(parallel, &fetch).await;
        match failure.into_inner() {
            None => Ok(()),
            // The parts that had not begun were skipped.
            Some(FetchError::Stale { extents, .. }) => {
                Err(FetchError::Stale { extents, has_the_rest: false })
            }
            Some(error) => Err(error),
        }
    }

    /// Sends a redirected request. Returns false if the general path is needed.
    async fn receive(
        &self,
        file: &File,
        extent: &ReadExtent,
        out: &mut [u8],
        permission: &InPlace,
    ) -> std::result::Result<bool, FetchError> {
        let ExtentSource::Group { descriptor, pg_offset } = &extent.source else {
            return Ok(false);
        };
        let len = out.len();
        let _permit = self.buffers.read_budget().acquire(len as u64).await;
        let capability = self.capability_of(&file.inode, &file.opened.capability.get());
        let capability = descriptor.capability(&capability);
        // SAFETY: the contract of `File::pread_in_place`, which has created the permission.
        let destination = unsafe { Destination::new(out, permission.registered.clone()) };
        let began = self.rpc.rt().cached_now();
        let redirect = Some(destination.redirect());
        let Some(fetch) =
            self.io.fetch_redirected(&capability, descriptor, *pg_offset, len, redirect)
        else {
            return Ok(false);
        };
        let in_pool = fetch.await;
        if in_pool.is_some() {
            self.latency.record(self.rpc.rt().cached_now().since(began));
        }
        let is_early = bb_mutants::Mutant::ReturnLentMemoryEarly.is_active();
        let patience = if is_early { Duration::from_millis(1) } else { WITHDRAWAL_MAX };
        let withdrawn = self.rpc.rt().timeout(patience, destination.withdraw()).await;
        if is_early && withdrawn.is_err() {
            return Ok(false);
        }
        match (withdrawn.map_err(|_| FetchError::Error(self.rpc.timed_out()))?, in_pool) {
            (Some(uncopied_bytes), _) => self.rpc.helpers().count_copy(len - uncopied_bytes),
            (None, Some(bytes)) => self.rpc.helpers().copy(out, &bytes),
            (None, None) => return Ok(false),
        }
        Ok(true)
    }
}
