//! A bounded table of usage, which shares its rows fairly among users.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bb_proto::accounting::{Account, AccountingQuery, Eviction, MERGED_STEPS, Row, Usage};
use bb_proto::qos::Throttled;
use prost::Message;

/// The memory of a row, about.
pub const ROW_BYTES: u64 = 600;
/// A job keeps the waits for this many limits, the longest ones.
const WAITS_MAX: usize = 8;

/// A time in milliseconds on the table's clock. It is signed, because a reported call can be older
/// than that clock.
pub type Millis = i64;

/// A stored time can be ahead, because it may come from another server's clock.
fn age(time: Millis, now: Millis) -> u64 {
    now.max(time).abs_diff(time)
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    /// Its ages are not used. It has no calls if the row has only waits.
    #[prost(message, required, tag = "1")]
    usage: Usage,
    #[prost(sint64, tag = "2")]
    first: Millis,
    #[prost(sint64, tag = "3")]
    last: Millis,
    #[prost(message, repeated, tag = "4")]
    waits: Vec<Throttled>,
}

/// A table in a partition's snapshot.
#[derive(Clone, PartialEq, Message)]
pub struct StoredTable {
    #[prost(message, repeated, tag = "1")]
    accounts: Vec<Account>,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<Entry>,
    #[prost(btree_map = "uint32, sint64", tag = "3")]
    evicted: BTreeMap<u32, Millis>,
}

#[derive(Default, Debug, PartialEq)]
struct User {
    /// The user's rows, by the time of their last call.
    rows: BTreeSet<(Millis, Account)>,
    /// The latest call in a row that was evicted.
    evicted: Option<Millis>,
}

/// A full table evicts the longest idle row of the user that has the most rows. A user therefore
/// loses a row only if no other user has more.
#[derive(Default, Debug, PartialEq)]
pub struct Table {
    rows: BTreeMap<Account, Entry>,
    users: BTreeMap<u32, User>,
    /// Each user's (number of rows, age order of the longest idle one, uid). The last is the victim.
    victims: BTreeSet<(usize, Reverse<Millis>, u32)>,
}

/// The rows that a query asks for.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    /// The caller's filters.
    pub query: &'a AccountingQuery,
    /// The only user that the caller may see, if any.
    pub uid: Option<u32>,
    /// Rows that have been idle since before this time are left out.
    pub keep_from: Millis,
    /// The time from which the ages of rows are counted.
    pub now: Millis,
}

impl Table {
    /// The number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The form that a snapshot stores.
    pub fn stored(&self) -> StoredTable {
        let (accounts, entries) =
            self.rows.iter().map(|(of, row)| (of.clone(), row.clone())).unzip();
        let evicted = self.users.iter().filter_map(|(uid, user)| Some((*uid, user.evicted?)));
        StoredTable { accounts, entries, evicted: evicted.collect() }
    }

    /// Builds the table from its stored form.
    pub fn restored(stored: StoredTable) -> Self {
        let mut table = Self::default();
        for (account, entry) in stored.accounts.into_iter().zip(stored.entries) {
            let Entry { usage, first, last, waits } = entry;
            table.change(account, (first, last), |row| (row.usage, row.waits) = (usage, waits));
        }
        for (uid, last) in stored.evicted {
            table.change_user(uid, |user| user.evicted = Some(last));
        }
        table
    }

    /// Adds a client's report to the row of `account`.
    pub fn add(&mut self, account: Account, usage: &Usage, now: Millis) {
        // 49 days. The limit keeps a client's ages from overflowing a time.
        let time = |age_ms| now.saturating_sub(u32::try_from(age_ms).unwrap_or(u32::MAX).into());
        let last = time(usage.last_age_ms);
        self.change(account, (time(usage.first_age_ms).min(last), last), |row| {
            row.usage.add(usage);
        });
    }

    /// A job's waits have a row of their own, with a host that no row of a job's calls has.
    pub fn add_wait(&mut self, wait: &Throttled, now: Millis) {
        let account =
            Account { uid: wait.uid, job: wait.job.clone(), step: None, host: "*".into() };
        self.change(account, (now, now), |row| {
            row.waits.push(wait.clone());
            row.waits = Throttled::sum(std::mem::take(&mut row.waits));
            row.waits.sort_by_key(|wait| Reverse(wait.waited_ms));
            row.waits.truncate(WAITS_MAX);
        });
    }

    fn change(
        &mut self,
        account: Account,
        (first, last): (Millis, Millis),
        change: impl FnOnce(&mut Entry),
    ) {
        let entry =
            self.rows.entry(account.clone()).or_insert(Entry { first, last, ..Entry::default() });
        let before = entry.last;
        change(entry);
        (entry.first, entry.last) = (entry.first.min(first), before.max(last));
        self.change_user(account.uid, |user| {
            let mut row = (before, account);
            user.rows.remove(&row);
            row.0 = before.max(last);
            user.rows.insert(row);
        });
    }

    /// Merges or evicts rows until at most `rows_max` remain.
    pub fn shrink_to(&mut self, rows_max: usize) {
        while let Some(&(_, _, uid)) = self.victims.last().filter(|_| self.len() > rows_max) {
            if self.merge_step(uid).is_none() {
                self.evict(uid);
            }
        }
    }

