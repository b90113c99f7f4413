//! Opening and creating files.
//!
//! `open(O_CREAT)` without `O_EXCL` is idempotent, so a retry is safe. However, a call that
//! completes late on a failed primary could recreate an unlinked file. The primary therefore logs
//! one *blanket create intent*, which covers all creates first sent up to a given tick, instead of
//! one intent per create. A new primary serves a retry that such an intent covers only after the
//! intent's owner is fenced. See decision 22.

use std::rc::Rc;

use bb_bfs::anchor::{is_anchored, is_handle};
use bb_bfs::fencing::Waiter;
use bb_bfs::process_id::ProcessId;
use bb_bfs::{BfsError, FoundFile, set_id_bits};
use bb_files::ctime::status_of;
use bb_files::fid_of;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::session::SessionChange;
use bb_proto::meta::{
    Attributes, BfsHandle, BfsStamp, FileHandle, FileOpen, Namespace as Request, NamespaceOp,
    NamespaceReply, OpOpen, Reopen,
};
use bb_proto::{ClientSequence, Code, Failure, Kind, Rights, SessionId, Tick};

use super::WriteThrough;
use super::exactly_once::is_ambiguous;
use super::recheck::FoundAt;
use crate::access::{is_regular, open_id};
use crate::duplicates::{check_tenure, retry_if_late};

/// How far a client's tick may be ahead of this server's, which may receive each tick later.
const TICKS_AHEAD_MAX: u64 = 5;

impl WriteThrough {
    /// Handles `open(O_CREAT)` without `O_EXCL`: opens the file, creating it if it does not exist.
    pub(super) async fn open_or_create(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        request: &Request,
    ) -> Result<NamespaceReply, Failure> {
        // This guard delays a handover of the primary role until the open has finished.
        let _work = partition.begin_unlogged_op();
        let (process, sent) = (self.ctx.process(), Tick(request.sent_tick));
        if request.is_retry && !Mutant::SettleUnproven.is_active() {
            let state = partition.state();
            let mut previous = state.sessions.creators().filter(|creator| *creator != process);
            if let Some(creator) = previous.find(|one| state.sessions.may_create(*one, sent)) {
                let waiter =
                    Waiter::Operation(SessionId(request.session), ClientSequence(request.sequence));
                self.ctx.shared.note_waiter(&self.ctx.rt, creator, waiter);
                return Err(Failure::new(
                    Code::Busy,
                    "waiting for the previous primary, which may still create this file, to be \
                     fenced",
                ));
            }
        }
        if !partition.state().sessions.may_create(process, sent) {
            // Try the open without `O_CREAT` first. An existing file needs no intent, so a later
            // primary does not have to wait for this process to be fenced.
            match self.run_idempotent(&without_creation(request)).await {
                Err(failure) if failure.errno == libc::ENOENT => {}
                result => return result,
            }
        }
        while !partition.state().sessions.may_create(process, sent) {
            let now = self.ctx.shared.tick();
            if sent.0 > now.0 + TICKS_AHEAD_MAX {
                return Err(Failure::new(
                    Code::Busy,
                    "the request's tick is ahead of this server's cluster clock",
                ));
            }
            let intent = SessionChange::BlanketCreate { process, upto: sent.max(now) };
            self.log(partition, SessionId(0), intent).await?;
        }
        check_tenure(partition, tenure)?;
        self.run_idempotent(request).await
    }

    /// Removes the blanket create intent of a previous primary, in the background, once that
    /// process is fenced. Until then, retries of the creates that it covers are rejected.
    pub(super) fn end_blanket_create(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        previous: ProcessId,
    ) {
        let (this, partition) = (self.clone(), partition.clone());
        let tenure = partition.tenure();
        self.ctx.rt.spawn(async move {
            while partition.tenure() == tenure {
                if this.ctx.is_fenced(previous).await == Ok(true) {
                    let end = SessionChange::BlanketCreateEnd { process: previous };
                    if this.log(&partition, SessionId(0), end).await.is_ok() {
                        return;
                    }
                }
                this.ctx.rt.sleep(crate::RETRY_INTERVAL).await;
            }
        });
    }

