//! Usage by job, job step, user and client node (docs/admin/accounting.md).
//!
//! Only a client sees the calls of an application, so clients report them. A session's reports go
//! to the shard that serves its partition. The tables are in memory, and the tools add them up.

mod recent;
mod table;

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_proto::accounting::{
    Account, AccountingQuery, AccountingReply, Eviction, HOST_BYTES_MAX, JOB_BYTES_MAX, PAGE_ROWS,
    Row, UsageDelta, clipped, sum_rows,
};
use bb_proto::activity::{AccountActivity, Counters};
use bb_proto::meta::{SessionOpen, decode, encode};
use bb_proto::{Failure, SessionId};
use bb_runtime::{Instant, Rt};
use bb_transport::{Incoming, Response};

use self::recent::Recent;
pub(crate) use self::recent::recent_ms;
use self::table::Table;
use crate::authorize;
use crate::context::Shared;

/// Rows in each of a shard's two tables. A row takes about 600 bytes.
const ROWS_MAX: usize = 8_192;

/// The accounting tables of one shard.
pub(crate) struct Ledger {
    rt: Rt,
    started: Instant,
    steps: RefCell<Table>,
    hosts: RefCell<Table>,
    recent_jobs: RefCell<Recent>,
    recent_hosts: RefCell<Recent>,
    /// The calls of all accounts.
    totals: RefCell<Counters>,
    /// The number of each session's latest report.
    counted: RefCell<BTreeMap<SessionId, u64>>,
}

impl Ledger {
    pub(crate) fn new(rt: Rt) -> Self {
        let table = || RefCell::new(Table::new(ROWS_MAX));
        Self {
            started: rt.now(),
            rt,
            steps: table(),
            hosts: table(),
            recent_jobs: RefCell::default(),
            recent_hosts: RefCell::default(),
            totals: RefCell::default(),
            counted: RefCell::default(),
        }
    }

    /// Adds the reports of a session that the caller has authorized.
    pub(crate) fn record(&self, session: SessionId, open: &SessionOpen, reports: Vec<UsageDelta>) {
        for report in reports {
            let mut counted = self.counted.borrow_mut();
            let latest = counted.entry(session).or_default();
            if report.number <= *latest {
                continue;
            }
            *latest = report.number;
            let now = self.rt.now();
            let mut timings = report.timings.into_iter();
            for Row { account, usage } in report.rows {
                let uid = authorize::charged_user(open.owner, account.uid);
                let counters = Counters::reported(&usage, &timings.next().unwrap_or_default());
                self.totals.borrow_mut().add(&counters);
                if !account.job.is_empty() {
                    let job = clipped(&account.job, JOB_BYTES_MAX).to_owned();
                    let job = Account { uid, job, ..Account::default() };
                    self.recent_jobs.borrow_mut().add(job.clone(), &counters, now);
                    self.steps.borrow_mut().add(Account { step: account.step, ..job }, &usage, now);
                }
                let host = clipped(&open.host, HOST_BYTES_MAX).to_owned();
                let host = Account { uid, host, ..Account::default() };
                self.recent_hosts.borrow_mut().add(host.clone(), &counters, now);
                self.hosts.borrow_mut().add(host, &usage, now);
            }
        }
    }

    pub(crate) fn totals(&self) -> Counters {
        self.totals.borrow().clone()
    }

    /// The `count` busiest accounts of the last seconds. With `only`, those of that user.
    pub(crate) fn recent(
        &self,
        by_host: bool,
        count: usize,
        only: Option<u32>,
    ) -> Vec<AccountActivity> {
        let recent = if by_host { &self.recent_hosts } else { &self.recent_jobs };
        recent.borrow_mut().select(count, only, self.rt.now())
    }

    pub(crate) fn session_ended(&self, session: SessionId) {
        self.counted.borrow_mut().remove(&session);
    }

    /// Handles `Accounting`.
    pub(crate) async fn serve(
        &self,
        shared: &Shared,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let query: AccountingQuery = decode(&request.body)?;
        let only = authorize::visible_user(shared, &request.peer).await?;
        let now = self.rt.now();
        let table = if query.by_host { self.hosts.borrow() } else { self.steps.borrow() };
        let mut selected = table.select(&query, only, now);
        let reply = AccountingReply {
            rows: selected.by_ref().take(PAGE_ROWS).collect(),
            more: selected.next().is_some(),
            uptime_ms: u64::try_from(now.since(self.started).as_millis()).unwrap_or(u64::MAX),
            evictions: table.evictions(only, now),
            is_restricted: only.is_some(),
        };
        Ok(Response::body(encode(&reply)))
    }
}

/// Combines the shards' pages. Each has its lowest accounts, so the lowest of all are complete.
pub(crate) fn merge(all: Vec<AccountingReply>) -> AccountingReply {
    let mut sum = AccountingReply::default();
    let mut evictions = BTreeMap::new();
    for one in all {
        sum.rows.extend(one.rows);
        sum.more |= one.more;
        sum.is_restricted |= one.is_restricted;
        sum.uptime_ms = sum.uptime_ms.max(one.uptime_ms);
        for Eviction { uid, last_age_ms } in one.evictions {
            let age_ms = evictions.entry(uid).or_insert(last_age_ms);
            *age_ms = last_age_ms.min(*age_ms);
        }
    }
    sum.rows = sum_rows(sum.rows);
    sum.more |= sum.rows.len() > PAGE_ROWS;
    sum.rows.truncate(PAGE_ROWS);
    let evictions = evictions.into_iter().map(|(uid, last_age_ms)| Eviction { uid, last_age_ms });
    AccountingReply { evictions: evictions.take(ROWS_MAX).collect(), ..sum }
}

#[cfg(test)]
mod tests;
