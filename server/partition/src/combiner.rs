//! Combines the commits of a shared file's writers into one mutation (decision 7).
//!
//! With many ranks, each parity group brings a fragment or two to every partition at the write
//! front. Logging and replicating such a commit costs more than applying it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{Commit, Failure, ServiceClass, SessionId};
use bb_runtime::Instant;
use futures_channel::oneshot;

use super::mutation::{Mutation, Outcome};
use super::pg::mutation::{CommitRecord, PgMutation, PgOutcome};
use super::replication::engine::{Partition, not_primary};

/// How long a batch stays open. Writers of full groups have several in flight, which hides it.
const LINGER: Duration = Duration::from_millis(5);
/// A partition combines commits for this long after it has seen two writers in turn.
const SHARED_TIME: Duration = Duration::from_millis(100);
/// A batch of this size is logged at once. It has about 140 commits.
const BATCH_BYTES: usize = 32 << 10;
/// A smaller group was sealed by an fsync or a close, which waits for its commit.
const FULL_GROUP_BYTES: u64 = 1 << 20;
/// A thin commit has at most one part in this many of its group.
const THIN_DIVISOR: u64 = 8;
/// The same writers' commits to a larger region fill at most one part in this many of their span.
const SPARSE_DIVISOR: u64 = 256;

/// Whether a commit brings only a small part of a full group, or of the range that it spans.
pub(super) fn is_thin(commit: &Commit) -> bool {
    let group_bytes = commit.descriptor.data_bytes();
    let lengths = commit.fragments.iter().map(|fragment| u64::from(fragment.len));
    let span = || match &commit.fragments[..] {
        [first, .., last] => last.offset.saturating_sub(first.offset),
        _ => 0,
    };
    group_bytes >= FULL_GROUP_BYTES
        && lengths.sum::<u64>() <= (group_bytes / THIN_DIVISOR).max(span() / SPARSE_DIVISOR)
}

/// The open batch of one partition.
#[derive(Default)]
pub(crate) struct Combiner {
    last_writer: Cell<Option<SessionId>>,
    shared_until: Cell<Instant>,
    open: RefCell<Option<OpenBatch>>,
}

/// Dropping this closes the batch, which its task then logs.
struct OpenBatch {
    tenure: Option<u64>,
    bytes: usize,
    batch: Rc<RefCell<Batch>>,
    _closes: oneshot::Sender<()>,
}

#[derive(Default)]
struct Batch {
    records: Vec<CommitRecord>,
    waiters: Vec<oneshot::Sender<Result<PgOutcome, Failure>>>,
}

impl Partition {
    /// Notes a thin commit, and returns whether other writers are likely to join it.
    pub(super) fn has_other_writers(&self, writer: SessionId) -> bool {
        let (combiner, now) = (&self.combiner, self.rt.cached_now());
        if combiner.last_writer.replace(Some(writer)).is_some_and(|last| last != writer) {
            combiner.shared_until.set(now + SHARED_TIME);
        }
        now < combiner.shared_until.get()
    }

    /// Like [`Partition::submit_within`] for a client's commit, which waits briefly for others.
    pub(super) async fn submit_combined(
        self: &Rc<Self>,
        tenure: Option<u64>,
        record: CommitRecord,
    ) -> Result<PgOutcome, Failure> {
        let (waiter, outcome) = oneshot::channel();
        let open = self.combiner.open.take().filter(|open| open.tenure == tenure);
        let mut open = open.unwrap_or_else(|| self.open_batch(tenure));
        open.bytes += record.encoded_bytes();
        open.batch.borrow_mut().records.push(record);
        open.batch.borrow_mut().waiters.push(waiter);
        self.combiner.open.replace(Some(open).filter(|open| open.bytes < BATCH_BYTES));
        outcome.await.unwrap_or_else(|_| Err(not_primary(self.id)))
    }

    fn open_batch(self: &Rc<Self>, tenure: Option<u64>) -> OpenBatch {
        let (closes, closed) = oneshot::channel();
        let open = OpenBatch { tenure, bytes: 0, batch: Rc::default(), _closes: closes };
        let (this, batch) = (self.clone(), open.batch.clone());
        self.rt.spawn_detached(|| async move {
            let _ = this.rt.timeout(LINGER, closed).await;
            this.combiner.open.borrow_mut().take_if(|open| Rc::ptr_eq(&open.batch, &batch));
            let Batch { records, waiters } = batch.take();
            let mutation = Mutation::Pg(PgMutation::Commits(records));
            let result = this.submit_within(tenure, ServiceClass::Client, mutation).await;
            let result = result.and_then(Outcome::pg);
            for (index, waiter) in waiters.into_iter().enumerate() {
                // The request may have gone away. Its commit is applied regardless.
                let _ = waiter.send(match &result {
                    Ok(PgOutcome::Each(outcomes)) => Ok(outcomes[index].clone()),
                    failed => failed.clone(),
                });
            }
        });
        open
    }
}
