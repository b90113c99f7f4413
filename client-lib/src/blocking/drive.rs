//! The leader/follower protocol that decides which thread drives the executor.
//!
//! The executor is behind a lock. The *leader* runs its iterations and releases the lock between
//! them, when it sleeps. A thread that calls meanwhile starts its own job as an *assistant*, under
//! the lock and without waking any thread. If the job does not complete, the thread becomes a
//! *follower* and sleeps until it does or until the thread can lead. If the lock is taken, the
//! thread leaves its job in the inbox.
//!
//! No wake-up is lost:
//!
//! - Every completion, timer and task wake-up wakes the leader ([`Executor::step`], `assist`).
//! - The leader checks everything else (the inbox, `enough`) after [`Executor::resume`]. A thread
//!   that changes these calls [`Shared::wake_leader`] afterwards.
//! - A follower enters `waiting` while there is a leader, checks once more, and then parks. The
//!   thread that completes its job, gives up the lead or stops the executor unparks it afterwards.
//!
//! Followers whose calls have completed are unparked after the lock is released, because they need
//! it next.
//!
//! [`Executor::step`]: bb_runtime::Executor::step
//! [`Executor::resume`]: bb_runtime::Executor::resume

use std::collections::VecDeque;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread::{self, JoinHandle, Thread};

use bb_runtime::{Sleeper, Step, Unpark};

use super::call::Job;
use super::callbacks::Callbacks;
use super::core::Core;
use crate::error::Result;

/// With this many followers, the lead passes to the background thread and stays there. Otherwise
/// each leader would hand over after its own call and leave requests behind. The kernel completes
/// those on the submitting thread, which costs a context switch each.
const BACKGROUND_LEAD_FOLLOWERS: usize = 2;

/// The background thread gives up that lead after this many consecutive calls have waited alone.
const SOLO_CALLS_MAX: u32 = 16;

/// Everything that threads share.
pub(crate) struct Shared {
    pub(super) core: Mutex<Option<Core>>,
    /// Lets the leader sleep without holding the lock on the core.
    pub(super) sleeper: Arc<dyn Sleeper>,
    pub(super) inbox: Mutex<Inbox>,
    pub(super) outcome: Mutex<Leadership>,
    /// The background thread waits here.
    pub(super) idle: Condvar,
    /// Set after a panic in the executor or the loss of its driver. Its state is never touched again.
    pub(super) broken: AtomicBool,
    /// Asynchronous requests and their callbacks.
    pub(super) callbacks: Callbacks,
    pub(super) helpers: Arc<crate::helpers::Threads>,
    /// The background thread's handle, for joining it.
    pub(super) background: Mutex<Option<JoinHandle<Result<()>>>>,
}

pub(super) struct Inbox {
    pub jobs: VecDeque<Box<dyn Job<'static>>>,
    /// Wakes the leader. `None` once the inbox is closed.
    pub leader: Option<Arc<dyn Unpark>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leader {
    Vacant,
    Caller,
    Background,
}

pub(super) struct Leadership {
    pub leader: Leader,
    /// The followers. The next leader is one of them or the background thread.
    pub waiting: Vec<(u64, Thread)>,
    pub next: u64,
    pub calls: u64,
    pub stop: bool,
    /// True while the background thread is waiting on `idle`.
    pub background_is_free: bool,
    /// True while the background thread leads for several followers. It does not yield to them
    /// then.
    pub background_keeps_lead: bool,
    /// Number of consecutive followers that waited alone.
    pub solo_calls: u32,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Inbox {
    /// Closes the inbox and returns the queued jobs.
    pub fn close(&mut self) -> VecDeque<Box<dyn Job<'static>>> {
        self.leader = None;
        std::mem::take(&mut self.jobs)
    }
}

impl Leadership {
    pub fn new() -> Self {
        Self {
            leader: Leader::Vacant,
            waiting: Vec::new(),
            next: 0,
            calls: 0,
            stop: false,
            background_is_free: false,
            background_keeps_lead: false,
            solo_calls: 0,
        }
    }

    /// Registers the current thread as a follower and returns its ticket.
    fn follow(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        self.waiting.push((number, thread::current()));
        self.solo_calls = if self.waiting.len() > 1 { 0 } else { self.solo_calls + 1 };
        self.background_keeps_lead &= self.solo_calls <= SOLO_CALLS_MAX;
        number
    }

