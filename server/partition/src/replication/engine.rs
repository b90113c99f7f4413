//! The replication engine of one replica. The primary numbers each mutation; every replica logs
//! mutations and applies them in order.
//!
//! ```text
//! submit -> admit -> number + append (no await) -> durable -> committed -> apply -> outcome
//! ```
//!
//! Many mutations are in flight at once. They are applied strictly in log order, and only once they
//! are committed, that is, logged by every replica of the configuration.
//! [`Partition::commit_point`] returns the last committed sequence. Any code that may move it must
//! then call [`Partition::advance`].

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bb_cluster::Tenure;
use bb_commitlog::Pace;
use bb_proto::{Code, ConfigNumber, Failure, Fid, NodeId, PartitionId, ServiceClass, Writer};
use bb_runtime::Rt;
use bb_runtime::sync::Notify;
use futures_channel::oneshot;

use crate::file::{FileChange, FileMutation, FileRecord, FileTable};

use super::hold::Hold;
use super::journal::{Journal, JournalFuture};
use super::role::{Phase, ReplicaRole};
use super::tail::{Tail, TailRecord};
use crate::combiner::Combiner;
use crate::mutation::{Mutation, Outcome};
use crate::pieces::{PieceLimits, Pieces};
use crate::record::{RecordNumbers, number_record};
use crate::region::mutation::RegionId;
use crate::region::queues::Work;
use crate::replay::Replica;
use crate::state::PartitionState;

/// A larger state is freed in pieces. A node that returns after a failover discards all its
/// replicas together.
const DROP_AT_ONCE_BYTES: u64 = 1 << 20;

/// A replica of a partition on this node.
pub struct Partition {
    pub(crate) id: PartitionId,
    pub(crate) rt: Rt,
    pub(crate) journal: Rc<dyn Journal>,
    /// The replicated tables.
    pub state: RefCell<PartitionState>,
    /// The latest records, which other replicas may still need.
    pub tail: RefCell<Tail>,
    pub(crate) role: RefCell<ReplicaRole>,
    /// The map's configuration number.
    pub(crate) config: Cell<ConfigNumber>,
    /// The highest configuration promised to a primary. Older ones are rejected.
    pub(crate) promised: Cell<ConfigNumber>,
    /// The commit point reported by other replicas.
    pub(crate) reported_commit: Cell<u64>,
    /// Whether a primary may commit beyond `reported_commit`.
    pub(super) hold: Cell<Hold>,
    /// Notified on every change to the tail.
    pub(crate) progress: Notify,
    changed: Notify,
    pending: RefCell<PendingAppends>,
    pub(super) outbox: Rc<dyn ReplicationOutbox>,
    meter: Rc<MemoryMeter>,
    /// Number of operations in flight on the backing file system that have no log record of their
    /// own.
    pub(crate) unlogged_ops: Cell<usize>,
    /// Number of snapshots that are being taken. No record is applied meanwhile.
    pub(super) freezes: Cell<usize>,
    pub(super) is_discarded: Cell<bool>,
    pub(crate) combiner: Combiner,
}

/// Marks an unlogged operation on the backing file system as in flight until it is dropped.
pub struct UnloggedOpGuard<'a>(&'a Partition);

impl Drop for UnloggedOpGuard<'_> {
    fn drop(&mut self) {
        self.0.unlogged_ops.update(|count| count.checked_sub(1).expect("each guard is counted"));
        if self.0.unlogged_ops.get() == 0 {
            self.0.progress.notify_all();
        }
    }
}

/// Sends a primary's records to the other replicas.
pub trait ReplicationOutbox {
    /// Signals that the partition has unsent records for `node`. `pace` says whether to send them
    /// at once or with the next awaited record.
    fn ready(&self, partition: PartitionId, node: NodeId, pace: Pace);

    /// Signals that the commit point has moved, so that `node` is notified soon.
    fn committed(&self, partition: PartitionId, node: NodeId);

