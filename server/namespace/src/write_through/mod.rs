//! The write-through namespace. Each operation runs on the BFS before the reply is sent, and takes
//! effect once per operation id. See invariant 8 (namespace operations).
//!
//! | operations | logged | stored reply |
//! |---|---|---|
//! | lookups, listings and other queries; fsync of a directory | nothing | none |
//! | changes of attributes, begin write, open without `O_CREAT` | nothing | in memory |
//! | truncate | an intent in the file's partition | in memory |
//! | open with `O_CREAT`, without `O_EXCL` | a blanket create intent (`create`) | in memory |
//! | unlink, rename, mkdir, rmdir, symlink, link, mknod, exclusive create | intent and result (`exactly_once`) | logged |
//!
//! An operation whose reply is only in memory is idempotent and may run again after a crash. The
//! result of an exclusive create, or of the unlink of a last link, is logged after the reply is sent
//! (decision 16).
//!
//! | module | purpose |
//! |---|---|
//! | `exactly_once` | logged operations: unlink, rename, mkdir, rmdir, links, exclusive create |
//! | `boundaries` | renames and links that cross the boundary of a tree, and moves of roots |
//! | `recalls`, `answers` | changes and queries in cached trees |
//! | `directory_leases` | lookups that take leases, and the changes that wait for them |
//! | `entries` | stat and lookup, of one name or many |
//! | `attributes` | mode, owner, times and extended attributes |
//! | `status_changes` | reporting changes of names and attributes to the partition of their file |
//! | `links` | symbolic links, hard links and special files |
//! | `create` | opens, and the blanket create intent |
//! | `open_ahead` | a lookup that also opens its file |
//! | `temporary` | `O_TMPFILE` |
//! | `recheck` | a stat or open that races with the deletion of its file |
//! | `idempotent` | read-only and other idempotent operations |
//! | `last_link` | evidence that a removal took a file's last link, and hidden links |
//! | `pending_removals` | files that may have lost their last link |
//! | `removals` | the calls that remove or replace a name, and races between them |
//! | `replacements` | replacements that may be the copy of a file onto itself |
//! | `rotations` | announcing the removal of synced files |
//! | `listings` | paginated listings of large directories |

mod answers;
mod attributes;
mod boundaries;
mod create;
pub(crate) mod directory_leases;
mod entries;
mod exactly_once;
mod idempotent;
mod last_link;
mod links;
mod listings;
mod open_ahead;
mod pending_removals;
mod recalls;
mod recheck;
mod removals;
mod replacements;
mod rotations;
mod status_changes;
mod temporary;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_files::holds::Whereabouts;
use bb_partition::session::{
    OperationRecord, SessionChange, SessionMutation, SessionOutcome, StoredReply,
};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{Namespace as Request, NamespaceOp, NamespaceReply, OpOpen};
use bb_proto::{Failure, Fid, ServiceClass, SessionId};

use self::create::needs_blanket_intent;
use self::directory_leases::may_change_directory;
use self::exactly_once::is_exclusive_create;
use self::listings::ListingCache;
use self::pending_removals::PendingRemovals;
use self::replacements::Replacements;
use self::rotations::Rotations;
use self::status_changes::RelinkedFiles;
use crate::access::FileAccess;
use crate::duplicates::{Duplicates, OperationId, is_retryable};
use crate::hints::Hints;

/// The back end for default directories and cached trees.
pub(crate) struct WriteThrough {
    ctx: FileContext,
    access: FileAccess,
    duplicates: Rc<Duplicates>,
    removals: PendingRemovals,
    listings: ListingCache,
    replacements: Replacements,
    rotations: Rotations,
    relinked: RelinkedFiles,
    /// The trees of the directories with recent changes, and the epoch of the annex.
    locations: Hints<Fid, (u64, Whereabouts)>,
    /// The epoch of the last map whose primaries all let files move between cached trees.
    moves_known_at: Cell<u64>,
}

impl WriteThrough {
    pub(crate) fn new(ctx: FileContext, duplicates: Rc<Duplicates>) -> Rc<Self> {
        Rc::new(Self {
            access: FileAccess::new(ctx.clone()),
            duplicates,
            removals: PendingRemovals::default(),
            listings: ListingCache::new(ctx.rt.clone()),
            replacements: Replacements::default(),
            rotations: Rotations::default(),
            relinked: RelinkedFiles::default(),
            locations: Hints::default(),
            moves_known_at: Cell::new(0),
            ctx,
        })
    }

    /// Runs a change of which the session's partition has no record.
    pub(crate) async fn change(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        op_id: OperationId,
        mut request: Request,
    ) -> Result<NamespaceReply, Failure> {
        temporary::choose_name(&mut request)?;
        self.check_vacated_name(&request);
        let may_miss_leases =
            may_change_directory(request.op.as_ref()) && !self.holds_directories();
        if may_miss_leases {
            // An intent must not store it before format 22.
            request.directory_holder = 0;
        }
        let result = if needs_intent(request.op.as_ref()) {
            self.run_logged(partition, tenure, op_id, request).await
        } else {
            let result = if needs_blanket_intent(request.op.as_ref()) {
                self.open_or_create(partition, tenure, &request).await
            } else {
                self.run_idempotent(&request).await
            };
            self.duplicates.cache_reply(op_id, &result);
            result
        };
        if may_miss_leases {
            self.outwait_leases().await;
        }
        result
    }

