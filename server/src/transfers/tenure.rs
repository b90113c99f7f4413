//! The state that a primary keeps for the queues of one partition, and its background work.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_context::event_queue::unix_ms;
use bb_mutants::Mutant;
use bb_partition::replication::engine::not_primary;
use bb_partition::transfers::{Queue, Step, TransferMutation, check_mover};
use bb_partition::{Mutation, Partition};
use bb_proto::transfer::{MOVERS_MAX, Mover};
use bb_proto::{Code, Failure, ServiceClass};
use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{Instant, Rt};
use futures_util::future::join_all;

use super::movers::LEASE;
use super::scheduler::{Now, Scheduler};

/// The delay with which an expiry is noticed.
const TICK: Duration = Duration::from_millis(500);
/// Retention is a matter of days, and its check visits every transfer. The first check waits too,
/// because the clock of a server that has just booted may be wrong.
const TICKS_PER_SWEEP: u64 = 120;
/// The movers of all users of a partition. They take about 20 MB.
const PARTITION_MOVERS_MAX: usize = 32_768;

/// One node's time as the primary of a partition.
pub(super) struct Tenure {
    pub rt: Rt,
    partition: Rc<Partition>,
    number: Option<u64>,
    /// See [`TransferMutation::bytes_max`].
    bytes_max: u64,
    users: RefCell<BTreeMap<u32, Rc<UserState>>>,
}

struct UserState {
    scheduler: RefCell<Scheduler>,
    changed: Notify,
    /// Held while the pieces of a large mutation are logged.
    pieces: Semaphore,
}

impl UserState {
    fn new(knows_movers_at: Instant) -> Rc<Self> {
        let scheduler = RefCell::new(Scheduler::new(knows_movers_at));
        Rc::new(Self { scheduler, changed: Notify::new(), pieces: Semaphore::new(1) })
    }
}

/// The queue of one user on its primary.
pub(super) struct User<'a> {
    pub tenure: &'a Tenure,
    uid: u32,
    state: Rc<UserState>,
}

impl Tenure {
    /// Gives the claims a fresh lease, and starts the background work. That keeps the result alive
    /// until the tenure ends.
    pub fn begin(rt: &Rt, partition: &Rc<Partition>, bytes_max: u64) -> Rc<Self> {
        let lease = if Mutant::ExpireClaimsAtTakeOver.is_active() { Duration::ZERO } else { LEASE };
        let state = partition.state();
        let active = state.transfers.iter().filter(|(_, queue)| queue.unfinished() > 0);
        let users = active.map(|(uid, _)| (uid, UserState::new(rt.now() + lease)));
        let this = Rc::new(Self {
            rt: rt.clone(),
            partition: partition.clone(),
            number: partition.tenure(),
            bytes_max,
            users: RefCell::new(users.collect()),
        });
        rt.spawn(this.clone().run());
        this
    }

    pub fn is_current(&self) -> bool {
        self.number.is_some() && self.partition.tenure() == self.number
    }

    pub fn user(&self, uid: u32) -> User<'_> {
        let mut users = self.users.borrow_mut();
        let state = users.entry(uid).or_insert_with(|| UserState::new(self.rt.now()));
        User { tenure: self, uid, state: state.clone() }
    }

    async fn run(self: Rc<Self>) {
        for tick in 1_u64.. {
            self.rt.sleep(TICK).await;
            if !self.is_current() {
                return;
            }
            let mut uids: Vec<u32> = self.users.borrow().keys().copied().collect();
            let sweeps = tick % TICKS_PER_SWEEP == 0;
            if sweeps {
                uids.extend(self.partition.state().transfers.iter().map(|(uid, _)| uid));
            }
            for uid in uids {
                if let Err(failure) = self.user(uid).tend(sweeps).await {
                    tracing::debug!(uid, %failure, "cannot update a transfer queue; will retry");
                }
            }
            let state = self.partition.state();
            self.users.borrow_mut().retain(|uid, user| {
                Rc::strong_count(user) > 1
                    || user.scheduler.borrow().movers.len() > 0
                    || state.transfers.get(*uid).is_some_and(|queue| queue.unfinished() > 0)
            });
        }
    }
}

