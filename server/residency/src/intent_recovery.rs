//! Recovery of the intents that previous primaries left behind. See invariant 10 (fencing).
//!
//! A previous primary's intent means that it may still write that range, possibly much later, from
//! a call that hangs in its kernel. The range is not touched until that process is fenced. Its data
//! then becomes dirty again, and its unfinished prestages are abandoned.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::fencing::Waiter;
use bb_bfs::process_id::ProcessId;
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
use super::{ResidencyService, error};

/// Interval between checks of whether a process is fenced.
const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl ResidencyService {
    /// Resumes the sync sessions of previous primaries. A file's BFS stamp cannot be compared until
    /// its session ends. The jobs keep their ids, so that waiting clients get the result.
    pub(super) fn resume_sessions(self: &Rc<Self>) {
        self.partitions.all().iter().for_each(|partition| self.resume(partition));
    }

    /// Resumes the sync sessions and the queued operations of one newly served partition.
    pub fn resume(self: &Rc<Self>, partition: &Rc<Partition>) {
        let mut jobs = Vec::new();
        for (fid, record) in partition.state().files.iter() {
            let rare = record.rare();
            if rare.dropping {
                continue;
            }
            if let Some(note) = rare.queue.iter().find(|queued| queued.is_failure_note()) {
                self.queue.recover_failure(partition, fid, note);
            }
            let session = rare
                .sync
                .filter(|sync| sync.process != self.ctx.shared.process())
                .map(|sync| sync.op);
            if let Some(op) = session {
                let mut job = FileJob::new(op, fid, partition.clone(), Kind::Sync, Range::ALL);
                job.resumed = true;
                if let Some(queued) = rare.queue.iter().find(|queued| queued.op == op) {
                    job.owner = queued.owner;
                    job.charge_to(queued.payer);
                    job.is_queued.set(true);
                }
                jobs.push(job);
            }
            let waiting = rare
                .queue
                .iter()
                .filter(|queued| Some(queued.op) != session && !queued.is_failure_note());
            jobs.extend(waiting.map(|queued| FileJob::recovered(fid, partition.clone(), queued)));
        }
        for job in jobs {
            if self.queue.get(job.op).is_none_or(|known| known.tenure != job.tenure) {
                self.queue.submit(self, job);
            }
        }
    }

    /// Waits until the process that began the sync session is fenced. Otherwise a hung call of that
    /// process could still change the file and invalidate the final BFS stamp. Call this before
    /// logging the takeover of the session.
    pub(super) async fn await_predecessor(&self, job: &FileJob) -> Result<(), Failure> {
        loop {
            let session = job.record()?.rare().sync.filter(|sync| sync.op == job.op);
            let Some(sync) = session.filter(|sync| sync.process != self.ctx.shared.process())
            else {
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
                intents.chain(stages).filter(|(_, process)| *process != self.ctx.shared.process())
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
    pub(super) async fn is_fenced(&self, process: ProcessId) -> Result<bool, Failure> {
        if Mutant::IgnoreHungWrite.is_active() || self.fenced.borrow().contains(&process) {
            return Ok(true);
        }
        let fenced = self.file_ctx.is_fenced(process).await;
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
            let failure = if process == self.ctx.shared.process() {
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
        let same = same.filter(|process| *process != self.ctx.shared.process());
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
