//! Commits the steps of an operation in all their partitions, or in none.
//!
//! 1. Each partition but one prepares: it checks and locks its keys.
//! 2. The *decider* checks and applies its own steps, and logs the decision and the result.
//! 3. The decider tells the others. One that has waited for long asks it instead.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_files::holds::Affected;
use bb_partition::Partition;
use bb_partition::names::mutation::{
    Action, Attempt, Finish, NameOutcome, Step, Transaction, Verdict,
};
use bb_partition::names::records::Inode;
use bb_proto::meta::Namespace;
use bb_proto::write_back::TreeDetail;
use bb_proto::{Code, Failure, PartitionId};
use bb_runtime::Backoff;
use futures_util::future::join_all;

use super::messages::{Call, Opened, Opening, Transact};
use super::routing::Place;
use super::view::View;
use super::{WriteBack, busy, first_write_back};
use crate::access::FileAccess;

/// How long an operation may lose against others before its client is told to retry.
const CONFLICT_TIME: Duration = Duration::from_secs(5);
/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// The steps of one attempt.
#[derive(Default)]
pub struct Plan {
    steps: BTreeMap<PartitionId, Vec<Step>>,
    /// The partition of the operation's first place.
    pub first: Option<PartitionId>,
    /// The inode that the operation creates or changes.
    pub result: u64,
    /// The keys of the cached answers about directories that the operation makes wrong.
    pub recalls: Vec<u64>,
    /// The open of a new file.
    pub opening: Option<Opening>,
}

impl Plan {
    pub fn take_recalls(&mut self, tree: u64) -> Affected {
        let mut affected = Affected::default();
        self.recalls.drain(..).for_each(|key| affected.add(&[tree], key));
        affected
    }

    pub fn add(&mut self, partition: PartitionId, inode: u64, action: Action) {
        self.first.get_or_insert(partition);
        self.steps.entry(partition).or_default().push(Step::new(inode, action));
    }
}

/// An operation that has taken effect.
#[derive(Default)]
pub struct Committed {
    /// See [`Plan::result`].
    pub result: u64,
    pub now_ns: i64,
    /// The result of [`Plan::opening`], if the decider has served that too.
    pub opened: Option<Box<Opened>>,
    /// The inode that this attempt has created.
    pub created: Option<Inode>,
    /// An earlier attempt has taken effect, whose details are unknown.
    pub is_earlier: bool,
}

impl Committed {
    /// The details for the client.
    pub fn detail(&self) -> TreeDetail {
        TreeDetail { changed_ns: self.now_ns, ..TreeDetail::default() }
    }
}

/// Numbers a shard's frequent changes like a client's. Each would otherwise leave a session of its own
/// in its partitions, for a minute.
#[derive(Default)]
pub(super) struct Series {
    session: OnceCell<u64>,
    last: Cell<u64>,
    in_flight: RefCell<BTreeSet<u64>>,
}

/// The result of planning an attempt.
pub enum Planned {
    Steps(Plan),
    /// The operation needs no change.
    Done(Committed),
}

/// A client's operation, on its session's primary.
pub struct Operation<'a> {
    pub request: &'a Namespace,
    pub access: &'a FileAccess,
    /// The session's partition and the tenure in which it admitted the request. Without them, the
    /// operation can change no name.
    pub session: Option<(&'a Rc<Partition>, Option<u64>)>,
}

