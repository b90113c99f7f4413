//! The work that waits for a process to be fenced, for the log and the status.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bb_proto::fencing::{FencingObstacle, FencingWait};
use bb_proto::{ClientSequence, Fid, OpId, SessionId};
use bb_runtime::Instant;

use super::lock;
use crate::process_id::ProcessId;

/// A wait is reported after this time. An ordinary process exit takes less.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(3);
/// Interval between log messages of the same wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Waiting work retries more often than this. Other work has ended, or has moved to another node.
const WAITER_LIFETIME: Duration = Duration::from_secs(5);

/// Work that waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Waiter {
    /// A sync or prestage.
    Transfer(OpId),
    /// A truncate of this file.
    Truncate(Fid),
    /// A namespace operation.
    Operation(SessionId, ClientSequence),
}

struct Wait {
    since: Instant,
    next_report: Instant,
    obstacle: FencingObstacle,
    /// When each last tried.
    waiters: BTreeMap<Waiter, Instant>,
}

impl Wait {
    fn status(&mut self, process: ProcessId, now: Instant) -> Option<FencingWait> {
        self.waiters.retain(|_, tried| now < *tried + WAITER_LIFETIME);
        let (node, incarnation) = (process.node.0, process.incarnation.0);
        let (obstacle, operations) = (self.obstacle.into(), self.waiters.len() as u64);
        (operations > 0 && now >= self.since + FIRST_REPORT_DELAY).then_some(FencingWait {
            node,
            incarnation,
            obstacle,
            operations,
        })
    }
}

/// The waits of all shards of a node.
#[derive(Default)]
pub struct Waits(Mutex<BTreeMap<ProcessId, Wait>>);

impl Waits {
    /// Notes that `waiter` has just found `process` not fenced.
    pub fn add(&self, now: Instant, process: ProcessId, waiter: Waiter) {
        if let Some(wait) = lock(&self.0).get_mut(&process) {
            wait.waiters.insert(waiter, now);
        }
    }

    /// The processes for which work is waiting.
    pub fn status(&self, now: Instant) -> Vec<FencingWait> {
        lock(&self.0).iter_mut().filter_map(|(process, wait)| wait.status(*process, now)).collect()
    }

    pub(super) fn note_obstacle(
        &self,
        now: Instant,
        process: ProcessId,
        obstacle: FencingObstacle,
    ) {
        let mut waits = lock(&self.0);
        let (next_report, waiters) = (now + FIRST_REPORT_DELAY, BTreeMap::new());
        let wait =
            waits.entry(process).or_insert(Wait { since: now, next_report, obstacle, waiters });
        wait.obstacle = obstacle;
        if now >= wait.next_report
            && let Some(status) = wait.status(process, now)
        {
            wait.next_report = now + REPORT_INTERVAL;
            let seconds = now.since(wait.since).as_secs();
            tracing::warn!(
                node = status.node,
                seconds,
                "{}",
                bb_health::fencing::describe(&status)
            );
        }
    }

    pub fn end(&self, now: Instant, process: ProcessId) {
        let Some(Wait { since, .. }) = lock(&self.0).remove(&process) else { return };
        if now >= since + FIRST_REPORT_DELAY {
            let (node, seconds) = (process.node.0, now.since(since).as_secs());
            tracing::info!(node, seconds, "a failed server is fenced; resuming its operations");
        }
    }
}
