//! Usage by job, job step, user and client node (docs/admin/accounting.md).
//!
//! Only a client sees the calls of an application, so clients report them. A session's reports go
//! to the shard that serves its partition. That partition replicates the rows of jobs. The other
//! tables are in memory. The tools add them all up.

mod recent;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::accounting::{
    Account, AccountingQuery, AccountingReply, Eviction, HOST_BYTES_MAX, JOB_BYTES_MAX, PAGE_ROWS,
    Row, Usage, UsageDelta, clipped, sum_rows,
};
use bb_proto::activity::{AccountActivity, Counters};
use bb_proto::meta::{SessionOpen, decode, encode};
use bb_proto::qos::{Throttled, name_hash};
use bb_proto::{Failure, ServiceClass, SessionId};
use bb_runtime::{Instant, Rt, boxed};
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use self::recent::Recent;
pub use self::recent::recent_ms;
use bb_context::Shared;
use bb_context::authorize;
use bb_context::usage_table::{Millis, ROW_BYTES, Selection, Table};
use bb_partition::session::{SessionChange, SessionMutation, UsageRecord};
use bb_partition::{Mutation, Partition};

/// Rows in a shard's table of hosts, and in a partition's table of jobs.
const ROWS_MAX: usize = 8_192;
/// The tables of a shard's replicas take this part of its metadata budget, up to a number of rows.
const BUDGET_DIVISOR: u64 = 16;
const REPLICATED_ROWS_MAX: u64 = 65_536;
const PARTITION_ROWS_MIN: u64 = 64;
/// The most waits in a reply.
const WAITS_MAX: usize = 256;

fn millis(now: Instant) -> Millis {
    (now.as_nanos() / 1_000_000).cast_signed()
}

/// The accounting tables of one shard.
pub struct Ledger {
    rt: Rt,
    shared: Rc<Shared>,
    replicated_rows_max: u64,
    started: Instant,
    hosts: RefCell<Table>,
    recent_jobs: RefCell<Recent>,
    recent_hosts: RefCell<Recent>,
    /// The calls of all accounts.
    totals: RefCell<Counters>,
    /// The number of each session's latest report.
    counted: RefCell<BTreeMap<SessionId, u64>>,
}

impl Ledger {
    pub(crate) fn new(rt: Rt, shared: Rc<Shared>, metadata_bytes_max: u64) -> Self {
        Self {
            started: rt.now(),
            rt,
            shared,
            replicated_rows_max: (metadata_bytes_max / BUDGET_DIVISOR / ROW_BYTES)
                .min(REPLICATED_ROWS_MAX),
            hosts: RefCell::default(),
            recent_jobs: RefCell::default(),
            recent_hosts: RefCell::default(),
            totals: RefCell::default(),
            counted: RefCell::default(),
        }
    }

    /// Adds the reports of a session that the caller has authorized. The client repeats a report
    /// until it is durable.
    pub(crate) async fn record(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        reports: Vec<UsageDelta>,
    ) -> Result<(), Failure> {
        for report in reports {
            let number = report.number;
            let rows = match partition.state().sessions.get(session) {
                Some(known) => self.count(session, &known.open, report),
                None => break,
            };
            if !rows.is_empty() {
                let record = UsageRecord { number, rows, ..self.empty_record() };
                partition.submit(ServiceClass::Client, mutation(session, record)).await?;
            }
        }
        Ok(())
    }

    /// Logs waits in any of `partitions`. Returns false if there are none.
    pub async fn record_waits(&self, partitions: &[Rc<Partition>], waits: Vec<Throttled>) -> bool {
        for wait in waits {
            let at = name_hash(wait.job.as_bytes()).checked_rem(partitions.len() as u64);
            let Some(at) = at.and_then(|at| usize::try_from(at).ok()) else { return false };
            let record = UsageRecord { throttled: vec![wait], ..self.empty_record() };
            // A failover loses one second of waits.
            let _ = partitions[at]
                .submit_unawaited(ServiceClass::Client, mutation(SessionId(0), record))
                .await;
        }
        true
    }

    /// The current time and bounds.
    fn empty_record(&self) -> UsageRecord {
        let (map, now_ms) = (self.shared.map(), self.rt.wall().0 / 1_000_000);
        let replicas = u64::from(map.partition_count()) * (u64::from(map.backups) + 1);
        // A node that is down must not shrink the tables.
        let nodes = map.nodes.iter().filter(|node| !node.has_left()).count() as u64;
        let rows =
            self.replicated_rows_max * nodes * u64::from(self.shared.shard.count) / replicas.max(1);
        UsageRecord {
            now_ms,
            keep_from_ms: match self.shared.annex().job_retention_seconds() {
                ..0 => 0,
                seconds => now_ms.saturating_sub(seconds.saturating_mul(1_000)),
            },
            rows_max: u32::try_from(rows.clamp(PARTITION_ROWS_MIN, ROWS_MAX as u64))
                .unwrap_or_default(),
            ..UsageRecord::default()
        }
    }

