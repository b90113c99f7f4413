//! Operations that must run exactly once: unlink, rename, mkdir, rmdir, symlink, link, mknod and
//! exclusive create.
//!
//! The primary logs an intent, calls the BFS and logs the result. An operation with an intent but
//! no result is in doubt. It is resolved by checking on the BFS whether it took effect. See
//! invariant 8 (namespace operations).

use std::cell::Cell;
use std::rc::Rc;

use bb_bfs::anchor::is_anchored;
use bb_bfs::fencing::Waiter;
use bb_bfs::process_id::ProcessId;
use bb_bfs::{BfsError, FoundFile, NewEntry};
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_mutants::Mutant;
use bb_partition::session::{
    NamespaceIntent, OperationRecord, Removal, SessionChange, SessionMutation, SessionOutcome,
    StoredReply,
};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{Credentials, Namespace as Request, NamespaceOp, NamespaceReply};
use bb_proto::{ClientSequence, Code, Failure, ServiceClass, SessionId};
use futures_util::FutureExt;

use super::WriteThrough;
use super::directory_leases::{is_directory, may_change_directory, parents_of};
use super::last_link::{Removed, link_count};
use super::links::created_by;
use super::recalls::NamedFiles;
use super::temporary::temporary_open;
use crate::access::with_type;
use crate::duplicates::{check_tenure, final_reply, is_retryable, no_session};

/// How much older than its intent a file or directory may appear and still count as created by that
/// intent. The clocks of BFS servers differ, and BFS timestamps are coarse. The name did not exist
/// when the intent was logged, so this only matters for an object that another client has moved
/// there since.
const CLOCK_SLACK_NS: i64 = 2_000_000_000;

