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
pub struct Recent<K>(VecDeque<(Instant, K)>);

impl<K> Default for Recent<K> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K> Recent<K> {
    /// Adds `key` at time `now`. Calls `evict` for each expired key, oldest first.
    pub fn push(&mut self, now: Instant, key: K, kept: Retention, mut forget: impl FnMut(K)) {
        // Evict first: pushing to a full queue would double its capacity.
        while self.0.len() >= kept.min {
            let is_full = self.0.len() >= kept.max;
            let old = self.0.pop_front_if(|(ended, _)| is_full || now.since(*ended) > kept.time);
            let Some((_, old)) = old else { break };
            forget(old);
        }
        self.0.push_back((now, key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the keys evicted when keys 0, 1, 2, ... are added at these seconds.
    fn forgotten(seconds: &[u64]) -> Vec<usize> {
        let kept = Retention { time: Duration::from_secs(10), min: 2, max: 4 };
        let (mut recent, mut gone) = (Recent::default(), Vec::new());
        for (key, second) in seconds.iter().enumerate() {
            let now = Instant::ZERO + Duration::from_secs(*second);
            recent.push(now, key, kept, |old| gone.push(old));
        }
        gone
    }

    #[test]
    fn of_too_many_only_the_oldest_are_forgotten() {
        assert!(forgotten(&[0; 4]).is_empty());
        assert_eq!(forgotten(&[0; 6]), [0, 1]);
    }

    #[test]
    fn old_ones_are_forgotten_but_for_the_last_few() {
        assert_eq!(forgotten(&[0, 1, 2, 11]), [0]);
        assert_eq!(forgotten(&[0, 1, 2, 100]), [0, 1]);
    }
}
