//! Operations that must run exactly once: unlink, rename, mkdir, rmdir and exclusive create.
//!
//! The primary logs an intent, calls the BFS and logs the result. An operation with an intent but
//! no result is in doubt. It is resolved by checking on the BFS whether it took effect. See
//! invariant 8 (namespace operations).

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::{
    Attributes, BfsHandle, Credentials, Namespace as Request, NamespaceOp, NamespaceReply, OpMode,
    OpOpen, OpRename,
};
use bb_proto::{ClientSequence, Code, Failure, ServiceClass, SessionId};

use super::pending_removals::{removal_of, replaces};
use super::write_through::{WriteThrough, final_reply, no_session};
use crate::bfs::{BfsError, FoundFile, confirmed};
use crate::files::context::{hidden_name, to_failure};
use crate::files::fid_of;
use crate::partition::session::OperationRecord;
use crate::partition::session::{
    NamespaceIntent, SessionChange, SessionMutation, SessionOutcome, StoredReply,
};
use crate::partition::{Mutation, Partition};
use crate::process_id::ProcessId;

/// How much older than its intent a file or directory may appear and still count as created by that
/// intent. The clocks of BFS servers differ, and BFS timestamps are coarse. The name did not exist
/// when the intent was logged, so this only matters for an object that another client has moved
/// there since.
const CLOCK_SLACK_NS: i64 = 2_000_000_000;

/// Number of lookups that must all fail before a name counts as absent. A single lookup on the BFS
/// can lose a race and miss an existing entry.
const LOOKUP_ATTEMPTS: u32 = 3;
/// Like [`LOOKUP_ATTEMPTS`], for the check before a create or mkdir. It is lower because every such
/// operation waits for these lookups.
const PRECHECK_ATTEMPTS: u32 = 2;

type OperationId = (SessionId, ClientSequence);

impl WriteThrough {
    /// Runs a new operation: checks the names, logs the intent, calls the BFS and logs the result.
    pub(super) async fn run_logged(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        op_id: OperationId,
        request: Request,
    ) -> Result<NamespaceReply, Failure> {
        let (source, victim) = match self.precheck(&request).await {
            Ok(victims) => victims,
            Err(failure) => {
                // Nothing was started, so nothing is logged. Cache the error, so that a delayed
                // duplicate of the request gets the same reply and is not executed.
                self.cache_reply(op_id, &Err(failure.clone()));
                return Err(failure);
            }
        };
        let intent = NamespaceIntent {
            process: self.ctx.process(),
            at_ns: self.ctx.rt.wall().0,
            source,
            victim,
            request,
        };
        let begin = SessionChange::Begin {
            sequence: op_id.1,
            acknowledged: ClientSequence(intent.request.acknowledged),
            intent: Box::new(intent.clone()),
        };
        let begin = Mutation::Session(SessionMutation { session: op_id.0, change: begin });
        match partition.submit_within(tenure, ServiceClass::Client, begin).await?.session()? {
            SessionOutcome::Done => {}
            SessionOutcome::Duplicate if Mutant::RetryTwice.is_active() => {}
            SessionOutcome::Duplicate => {
                return Err(Failure::new(Code::Busy, "the operation is already in progress"));
            }
            _ => return Err(no_session()),
        }
        let result = match self.execute(partition, op_id, &intent).await {
            Ok(reply) if is_exclusive_create(&intent) => {
                // Reply without waiting for the log. If the result record is lost, the client
                // either does not retry or finds its file (see `resolve_abandoned_create`).
                let stored_reply = StoredReply::Done(Box::new(reply.clone()));
                let end = SessionChange::End {
                    sequence: op_id.1,
                    reply: stored_reply,
                    removals: Vec::new(),
                };
                let result = Ok(reply);
                self.cache_reply(op_id, &result);
                self.log_no_wait(partition, op_id.0, end).await?;
                return result;
            }
            result => self.log_result(partition, op_id, result).await,
        };
        if final_reply(&result).is_none() {
            // Give the client a chance to retry before resolving it in the background.
            self.resolve_later(partition, op_id, super::RETRY_INTERVAL);
        }
        result
    }

