//! A replica that lives: numbers mutations (the primary), has them logged, applies them in order.
//!
//! ```text
//! submit -> admit -> number + append (one turn) -> durable -> committed -> apply -> outcome
//! ```
//!
//! Many mutations are on their way at once. They are applied strictly in log order, and only when
//! they are committed: logged by every member of the configuration. [`Partition::commit_point`]
//! says how far that is; whatever may have moved it ends with [`Partition::advance`].

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bb_commitlog::Pace;
use bb_proto::{Code, ConfigNumber, Failure, Fid, NodeId, PartitionId, ServiceClass, Writer};
use bb_runtime::Rt;
use bb_runtime::sync::Notify;
use futures_channel::oneshot;

use crate::partition::file::{FileChange, FileMutation, FileRecord, FileTable};

use super::journal::{Journal, JournalFuture};
use super::role::{Phase, Role};
use super::tail::{Logged, Tail};
use crate::partition::mutation::{Mutation, Outcome};
use crate::partition::record::{Numbers, number_record};
use crate::partition::replay::Replica;
use crate::partition::snapshot::encode_snapshot;
use crate::partition::state::PartitionState;

/// A replica of a partition on this node.
pub struct Partition {
    pub(crate) id: PartitionId,
    pub(crate) rt: Rt,
    pub(crate) journal: Rc<dyn Journal>,
    pub(crate) state: RefCell<PartitionState>,
    pub(crate) tail: RefCell<Tail>,
    pub(crate) role: RefCell<Role>,
    /// The map's configuration number.
    pub(crate) config: Cell<ConfigNumber>,
    /// Older configurations are refused.
    pub(crate) promised: Cell<ConfigNumber>,
    /// Commit point as others have told it.
    pub(crate) told: Cell<u64>,
    /// Wakes with everything that happens to the tail.
    pub(crate) progress: Notify,
    changed: Notify,
    flow: RefCell<Flow>,
    outbox: Rc<dyn Outbox>,
    meter: Rc<Meter>,
    /// Operations on the backing file system that the log does not name one by one.
    pub(crate) works: Cell<usize>,
}

/// An operation on the backing file system is under way that the log does not name.
pub struct Work<'a>(&'a Partition);

impl Drop for Work<'_> {
    fn drop(&mut self) {
        self.0.works.set(self.0.works.get() - 1);
        if self.0.works.get() == 0 {
            self.0.progress.notify_all();
        }
    }
}

/// Who sends what a primary has logged to the other members.
pub trait Outbox {
    /// The partition has records that `node` has not been sent: at once, or with the next ones
    /// that somebody waits for.
    fn ready(&self, partition: PartitionId, node: NodeId, pace: Pace);

    /// The commit point has moved: `node` shall hear of it soon.
    fn committed(&self, partition: PartitionId, node: NodeId);
}

/// What the replicas of a node count together.
#[derive(Default)]
pub struct Meter {
    /// Memory of all tables, in bytes (rule 16).
    memory_bytes: Cell<u64>,
    /// The part of it that is the bytes of inline groups.
    pub inline: InlineMeter,
    /// What commits will add that are on their way through the log.
    promised: Cell<Weight>,
    /// Wakes whoever frees dead groups and reports released ones.
    pub work: Notify,
}

impl Meter {
    /// Nothing yet; inline groups are packed above so many bytes, at least so many at a time.
    pub fn new(pack_above_bytes: u64, groups_min: usize) -> Self {
        let inline = InlineMeter { high: pack_above_bytes, groups_min, ..InlineMeter::default() };
        Self { inline, ..Self::default() }
    }

    /// Memory of all tables, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes.get()
    }

    /// What the tables take (inline bytes: their part of it), with all that is promised.
    pub fn claimed(&self) -> Weight {
        let promised = self.promised.get();
        Weight {
            memory_bytes: self.memory_bytes() + promised.memory_bytes,
            inline_bytes: self.inline.bytes() + promised.inline_bytes,
        }
    }

    /// Counts what a commit will add until the promise is dropped, which is when it was applied, or
    /// never will be: many at once do not pass a budget that has room for one.
    pub fn promise(&self, weight: Weight) -> Promise<'_> {
        let all = self.promised.get();
        self.promised.set(Weight {
            memory_bytes: all.memory_bytes + weight.memory_bytes,
            inline_bytes: all.inline_bytes + weight.inline_bytes,
        });
        Promise { meter: self, weight }
    }

    fn replace(&self, before: Weight, after: Weight) {
        self.memory_bytes.set(self.memory_bytes.get() - before.memory_bytes + after.memory_bytes);
        self.inline.replace(before.inline_bytes, after.inline_bytes);
    }
}

