//! A single-threaded executor with timers, on top of a [`Driver`].
//!
//! A *domain* is a group of tasks that are killed together. In the simulator it represents one
//! process of one node. Killing a domain drops each of its tasks at its current await point.
//!
//! An *iteration* of the event loop reads the clock, fires due timers, runs ready tasks and polls
//! the driver.

mod freeze;
mod shared;
mod sources;
mod timers;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::driver::{Driver, PollSource, Unpark};
use crate::time::{Instant, WallTime};
use shared::LeaderSleep;
use sources::Sources;
use timers::{Timer, Timers};

pub use freeze::FrozenTasks;
pub use shared::Step;
pub use sources::SourceId;

/// Identifies a group of tasks that are killed together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DomainId(pub u32);

/// The order in which ready tasks run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// In the order in which they were woken.
    Fifo,
    /// In an order drawn from the executor's seed, so that any interleaving at await points can
    /// occur.
    Random,
}

/// Maximum number of tasks run between two polls of the driver. Large enough to batch an
/// iteration's submissions into one system call, and small enough to reap completions promptly.
const TASKS_PER_ITERATION: usize = 64;

/// How many times a dropping executor checks for tasks that destructors have spawned.
const DROP_ROUNDS_MAX: usize = 16;

/// Maximum number of rounds that [`Rt::until_idle`] waits if the executor never becomes idle.
const IDLE_WAIT_ROUNDS_MAX: u32 = 4;

type BoxFuture = Pin<Box<dyn Future<Output = ()>>>;

struct TaskSlot {
    generation: u32,
    domain: DomainId,
    /// The future and its waker. Taken out of the slot while the task is being polled.
    future: Option<(BoxFuture, Waker)>,
    /// The waker of the current or previous task. The next task reuses it if no other reference
    /// remains.
    task: Arc<TaskWaker>,
    is_taken: bool,
}

struct TaskWaker {
    key: TaskKey,
    queued: AtomicBool,
    queue: Arc<ReadyQueue>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TaskKey {
    index: u32,
    generation: u32,
}

struct ReadyQueue {
    ready: Mutex<VecDeque<TaskKey>>,
    /// Whether `ready` is non-empty. It is written under the lock and read without it, because most
    /// checks find the queue empty. A pusher sets this and then reads `parked`. The executor sets
    /// `parked` and then reads this. At least one of them sees the other's write.
    is_filled: AtomicBool,
    parked: AtomicBool,
    unpark: Arc<dyn Unpark>,
}

impl ReadyQueue {
    fn push(&self, key: TaskKey) {
        let mut ready = self.ready.lock().unwrap_or_else(PoisonError::into_inner);
        if ready.is_empty() {
            self.is_filled.store(true, Ordering::SeqCst);
        }
        ready.push_back(key);
        drop(ready);
        if self.parked.load(Ordering::SeqCst) {
            self.unpark.unpark();
        }
    }

    fn is_empty(&self) -> bool {
        !self.is_filled.load(Ordering::SeqCst)
    }

    /// Lets `take` remove a task, if the queue is not empty. Only the thread that runs tasks may
    /// call this.
    fn take(
        &self,
        take: impl FnOnce(&mut VecDeque<TaskKey>) -> Option<TaskKey>,
    ) -> Option<TaskKey> {
        if self.is_empty() {
            return None;
        }
        let mut ready = self.ready.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = take(&mut ready);
        if ready.is_empty() {
            self.is_filled.store(false, Ordering::Relaxed);
        }
        taken
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::SeqCst) {
            self.queue.push(self.key);
        }
    }
}

struct Inner {
    driver: Rc<dyn Driver>,
    /// The time at the start of the current iteration.
    cached_now: Cell<Instant>,
    queue: Arc<ReadyQueue>,
    /// Ready tasks moved out of the cross-thread queue in bulk, so that one lock covers many.
    batch: RefCell<VecDeque<TaskKey>>,
    order: Order,
    slots: RefCell<Vec<TaskSlot>>,
    free: RefCell<Vec<u32>>,
    timers: RefCell<Timers>,
    sources: Sources,
    /// Tasks waiting in [`Rt::until_idle`].
    idle_waiters: RefCell<Vec<Waker>>,
    /// Rounds of ready tasks run since the first of those tasks began to wait.
    idle_wait_rounds: Cell<u32>,
    /// Set by [`Rt::yield_to_io`].
    ends_iteration: Cell<bool>,
    rng: RefCell<fastrand::Rng>,
    trace: Cell<u64>,
    polls: Cell<u64>,
    next_domain: Cell<u32>,
    /// Set while the leader thread sleeps, with its deadline. Other threads may then call
    /// [`Executor::assist`].
    leader_sleep: Cell<Option<LeaderSleep>>,
}

