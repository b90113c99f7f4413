//! Unmapping the free part of the ring.
//!
//! Ranges are named by the LSNs that will next be written there, so the free part runs from the
//! head to one lap after the tail. Recovery needs nothing from it: the tail is the one in the
//! durable superblock, and any group that could prove a gap to be corruption lies before the head.
//! See invariant 12 (log corruption).

use std::ops::Range;

use bb_nvme::DeviceError;

use crate::format::{BLOCK, RING_OFFSET};
use crate::log::{Inner, Log, State};

/// This many of the largest groups fit between the head and an unmap, so that a commit rarely has
/// to wait for one.
const HEADROOM_GROUPS: u64 = 4;

impl Log {
    /// Bytes of the ring that have been written since they were last unmapped. After a restart,
    /// all that were ever written count.
    pub fn modified_bytes(&self) -> u64 {
        let state = self.inner.state.borrow();
        self.inner.ring_bytes.saturating_sub(state.unmapped_through.saturating_sub(state.head()))
    }

    /// Free bytes that await [`Log::unmap_free`].
    pub fn unmap_bytes(&self) -> u64 {
        let range = self.inner.unmappable();
        range.end.saturating_sub(range.start)
    }

    /// Makes the whole free part of the ring await an unmap again.
    pub fn requeue_unmap(&self) {
        self.inner.state.borrow_mut().unmapped_through = 0;
    }

    /// Unmaps up to `bytes_max` of the free part of the ring with one command, and returns the
    /// number of bytes. Returns 0 if nothing awaits an unmap, or if another one is in flight.
    ///
    /// # Errors
    /// The device's error. The log keeps working, and the range is not tried again in this lap.
    pub async fn unmap_free(&self, bytes_max: u64) -> Result<u64, DeviceError> {
        let inner = self.inner.clone();
        let Range { start, end } = inner.unmappable();
        let offset = start % inner.ring_bytes;
        let len = end.saturating_sub(start).min(inner.ring_bytes - offset).min(bytes_max);
        let len = len - len % BLOCK as u64;
        if len == 0 || inner.check_alive().is_err() {
            return Ok(0);
        }
        {
            let mut state = inner.state.borrow_mut();
            if state.unmapping_from.is_some() {
                return Ok(0);
            }
            (state.unmapping_from, state.unmapped_through) = (Some(start), start + len);
        }
        // The task releases the writer even if the caller's future is dropped.
        let task = self.inner.rt.spawn(async move {
            let result = inner.dev.unmap(RING_OFFSET + offset, len).await;
            inner.state.borrow_mut().unmapping_from = None;
            inner.wake_writer.notify_all();
            result.map(|()| len)
        });
        task.await.unwrap_or(Ok(0))
    }
}

impl Inner {
    /// The free range that awaits an unmap. Its end may be below its start.
    fn unmappable(&self) -> Range<u64> {
        let state = self.state.borrow();
        let first = state.head() + HEADROOM_GROUPS * self.group_bytes_max as u64;
        first.max(state.unmapped_through)..self.space.borrow().trim() + self.ring_bytes
    }

    /// Whether the next group could reach a range that is being unmapped. The device does not order
    /// the two commands, so the unmap could destroy an acknowledged group.
    pub(crate) fn next_group_awaits_unmap(&self, state: &State) -> bool {
        let Some(from) = state.unmapping_from else { return false };
        let next = state.closed.front().or(state.forming.as_ref());
        next.is_some_and(|group| group.lsn + group.limit as u64 > from)
    }
}
