//! The hedge budget: limits hedged requests, so that a stalled device does not double the load.

use std::cell::Cell;

/// One hedged request is allowed per this many regular requests (5%).
const REQUESTS_PER_EXTRA: u64 = 20;
/// Maximum burst of hedged requests.
const SAVED_MAX: u64 = 32;
/// Initial balance, so that a program's first reads do not wait for a stalled device.
const SAVED_AT_START: u64 = 16;

/// A token bucket that is filled by requests rather than by time, so an idle client gains no
/// tokens.
pub(crate) struct Budget {
    /// The balance, in units of 1/`REQUESTS_PER_HEDGE` of a hedged request.
    saved: Cell<u64>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { saved: Cell::new(SAVED_AT_START * REQUESTS_PER_EXTRA) }
    }
}

impl Budget {
    /// Credits one regular request.
    pub(crate) fn earn(&self) {
        self.saved.set((self.saved.get() + 1).min(SAVED_MAX * REQUESTS_PER_EXTRA));
    }

    /// Takes tokens for `extra` hedged requests, all or none.
    pub(crate) fn spend(&self, extra: usize) -> bool {
        let cost = extra as u64 * REQUESTS_PER_EXTRA;
        let enough = self.saved.get() >= cost;
        if enough {
            self.saved.set(self.saved.get() - cost);
        }
        enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_in_twenty_may_be_extra() {
        let budget = Budget::default();
        let mut extra = 0;
        for _ in 0..10_000 {
            budget.earn();
            extra += u64::from(budget.spend(1));
        }
        assert_eq!(extra, SAVED_AT_START + 10_000 / REQUESTS_PER_EXTRA);
        assert!(!budget.spend(2));
        (0..100_000).for_each(|_| budget.earn());
        assert!(budget.spend(32) && !budget.spend(1), "the burst is bounded");
    }
}