    /// Resolves an in-doubt exclusive create that its client is not retrying.
    ///
    /// This never creates the file: the client may have received a reply, and the file may have
    /// been unlinked since. If the client does retry later, it either finds its file or starts the
    /// operation again.
    pub(super) async fn resolve_abandoned_create(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: NamespaceIntent,
    ) -> Result<(), Failure> {
        self.take_over(partition, op_id, intent.process).await?;
        let path = match &intent.request.op {
            Some(NamespaceOp::Open(op)) => &op.path,
            _ => return self.log(partition, op_id.0, undone(op_id.1)).await.map(drop),
        };
        let change = match self.lookup_as_server(path).await? {
            Some(found) if self.was_created_by(&intent, path, &found).await? => {
                SessionChange::End {
                    sequence: op_id.1,
                    reply: StoredReply::Done(Box::new(created_reply(found.attributes))),
                    removals: Vec::new(),
                }
            }
            _ => undone(op_id.1),
        };
        self.log(partition, op_id.0, change).await.map(drop)
    }

    /// Takes over an intent from `previous`, which must be fenced first because its BFS call could
    /// still complete. See invariant 10 (fencing).
    async fn take_over(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        previous: ProcessId,
    ) -> Result<(), Failure> {
        let process = self.ctx.process();
        if previous != process {
            let fenced = self.ctx.bfs.is_fenced(previous).await;
            let fenced = fenced.map_err(|error| still_in_doubt(&error))?;
            if !fenced && !Mutant::SettleUnproven.is_active() {
                return Err(Failure::new(
                    Code::Busy,
                    "waiting for the server that began this operation to be fenced",
                ));
            }
            let resume = SessionChange::Resume { sequence: op_id.1, process };
            self.log(partition, op_id.0, resume).await?;
        }
        self.ctx.bfs.check().await.map_err(|error| still_in_doubt(&error))
    }

    /// Resolves an in-doubt operation, executing it if it did not take effect.
    pub(super) async fn resolve_in_doubt(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: NamespaceIntent,
    ) -> Result<NamespaceReply, Failure> {
        self.take_over(partition, op_id, intent.process).await?;
        let result = match self.check_outcome(&intent).await {
            Ok(Some(done)) => Ok(done),
            Ok(None) => self.execute(partition, op_id, &intent).await,
            Err(failure) => Err(failure),
        };
        let (session, sequence) = (op_id.0.0, op_id.1.0);
        let failure = result.as_ref().err().map(|failure| failure.to_string());
        tracing::debug!(session, sequence, failure, "checked an in-doubt operation");
        self.log_result(partition, op_id, result).await
    }

    async fn log_result(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        result: Result<NamespaceReply, Failure>,
    ) -> Result<NamespaceReply, Failure> {
        let Some(stored_reply) = final_reply(&result) else { return result };
        // Notify the file's partition even if nothing was removed, because the attempt may have
        // created a hidden link. Only that partition knows whether another client's unlink still
        // needs the link.
        let removal = {
            let state = partition.state();
            let session = state.sessions.iter().find(|(id, _)| *id == op_id.0);
            match session.and_then(|(_, session)| session.operation(op_id.1)) {
                Some(OperationRecord::Begun(intent)) => removal_of(intent),
                _ => None,
            }
        };
        let files = removal.iter().map(|(fid, bfs_handle, _)| (*fid, bfs_handle.clone())).collect();
        let end = SessionChange::End { sequence: op_id.1, reply: stored_reply, removals: files };
        self.log(partition, op_id.0, end).await?;
        if let Some((fid, bfs_handle, directory)) = removal {
            self.queue_removal(partition, op_id.0, (fid, bfs_handle), Some(directory));
        }
        result
    }

