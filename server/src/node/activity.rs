//! The reply to an activity request, and the history behind it.
//!
//! Each node records only its own history, so nothing is sent until a status page is opened.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Weak;
use std::time::Duration;

use bb_context::authorize::visible_user;
use bb_namespace::accounting::recent_ms;
use bb_nvme::DeviceStats;
use bb_proto::accounting::PAGE_ROWS;
use bb_proto::activity::{
    ActivityRequest, Counter, Counters, HISTORY_STEP, HISTORY_STEPS, NodeActivity, Period, busiest,
};
use bb_proto::{Failure, meta};
use bb_runtime::{Instant, Rt};
use bb_transport::{Incoming, Response};
use procfs_core::FromRead;
use procfs_core::process::Status;
use rustix::time::{ClockId, clock_gettime};

use super::Shard;

/// The node's totals at each step, oldest first. Only the first shard has any.
#[derive(Default)]
pub(super) struct History(RefCell<VecDeque<(Instant, Counters)>>);

impl History {
    fn push(&self, now: Instant, totals: Counters) {
        let mut samples = self.0.borrow_mut();
        if samples.len() > HISTORY_STEPS {
            samples.pop_front();
        }
        samples.push_back((now, totals));
    }

    fn periods(&self, now: Instant) -> Vec<Period> {
        let samples = self.0.borrow();
        let pairs = samples.iter().zip(samples.iter().skip(1));
        let periods = pairs.map(|((start, before), (end, after))| Period {
            age_ms: micros(now.since(*end)) / 1_000,
            length_ms: micros(end.since(*start)) / 1_000,
            counters: after.since(before),
        });
        periods.collect()
    }
}

/// Records the history of the node whose first shard is `first`.
pub(super) async fn record(rt: Rt, first: Weak<Shard>) {
    while let Some(node) = first.upgrade() {
        let totals = node.activity_totals().await;
        node.history.push(rt.now(), totals);
        drop(node);
        rt.sleep(HISTORY_STEP).await;
    }
}

impl Shard {
    pub(super) async fn serve_activity(&self, request: &Incoming) -> Result<Response, Failure> {
        let wanted: ActivityRequest = meta::decode(&request.body)?;
        let only = match wanted.accounts == 0 && self.throttled().is_empty() {
            true => Some(request.peer.user(0)),
            false => visible_user(&self.ctx.shared, &request.peer).await?,
        };
        Ok(Response::body(meta::encode(&self.activity(wanted, only).await)))
    }

    /// The activity of the whole node. With `only`, the accounts are those of that user. Call it on
    /// the first shard.
    pub(crate) async fn activity(
        &self,
        wanted: ActivityRequest,
        only: Option<u32>,
    ) -> NodeActivity {
        let count = PAGE_ROWS.min(wanted.accounts as usize);
        let (mut accounts, mut accounts_ms) = (Vec::new(), 0);
        if count > 0 {
            let shards = self.links.call_all(async move |shard| {
                let rows = shard.sessions.ledger().recent(wanted.by_host, count, only);
                (rows, recent_ms(shard.ctx.rt.now()))
            });
            let shards = shards.await;
            accounts_ms = shards.iter().map(|(_, ms)| *ms).sum::<u64>() / shards.len() as u64;
            let rows = shards.iter().flat_map(|(rows, _)| rows);
            accounts = busiest(rows.map(|row| (&row.account, &row.counters)), count);
        }
        let unsynced_seconds = Some(self.unsynced_seconds().await);
        let totals = self.activity_totals().await;
        let (now, cpu) = (self.ctx.rt.now(), clock_gettime(ClockId::ProcessCPUTime));
        let process = Status::from_file("/proc/self/status").ok();
        NodeActivity {
            node: self.ctx.shared.node.0,
            incarnation: self.ctx.shared.incarnation.0,
            sampled_ns: now.as_nanos(),
            unsynced_seconds,
            totals,
            cpu_us: cpu.tv_sec.unsigned_abs() * 1_000_000 + cpu.tv_nsec.unsigned_abs() / 1_000,
            memory_bytes: process.as_ref().and_then(resident_bytes),
            accounts,
            accounts_ms,
            throttled: self.coordinator.waits.rows(only),
            history: if wanted.history { self.history.periods(now) } else { Vec::new() },
        }
    }

    /// The age of the node's oldest unsynced data, or 0.
    pub(crate) async fn unsynced_seconds(&self) -> u64 {
        let ages = self.links.call_all(async |shard| shard.residency.unsynced_seconds()).await;
        ages.into_iter().flatten().max().unwrap_or(0)
    }

    /// The counters of the whole node.
    pub(crate) async fn activity_totals(&self) -> Counters {
        let shards = self.links.call_all(async |shard| shard.own_activity()).await;
        let bfs = self.ctx.bfs.traffic();
        let mut totals = Counters::of([
            (Counter::BfsReadBytes, bfs.read_bytes),
            (Counter::BfsWrittenBytes, bfs.written_bytes),
        ]);
        shards.iter().for_each(|shard| totals.add(shard));
        totals
    }

    fn own_activity(&self) -> Counters {
        let mut totals = self.sessions.ledger().totals();
        for store in self.stores.values() {
            let (_, DeviceStats { read, write, .. }) = store.device_stats();
            totals.add(&Counters::of([
                (Counter::DeviceReads, read.count + read.errors),
                (Counter::DeviceReadBytes, read.bytes),
                (Counter::DeviceReadUs, micros(read.took)),
                (Counter::DeviceWrites, write.count + write.errors),
                (Counter::DeviceWrittenBytes, write.bytes),
                (Counter::DeviceWriteUs, micros(write.took)),
            ]));
        }
        totals
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// `VmRSS` lacks the huge pages, which can hold the buffer pools.
fn resident_bytes(status: &Status) -> Option<u64> {
    Some((status.vmrss? + status.hugetlbpages.unwrap_or(0)) << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_the_last_hour() {
        let (history, at) = (History::default(), |s: u64| Instant::from_nanos(s * 1_000_000_000));
        for step in 0..=1_000 {
            history.push(at(step * 10), Counters::of([(Counter::Reads, step * 7)]));
        }
        let periods = history.periods(at(10_003));
        let counters = Counters::of([(Counter::Reads, 7)]);
        assert_eq!(periods.len(), HISTORY_STEPS);
        assert_eq!(periods[0], Period { age_ms: 3_593_000, length_ms: 10_000, counters });
    }

    #[test]
    fn resident_memory_includes_huge_pages() {
        let mut status = Status::from_file("/proc/self/status").unwrap();
        status.vmrss = Some(1024);
        status.hugetlbpages = Some(2048);
        assert_eq!(resident_bytes(&status), Some(3 << 20));
    }
}
