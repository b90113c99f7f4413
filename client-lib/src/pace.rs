//! Sizes a window from the measured rate and latency of a stream (decision 27).

use std::cell::Cell;
use std::time::Duration;

use bb_runtime::Instant;

/// A window holds the data of this many latencies. Over verbs, a request of a busy connection takes
/// up to twice the shortest latency. A window that limits its stream must grow even then.
const LATENCIES_PER_WINDOW: u32 = 4;

/// The shortest time that a kind of request has taken. A mean would include the queue that the
/// window itself causes, and so make it grow without bound.
#[derive(Default)]
pub(crate) struct BaseLatency(Cell<Option<Duration>>);

impl BaseLatency {
    pub fn record(&self, took: Duration) {
        self.0.update(|shortest| Some(shortest.map_or(took, |shortest| shortest.min(took))));
    }

    /// Zero until the first request has completed.
    pub fn get(&self) -> Duration {
        self.0.get().unwrap_or_default()
    }
}

/// Counts a stream's bytes in periods of a few latencies.
#[derive(Default)]
pub(crate) struct Pace {
    period_began: Instant,
    current_bytes: u64,
    previous_bytes: u64,
}

impl Pace {
    pub fn record(&mut self, bytes: u64, now: Instant, latency: Duration) {
        let period = latency * LATENCIES_PER_WINDOW;
        let elapsed = now.since(self.period_began);
        if elapsed >= period {
            let scaled =
                u128::from(self.current_bytes) * period.as_nanos() / elapsed.as_nanos().max(1);
            let previous_bytes = u64::try_from(scaled).unwrap_or(self.current_bytes);
            *self = Self { period_began: now, current_bytes: 0, previous_bytes };
        }
        self.current_bytes += bytes;
    }

    /// Like [`Self::window_bytes`], without the current period, which one large call can inflate.
    pub const fn steady_bytes(&self) -> u64 {
        self.previous_bytes
    }

    /// The bytes in flight that keep up the stream's rate.
    pub fn window_bytes(&self) -> u64 {
        self.previous_bytes.max(self.current_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_follows_the_rate_and_the_latency_up_and_down() {
        let mut pace = Pace::default();
        let mut now = Instant::ZERO;
        let mut window_at = |bytes_per_ms, latency_ms| {
            for _ in 0..100 {
                now = now + Duration::from_millis(1);
                pace.record(bytes_per_ms, now, Duration::from_millis(latency_ms));
            }
            pace.window_bytes()
        };
        assert_eq!([window_at(10, 2), window_at(10, 8), window_at(1, 8)], [80, 320, 32]);
    }
}