    /// Answers the retry of an operation that has a logged intent or result.
    pub(crate) async fn retry(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        request: &Request,
        record: OperationRecord,
    ) -> Result<NamespaceReply, Failure> {
        match record {
            OperationRecord::Begun(intent) => {
                self.resolve_in_doubt(partition, op_id, *intent, true).await
            }
            OperationRecord::Ended(reply) => match reopen_request(request, &reply) {
                Some(existing) => self.run_idempotent(&existing).await,
                None => reply.into(),
            },
        }
    }

    /// Resolves the operations that the previous primary left in doubt.
    pub(crate) fn resume(self: &Rc<Self>, partition: &Rc<Partition>) {
        let (in_doubt, removals, creators) = {
            let state = partition.state();
            let in_doubt: Vec<OperationId> = state
                .sessions
                .iter()
                .flat_map(|(id, session)| {
                    let begun = session.operations();
                    begun
                        .filter(|(_, operation)| matches!(operation, OperationRecord::Begun(_)))
                        .map(move |(sequence, _)| (id, sequence))
                })
                .collect();
            let removals: Vec<_> =
                state.sessions.pending_removals().map(|(f, b)| (f, b.clone())).collect();
            (in_doubt, removals, state.sessions.creators().collect::<Vec<_>>())
        };
        let process = self.ctx.process();
        for previous in creators.into_iter().filter(|creator| *creator != process) {
            self.end_blanket_create(partition, previous);
        }
        for op_id in in_doubt {
            self.resolve_later(partition, op_id, Duration::ZERO);
        }
        for file in removals {
            self.queue_removal(partition, SessionId(0), file, None);
        }
    }

    async fn log(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        change: SessionChange,
    ) -> Result<SessionOutcome, Failure> {
        let mutation = Mutation::Session(SessionMutation { session, change });
        partition.submit(ServiceClass::Client, mutation).await?.session()
    }

    /// Logs a session change without waiting for it to be durable.
    async fn log_no_wait(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        change: SessionChange,
    ) -> Result<(), Failure> {
        let mutation = Mutation::Session(SessionMutation { session, change });
        partition.submit_unawaited(ServiceClass::Client, mutation).await
    }

    /// Resolves an in-doubt operation in the background, in case its client never retries. If this
    /// node's tenure ends, the next primary resolves it.
    fn resolve_later(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        op_id: OperationId,
        after: Duration,
    ) {
        let (this, partition) = (self.clone(), partition.clone());
        let tenure = partition.tenure();
        self.ctx.rt.spawn(async move {
            this.ctx.rt.sleep(after).await;
            while partition.tenure() == tenure {
                let claim = this.duplicates.claim(op_id).await;
                let operation = {
                    let state = partition.state();
                    let session = state.sessions.iter().find(|(id, _)| *id == op_id.0);
                    session.and_then(|(_, session)| session.operation(op_id.1).cloned())
                };
                let Some(OperationRecord::Begun(intent)) = operation else { return };
                let resolved = if is_exclusive_create(&intent) {
                    this.resolve_abandoned_create(&partition, op_id, *intent).await
                } else {
                    this.resolve_in_doubt(&partition, op_id, *intent, false).await.map(drop)
                };
                match resolved {
                    Err(failure) if is_retryable(&failure) => {}
                    _ => return,
                }
                drop(claim);
                this.ctx.rt.sleep(crate::RETRY_INTERVAL).await;
            }
        });
    }
}

/// Handles the retry of an exclusive create that was resolved in the background, which found the
/// file but did not open it. Returns a request that opens the existing file.
fn reopen_request(request: &Request, stored_reply: &StoredReply) -> Option<Request> {
    match (&request.op, stored_reply) {
        (Some(NamespaceOp::Open(open)), StoredReply::Done(reply)) if reply.file.is_none() => {
            let flags = open.flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC);
            let op = Some(NamespaceOp::Open(OpOpen { flags, ..open.clone() }));
            Some(Request { op, ..request.clone() })
        }
        _ => None,
    }
}

/// True for operations that are not idempotent and need their own intent.
fn needs_intent(op: Option<&NamespaceOp>) -> bool {
    match op {
        Some(NamespaceOp::Open(open)) => {
            let exclusive = libc::O_CREAT | libc::O_EXCL;
            open.flags & exclusive == exclusive || open.is_temporary()
        }
        Some(
            NamespaceOp::Mkdir(_)
            | NamespaceOp::Rmdir(_)
            | NamespaceOp::Unlink(_)
            | NamespaceOp::Rename(_)
            | NamespaceOp::Symlink(_)
            | NamespaceOp::Link(_)
            | NamespaceOp::Mknod(_),
        ) => true,
        _ => false,
    }
}