/// Owns the tasks and runs them.
pub struct Executor {
    inner: Rc<Inner>,
}

/// The runtime handle, which provides time, randomness and task spawning. Cheap to clone. Each
/// handle belongs to one domain.
#[derive(Clone)]
pub struct Rt {
    inner: Rc<Inner>,
    domain: DomainId,
    /// Drift of this handle's clock against the driver's. Non-zero only in simulation.
    drift_ppm: i32,
}

impl Executor {
    /// Creates an executor on `driver`, with its RNG seeded from `seed`.
    pub fn new(driver: Rc<dyn Driver>, order: Order, seed: u64) -> Self {
        let unpark = driver.unparker();
        Self {
            inner: Rc::new(Inner {
                cached_now: Cell::new(driver.now()),
                driver,
                queue: Arc::new(ReadyQueue {
                    ready: Mutex::new(VecDeque::new()),
                    is_filled: AtomicBool::new(false),
                    parked: AtomicBool::new(false),
                    unpark,
                }),
                batch: RefCell::new(VecDeque::new()),
                order,
                slots: RefCell::new(Vec::new()),
                free: RefCell::new(Vec::new()),
                timers: RefCell::default(),
                sources: Sources::default(),
                idle_waiters: RefCell::default(),
                idle_wait_rounds: Cell::new(0),
                ends_iteration: Cell::new(false),
                rng: RefCell::new(fastrand::Rng::with_seed(seed)),
                trace: Cell::new(seed),
                polls: Cell::new(0),
                next_domain: Cell::new(1),
                leader_sleep: Cell::new(None),
            }),
        }
    }

    /// Creates the simulator's executor: virtual time and random task order.
    pub fn simulated(seed: u64) -> Self {
        Self::new(crate::VirtualTime::new(), Order::Random, seed)
    }

    /// A handle in the root domain.
    pub fn rt(&self) -> Rt {
        Rt { inner: self.inner.clone(), domain: DomainId(0), drift_ppm: 0 }
    }

    /// A handle in a new domain.
    pub fn new_domain(&self) -> Rt {
        self.rt().new_domain()
    }

    /// Drops every task of `domain` at its current await point, like killing a process. Must not be
    /// called from a task of that domain.
    pub fn kill(&self, domain: DomainId) {
        self.rt().kill(domain);
    }

    /// Runs until `future` completes.
    ///
    /// # Panics
    /// On virtual time, if all tasks are waiting and no timer is left. That is a deadlock in the
    /// code under test.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        let mut future = std::pin::pin!(future);
        let main =
            Arc::new(MainWaker { woken: AtomicBool::new(true), queue: self.inner.queue.clone() });
        let waker = Waker::from(main.clone());
        let mut cx = Context::from_waker(&waker);
        loop {
            self.inner.update_cached_now();
            if main.woken.swap(false, Ordering::SeqCst)
                && let Poll::Ready(output) = future.as_mut().poll(&mut cx)
            {
                return output;
            }
            self.run_iteration(&main.woken);
        }
    }

    /// Runs one iteration: fires due timers, runs ready tasks, submits the I/O that they queued,
    /// and parks if no new work has appeared.
    fn run_iteration(&self, main_woken: &AtomicBool) {
        let inner = &self.inner;
        inner.fire_timers();
        inner.run_ready();
        // After the tasks, so that the commands they queued are submitted before any sleep.
        let busy = inner.sources.poll();
        inner.driver.poll();
        if busy || inner.has_ready() || main_woken.load(Ordering::SeqCst) {
            return;
        }
        if inner.sources.wants_busy_poll(inner.cached_now.get()) && inner.driver.relax() {
            return;
        }
        let deadline = inner.deadline();
        inner.queue.parked.store(true, Ordering::SeqCst);
        // Check again, or a wake-up between the check above and setting `parked` would be lost.
        if !inner.has_ready() && !main_woken.load(Ordering::SeqCst) {
            inner.driver.park(deadline);
        }
        inner.queue.parked.store(false, Ordering::SeqCst);
        if deadline.is_none() && inner.order == Order::Random {
            assert!(
                inner.has_ready() || main_woken.load(Ordering::SeqCst),
                "deadlock: every task waits and no timer is left"
            );
        }
    }

    /// A hash of which task ran when. Two runs with the same seed must give the same hash. In FIFO
    /// order it covers only the values passed to [`Rt::trace`].
    pub fn trace_hash(&self) -> u64 {
        self.inner.trace.get()
    }

    /// Total number of task polls.
    pub fn polls(&self) -> u64 {
        self.inner.polls.get()
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // Tasks hold handles to the executor, so break the cycle. Repeat for tasks that destructors
        // spawn.
        for _ in 0..DROP_ROUNDS_MAX {
            let slots = std::mem::take(&mut *self.inner.slots.borrow_mut());
            self.inner.free.borrow_mut().clear();
            if slots.is_empty() {
                break;
            }
            drop(slots);
        }
        self.inner.timers.borrow_mut().clear();
        self.inner.sources.clear();
    }
}

