//! A bounded table of usage, which shares its rows fairly among users.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bb_proto::accounting::{Account, AccountingQuery, Eviction, Row, Usage};
use bb_runtime::Instant;

/// A time in milliseconds on the server's clock. It is signed, because a reported call can be
/// older than the server.
type Millis = i64;

fn millis(now: Instant) -> Millis {
    Millis::try_from(Duration::from_nanos(now.as_nanos()).as_millis()).unwrap_or(Millis::MAX)
}

fn age(time: Millis, now: Instant) -> u64 {
    millis(now).abs_diff(time)
}

struct Entry {
    /// Its ages are not used.
    usage: Usage,
    first: Millis,
    last: Millis,
}

#[derive(Default)]
struct User {
    /// The user's rows, by the time of their last call.
    rows: BTreeSet<(Millis, Account)>,
    /// The latest call in a row that was evicted.
    evicted: Option<Millis>,
}

/// A full table evicts the longest idle row of the user that has the most rows. A user therefore
/// loses a row only if no other user has more.
pub(super) struct Table {
    rows_max: usize,
    rows: BTreeMap<Account, Entry>,
    users: BTreeMap<u32, User>,
    /// Each user's (number of rows, age order of the longest idle one, uid). The last is the victim.
    victims: BTreeSet<(usize, Millis, u32)>,
}

impl Table {
    pub(super) const fn new(rows_max: usize) -> Self {
        Self { rows_max, rows: BTreeMap::new(), users: BTreeMap::new(), victims: BTreeSet::new() }
    }

    pub(super) fn add(&mut self, account: Account, usage: &Usage, now: Instant) {
        // 49 days. The limit keeps a client's ages from overflowing a time.
        let time = |age_ms| millis(now) - Millis::from(u32::try_from(age_ms).unwrap_or(u32::MAX));
        let last = time(usage.last_age_ms);
        let first = time(usage.first_age_ms).min(last);
        let new = Entry { usage: Usage::default(), first, last };
        let entry = self.rows.entry(account.clone()).or_insert(new);
        let before = entry.last;
        entry.usage.add(usage);
        (entry.first, entry.last) = (entry.first.min(first), before.max(last));
        self.change_user(account.uid, |user| {
            let mut row = (before, account);
            user.rows.remove(&row);
            row.0 = before.max(last);
            user.rows.insert(row);
        });
        if self.rows.len() > self.rows_max {
            self.evict();
        }
    }

    fn evict(&mut self) {
        let Some(&(_, _, uid)) = self.victims.last() else { return };
        let evicted = self.change_user(uid, |user| {
            let (last, account) = user.rows.pop_first()?;
            user.evicted = user.evicted.max(Some(last));
            Some(account)
        });
        if let Some(account) = evicted {
            self.rows.remove(&account);
        }
    }

    /// Changes a user's rows, and keeps the order of victims.
    fn change_user<T>(&mut self, uid: u32, change: impl FnOnce(&mut User) -> T) -> T {
        let rank = |user: &User| user.rows.first().map(|(last, _)| (user.rows.len(), -last, uid));
        let user = self.users.entry(uid).or_default();
        if let Some(rank) = rank(user) {
            self.victims.remove(&rank);
        }
        let result = change(user);
        match rank(user) {
            Some(rank) => drop(self.victims.insert(rank)),
            None => drop(self.users.remove(&uid)),
        }
        result
    }

    /// The rows that `query` selects, in order. With `uid`, only those of that user.
    pub(super) fn select<'a>(
        &'a self,
        query: &'a AccountingQuery,
        uid: Option<u32>,
        now: Instant,
    ) -> impl Iterator<Item = Row> + 'a {
        let start = query.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self.rows.range((start, Bound::Unbounded)).filter(move |(account, _)| {
            uid.is_none_or(|uid| uid == account.uid)
                && query.job.as_ref().is_none_or(|job| *job == account.job)
        });
        rows.map(move |(account, entry)| Row {
            account: account.clone(),
            usage: Usage {
                first_age_ms: age(entry.first, now),
                last_age_ms: age(entry.last, now),
                ..entry.usage.clone()
            },
        })
    }

    /// The users that have lost rows. With `only`, at most that user.
    pub(super) fn evictions(&self, only: Option<u32>, now: Instant) -> Vec<Eviction> {
        let users = self.users.iter().filter(|(uid, _)| only.is_none_or(|only| only == **uid));
        users
            .filter_map(|(&uid, user)| Some(Eviction { uid, last_age_ms: age(user.evicted?, now) }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    fn write(table: &mut Table, uid: u32, job: u64, seconds: u64) {
        let account = Account { uid, job: job.to_string(), ..Account::default() };
        table.add(account, &Usage { written_bytes: 1, ..Usage::default() }, at(seconds));
    }

    fn jobs(table: &Table, uid: u32) -> Vec<String> {
        let all = AccountingQuery::default();
        table.select(&all, Some(uid), at(2_000)).map(|row| row.account.job).collect()
    }

    #[test]
    fn a_user_with_many_jobs_evicts_only_its_own_idle_rows() {
        let mut table = Table::new(6);
        write(&mut table, 1, 1, 1);
        write(&mut table, 1, 2, 2);
        for job in 100..1_000 {
            write(&mut table, 2, job, job);
            write(&mut table, 2, 100, job);
        }
        assert_eq!(jobs(&table, 1), ["1", "2"]);
        assert_eq!(jobs(&table, 2), ["100", "997", "998", "999"]);
        assert_eq!(table.evictions(None, at(1_000)), [Eviction { uid: 2, last_age_ms: 4_000 }]);
        assert_eq!(table.evictions(Some(1), at(1_000)), []);
    }

    #[test]
    fn many_users_do_not_grow_the_table() {
        let mut table = Table::new(6);
        for uid in 0..1_000 {
            write(&mut table, uid, 1, uid.into());
        }
        assert_eq!((table.rows.len(), table.users.len(), table.victims.len()), (6, 6, 6));
        assert_eq!((jobs(&table, 993).len(), jobs(&table, 994).len()), (0, 1));
    }

    #[test]
    fn extreme_figures_from_a_client_saturate() {
        let mut table = Table::new(6);
        let most = u64::MAX;
        let usage = Usage {
            read_bytes: most,
            written_bytes: most,
            calls: vec![most; 1_000],
            first_age_ms: 0,
            last_age_ms: most,
        };
        table.add(Account::default(), &usage, at(1));
        table.add(Account::default(), &usage, at(2));
        let row = table.select(&AccountingQuery::default(), None, at(3)).next().unwrap();
        assert_eq!((row.usage.read_bytes, row.usage.metadata_calls()), (most, most));
        assert_eq!(row.usage.calls.len(), bb_proto::accounting::Call::ALL.len());
        assert!(row.usage.first_age_ms >= row.usage.last_age_ms);
    }
}
