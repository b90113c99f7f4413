//! Recovery of the intents that previous primaries left behind. See invariant 10 (fencing).
//!
//! A previous primary's intent means that it may still write that range, possibly much later, from
//! a call that hangs in its kernel. The range is not touched until that process is fenced. Its data
//! then becomes dirty again, and its unfinished prestages are abandoned.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::fencing::Waiter;
use bb_bfs::process_id::ProcessId;
use bb_files::FileContext;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::region::fragment_map::ExtentLocation;
use bb_partition::region::mutation::{Range, RegionMutation, RegionRejection};
use bb_proto::meta::Residency as Kind;
use bb_proto::{Code, Failure, OpId};

use super::blocked::AWAITS_FENCING;
use super::file_jobs::FileJob;
use super::partitions::change;
use super::region::BUSY_TIMEOUT;
use super::region_request::RegionJob;
use super::{Partitions, error};

/// Interval between checks of whether a process is fenced.
const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for the processes that have left intents, and ends those intents.
pub(super) struct IntentRecovery {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    /// Processes known to be fenced.
    fenced: RefCell<BTreeSet<ProcessId>>,
}

impl IntentRecovery {
    pub(super) fn new(ctx: FileContext, partitions: Rc<dyn Partitions>) -> Rc<Self> {
        Rc::new(Self { ctx, partitions, fenced: RefCell::default() })
    }

    /// Waits until the process that began the sync session is fenced. Otherwise a hung call of that
    /// process could still change the file and invalidate the final BFS stamp. Call this before
    /// logging the takeover of the session.
    pub(super) async fn await_predecessor(&self, job: &FileJob) -> Result<(), Failure> {
        loop {
            let session = job.record()?.rare().sync.filter(|sync| sync.op == job.op);
            let Some(sync) = session.filter(|sync| sync.process != self.ctx.process()) else {
                return Ok(());
            };
            match self.is_fenced(sync.process).await {
                Ok(true) => return Ok(()),
                Ok(false) => self.note_waiting(sync.process, job.op),
                Err(failure) => {
                    tracing::debug!(
                        fid = %job.fid,
                        %failure,
                        "cannot check whether the previous primary is fenced"
                    );
                }
            }
            if !job.partition.serves() {
                return Err(Failure::new(Code::Fenced, "another node has taken over the sync"));
            }
            self.ctx.rt.sleep(FENCE_POLL_INTERVAL).await;
        }
    }

    /// In all partitions, marks the data that fenced processes were syncing as dirty again.
    pub(super) async fn recover_intents(&self) {
        for partition in self.partitions.all() {
            for (process, ops) in self.intent_owners(&partition) {
                if let Err(failure) = self.recover_process(&partition, process).await {
                    ops.into_iter().for_each(|op| self.note_waiting(process, op));
                    tracing::debug!(partition = partition.id().0, ?process, %failure,
                        "cannot recover the intents of a previous primary yet");
                }
            }
        }
    }

    /// The other processes that have sync or prestage intents in a partition, and their jobs.
    fn intent_owners(&self, partition: &Partition) -> BTreeMap<ProcessId, Vec<OpId>> {
        let mut owners: BTreeMap<ProcessId, Vec<OpId>> = BTreeMap::new();
        for region in partition.state().regions.with_intents() {
            let intents = region.intents().iter().map(|(op, intent)| (*op, intent.process));
            let stages = region.stages().iter().map(|(op, stage)| (*op, stage.process));
            for (op, process) in
                intents.chain(stages).filter(|(_, process)| *process != self.ctx.process())
            {
                owners.entry(process).or_default().push(op);
            }
        }
        owners
    }

    fn note_waiting(&self, process: ProcessId, op: OpId) {
        self.ctx.shared.note_waiter(&self.ctx.rt, process, Waiter::Transfer(op));
    }

    async fn recover_process(
        &self,
        partition: &Rc<Partition>,
        process: ProcessId,
    ) -> Result<(), Failure> {
        if !self.is_fenced(process).await? {
            return Err(error::from_region(RegionRejection::PredecessorNotFenced)
                .with_value(AWAITS_FENCING));
        }
        change(partition, RegionMutation::ProcessFenced { process }).await.map(drop)
    }

    /// True if `process` is fenced. Fencing is permanent, so a positive result is cached.
    async fn is_fenced(&self, process: ProcessId) -> Result<bool, Failure> {
        assert_ne!(process, self.ctx.process(), "a process never waits for its own fencing");
        if Mutant::IgnoreHungWrite.is_active() || self.fenced.borrow().contains(&process) {
            return Ok(true);
        }
        let fenced = self.ctx.is_fenced(process).await;
        let fenced = fenced.map_err(|error| error::from_bfs(&error, "checking a lock file"))?;
        if fenced {
            self.fenced.borrow_mut().insert(process);
        }
        Ok(fenced)
    }

    /// Waits until no other operation, of this or a previous process, has an intent in the job's
    /// range.
    pub(super) async fn wait_for_range(
        &self,
        partition: &Rc<Partition>,
        job: &RegionJob,
    ) -> Result<(), Failure> {
        let deadline = self.ctx.rt.now() + BUSY_TIMEOUT;
        loop {
            let changed = partition.changed().notified();
            let Some(process) = self.blocking_process(partition, job) else { return Ok(()) };
            let failure = if process == self.ctx.process() {
                error::from_region(RegionRejection::Overlap)
            } else {
                match self.recover_process(partition, process).await {
                    Ok(()) => continue,
                    Err(failure) if failure.kind() == Code::BfsUnavailable => return Err(failure),
                    // The file's primary retries, and must learn why. The pause paces it.
                    Err(failure) if failure.value == AWAITS_FENCING => {
                        self.ctx.rt.sleep(FENCE_POLL_INTERVAL).await;
                        return Err(failure);
                    }
                    Err(failure) => failure,
                }
            };
            if self.ctx.rt.now() >= deadline {
                return Err(failure);
            }
            // Check again after either a change or the timeout.
            let _ = self.ctx.rt.timeout(FENCE_POLL_INTERVAL, changed).await;
        }
    }

    fn blocking_process(&self, partition: &Partition, job: &RegionJob) -> Option<ProcessId> {
        let state = partition.state();
        let region = state.regions.get(job.request.id)?;
        let overlapping = region.intents().values().find(|i| i.range.overlaps(job.request.range));
        let same = region.stages().get(&job.request.op).map(|stage| stage.process);
        let same = same.filter(|process| *process != self.ctx.process());
        overlapping.map(|intent| intent.process).or(same).or_else(|| {
            // Placeholders of another prestage do not count as buffered data, because that prestage
            // may have died with its process.
            let Range { start, end } = job.request.range;
            let is_stage = job.request.residency == Kind::Prestage;
            let extents = region.fragments().extents(start, end).filter(|_| is_stage);
            let mut stages = extents.filter_map(|extent| match extent.location {
                ExtentLocation::Placeholder(local) => {
                    region.stages().iter().find(|(_, s)| s.local == local)
                }
                _ => None,
            });
            let other = stages.find(|(op, _)| **op != job.request.op);
            other.map(|(_, stage)| stage.process)
        })
    }
}