struct MainWaker {
    woken: AtomicBool,
    queue: Arc<ReadyQueue>,
}

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        if self.queue.parked.load(Ordering::SeqCst) {
            self.queue.unpark.unpark();
        }
    }
}

impl Inner {
    /// Runs a bounded number of ready tasks. Returns true if there were any.
    #[inline]
    fn run_ready(&self) -> bool {
        self.has_ready() && self.run_tasks()
    }

    fn run_tasks(&self) -> bool {
        for ran in 0..TASKS_PER_ITERATION {
            match self.next_ready() {
                Some(key) => self.poll_task(key),
                None if self.idle_waiters.borrow().is_empty() => return ran > 0,
                None if self.wake_idle_waiters(!self.driver.has_completions()) => {}
                None => return ran > 0,
            }
            if self.ends_iteration.take() {
                break;
            }
        }
        self.wake_idle_waiters(false);
        true
    }

    /// Wakes the tasks in [`Rt::until_idle`] if the executor is idle or they have waited too long.
    /// Returns true if it woke any.
    fn wake_idle_waiters(&self, is_idle: bool) -> bool {
        if self.idle_waiters.borrow().is_empty() {
            return false;
        }
        let rounds = self.idle_wait_rounds.get() + 1;
        if !is_idle && rounds < IDLE_WAIT_ROUNDS_MAX {
            self.idle_wait_rounds.set(rounds);
            return false;
        }
        self.idle_wait_rounds.set(0);
        self.idle_waiters.borrow_mut().drain(..).for_each(Waker::wake);
        true
    }

    /// The time of the next timer or source poll.
    fn deadline(&self) -> Option<Instant> {
        self.sources.next_poll(&*self.driver).into_iter().chain(self.next_timer()).min()
    }

    fn next_timer(&self) -> Option<Instant> {
        self.timers.borrow_mut().next()
    }

    fn next_ready(&self) -> Option<TaskKey> {
        let mut batch = self.batch.borrow_mut();
        if self.order == Order::Fifo && !batch.is_empty() {
            return batch.pop_front();
        }
        self.queue.take(|ready| match self.order {
            Order::Fifo => {
                std::mem::swap(&mut *batch, ready);
                batch.pop_front()
            }
            Order::Random => {
                let at = self.rng.borrow_mut().usize(..ready.len());
                ready.swap_remove_back(at)
            }
        })
    }

    /// Whether a task is ready, or is only waiting for the executor to become idle.
    fn has_ready(&self) -> bool {
        !self.batch.borrow().is_empty()
            || !self.queue.is_empty()
            || !self.idle_waiters.borrow().is_empty()
    }

    fn update_cached_now(&self) {
        self.cached_now.set(self.driver.now());
    }

    fn fire_timers(&self) {
        let now = self.cached_now.get();
        loop {
            let due = self.timers.borrow_mut().take_due(now);
            match due {
                Some(waker) => waker.wake(),
                None => return,
            }
        }
    }

