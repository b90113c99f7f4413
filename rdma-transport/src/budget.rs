//! The receive budget: limits the payload that peers have in flight and the buffers that hold it.
//! See invariant 14 (no deadlock when full).
//!
//! The budget is split into one quota per lane, so that clients can never take the memory that
//! replication needs. Each connection's window is an equal share of its lane's quota, but at least
//! one frame's payload. If there are so many connections that these minimum windows exceed the
//! quota, receivers wait for quota and TCP applies backpressure. This cannot deadlock, because only
//! a connection's receiver waits for quota, never the work that releases it.

use std::cell::Cell;

use bb_proto::PAYLOAD_BYTES_MAX;
use bb_runtime::SLAB_BYTES_MIN;
use bb_runtime::sync::{Permit, Semaphore};

use crate::link::Lane;

/// Sixteenths of the budget for control, metadata and bulk. Control carries almost no payload.
/// Replication carries inline groups and snapshots.
const SHARES: [u64; Lane::COUNT] = [1, 3, 12];
const SHARES_TOTAL: u64 = 16;

/// The largest payload. Every quota must be able to hold one.
const FRAME: u64 = PAYLOAD_BYTES_MAX as u64;

/// One reactor's share of the process's budget. The shares add up to no more than the budget,
/// provided that it is at least [`BudgetShare::bytes_min`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BudgetShare {
    /// The whole budget, for a process with one reactor.
    #[default]
    Whole,
    /// The reactor that accepts connections and serves the control and metadata lanes.
    First {
        /// Number of other reactors, at least one.
        others: u64,
    },
    /// One of the other reactors, which serve the bulk lane.
    Other {
        /// Number of such reactors, at least one.
        others: u64,
    },
}

impl BudgetShare {
    /// The smallest budget that gives each reactor space for one frame in every lane: 16 MiB per
    /// reactor.
    pub const fn bytes_min(reactors: u64) -> u64 {
        SHARES_TOTAL * FRAME * reactors
    }

    /// This share of each lane's quota. Every reactor gets at least one frame per lane, so that a
    /// connection is still served if its handshake names a different lane than the one it was
    /// routed by.
    fn of(self, whole: [u64; Lane::COUNT]) -> [u64; Lane::COUNT] {
        let [control, metadata, bulk] = whole;
        match self {
            Self::Whole => whole,
            Self::First { others } => {
                let rest = |quota: u64| quota.saturating_sub(others * FRAME);
                [rest(control), rest(metadata), FRAME]
            }
            Self::Other { others } => [FRAME, FRAME, bulk.saturating_sub(FRAME) / others.max(1)],
        }
    }
}

struct Quota {
    bytes: u64,
    free: Semaphore,
    connections: Cell<u64>,
}

pub(crate) struct Budget {
    quotas: [Quota; Lane::COUNT],
    window_max: u32,
}

impl Budget {
    pub(crate) fn new(bytes: u64, part: BudgetShare, window_max: u32) -> Self {
        let quotas = part.of(SHARES.map(|share| bytes / SHARES_TOTAL * share)).map(|bytes| {
            // A smaller quota could never receive a full frame.
            let bytes = bytes.max(FRAME);
            Quota { bytes, free: Semaphore::new(bytes), connections: Cell::new(0) }
        });
        Self { quotas, window_max: window_max.max(PAYLOAD_BYTES_MAX) }
    }

    /// The window to grant to a connection on `lane` now.
    pub(crate) fn window(&self, lane: Lane) -> u32 {
        let quota = &self.quotas[lane as usize];
        let share = quota.bytes / quota.connections.get().max(1);
        u32::try_from(share).unwrap_or(u32::MAX).clamp(PAYLOAD_BYTES_MAX, self.window_max)
    }

    pub(crate) fn opened(&self, lane: Lane) {
        let count = &self.quotas[lane as usize].connections;
        count.set(count.get() + 1);
    }

    pub(crate) fn closed(&self, lane: Lane) {
        let count = &self.quotas[lane as usize].connections;
        count.set(count.get() - 1);
    }

    /// Reserves quota for a payload, waiting if necessary. Sizes are rounded up to whole slabs, as
    /// the pool allocates them.
    pub(crate) async fn reserve(&self, lane: Lane, payload_len: u32) -> Permit {
        let slab = u64::from(payload_len).next_power_of_two().max(SLAB_BYTES_MIN as u64);
        self.quotas[lane as usize].free.acquire(slab).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quotas(bytes: u64, part: BudgetShare) -> [u64; Lane::COUNT] {
        Budget::new(bytes, part, PAYLOAD_BYTES_MAX).quotas.map(|quota| quota.bytes)
    }

    #[test]
    fn invariant_14_reactor_shares_fit_in_the_budget() {
        for reactors in 2..=64 {
            let others = reactors - 1;
            for bytes in [1, 2, 3].map(|times| BudgetShare::bytes_min(reactors) * times) {
                let first = quotas(bytes, BudgetShare::First { others });
                let other = quotas(bytes, BudgetShare::Other { others });
                let all: u64 = first.iter().sum::<u64>() + others * other.iter().sum::<u64>();
                assert!(all <= bytes, "{reactors} reactors: {all} of {bytes}");
                assert!(first.iter().chain(&other).all(|quota| *quota >= FRAME));
                // Almost none of the budget is left unused.
                assert!(all + others * 16 > bytes, "{reactors} reactors: {all} of {bytes}");
            }
        }
    }

    #[test]
    fn first_reactor_gets_control_and_metadata_others_get_bulk() {
        let mib = [1, 3, 12].map(|share| share << 22);
        assert_eq!(quotas(64 << 20, BudgetShare::Whole), mib);
        assert_eq!(
            quotas(64 << 20, BudgetShare::First { others: 1 }),
            [3 << 20, 11 << 20, 1 << 20]
        );
        assert_eq!(
            quotas(64 << 20, BudgetShare::Other { others: 1 }),
            [1 << 20, 1 << 20, 47 << 20]
        );
    }
}
