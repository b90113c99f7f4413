//! The memory budgets of writes and reads. The write buffer and the read-ahead grow beyond their
//! configured sizes while a stream's rate and latency need that, and shrink afterwards (decision 27).
//!
//! The pool always grows first, and by at least as much. The configured part of it therefore stays
//! as free as without growth. See invariant 14 (no deadlock when full).

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_pgio::PgIo;
use bb_runtime::Rt;
use bb_runtime::sync::Semaphore;

use crate::client::Client;
use crate::connection::rpc::Rpc;
use crate::options::ClientOptions;
use crate::read::index;

/// The pool grows by this much at a time. An adapter pins it in about 10 ms.
const EXTENSION_BYTES: u64 = 32 << 20;
/// The buffers grow and shrink in these steps.
const STEP_BYTES: u64 = 8 << 20;
/// Memory that no stream has needed for a whole period is given back.
const PERIOD: Duration = Duration::from_secs(5);

/// How far a client's buffers may grow. By default they keep their configured sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct GrowthLimit {
    /// Whether the write buffer may grow.
    pub writes: bool,
    /// Whether the read-ahead may grow.
    pub reads: bool,
    /// The largest size of the pool.
    pub pool_bytes: u64,
    /// This client's part of `ulimit -l`, unless that is unlimited.
    pub lockable_bytes: Option<u64>,
}

impl GrowthLimit {
    /// The largest size of a pool of `base_bytes` that an adapter has pinned. Half of the lockable
    /// memory is left to MPI. If the pool alone exceeds that memory, the process is exempt.
    fn pinned_bytes(self, base_bytes: u64) -> u64 {
        let enforced = self.lockable_bytes.filter(|lockable| *lockable >= base_bytes);
        enforced.map_or(self.pool_bytes, |lockable| self.pool_bytes.min(lockable / 2))
    }
}

/// The bytes by which one buffer exceeds its configured size.
#[derive(Default)]
struct Extra {
    bytes: Cell<u64>,
    /// The most that a stream has needed in this period.
    peak_need: Cell<u64>,
}

impl Extra {
    /// Notes a need, and returns the bytes that are missing for it.
    fn note_need(&self, bytes: u64) -> u64 {
        let bytes = bytes.next_multiple_of(STEP_BYTES);
        self.peak_need.update(|peak| peak.max(bytes));
        bytes.saturating_sub(self.bytes.get())
    }

    /// Ends a period, and returns the bytes that no stream has needed in it.
    fn take_surplus(&self) -> u64 {
        self.bytes.get().saturating_sub(self.peak_need.take())
    }
}

/// A geometry with more parity than 2+1 waits for buffers instead.
const fn with_parity(bytes: u64) -> u64 {
    bytes + bytes / 2
}

impl Client {
    /// Lets the buffers grow up to `limit`.
    #[doc(hidden)]
    pub fn set_growth_limit(&self, limit: GrowthLimit) {
        self.inner.buffers.limit.set(limit);
    }

    /// The bytes by which the pool exceeds its configured size now.
    #[doc(hidden)]
    pub fn grown_bytes(&self) -> u64 {
        self.inner.rpc.pool().grown_bytes()
    }
}

/// The memory budgets of one client, and their growth.
pub(crate) struct Buffers {
    rpc: Rpc,
    io: PgIo,
    options: Rc<ClientOptions>,
    write_budget: Semaphore,
    read_budget: Semaphore,
    read_bytes_max: u64,
    read_through_budget: Semaphore,
    limit: Cell<GrowthLimit>,
    write: Extra,
    read: Extra,
    /// The pool cannot grow further. The next attempt follows in the next period.
    is_refused: Cell<bool>,
    /// Whether the task that shrinks the buffers is running.
    is_watched: Cell<bool>,
}

impl Buffers {
    pub fn new(rpc: &Rpc, io: &PgIo, options: &Rc<ClientOptions>, read_bytes_max: u64) -> Self {
        Self {
            rpc: rpc.clone(),
            io: io.clone(),
            options: options.clone(),
            write_budget: Semaphore::new(options.write_back_bytes),
            read_budget: Semaphore::new(read_bytes_max),
            read_bytes_max,
            read_through_budget: Semaphore::new(options.read_cache_bytes / 2),
            limit: Cell::default(),
            write: Extra::default(),
            read: Extra::default(),
            is_refused: Cell::new(false),
            is_watched: Cell::new(false),
        }
    }

    /// Bytes that may still be written before the cluster acknowledges some.
    pub const fn write_budget(&self) -> &Semaphore {
        &self.write_budget
    }

    /// Limits the bytes of reads in flight. A read acquires its whole share before its first
    /// request, so that reads do not wait for each other's buffers.
    pub const fn read_budget(&self) -> &Semaphore {
        &self.read_budget
    }

    /// The size of [`Self::read_budget`].
    pub const fn read_bytes_max(&self) -> u64 {
        self.read_bytes_max
    }

    /// Limits the bytes of readahead from the backing file system that are in flight.
    pub const fn read_through_budget(&self) -> &Semaphore {
        &self.read_through_budget
    }