    pub(super) async fn open(
        &self,
        request: &Request,
        op: &OpOpen,
    ) -> Result<NamespaceReply, Failure> {
        let opened = match self.access.valid_reopen(request, op) {
            Some((Reopen { bfs_handle, .. }, _)) => {
                let found = self.ctx.bfs.stat(bfs_handle).await;
                found.map(|attributes| FoundFile {
                    bfs_handle: bfs_handle.clone(),
                    attributes,
                    created: false,
                    birth_ns: None,
                    path: None,
                })
            }
            None => {
                let open =
                    |flags| self.ctx.bfs.open(&request.credentials, &op.path, flags, op.mode);
                match open(op.flags).await {
                    // The file may or may not have been created. If it exists, open it.
                    Err(error) if is_nonexclusive_create(op) && is_ambiguous(&error) => {
                        match open(op.flags & !libc::O_CREAT).await {
                            Err(BfsError::Errno(libc::ENOENT)) => {
                                let detail = format!(
                                    "the outcome of the create is unknown after an error on the \
                                     backing file system: {error}"
                                );
                                return Err(Failure::new(Code::Busy, detail));
                            }
                            opened => opened,
                        }
                    }
                    opened => opened,
                }
            }
        };
        let found = self.check_found(opened).await?;
        self.finish_open(request, op, found).await
    }

    /// Completes an open after the BFS call: registers it with the file's partition, and truncates
    /// the file if `O_TRUNC` is set.
    pub(super) async fn finish_open(
        &self,
        request: &Request,
        op: &OpOpen,
        mut found: FoundFile,
    ) -> Result<NamespaceReply, Failure> {
        if !is_regular(&found.attributes) {
            return Ok(self.reply_with_entry(request, &found, found.attributes));
        }
        let granted = self.access.grant(request, op, &mut found).await?;
        let mut attributes = self.visible_attributes(&found).await?;
        // The file's partition is not told of an exchange, so it counts the open as a writer.
        let rights = granted.after_exchange();
        // A record that was restored in an abandoned partition takes its path from any open.
        let path = match rights.allows(Rights::WRITE) || self.abandoned_at(&found) != 0 {
            true => match found.path.take() {
                Some(path) => path,
                None => self.absolute_path(&op.path, &found.bfs_handle).await,
            },
            false => Vec::new(),
        };
        let path_rule = match self.access.has_path_rules() {
            true => Box::pin(self.access.path_rule(&op.path, &found.bfs_handle)).await,
            false => 0,
        };
        let opened =
            self.open_record(request, &found, rights, (&path, path_rule), may_truncate(op)).await;
        let is_stale = opened.as_ref().is_err_and(|failure| failure.kind() == Code::StaleFile);
        // A retry must not create the file a second time.
        if is_stale && !found.created && op.reopen.is_none() {
            let at = FoundAt { path: &op.path, no_follow: op.flags & libc::O_NOFOLLOW != 0 };
            Box::pin(self.check_still_named(request, at, &found)).await?;
        }
        let mut file = opened?;
        if let Some(contents) = file.contents {
            self.apply_times(&mut attributes, contents.mtime_ns, contents.kept_ctime_ns);
        }
        if granted != rights {
            file.capability = self.access.issue(request, fid_of(&found.bfs_handle), granted);
        }
        if found.created {
            // This reply is stored for retries, and a new file has no data to include.
            file.start = None;
        } else if op.flags & libc::O_TRUNC != 0 {
            let truncate = self.access.truncate_file(request, fid_of(&found.bfs_handle), 0);
            let state = match rights.allows(Rights::WRITE) {
                true => truncate.await?,
                false => Box::pin(self.ctx.change_file(&found.bfs_handle, truncate)).await?,
            };
            (file.size, file.epoch, file.start) = (state.size, state.epoch, None);
        }
        attributes.size = file.size;
        Ok(NamespaceReply {
            file: Some(Box::new(file)),
            path_rule,
            ..self.reply_with_entry(request, &found, attributes)
        })
    }

    /// The absolute path of a file that was reached through `path`. Empty if it is unknown.
    pub(super) async fn absolute_path(&self, path: &[u8], file: &BfsHandle) -> Vec<u8> {
        if !is_anchored(path) {
            return path.to_vec();
        }
        self.ctx.bfs.path_of(file).await.ok().flatten().unwrap_or_default()
    }

