//! Residency operations (sync, prestage, purge, pin): start, query, wait and cancel.

pub(crate) mod buffered;
mod keeps;
pub mod lost;
pub(crate) mod operations;
pub(crate) mod publish;
pub(crate) mod scratch;
pub(crate) mod stranded;
pub(crate) mod transfers;
mod trees;
pub(crate) mod unreachable;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{self, FileOperation, FileStat, FileState, OperationState, Residency};
use bb_proto::{Code, Failure, Kind, OpId};

use crate::client::Client;
use crate::connection::rpc::Request;
use crate::error::{Error, Result};
use crate::file::File;
use crate::file::inode::{Inode, InodeOpen};
use crate::waiting::{Cause, Wait};

/// Maximum time that one request waits at the server for an operation to finish.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The value of `force` that keeps the buffer's data.
const FORCE_BUFFER: u32 = 1;
/// The value of `force` that keeps the backing file system's data.
const FORCE_BACKING: u32 = 2;

/// An operation that runs on the servers, whether or not the client waits for it. A sync or
/// prestage survives a failover or restart. [`Operation::wait`] starts any other operation again,
/// but never discards dirty data a second time.
#[derive(Clone)]
pub struct Operation {
    client: Client,
    inode: Rc<Inode>,
    opened: Rc<InodeOpen>,
    remainder: OperationSpec,
    id: Rc<Cell<OpId>>,
    cancelled: Rc<Cell<bool>>,
}

/// The parameters of an operation.
#[derive(Clone, Copy)]
struct OperationSpec {
    residency: Residency,
    offset: u64,
    len: u64,
    force: u32,
    /// Whether a prestage first drops the clean data in its range.
    refresh: bool,
}

impl OperationSpec {
    fn discards(self) -> bool {
        self.residency == Residency::PurgeDirty
            || self.force == FORCE_BACKING
                && matches!(self.residency, Residency::Sync | Residency::Prestage)
    }

    /// The work to repeat if the operation is lost. The server has discarded the dirty data before
    /// its reply, and a second discard would include later writes.
    fn remainder(self) -> Self {
        if !self.discards() {
            return self;
        }
        let is_purge = self.residency == Residency::PurgeDirty;
        let residency = if is_purge { Residency::Purge } else { self.residency };
        Self { residency, force: 0, ..self }
    }
}

/// Starts an operation and returns its id.
async fn start(
    client: &Client,
    inode: &Rc<Inode>,
    opened: &InodeOpen,
    spec: OperationSpec,
) -> Result<OpId> {
    let inner = &client.inner;
    loop {
        let number = inner.session.next_sequence();
        let capability = opened.capability.get();
        let body = meta::encode(&FileOperation {
            capability: (&capability).into(),
            residency: spec.residency as i32,
            offset: spec.offset,
            len: spec.len,
            force: spec.force,
            session: number.id.0,
            sequence: number.sequence,
            refresh: spec.refresh,
            uid: Some(opened.credentials.uid),
            job: client.meter.job_id().to_owned(),
        });
        let partition = inner.rpc.record_partition(inode.fid);
        match inner.rpc.call(partition, &Request::new(Kind::FileOperation, body)).await {
            Ok(reply) => {
                let state: OperationState = meta::decode(&reply.body)?;
                // Operations such as purge change the fragment map.
                inode.maps.borrow_mut().invalidate();
                return Ok(OpId(state.op));
            }
            Err(error) if inner.files.renew_capability(&error, inode, capability.session).await => {
            }
            Err(error) => return Err(error),
        }
    }
}

/// True if the operation was lost with its server, rather than having failed.
pub(crate) fn is_lost(failure: &Failure) -> bool {
    match failure.kind() {
        Code::Fenced => true,
        Code::Cancelled => {
            matches!(failure.value, meta::OPERATION_UNKNOWN | meta::OPERATION_UNREPEATABLE)
        }
        _ => false,
    }
}

/// True if the operation ended because its server is no longer the primary.
fn has_moved(state: &OperationState) -> bool {
    state.failure.as_ref().is_some_and(|failure| failure.kind() == Code::Fenced)
}

