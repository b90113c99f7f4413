//! The two mutants that break invariant 6 (late transfers).

use bb_mutants::Mutant;
use bb_runtime::{BufMut, BufPool};

use crate::link::{LinkError, LinkRecv, LinkSend};

pub(crate) fn release_exposed(link: &dyn LinkSend, request: u64) {
    if Mutant::ReuseExposedBuffer.is_active() {
        link.release_sink_early(request);
    }
}

/// The address range of a sink that has returned to its pool.
pub(crate) struct RecycledSink {
    start: *mut u8,
    len: usize,
}

/// Returns the sink of an abandoned request to its pool while a transfer can still write to it.
pub(crate) fn recycle(sink: &mut Option<BufMut>, recycled: &mut Option<RecycledSink>) {
    if Mutant::ReuseTimedOutBuffer.is_active()
        && let Some(mut taken) = sink.take()
    {
        *recycled = Some(RecycledSink { start: taken.as_mut_ptr(), len: taken.len() });
    }
}

impl RecycledSink {
    /// Writes a delayed payload to memory that may have a new owner, as an adapter would. Memory
    /// outside `pool` is skipped, because it may be unmapped.
    pub(crate) async fn fill(
        self,
        recv: &mut dyn LinkRecv,
        len: usize,
        pool: &BufPool,
    ) -> Result<(), LinkError> {
        if len == 0 {
            return Ok(());
        }
        let late = recv.payload(pool.alloc(len).await).await?;
        let (base, bytes) = pool.region();
        let offset = self.start.addr().wrapping_sub(base.addr());
        if len <= self.len && offset < bytes {
            // SAFETY: the range is inside the pool's region, which is mapped as long as `pool`
            // lives. It may have a new owner, which is the injected bug.
            unsafe { std::ptr::copy(late.as_ptr(), self.start, len) };
        }
        Ok(())
    }
}
