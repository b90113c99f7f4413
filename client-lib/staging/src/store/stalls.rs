//! Measures how long the buffer stalls a command.

use std::cell::Cell;
use std::time::Duration;

use bb_runtime::{Instant, Rt};

/// Times the calls that write to the buffer: open, write, fsync and close. A write completes when
/// the client has buffered its data. A cluster stall therefore shows only when the client's
/// write-back memory is full, or at an fsync or close.
pub struct StallTimer {
    rt: Rt,
    in_flight: Cell<u32>,
    /// The time of the last completion, or the start of the first call after an idle period.
    since: Cell<Instant>,
    longest_call: Cell<Duration>,
    longest_gap: Cell<Duration>,
}

impl StallTimer {
    /// Creates a timer with no calls recorded.
    pub fn new(rt: &Rt) -> Self {
        Self {
            rt: rt.clone(),
            in_flight: Cell::new(0),
            since: Cell::new(rt.now()),
            longest_call: Cell::default(),
            longest_gap: Cell::default(),
        }
    }

    /// Awaits `call` and records its duration.
    pub async fn timed<T>(&self, call: impl Future<Output = T>) -> T {
        let start = self.rt.now();
        if self.in_flight.replace(self.in_flight.get() + 1) == 0 {
            self.since.set(start);
        }
        let result = call.await;
        let now = self.rt.now();
        self.in_flight.set(self.in_flight.get() - 1);
        let gap = now.since(self.since.replace(now));
        self.longest_gap.set(self.longest_gap.get().max(gap));
        self.longest_call.set(self.longest_call.get().max(now.since(start)));
        result
    }

    /// The duration of the slowest call: the worst stall of a single writer.
    pub fn longest_call(&self) -> Duration {
        self.longest_call.get()
    }

    /// The longest time in which calls were in flight and none completed: the worst stall of the
    /// whole command.
    pub fn longest_gap(&self) -> Duration {
        self.longest_gap.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join;

    #[test]
    fn gap_counts_only_time_with_calls_in_flight() {
        let executor = bb_runtime::Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let pauses = StallTimer::new(&rt);
            let call = |ms| pauses.timed(rt.sleep(Duration::from_millis(ms)));
            join(call(300), call(500)).await;
            assert_eq!(pauses.longest_call(), Duration::from_millis(500));
            assert_eq!(pauses.longest_gap(), Duration::from_millis(300));
            // Idle time is not a stall.
            rt.sleep(Duration::from_secs(9)).await;
            call(10).await;
            assert_eq!(pauses.longest_gap(), Duration::from_millis(300));
        });
    }
}
