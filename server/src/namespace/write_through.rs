//! The write-through namespace. Each operation runs on the BFS before the reply is sent, and takes
//! effect once per operation id. See invariant 8 (namespace operations).
//!
//! | operations | logged | stored reply |
//! |---|---|---|
//! | stat, readdir, access, statvfs | nothing | none |
//! | chmod, chown, utimens, open without `O_CREAT` | nothing | in memory |
//! | truncate | an intent in the file's partition | in memory |
//! | open with `O_CREAT`, without `O_EXCL` | a blanket create intent (`create`) | in memory |
//! | unlink, rename, mkdir, rmdir, exclusive create | intent and result (`exactly_once`) | logged |
//!
//! An operation whose reply is only in memory is idempotent and may run again after a crash. The
//! result of an exclusive create is logged after the reply is sent (decision 16).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_proto::meta::{Namespace as Request, NamespaceOp, NamespaceReply, OpOpen};
use bb_proto::{ClientSequence, Code, Failure, ServiceClass, SessionId};
use bb_runtime::sync::Notify;

use super::create::is_standing;
use super::exactly_once::makes_a_file;
use super::listings::Listings;
use super::pending_removals::Removals;
use super::{Namespace, NamespaceFuture};
use crate::files::Parts;
use crate::partition::session::Operation;
use crate::partition::session::{Answer, SessionChange, SessionMutation, SessionOutcome};
use crate::partition::{Mutation, Partition};

/// Identifies an operation: the session and the client's sequence number.
type Number = (SessionId, ClientSequence);

/// Namespace operations that go straight to the backing file system.
pub struct WriteThrough {
    pub(super) parts: Parts,
    /// Operations in flight. A duplicate request waits for the first to finish.
    in_flight: RefCell<BTreeMap<Number, Notify>>,
    /// Cached replies of operations that are not logged.
    answered: RefCell<BTreeMap<SessionId, Answers>>,
    pub(super) removals: Removals,
    pub(super) listings: Listings,
}

/// One session's cached replies.
#[derive(Default)]
struct Answers {
    /// The client has received all replies up to this sequence number, so they are discarded. A
    /// delayed duplicate of such a request must not run, because the namespace may have changed
    /// since.
    acknowledged: ClientSequence,
    kept: BTreeMap<ClientSequence, Answer>,
}

/// Marks an operation as in flight until it is dropped.
struct InFlight<'a> {
    mode: &'a WriteThrough,
    number: Number,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = self.mode.in_flight.borrow_mut().remove(&self.number) {
            waiting.notify_all();
        }
    }
}

impl WriteThrough {
    /// Creates the namespace with no operation in flight.
    pub fn new(parts: Parts) -> Rc<Self> {
        let (in_flight, answered) = (RefCell::default(), RefCell::default());
        let listings = Listings::new(parts.rt.clone());
        Rc::new(Self { parts, in_flight, answered, removals: Removals::default(), listings })
    }

