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
//! result of an exclusive create is logged after the reply is sent (decision 16).

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_files::context::was_acknowledged;
use bb_mutants::Mutant;
use bb_partition::session::{
    OperationRecord, SessionChange, SessionMutation, SessionOutcome, StoredReply,
};
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{Namespace as Request, NamespaceOp, NamespaceReply, OpOpen};
use bb_proto::{ClientSequence, Code, Failure, ServiceClass, SessionId};
use bb_runtime::sync::Notify;

use super::create::needs_blanket_intent;
use super::exactly_once::is_exclusive_create;
use super::listings::ListingCache;
use super::pending_removals::PendingRemovals;
use super::{NamespaceFuture, NamespaceService};
use crate::write_back::WriteBack;

/// Identifies an operation: the session and the client's sequence number.
type OperationId = (SessionId, ClientSequence);

/// Namespace operations that go straight to the backing file system.
pub struct WriteThrough {
    pub(super) ctx: FileContext,
    /// Operations in flight. A duplicate request waits for the first to finish.
    in_flight: RefCell<BTreeMap<OperationId, Notify>>,
    /// Cached replies of operations that are not logged.
    reply_cache: RefCell<BTreeMap<SessionId, SessionReplies>>,
    pub(super) removals: PendingRemovals,
    pub(super) listings: ListingCache,
    /// The renames in flight that replace a file with data on the BFS.
    pub(super) overwriting: RefCell<BTreeSet<OperationId>>,
    pub(crate) trees: OnceCell<Rc<WriteBack>>,
}

/// One session's cached replies.
#[derive(Default)]
struct SessionReplies {
    /// The client has received all replies up to this sequence number, so they are discarded. A
    /// delayed duplicate of such a request must not run, because the namespace may have changed
    /// since.
    acknowledged: ClientSequence,
    replies: BTreeMap<ClientSequence, StoredReply>,
}

/// Marks an operation as in flight until it is dropped.
struct InFlightGuard<'a> {
    namespace: &'a WriteThrough,
    op_id: OperationId,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.namespace.in_flight.borrow_mut().remove(&self.op_id) {
            waiting.notify_all();
        }
    }
}

impl WriteThrough {
    /// Creates the namespace with no operation in flight.
    pub fn new(ctx: FileContext) -> Rc<Self> {
        let (in_flight, reply_cache) = (RefCell::default(), RefCell::default());
        let listings = ListingCache::new(ctx.rt.clone());
        Rc::new(Self {
            ctx,
            in_flight,
            reply_cache,
            removals: PendingRemovals::default(),
            listings,
            overwriting: RefCell::default(),
            trees: OnceCell::new(),
        })
    }

    /// Makes the namespace serve write-back trees.
    pub fn attach(&self, trees: Rc<WriteBack>) {
        assert!(self.trees.set(trees).is_ok(), "a shard has one set of trees");
    }

    /// Runs the operation if it concerns a write-back tree, or one that has ended.
    async fn try_tree(
        &self,
        session: (&Rc<Partition>, Option<u64>),
        request: &mut Request,
    ) -> Result<Option<NamespaceReply>, Failure> {
        match self.trees.get().filter(|_| self.ctx.shared.annex().has_format_14) {
            Some(trees) => {
                bb_runtime::boxed(|| self.perform_in_tree(trees, session, request)).await
            }
            None => Ok(None),
        }
    }

