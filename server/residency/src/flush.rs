//! A node's part of `bbadm cluster flush`: a sync of every file whose record it serves, pinned files
//! included. It lives in memory. The command starts another one after a failover.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::{check_node_command, check_sync};
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_partition::region::mutation::Range;
use bb_proto::engine::{Flush, FlushFailure, FlushProgress};
use bb_proto::meta::{Residency as Kind, decode, encode};
use bb_proto::{Code, Failure, Fid};
use bb_transport::{Incoming, Response};
use futures_util::stream::{self, StreamExt};

use super::ResidencyService;
use super::file_jobs::{FileJob, Origin};

/// The number of flushes whose progress a node keeps.
const FLUSHES_KEPT: usize = 8;
const FILES_IN_FLIGHT: usize = 64;
/// How long a flush waits for the drop of an unreachable file, which may just have been unlinked.
const DROP_WAIT: Duration = Duration::from_millis(500);
/// The number of failures that the progress lists.
pub const FAILURES_LISTED: usize = 20;

/// One flush.
struct FlushRun {
    id: u64,
    /// The user who may ask for the progress, if authentication is on.
    caller: Option<u32>,
    progress: RefCell<FlushProgress>,
}

/// The recent flushes, oldest first.
#[derive(Default)]
pub(super) struct Flushes(RefCell<VecDeque<Rc<FlushRun>>>);

impl Flushes {
    pub(super) fn is_running(&self) -> bool {
        self.0.borrow().iter().any(|run| !run.progress.borrow().ended)
    }

    fn add(&self, id: u64, caller: Option<u32>) -> Rc<FlushRun> {
        assert!(self.find(id, caller).is_none(), "a repeated request joins its flush");
        let run = Rc::new(FlushRun { id, caller, progress: RefCell::default() });
        let mut runs = self.0.borrow_mut();
        if runs.len() == FLUSHES_KEPT {
            runs.pop_front();
        }
        runs.push_back(run.clone());
        run
    }

    fn find(&self, id: u64, caller: Option<u32>) -> Option<Rc<FlushRun>> {
        self.0.borrow().iter().find(|run| (run.id, run.caller) == (id, caller)).cloned()
    }
}

impl ResidencyService {
    pub(super) async fn serve_flush(
        self: &Rc<Self>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let Flush { id } = decode(&request.body)?;
        let caller = request.peer.proven.map(|user| user.uid);
        if self.flushes.find(id, caller).is_none() {
            check_node_command(&self.ctx.shared, &request.peer, "flush the buffer").await?;
            check_sync(&self.ctx.shared)?;
        }
        let run = self.flushes.find(id, caller).unwrap_or_else(|| self.start_flush(id, caller));
        Ok(Response::body(encode(&*run.progress.borrow())))
    }

    fn start_flush(self: &Rc<Self>, id: u64, caller: Option<u32>) -> Rc<FlushRun> {
        let run = self.flushes.add(id, caller);
        let (this, running) = (self.clone(), run.clone());
        self.ctx.rt.spawn(async move { this.flush(&running.progress).await });
        run
    }

    async fn flush(self: &Rc<Self>, progress: &RefCell<FlushProgress>) {
        self.files.drops.finish_postponed_drops().await;
        let partitions: Vec<_> =
            self.partitions.all().into_iter().map(|p| (p.tenure(), p)).collect();
        let files = partitions.iter().flat_map(|(_, partition)| {
            let next =
                move |after| partition.state().files.iter_after(after).next().map(|(fid, _)| fid);
            std::iter::successors(next(None), move |fid| next(Some(*fid)))
                .map(move |fid| (partition, fid))
        });
        let flush = |(partition, fid)| self.flush_file(partition, fid, progress);
        let blocked = stream::iter(files).map(flush).buffer_unordered(FILES_IN_FLIGHT);
        for job in blocked.filter_map(std::future::ready).collect::<Vec<_>>().await {
            self.count_flushed(&job, progress).await;
        }
        for (_, partition) in &partitions {
            self.publishing.publish_trees(partition.id(), progress).await;
            progress.borrow_mut().failures.truncate(FAILURES_LISTED);
        }
        let kept = partitions.iter().filter(|(tenure, partition)| partition.tenure() == *tenure);
        let mut progress = progress.borrow_mut();
        progress.partitions = kept.map(|(_, partition)| partition.id().0).collect();
        progress.ended = true;
    }

    /// Returns the file's job if that is blocked, and not counted yet.
    async fn flush_file(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        fid: Fid,
        progress: &RefCell<FlushProgress>,
    ) -> Option<Rc<FileJob>> {
        // There may be millions of clean files.
        self.ctx.rt.yield_now().await;
        let record = partition.file(fid).filter(may_need_sync)?;
        // A writer that has not closed the file may not have reported its size. A failure here
        // fails the sync too.
        if record.rare().truncating.is_none() {
            let _ = self.files.records.raise_to_regions(partition, fid, &record).await;
        }
        let op = self.queue.new_op();
        let mut job = FileJob::new(op, fid, partition.clone(), Kind::Sync, Range::ALL);
        job.origin = Origin::Flush;
        let job = self.queue.submit(&self.runner, job);
        if self.blocked.unless_blocked(&job, Box::pin(job.result())).await.is_none() {
            return Some(job);
        }
        self.count_flushed(&job, progress).await;
        None
    }

    async fn count_flushed(&self, job: &FileJob, progress: &RefCell<FlushProgress>) {
        let failure = job.result().await.err();
        if failure.as_ref().is_some_and(|failure| failure.kind() == Code::StaleFile) {
            let dropped = async {
                while job.record().is_ok() {
                    job.partition.changed().notified().await;
                }
            };
            let _ = self.ctx.rt.timeout(DROP_WAIT, dropped).await;
        }
        // The partition is reported as unfinished if it has moved. A deleted file needs no sync.
        let failure = failure.filter(|_| job.record().is_ok());
        let path = if failure.is_some() { self.path_of(job).await } else { Vec::new() };
        let mut progress = progress.borrow_mut();
        progress.bytes += job.bytes_done.get();
        let Some(failure) = failure else {
            progress.files += u64::from(job.bytes_done.get() > 0);
            return;
        };
        progress.failed_files += 1;
        if progress.failures.len() < FAILURES_LISTED {
            progress.failures.push(FlushFailure { fid: job.fid.into(), path, failure });
        }
    }
}

pub(super) fn may_need_sync(record: &FileRecord) -> bool {
    let holds_changes = !record.runs.is_empty() || record.size != record.stamp.size;
    holds_changes && !record.rare().dropping && !record.rare().deleted && !record.key.is_scratch()
}
