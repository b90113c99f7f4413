//! An expiry queue for finished items. It finds the keys to evict without a scan.

use std::collections::VecDeque;
use std::time::Duration;

use bb_runtime::Instant;

/// The retention policy.
#[derive(Clone, Copy)]
pub struct Retention {
    /// How long a key is retained after it was added.
    pub time: Duration,
    /// The newest `min` keys are retained regardless of age.
    pub min: usize,
    /// At most `max` keys are retained, regardless of age.
    pub max: usize,
}

/// Keys in the order in which their items finished.
pub struct ExpiryQueue<K>(VecDeque<(Instant, K)>);

impl<K> Default for ExpiryQueue<K> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K> ExpiryQueue<K> {
    /// Adds `key` at time `now`. Calls `evict` for each expired key, oldest first.
    pub fn push(&mut self, now: Instant, key: K, retention: Retention, mut evict: impl FnMut(K)) {
        // Evict first: pushing to a full queue would double its capacity.
        while self.0.len() >= retention.min {
            let is_full = self.0.len() >= retention.max;
            let old =
                self.0.pop_front_if(|(ended, _)| is_full || now.since(*ended) > retention.time);
            let Some((_, old)) = old else { break };
            evict(old);
        }
        self.0.push_back((now, key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the keys evicted when keys 0, 1, 2, ... are added at these seconds.
    fn evicted_keys(seconds: &[u64]) -> Vec<usize> {
        let retention = Retention { time: Duration::from_secs(10), min: 2, max: 4 };
        let (mut queue, mut evicted) = (ExpiryQueue::default(), Vec::new());
        for (key, second) in seconds.iter().enumerate() {
            let now = Instant::ZERO + Duration::from_secs(*second);
            queue.push(now, key, retention, |old| evicted.push(old));
        }
        evicted
    }

    #[test]
    fn oldest_keys_are_evicted_above_the_maximum() {
        assert!(evicted_keys(&[0; 4]).is_empty());
        assert_eq!(evicted_keys(&[0; 6]), [0, 1]);
    }

    #[test]
    fn expired_keys_are_evicted_down_to_the_minimum() {
        assert_eq!(evicted_keys(&[0, 1, 2, 11]), [0]);
        assert_eq!(evicted_keys(&[0, 1, 2, 100]), [0, 1]);
    }
}