    /// Signals that a primary cannot commit a record, because its partition has former replicas.
    fn held_back(&self, tenure: Tenure);
}

/// Memory accounting shared by all replicas of a node.
#[derive(Default)]
pub struct MemoryMeter {
    /// Memory of all tables, in bytes. See invariant 16 (metadata budget).
    memory_bytes: Cell<u64>,
    /// The share of that memory used by inline data.
    pub inline: InlineMeter,
    /// Memory reserved by commits in flight.
    reserved: Cell<MemoryUsage>,
    /// Wakes the task that frees dead groups and reports releases.
    pub work: Notify,
}

impl MemoryMeter {
    /// Creates an empty meter. Inline groups are packed above `pack_above_bytes`, at least
    /// `groups_min` at a time.
    pub fn new(pack_above_bytes: u64, groups_min: usize) -> Self {
        let inline =
            InlineMeter { high_watermark: pack_above_bytes, groups_min, ..InlineMeter::default() };
        Self { inline, ..Self::default() }
    }

    /// Memory of all tables, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes.get()
    }

    /// Memory in use plus all reservations.
    pub fn claimed(&self) -> MemoryUsage {
        let reserved = self.reserved.get();
        MemoryUsage {
            memory_bytes: self.memory_bytes() + reserved.memory_bytes,
            inline_bytes: self.inline.bytes() + reserved.inline_bytes,
        }
    }

    /// Reserves the memory that a commit will add, so that concurrent commits cannot overrun the
    /// budget together. Drop the reservation once the commit is applied or has failed.
    pub fn reserve(&self, usage: MemoryUsage) -> MemoryReservation<'_> {
        let all = self.reserved.get();
        self.reserved.set(MemoryUsage {
            memory_bytes: all.memory_bytes + usage.memory_bytes,
            inline_bytes: all.inline_bytes + usage.inline_bytes,
        });
        MemoryReservation { meter: self, usage }
    }

    fn replace(&self, before: MemoryUsage, after: MemoryUsage) {
        self.memory_bytes.set(self.memory_bytes.get() - before.memory_bytes + after.memory_bytes);
        self.inline.replace(before.inline_bytes, after.inline_bytes);
    }
}

/// Tracks the memory used by inline data. Above a high watermark, inline groups are packed into
/// blocks.
#[derive(Default)]
pub struct InlineMeter {
    bytes: Cell<u64>,
    /// The high watermark, in bytes.
    high_watermark: u64,
    /// The minimum number of inline groups in a region that is worth packing.
    pub groups_min: usize,
    /// Notified when usage crosses the high watermark.
    pub high_watermark_crossed: Notify,
}

impl InlineMeter {
    /// Current usage in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Whether usage is above the high watermark.
    pub fn is_above_high_watermark(&self) -> bool {
        self.bytes.get() > self.high_watermark
    }

    /// Whether usage is above the low watermark (half of the high one), down to which packing
    /// continues.
    pub fn is_above_low_watermark(&self) -> bool {
        self.bytes.get() > self.high_watermark / 2
    }

    fn replace(&self, before: u64, after: u64) {
        let was_above = self.is_above_high_watermark();
        self.bytes.set(self.bytes.get() - before + after);
        if self.is_above_high_watermark() && !was_above {
            self.high_watermark_crossed.notify_all();
        }
    }
}

/// An amount of metadata memory.
#[derive(Clone, Copy, Default)]
pub struct MemoryUsage {
    /// Total bytes.
    pub memory_bytes: u64,
    /// The share used by inline data.
    pub inline_bytes: u64,
}

/// See [`MemoryMeter::reserve`].
pub struct MemoryReservation<'a> {
    meter: &'a MemoryMeter,
    usage: MemoryUsage,
}

