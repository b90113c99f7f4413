//! Drops the data of deleted files, and finishes interrupted drops and truncates in the background.
//!
//! | module | purpose |
//! |---|---|
//! | `last_unlink` | the evidence that a file has no name, and the steps of its drop |
//! | `retention` | keeping the unsynced data of replaced files recoverable |

mod last_unlink;
pub mod retention;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_proto::{Code, Failure, Fid};
use bb_runtime::sync::Semaphore;

use self::retention::WaitingDrops;
use crate::claims::ClaimTable;
use crate::context::FileContext;
use crate::eviction::Evictions;
use crate::opens::Opens;
use crate::racing_opens::Removals;
use crate::records::Records;

/// Interval between background retries.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// For a file that cannot be reached on the BFS, the interval doubles up to this limit. The file may
/// have been deleted out of band, and then no retry ever succeeds.
const UNREACHABLE_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(32);
/// Maximum number of files that are finished in the background concurrently.
const BACKGROUND_TASKS_MAX: u64 = 16;

/// The drops of a shard's files.
pub struct Drops {
    ctx: FileContext,
    records: Rc<Records>,
    opens: Rc<Opens>,
    evictions: Rc<Evictions>,
    removals: Rc<Removals>,
    /// A drop only removes the entry of its file.
    claims: Rc<RefCell<ClaimTable>>,
    waiting_drops: WaitingDrops,
    /// Files that have a background task, with the tenure of their partition.
    background_tasks: RefCell<BTreeSet<(Fid, u64)>>,
    /// Limits concurrent background tasks. When a grace period ends, thousands of deleted files may
    /// be due at once, and clients need the BFS too.
    background_permits: Semaphore,
}

impl Drops {
    pub(crate) fn new(
        ctx: FileContext,
        records: Rc<Records>,
        opens: Rc<Opens>,
        evictions: Rc<Evictions>,
        removals: Rc<Removals>,
        claims: Rc<RefCell<ClaimTable>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            records,
            opens,
            evictions,
            removals,
            claims,
            waiting_drops: WaitingDrops::default(),
            background_tasks: RefCell::default(),
            background_permits: Semaphore::new(BACKGROUND_TASKS_MAX),
        })
    }

    /// Resumes the truncates and drops that the previous primary left unfinished in `partition`.
    pub(crate) fn resume(self: &Rc<Self>, partition: &Rc<Partition>) {
        let unfinished: Vec<Fid> = {
            let state = partition.state();
            let files = state.files.iter().filter(|(_, record)| {
                let rare = record.rare();
                rare.truncating.is_some() || rare.hidden || rare.dropping
            });
            files.map(|(fid, _)| fid).collect()
        };
        for fid in unfinished {
            self.finish_later(partition, fid);
        }
    }

    /// Completes a file's unfinished truncate or drop in the background. If this node's tenure
    /// ends, the next primary takes over the work.
    pub(crate) fn finish_later(self: &Rc<Self>, partition: &Rc<Partition>, fid: Fid) {
        let Some(tenure) = partition.tenure() else { return };
        if !self.background_tasks.borrow_mut().insert((fid, tenure)) {
            return;
        }
        let (this, partition) = (self.clone(), partition.clone());
        self.ctx.rt.spawn(async move {
            let mut interval = RETRY_INTERVAL;
            loop {
                // The grace period restarts whenever this node takes over a partition. A truncate
                // may need finishing meanwhile, so poll.
                if this.waits_for_grace(&partition, fid) {
                    this.ctx.rt.sleep(RETRY_INTERVAL).await;
                    continue;
                }
                let permit = this.background_permits.acquire(1).await;
                if this.waits_for_grace(&partition, fid) {
                    continue;
                }
                // A truncate can wait for hours for the sync of a server that is not fenced.
                let record = this.records.record(&partition, fid);
                let permit = record
                    .is_none_or(|record| record.rare().truncating.is_none())
                    .then_some(permit);
                let Err(failure) = this.finish(&partition, tenure, fid).await else { break };
                drop(permit);
                if failure.kind() != Code::Busy {
                    tracing::warn!(%fid, %failure, "cannot finish a truncate or drop; will retry");
                }
                this.ctx.rt.sleep(interval).await;
                interval = match failure.kind() {
                    Code::StaleFile => (interval * 2).min(UNREACHABLE_RETRY_INTERVAL_MAX),
                    _ => RETRY_INTERVAL,
                };
            }
            let was_listed = this.background_tasks.borrow_mut().remove(&(fid, tenure));
            assert!(was_listed, "a file has one background task per tenure");
        });
    }

    /// True if the file is unlinked, clients may still reclaim their opens of it, and no other work
    /// is pending. A pending truncate must not wait for the grace period, because clients wait for
    /// it.
    fn waits_for_grace(&self, partition: &Partition, fid: Fid) -> bool {
        let only_hidden = |record: FileRecord| {
            let rare = record.rare();
            rare.hidden && !rare.dropping && rare.truncating.is_none()
        };
        self.opens.is_in_grace(fid, self.ctx.rt.now())
            && self.records.record(partition, fid).is_some_and(only_hidden)
    }

    /// Makes one attempt. An unlinked file that is still open is left to its last close.
    async fn finish(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: u64,
        fid: Fid,
    ) -> Result<(), Failure> {
        let _lock = self.records.lock(fid).await;
        if partition.tenure() != Some(tenure) {
            return Ok(());
        }
        let Some(record) = self.records.record(partition, fid) else { return Ok(()) };
        if !record.rare().dropping {
            self.records.finish_truncate(partition, fid).await?;
        }
        let rare = record.rare();
        if rare.dropping {
            return self.drop_file(partition, fid, false).await;
        }
        if !rare.hidden || self.opens.is_known(fid) {
            return Ok(());
        }
        if self.opens.is_open(fid, self.ctx.rt.now()) {
            // A grace period began while this task waited for the file lock. No close will trigger
            // the drop, so retry.
            return Err(Failure::new(
                Code::Busy,
                "clients may still reclaim their opens of the file",
            ));
        }
        self.drop_file(partition, fid, false).await
    }
}