/// What the bytes of inline groups take: too much of it is packed into groups of blocks.
#[derive(Default)]
pub struct InlineMeter {
    bytes: Cell<u64>,
    /// More is too much.
    high: u64,
    /// So many of a region are worth packing.
    pub groups_min: usize,
    /// Wakes when it becomes too much.
    pub crowded: Notify,
}

impl InlineMeter {
    /// How much it is.
    pub fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// True if it is too much.
    pub fn is_crowded(&self) -> bool {
        self.bytes.get() > self.high
    }

    /// True while packing goes on that has begun.
    pub fn is_to_shrink(&self) -> bool {
        self.bytes.get() > self.high / 2
    }

    fn replace(&self, before: u64, after: u64) {
        let was_crowded = self.is_crowded();
        self.bytes.set(self.bytes.get() - before + after);
        if self.is_crowded() && !was_crowded {
            self.crowded.notify_all();
        }
    }
}

/// What somebody adds to the meter.
#[derive(Clone, Copy, Default)]
pub struct Weight {
    /// Of tables, in all.
    pub memory_bytes: u64,
    /// The part of it that is the bytes of inline groups.
    pub inline_bytes: u64,
}

/// See [`Meter::promise`].
pub struct Promise<'a> {
    meter: &'a Meter,
    weight: Weight,
}

impl Drop for Promise<'_> {
    fn drop(&mut self) {
        let all = self.meter.promised.get();
        self.meter.promised.set(Weight {
            memory_bytes: all.memory_bytes - self.weight.memory_bytes,
            inline_bytes: all.inline_bytes - self.weight.inline_bytes,
        });
    }
}

impl Weight {
    fn of(state: &PartitionState) -> Self {
        Self { memory_bytes: state.memory_bytes(), inline_bytes: state.pgs.totals().inline_bytes }
    }
}

/// Appends on their way to the log.
#[derive(Default)]
struct Flow {
    appends: VecDeque<(u64, ConfigNumber, JournalFuture<()>)>,
    waiting: bool,
    failed: Option<Failure>,
}

impl Partition {
    /// A replica as replay has brought it: a member of `config`.
    pub fn new(
        replica: Replica,
        config: ConfigNumber,
        rt: Rt,
        journal: Rc<dyn Journal>,
        meter: Rc<Meter>,
        outbox: Rc<dyn Outbox>,
    ) -> Rc<Self> {
        let Replica { state, tail } = replica;
        meter.replace(Weight::default(), Weight::of(&state));
        Rc::new(Self {
            id: state.id(),
            rt,
            journal,
            told: Cell::new(tail.applied()),
            role: RefCell::new(Role::member()),
            state: RefCell::new(state),
            tail: RefCell::new(tail),
            config: Cell::new(config),
            promised: Cell::new(ConfigNumber(0)),
            progress: Notify::new(),
            changed: Notify::new(),
            flow: RefCell::default(),
            outbox,
            meter,
            works: Cell::new(0),
        })
    }

    /// Which one.
    pub const fn id(&self) -> PartitionId {
        self.id
    }