    fn poll_task(&self, key: TaskKey) {
        let taken = {
            let mut slots = self.slots.borrow_mut();
            let slot = slots.get_mut(key.index as usize);
            let slot = slot.filter(|slot| slot.generation == key.generation);
            slot.and_then(|slot| {
                let taken = slot.future.take()?;
                // Cleared before the poll: a wake-up during it must queue the task again.
                slot.task.queued.store(false, Ordering::SeqCst);
                Some(taken)
            })
        };
        let Some((mut future, waker)) = taken else { return };
        self.polls.set(self.polls.get() + 1);
        if self.order == Order::Random {
            // Only simulations compare traces. Elsewhere, reading the clock would be wasted work.
            self.mix(self.driver.now().as_nanos() ^ (u64::from(key.index) << 40));
        }
        let done = future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        let killed = {
            let mut slots = self.slots.borrow_mut();
            let slot = &mut slots[key.index as usize];
            let killed = slot.generation != key.generation;
            if !killed && !done {
                slot.future = Some((future, waker));
                return;
            }
            killed
        };
        // Dropped outside the borrow: destructors may spawn or wake.
        drop(future);
        if !killed {
            self.release(key.index);
        }
    }

    fn release(&self, index: u32) {
        let mut slots = self.slots.borrow_mut();
        let slot = &mut slots[index as usize];
        slot.generation = slot.generation.wrapping_add(1);
        slot.is_taken = false;
        self.free.borrow_mut().push(index);
    }

    fn mix(&self, value: u64) {
        let mixed = (self.trace.get() ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.trace.set(mixed ^ (mixed >> 29));
    }
}

/// Yields once. `again` arranges for the task to be woken.
pub(crate) async fn yield_once(again: impl Fn(&Waker)) {
    let mut is_back = false;
    std::future::poll_fn(|cx| {
        if is_back {
            return Poll::Ready(());
        }
        is_back = true;
        again(cx.waker());
        Poll::Pending
    })
    .await;
}

/// Constructs a future directly on the heap. `Box::pin` builds it on the stack and then copies its
/// whole state, which can be kilobytes.
pub fn boxed<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}

impl Rt {
    /// The current monotonic time.
    pub fn now(&self) -> Instant {
        self.local_time(self.inner.driver.now())
    }

    /// The time at the start of the executor's current iteration, which saves a clock read. Use it
    /// for timeouts and statistics, never for a lease.
    pub fn cached_now(&self) -> Instant {
        self.local_time(self.inner.cached_now.get())
    }

    /// The current wall-clock time.
    pub fn wall(&self) -> WallTime {
        self.inner.driver.wall()
    }

    /// A random number from the executor's seeded generator.
    pub fn random_u64(&self) -> u64 {
        self.inner.rng.borrow_mut().u64(..)
    }

    /// A random number below `bound`, which must not be 0.
    pub fn random_below(&self, bound: u64) -> u64 {
        self.inner.rng.borrow_mut().u64(..bound)
    }

    /// The domain in which this handle spawns.
    pub fn domain(&self) -> DomainId {
        self.domain
    }

    /// A handle in a new domain of the same executor.
    pub fn new_domain(&self) -> Rt {
        let id = self.inner.next_domain.get();
        self.inner.next_domain.set(id + 1);
        Rt { inner: self.inner.clone(), domain: DomainId(id), drift_ppm: self.drift_ppm }
    }

    /// A handle in a new domain whose clock runs `drift_ppm` faster (slower if negative), to
    /// simulate another machine. Domains created from it inherit the drift. Its instants must not
    /// be compared with those of other handles.
    pub fn new_domain_with_drift(&self, drift_ppm: i32) -> Rt {
        assert!(drift_ppm.unsigned_abs() < 1_000_000, "clock drift must be less than 100%");
        Rt { drift_ppm, ..self.new_domain() }
    }

    /// Converts the driver's time `at` to this handle's clock.
    fn local_time(&self, at: Instant) -> Instant {
        if self.drift_ppm == 0 {
            return at;
        }
        scaled(at, u128::from(self.rate()), u128::from(PPM), 0)
    }

    /// Converts this handle's time `at` to the driver's clock.
    fn driver_time(&self, at: Instant) -> Instant {
        if self.drift_ppm == 0 {
            return at;
        }
        // Round up, so that a woken task finds its deadline reached.
        let rate = u128::from(self.rate());
        scaled(at, u128::from(PPM), rate, rate - 1)
    }

    fn rate(&self) -> u32 {
        PPM.saturating_add_signed(self.drift_ppm)
    }

    /// Mixes `value` into the trace hash, so that the hash reflects a decision.
    pub fn trace(&self, value: u64) {
        self.inner.mix(value);
    }

