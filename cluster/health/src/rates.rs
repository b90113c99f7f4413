//! Rates and means from the nodes' activity counters.

use bb_proto::activity::{Counter, Counters, Timed};

/// The share of `hits` in the sum of both, unless that is 0.
pub fn hit_percent(hits: f64, misses: f64) -> Option<f64> {
    (hits + misses > 0.0).then(|| hits * 100.0 / (hits + misses))
}

/// The growth of each [`Counter`] per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates(pub [f64; Counter::NAMES.len()]);

impl Rates {
    /// Adds what one node has counted in `seconds`. An empty period adds nothing.
    pub fn add(&mut self, counters: &Counters, seconds: f64) {
        if seconds > 0.0 {
            for (rate, value) in self.0.iter_mut().zip(&counters.values) {
                *rate += *value as f64 / seconds;
            }
        }
    }

    /// The rate of one counter.
    pub const fn get(&self, counter: Counter) -> f64 {
        self.0[counter as usize]
    }

    /// The mean latency of a class of calls. `None` if no call was timed.
    pub fn latency_us(&self, class: Timed) -> Option<f64> {
        let [calls, took] = class.counters();
        self.ratio(took, calls)
    }

    /// The share of the bytes read that came from the buffer. `None` if nothing was read.
    pub fn hit_percent(&self) -> Option<f64> {
        hit_percent(self.get(Counter::HitBytes), self.get(Counter::MissBytes))
    }

    /// The share of reads that clients served from their memory. `None` if no read was timed.
    pub fn local_percent(&self) -> Option<f64> {
        self.ratio(Counter::CacheHits, Counter::TimedReads).map(|share| share * 100.0)
    }

    fn ratio(&self, part: Counter, whole: Counter) -> Option<f64> {
        (self.get(whole) > 0.0).then(|| self.get(part) / self.get(whole))
    }
}
