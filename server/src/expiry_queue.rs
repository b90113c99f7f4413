//! What has ended and is remembered for a while: says which to forget, without a look at the others.

use std::collections::VecDeque;
use std::time::Duration;

use bb_runtime::Instant;

/// How long and how many are remembered.
#[derive(Clone, Copy)]
pub struct Retention {
    /// After their end.
    pub time: Duration,
    /// The last so many stay, however old they are.
    pub min: usize,
    /// No more than the last so many stay, however young they are.
    pub max: usize,
}

/// Keys, in the order in which they ended.
pub struct Recent<K>(VecDeque<(Instant, K)>);

impl<K> Default for Recent<K> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<K> Recent<K> {
    /// `key` has ended `now`. Calls `forget` for those that need not be remembered any more, oldest first.
    pub fn push(&mut self, now: Instant, key: K, kept: Retention, mut forget: impl FnMut(K)) {
        // Before it is added: a queue that is full would double its room.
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

    /// What is forgotten when 0, 1, 2, ... end at these seconds.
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