impl Drop for MemoryReservation<'_> {
    fn drop(&mut self) {
        let all = self.meter.reserved.get();
        self.meter.reserved.set(MemoryUsage {
            memory_bytes: all.memory_bytes - self.usage.memory_bytes,
            inline_bytes: all.inline_bytes - self.usage.inline_bytes,
        });
    }
}

impl MemoryUsage {
    fn of(state: &PartitionState) -> Self {
        Self { memory_bytes: state.memory_bytes(), inline_bytes: state.pgs.totals().inline_bytes }
    }
}

/// Appends that are not yet durable.
#[derive(Default)]
struct PendingAppends {
    appends: VecDeque<(u64, ConfigNumber, JournalFuture<()>)>,
    waiting: bool,
    failed: Option<Failure>,
}

impl Partition {
    /// Creates a replica from replayed state, as a backup in `config`.
    pub fn new(
        replica: Replica,
        config: ConfigNumber,
        rt: Rt,
        journal: Rc<dyn Journal>,
        meter: Rc<MemoryMeter>,
        outbox: Rc<dyn ReplicationOutbox>,
    ) -> Rc<Self> {
        let Replica { state, tail } = replica;
        assert_eq!(state.applied(), tail.applied(), "the tail does not follow the state");
        meter.replace(MemoryUsage::default(), MemoryUsage::of(&state));
        Rc::new(Self {
            id: state.id(),
            rt,
            journal,
            reported_commit: Cell::new(tail.applied()),
            role: RefCell::new(ReplicaRole::backup()),
            state: RefCell::new(state),
            tail: RefCell::new(tail),
            config: Cell::new(config),
            promised: Cell::new(ConfigNumber(0)),
            hold: Cell::new(Hold::Free),
            progress: Notify::new(),
            changed: Notify::new(),
            pending: RefCell::default(),
            outbox,
            meter,
            unlogged_ops: Cell::new(0),
            freezes: Cell::new(0),
            is_discarded: Cell::new(false),
            combiner: Combiner::default(),
        })
    }

    /// The partition id.
    pub const fn id(&self) -> PartitionId {
        self.id
    }

