//! Keeps a file's clean data valid after a change of its names or attributes through the buffer.
//!
//! Such a change gives the file a new ctime on the BFS, as a direct rewrite that restores the mtime
//! does. The server that has made it therefore reports the former ctime. If the clean data was
//! current for that one, it is current for the new one too. Without a timely report, the next open
//! drops the data.

use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::file::{FileChange, FileRecord};
use bb_proto::meta::{FileOpen, FormerCtime};
use bb_proto::{Failure, Fid};

use super::Records;
use crate::stamp::stamp_of;

/// A later report is ignored, because a direct rewrite since the former ctime would go unnoticed.
const REPORT_TICKS_MAX: u64 = 5;
/// How long an open waits for the report that may explain a new ctime.
const REPORT_WAIT: Duration = Duration::from_millis(100);
/// No report is on its way for an older ctime. It may be rounded down to a second.
const RECENT_NS: u64 = 2_000_000_000;

impl Records {
    /// Records the ctime that a reported change has left. The caller holds the file lock.
    pub(super) async fn accept_own_change(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        before: Option<FormerCtime>,
    ) -> Result<(), Failure> {
        assert!(self.locks.is_locked(fid), "a change of the clean ctime needs the file lock");
        let Some(before) = before else { return Ok(()) };
        let tenure = partition.tenure();
        // The end of a sync records the ctime by itself.
        let was_current = |record: &FileRecord| {
            record.clean_ctime_ns == before.ctime_ns && record.rare().sync.is_none()
        };
        let Some(record) = self.live_record(partition, fid).filter(was_current) else {
            return Ok(());
        };
        let Ok(found) = self.stat_on_bfs(&record).await else { return Ok(()) };
        if stamp_of(&found) != record.stamp
            || found.ctime_ns == before.ctime_ns
            || self.ctx.shared.tick().0 > before.tick.saturating_add(REPORT_TICKS_MAX)
        {
            return Ok(());
        }
        let change = FileChange::SetCleanCtime { ctime_ns: found.ctime_ns };
        self.change_within(partition, tenure, fid, change).await.map(drop)
    }

    /// Whether an open has seen a ctime that a report in flight may explain.
    pub(crate) fn may_precede_report(&self, partition: &Partition, open: &FileOpen) -> bool {
        partition.state().files.get(open.fid.into()).is_some_and(|record| {
            (1..open.ctime_ns).contains(&record.clean_ctime_ns)
                && record.stamp == open.stamp
                && record.rare().sync.is_none()
                && self.ctx.rt.wall().0.abs_diff(open.ctime_ns) < RECENT_NS
        })
    }

    /// Waits briefly for that report.
    pub(crate) async fn await_report(&self, partition: &Partition, open: &FileOpen) {
        let reported = async {
            loop {
                let changed = partition.changed().notified();
                if !self.may_precede_report(partition, open) {
                    return;
                }
                changed.await;
            }
        };
        // After a direct change, none arrives.
        let _ = self.ctx.rt.timeout(REPORT_WAIT, reported).await;
    }
}
