//! Lets another thread copy a large write into the client's own buffers, which then become the
//! blocks of a parity group. The mount thus copies a write only once (decision 27).

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bb_pgio::PgLayout;
use bb_proto::activity::Timed;
use bb_runtime::{BufMut, BufPool};

use super::copy::copy;
use super::{File, WriteGuard};
use crate::accounting::usage::Meter;
use crate::error::Result;
use crate::read::index;

/// A thread-safe source of buffers for the next writes of one file.
#[derive(Clone)]
pub struct WriteBuffers {
    pool: BufPool,
    slab_bytes: usize,
    /// A file offset that would start a slab if the writer went on sequentially.
    origin: u64,
    filled_bytes: Arc<AtomicUsize>,
}

/// The data of one write, in the client's buffers.
pub struct FilledBuffers {
    slabs: Vec<(BufMut, Range<usize>)>,
    reserved_bytes: usize,
    filled_bytes: Arc<AtomicUsize>,
}

impl Drop for FilledBuffers {
    fn drop(&mut self) {
        self.filled_bytes.fetch_sub(self.reserved_bytes, Ordering::Relaxed);
    }
}

impl WriteBuffers {
    /// A smaller write would leave most of its buffers empty.
    pub const BYTES_MIN: usize = 256 << 10;

    /// Copies the data of a write at `offset`. Returns `None` if it is small or memory is short.
    pub fn fill(&self, mut data: &[u8], offset: u64) -> Option<FilledBuffers> {
        if data.len() < Self::BYTES_MIN.max(self.slab_bytes / 2) || self.pool.is_waited_for() {
            return None;
        }
        let mut start = index(offset.wrapping_sub(self.origin) % self.slab_bytes as u64);
        let reserved_bytes = (start + data.len()).next_multiple_of(self.slab_bytes);
        let total = self.filled_bytes.fetch_add(reserved_bytes, Ordering::Relaxed) + reserved_bytes;
        let mut filled = FilledBuffers {
            slabs: Vec::new(),
            reserved_bytes,
            filled_bytes: self.filled_bytes.clone(),
        };
        // These buffers wait for groups that need others (invariant 14, no deadlock when full).
        if total > self.pool.region().1 / 8 {
            return None;
        }
        while !data.is_empty() {
            let mut slab = self.pool.try_alloc(self.slab_bytes)?;
            let part = start..self.slab_bytes.min(start + data.len());
            copy(&mut slab[part.clone()], data.split_off(..part.len())?);
            filled.slabs.push((slab, part));
            start = 0;
        }
        Some(filled)
    }
}

impl File {
    /// The buffers for the writes after one that ended at `end`. `None` while too few devices are
    /// available. An outdated value only costs a copy.
    pub fn write_buffers(&self, end: u64) -> Option<WriteBuffers> {
        let inner = self.inner();
        let open = self.current().inode.open_group.borrow();
        Some(WriteBuffers {
            pool: inner.rpc.pool().clone(),
            slab_bytes: PgLayout::full(inner.groups.geometry()?, 14).block_bytes(),
            origin: end.wrapping_sub(open.as_ref().map_or(0, |open| open.packer.used().into())),
            filled_bytes: inner.writer.filled_bytes().clone(),
        })
    }

    /// Like [`Self::pwrite`]. A `meter` replaces the meter of the open.
    ///
    /// # Errors
    /// As for [`Self::pwrite`].
    pub async fn pwrite_filled(
        &self,
        meter: Option<&Meter>,
        data: FilledBuffers,
        offset: u64,
    ) -> Result<usize> {
        let meter = meter.unwrap_or(&self.client.meter);
        meter.time_transfer(Timed::Write, pin!(self.write_filled(data, offset, meter))).await
    }

    async fn write_filled(
        &self,
        mut data: FilledBuffers,
        offset: u64,
        meter: &Meter,
    ) -> Result<usize> {
        let len: usize = data.slabs.iter().map(|(_, part)| part.len()).sum();
        self.inner().rpc.helpers().count_copy(len);
        let is_only_buffered = offset.saturating_add(len as u64) <= self.acknowledgeable_end()
            && !self.append.get()
            && self.opened.flags & (libc::O_SYNC | libc::O_DSYNC) == 0
            && !self.inner().rpc.payers().is_active();
        if !is_only_buffered {
            let parts: Vec<&[u8]> =
                data.slabs.iter().map(|(slab, part)| &slab[part.clone()]).collect();
            return Box::pin(self.writev_at(&parts, offset, meter)).await;
        }
        let file = self.current();
        file.writing.update(|writes| writes + 1);
        let _writing = WriteGuard(file);
        let hold = file.claim_write(offset..offset + len as u64).await?;
        let mut at = offset;
        for (slab, part) in data.slabs.drain(..) {
            let end = at + part.len() as u64;
            file.inner().writer.write_slab(&file.inode, at, slab, part).await?;
            at = end;
        }
        meter.count_write(len);
        if hold.is_some_and(|hold| hold.is_strict()) {
            Box::pin(file.commit_write(at)).await?;
        }
        Ok(len)
    }
}
