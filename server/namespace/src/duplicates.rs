//! Makes each operation take effect once. See invariant 8 (namespace operations).

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_files::context::was_acknowledged;
use bb_mutants::Mutant;
use bb_partition::Partition;
use bb_partition::session::StoredReply;
use bb_proto::meta::NamespaceReply;
use bb_proto::{ClientSequence, Code, Failure, SessionId};
use bb_runtime::sync::Notify;

/// The operations in flight, and the replies that are not logged.
#[derive(Default)]
pub(crate) struct Duplicates {
    /// A duplicate request waits for the first to finish.
    in_flight: RefCell<BTreeMap<OperationId, Notify>>,
    reply_cache: RefCell<BTreeMap<SessionId, SessionReplies>>,
}

/// Identifies an operation: the session and the client's sequence number.
pub(crate) type OperationId = (SessionId, ClientSequence);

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
pub(crate) struct InFlightGuard<'a> {
    duplicates: &'a Duplicates,
    op_id: OperationId,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.duplicates.in_flight.borrow_mut().remove(&self.op_id) {
            waiting.notify_all();
        }
    }
}

impl Duplicates {
    /// Waits until no other task is running this operation, then claims it.
    pub(super) async fn claim(&self, op_id: OperationId) -> InFlightGuard<'_> {
        loop {
            let waiting = {
                let mut in_flight = self.in_flight.borrow_mut();
                match in_flight.get(&op_id) {
                    Some(first) => first.notified(),
                    None => {
                        in_flight.insert(op_id, Notify::new());
                        return InFlightGuard { duplicates: self, op_id };
                    }
                }
            };
            waiting.await;
        }
    }

    /// Caches a final reply in memory, for duplicate requests.
    pub(super) fn cache_reply(&self, op_id: OperationId, result: &Result<NamespaceReply, Failure>) {
        if let Some(stored_reply) = final_reply(result) {
            let mut reply_cache = self.reply_cache.borrow_mut();
            reply_cache.entry(op_id.0).or_default().replies.insert(op_id.1, stored_reply);
        }
    }

    /// The cached reply of an operation. Discards those that the client has `acknowledged`.
    pub(super) fn cached_reply(
        &self,
        op_id: OperationId,
        acknowledged: ClientSequence,
    ) -> Result<Option<StoredReply>, Failure> {
        let mut reply_cache = self.reply_cache.borrow_mut();
        let session = reply_cache.entry(op_id.0).or_default();
        session.acknowledged = session.acknowledged.max(acknowledged);
        // Replies pile up behind an operation that waits for fencing, so do not visit them all.
        while let Some(oldest) = session.replies.first_entry()
            && *oldest.key() <= session.acknowledged
        {
            oldest.remove();
        }
        if op_id.1 <= session.acknowledged {
            return Err(was_acknowledged());
        }
        Ok(session.replies.get(&op_id.1).filter(|_| !Mutant::RetryTwice.is_active()).cloned())
    }

    /// Completes when the operations that are in flight now have ended.
    pub(super) fn drained(&self) -> impl Future + use<> {
        let ends: Vec<_> = self.in_flight.borrow().values().map(Notify::notified).collect();
        futures_util::future::join_all(ends)
    }

    pub(super) fn forget_session(&self, session: SessionId) {
        self.reply_cache.borrow_mut().remove(&session);
    }
}

/// True if the failure is not the operation's final result, so that the client or the server
/// retries.
pub(super) fn is_retryable(failure: &Failure) -> bool {
    matches!(failure.kind(), Code::Busy | Code::BfsUnavailable | Code::Fenced | Code::NoSession)
}

/// Converts the failure of an open at its file's partition. That partition cancels the open if this
/// node has lost the session, and a client that still waits must then ask the new primary.
pub(super) fn retry_if_late(failure: Failure) -> Failure {
    match failure.kind() {
        Code::Cancelled => Failure::new(Code::Fenced, failure.detail),
        _ => failure,
    }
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