    /// Drops every task of `domain` at its current await point. A task cannot kill its own domain.
    pub fn kill(&self, domain: DomainId) {
        let doomed: Vec<(u32, Option<(BoxFuture, Waker)>)> = {
            let mut slots = self.inner.slots.borrow_mut();
            slots
                .iter_mut()
                .enumerate()
                .filter(|(_, slot)| slot.domain == domain && slot.is_taken)
                .map(|(index, slot)| (u32::try_from(index).unwrap_or(u32::MAX), slot.future.take()))
                .collect()
        };
        // Free all slots before any destructor runs, because a destructor may abort another of
        // these tasks.
        let futures: Vec<_> = doomed
            .into_iter()
            .map(|(index, future)| {
                self.inner.release(index);
                future
            })
            .collect();
        drop(futures);
    }

    /// Starts a task in this handle's domain. Dropping the [`JoinHandle`] detaches the task.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let state = Rc::new(RefCell::new(JoinState { result: None, waker: None, finished: false }));
        let task = Joined { future: Some(future), guard: Some(JoinGuard(state.clone())) };
        let key = self.inner.insert(self.domain, Box::pin(task));
        JoinHandle { state, inner: self.inner.clone(), key }
    }

    /// Like [`Rt::spawn`], but without the cost of a [`JoinHandle`].
    pub fn spawn_detached<F>(&self, make: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        self.spawn_boxed(boxed(make));
    }

    /// Like [`Rt::spawn_detached`], for a future that is already boxed.
    pub fn spawn_boxed(&self, future: Pin<Box<dyn Future<Output = ()>>>) {
        self.inner.insert(self.domain, future);
    }

    /// Waits for `duration`.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(self.now() + duration)
    }

    /// Waits until `at`.
    pub fn sleep_until(&self, at: Instant) -> Sleep {
        Sleep { inner: self.inner.clone(), at: self.driver_time(at), timer: None }
    }

    /// Runs `future` for at most `duration`, measured from the first poll. On timeout the future is
    /// dropped.
    ///
    /// # Errors
    /// [`Elapsed`] if the timeout expires first.
    pub fn timeout<F: Future>(&self, duration: Duration, future: F) -> Timeout<'_, F> {
        Timeout { rt: self, duration, sleep: None, future: Some(future) }
    }

    /// Lets every other ready task run first.
    pub async fn yield_now(&self) {
        yield_once(Waker::wake_by_ref).await;
    }

    /// Like [`Rt::yield_now`], and also lets timers fire and I/O proceed. Long computations call it
    /// between their steps, of which one iteration would otherwise run 64.
    pub async fn yield_to_io(&self) {
        // In the simulator, no time passes while a task is ready.
        self.inner.ends_iteration.set(self.inner.order == Order::Fifo);
        self.yield_now().await;
    }

    /// Yields until all ready tasks have run, including those woken by completions meanwhile. A
    /// task that batches the output of others uses this to collect a full batch. It waits for no
    /// timer. Under continuous load it returns after a few rounds.
    pub async fn until_idle(&self) {
        yield_once(|waker| self.inner.idle_waiters.borrow_mut().push(waker.clone())).await;
    }

    /// Adds a source that the executor polls in every iteration, until [`Rt::remove_source`].
    pub fn add_source(&self, source: Box<dyn PollSource>) -> SourceId {
        self.inner.sources.add(source)
    }

    /// Drops a source. May be called while the source is being polled, and more than once.
    pub fn remove_source(&self, id: SourceId) {
        self.inner.sources.remove(id);
    }
}

/// The rate of a clock without drift, in parts per million.
const PPM: u32 = 1_000_000;

