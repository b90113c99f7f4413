//! The BFS calls that remove or replace a name.
//!
//! An intent names the file that its operation removes, so that this file's data is dropped and its
//! opens survive. Two rules keep the operation from removing another file. It takes the file's *turn*
//! at the file's partition, and the BFS checks the name immediately before the call. If either
//! refuses, the operation looks up its names again. See invariant 8 (namespace operations).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::BfsError;
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_partition::Partition;
use bb_partition::session::{NamespaceIntent, SessionChange, SessionOutcome};
use bb_proto::meta::{FileStat, FileState, NamespaceReply, OpRename, RemovalTurn};
use bb_proto::{ClientSequence, Code, Failure, Fid, Kind};
use bb_runtime::Backoff;

use super::WriteThrough;
use super::exactly_once::{LOOKUP_ATTEMPTS, is_ambiguous};
use super::last_link::{Removed, link_count};
use super::pending_removals::removal_of;
use crate::access::open_id;
use crate::duplicates::OperationId;

/// The pauses of an operation that has lost a race. They are random and grow, because all ranks of a
/// job may replace one name.
const RACE_PAUSES: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(500));
/// After this time the client repeats its request. It is longer than a turn.
const RACE_TIME_MAX: Duration = Duration::from_secs(5);

/// True if the operation did not reach the BFS, because its name or its file was contended.
const fn has_lost_race(failure: &Failure) -> bool {
    failure.errno == libc::EAGAIN
}

impl WriteThrough {
    /// Runs an operation's BFS call, and repeats it with an updated intent after a lost race. Sets
    /// `has_called` if it may have taken effect.
    pub(super) async fn call_in_turn(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        op_id: OperationId,
        intent: &NamespaceIntent,
        has_called: &Cell<bool>,
    ) -> Result<(NamespaceReply, Removed), Failure> {
        let rt = &self.ctx.rt;
        let deadline = rt.now() + RACE_TIME_MAX;
        let mut pauses = RACE_PAUSES;
        let mut updated: Option<NamespaceIntent> = None;
        loop {
            let current = updated.as_ref().unwrap_or(intent);
            let had_called = has_called.replace(true);
            match self.call_bfs(partition, op_id, current).await {
                Err(failure) if has_lost_race(&failure) => has_called.set(had_called),
                result => return result,
            }
            if rt.now() >= deadline {
                return Err(Failure::new(Code::Busy, "other operations keep changing the name"));
            }
            let percent = 50 + u32::try_from(rt.random_u64() % 100).unwrap_or_default();
            rt.sleep(pauses.pause() * percent / 100).await;
            let update = self.update_intent(partition, tenure, op_id, current.clone());
            updated = Some(Box::pin(update).await?);
        }
    }

    pub(super) async fn unlink(
        &self,
        op_id: OperationId,
        intent: &NamespaceIntent,
        path: &[u8],
    ) -> Result<Removed, Failure> {
        let caller = &intent.request.credentials;
        let bfs = &self.ctx.bfs;
        let unlink = async || match intent.source.as_ref().zip(intent.links) {
            Some((file, count)) => bfs.remove_expected(caller, None, path, file, count.inode).await,
            // An intent of version 1 has no link count.
            None => bfs.unlink(caller, path).await,
        };
        self.remove(op_id, intent, unlink).await
    }