    /// Looks up the operation's names before the intent is logged. Returns the BFS handles of the
    /// object to be removed or moved (the source) and of the object that a rename replaces (the
    /// victim).
    ///
    /// A create or mkdir starts only if the name does not exist. Otherwise, after an I/O error, an
    /// existing object could be mistaken for the operation's result. This costs two lookups.
    async fn precheck(
        &self,
        request: &Request,
    ) -> Result<(Option<BfsHandle>, Option<BfsHandle>), Failure> {
        let lookup = |path: &[u8]| self.ctx.bfs.lookup(&request.credentials, path, true);
        Ok(match &request.op {
            Some(NamespaceOp::Unlink(op) | NamespaceOp::Rmdir(op)) => {
                (Some(self.check_found(lookup(&op.path).await).await?.bfs_handle), None)
            }
            Some(NamespaceOp::Rename(op)) => {
                let source = self.check_found(lookup(&op.from).await).await?.bfs_handle;
                let victim = match self.check_found(lookup(&op.to).await).await {
                    Err(failure) if failure.errno == libc::ENOENT => None,
                    other => Some(other?.bfs_handle),
                };
                (Some(source), victim)
            }
            Some(
                NamespaceOp::Mkdir(OpMode { path, .. }) | NamespaceOp::Open(OpOpen { path, .. }),
            ) => {
                // One lookup may lose a race. If the create then failed with an I/O error, another
                // client's new file would be mistaken for this one.
                for _ in 0..PRECHECK_ATTEMPTS {
                    match self.check_found(lookup(path).await).await {
                        Err(failure) if failure.errno == libc::ENOENT => {}
                        found => {
                            found?;
                            return Err(Failure::errno(libc::EEXIST, ""));
                        }
                    }
                }
                (None, None)
            }
            _ => (None, None),
        })
    }

    /// Checks on the BFS whether an in-doubt operation took effect. Returns its reply if it did, or
    /// `None` if it must be executed.
    async fn check_outcome(
        &self,
        intent: &NamespaceIntent,
    ) -> Result<Option<NamespaceReply>, Failure> {
        let (path, created) = match &intent.request.op {
            Some(NamespaceOp::Unlink(op) | NamespaceOp::Rmdir(op)) => (&op.path, None),
            Some(NamespaceOp::Rename(op)) => (&op.from, None),
            Some(NamespaceOp::Mkdir(op)) => (&op.path, Some(None)),
            Some(NamespaceOp::Open(op)) => (&op.path, Some(Some(op))),
            _ => {
                return Err(Failure::new(
                    Code::Unsupported,
                    "the operation type does not use an intent",
                ));
            }
        };
        let found = self.lookup_as_server(path).await?;
        match (created, found) {
            // The name does not exist: a create did not happen, and a removal did.
            (Some(_), None) => Ok(None),
            (None, found) => {
                let same =
                    found.is_some_and(|found| Some(&found.bfs_handle) == intent.source.as_ref());
                Ok((!same).then(NamespaceReply::default))
            }
            (Some(open), Some(found)) => {
                if !self.was_created_by(intent, path, &found).await? {
                    return Err(Failure::errno(libc::EEXIST, ""));
                }
                let found = FoundFile { created: true, ..found };
                let reply = match open {
                    Some(op) => self.finish_open(&intent.request, op, found).await?,
                    None => created_reply(found.attributes),
                };
                Ok(Some(reply))
            }
        }
    }

    /// Looks up `path` with the server's credentials, because the caller's permissions may have
    /// changed.
    ///
    /// The name counts as absent only if every lookup fails. One lookup may lose a race, and a
    /// wrong conclusion (such as "the rename happened") cannot be undone.
    async fn lookup_as_server(&self, path: &[u8]) -> Result<Option<FoundFile>, Failure> {
        for _ in 0..LOOKUP_ATTEMPTS {
            match self.ctx.bfs.lookup(&Credentials::default(), path, true).await {
                Ok(found) => return Ok(Some(found)),
                Err(BfsError::Errno(libc::ENOENT | libc::ENOTDIR)) => {
                    self.ctx.bfs.check().await.map_err(|error| still_in_doubt(&error))?;
                }
                Err(error) => return Err(still_in_doubt(&error)),
            }
        }
        Ok(None)
    }