    /// Waits until no other task is running this operation, then claims it.
    async fn claim(&self, op_id: OperationId) -> InFlightGuard<'_> {
        loop {
            let waiting = {
                let mut in_flight = self.in_flight.borrow_mut();
                match in_flight.get(&op_id) {
                    Some(first) => first.notified(),
                    None => {
                        in_flight.insert(op_id, Notify::new());
                        return InFlightGuard { namespace: self, op_id };
                    }
                }
            };
            waiting.await;
        }
    }

    async fn perform_once(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        mut request: Request,
    ) -> Result<NamespaceReply, Failure> {
        self.anchor_paths(&mut request)?;
        let op_id = (SessionId(request.session), ClientSequence(request.sequence));
        if request.op.as_ref().is_some_and(NamespaceOp::is_read_only) {
            self.check_session(partition, op_id.0)?;
            if let Some(reply) = self.try_tree((partition, None), &mut request).await? {
                return Ok(reply);
            }
            return self.run_read_only(&request).await;
        }
        if request.sequence == 0 {
            return Err(Failure::new(
                Code::Invalid,
                "a namespace change requires a sequence number",
            ));
        }
        let tenure = partition.tenure();
        let _claim = self.claim(op_id).await;
        check_tenure(partition, tenure)?;
        let newly_acknowledged = ClientSequence(request.acknowledged);
        let known = {
            let state = partition.state();
            let session = state.sessions.get(op_id.0).ok_or_else(no_session)?;
            if op_id.1 <= session.acknowledged {
                return Err(was_acknowledged());
            }
            session.operation(op_id.1).cloned()
        };
        {
            let mut reply_cache = self.reply_cache.borrow_mut();
            let session_replies = reply_cache.entry(op_id.0).or_default();
            session_replies.acknowledged = session_replies.acknowledged.max(newly_acknowledged);
            let acknowledged = session_replies.acknowledged;
            // Replies pile up behind an operation that waits for fencing, so do not visit them all.
            while let Some(oldest) = session_replies.replies.first_entry()
                && *oldest.key() <= acknowledged
            {
                oldest.remove();
            }
            if op_id.1 <= acknowledged {
                return Err(was_acknowledged());
            }
            if let Some(stored_reply) = session_replies.replies.get(&op_id.1)
                && !Mutant::RetryTwice.is_active()
            {
                return stored_reply.clone().into();
            }
        }
        match known {
            Some(OperationRecord::Ended(stored_reply)) if !Mutant::RetryTwice.is_active() => {
                return match reopen_request(&request, &stored_reply) {
                    Some(existing) => self.run_idempotent(&existing).await,
                    None => stored_reply.into(),
                };
            }
            Some(OperationRecord::Begun(intent)) => {
                return self.resolve_in_doubt(partition, op_id, *intent).await;
            }
            _ => {}
        }
        if let Some(result) = self.try_tree((partition, tenure), &mut request).await.transpose() {
            self.cache_reply(op_id, &result);
            return result;
        }
        if needs_intent(request.op.as_ref()) {
            return self.run_logged(partition, tenure, op_id, request).await;
        }
        let result = if needs_blanket_intent(request.op.as_ref()) {
            self.open_or_create(partition, tenure, &request).await
        } else {
            self.run_idempotent(&request).await
        };
        self.cache_reply(op_id, &result);
        result
    }

    /// Caches a final reply in memory, for duplicate requests.
    pub(super) fn cache_reply(&self, op_id: OperationId, result: &Result<NamespaceReply, Failure>) {
        if let Some(stored_reply) = final_reply(result) {
            let mut reply_cache = self.reply_cache.borrow_mut();
            reply_cache.entry(op_id.0).or_default().replies.insert(op_id.1, stored_reply);
        }
    }

    fn check_session(&self, partition: &Partition, session: SessionId) -> Result<(), Failure> {
        partition.state().sessions.get(session).map(drop).ok_or_else(no_session)
    }

    pub(super) async fn log(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        change: SessionChange,
    ) -> Result<SessionOutcome, Failure> {
        let mutation = Mutation::Session(SessionMutation { session, change });
        partition.submit(ServiceClass::Client, mutation).await?.session()
    }

    /// Logs a session change without waiting for it to be durable.
    pub(super) async fn log_no_wait(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        change: SessionChange,
    ) -> Result<(), Failure> {
        let mutation = Mutation::Session(SessionMutation { session, change });
        partition.submit_unawaited(ServiceClass::Client, mutation).await
    }
}

impl NamespaceService for WriteThrough {
    fn perform(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: Request,
    ) -> NamespaceFuture<NamespaceReply> {
        Box::pin(async move { self.perform_once(&partition, request).await })
    }

    fn drain_changes(&self) -> NamespaceFuture<()> {
        let ends: Vec<_> = self.in_flight.borrow().values().map(Notify::notified).collect();
        Box::pin(async move {
            futures_util::future::join_all(ends).await;
            Ok(())
        })
    }

    fn session_ended(&self, session: SessionId) {
        self.reply_cache.borrow_mut().remove(&session);
    }

    fn resume(self: Rc<Self>, partition: &Rc<Partition>) {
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
}

impl WriteThrough {
    /// Resolves an in-doubt operation in the background, in case its client never retries. If this
    /// node's tenure ends, the next primary resolves it.
    pub(super) fn resolve_later(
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
                let claim = this.claim(op_id).await;
                let operation = {
                    let state = partition.state();
                    let session = state.sessions.iter().find(|(id, _)| *id == op_id.0);
                    session.and_then(|(_, session)| session.operation(op_id.1).cloned())
                };
                let Some(OperationRecord::Begun(intent)) = operation else { return };
                let resolved = if is_exclusive_create(&intent) {
                    this.resolve_abandoned_create(&partition, op_id, *intent).await
                } else {
                    this.resolve_in_doubt(&partition, op_id, *intent).await.map(drop)
                };
                match resolved {
                    Err(failure) if is_retryable(&failure) => {}
                    _ => return,
                }
                drop(claim);
                this.ctx.rt.sleep(super::RETRY_INTERVAL).await;
            }
        });
    }
}

/// True if the failure is not the operation's final result, so that the client or the server
/// retries.
pub(super) fn is_retryable(failure: &Failure) -> bool {
    matches!(failure.kind(), Code::Busy | Code::BfsUnavailable | Code::Fenced | Code::NoSession)
}

/// The reply to store for retries, or `None` if the result is not final.
pub(super) fn final_reply(result: &Result<NamespaceReply, Failure>) -> Option<StoredReply> {
    match result {
        Ok(reply) => Some(StoredReply::Done(Box::new(reply.clone()))),
        Err(failure) if is_retryable(failure) => None,
        Err(failure) => Some(StoredReply::Failed(failure.clone())),
    }
}

/// Fails if the tenure in which a request was admitted has ended. Another primary may have replied
/// to the request in between, and most error replies are cached only on the node that sent them.
pub(super) fn check_tenure(partition: &Partition, tenure: Option<u64>) -> Result<(), Failure> {
    if partition.tenure() == tenure {
        return Ok(());
    }
    Err(Failure::new(Code::Fenced, "the partition's primary changed during the operation"))
}

pub(super) fn no_session() -> Failure {
    Failure::new(Code::NoSession, "the session is unknown or has expired")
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
            open.flags & exclusive == exclusive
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
