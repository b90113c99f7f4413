//! The requests of clients for file-level jobs: start, status, wait, cancel and list. A new primary
//! resumes the jobs that were requested before.

use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::{check_operation, check_sync, operation_owner};
use bb_files::viewer::Viewer;
use bb_partition::Partition;
use bb_partition::file::quarantine;
use bb_partition::region::mutation::Range;
use bb_proto::engine::{OperationEntry, OperationList, OperationListReply};
use bb_proto::meta::{
    FileOperation, OPERATION_DISCARDS, OPERATION_UNKNOWN, OPERATION_UNREPEATABLE, OperationState,
    OperationStatus, Residency as Kind, decode, encode,
};
use bb_proto::{Capability, ClientSequence, Code, Failure, OpId, RegionIndex, SessionId};
use bb_transport::{Incoming, Peer, Response};
use futures_util::stream::{self, StreamExt};

use super::ResidencyService;
use super::file_jobs::{FileJob, Force};
use super::region::reply_wait;
use super::rights::{authorize, check_pin};

/// Longest wait within one request.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The number of operations in one reply. Each may have a path of 4 KiB.
pub const PAGE_OPERATIONS: usize = 48;
const PATH_LOOKUPS_IN_FLIGHT: usize = 4;
/// A listing must work while the backing file system hangs.
const PATH_TIMEOUT: Duration = Duration::from_millis(50);
/// The check makes a few calls for each directory of a path.
const PERMISSION_TIMEOUT: Duration = Duration::from_millis(250);

/// The failure for an operation that this node no longer runs.
fn lost(op: u64) -> Failure {
    let why = "the operation is no longer known, because the server restarted or its result \
               expired; start it again";
    let value =
        if op & OPERATION_DISCARDS == 0 { OPERATION_UNKNOWN } else { OPERATION_UNREPEATABLE };
    Failure::new(Code::Cancelled, why).with_value(value)
}

