//! Decides when a client may have the claims of a silent holder broken.
//!
//! Silence alone is not enough: the ranks of a suspended job are resumed one after another. A
//! client must have been running while the holder was silent, and it knows that only of the times
//! when it waited. One such wait counts against every holder that was silent throughout, so a
//! restarted job waits once for all files and ranks of its predecessor.

use std::time::Duration;

use bb_proto::meta::CLAIM_SILENCE;
use bb_runtime::Instant;

/// A waiting client asks twice a second. After a longer gap, it may have been suspended.
const GAP_MAX: Duration = Duration::from_secs(2);

/// The times at which a client is known to have been running.
#[derive(Clone, Copy, Default)]
pub(super) struct Witness {
    /// The first and the last refusal of the current wait.
    wait: Option<(Instant, Instant)>,
    /// The start of the latest [`CLAIM_SILENCE`] that the client has waited through.
    waited_from: Option<Instant>,
}

impl Witness {
    pub fn note_refusal(&mut self, now: Instant) {
        let continued = self.wait.filter(|(_, last)| now.since(*last) <= GAP_MAX);
        let first = continued.map_or(now, |(first, _)| first);
        self.wait = Some((first, now));
        if let Some(surplus) = now.since(first).checked_sub(CLAIM_SILENCE) {
            self.waited_from = Some(first + surplus);
        }
    }

    /// The silence after which a holder counts as dead, if this client has waited long enough.
    pub fn break_after(&self, now: Instant) -> Option<Duration> {
        if bb_mutants::Mutant::BreakWithoutWaiting.is_active() {
            return Some(CLAIM_SILENCE);
        }
        self.waited_from.map(|from| now.since(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn only_an_unbroken_wait_counts_and_it_counts_for_good() {
        let mut witness = Witness::default();
        (0..8).chain(100..108).for_each(|second| witness.note_refusal(at(second)));
        assert_eq!(witness.break_after(at(107)), None);
        witness.note_refusal(at(108));
        assert_eq!(witness.break_after(at(108)), Some(CLAIM_SILENCE));
        witness.note_refusal(at(500));
        assert_eq!(witness.break_after(at(500)), Some(Duration::from_secs(400)));
    }
}