impl Operation<'_> {
    fn partition(&self, view: &View) -> Result<PartitionId, Failure> {
        let (shared, map) = (&view.trees.ctx.shared, view.trees.ctx.shared.map());
        let is_primary = |(partition, tenure): &(&Rc<Partition>, Option<u64>)| {
            partition.tenure() == *tenure
                && map.partition(partition.id()).is_some_and(|it| it.primary == shared.node.0)
                && shared.lease.is_valid(map.epoch)
        };
        let fenced = || Failure::new(Code::Fenced, "the session's primary has changed");
        self.session.filter(is_primary).map(|(partition, _)| partition.id()).ok_or_else(fenced)
    }

    /// Only the session's primary makes attempts, so their epoch is below that of the next one's.
    fn attempt(&self, view: &View) -> Result<Attempt, Failure> {
        self.partition(view)?;
        Ok(view.attempt(self.request.session, self.request.sequence))
    }

    /// The result of an earlier attempt that `decider` has committed. No other can commit there now.
    async fn resolve(
        &self,
        view: &View,
        decider: PartitionId,
    ) -> Result<Option<(View, u64)>, Failure> {
        let outcome = view.call(decider, Call::Resolve(self.attempt(view)?)).await?.outcome;
        let tree = view.trees.tree(outcome.tree).filter(|_| outcome.is_done());
        Ok(tree.map(|tree| (View { tree, ..view.clone() }, outcome.result)))
    }

    /// For a retry: the tree and the result of an earlier attempt that has taken effect. `place` is
    /// the first one. A path may lead elsewhere by now, so the session's partition decides for it.
    pub async fn earlier(
        &self,
        trees: &Rc<WriteBack>,
        place: Option<&Place>,
        is_by_path: bool,
    ) -> Result<Option<(View, u64)>, Failure> {
        if is_by_path && let Some(any) = trees.find(|annex| first_write_back(annex.all_trees())) {
            let view = View { holder: Some(0), ..trees.view(any) };
            if let earlier @ Some(_) = self.resolve(&view, self.partition(&view)?).await? {
                return Ok(earlier);
            }
        }
        let Some(place) = place.filter(|place| place.is_anchored) else { return Ok(None) };
        let (view, home) = (&place.view, place.view.home(place.inode));
        // The directory may have split since that attempt.
        let earlier = self.resolve(view, home).await?;
        if earlier.is_some() || place.name.is_empty() {
            return Ok(earlier);
        }
        let stripe = match view.entry(place.inode, &place.name).await {
            Ok(slot) => slot.partition,
            Err(failure) if failure.kind() == Code::StaleFile => {
                view.partition_of_name(place.inode, &place.name)
            }
            Err(failure) => return Err(failure),
        };
        if stripe == home { Ok(None) } else { self.resolve(view, stripe).await }
    }

    /// Plans and commits until an attempt succeeds. `place` is the operation's first.
    pub async fn run(
        &self,
        place: &Place,
        plan: impl AsyncFn() -> Result<Planned, Failure>,
    ) -> Result<Committed, Failure> {
        let view = &place.view;
        view.retry(async || {
            let mut plan = match plan().await? {
                Planned::Steps(plan) => plan,
                Planned::Done(done) => return Ok(Some(done)),
            };
            let first = plan.first.filter(|_| place.is_anchored);
            let decider = first.map_or_else(|| self.partition(view), Ok)?;
            let affected = plan.take_recalls(view.tree.id);
            let commit = async {
                view.commit(self.attempt(view)?, self.request.acknowledged, decider, plan).await
            };
            Box::pin(view.trees.ctx.hold(affected, commit)).await
        })
        .await
    }
}

impl View {
    fn attempt(&self, session: u64, sequence: u64) -> Attempt {
        let (shared, attempts) = (&self.trees.ctx.shared, &self.trees.attempts);
        let number = attempts.replace(attempts.get() + 1);
        Attempt { session, sequence, epoch: shared.map().epoch, number, tick: shared.tick().0 }
    }

    /// Repeats `attempt` until it has a result, with growing random pauses.
    pub async fn retry<T>(
        &self,
        attempt: impl AsyncFn() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let rt = &self.trees.ctx.rt;
        let mut backoff = Backoff::new(Duration::from_micros(500), PAUSE_MAX);
        let deadline = rt.now() + CONFLICT_TIME;
        loop {
            if let Some(result) = attempt().await? {
                return Ok(result);
            }
            if rt.now() >= deadline {
                return Err(busy("other operations keep changing the same names"));
            }
            rt.sleep(backoff.pause().mul_f64(f64::from(rt.random_u64().to_le_bytes()[0]) / 255.0))
                .await;
        }
    }

