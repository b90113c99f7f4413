//! Decides when the claims of a silent holder may be broken.
//!
//! Silence alone is not enough: the ranks of a suspended job are resumed one after another. A
//! waiter must have been running while the holder was silent, and that is known only of the times
//! when it waited. One such wait counts against every holder that was silent throughout, so a
//! restarted job waits once for all files and ranks of its predecessor.

use std::time::Duration;

use super::CLAIM_SILENCE;

/// A waiter asks at least once a second. After a longer gap, it may have been suspended.
const GAP_MAX: Duration = Duration::from_secs(2);

/// The times at which a waiter is known to have been running. All times are readings of one
/// monotonic clock.
#[derive(Clone, Copy, Default)]
pub struct Witness {
    /// The first and the last refusal of the current wait.
    wait: Option<(Duration, Duration)>,
    /// The start of the latest [`CLAIM_SILENCE`] that has been waited through.
    waited_from: Option<Duration>,
}

impl Witness {
    /// Records that the waiter has asked in vain.
    pub fn note_refusal(&mut self, now: Duration) {
        let continued = self.wait.filter(|(_, last)| now.saturating_sub(*last) <= GAP_MAX);
        let first = continued.map_or(now, |(first, _)| first);
        self.wait = Some((first, now));
        if let Some(surplus) = now.checked_sub(first + CLAIM_SILENCE) {
            self.waited_from = Some(first + surplus);
        }
    }

    /// For how long the waiter has been asking in vain, up to its last refusal.
    pub fn waited(&self) -> Duration {
        self.wait.map_or(Duration::ZERO, |(first, last)| last.saturating_sub(first))
    }

    /// The silence after which a holder counts as dead, if the wait has been long enough.
    pub fn break_after(&self, now: Duration) -> Option<Duration> {
        self.waited_from.map(|from| now.saturating_sub(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_wait_counts_and_it_counts_for_good() {
        let at = Duration::from_secs;
        let mut witness = Witness::default();
        (0..8).chain(100..108).for_each(|second| witness.note_refusal(at(second)));
        assert_eq!(witness.break_after(at(107)), None);
        witness.note_refusal(at(108));
        assert_eq!(witness.break_after(at(108)), Some(CLAIM_SILENCE));
        witness.note_refusal(at(500));
        assert_eq!(witness.break_after(at(500)), Some(at(400)));
    }
}
