//! The region-level half of a discard. A *mark* lists the parity groups that hold a region's unsynced
//! data. Groups never change, so dropping the marked ones cannot affect a later write, however long
//! the request was delayed.
//!
//! Marks are kept in memory. If one is missing, nothing is dropped.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_files::opens::{FileLock, FileLocks};
use bb_partition::Partition;
use bb_partition::region::mutation::{LostAction, Range, RegionId, RegionMutation, RegionOutcome};
use bb_proto::meta::{OPERATION_UNKNOWN, RegionOperationReply};
use bb_proto::{Code, Failure, Fid, OpId, PgId, RegionIndex};
use bb_runtime::{Instant, Rt};

use super::lost::next_groups;
use super::partitions::change;
use super::region_request::RegionJob;

/// An abandoned mark keeps its file from being packed and compacted for this long.
const MARK_RETENTION: Duration = Duration::from_secs(120);

struct Mark {
    /// Each batch fits in one log record.
    batches: Vec<(BTreeSet<PgId>, Range)>,
    /// In a later tenure, another node may have moved the data to other groups.
    tenure: Option<u64>,
    expires_at: Instant,
}

/// The marks of this shard's regions.
#[derive(Default)]
pub(super) struct Marks {
    by_region: RefCell<BTreeMap<(RegionId, OpId), Rc<Mark>>>,
    /// Held while data of a file moves to a new group, in which it would escape a mark.
    moves: FileLocks,
}

impl Marks {
    /// Keeps the file from being marked until the result is dropped. Fails if it is marked.
    pub(super) async fn begin_move(&self, fid: Fid) -> Result<FileLock, Failure> {
        let lock = self.moves.lock(fid).await;
        let first = (RegionId { fid, region: RegionIndex(0) }, OpId(0));
        if self.by_region.borrow().range(first..).next().is_some_and(|((id, _), _)| id.fid == fid) {
            return Err(Failure::new(Code::Busy, "a purge of the file is in progress"));
        }
        Ok(lock)
    }

    pub(super) fn expire(&self, now: Instant) {
        self.by_region.borrow_mut().retain(|_, mark| mark.expires_at > now);
    }

    pub(super) async fn mark(&self, rt: &Rt, job: &RegionJob, partition: &Partition) {
        let (id, mut left) = (job.request.id, job.request.range);
        let _lock = self.moves.lock(id.fid).await;
        let mut batches = Vec::new();
        while left.start < left.end {
            let (groups, range) = next_groups(&partition.state(), id, left);
            assert!(range.end > left.start, "each batch of a mark covers some bytes");
            left.start = range.end;
            batches.push((groups, range));
        }
        let expires_at = rt.now() + MARK_RETENTION;
        let mark = Rc::new(Mark { batches, tenure: partition.tenure(), expires_at });
        self.by_region.borrow_mut().entry((id, job.request.op)).or_insert(mark);
    }

    pub(super) async fn drop_marked(
        &self,
        job: &RegionJob,
        partition: &Rc<Partition>,
    ) -> Result<RegionOperationReply, Failure> {
        let key @ (id, _) = (job.request.id, job.request.op);
        let mark = self.by_region.borrow().get(&key).cloned();
        let Some(mark) = mark.filter(|mark| mark.tenure == partition.tenure()) else {
            let why = "the purge waited too long, or a server failed during it";
            return Err(Failure::new(Code::Cancelled, why).with_value(OPERATION_UNKNOWN));
        };
        let mut reply = RegionOperationReply::default();
        for (groups, range) in &mark.batches {
            let (pgs, action) = (groups.iter().copied().collect(), LostAction::DropAll);
            let discard = RegionMutation::DropLost { id, range: *range, pgs, action };
            if let RegionOutcome::Bytes(bytes) = change(partition, discard).await? {
                reply.bytes += bytes;
            }
        }
        self.by_region.borrow_mut().remove(&key);
        Ok(reply)
    }
}
