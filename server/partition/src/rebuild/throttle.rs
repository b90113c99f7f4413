//! Keeps the rebuilds and the rebalancing of all shards within the limits of their node.

use std::time::Duration;

use bb_context::Shared;
use bb_context::pacing::{Limit, Pacing, REBUILDS_MAX};
use bb_runtime::limiter::{DutyCycle, Slot};
use bb_runtime::{Instant, Rt};
use futures_util::stream::{self, Stream, StreamExt};

/// Blocks between two checks for clients, while there are none.
pub(super) const BATCH_IDLE: usize = 64;
/// Blocks in a throttled batch. A node runs one such batch at a time.
const BATCH_BUSY: usize = 4;
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The permission to rebuild some blocks.
pub struct Batch<'a> {
    rt: &'a Rt,
    pacing: &'a Pacing,
    throttle: Option<(DutyCycle, Slot)>,
    began: Instant,
}

impl<'a> Batch<'a> {
    /// Waits until a batch may start. It is throttled if clients use this node, or if `saw_clients`
    /// says that they used a spare of the last batch.
    pub async fn begin_on(rt: &'a Rt, shared: &'a Shared, saw_clients: bool) -> Self {
        let is_busy = saw_clients || shared.has_clients(rt.now());
        let percent = if is_busy { shared.map().policy().rebuild_percent() } else { 100 };
        Self::begin(rt, shared.pacing(), percent).await
    }

    /// Waits until a batch may start, if rebuilds may take `percent` of the node's time.
    async fn begin(rt: &'a Rt, pacing: &'a Pacing, percent: u32) -> Self {
        let mut throttle = None;
        if percent < 100 {
            let cycle = DutyCycle { percent, pause_max: PAUSE_MAX };
            throttle = Some((cycle, pacing.rebuild_turn.acquire(rt).await));
        }
        Self { rt, pacing, throttle, began: rt.now() }
    }

    /// The number of blocks that the batch may have.
    pub const fn size(&self) -> usize {
        if self.throttle.is_some() { BATCH_BUSY } else { BATCH_IDLE }
    }

    /// Takes the batch's blocks from `waiting`, and runs `rebuild` on each.
    pub fn run<T, F: Future>(
        &self,
        waiting: &mut Vec<T>,
        rebuild: impl Fn(T) -> F,
    ) -> impl Stream<Item = F::Output> + Unpin {
        let blocks: Vec<T> = waiting.drain(..self.size().min(waiting.len())).collect();
        let in_slot = move |work: F| async move {
            let _slot = self.pacing.rebuilds.acquire(self.rt).await;
            work.await
        };
        stream::iter(blocks).map(rebuild).map(in_slot).buffer_unordered(REBUILDS_MAX)
    }

    /// Pauses after a throttled batch.
    pub async fn pause(&self) {
        if let Some((cycle, _turn)) = &self.throttle {
            let until = cycle.resume_at(self.began, self.rt.now());
            self.pacing.meter(Limit::Rebuild).wait_until(self.rt, until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bb_context::pacing::time_on_shards;

    use super::*;

    #[test]
    fn rebuild_limits_hold_with_one_and_four_shards() {
        const BLOCK_TIME: Duration = Duration::from_millis(10);
        for (shards, percent, depth) in [(1, 100, 16), (4, 100, 16), (1, 20, 4), (4, 20, 4)] {
            let (pacing, in_flight, peak) = (Pacing::default(), Cell::new(0), Cell::new(0));
            let took = time_on_shards(shards, async |rt| {
                let rebuild = |_| async {
                    in_flight.update(|count| count + 1);
                    peak.set(in_flight.get().max(peak.get()));
                    rt.sleep(BLOCK_TIME).await;
                    in_flight.update(|count| count - 1);
                };
                let mut waiting = Vec::from_iter(0..256 / shards);
                while !waiting.is_empty() {
                    let batch = Batch::begin(rt, &pacing, percent).await;
                    batch.run(&mut waiting, rebuild).count().await;
                    batch.pause().await;
                }
            });
            assert_eq!((peak.get(), took), (depth, BLOCK_TIME * 256 / depth * 100 / percent));
        }
    }
}