    /// Waits until no other task is running this operation, then claims it.
    async fn claim(&self, number: Number) -> InFlight<'_> {
        loop {
            let waiting = {
                let mut in_flight = self.in_flight.borrow_mut();
                match in_flight.get(&number) {
                    Some(first) => first.notified(),
                    None => {
                        in_flight.insert(number, Notify::new());
                        return InFlight { mode: self, number };
                    }
                }
            };
            waiting.await;
        }
    }

    async fn perform_once(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        request: Request,
    ) -> Result<NamespaceReply, Failure> {
        let number = (SessionId(request.session), ClientSequence(request.sequence));
        if is_read_only(request.op.as_ref()) {
            self.check_session(partition, number.0)?;
            return self.read(&request).await;
        }
        if request.sequence == 0 {
            return Err(Failure::new(
                Code::Invalid,
                "a namespace change requires a sequence number",
            ));
        }
        let tenure = partition.tenure();
        let _claim = self.claim(number).await;
        still_within(partition, tenure)?;
        let forget = ClientSequence(request.acknowledged);
        let known = {
            let state = partition.state();
            let session = state.sessions.get(number.0).ok_or_else(no_session)?;
            if number.1 <= session.acknowledged {
                return Err(was_acknowledged());
            }
            session.operation(number.1).cloned()
        };
        {
            let mut answered = self.answered.borrow_mut();
            let answers = answered.entry(number.0).or_default();
            answers.acknowledged = answers.acknowledged.max(forget);
            let acknowledged = answers.acknowledged;
            answers.kept.retain(|sequence, _| *sequence > acknowledged);
            if number.1 <= acknowledged {
                return Err(was_acknowledged());
            }
            if let Some(answer) = answers.kept.get(&number.1)
                && !Mutant::RetryTwice.is_active()
            {
                return answer.clone().into();
            }
        }
        match known {
            Some(Operation::Ended(answer)) if !Mutant::RetryTwice.is_active() => {
                return match found_again(&request, &answer) {
                    Some(existing) => self.repeatable(&existing).await,
                    None => answer.into(),
                };
            }
            Some(Operation::Begun(intent)) => {
                return self.settle(partition, number, *intent).await;
            }
            _ => {}
        }
        if is_logged(request.op.as_ref()) {
            return self.begin(partition, tenure, number, request).await;
        }
        let result = if is_standing(request.op.as_ref()) {
            self.open_or_make(partition, tenure, &request).await
        } else {
            self.repeatable(&request).await
        };
        self.remember(number, &result);
        result
    }

    /// Caches a final reply in memory, for duplicate requests.
    pub(super) fn remember(&self, number: Number, result: &Result<NamespaceReply, Failure>) {
        if let Some(answer) = final_answer(result) {
            let mut answered = self.answered.borrow_mut();
            answered.entry(number.0).or_default().kept.insert(number.1, answer);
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
    pub(super) async fn log_in_passing(
        &self,
        partition: &Rc<Partition>,
        session: SessionId,
        change: SessionChange,
    ) -> Result<(), Failure> {
        let mutation = Mutation::Session(SessionMutation { session, change });
        partition.submit_unawaited(ServiceClass::Client, mutation).await
    }
}

impl Namespace for WriteThrough {
    fn perform(
        self: Rc<Self>,
        partition: Rc<Partition>,
        request: Request,
    ) -> NamespaceFuture<NamespaceReply> {
        Box::pin(async move { self.perform_once(&partition, request).await })
    }

    fn session_ended(&self, session: SessionId) {
        self.answered.borrow_mut().remove(&session);
    }

    fn resume(self: Rc<Self>, partition: &Rc<Partition>) {
        let (doubts, gone, makers) = {
            let state = partition.state();
            let doubts: Vec<Number> = state
                .sessions
                .iter()
                .flat_map(|(id, session)| {
                    let begun = session.operations();
                    begun
                        .filter(|(_, operation)| matches!(operation, Operation::Begun(_)))
                        .map(move |(sequence, _)| (id, sequence))
                })
                .collect();
            let gone: Vec<_> = state.sessions.gone().map(|(f, b)| (f, b.clone())).collect();
            (doubts, gone, state.sessions.makers().collect::<Vec<_>>())
        };
        let process = self.parts.process();
        for before in makers.into_iter().filter(|maker| *maker != process) {
            self.end_standing(partition, before);
        }
        for number in doubts {
            self.settle_later(partition, number, Duration::ZERO);
        }
        for file in gone {
            self.tell_gone(partition, SessionId(0), file, None);
        }
    }
}

impl WriteThrough {
    /// Resolves an in-doubt operation in the background, in case its client never retries. If this
    /// node's tenure ends, the next primary resolves it.
    pub(super) fn settle_later(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        number: Number,
        after: Duration,
    ) {
        let (this, partition) = (self.clone(), partition.clone());
        let tenure = partition.tenure();
        self.parts.rt.spawn(async move {
            this.parts.rt.sleep(after).await;
            while partition.tenure() == tenure {
                let claim = this.claim(number).await;
                let operation = {
                    let state = partition.state();
                    let session = state.sessions.iter().find(|(id, _)| *id == number.0);
                    session.and_then(|(_, session)| session.operation(number.1).cloned())
                };
                let Some(Operation::Begun(intent)) = operation else { return };
                let settled = if makes_a_file(&intent) {
                    this.forsaken(&partition, number, *intent).await
                } else {
                    this.settle(&partition, number, *intent).await.map(drop)
                };
                match settled {
                    Err(failure) if is_open_ended(&failure) => {}
                    _ => return,
                }
                drop(claim);
                this.parts.rt.sleep(super::RETRY).await;
            }
        });
    }
}

impl From<Answer> for Result<NamespaceReply, Failure> {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Done(reply) => Ok(*reply),
            Answer::Failed(failure) => Err(failure),
        }
    }
}

/// True if the failure is not the operation's final result, so that the client or the server
/// retries.
pub(super) fn is_open_ended(failure: &Failure) -> bool {
    matches!(failure.kind(), Code::Busy | Code::BfsUnavailable | Code::Fenced | Code::NoSession)
}

/// The reply to store for retries, or `None` if the result is not final.
pub(super) fn final_answer(result: &Result<NamespaceReply, Failure>) -> Option<Answer> {
    match result {
        Ok(reply) => Some(Answer::Done(Box::new(reply.clone()))),
        Err(failure) if is_open_ended(failure) => None,
        Err(failure) => Some(Answer::Failed(failure.clone())),
    }
}

/// Fails if the tenure in which a request was admitted has ended. Another primary may have replied
/// to the request in between, and most error replies are cached only on the node that sent them.
pub(super) fn still_within(partition: &Partition, tenure: Option<u64>) -> Result<(), Failure> {
    if partition.tenure() == tenure {
        return Ok(());
    }
    Err(Failure::new(Code::Fenced, "the partition's primary changed during the operation"))
}

pub(super) fn no_session() -> Failure {
    Failure::new(Code::NoSession, "the session is unknown or has expired")
}

fn was_acknowledged() -> Failure {
    Failure::new(Code::Invalid, "duplicate request: the client has already acknowledged its reply")
}

fn is_read_only(op: Option<&NamespaceOp>) -> bool {
    matches!(
        op,
        Some(
            NamespaceOp::Stat(_)
                | NamespaceOp::Readdir(_)
                | NamespaceOp::Access(_)
                | NamespaceOp::Statvfs(_)
        )
    )
}

/// Handles the retry of an exclusive create that was resolved in the background, which found the
/// file but did not open it. Returns a request that opens the existing file.
fn found_again(request: &Request, answer: &Answer) -> Option<Request> {
    match (&request.op, answer) {
        (Some(NamespaceOp::Open(open)), Answer::Done(reply)) if reply.file.is_none() => {
            let flags = open.flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC);
            let op = Some(NamespaceOp::Open(OpOpen { flags, ..open.clone() }));
            Some(Request { op, ..request.clone() })
        }
        _ => None,
    }
}

/// True for operations that are not idempotent and need their own intent.
fn is_logged(op: Option<&NamespaceOp>) -> bool {
    match op {
        Some(NamespaceOp::Open(open)) => {
            let exclusive = libc::O_CREAT | libc::O_EXCL;
            open.flags & exclusive == exclusive
        }
        Some(
            NamespaceOp::Mkdir(_)
            | NamespaceOp::Rmdir(_)
            | NamespaceOp::Unlink(_)
            | NamespaceOp::Rename(_),
        ) => true,
        _ => false,
    }
}