    pub(super) async fn open_record(
        &self,
        request: &Request,
        found: &FoundFile,
        rights: Rights,
        (path, path_rule): (&[u8], u32),
        admits_quarantined: bool,
    ) -> Result<FileHandle, Failure> {
        let fid = fid_of(&found.bfs_handle);
        let Attributes { size, mtime_ns, ctime_ns, .. } = found.attributes;
        let message = FileOpen {
            fid: fid.into(),
            bfs_handle: found.bfs_handle.clone(),
            session: request.session,
            rights: rights.0,
            stamp: BfsStamp { size, mtime_ns },
            truncate: false,
            owner: request.owner,
            open_id: open_id(request.session, request.sequence),
            path: path.to_vec(),
            ctime_ns,
            tick: request.sent_tick,
            with_contents: request.with_entry || request.opens_ahead,
            is_ahead: request.opens_ahead,
            status: request.keeps_ctime.then(|| status_of(&found.attributes)),
            is_new: found.created,
            file_owner: Some((&found.attributes).into()),
            is_set_id: set_id_bits(found.attributes.mode) != 0,
            uid: Some(request.credentials.uid),
            path_rule,
            created_after: if found.created { self.abandoned_at(found) } else { 0 },
            admits_quarantined,
            // Only such an open can resolve its name again.
            awaits_removal: !found.created
                && (request.opens_ahead
                    || matches!(request.op, Some(NamespaceOp::Open(OpOpen { reopen: None, .. })))),
            sender: self.access.open_sender(request, rights),
            sender_epoch: self.ctx.shared.map().epoch,
            is_for_absent_holders: false,
        };
        let file =
            self.ctx.call_file(Kind::FileOpen, fid, &message).await.map_err(retry_if_late)?;
        // From here on the open keeps the file out of the caches. A new file's name is still held.
        if rights.allows(Rights::WRITE) && !found.created {
            self.ctx.recall_file(&found.bfs_handle).await?;
        }
        Ok(file)
    }

    /// The configuration at which a file's partition was last abandoned, or 0 if it never was.
    pub(super) fn abandoned_at(&self, found: &FoundFile) -> u64 {
        let owner = self.ctx.partition_of(fid_of(&found.bfs_handle), bb_proto::RegionIndex(0));
        self.ctx.shared.map().partition(owner).map_or(0, |entry| entry.born)
    }
}

/// Whether the application may have passed `O_TRUNC`. A mount opens a file by its handle, and the
/// kernel tells it of that flag only afterwards.
fn may_truncate(op: &OpOpen) -> bool {
    let is_by_handle = is_handle(&op.path) && op.reopen.is_none();
    op.flags & libc::O_TRUNC != 0 || is_by_handle && op.flags & libc::O_ACCMODE != libc::O_RDONLY
}

/// A copy of `request` without `O_CREAT`.
pub(super) fn without_creation(request: &Request) -> Request {
    let mut request = request.clone();
    if let Some(NamespaceOp::Open(open)) = &mut request.op {
        open.flags &= !libc::O_CREAT;
    }
    request
}

/// True for an open with `O_CREAT` but without `O_EXCL`.
pub(super) const fn is_nonexclusive_create(open: &OpOpen) -> bool {
    open.flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT
}

/// True if the operation needs a blanket create intent.
pub(super) fn needs_blanket_intent(op: Option<&NamespaceOp>) -> bool {
    matches!(op, Some(NamespaceOp::Open(open)) if is_nonexclusive_create(open))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use bb_files::opens::{Open, Opens};
    use bb_proto::Fid;

    use super::*;

    #[test]
    fn invariant_8_retried_open_needs_only_one_close() {
        let opens = Opens::new(bb_runtime::Instant::default());
        let (fid, later) = (Fid(7), bb_runtime::Instant::default() + Duration::from_secs(1));
        for _ in 0..2 {
            let open = Open { session: SessionId(5), rights: Rights::READ, opener: None };
            assert!(opens.add(fid, open_id(5, 1), open));
        }
        assert!(opens.is_open(fid, later));
        opens.remove(fid, open_id(5, 1));
        assert!(!opens.is_open(fid, later));
    }

    #[test]
    fn open_ids_are_unique_per_request() {
        let requests = (0..30).flat_map(|session| (0..300).map(move |n| (session, n)));
        let ids: BTreeSet<u64> = requests.map(|(s, n)| open_id(s, n)).collect();
        assert_eq!(ids.len(), 30 * 300 - 1, "id 0 is reserved and maps to 1");
        assert!(!ids.contains(&0));
    }
}