    /// Adds a report to the tables in memory, unless it is a retry. Returns the rows to replicate.
    fn count(&self, session: SessionId, open: &SessionOpen, report: UsageDelta) -> Vec<Row> {
        let mut counted = self.counted.borrow_mut();
        let latest = counted.entry(session).or_default();
        let is_new = report.number > *latest;
        *latest = report.number.max(*latest);
        let (now, mut timings, mut of_jobs) =
            (self.rt.now(), report.timings.into_iter(), Vec::new());
        for Row { account, usage } in report.rows {
            let uid = authorize::charged_user(open.owner, account.uid);
            let job = clipped(&account.job, JOB_BYTES_MAX).to_owned();
            let job = (!job.is_empty()).then(|| Account { uid, job, ..Account::default() });
            if is_new {
                let counters = Counters::reported(&usage, &timings.next().unwrap_or_default());
                self.totals.borrow_mut().add(&counters);
                if let Some(job) = &job {
                    self.recent_jobs.borrow_mut().add(job.clone(), &counters, now);
                }
                let host = clipped(&open.host, HOST_BYTES_MAX).to_owned();
                let host = Account { uid, host, ..Account::default() };
                self.recent_hosts.borrow_mut().add(host.clone(), &counters, now);
                let mut hosts = self.hosts.borrow_mut();
                hosts.add(host, &usage, millis(now));
                hosts.shrink_to(ROWS_MAX);
            }
            if let Some(job) = job {
                of_jobs.push(Row { account: Account { step: account.step, ..job }, usage });
            }
        }
        // The sum also bounds the size of each row.
        sum_rows(of_jobs.into_iter().take(PAGE_ROWS))
    }

    /// The sums over all accounts since the start.
    pub fn totals(&self) -> Counters {
        self.totals.borrow().clone()
    }

    /// The `count` busiest accounts of the last seconds. With `only`, those of that user.
    pub fn recent(&self, by_host: bool, count: usize, only: Option<u32>) -> Vec<AccountActivity> {
        let recent = if by_host { &self.recent_hosts } else { &self.recent_jobs };
        recent.borrow_mut().select(count, only, self.rt.now())
    }

    pub(crate) fn session_ended(&self, session: SessionId) {
        self.counted.borrow_mut().remove(&session);
    }

    /// Handles `Accounting`.
    #[inline(never)]
    pub fn serve<'a>(
        &'a self,
        partitions: Vec<Rc<Partition>>,
        request: &'a Incoming,
    ) -> LocalBoxFuture<'a, Result<Response, Failure>> {
        boxed(|| async move {
            let query: AccountingQuery = decode(&request.body)?;
            let (shared, query) = (&self.shared, &query);
            let uid = authorize::visible_user(shared, &request.peer).await?;
            let (now, mut rows) = (millis(self.rt.now()), BTreeMap::new());
            let mut page = AccountingReply {
                uptime_ms: now.abs_diff(millis(self.started)),
                is_restricted: uid.is_some(),
                ..AccountingReply::default()
            };
            if query.by_host {
                let which = Selection { query, uid, keep_from: Millis::MIN, now };
                add_table(&mut page, &mut rows, &self.hosts.borrow(), which);
            } else {
                let UsageRecord { now_ms: now, keep_from_ms: keep_from, .. } = self.empty_record();
                // Without a lease, another node may be reporting the same partitions.
                let has_lease = shared.lease.is_valid(shared.map().epoch);
                page.uptime_ms = u64::MAX;
                for partition in
                    partitions.iter().filter(|partition| has_lease && partition.serves())
                {
                    page.partitions.push(partition.id().0);
                    let which = Selection { query, uid, keep_from, now };
                    add_table(&mut page, &mut rows, &partition.state().sessions.jobs.table, which);
                }
            }
            if let Some(uid) = uid {
                page.throttled.iter_mut().for_each(|wait| wait.subject.hide_path_from(uid));
            }
            page.rows = rows.into_iter().map(|(account, usage)| Row { account, usage }).collect();
            Ok(Response::body(encode(&merge(vec![page]))))
        })
    }
}

fn mutation(session: SessionId, record: UsageRecord) -> Mutation {
    Mutation::Session(SessionMutation { session, change: SessionChange::Usage(record.into()) })
}

/// Adds a table to a page. `rows` keeps the lowest accounts: one more than fit.
fn add_table(
    page: &mut AccountingReply,
    rows: &mut BTreeMap<Account, Usage>,
    table: &Table,
    which: Selection<'_>,
) {
    for Row { account, usage } in table.select(which) {
        rows.entry(account.clone()).or_default().add(&usage);
        if rows.len() > PAGE_ROWS + 1 && rows.pop_last().is_some_and(|last| last.0 == account) {
            break;
        }
    }
    page.evictions.extend(table.evictions(which.uid, which.now));
    if which.query.job.is_some() {
        page.throttled.extend(table.waits(which));
    }
}

/// Combines the shards' pages. Each has its lowest accounts, so the lowest of all are complete.
pub fn merge(all: Vec<AccountingReply>) -> AccountingReply {
    let mut sum = AccountingReply::default();
    let mut evictions = BTreeMap::new();
    for one in all {
        sum.rows.extend(one.rows);
        sum.partitions.extend(one.partitions);
        sum.throttled.extend(one.throttled);
        sum.more |= one.more;
        sum.is_restricted |= one.is_restricted;
        sum.uptime_ms = sum.uptime_ms.max(one.uptime_ms);
        for Eviction { uid, last_age_ms } in one.evictions {
            let age_ms = evictions.entry(uid).or_insert(last_age_ms);
            *age_ms = last_age_ms.min(*age_ms);
        }
    }
    sum.partitions.sort_unstable();
    sum.throttled = Throttled::sum(sum.throttled);
    sum.throttled.truncate(WAITS_MAX);
    sum.rows = sum_rows(sum.rows);
    sum.more |= sum.rows.len() > PAGE_ROWS;
    sum.rows.truncate(PAGE_ROWS);
    let evictions = evictions.into_iter().map(|(uid, last_age_ms)| Eviction { uid, last_age_ms });
    AccountingReply { evictions: evictions.take(ROWS_MAX).collect(), ..sum }
}

#[cfg(test)]
mod tests;
