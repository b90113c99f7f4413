//! The calls of the last seconds by account, so that a view need not fetch a whole table.

use std::collections::BTreeMap;

use bb_proto::accounting::{Account, PAGE_ROWS};
use bb_proto::activity::{AccountActivity, Counters, busiest};
use bb_runtime::Instant;

const WINDOW_NS: u64 = 5_000_000_000;

/// The current window and the one before. Each has at most [`PAGE_ROWS`] accounts.
#[derive(Default)]
pub(super) struct Recent {
    number: u64,
    current: BTreeMap<Account, Counters>,
    previous: BTreeMap<Account, Counters>,
}

/// The time that the two windows cover, in milliseconds.
pub const fn recent_ms(now: Instant) -> u64 {
    (WINDOW_NS + now.as_nanos() % WINDOW_NS) / 1_000_000
}

impl Recent {
    pub(super) fn add(&mut self, account: Account, counters: &Counters, now: Instant) {
        self.advance(now);
        if self.current.len() < PAGE_ROWS || self.current.contains_key(&account) {
            self.current.entry(account).or_default().add(counters);
        }
    }

    /// The `count` busiest accounts. With `only`, those of that user.
    pub fn select(
        &mut self,
        count: usize,
        only: Option<u32>,
        now: Instant,
    ) -> Vec<AccountActivity> {
        self.advance(now);
        let rows = self.previous.iter().chain(&self.current);
        busiest(rows.filter(|(account, _)| only.is_none_or(|uid| uid == account.uid)), count)
    }

    fn advance(&mut self, now: Instant) {
        let number = now.as_nanos() / WINDOW_NS;
        for _ in (self.number..number).take(2) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.number = number;
    }
}

#[cfg(test)]
mod tests {
    use bb_proto::activity::Counter;

    use super::*;

    #[test]
    fn windows_are_bounded_rank_their_accounts_and_expire() {
        let at = |window: u64| Instant::from_nanos(window * WINDOW_NS);
        let mut recent = Recent::default();
        for uid in 0..5_000_u32 {
            let counters = Counters::of([(Counter::ReadBytes, u64::from(uid))]);
            recent.add(Account { uid, ..Account::default() }, &counters, at(7));
        }
        let mut users = |only, window| -> Vec<u32> {
            recent.select(2, only, at(window)).iter().map(|row| row.account.uid).collect()
        };
        assert_eq!(users(None, 7), [1_023, 1_022]);
        assert_eq!(users(Some(5), 8), [5]);
        assert!(users(None, 9).is_empty());
    }
}