fn scaled(at: Instant, times: u128, over: u128, round: u128) -> Instant {
    let nanos = (u128::from(at.as_nanos()) * times + round) / over;
    Instant::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

impl Inner {
    fn insert(self: &Rc<Self>, domain: DomainId, future: BoxFuture) -> TaskKey {
        let mut slots = self.slots.borrow_mut();
        let new = |key| {
            Arc::new(TaskWaker { key, queued: AtomicBool::new(true), queue: self.queue.clone() })
        };
        let index = match self.free.borrow_mut().pop() {
            Some(index) => index,
            None => {
                let index = u32::try_from(slots.len()).expect("fewer than 2^32 tasks");
                let task = new(TaskKey { index, generation: 0 });
                slots.push(TaskSlot { generation: 0, domain, future: None, task, is_taken: false });
                index
            }
        };
        let slot = &mut slots[index as usize];
        let key = TaskKey { index, generation: slot.generation };
        match Arc::get_mut(&mut slot.task) {
            Some(task) => {
                task.key = key;
                *task.queued.get_mut() = true;
            }
            // A waker of the slot's previous task is still alive.
            None => slot.task = new(key),
        }
        slot.domain = domain;
        slot.is_taken = true;
        slot.future = Some((future, Waker::from(slot.task.clone())));
        drop(slots);
        self.queue.push(key);
        key
    }
}

/// The timeout of [`Rt::timeout`] has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// The task was aborted, or its domain was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the task was aborted")]
pub struct Aborted;

struct JoinState<T> {
    result: Option<T>,
    waker: Option<Waker>,
    finished: bool,
}

struct JoinGuard<T>(Rc<RefCell<JoinState<T>>>);

impl<T> Drop for JoinGuard<T> {
    fn drop(&mut self) {
        let waker = {
            let mut state = self.0.borrow_mut();
            state.finished = true;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Wraps a future to deliver its result to a [`JoinHandle`]. An `async` block would store the
/// future twice: once as a capture and once at the await.
struct Joined<F: Future> {
    /// `None` once complete. Declared first, so that it is dropped before the joiner is woken.
    future: Option<F>,
    guard: Option<JoinGuard<F::Output>>,
}

impl<F: Future> Future for Joined<F> {
    type Output = ();
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // SAFETY: `future` is never moved. It is polled and dropped in place.
        let (mut future, guard) = unsafe {
            let this = self.get_unchecked_mut();
            (Pin::new_unchecked(&mut this.future), &mut this.guard)
        };
        let running = future.as_mut().as_pin_mut().expect("not polled after completion");
        let Poll::Ready(output) = running.poll(cx) else { return Poll::Pending };
        future.set(None);
        if let Some(guard) = guard.take() {
            guard.0.borrow_mut().result = Some(output);
        }
        Poll::Ready(())
    }
}

/// A future with a timeout: see [`Rt::timeout`].
#[must_use = "futures do nothing unless polled"]
pub struct Timeout<'a, F> {
    rt: &'a Rt,
    duration: Duration,
    /// Created only if the future is not ready at its first poll.
    sleep: Option<Sleep>,
    future: Option<F>,
}

impl<F: Future> Future for Timeout<'_, F> {
    type Output = Result<F::Output, Elapsed>;
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // SAFETY: `future` is never moved. It is polled and dropped in place. The other fields are
        // not structurally pinned.
        let (mut future, rt, duration, sleep) = unsafe {
            let this = self.get_unchecked_mut();
            (Pin::new_unchecked(&mut this.future), this.rt, this.duration, &mut this.sleep)
        };
        let running = future.as_mut().as_pin_mut().expect("not polled after completion");
        let result = match running.poll(cx) {
            Poll::Ready(output) => Ok(output),
            Poll::Pending => {
                let limit = || rt.sleep_until(rt.cached_now() + duration);
                let sleep = sleep.get_or_insert_with(limit);
                match Pin::new(sleep).poll(cx) {
                    Poll::Ready(()) => Err(Elapsed),
                    Poll::Pending => return Poll::Pending,
                }
            }
        };
        future.set(None);
        *sleep = None;
        Poll::Ready(result)
    }
}

/// Waits for a task's result. Dropping it detaches the task.
pub struct JoinHandle<T> {
    state: Rc<RefCell<JoinState<T>>>,
    inner: Rc<Inner>,
    key: TaskKey,
}

impl<T> JoinHandle<T> {
    /// Drops the task at its current await point. Must not be called from the task itself.
    pub fn abort(&self) {
        let future = {
            let mut slots = self.inner.slots.borrow_mut();
            match slots.get_mut(self.key.index as usize) {
                Some(slot) if slot.generation == self.key.generation => slot.future.take(),
                _ => return,
            }
        };
        self.inner.release(self.key.index);
        drop(future);
    }