    /// Renames a file. If the lookup found no target, the rename must not replace one. The lookup
    /// may have missed it, or it may be new, and its buffered data would never be dropped.
    pub(super) async fn rename(
        &self,
        partition: &Rc<Partition>,
        op_id: OperationId,
        intent: &NamespaceIntent,
        op: &OpRename,
    ) -> Result<Removed, Failure> {
        if op.flags != 0 || intent.victim.is_some() {
            return self.rename_over(op_id, intent, op, op.flags).await;
        }
        let caller = &intent.request.credentials;
        for _ in 0..LOOKUP_ATTEMPTS {
            match self.rename_over(op_id, intent, op, libc::RENAME_NOREPLACE).await {
                Err(failure) if failure.errno == libc::EEXIST => {}
                // The BFS does not support `RENAME_NOREPLACE`.
                Err(failure) if failure.errno == libc::EINVAL => {
                    return self.rename_over(op_id, intent, op, op.flags).await;
                }
                result => return result,
            }
            match self.check_found(self.ctx.bfs.lookup(caller, &op.to, true).await).await {
                Err(failure) if failure.errno == libc::ENOENT => {}
                Err(failure) => return Err(failure),
                Ok(found) => {
                    self.replacements.begin(op_id, Some(&found), None);
                    let intent = NamespaceIntent {
                        links: Some(link_count(&found)),
                        victim: Some(found.bfs_handle),
                        ..intent.clone()
                    };
                    let begin = SessionChange::Begin {
                        sequence: op_id.1,
                        acknowledged: ClientSequence(intent.request.acknowledged),
                        intent: Box::new(intent.clone()),
                    };
                    return match self.log(partition, op_id.0, begin).await? {
                        SessionOutcome::Done => {
                            self.rename_over(op_id, &intent, op, op.flags).await
                        }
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
        op_id: OperationId,
        intent: &NamespaceIntent,
        op: &OpRename,
        flags: u32,
    ) -> Result<Removed, Failure> {
        let bfs = &self.ctx.bfs;
        let caller = &intent.request.credentials;
        let rename = async || match intent.victim.as_ref().zip(intent.links).filter(|_| flags == 0)
        {
            Some((file, count)) => {
                bfs.remove_expected(caller, Some(&op.from), &op.to, file, count.inode).await
            }
            None => bfs.rename(caller, &op.from, &op.to, flags).await,
        };
        self.remove(op_id, intent, rename).await
    }

    /// Runs `call`, which may remove a link, in the turn of that link's file.
    pub(super) async fn remove(
        &self,
        op_id: OperationId,
        intent: &NamespaceIntent,
        call: impl AsyncFnOnce() -> Result<Option<u64>, BfsError>,
    ) -> Result<Removed, Failure> {
        let Some((bfs_handle, path)) = removal_of(intent) else {
            return self.check_removal(intent, call().await).await;
        };
        let fid = fid_of(bfs_handle);
        let turn = RemovalTurn { operation: open_id(op_id.0.0, op_id.1.0), ends: false };
        let before_removal = intent.links.is_some_and(|count| count.links == 1);
        let query =
            FileStat { fid: fid.into(), before_removal, turn: Some(turn), ..FileStat::default() };
        let state: FileState = self.ctx.call_file(Kind::FileStat, fid, &query).await?;
        self.replacements.note_state(op_id, &state);
        let removed = async {
            self.hide_if_open(bfs_handle, path, &state).await?;
            self.check_removal(intent, call().await).await
        };
        let removed = removed.await;
        if removed.is_err() || !before_removal {
            self.end_turn(fid, turn);
        }
        if removed.as_ref().is_err_and(has_lost_race) {
            // The expected file may have got a hidden link. If that is its last one, its drop must
            // wait until the loss of its name is durable.
            if state.open {
                self.access.check_result(self.ctx.bfs.commit_metadata().await).await?;
            }
            Box::pin(self.report_survival(bfs_handle)).await?;
        }
        removed
    }

    /// Lets the next operation remove a link of a file that still exists. A lost request only delays
    /// that operation.
    fn end_turn(&self, fid: Fid, turn: RemovalTurn) {
        let ctx = self.ctx.clone();
        let turn = Some(RemovalTurn { ends: true, ..turn });
        self.ctx.rt.spawn(async move {
            let query = FileStat { fid: fid.into(), turn, ..FileStat::default() };
            let _ = ctx.call_file::<_, FileState>(Kind::FileStat, fid, &query).await;
        });
    }

    /// After an I/O error the effect of a removal is unknown, so the names on the BFS decide.
    async fn check_removal(
        &self,
        intent: &NamespaceIntent,
        result: Result<Option<u64>, BfsError>,
    ) -> Result<Removed, Failure> {
        match result {
            Err(error) if is_ambiguous(&error) => match self.check_outcome(intent).await {
                Ok(Some(_)) => Ok(Removed::Unknown),
                Ok(None) => Err(to_failure(&error)),
                Err(_) => Err(Failure::new(
                    Code::Busy,
                    "the outcome of the operation is unknown after an I/O error on the backing \
                     file system",
                )),
            },
            result => Ok(self
                .access
                .check_result(result)
                .await?
                .map_or(Removed::Nothing, Removed::LastLinkOf)),
        }
    }
}
