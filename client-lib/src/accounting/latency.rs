//! Times an application's calls, for its usage reports.
//!
//! Two clock reads would cost much of a small buffered write. The time that a call waits is always
//! measured, so no stall is missed. Its work before the first wait is measured for a sample.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use bb_proto::activity::{Counter, Counters, Timed};
use bb_runtime::{Instant, Rt};

/// In each report, this many calls of a class are measured whole, and then one in this many. It is
/// prime, so that the sample does not follow the boundaries of buffers.
const SAMPLE_PERIOD: u64 = 61;

#[derive(Default)]
struct Class {
    calls: Cell<u64>,
    /// The calls that waited.
    waits: Cell<u64>,
    took_ns: Cell<u64>,
}

/// The durations of one meter's calls since its last report.
#[derive(Default)]
pub(crate) struct Latencies([Class; Timed::ALL.len()]);

impl Latencies {
    /// Runs `call`, and counts it if `counts` accepts its result. The caller pins the future, which
    /// would otherwise take its space twice.
    #[inline]
    pub fn time<F: Future>(
        &self,
        rt: &Rt,
        class: Timed,
        mut call: Pin<&mut F>,
        counts: impl Fn(&F::Output) -> bool,
    ) -> impl Future<Output = F::Output> {
        let class = &self.0[class as usize];
        let elapsed_ns = move |since: Instant| rt.now().as_nanos().saturating_sub(since.as_nanos());
        let mut waits_since: Option<Instant> = None;
        let mut took_ns = 0_u64;
        poll_fn(move |context| {
            let sample = match class.calls.get() {
                _ if waits_since.is_some() => None,
                0..SAMPLE_PERIOD => Some((rt.now(), 1)),
                calls => {
                    (calls % SAMPLE_PERIOD == SAMPLE_PERIOD / 2).then(|| (rt.now(), SAMPLE_PERIOD))
                }
            };
            let polled = call.as_mut().poll(context);
            if let Some((began, weight)) = sample {
                took_ns = elapsed_ns(began).saturating_mul(weight);
            }
            match &polled {
                Poll::Pending => waits_since = waits_since.or_else(|| Some(rt.now())),
                Poll::Ready(result) if counts(result) => {
                    if let Some(since) = waits_since {
                        took_ns = took_ns.saturating_add(elapsed_ns(since));
                        class.waits.set(class.waits.get() + 1);
                    }
                    class.calls.set(class.calls.get() + 1);
                    class.took_ns.set(class.took_ns.get().saturating_add(took_ns));
                }
                Poll::Ready(_) => {}
            }
            polled
        })
    }

    /// Returns the counters, and resets them.
    pub fn take(&self) -> Counters {
        let reads = &self.0[Timed::Read as usize];
        let hits = (Counter::CacheHits, reads.calls.get() - reads.waits.get());
        let timed = Timed::ALL.into_iter().zip(&self.0).flat_map(|(timed, class)| {
            class.waits.set(0);
            let values = [class.calls.take(), class.took_ns.take().div_ceil(1_000)];
            timed.counters().into_iter().zip(values)
        });
        Counters::of(timed.chain([hits]))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use bb_runtime::Executor;

    use super::*;

    #[test]
    fn stall_outside_the_sample_is_measured_and_is_no_cache_hit() {
        let (executor, latencies) = (Executor::simulated(1), Latencies::default());
        let rt = executor.rt();
        for number in 0..=1_000 {
            let call = pin!(async {
                if number == 2 * SAMPLE_PERIOD {
                    rt.sleep(Duration::from_secs(3)).await;
                }
            });
            executor.block_on(latencies.time(&rt, Timed::Read, call, |_| number > 0));
        }
        let taken = latencies.take();
        let counters = [Counter::TimedReads, Counter::CacheHits, Counter::ReadUs];
        assert_eq!(counters.map(|counter| taken.get(counter)), [1_000, 999, 3_000_000]);
        assert_eq!(latencies.take(), Counters::default());
    }
}