impl User<'_> {
    /// Calls `decide` with the committed queue.
    pub fn with<T>(&self, decide: impl FnOnce(&mut Scheduler, &Queue, Now) -> T) -> T {
        let (rt, state) = (&self.tenure.rt, self.tenure.partition.state());
        let now = Now { instant: rt.now(), unix_ms: unix_ms(rt) };
        let empty = Queue::default();
        let queue = state.transfers.get(self.uid).unwrap_or(&empty);
        decide(&mut self.state.scheduler.borrow_mut(), queue, now)
    }

    /// Logs and applies a step, unless it would be refused or change nothing.
    pub async fn log(&self, step: Step) -> Result<(), Failure> {
        let Tenure { rt, partition, number, bytes_max, .. } = self.tenure;
        let (uid, now_ms) = (self.uid, unix_ms(rt));
        let mutation = TransferMutation { uid, now_ms, bytes_max: *bytes_max, step: Some(step) };
        if !partition.state().transfers.check(&mutation)? {
            return Ok(());
        }
        let records = mutation.into_records();
        let _turn = match records.len() {
            1 => None,
            _ => Some(self.state.pieces.acquire(1).await),
        };
        for record in records {
            let mutation = Mutation::Transfer(record);
            partition.submit_within(*number, ServiceClass::Client, mutation).await?.transfer()?;
        }
        self.state.changed.notify_all();
        Ok(())
    }

    /// Waits for a change of the queue, for `deadline`, or for the next tick, at which a part may
    /// have waited long enough.
    pub async fn wait(&self, deadline: Instant) -> Result<(), Failure> {
        let Tenure { rt, partition, .. } = self.tenure;
        let _ = rt.timeout(deadline.since(rt.now()).min(TICK), self.state.changed.notified()).await;
        let serves = self.tenure.is_current() && partition.serves();
        if serves { Ok(()) } else { Err(not_primary(partition.id())) }
    }

    /// Registers a mover, or renews its registration.
    pub fn register(&self, mover: &Mover) -> Result<(), Failure> {
        check_mover(mover)?;
        let count = |user: &Rc<UserState>| user.scheduler.borrow().movers.len();
        let in_partition = || self.tenure.users.borrow().values().map(count).sum::<usize>();
        // The holder of a claim always gets back in after a failover.
        let is_known = self.with(|scheduler, queue, _| {
            scheduler.movers.contains(mover.id) || queue.claim_of(mover.id).is_some()
        });
        if !is_known && count(&self.state) >= MOVERS_MAX {
            return Err(Failure::errno(
                libc::EDQUOT,
                format!("a user may have {MOVERS_MAX} movers"),
            ));
        }
        if !is_known && in_partition() >= PARTITION_MOVERS_MAX {
            return Err(Failure::errno(libc::EDQUOT, "the server has too many movers"));
        }
        self.with(|scheduler, _, now| {
            // The mover must not be told that it has a claim which is about to end.
            if scheduler.expiring.contains(&mover.id) {
                return Err(Failure::new(Code::Busy, "the mover's claim is expiring"));
            }
            scheduler.movers.renew(mover, now.instant);
            Ok(())
        })
    }

    /// Ends the failed and cancelled transfers that wait only for movers which do not exist.
    pub async fn skip_orphans(&self) -> Result<(), Failure> {
        loop {
            let orphans = self.with(|scheduler, queue, now| scheduler.orphans(queue, now));
            if orphans.is_empty() {
                return Ok(());
            }
            self.log_all(orphans.into_iter().map(Step::Skip)).await?;
        }
    }

    async fn log_all(&self, steps: impl Iterator<Item = Step>) -> Result<(), Failure> {
        join_all(steps.map(|step| self.log(step))).await.into_iter().collect()
    }

    async fn tend(&self, sweeps: bool) -> Result<(), Failure> {
        let ends = self.with(|scheduler, queue, now| {
            let ends = scheduler.expire(queue, now);
            scheduler.expiring = ends.iter().map(|end| end.mover).collect();
            ends
        });
        let logged = self.log_all(ends.into_iter().map(|end| Step::Finish(end.into()))).await;
        self.with(|scheduler, _, _| scheduler.expiring.clear());
        logged?;
        if sweeps && self.with(|_, queue, now| queue.needs_sweep(now.unix_ms)) {
            self.log(Step::Sweep(())).await?;
        }
        self.skip_orphans().await
    }
}