impl File {
    /// Starts an operation on a range of the file. A `len` of 0 means to the end. This client's
    /// buffered writes are flushed first.
    ///
    /// `force` resolves a conflict with an out-of-band change: 0 fails, 1 keeps the buffer's data,
    /// and 2 keeps the backing file system's data.
    ///
    /// A prestage reads the whole range afresh, except for dirty data.
    ///
    /// Dirty data is discarded only before this call returns, so later writes are safe.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn start(
        &self,
        residency: Residency,
        offset: u64,
        len: u64,
        force: u32,
    ) -> Result<Operation> {
        let refresh = residency == Residency::Prestage;
        self.start_spec(OperationSpec { residency, offset, len, force, refresh }).await
    }

    /// Like [`File::start`] for a prestage, but keeps the clean data that is already buffered.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn start_prestage_keeping(
        &self,
        offset: u64,
        len: u64,
        force: u32,
    ) -> Result<Operation> {
        let residency = Residency::Prestage;
        self.start_spec(OperationSpec { residency, offset, len, force, refresh: false }).await
    }

    async fn start_spec(&self, spec: OperationSpec) -> Result<Operation> {
        let file = self.on_server().await?;
        file.fsync_if_dirty().await?;
        // Overwriting an out-of-band change counts as a write.
        if spec.force == FORCE_BUFFER
            && file.opened.is_deferred()
            && file.client.inner.files.query_size(&file.inode).await?.conflict
        {
            file.begin_write().await?;
        }
        if file.client.inner.rpc.payers().is_active() {
            Box::pin(file.gate(&file.client.meter)).await?;
        }
        let (client, inode, opened) =
            (file.client.clone(), file.inode.clone(), file.opened.clone());
        let id = Rc::new(Cell::new(start(&client, &inode, &opened, spec).await?));
        if spec.discards() {
            file.client.inner.files.query_size(&file.inode).await?;
        }
        let remainder = spec.remainder();
        Ok(Operation { client, inode, opened, remainder, id, cancelled: Rc::default() })
    }

    async fn fsync_if_dirty(&self) -> Result<()> {
        if self.inode.is_dirty() { self.fsync().await } else { Ok(()) }
    }

    /// State of the file in the buffer, with bytes by state.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn fragment_statistics(&self) -> Result<FileState> {
        let inner = &self.client.inner;
        let body = FileStat { fid: self.inode.fid.into(), counts: true, ..FileStat::default() };
        let request = Request::new(Kind::FileStat, meta::encode(&body));
        let reply = inner.rpc.call(inner.rpc.record_partition(self.inode.fid), &request).await?;
        Ok(meta::decode(&reply.body)?)
    }
}

impl Operation {
    /// The operation's id.
    pub fn id(&self) -> OpId {
        self.id.get()
    }

    /// Queries the operation's progress.
    ///
    /// # Errors
    /// [`Error`] of the query, not of the operation.
    pub async fn state(&self) -> Result<OperationState> {
        self.query(Duration::ZERO, false).await
    }

    /// Cancels the remaining work.
    ///
    /// # Errors
    /// [`Error`] of the request.
    pub async fn cancel(&self) -> Result<OperationState> {
        self.cancelled.set(true);
        self.query(Duration::ZERO, true).await
    }

    /// Waits for the operation to finish, and calls `progress` at least every few seconds. An
    /// operation that was lost with its server is restarted, until it has made no progress for the
    /// command timeout.
    ///
    /// # Errors
    /// [`Error`], including the operation's own.
    pub async fn wait(&self, mut progress: impl FnMut(&OperationState)) -> Result<OperationState> {
        let rpc = &self.client.inner.rpc;
        let (mut attempt, mut deadline) = (0, None);
        let mut bytes_done = 0;
        let began = rpc.rt().now();
        let progressed_at = &self.client.inner.operation_progressed_at;
        loop {
            let mut state = self.query(WAIT_MAX, false).await?;
            if self.cancelled.get() && has_moved(&state) {
                // The new primary may have resumed the operation.
                state = self.query(WAIT_MAX, true).await?;
                if has_moved(&state) {
                    let why = "the operation was cancelled";
                    state.failure = Some(Failure::new(Code::Cancelled, why));
                }
            }
            if let Some(failure) = &state.failure
                && is_lost(failure)
                && !self.cancelled.get()
                && rpc.rt().now() < *deadline.get_or_insert_with(|| rpc.deadline())
            {
                if let Some(deadline) = deadline {
                    let why = "the operation was lost with its server, and is being restarted";
                    rpc.waiting(rpc.wait_until(deadline), Cause::Repeating(why));
                }
                rpc.back_off(attempt).await;
                attempt += 1;
                self.id.set(start(&self.client, &self.inode, &self.opened, self.remainder).await?);
                continue;
            }
            progress(&state);
            if state.ended || state.bytes_done != bytes_done {
                progressed_at.set(rpc.rt().now());
            }
            if let Some(failure) = state.failure {
                return Err(Error::from(failure));
            }
            if state.ended {
                return Ok(state);
            }
            if state.bytes_done == bytes_done {
                // The file may wait its turn behind this client's other files, whose progress shows
                // only with their next replies.
                let stall = Wait::new(progressed_at.get().max(began), Duration::ZERO);
                rpc.waiting(stall.excluding(WAIT_MAX), Cause::Stalled);
            } else {
                bytes_done = state.bytes_done;
                if bytes_done > 0 {
                    (attempt, deadline) = (0, None);
                }
            }
        }
    }

    async fn query(&self, wait: Duration, cancel: bool) -> Result<OperationState> {
        self.client.query_operation(self.inode.fid, self.id.get(), wait, cancel).await
    }
}
