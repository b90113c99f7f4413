//! The hedge budget: limits hedged requests, so that a stalled device does not double the load.

use std::cell::Cell;

/// One hedged request is allowed per this many regular requests (5%).
const REQUESTS_PER_HEDGE: u64 = 20;
/// Maximum burst of hedged requests.
const BURST_MAX: u64 = 32;
/// Initial balance, so that a program's first reads do not wait for a stalled device.
const INITIAL_HEDGES: u64 = 16;

/// A token bucket that is filled by requests rather than by time, so an idle client gains no
/// tokens.
pub(crate) struct HedgeBudget {
    /// The balance, in units of 1/`REQUESTS_PER_HEDGE` of a hedged request.
    tokens: Cell<u64>,
}

impl Default for HedgeBudget {
    fn default() -> Self {
        Self { tokens: Cell::new(INITIAL_HEDGES * REQUESTS_PER_HEDGE) }
    }
}

impl HedgeBudget {
    /// Credits one regular request.
    pub(crate) fn earn(&self) {
        self.tokens.set((self.tokens.get() + 1).min(BURST_MAX * REQUESTS_PER_HEDGE));
    }

    /// Takes tokens for `extra` hedged requests, all or none.
    pub(crate) fn spend(&self, extra: usize) -> bool {
        let cost = extra as u64 * REQUESTS_PER_HEDGE;
        let enough = self.tokens.get() >= cost;
        if enough {
            self.tokens.set(self.tokens.get() - cost);
        }
        enough
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_allows_one_hedge_per_twenty_requests() {
        let budget = HedgeBudget::default();
        let mut extra = 0;
        for _ in 0..10_000 {
            budget.earn();
            extra += u64::from(budget.spend(1));
        }
        assert_eq!(extra, INITIAL_HEDGES + 10_000 / REQUESTS_PER_HEDGE);
        assert!(!budget.spend(2));
        (0..100_000).for_each(|_| budget.earn());
        assert!(budget.spend(32) && !budget.spend(1), "the burst is bounded");
    }
}