    /// True if `found` is the object that the intent created: it has the right type, is empty,
    /// belongs to the caller and is not older than the intent.
    async fn was_created_by(
        &self,
        intent: &NamespaceIntent,
        path: &[u8],
        found: &FoundFile,
    ) -> Result<bool, Failure> {
        let attributes = &found.attributes;
        let kind = match intent.request.op {
            Some(NamespaceOp::Mkdir(_)) => libc::S_IFDIR,
            _ => libc::S_IFREG,
        };
        if attributes.mode & libc::S_IFMT != kind
            || attributes.uid != intent.request.credentials.uid
            || attributes.mtime_ns < intent.at_ns.saturating_sub(CLOCK_SLACK_NS)
        {
            return Ok(false);
        }
        if kind == libc::S_IFREG {
            return Ok(attributes.size == 0);
        }
        let page = self.ctx.bfs.readdir(&Credentials::default(), path, b"", 1).await;
        Ok(page.map_err(|error| still_in_doubt(&error))?.entries.is_empty())
    }

    /// Executes the operation on the BFS.
    async fn execute(
        &self,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: &NamespaceIntent,
    ) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &intent.request.credentials);
        match &intent.request.op {
            Some(NamespaceOp::Mkdir(op)) => {
                let created = bfs.mkdir(caller, &op.path, op.mode).await;
                let found = self.check_created(intent, created).await?;
                Ok(created_reply(found.attributes))
            }
            Some(NamespaceOp::Open(op)) => {
                let opened = bfs.open(caller, &op.path, op.flags, op.mode).await;
                let found = self.check_created(intent, opened).await?;
                self.finish_open(&intent.request, op, found).await
            }
            Some(NamespaceOp::Rmdir(op)) => {
                let removed = bfs.rmdir(caller, &op.path).await;
                self.check_removed(intent, removed).await?;
                Ok(NamespaceReply::default())
            }
            Some(NamespaceOp::Unlink(op)) => self.unlink(intent, &op.path).await,
            Some(NamespaceOp::Rename(op)) => self.rename(partition, op_id, intent, op).await,
            _ => Err(Failure::new(Code::Unsupported, "the operation type does not use an intent")),
        }
    }

    async fn unlink(
        &self,
        intent: &NamespaceIntent,
        path: &[u8],
    ) -> Result<NamespaceReply, Failure> {
        let unlink = async || self.ctx.bfs.unlink(&intent.request.credentials, path).await;
        self.remove(intent, intent.source.as_ref(), unlink).await?;
        Ok(NamespaceReply::default())
    }

    /// Renames a file. If the lookup found no target, the rename must not replace one. The lookup
    /// may have missed it, or it may be new, and its buffered data would never be dropped.
    async fn rename(
        &self,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: &NamespaceIntent,
        op: &OpRename,
    ) -> Result<NamespaceReply, Failure> {
        if op.flags != 0 || intent.victim.is_some() {
            return self.rename_over(intent, op, op.flags).await;
        }
        let caller = &intent.request.credentials;
        for _ in 0..LOOKUP_ATTEMPTS {
            let flags = libc::RENAME_NOREPLACE;
            match self.rename_over(intent, op, flags).await {
                Err(failure) if failure.errno == libc::EEXIST => {}
                // The BFS does not support `RENAME_NOREPLACE`.
                Err(failure) if failure.errno == libc::EINVAL => {
                    return self.rename_over(intent, op, op.flags).await;
                }
                result => return result,
            }
            match self.check_found(self.ctx.bfs.lookup(caller, &op.to, true).await).await {
                Err(failure) if failure.errno == libc::ENOENT => {}
                Err(failure) => return Err(failure),
                Ok(found) => {
                    let intent =
                        NamespaceIntent { victim: Some(found.bfs_handle), ..intent.clone() };
                    let begin = SessionChange::Begin {
                        sequence: op_id.1,
                        acknowledged: ClientSequence(intent.request.acknowledged),
                        intent: Box::new(intent.clone()),
                    };
                    return match self.log(partition, op_id.0, begin).await? {
                        SessionOutcome::Done => self.rename_over(&intent, op, op.flags).await,
                        _ => Err(Failure::new(
                            Code::Busy,
                            "the rename is already in progress with a different target",
                        )),
                    };
                }
            }
        }
        Err(Failure::new(Code::Busy, "the rename target is repeatedly being created and removed"))
    }

    async fn rename_over(
        &self,
        intent: &NamespaceIntent,
        op: &OpRename,
        flags: u32,
    ) -> Result<NamespaceReply, Failure> {
        let caller = &intent.request.credentials;
        let victim = intent.victim.as_ref().filter(|_| replaces(intent));
        let rename = async || self.ctx.bfs.rename(caller, &op.from, &op.to, flags).await;
        self.remove(intent, victim, rename).await?;
        Ok(NamespaceReply::default())
    }

    /// Silly-rename: creates a hidden link to a file that is about to lose its last link, if a
    /// client has it open.
    async fn hide_if_open(&self, bfs_handle: &BfsHandle) -> Result<(), Failure> {
        let fid = fid_of(bfs_handle);
        if Mutant::DropBeforeBfsAgreed.is_active() {
            self.notify_drop(fid, bfs_handle).await?;
        }
        let state = self.file_state(fid).await?;
        if !state.known || !state.open {
            return Ok(());
        }
        let found = self.ctx.bfs.stat(bfs_handle).await;
        let attributes = match confirmed(&*self.ctx.bfs, found).await {
            Ok(attributes) => attributes,
            // The file is gone. The removal itself will report the error.
            Err(BfsError::Errno(libc::ESTALE)) => return Ok(()),
            Err(error) => return Err(to_failure(&error)),
        };
        // With two links, the second may be the hidden link of an earlier attempt. If it is not,
        // the unneeded hidden link is removed at the last close.
        if attributes.links > 2 {
            return Ok(());
        }
        self.check_result(self.ctx.bfs.link_hidden(bfs_handle, &hidden_name(fid)).await).await
    }

    /// Runs `call`, which removes a link to `victim` if there is one.
    async fn remove(
        &self,
        intent: &NamespaceIntent,
        victim: Option<&BfsHandle>,
        call: impl AsyncFnOnce() -> Result<(), BfsError>,
    ) -> Result<(), Failure> {
        if let Some(victim) = victim {
            self.hide_if_open(victim).await?;
        }
        self.check_removed(intent, call().await).await
    }

    /// Checks the result of a removal. After an I/O error the effect is unknown, so the names on
    /// the BFS decide.
    async fn check_removed(
        &self,
        intent: &NamespaceIntent,
        result: Result<(), BfsError>,
    ) -> Result<(), Failure> {
        match result {
            Err(error) if is_ambiguous(&error) => match self.check_outcome(intent).await {
                Ok(Some(_)) => Ok(()),
                Ok(None) => Err(to_failure(&error)),
                Err(_) => Err(Failure::new(
                    Code::Busy,
                    "the outcome of the operation is unknown after an I/O error on the backing \
                     file system",
                )),
            },
            result => self.check_result(result).await,
        }
    }

    /// Checks the result of a create or mkdir.
    async fn check_created(
        &self,
        intent: &NamespaceIntent,
        result: Result<FoundFile, BfsError>,
    ) -> Result<FoundFile, Failure> {
        match result {
            // The operation is in doubt. The next attempt checks whether the object exists.
            Err(error) if is_ambiguous(&error) => {
                let detail = format!(
                    "the outcome of the create is unknown after an error on the backing file \
                     system: {error}"
                );
                tracing::warn!(session = intent.request.session, "{detail}");
                Err(Failure::new(Code::Busy, detail))
            }
            result => self.check_found(result).await,
        }
    }
}

/// Converts a BFS error during resolution to a retryable failure. The operation stays in doubt.
fn still_in_doubt(error: &BfsError) -> Failure {
    match error {
        BfsError::Errno(_) => Failure::new(
            Code::Busy,
            format!(
                "cannot check the outcome of the operation on the backing file system: {error}"
            ),
        ),
        error => to_failure(error),
    }
}

const fn undone(sequence: ClientSequence) -> SessionChange {
    SessionChange::Abort { sequence }
}

/// True for an exclusive create.
pub(super) fn is_exclusive_create(intent: &NamespaceIntent) -> bool {
    matches!(&intent.request.op, Some(NamespaceOp::Open(_)))
}

pub(super) fn is_ambiguous(error: &BfsError) -> bool {
    matches!(error, BfsError::Errno(libc::EIO | libc::ETIMEDOUT | libc::EINTR))
}

fn created_reply(attributes: Attributes) -> NamespaceReply {
    NamespaceReply { attributes: Some(attributes), ..Default::default() }
}