impl ResidencyService {
    /// Resumes the sync sessions and the queued operations of one newly served partition. A file's
    /// BFS stamp cannot be compared until its session ends. The jobs keep their ids, so that waiting
    /// clients get the result.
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
                self.queue.submit(&self.runner, job);
            }
        }
    }

    /// The reply to the request that started `job`. It follows the discard of dirty data, and the
    /// logging of a transfer.
    async fn acknowledge(&self, job: &FileJob, request: &Incoming) -> Result<Response, Failure> {
        let decided = self.ctx.rt.timeout(reply_wait(&request.header), job.accepted()).await;
        let decided = decided.map_err(|_| {
            Failure::new(Code::Busy, "another operation on the file is in progress")
        })?;
        match decided {
            Err(failure) => {
                let is_retried =
                    matches!(failure.kind(), Code::Busy | Code::Fenced | Code::StaleFile);
                if is_retried {
                    self.queue.forget_client_op(job);
                }
                if !is_retried || job.residency == Kind::Sync {
                    // Any failure note stays. If this reply is lost in a failover, the client's
                    // retry must not count as a second purge.
                    self.queue.reported(job);
                }
                Err(failure)
            }
            Ok(()) => Ok(Response::body(encode(&job.state()))),
        }
    }

    pub(super) async fn serve_file_operation(
        self: &Rc<Self>,
        partition: Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: FileOperation = decode(&request.body)?;
        let capability = Capability::from(&message.capability);
        let residency = Kind::try_from(message.residency).unwrap_or(Kind::None);
        let invalid = |why: &str| Failure::new(Code::Invalid, why);
        if residency == Kind::None {
            return Err(invalid("unknown residency operation"));
        }
        let force = Force::from_number(message.force);
        let force = force.ok_or_else(|| invalid("the force mode must be 0, 1 or 2"))?;
        let force = authorize(&self.ctx.shared, &capability, residency, force, &request.peer)?;
        if residency == Kind::Sync {
            check_sync(&self.ctx.shared)?;
        }
        let owner = operation_owner(&self.ctx.shared, message.uid, &request.peer)?;
        if self.ctx.partition_of(capability.fid, RegionIndex(0)) != partition.id() {
            return Err(invalid("the file belongs to another partition"));
        }
        let requester = self.limits.requester(request, &message).await;
        let client_op = (SessionId(message.session), ClientSequence(message.sequence));
        let client_op = (client_op.0 != SessionId(0)).then_some(client_op);
        if let Some(job) =
            client_op.and_then(|client_op| self.queue.find_by_client_op(client_op))
            // The session in the message is not verified, so another user may have sent this id.
            && (job.fid, job.owner) == (capability.fid, owner)
        {
            return self.acknowledge(&job, request).await;
        }
        quarantine::check(&self.ctx.shared.map(), &partition.state(), capability.fid)?;
        let Some(record) =
            partition.file(capability.fid).filter(|record| !record.is_unidentified())
        else {
            return Err(Failure::new(
                Code::StaleFile,
                "the server has no record of the file; open it again",
            ));
        };
        match residency {
            Kind::Sync if record.key.is_scratch() => return Err(bb_proto::scratch::sync_refusal()),
            Kind::Pin => Box::pin(self.pins.admit(capability.fid, &record)).await?,
            Kind::Unpin => Box::pin(self.pins.forget(capability.fid)).await,
            _ => {}
        }
        let end = match message.len {
            0 => u64::MAX,
            len => message.offset.saturating_add(len),
        };
        let op = self.queue.new_op();
        let range = Range { start: message.offset, end };
        let mut job = FileJob::new(op, capability.fid, partition, residency, range);
        job.force = force;
        job.refresh = message.refresh;
        job.owner = owner;
        job.requester.replace(requester);
        job.client_op = client_op;
        job.rights = Some(capability.rights);
        if job.discards() {
            job.op = OpId(op.0 | OPERATION_DISCARDS);
        }
        match residency {
            Kind::Purge => check_pin(&job, &record)?,
            Kind::PurgeDirty => {}
            // A new primary would not know the rights.
            _ => job.refresh &= check_pin(&job, &record).is_ok(),
        }
        self.acknowledge(&self.queue.submit(&self.runner, job), request).await
    }

    pub(super) async fn serve_operation_status(
        &self,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: OperationStatus = decode(&request.body)?;
        let Some(job) = self.queue.get(OpId(message.op)) else {
            let failure = Some(lost(message.op));
            let state =
                OperationState { op: message.op, ended: true, failure, ..Default::default() };
            return Ok(Response::body(encode(&state)));
        };
        check_operation(&self.ctx.shared, job.owner, &request.peer)?;
        if message.cancel {
            job.cancel();
        }
        let wait = Duration::from_millis(u64::from(message.wait_ms)).min(WAIT_MAX);
        if !wait.is_zero() {
            // On timeout, the reply shows that the job is still running.
            let _ = self.ctx.rt.timeout(wait, job.result()).await;
        }
        let mut state = job.state();
        match state.failure.as_ref().map(Failure::kind) {
            Some(Code::Fenced) if message.op & OPERATION_DISCARDS != 0 => {
                state.failure = Some(lost(message.op));
            }
            Some(Code::Fenced) | None => {}
            Some(_) => {
                self.queue.reported(&job);
                self.queue.clear_obsolete_note(&job).await;
            }
        }
        Ok(Response::body(encode(&state)))
    }

    pub(super) async fn serve_operation_list(
        &self,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let message: OperationList = decode(&request.body)?;
        let is_wanted = |job: &FileJob| {
            // A new primary lists the operations of the partitions that this node has given up.
            (if job.has_ended() { message.ended } else { job.partition.tenure() == job.tenure })
                && check_operation(&self.ctx.shared, job.owner, &request.peer).is_ok()
        };
        let jobs = self.queue.list(OpId(message.after), PAGE_OPERATIONS, is_wanted);
        let entries = stream::iter(&jobs).map(async |job| OperationEntry {
            path: self.path_for(job, &request.peer).await,
            state: job.state(),
            fid: job.fid.into(),
            residency: job.residency.into(),
            automatic: job.is_automatic(),
            started: job.started.get(),
            owner: job.owner,
            start: job.range.start,
            end: Some(job.range.end),
        });
        let operations = entries.buffered(PATH_LOOKUPS_IN_FLIGHT).collect().await;
        let more = jobs.len() == PAGE_OPERATIONS;
        Ok(Response::body(encode(&OperationListReply { operations, more })))
    }

    /// Like [`Self::path_of`], unless the file has moved to a directory that the peer cannot list.
    async fn path_for(&self, job: &FileJob, peer: &Peer) -> Vec<u8> {
        let path = self.path_of(job).await;
        let first_path = job.first_path.as_deref().unwrap_or_default();
        if path.is_empty() || path == first_path {
            return path;
        }
        let check = async {
            match Viewer::of(&self.ctx, peer).await? {
                Some(mut viewer) => viewer.may_see(&path).await,
                None => Ok(true),
            }
        };
        match self.ctx.rt.timeout(PERMISSION_TIMEOUT, Box::pin(check)).await {
            Ok(Ok(true)) => path,
            _ => first_path.to_vec(),
        }
    }

    /// The last known path of the job's file, or nothing.
    pub(super) async fn path_of(&self, job: &FileJob) -> Vec<u8> {
        if let Some(path) = job.partition.file(job.fid).and_then(|record| record.path) {
            return path.to_vec();
        }
        let Some(key) = &job.key else { return Vec::new() };
        let found = self.ctx.bfs.path_of(&self.files.records.bfs_handle(key));
        let found = self.ctx.rt.timeout(PATH_TIMEOUT, found).await;
        found.ok().and_then(Result::ok).flatten().unwrap_or_default()
    }
}