    /// Makes one attempt of a server's own change. Returns false if a condition did not hold.
    pub async fn commit_own(&self, plan: Plan) -> Result<bool, Failure> {
        let Some(decider) = plan.first else { return Ok(true) };
        let attempt = self.attempt(self.trees.ctx.rt.random_u64(), 0);
        Ok(self.commit(attempt, 0, decider, plan).await?.is_some())
    }

    /// Like [`Self::commit_own`], for a change that is frequent. The future must run to its end.
    pub(super) async fn commit_in_series(&self, plan: Plan) -> Result<bool, Failure> {
        let Some(decider) = plan.first else { return Ok(true) };
        let series = &self.trees.series;
        let session = *series.session.get_or_init(|| self.trees.ctx.rt.random_u64());
        series.last.update(|last| last + 1);
        let sequence = series.last.get();
        series.in_flight.borrow_mut().insert(sequence);
        let acknowledged = series.in_flight.borrow().first().map_or(0, |oldest| oldest - 1);
        let result =
            self.commit(self.attempt(session, sequence), acknowledged, decider, plan).await;
        series.in_flight.borrow_mut().remove(&sequence);
        Ok(result?.is_some())
    }

    /// Returns `None` if the attempt has no effect. After an error, it may still commit.
    async fn commit(
        &self,
        attempt: Attempt,
        acknowledged: u64,
        decider: PartitionId,
        Plan { mut steps, result, opening, .. }: Plan,
    ) -> Result<Option<Committed>, Failure> {
        let common = Transaction {
            attempt,
            acknowledged,
            tree: self.tree.id,
            now_ns: self.trees.ctx.rt.wall().0,
            decider: decider.0,
            result,
            split_entries: self.trees.split_entries,
            ..Transaction::default()
        };
        let created = steps.values().flatten().find_map(|step| match &step.action {
            Some(Action::Create(inode)) => Some((**inode).clone()),
            _ => None,
        });
        let own = steps.remove(&decider).unwrap_or_default();
        let participants: Vec<u32> = steps.keys().map(|partition| partition.0).collect();
        let absent_until = self.trees.absent_until.borrow().get(&self.tree.id).copied();
        let has_absent_holder = absent_until.is_some_and(|until| self.trees.ctx.rt.now() < until);
        let send = |to, transaction, opening| {
            let transact = Transact { transaction, opening, has_absent_holder };
            self.call(to, Call::Transact(Box::new(transact)))
        };
        let prepare = |(to, steps)| send(to, Transaction { steps, ..common.clone() }, None);
        let mut outcome = Ok(NameOutcome::of(Verdict::Prepared));
        for reply in join_all(steps.into_iter().map(prepare)).await {
            if outcome.as_ref().is_ok_and(|all| all.verdict() == Verdict::Prepared) {
                outcome = reply.map(|reply| reply.outcome);
            }
        }
        let mut opened = None;
        if outcome.as_ref().is_ok_and(|all| all.verdict() == Verdict::Prepared) {
            let participants = participants.clone();
            let decision = Transaction { steps: own, participants, ..common.clone() };
            let opening = opening.filter(|opening| self.home(opening.inode) == decider);
            let reply = send(decider, decision, opening).await?;
            (outcome, opened) = (Ok(reply.outcome), reply.opened);
        }
        if !outcome.as_ref().is_ok_and(|outcome| outcome.verdict() == Verdict::Committed) {
            let abort =
                |to| self.call(PartitionId(to), Call::Finish(Finish { attempt, commits: false }));
            // A participant that misses this asks the decider.
            let aborted = join_all(participants.into_iter().map(abort));
            let _ = self.trees.ctx.rt.timeout(CONFLICT_TIME, aborted).await;
        }
        let outcome = outcome?;
        if outcome.verdict() == Verdict::Acknowledged {
            return Err(bb_files::context::was_acknowledged());
        }
        let is_earlier = outcome.verdict() == Verdict::Superseded;
        let (result, created) = (outcome.result, created.filter(|_| !is_earlier));
        let committed = Committed { result, now_ns: common.now_ns, opened, created, is_earlier };
        Ok(outcome.is_done().then_some(committed))
    }
}