    /// True if the background thread should yield the lead to a caller.
    pub fn is_contested(&self) -> bool {
        !self.waiting.is_empty() && !self.background_keeps_lead
    }
}

impl Shared {
    /// True once the executor has been abandoned. All further calls fail.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire)
    }

    /// Queues jobs for the leader. If the inbox is closed, they are dropped immediately, which
    /// wakes their callers.
    pub(super) fn submit_all(&self, jobs: impl Iterator<Item = Box<dyn Job<'static>>>) {
        let leader = {
            let mut inbox = lock(&self.inbox);
            let leader = inbox.leader.clone();
            if leader.is_some() {
                inbox.jobs.extend(jobs);
            } else {
                drop(inbox);
                jobs.for_each(drop);
            }
            leader
        };
        if let Some(leader) = leader {
            leader.unpark();
        }
    }

    /// Wakes the background thread, for work that no caller drives.
    pub(super) fn wake_background(&self) {
        self.idle.notify_one();
    }

    pub(super) fn wake_leader(&self) {
        let leader = lock(&self.inbox).leader.clone();
        if let Some(leader) = leader {
            leader.unpark();
        }
    }

    /// Runs `job`, on this thread if possible, and waits until `done`.
    pub(super) fn start(&self, job: Box<dyn Job<'static>>, done: impl Fn() -> bool) {
        let lead = {
            let mut leadership = lock(&self.outcome);
            leadership.calls += 1;
            leadership.try_lead()
        };
        if lead {
            self.drive(Some(job), || done() || self.is_broken());
            self.hand_over();
        } else if let Some(job) = self.assist(Some(job)) {
            self.submit_all(std::iter::once(job));
        }
        self.wait(done);
    }

    /// Starts the queued jobs if there is no leader to do so. Does not wait for them.
    pub(super) fn start_queued_if_idle(&self) {
        if lock(&self.outcome).leader == Leader::Vacant {
            self.assist(None);
        }
    }

    /// Leads or follows until `done` is true or the executor is broken. The thread that makes it
    /// true must unpark this thread and wake the leader.
    pub(super) fn wait(&self, done: impl Fn() -> bool) {
        let mut ticket = None;
        let enough = || done() || self.is_broken();
        loop {
            if enough() {
                self.leave_queue(ticket);
                return;
            }
            let (lead, contested) = {
                let mut leadership = lock(&self.outcome);
                leadership.calls += u64::from(ticket.is_none());
                let lead = leadership.try_lead();
                if !lead {
                    ticket.get_or_insert_with(|| leadership.follow());
                }
                (lead, leadership.leader == Leader::Background && leadership.is_contested())
            };
            if lead {
                self.leave_queue(ticket.take());
                self.drive(None, enough);
                self.hand_over();
                continue;
            }
            if contested {
                self.wake_leader();
            }
            if !enough() && lock(&self.outcome).leader != Leader::Vacant {
                thread::park();
            }
        }
    }

    fn leave_queue(&self, ticket: Option<u64>) {
        if let Some(number) = ticket {
            let mut leadership = lock(&self.outcome);
            leadership.waiting.retain(|(other, _)| *other != number);
            // A hand-over may have chosen this thread, which no longer needs the lead. Pass it on.
            if leadership.leader == Leader::Vacant
                && let Some((_, next)) = leadership.waiting.first()
            {
                next.unpark();
            }
        }
    }

    /// Gives up the lead and wakes the next leader.
    pub(super) fn hand_over(&self) {
        let mut leadership = lock(&self.outcome);
        let to_background = leadership.leader == Leader::Caller
            && leadership.background_is_free
            && leadership.waiting.len() >= BACKGROUND_LEAD_FOLLOWERS;
        leadership.leader = Leader::Vacant;
        leadership.background_keeps_lead = to_background;
        if to_background {
            leadership.solo_calls = 0;
            leadership.background_is_free = false;
            leadership.leader = Leader::Background;
            self.idle.notify_all();
            return;
        }
        if let Some((_, next)) = leadership.waiting.first() {
            next.unpark();
        }
        if leadership.stop || (leadership.waiting.is_empty() && self.callbacks.has_pending()) {
            self.idle.notify_all();
        }
    }