    /// The present limit of unacknowledged writes.
    pub fn write_buffer_bytes(&self) -> u64 {
        self.options.write_back_bytes + self.write.bytes.get()
    }

    /// The memory for read-ahead beyond the configured read cache.
    pub fn extra_read_bytes(&self) -> u64 {
        self.read.bytes.get()
    }

    /// Grows the write buffer towards `bytes`, as far as the limit allows.
    pub fn need_write_buffer(self: &Rc<Self>, bytes: u64) {
        let extra = &self.write;
        let missing = extra.note_need(bytes.saturating_sub(self.options.write_back_bytes));
        if missing == 0 || !self.limit.get().writes {
            return;
        }
        for _ in 0..missing / STEP_BYTES {
            if !self.grow_pool_for(with_parity(STEP_BYTES)) {
                break;
            }
            extra.bytes.update(|bytes| bytes + STEP_BYTES);
            self.write_budget.add(STEP_BYTES);
        }
    }

    /// Grows [`Self::extra_read_bytes`] towards `bytes`, as far as the limit allows.
    pub fn need_extra_read_bytes(self: &Rc<Self>, bytes: u64) {
        let extra = &self.read;
        let missing = extra.note_need(bytes);
        if missing == 0 || !self.limit.get().reads {
            return;
        }
        for _ in 0..missing / STEP_BYTES {
            if !self.grow_pool_for(STEP_BYTES) {
                break;
            }
            extra.bytes.update(|bytes| bytes + STEP_BYTES);
            self.read_through_budget.add(STEP_BYTES);
            self.io.read_budget().add(STEP_BYTES);
            self.rpc.cache().set_extra_bytes(extra.bytes.get());
        }
    }

    /// Makes room in the pool for `bytes` more. Returns false at its limit.
    fn grow_pool_for(self: &Rc<Self>, bytes: u64) -> bool {
        let pool = self.rpc.pool();
        if self.needed_pool_growth() + bytes <= pool.grown_bytes() {
            return true;
        }
        let limit = self.limit.get();
        let base_bytes = pool.stats().total_bytes;
        let most = if pool.is_pinned() { limit.pinned_bytes(base_bytes) } else { limit.pool_bytes };
        if self.is_refused.get() || base_bytes + pool.grown_bytes() + EXTENSION_BYTES > most {
            return false;
        }
        if let Err(error) = pool.grow(index(EXTENSION_BYTES)) {
            tracing::debug!(%error, "cannot grow the buffers");
            self.is_refused.set(true);
        }
        if !self.is_watched.replace(true) {
            self.rpc.rt().spawn(shrink_periodically(Rc::downgrade(self), self.rpc.rt().clone()));
        }
        !self.is_refused.get()
    }

    /// The growth that the pool needs for both buffers.
    fn needed_pool_growth(&self) -> u64 {
        with_parity(self.write.bytes.get()) + self.read.bytes.get()
    }

    /// Ends a period. Memory that is still in use stays until a later one.
    fn shrink(&self) {
        for _ in 0..self.write.take_surplus() / STEP_BYTES {
            let Some(permit) = self.write_budget.try_acquire(STEP_BYTES) else { break };
            permit.forget();
            self.write.bytes.update(|bytes| bytes - STEP_BYTES);
        }
        for _ in 0..self.read.take_surplus() / STEP_BYTES {
            let Some(of_gaps) = self.read_through_budget.try_acquire(STEP_BYTES) else { break };
            let Some(of_groups) = self.io.read_budget().try_acquire(STEP_BYTES) else { break };
            of_gaps.forget();
            of_groups.forget();
            self.read.bytes.update(|bytes| bytes - STEP_BYTES);
        }
        self.rpc.cache().set_extra_bytes(self.read.bytes.get());
        let pool = self.rpc.pool();
        let is_oversized = || pool.grown_bytes() >= self.needed_pool_growth() + EXTENSION_BYTES;
        if is_oversized() && self.read.bytes.get() == 0 {
            self.rpc.cache().evict_from_extensions();
        }
        while is_oversized() && pool.shrink() {}
        debug_assert!(
            self.write_budget.free() <= self.write_buffer_bytes(),
            "the write budget is within the write buffer"
        );
        debug_assert!(
            self.rpc.pool().grown_bytes() >= self.needed_pool_growth(),
            "the pool covers the grown buffers"
        );
        self.is_refused.set(false);
    }
}

async fn shrink_periodically(buffers: Weak<Buffers>, rt: Rt) {
    loop {
        rt.sleep(PERIOD).await;
        let Some(buffers) = buffers.upgrade() else { return };
        buffers.shrink();
        if buffers.rpc.pool().grown_bytes() == 0 {
            return buffers.is_watched.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_pool_leaves_half_of_an_enforced_memlock_limit() {
        let most = |lockable_bytes| {
            GrowthLimit { pool_bytes: 1000, lockable_bytes, ..GrowthLimit::default() }
                .pinned_bytes(100)
        };
        assert_eq!([None, Some(4000), Some(600), Some(8)].map(most), [1000, 1000, 300, 1000]);
    }
}