    /// Whether the task has completed or been aborted.
    pub fn is_finished(&self) -> bool {
        self.state.borrow().finished
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Aborted>;
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.state.borrow_mut();
        if !state.finished {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(state.result.take().ok_or(Aborted))
    }
}

/// Waits for a point in time.
pub struct Sleep {
    inner: Rc<Inner>,
    /// The deadline on the driver's clock.
    at: Instant,
    timer: Option<Timer>,
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(timer) = self.timer
            && let Some(waker) = self.inner.timers.borrow_mut().waker(timer)
        {
            // The timer is still pending and is checked in every iteration, so skip the clock read.
            waker.clone_from(cx.waker());
            return Poll::Pending;
        }
        // A deadline that passed since the start of this iteration fires in the next one.
        if self.at <= self.inner.cached_now.get() {
            return Poll::Ready(());
        }
        let timer = self.inner.timers.borrow_mut().add(self.at, cx.waker().clone());
        self.timer = Some(timer);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer {
            let waker = self.inner.timers.borrow_mut().remove(timer);
            drop(waker);
        }
    }
}

impl fmt::Debug for Rt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rt").field("domain", &self.domain).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_trace(seed: u64) -> (u64, Vec<u32>) {
        let executor = Executor::simulated(seed);
        let order = Rc::new(RefCell::new(Vec::new()));
        let rt = executor.rt();
        executor.block_on(async {
            let tasks: Vec<_> = (0..8_u32)
                .map(|i| {
                    let (rt2, order) = (rt.clone(), order.clone());
                    rt.spawn(async move {
                        rt2.sleep(Duration::from_millis(u64::from(i % 3))).await;
                        order.borrow_mut().push(i);
                    })
                })
                .collect();
            for task in tasks {
                task.await.expect("not aborted");
            }
        });
        let order = order.borrow().clone();
        (executor.trace_hash(), order)
    }

    #[test]
    fn trace_depends_only_on_the_seed() {
        assert_eq!(run_trace(7), run_trace(7));
        assert_ne!(run_trace(7).1, run_trace(8).1);
    }

    #[test]
    fn fifo_order_runs_tasks_as_woken() {
        let executor = Executor::new(crate::VirtualTime::new(), Order::Fifo, 1);
        let rt = executor.rt();
        let order = Rc::new(RefCell::new(Vec::new()));
        for i in 0..100 {
            let (rt2, order) = (rt.clone(), order.clone());
            rt.spawn_detached(|| async move {
                order.borrow_mut().push(i);
                // Runs after all tasks that are ready now, whether batched or still queued.
                rt2.spawn_detached(|| async move { order.borrow_mut().push(100 + i) });
            });
        }
        executor.block_on(rt.sleep(Duration::from_millis(1)));
        assert_eq!(*order.borrow(), (0..200).collect::<Vec<_>>());
    }

    #[test]
    fn yield_to_io_ends_the_iteration() {
        let executor = Executor::new(crate::VirtualTime::new(), Order::Fifo, 1);
        let rt = executor.rt();
        executor.rt().spawn_detached(|| async move {
            loop {
                rt.yield_to_io().await;
            }
        });
        executor.run_iteration(&AtomicBool::new(false));
        assert_eq!(executor.polls(), 1);
    }

    #[test]
    fn virtual_time_passes_without_waiting() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(rt.sleep(Duration::from_secs(86_400)));
        assert_eq!(rt.now().as_nanos(), 86_400_000_000_000);
    }

    #[test]
    fn until_idle_waits_for_ready_tasks_and_takes_no_time() {
        for order in [Order::Fifo, Order::Random] {
            let executor = Executor::new(crate::VirtualTime::new(), order, 1);
            let rt = executor.rt();
            let steps = Rc::new(Cell::new(0));
            let chain = |length: u32| {
                let (rt, steps) = (rt.clone(), steps.clone());
                async move {
                    for _ in 0..length {
                        rt.yield_now().await;
                        steps.set(steps.get() + 1);
                    }
                }
            };
            let seen = executor.block_on(async {
                (1..=5).for_each(|length| rt.spawn_detached(|| chain(length)));
                rt.until_idle().await;
                steps.get()
            });
            assert_eq!((seen, rt.now()), (15, Instant::ZERO), "{order:?}");
        }
    }

    #[test]
    fn until_idle_returns_under_continuous_load() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let busy = rt.clone();
        rt.spawn_detached(|| async move {
            loop {
                busy.yield_now().await;
            }
        });
        executor.block_on(rt.until_idle());
        assert!(
            executor.polls() <= u64::from(IDLE_WAIT_ROUNDS_MAX) * TASKS_PER_ITERATION as u64 + 1
        );
    }

    #[test]
    fn sleep_follows_the_drifting_clock() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        for drift_ppm in [20_000, -20_000] {
            let other = rt.new_domain_with_drift(drift_ppm);
            let child = other.new_domain();
            let (before, own) = (rt.now(), child.now());
            executor.block_on(child.sleep(Duration::from_secs(100)));
            assert!(child.now().since(own) >= Duration::from_secs(100));
            let passed = rt.now().since(before).as_secs_f64();
            let expected = 100.0 / (1.0 + f64::from(drift_ppm) / 1e6);
            assert!((passed - expected).abs() < 1e-6, "{passed} instead of {expected}");
        }
    }

    #[test]
    fn killed_domain_stops_and_its_joiners_get_aborted() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let doomed = rt.new_domain();
        let ran = Rc::new(Cell::new(false));
        let (ran2, doomed2) = (ran.clone(), doomed.clone());
        let task = doomed.spawn(async move {
            doomed2.sleep(Duration::from_secs(1)).await;
            ran2.set(true);
        });
        executor.block_on(async {
            rt.yield_now().await;
            rt.kill(doomed.domain());
            assert_eq!(task.await, Err(Aborted));
            rt.sleep(Duration::from_secs(2)).await;
        });
        assert!(!ran.get());
    }

    /// Runs a closure when dropped, like a guard in a task.
    struct OnDrop<F: FnMut()>(F);

    impl<F: FnMut()> Drop for OnDrop<F> {
        fn drop(&mut self) {
            (self.0)();
        }
    }

    #[test]
    fn a_killed_task_may_abort_another_one_of_its_domain() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let doomed = rt.new_domain();
        executor.block_on(async {
            let victim = Rc::new(RefCell::new(None::<JoinHandle<()>>));
            let victim2 = victim.clone();
            let guard = OnDrop(move || {
                if let Some(victim) = victim2.borrow_mut().take() {
                    victim.abort();
                }
            });
            drop(doomed.spawn(async move {
                let _guard = guard;
                std::future::pending::<()>().await;
            }));
            *victim.borrow_mut() = Some(doomed.spawn(std::future::pending::<()>()));
            rt.yield_now().await;
            rt.kill(doomed.domain());
            // A slot that was freed twice would be allocated twice.
            let tasks: Vec<_> = (0..8).map(|i| rt.spawn(async move { i })).collect();
            for (i, task) in tasks.into_iter().enumerate() {
                assert_eq!(task.await, Ok(i));
            }
        });
    }

    #[test]
    fn destructor_may_spawn_while_the_executor_drops() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let ran = Rc::new(Cell::new(0));
        let (rt2, ran2) = (rt.clone(), ran.clone());
        let guard = OnDrop(move || {
            let ran = ran2.clone();
            let last = OnDrop(move || ran.set(ran.get() + 1));
            drop(rt2.spawn(async move { drop(last) }));
        });
        executor.block_on(async {
            rt.spawn(async {}).await.expect("runs");
            drop(rt.spawn(async move {
                let _guard = guard;
                std::future::pending::<()>().await;
            }));
        });
        drop(executor);
        assert_eq!(ran.get(), 1, "a task spawned during drop must be dropped, not leaked");
    }

    #[test]
    fn a_source_is_polled_while_every_task_waits() {
        struct Late(u32, Option<futures_channel::oneshot::Sender<u32>>);
        impl PollSource for Late {
            fn poll(&mut self) -> bool {
                self.0 += 1;
                if self.0 < 100 {
                    return false;
                }
                self.1.take().is_some_and(|sender| sender.send(self.0).is_ok())
            }
        }
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let (sender, receiver) = futures_channel::oneshot::channel();
        rt.add_source(Box::new(Late(0, Some(sender))));
        assert_eq!(executor.block_on(receiver), Ok(100));
        let waited = rt.now().as_nanos();
        assert!(
            (90_000_000..100_000_000).contains(&waited),
            "waited {waited} ns; polling must back off"
        );
    }

    #[test]
    fn timeout_drops_the_future_and_its_timer() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let never = std::future::pending::<()>();
            assert_eq!(rt.timeout(Duration::from_secs(1), never).await, Err(Elapsed));
            assert_eq!(rt.timeout(Duration::from_secs(5), async { 3 }).await, Ok(3));
        });
        assert_eq!(executor.inner.timers.borrow_mut().next(), None);
    }

    #[test]
    #[should_panic(expected = "deadlock")]
    fn a_deadlock_on_virtual_time_is_reported() {
        Executor::simulated(1).block_on(std::future::pending::<()>());
    }
}