    /// Starts `job` and drives the executor until `enough`. Only the leader may call this.
    pub(super) fn drive(&self, mut job: Option<Box<dyn Job<'static>>>, enough: impl Fn() -> bool) {
        loop {
            let core = lock(&self.core);
            let Some(led) = &*core else { return };
            let outcome = catch_unwind(AssertUnwindSafe(|| self.lead(led, job.take(), &enough)));
            let Ok(step) = outcome else { return self.poison(core) };
            if matches!(step, Some(Step::Sleep(_))) && self.sleeper.is_lost() {
                return self.abandon_lost_driver(core);
            }
            let ended = led.state.take_completed();
            drop(core);
            ended.iter().for_each(Thread::unpark);
            match step {
                None => return,
                Some(Step::Again) => {}
                Some(Step::Sleep(until)) => self.sleeper.sleep(until),
            }
        }
    }

    /// Runs one iteration of the leader. Returns `None` once `enough` is true.
    fn lead(
        &self,
        led: &Core,
        job: Option<Box<dyn Job<'static>>>,
        enough: impl Fn() -> bool,
    ) -> Option<Step> {
        led.executor.resume();
        self.begin_queued(led, job);
        if enough() {
            return None;
        }
        let step = led.executor.step_until(&enough);
        if step == Step::Again && enough() { None } else { Some(step) }
    }

    /// Starts the queued jobs and `job` on a thread that is not the leader. Returns `job` if
    /// another thread holds the lock.
    fn assist(&self, job: Option<Box<dyn Job<'static>>>) -> Option<Box<dyn Job<'static>>> {
        let core = match self.core.try_lock() {
            Ok(core) => core,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return job,
        };
        let Some(led) = &*core else { return job };
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            led.executor.assist(|| self.begin_queued(led, job));
        }));
        if outcome.is_err() {
            self.poison(core);
            return None;
        }
        let ended = led.state.take_completed();
        drop(core);
        ended.iter().for_each(Thread::unpark);
        if !ended.is_empty() {
            // One of them may be the leader, which does not park.
            self.wake_leader();
        }
        None
    }

    /// Starts the jobs in the inbox, then `job`.
    fn begin_queued(&self, core: &Core, job: Option<Box<dyn Job<'static>>>) {
        let begin = |job: Box<dyn Job<'static>>| {
            core.executor.rt().spawn_boxed(job.begin(core.state.clone()));
        };
        let mut inbox = lock(&self.inbox);
        let queued = (!inbox.jobs.is_empty()).then(|| std::mem::take(&mut inbox.jobs));
        drop(inbox);
        if let Some(queued) = queued {
            queued.into_iter().for_each(begin);
        }
        if let Some(job) = job {
            begin(job);
        }
    }

    /// Handles a panic in the executor, whose state is then undefined.
    fn poison(&self, core: MutexGuard<'_, Option<Core>>) {
        tracing::error!("the client failed with an internal error; all further calls will fail");
        self.abandon(core);
    }

    /// Handles an `io_uring` whose descriptor the program has taken. The kernel may still write to
    /// the executor's buffers.
    pub(super) fn abandon_lost_driver(&self, core: MutexGuard<'_, Option<Core>>) {
        if core.is_some() {
            tracing::error!(
                "the program closed the client's io_uring, so unflushed writes fail; set \
                 BB_IO_DRIVER=epoll to keep them"
            );
            self.abandon(core);
        }
    }

    /// Leaks the executor, whose tasks hold callers' borrows, and wakes all waiters.
    fn abandon(&self, mut core: MutexGuard<'_, Option<Core>>) {
        let _never_dropped = core.take().map(ManuallyDrop::new);
        // A helper may be verifying a caller's memory.
        self.helpers.stop();
        let inbox_leader = lock(&self.inbox).leader.clone();
        self.close_inbox();
        self.broken.store(true, Ordering::Release);
        drop(core);
        if let Some(leader) = inbox_leader {
            leader.unpark();
        }
        self.callbacks.fail_all();
        for (_, thread) in &lock(&self.outcome).waiting {
            thread.unpark();
        }
        self.wake_background();
    }

    /// Closes the inbox and drops the queued jobs.
    pub(super) fn close_inbox(&self) {
        let jobs = lock(&self.inbox).close();
        drop(jobs);
    }
}

impl Leadership {
    fn try_lead(&mut self) -> bool {
        let free = self.leader == Leader::Vacant;
        if free {
            self.leader = Leader::Caller;
        }
        free
    }
}