/// Number of lookups that must all fail before a name counts as absent. A single lookup on the BFS
/// can lose a race and miss an existing entry.
pub(super) const LOOKUP_ATTEMPTS: u32 = 3;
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
        let found = match self.precheck(&request).await {
            Ok(found) => found,
            Err(failure) => {
                // Nothing was started, so nothing is logged. Cache the error, so that a delayed
                // duplicate of the request gets the same reply and is not executed.
                self.duplicates.cache_reply(op_id, &Err(failure.clone()));
                return Err(failure);
            }
        };
        let is_held = changes_subdirectories(&request, &found) && self.holds_directories();
        let intent = self.log_intent(partition, tenure, op_id, request, found).await?;
        let has_called = Cell::new(false);
        let result = match self.execute(partition, op_id, &intent, is_held, &has_called).await {
            // A recall has failed, or the directory was removed. If the intent stayed in doubt,
            // another client's change of the name could be taken for its effect.
            Err(failure) if !has_called.get() && is_retryable(&failure) => {
                abort(partition, tenure, op_id).await.and(Err(failure))
            }
            Ok((reply, _)) if is_exclusive_create(&intent) => {
                // Reply without waiting for the log. If the result record is lost, the client
                // either does not retry or finds its file (see `resolve_abandoned_create`).
                let stored_reply = StoredReply::Done(Box::new(reply.clone()));
                let end = SessionChange::End {
                    sequence: op_id.1,
                    reply: stored_reply,
                    removals: Vec::new(),
                };
                let result = Ok(reply);
                self.duplicates.cache_reply(op_id, &result);
                self.log_no_wait(partition, op_id.0, end).await?;
                return result;
            }
            result => self.log_result(partition, op_id, result).await,
        };
        if final_reply(&result).is_none() {
            // Give the client a chance to retry before resolving it in the background.
            self.resolve_later(partition, op_id, crate::RETRY_INTERVAL);
        }
        result
    }

    async fn log_intent(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        op_id: OperationId,
        request: Request,
        (source, victim): (Option<FoundFile>, Option<FoundFile>),
    ) -> Result<NamespaceIntent, Failure> {
        match request.op {
            Some(NamespaceOp::Unlink(_)) => self.replacements.begin(op_id, source.as_ref(), None),
            Some(NamespaceOp::Rename(_)) => {
                self.replacements.begin(op_id, victim.as_ref(), source.as_ref());
            }
            _ => {}
        }
        self.relinked.begin(
            op_id,
            &request,
            source.as_ref(),
            victim.as_ref(),
            self.ctx.shared.tick(),
        );
        let intent = NamespaceIntent {
            process: self.ctx.process(),
            at_ns: self.ctx.rt.wall().0,
            links: match request.op {
                Some(NamespaceOp::Unlink(_)) => source.as_ref().map(link_count),
                _ => victim.as_ref().map(link_count),
            },
            source: source.map(|found| found.bfs_handle),
            victim: victim.map(|found| found.bfs_handle),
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
        Ok(intent)
    }

    /// Replaces an intent if its names have got other files while it waited for a recall or for its
    /// turn. The file that it removes could otherwise vanish while open, or leave its data behind. A
    /// link to a file that is gone would stay in doubt for ever.
    pub(super) async fn update_intent(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        op_id: OperationId,
        intent: NamespaceIntent,
    ) -> Result<NamespaceIntent, Failure> {
        check_tenure(partition, tenure)?;
        let names_a_file = match &intent.request.op {
            Some(NamespaceOp::Link(op)) => !op.is_temporary,
            op => matches!(op, Some(NamespaceOp::Unlink(_) | NamespaceOp::Rename(_))),
        };
        if !names_a_file {
            return Ok(intent);
        }
        let found = self.precheck(&intent.request).await?;
        let files = [&found.0, &found.1].map(|file| file.as_ref().map(|file| &file.bfs_handle));
        if files == [intent.source.as_ref(), intent.victim.as_ref()] {
            return Ok(intent);
        }
        abort(partition, tenure, op_id).await?;
        // The operation may have begun as the rename of a file, which takes no hold. A rename or link
        // has recalled only the file that it was to bring into another directory.
        let moves_another = match &intent.request.op {
            Some(NamespaceOp::Rename(op)) => {
                files[0] != intent.source.as_ref() || op.flags & libc::RENAME_EXCHANGE != 0
            }
            op => matches!(op, Some(NamespaceOp::Link(_))),
        };
        if changes_subdirectories(&intent.request, &found) && self.holds_directories()
            || moves_another && self.ctx.has_trees()
        {
            return Err(Failure::new(Code::Busy, "the name has changed during the operation"));
        }
        self.log_intent(partition, tenure, op_id, intent.request, found).await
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
        self.recall_intent(&intent).await?;
        let path = match &intent.request.op {
            Some(NamespaceOp::Open(op)) => &op.path,
            _ => return self.log(partition, op_id.0, undone(op_id.1)).await.map(drop),
        };
        let found = match self.lookup_as_server(path).await {
            Err(failure) if failure.kind() == Code::StaleFile => None,
            found => found?,
        };
        let change = match found {
            Some(found) if self.was_created_by(&intent, path, &found).await? => {
                let reply = self.reply_with_entry(&intent.request, &found, found.attributes);
                SessionChange::End {
                    sequence: op_id.1,
                    reply: StoredReply::Done(Box::new(reply)),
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
            let fenced = self.ctx.is_fenced(previous).await;
            let fenced = fenced.map_err(|error| still_in_doubt(&error))?;
            if !fenced && !Mutant::SettleUnproven.is_active() {
                self.ctx.shared.note_waiter(
                    &self.ctx.rt,
                    previous,
                    Waiter::Operation(op_id.0, op_id.1),
                );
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

    /// Resolves an in-doubt operation, executing it if it did not take effect. `is_retried` is true
    /// if its client is waiting for it.
    pub(super) async fn resolve_in_doubt(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: NamespaceIntent,
        is_retried: bool,
    ) -> Result<NamespaceReply, Failure> {
        self.take_over(partition, op_id, intent.process).await?;
        if let Some(op) = temporary_open(&intent.request) {
            // The client has had no reply, so its retry can start again.
            Box::pin(self.remove_temporary(&intent.request, op)).await?;
            self.recall_intent(&intent).await?;
            self.log(partition, op_id.0, undone(op_id.1)).await?;
            return Err(Failure::new(Code::Busy, "an interrupted create was undone"));
        }
        let outcome = self.check_outcome(&intent).await;
        self.recall_intent(&intent).await?;
        let may_be_leased = may_change_directory(intent.request.op.as_ref());
        if may_be_leased && !matches!(outcome, Ok(None)) {
            self.outwait_leases().await;
        }
        let result = match outcome {
            Ok(Some(done)) => {
                Box::pin(self.follow_displaced_trees(&intent)).await;
                Ok((done, Removed::Unknown))
            }
            Ok(None) if !is_retried && is_unlink(&intent) => {
                // The client may have its reply. If a power cut has restored the name since, the file
                // may have new data.
                if let Some((removal, _)) = self.removal_after(&intent, Removed::Nothing).await? {
                    self.report_removal(fid_of(&removal.bfs_handle), &removal, false).await?;
                }
                self.log(partition, op_id.0, undone(op_id.1)).await?;
                return Err(Failure::new(Code::Busy, "an interrupted unlink was withdrawn"));
            }
            Ok(None) => {
                let is_held = may_be_leased && self.holds_directories();
                let has_called = Cell::new(true);
                let result = self.execute(partition, op_id, &intent, is_held, &has_called).await;
                if may_be_leased && !is_held {
                    self.outwait_leases().await;
                }
                result
            }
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
        executed: Result<(NamespaceReply, Removed), Failure>,
    ) -> Result<NamespaceReply, Failure> {
        let removed = executed.as_ref().map_or(Removed::Nothing, |(_, removed)| *removed);
        let result = executed.map(|(reply, _)| reply);
        let relinked = self.relinked.end(op_id);
        if result.is_ok() {
            self.report_relinked(relinked).await;
        }
        let Some(stored_reply) = final_reply(&result) else { return result };
        let intent = {
            let state = partition.state();
            let session = state.sessions.iter().find(|(id, _)| *id == op_id.0);
            match session.and_then(|(_, session)| session.operation(op_id.1)) {
                Some(OperationRecord::Begun(intent)) => Some(intent.clone()),
                _ => None,
            }
        };
        // Notify the file's partition even if nothing was removed, because the attempt may have
        // created a hidden link. Only that partition knows whether another client's unlink still
        // needs the link.
        let removal = match &intent {
            Some(intent) => self.removal_after(intent, removed).await?,
            None => None,
        };
        let with_fid = |removal: &Removal| (fid_of(&removal.bfs_handle), removal.clone());
        let removals = removal.iter().map(|(removal, _)| with_fid(removal)).collect();
        let end = SessionChange::End { sequence: op_id.1, reply: stored_reply, removals };
        let was_last = removal.as_ref().is_some_and(|(removal, _)| removal.last_link.is_some());
        if was_last && intent.as_deref().is_some_and(is_unlink) {
            // No link can give the file its name back, so the next primary would find the unlink done.
            self.log_no_wait(partition, op_id.0, end).await?;
            self.duplicates.cache_reply(op_id, &result);
        } else {
            self.log(partition, op_id.0, end).await?;
        }
        if let Some((removal, directory)) = removal {
            self.queue_removal(partition, op_id.0, with_fid(&removal), Some(directory));
        }
        let victim = self.replacements.end(op_id);
        if let Some(intent) = intent.filter(|_| result.is_ok()) {
            self.report_effects(&intent, victim).await;
        }
        result
    }

    /// Looks up the operation's names before the intent is logged. Returns the object to be
    /// removed, moved or linked (the source) and the object that a rename replaces (the victim).
    ///
    /// A create or mkdir starts only if the name does not exist. Otherwise, after an I/O error, an
    /// existing object could be mistaken for the operation's result. This costs two lookups.
    async fn precheck(
        &self,
        request: &Request,
    ) -> Result<(Option<FoundFile>, Option<FoundFile>), Failure> {
        let lookup = |path: &[u8]| self.ctx.bfs.lookup(&request.credentials, path, true);
        Ok(match &request.op {
            Some(NamespaceOp::Unlink(op) | NamespaceOp::Rmdir(op)) => {
                (Some(self.check_found(lookup(&op.path).await).await?), None)
            }
            Some(NamespaceOp::Rename(op)) => {
                let source = self.check_found(lookup(&op.from).await).await?;
                let victim = match self.check_found(lookup(&op.to).await).await {
                    Err(failure) if failure.errno == libc::ENOENT => None,
                    other => Some(other?),
                };
                (Some(source), victim)
            }
            // No other operation can use its name.
            Some(NamespaceOp::Open(op)) if op.is_temporary() => (None, None),
            op => {
                let Some((path, _)) = created_by(op.as_ref()) else { return Ok((None, None)) };
                let source = match op {
                    Some(NamespaceOp::Link(op)) => {
                        let found =
                            self.ctx.bfs.lookup(&request.credentials, &op.from, op.no_follow);
                        Some(self.check_found(found.await).await?)
                    }
                    _ => None,
                };
                // One lookup may lose a race. If the create then failed with an I/O error, another
                // client's new file would be mistaken for this one. Nothing is removed on the strength
                // of these lookups, so they need no test for a restore.
                for _ in 0..PRECHECK_ATTEMPTS {
                    let found = self.ctx.bfs.lookup_with_xattrs(&request.credentials, path, true);
                    match self.check_found(found.await.map(|(found, _)| found)).await {
                        Err(failure) if failure.errno == libc::ENOENT => {}
                        found => {
                            found?;
                            return Err(Failure::errno(libc::EEXIST, ""));
                        }
                    }
                }
                (source, None)
            }
        })
    }

    /// Checks on the BFS whether an in-doubt operation took effect. Returns its reply if it did, or
    /// `None` if it must be executed.
    pub(super) async fn check_outcome(
        &self,
        intent: &NamespaceIntent,
    ) -> Result<Option<NamespaceReply>, Failure> {
        let (request, created) = (&intent.request, created_by(intent.request.op.as_ref()));
        let path = match (&request.op, created) {
            (_, Some((path, _))) => path,
            (Some(NamespaceOp::Unlink(op) | NamespaceOp::Rmdir(op)), _) => &op.path,
            (Some(NamespaceOp::Rename(op)), _) => &op.from,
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
            (Some(_), Some(found)) => {
                if !self.was_created_by(intent, path, &found).await? {
                    return Err(Failure::errno(libc::EEXIST, ""));
                }
                let found = FoundFile { created: true, ..found };
                Ok(Some(match &request.op {
                    Some(NamespaceOp::Open(op)) => self.finish_open(request, op, found).await?,
                    Some(NamespaceOp::Link(_)) => self.linked_reply(request, &found).await?,
                    _ => self.reply_with_entry(request, &found, found.attributes),
                }))
            }
        }
    }

    /// Looks up `path` with the server's credentials, because the caller's permissions may have
    /// changed.
    ///
    /// The name counts as absent only if every lookup fails. One lookup may lose a race, and a
    /// wrong conclusion (such as "the rename happened") cannot be undone.
    ///
    /// Fails with `StaleFile` if the directory of an anchored path stays unreachable. It has
    /// probably been removed, but that allows no conclusion about the name.
    pub(super) async fn lookup_as_server(&self, path: &[u8]) -> Result<Option<FoundFile>, Failure> {
        let mut unreachable = None;
        for _ in 0..LOOKUP_ATTEMPTS {
            match self.ctx.bfs.lookup(&Credentials::default(), path, true).await {
                Ok(found) => return Ok(Some(found)),
                Err(BfsError::Errno(libc::ENOENT | libc::ENOTDIR | libc::EXDEV | libc::ELOOP)) => {
                    self.ctx.bfs.check().await.map_err(|error| still_in_doubt(&error))?;
                }
                Err(error @ BfsError::Errno(libc::ESTALE)) if is_anchored(path) => {
                    self.ctx.bfs.check().await.map_err(|error| still_in_doubt(&error))?;
                    unreachable = Some(to_failure(&error));
                }
                Err(error) => return Err(still_in_doubt(&error)),
            }
        }
        unreachable.map_or(Ok(None), Err)
    }

    /// True if `found` is the object that the intent created: it has the right type, is empty,
    /// belongs to the caller and is not older than the intent. A hard link must name its source.
    async fn was_created_by(
        &self,
        intent: &NamespaceIntent,
        path: &[u8],
        found: &FoundFile,
    ) -> Result<bool, Failure> {
        let attributes = &found.attributes;
        let Some((_, Some(kind))) = created_by(intent.request.op.as_ref()) else {
            return Ok(Some(&found.bfs_handle) == intent.source.as_ref());
        };
        if attributes.mode & libc::S_IFMT != kind
            || attributes.uid != intent.request.credentials.uid
            || attributes.mtime_ns < intent.at_ns.saturating_sub(CLOCK_SLACK_NS)
        {
            return Ok(false);
        }
        if let Some(NamespaceOp::Symlink(op)) = &intent.request.op {
            let target = self.ctx.bfs.readlink(&Credentials::default(), path).await;
            return Ok(target.map_err(|error| still_in_doubt(&error))? == op.target);
        }
        if kind != libc::S_IFDIR {
            return Ok(attributes.size == 0);
        }
        let page = self.ctx.bfs.readdir(&Credentials::default(), path, b"", 1).await;
        Ok(page.map_err(|error| still_in_doubt(&error))?.entries.is_empty())
    }

    /// Executes the operation on the BFS. With `is_held`, it waits for the leases on its parent
    /// directories. Sets `has_called` before it can take effect.
    async fn execute(
        &self,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: &NamespaceIntent,
        is_held: bool,
        has_called: &Cell<bool>,
    ) -> Result<(NamespaceReply, Removed), Failure> {
        let tenure = partition.tenure();
        if !self.ctx.has_trees() && !is_held {
            return self.call_in_turn(partition, tenure, op_id, intent, has_called).await;
        }
        let files = NamedFiles::of(intent, self.displaced_trees(intent).await?);
        let call = async |mut intent| {
            if is_held || files.has_waited.get() || has_called.get() {
                intent = self.update_intent(partition, tenure, op_id, intent).await?;
            }
            if files.has_absent_holder.get() {
                Box::pin(self.open_for_absent_holders(&intent)).await?;
            }
            let had_called = has_called.get();
            let result = self.call_in_turn(partition, tenure, op_id, &intent, has_called).await;
            if !files.displaced_trees.is_empty() {
                Box::pin(self.follow_displaced_trees(&intent)).await;
            }
            if result.as_ref().is_err_and(|failure| failure.kind() == Code::StaleFile)
                && self.has_lost_directory(intent.request).await
            {
                has_called.set(had_called);
            }
            result
        };
        let run = |mut request: Request| {
            let parents = if is_held { parents_of(&mut request) } else { Vec::new() };
            let holder = request.directory_holder;
            let call = call(NamespaceIntent { request, ..intent.clone() });
            async move { self.hold_directories(&parents, holder, call).await }.boxed_local()
        };
        Box::pin(self.change_names(&intent.request, &files, &run)).await
    }

    pub(super) async fn call_bfs(
        &self,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: &NamespaceIntent,
    ) -> Result<(NamespaceReply, Removed), Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &intent.request.credentials);
        let created_reply = |found: FoundFile| {
            (self.reply_with_entry(&intent.request, &found, found.attributes), Removed::Nothing)
        };
        let removed = match &intent.request.op {
            Some(NamespaceOp::Mkdir(op)) => {
                let created = bfs.mkdir(caller, &op.path, op.mode).await;
                let found = self.check_created(intent, created).await?;
                return Ok(created_reply(found));
            }
            Some(NamespaceOp::Symlink(op)) => {
                let entry = NewEntry::Symlink { target: op.target.clone() };
                return self.make(intent, &op.path, entry).await.map(created_reply);
            }
            Some(NamespaceOp::Mknod(op)) => {
                let entry = NewEntry::Special { mode: with_type(op.mode), rdev: op.rdev };
                return self.make(intent, &op.path, entry).await.map(created_reply);
            }
            Some(NamespaceOp::Link(op)) => {
                return Ok((self.link(intent, op).await?, Removed::Nothing));
            }
            Some(NamespaceOp::Open(op)) if op.is_temporary() => {
                return Ok((Box::pin(self.create_temporary(intent, op)).await?, Removed::Nothing));
            }
            Some(NamespaceOp::Open(op)) => {
                let opened = bfs.open(caller, &op.path, op.flags, op.mode).await;
                let found = self.check_created(intent, opened).await?;
                return Ok((self.finish_open(&intent.request, op, found).await?, Removed::Nothing));
            }
            Some(NamespaceOp::Rmdir(op)) => {
                let rmdir = async || bfs.rmdir(caller, &op.path).await.map(|()| None);
                self.remove(op_id, intent, rmdir).await?
            }
            Some(NamespaceOp::Unlink(op)) => self.unlink(op_id, intent, &op.path).await?,
            Some(NamespaceOp::Rename(op)) => {
                let removed = self.rename(partition, op_id, intent, op).await?;
                self.check_moved_files(intent, op).await;
                removed
            }
            _ => {
                return Err(Failure::new(
                    Code::Unsupported,
                    "the operation type does not use an intent",
                ));
            }
        };
        Ok((NamespaceReply::default(), removed))
    }

    /// Checks the result of a create or mkdir.
    pub(super) async fn check_created(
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
pub(super) fn still_in_doubt(error: &BfsError) -> Failure {
    match error {
        BfsError::Errno(_) | BfsError::Replaced(_) => Failure::new(
            Code::Busy,
            format!(
                "cannot check the outcome of the operation on the backing file system: {error}"
            ),
        ),
        error => to_failure(error),
    }
}

/// True if the operation creates, removes or moves a directory. `found` is the result of its precheck.
fn changes_subdirectories(
    request: &Request,
    found: &(Option<FoundFile>, Option<FoundFile>),
) -> bool {
    match request.op {
        Some(NamespaceOp::Mkdir(_) | NamespaceOp::Rmdir(_)) => true,
        Some(NamespaceOp::Rename(_)) => {
            found.0.iter().chain(&found.1).any(|file| is_directory(&file.attributes))
        }
        _ => false,
    }
}

/// Removes the intent of an operation that has not called the BFS.
async fn abort(
    partition: &Rc<Partition>,
    tenure: Option<u64>,
    op_id: OperationId,
) -> Result<(), Failure> {
    let abort = Mutation::Session(SessionMutation { session: op_id.0, change: undone(op_id.1) });
    partition.submit_within(tenure, ServiceClass::Client, abort).await.map(drop)
}

const fn undone(sequence: ClientSequence) -> SessionChange {
    SessionChange::Abort { sequence }
}

const fn is_unlink(intent: &NamespaceIntent) -> bool {
    matches!(intent.request.op, Some(NamespaceOp::Unlink(_)))
}

/// True for an exclusive create.
pub(super) fn is_exclusive_create(intent: &NamespaceIntent) -> bool {
    matches!(&intent.request.op, Some(NamespaceOp::Open(op)) if !op.is_temporary())
}

pub(super) fn is_ambiguous(error: &BfsError) -> bool {
    matches!(error, BfsError::Errno(libc::EIO | libc::ETIMEDOUT | libc::EINTR))
}