    /// The state that all committed mutations have made. Never held across an await.
    pub fn state(&self) -> Ref<'_, PartitionState> {
        self.state.borrow()
    }

    /// What is known of a file; where it was met and that is not applied yet, the record that it
    /// will have then.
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

    /// True if a file's record may go with a mutation that is not applied yet.
    pub fn forgets(&self, fid: Fid) -> bool {
        self.tail.borrow().records().any(|logged| match &logged.mutation {
            Mutation::File(FileMutation { fid: of, change }) => {
                *of == fid && matches!(change, FileChange::Forget | FileChange::DropEnd)
            }
            _ => false,
        })
    }

    /// The role is not given away before what is returned is dropped.
    pub fn begin_work(&self) -> Work<'_> {
        self.works.set(self.works.get() + 1);
        Work(self)
    }

    /// Wakes with every mutation that is applied.
    pub const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// The configuration number that requests have to name.
    pub fn config(&self) -> ConfigNumber {
        self.config.get()
    }

    /// Configuration of the last record that is here.
    pub(crate) fn newest_config(&self) -> ConfigNumber {
        self.tail.borrow().end_config()
    }

    pub(crate) fn set_config(&self, config: ConfigNumber) {
        self.config.set(config);
    }

    /// True while this node serves the partition (as far as roles go; leases are another matter), be
    /// it only to end what was begun.
    pub fn serves(&self) -> bool {
        matches!(self.role.borrow().phase(), Some(Phase::Serving | Phase::Draining))
    }

    /// Numbers `mutation`, has it logged, and applies it when it is committed. The outcome is that
    /// of applying it: whether its conditions held there.
    ///
    /// Two calls that are under way together are ordered by who gets room in the log first: await
    /// one before the other where the order matters. Once it is appended, dropping the future does
    /// not take it back.
    ///
    /// # Errors
    /// [`Code::Busy`] when the log is full or has failed: then the mutation may be found logged
    /// after a restart. [`Code::Fenced`] when this node is not, or no longer, the primary: the
    /// mutation may yet be committed.
    pub async fn submit(
        self: &Rc<Self>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<Outcome, Failure> {
        self.submit_within(self.tenure(), class, mutation).await
    }

    /// The same for what follows from something that was learnt in a tenure of this node. In a later one it
    /// means nothing: another node may have served in between.
    ///
    /// # Errors
    /// As [`Partition::submit`]; [`Code::Fenced`] in another tenure, and nothing was appended.
    pub async fn submit_within(
        self: &Rc<Self>,
        tenure: Option<u64>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<Outcome, Failure> {
        let (answer, receiver) = oneshot::channel();
        self.enter(tenure, class, mutation, Some(answer)).await?;
        receiver.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// The same for what nobody waits for. It has its place when this returns: what is submitted
    /// from then on is applied after it. It becomes durable with the next mutation that somebody
    /// waits for, or in a few milliseconds, and costs no write and no message of its own.
    ///
    /// # Errors
    /// As [`Partition::submit`]; nothing was appended then.
    pub async fn submit_unawaited(
        self: &Rc<Self>,
        class: ServiceClass,
        mutation: Mutation,
    ) -> Result<(), Failure> {
        self.enter(self.tenure(), class, mutation, None).await
    }

    /// Numbers a mutation and gives it its place, in one turn.
    async fn enter(
        self: &Rc<Self>,
        tenure: Option<u64>,
        class: ServiceClass,
        mutation: Mutation,
        answer: Option<oneshot::Sender<Result<Outcome, Failure>>>,
    ) -> Result<(), Failure> {
        let pace = if answer.is_some() { Pace::AtOnce } else { Pace::WithNext };
        let mut record = mutation.encode_unnumbered();
        let ticket = self.journal.admit(self.id, class, record.len()).await?;
        if let Some(failure) = &self.flow.borrow().failed {
            return Err(failure.clone());
        }
        if !self.serves() || self.tenure() != tenure {
            return Err(not_primary(self.id));
        }
        let sequence = self.tail.borrow().end() + 1;
        let committed = self.tail.borrow().applied();
        let config = self.config.get();
        let numbers = Numbers { config, sequence, committed };
        number_record(&mut record, numbers, mutation.table());
        let (durable, record) = (ticket.append(&record, pace)?, Rc::new(record));
        self.appended(sequence, Logged { record, config, mutation, answer }, durable);
        self.send_on(pace);
        Ok(())
    }

    /// A record has got its place in the log: it is the end of the tail now.
    pub(crate) fn appended(
        self: &Rc<Self>,
        sequence: u64,
        logged: Logged,
        durable: JournalFuture<()>,
    ) {
        let mut flow = self.flow.borrow_mut();
        flow.appends.push_back((sequence, logged.config, durable));
        self.tail.borrow_mut().push(logged);
        if !std::mem::replace(&mut flow.waiting, true) {
            self.rt.spawn_detached(|| self.clone().wait_for_log());
        }
    }

    /// Tells whoever sends that there is something to send.
    pub(crate) fn send_on(&self, pace: Pace) {
        if let Role::Primary(primary) = &*self.role.borrow() {
            primary.followers.keys().for_each(|node| self.outbox.ready(self.id, *node, pace));
        }
    }

    async fn wait_for_log(self: Rc<Self>) {
        loop {
            let next = {
                let mut flow = self.flow.borrow_mut();
                let next = flow.appends.pop_front();
                flow.waiting = next.is_some();
                next
            };
            let Some((sequence, config, durable)) = next else { return };
            if let Err(failure) = durable.await {
                return self.fail(&failure);
            }
            self.tail.borrow_mut().note_durable(sequence, config);
            self.advance();
        }
    }

    /// Sequence up to which everything is committed, as far as this replica knows.
    pub(crate) fn commit_point(&self) -> u64 {
        let tail = self.tail.borrow();
        let known = self.role.borrow().commit_point(self.told.get(), tail.durable());
        known.min(tail.durable()).max(tail.applied())
    }

    /// Applies what is committed.
    pub(crate) fn advance(&self) {
        let point = self.commit_point();
        let before = self.tail.borrow().applied();
        while self.tail.borrow().applied() < point {
            self.apply_next();
        }
        if point > before {
            self.tell_commit_point();
        }
        self.progress.notify_all();
    }

    /// Has all followers hear how far everything is committed.
    pub(crate) fn tell_commit_point(&self) {
        if let Role::Primary(primary) = &*self.role.borrow() {
            primary.followers.keys().for_each(|node| self.outbox.committed(self.id, *node));
        }
    }

    fn apply_next(&self) {
        let Some(next) = self.tail.borrow_mut().pop() else { return };
        let (outcome, has_work) = {
            let mut state = self.state.borrow_mut();
            let before = Weight::of(&state);
            let outcome = state.apply_numbered(next.config, &next.mutation);
            self.meter.replace(before, Weight::of(&state));
            (outcome, state.pgs.has_work())
        };
        if has_work {
            self.meter.work.notify_all();
        }
        if let Some(answer) = next.answer {
            // Whoever asked may be gone; the mutation stands.
            let _ = answer.send(Ok(outcome));
        }
        self.changed.notify_all();
    }

    /// The log has failed: nothing that is not applied now ever will be by this process.
    fn fail(&self, failure: &Failure) {
        {
            let mut flow = self.flow.borrow_mut();
            flow.failed = Some(failure.clone());
            flow.waiting = false;
            flow.appends.clear();
        }
        tracing::error!(partition = self.id.0, %failure, "the commit log failed");
        for answer in self.tail.borrow_mut().take_answers() {
            let _ = answer.send(Err(failure.clone()));
        }
        self.progress.notify_all();
    }

    /// Why the log can take nothing more, if so.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.flow.borrow().failed.clone()
    }

    /// Tells whoever waits for records of the tail that this node cannot say what becomes of them.
    pub(crate) fn drop_answers(&self) {
        for answer in self.tail.borrow_mut().take_answers() {
            let _ = answer.send(Err(not_primary(self.id)));
        }
    }

    /// Waits until all that is appended is durable.
    ///
    /// # Errors
    /// The log's failure.
    pub(crate) async fn all_durable(&self) -> Result<(), Failure> {
        let end = self.tail.borrow().end();
        self.durable_through(end).await
    }

    /// Waits until everything up to `sequence` is durable, or was cut away.
    ///
    /// # Errors
    /// The log's failure.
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

    /// The state and the logged tail behind it: all that has been appended so far.
    pub fn snapshot(&self) -> Vec<u8> {
        let tail = self.tail.borrow();
        encode_snapshot(&self.state.borrow(), tail.records().map(|logged| logged.record.as_slice()))
    }

    /// Writes a checkpoint; done when the log starts there.
    ///
    /// # Errors
    /// The log's failure.
    pub async fn checkpoint(&self) -> Result<(), Failure> {
        // Nothing may be appended between taking the snapshot and handing it over: no await.
        let written = self.journal.checkpoint(self.id, self.snapshot())?;
        written.await
    }

    /// The replica leaves this node: its memory is not counted any more.
    pub(crate) fn discard(&self) {
        self.drop_answers();
        *self.role.borrow_mut() = Role::Absent;
        self.meter.replace(Weight::of(&self.state.borrow()), Weight::default());
        *self.state.borrow_mut() = PartitionState::new(self.id);
        self.progress.notify_all();
    }

    /// The bytes of the state alone, without a tail: equal on equal replicas.
    pub fn state_bytes(&self) -> Vec<u8> {
        let mut out = Writer::default();
        crate::partition::table::Encoded::encode(&*self.state.borrow(), &mut out);
        out.finish()
    }

    /// Where it stands, for whoever looks for an error.
    #[cfg(test)]
    pub fn describe(&self) -> String {
        let tail = self.tail.borrow();
        format!(
            "config {} promised {} told {} applied {} durable {} end {} {:?}",
            self.config.get(),
            self.promised.get(),
            self.told.get(),
            tail.applied(),
            tail.durable(),
            tail.end(),
            self.role.borrow()
        )
    }

    /// A deliberate error: forgets up to which slot no new group is accepted.
    #[cfg(feature = "planted")]
    pub(crate) fn drop_horizon(&self) {
        self.state.borrow_mut().drop_horizon();
    }

    /// What the other members have, for status.
    pub fn followers(&self) -> BTreeMap<NodeId, u64> {
        match &*self.role.borrow() {
            Role::Primary(primary) => {
                primary.followers.iter().map(|(node, f)| (*node, f.acked)).collect()
            }
            _ => BTreeMap::new(),
        }
    }
}

fn stopped() -> Failure {
    Failure::new(Code::Busy, "the partition stops")
}

pub(crate) fn not_primary(id: PartitionId) -> Failure {
    Failure::new(Code::Fenced, format!("partition {id} is not served here"))
}