    /// Borrows the committed state. Do not hold the borrow across an await.
    pub fn state(&self) -> Ref<'_, PartitionState> {
        self.state.borrow()
    }

    /// Returns a file's record. If the mutation that creates it is logged but not yet applied,
    /// returns the record that it will create.
    pub fn file(&self, fid: Fid) -> Option<FileRecord> {
        let state = self.state.borrow();
        if let Some(record) = state.files.get(fid) {
            return Some(record.clone());
        }
        let tail = self.tail.borrow();
        tail.records().find_map(|logged| match &logged.mutation {
            Mutation::File(mutation) if mutation.fid == fid => {
                FileTable::new_record(&mutation.change)
            }
            _ => None,
        })
    }

    /// Takes a region out of a queue of automatic work, or puts it back.
    pub fn set_exempt(&self, id: RegionId, work: Work, exempt: bool) {
        self.state.borrow_mut().regions.set_exempt(id, work, exempt);
    }

    /// Like [`Partition::set_exempt`], for all regions of a file in this partition.
    pub fn set_file_exempt(&self, fid: Fid, work: Work, exempt: bool) {
        self.state.borrow_mut().regions.set_file_exempt(fid, work, exempt);
    }

    /// Whether an unapplied mutation satisfies `condition`.
    pub fn has_pending(&self, condition: impl Fn(&Mutation) -> bool) -> bool {
        self.tail.borrow().records().any(|logged| condition(&logged.mutation))
    }

    /// Whether an unapplied mutation may remove the file's record.
    pub fn has_pending_removal(&self, fid: Fid) -> bool {
        self.has_pending(|mutation| match mutation {
            Mutation::File(FileMutation { fid: of, change }) => {
                *of == fid
                    && matches!(
                        change,
                        FileChange::Evict | FileChange::EvictWithRegions | FileChange::DropEnd
                    )
            }
            _ => false,
        })
    }

    /// Blocks a handover until the returned guard is dropped.
    pub fn begin_unlogged_op(&self) -> UnloggedOpGuard<'_> {
        self.unlogged_ops.set(self.unlogged_ops.get() + 1);
        UnloggedOpGuard(self)
    }

    /// Notified after each applied mutation.
    pub const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// The configuration number that requests must carry.
    pub fn config(&self) -> ConfigNumber {
        self.config.get()
    }

    /// The configuration of this replica's last record.
    pub(crate) fn newest_config(&self) -> ConfigNumber {
        self.tail.borrow().end_config()
    }

    pub(crate) fn set_config(&self, config: ConfigNumber) {
        self.config.set(config);
    }

    /// Whether this node is the partition's serving or draining primary. This does not check the
    /// lease.
    pub fn serves(&self) -> bool {
        matches!(self.role.borrow().phase(), Some(Phase::Serving | Phase::Draining))
    }

    /// Numbers and logs `mutation`, applies it once it is committed, and returns the outcome. The
    /// outcome says whether its conditions held when it was applied.
    ///
    /// Concurrent calls are ordered by which gets log space first, so await one before the next if
    /// order matters. Dropping the future does not undo a mutation that was already appended.
    ///
    /// # Errors
    /// [`Code::Busy`] if the log is full or has failed; the mutation may still be found in the log
    /// after a restart. [`Code::Fenced`] if this node is not, or no longer, the primary; the
    /// mutation may still commit.
    pub async fn submit(
        self: &Rc<Self>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<Outcome, Failure> {
        self.submit_within(self.tenure(), class, mutation).await
    }

    /// Like [`Partition::submit`], for a mutation based on information from `tenure`. That
    /// information is stale in a later tenure, because another node may have been the primary in
    /// between.
    ///
    /// # Errors
    /// As [`Partition::submit`]. In another tenure it fails with [`Code::Fenced`] and appends
    /// nothing.
    pub async fn submit_within(
        self: &Rc<Self>,
        tenure: Option<u64>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<Outcome, Failure> {
        let (waiter, receiver) = oneshot::channel();
        self.append_mutation(tenure, class, mutation, Some(waiter)).await?;
        receiver.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Like [`Partition::submit`], but returns as soon as the mutation is appended. Later
    /// submissions are applied after it. It becomes durable with the next awaited mutation or
    /// within a few milliseconds, and usually needs no write or message of its own.
    ///
    /// # Errors
    /// As [`Partition::submit`]. Nothing was appended.
    pub async fn submit_unawaited(
        self: &Rc<Self>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<(), Failure> {
        self.append_mutation(self.tenure(), class, mutation, None).await
    }

    /// Like [`Partition::submit_unawaited`], but only in `tenure`. If a later mutation of that
    /// tenure commits, this one has committed too, usually in the same log write.
    ///
    /// # Errors
    /// As [`Partition::submit_within`]. Nothing was appended.
    pub async fn submit_ahead(
        self: &Rc<Self>,
        tenure: Option<u64>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<(), Failure> {
        self.append_mutation(tenure, class, mutation, None).await
    }

    /// Reserves log space, then numbers and appends the mutation with no await in between.
    async fn append_mutation(
        self: &Rc<Self>,
        tenure: Option<u64>,
        class: ServiceClass,
        mutation: Mutation,
        waiter: Option<oneshot::Sender<Result<Outcome, Failure>>>,
    ) -> Result<(), Failure> {
        let pace = if waiter.is_some() { Pace::AtOnce } else { Pace::WithNext };
        let mut record = mutation.encode_unnumbered();
        let ticket = self.journal.admit(self.id, class, record.len()).await?;
        if let Some(failure) = &self.pending.borrow().failed {
            return Err(failure.clone());
        }
        if !self.serves() || self.tenure() != tenure {
            return Err(not_primary(self.id));
        }
        let sequence = self.tail.borrow().end() + 1;
        let committed = self.tail.borrow().applied();
        let config = self.config.get();
        let numbers = RecordNumbers { config, sequence, committed };
        number_record(&mut record, numbers, &mutation);
        let (durable, record) = (ticket.append(&record, pace)?, Rc::new(record));
        self.appended(sequence, TailRecord { record, config, mutation, waiter }, durable);
        self.wake_replicators(pace);
        Ok(())
    }

    /// Adds a record that was appended to the log to the end of the tail.
    pub(crate) fn appended(
        self: &Rc<Self>,
        sequence: u64,
        logged: TailRecord,
        durable: JournalFuture<()>,
    ) {
        let mut pending = self.pending.borrow_mut();
        pending.appends.push_back((sequence, logged.config, durable));
        self.tail.borrow_mut().push(sequence, logged);
        if !std::mem::replace(&mut pending.waiting, true) {
            self.rt.spawn_detached(|| self.clone().wait_for_log());
        }
    }

    /// Signals the replicator of every follower that there are records to send.
    pub(crate) fn wake_replicators(&self, pace: Pace) {
        if let ReplicaRole::Primary(primary) = &*self.role.borrow() {
            primary.followers.keys().for_each(|node| self.outbox.ready(self.id, *node, pace));
        }
    }

    async fn wait_for_log(self: Rc<Self>) {
        loop {
            let next = {
                let mut pending = self.pending.borrow_mut();
                let next = pending.appends.pop_front();
                pending.waiting = next.is_some();
                next
            };
            let Some((sequence, config, durable)) = next else { return };
            if let Err(failure) = durable.await {
                return self.fail(&failure);
            }
            self.tail.borrow_mut().mark_durable(sequence, config);
            self.advance();
        }
    }

    /// The highest sequence that this replica knows to be committed.
    pub(crate) fn commit_point(&self) -> u64 {
        let tail = self.tail.borrow();
        let reported = self.reported_commit.get();
        let known = self.role.borrow().commit_point(reported, tail.durable());
        let known = if self.hold.get() == Hold::Free { known } else { known.min(reported) };
        known.min(tail.durable()).max(tail.applied())
    }

    /// Applies all committed records, unless a snapshot is being taken.
    pub(crate) fn advance(&self) {
        let before = self.tail.borrow().applied();
        let point = if self.freezes.get() > 0 { before } else { self.commit_point() };
        while self.tail.borrow().applied() < point {
            self.apply_next();
        }
        if point > before {
            self.announce_commit_point();
        }
        if self.hold.get() == Hold::Held {
            self.ask_for_release();
        }
        self.progress.notify_all();
    }

    /// Schedules a commit point notice to every follower.
    pub(crate) fn announce_commit_point(&self) {
        if let ReplicaRole::Primary(primary) = &*self.role.borrow() {
            primary.followers.keys().for_each(|node| self.outbox.committed(self.id, *node));
        }
    }

    fn apply_next(&self) {
        let next = self.tail.borrow_mut().pop().expect("the commit point is within the log");
        let (outcome, has_work) = {
            let mut state = self.state.borrow_mut();
            let before = MemoryUsage::of(&state);
            let outcome = state.apply_numbered(next.config, &next.mutation);
            assert_eq!(state.applied(), self.tail.borrow().applied(), "the state left its log");
            self.meter.replace(before, MemoryUsage::of(&state));
            (outcome, state.pgs.has_work())
        };
        if has_work {
            self.meter.work.notify_all();
        }
        if let Some(waiter) = next.waiter {
            // The submitter may have gone away. The mutation is applied regardless.
            let _ = waiter.send(Ok(outcome));
        }
        self.changed.notify_all();
    }

    /// Handles a failed log. This process applies no further record.
    fn fail(&self, failure: &Failure) {
        {
            let mut pending = self.pending.borrow_mut();
            pending.failed = Some(failure.clone());
            pending.waiting = false;
            pending.appends.clear();
        }
        tracing::error!(partition = self.id.0, %failure, "the commit log failed");
        for waiter in self.tail.borrow_mut().take_waiters() {
            let _ = waiter.send(Err(failure.clone()));
        }
        self.progress.notify_all();
    }

    /// The log's failure, if it has failed.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.pending.borrow().failed.clone()
    }

    /// Fails all waiters on the tail with `Fenced`: the outcome of their mutations is unknown.
    pub(crate) fn fail_waiters(&self) {
        for waiter in self.tail.borrow_mut().take_waiters() {
            let _ = waiter.send(Err(not_primary(self.id)));
        }
    }

    /// Waits until all appended records are durable.
    ///
    /// # Errors
    /// If the log fails.
    pub(crate) async fn all_durable(&self) -> Result<(), Failure> {
        let end = self.tail.borrow().end();
        self.durable_through(end).await
    }

    /// Waits until all records up to `sequence` are durable or truncated.
    ///
    /// # Errors
    /// If the log fails.
    pub(crate) async fn durable_through(&self, sequence: u64) -> Result<(), Failure> {
        loop {
            let progress = self.progress.notified();
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            {
                let tail = self.tail.borrow();
                if tail.durable() >= sequence.min(tail.end()) {
                    return Ok(());
                }
            }
            progress.await;
        }
    }

    /// Discards the replica's state and releases its memory from the meter.
    pub(crate) fn discard(&self) {
        self.is_discarded.set(true);
        self.fail_waiters();
        *self.role.borrow_mut() = ReplicaRole::Absent;
        self.meter.replace(MemoryUsage::of(&self.state.borrow()), MemoryUsage::default());
        let state = self.state.replace(PartitionState::new(self.id));
        if state.memory_bytes() > DROP_AT_ONCE_BYTES {
            self.rt.spawn(state.drop_in_pieces(Pieces::new(&self.rt, PieceLimits::default())));
        }
        self.progress.notify_all();
    }

    /// A copy of the state and the tail.
    pub(crate) fn copy(&self) -> Replica {
        let tail = self.tail.borrow();
        let records = tail.records().map(|logged| logged.record.as_slice());
        let snapshot = crate::snapshot::encode_snapshot(&self.state.borrow(), records);
        Replica::decode(self.id, &snapshot).expect("a replica's own snapshot is valid")
    }

    /// Encodes the state without the tail. Equal replicas give equal bytes.
    pub fn state_bytes(&self) -> Vec<u8> {
        let mut out = Writer::default();
        crate::table::Encoded::encode(&*self.state.borrow(), &mut out);
        out.finish()
    }

    /// Describes the replica's progress, for test failures.
    #[cfg(test)]
    pub fn describe(&self) -> String {
        let tail = self.tail.borrow();
        format!(
            "config {} promised {} reported {} applied {} durable {} end {} {:?}",
            self.config.get(),
            self.promised.get(),
            self.reported_commit.get(),
            tail.applied(),
            tail.durable(),
            tail.end(),
            self.role.borrow()
        )
    }

    /// For a mutant: resets the horizon.
    #[cfg(feature = "mutants")]
    pub(crate) fn drop_horizon(&self) {
        self.state.borrow_mut().drop_horizon();
    }

    /// The sequence that each follower has acknowledged, for status.
    pub fn followers(&self) -> BTreeMap<NodeId, u64> {
        match &*self.role.borrow() {
            ReplicaRole::Primary(primary) => {
                primary.followers.iter().map(|(node, f)| (*node, f.acked)).collect()
            }
            _ => BTreeMap::new(),
        }
    }
}

fn stopped() -> Failure {
    Failure::new(Code::Busy, "the partition is shutting down")
}

/// The failure that sends a caller to the current primary of partition `id`.
pub fn not_primary(id: PartitionId) -> Failure {
    Failure::new(Code::Fenced, format!("this node is not the primary of partition {id}"))
}