    /// If the job of the user's longest idle row has several rows, moves one of them into that of
    /// its [`MERGED_STEPS`]. The job's total stays.
    fn merge_step(&mut self, uid: u32) -> Option<()> {
        let rows = &self.users[&uid].rows;
        let oldest = Some(&rows.first()?.1).filter(|of| !of.job.is_empty())?;
        let [from, merged] = [None, Some(MERGED_STEPS)].map(|step| Account {
            step,
            host: String::new(),
            ..oldest.clone()
        });
        self.rows.range(&from..=&merged).filter(|(of, _)| of.host.is_empty()).nth(1)?;
        let is_step = |of: &Account| of.job == merged.job && of.host.is_empty() && *of != merged;
        let row = rows.iter().find(|(_, of)| is_step(of))?.clone();
        let Entry { usage, first, last, .. } = self.rows.remove(&row.1)?;
        self.change(merged, (first, last), |sum| sum.usage.add(&usage));
        self.change_user(uid, |user| user.rows.remove(&row));
        Some(())
    }

    /// Removes the rows whose last call was before `keep_from`.
    pub fn expire(&mut self, keep_from: Millis) {
        while let Some(&(_, _, uid)) = self.victims.iter().find(|victim| victim.1.0 < keep_from) {
            self.evict(uid);
        }
    }

    fn evict(&mut self, uid: u32) {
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
        let rank =
            |user: &User| user.rows.first().map(|(last, _)| (user.rows.len(), Reverse(*last), uid));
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

    fn matching<'a>(
        &'a self,
        start: Bound<&Account>,
        Selection { query, uid, keep_from, .. }: Selection<'a>,
    ) -> impl Iterator<Item = (&'a Account, &'a Entry)> + use<'a> {
        self.rows.range((start, Bound::Unbounded)).filter(move |(account, entry)| {
            entry.last >= keep_from
                && uid.is_none_or(|uid| uid == account.uid)
                && query.job.as_ref().is_none_or(|job| *job == account.job)
        })
    }

    /// The waits for QoS limits in the selected rows.
    pub fn waits<'a>(&'a self, which: Selection<'a>) -> impl Iterator<Item = Throttled> {
        self.matching(Bound::Unbounded, which).flat_map(|(_, entry)| entry.waits.clone())
    }

    /// The selected rows of calls, in order.
    pub fn select<'a>(&'a self, which: Selection<'a>) -> impl Iterator<Item = Row> {
        let start = which.query.after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let (rows, now) =
            (self.matching(start, which).filter(|(_, entry)| entry.waits.is_empty()), which.now);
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
    pub fn evictions(&self, only: Option<u32>, now: Millis) -> Vec<Eviction> {
        let users = self.users.iter().filter(|(uid, _)| only.is_none_or(|only| only == **uid));
        users
            .filter_map(|(&uid, user)| Some(Eviction { uid, last_age_ms: age(user.evicted?, now) }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Millis {
        seconds.cast_signed() * 1_000
    }

    fn write(table: &mut Table, uid: u32, job: u64, seconds: u64) {
        let account = Account { uid, job: job.to_string(), ..Account::default() };
        table.add(account, &Usage { written_bytes: 1, ..Usage::default() }, at(seconds));
        table.shrink_to(6);
    }

    fn jobs(table: &Table, uid: u32) -> Vec<String> {
        let all = AccountingQuery::default();
        table
            .select(Selection { query: &all, uid: Some(uid), keep_from: 0, now: at(2_000) })
            .map(|row| row.account.job)
            .collect()
    }

    #[test]
    fn a_user_with_many_jobs_evicts_only_its_own_idle_rows() {
        let mut table = Table::default();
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
    fn job_with_more_steps_than_rows_keeps_its_total() {
        let mut table = Table::default();
        for step in 0..100 {
            let account = Account { job: "1".into(), step: Some(step), ..Account::default() };
            table.add(account, &Usage { written_bytes: 1, ..Usage::default() }, at(step.into()));
            table.shrink_to(3);
        }
        let rows = table.rows.iter().map(|(of, row)| (of.step.unwrap(), row.usage.written_bytes));
        assert_eq!(Vec::from_iter(rows), [(98, 1), (99, 1), (MERGED_STEPS, 98)]);
        assert_eq!(table.evictions(None, at(100)), []);
    }

    #[test]
    fn idle_rows_expire_and_the_rest_survives_a_snapshot() {
        let mut table = Table::default();
        (1..=5).for_each(|job| write(&mut table, 1, job, job));
        table.add_wait(&Throttled { uid: 1, job: "9".into(), ..Throttled::default() }, at(9));
        table.expire(at(4));
        assert_eq!((jobs(&table, 1), table.len()), (vec!["4".into(), "5".into()], 3));
        assert_eq!(Table::restored(table.stored()), table);
    }

    #[test]
    fn many_users_do_not_grow_the_table() {
        let mut table = Table::default();
        for uid in 0..1_000 {
            write(&mut table, uid, 1, uid.into());
        }
        assert_eq!((table.rows.len(), table.users.len(), table.victims.len()), (6, 6, 6));
        assert_eq!((jobs(&table, 993).len(), jobs(&table, 994).len()), (0, 1));
    }

    #[test]
    fn extreme_figures_from_a_client_saturate() {
        let mut table = Table::default();
        let most = u64::MAX;
        let usage = Usage {
            read_bytes: most,
            written_bytes: most,
            calls: vec![most; 1_000],
            first_age_ms: 0,
            last_age_ms: most,
            hit_bytes: most,
            miss_bytes: most,
        };
        table.add(Account::default(), &usage, at(1));
        table.add(Account::default(), &usage, at(2));
        let query = &AccountingQuery::default();
        let row = table
            .select(Selection { query, uid: None, keep_from: Millis::MIN, now: at(3) })
            .next()
            .unwrap();
        assert_eq!((row.usage.read_bytes, row.usage.metadata_calls()), (most, most));
        assert_eq!([row.usage.hit_bytes, row.usage.miss_bytes], [most; 2]);
        assert_eq!(row.usage.calls.len(), bb_proto::accounting::Call::ALL.len());
        assert!(row.usage.first_age_ms >= row.usage.last_age_ms);
    }
}
