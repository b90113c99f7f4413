//! Support for an executor that several threads share under an external lock.
//!
//! One thread, the *leader*, calls [`Executor::step`] in a loop. It releases the lock between
//! steps, and sleeps only then. Meanwhile any other thread may take the lock and start tasks with
//! [`Executor::assist`]. No wake-up is lost:
//!
//! - Only the leader reaps completions. Any completion after its last check ends or prevents its
//!   sleep, even if another thread submitted the request.
//! - A task that is woken while no thread is running tasks unparks the leader. `parked` is set
//!   between steps, except while another thread runs tasks. That thread sets it again before its
//!   final check of the queue.
//! - A thread unparks the leader if it leaves work behind: a ready task, a request that the kernel
//!   did not accept, or a timer that is due before the leader's deadline.
//! - An unpark between the end of a step and the sleep ends that sleep ([`Driver::rest`]).
//!
//! [`Driver::rest`]: crate::Driver::rest

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Executor;
use crate::driver::{Sleeper, Unpark};
use crate::time::Instant;

/// The leader's next action, which it takes after releasing the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Run another step.
    Again,
    /// Call [`Sleeper::sleep`] with this deadline, then run another step.
    Sleep(Option<Instant>),
}

/// The deadline of the sleeping leader.
#[derive(Clone, Copy)]
pub(super) struct LeaderSleep {
    until: Option<Instant>,
}

impl Executor {
    /// Marks the leader as awake. Call this before each [`Executor::step`], and before checking any
    /// other condition that an unpark may signal.
    pub fn resume(&self) {
        self.inner.update_cached_now();
        self.inner.leader_sleep.set(None);
        self.inner.queue.parked.store(false, Ordering::SeqCst);
        self.inner.driver.end_rest();
    }

    /// Runs one non-blocking round on the leader.
    pub fn step(&self) -> Step {
        self.step_until(|| true)
    }

    /// Like [`Executor::step`], but the round that starts a request may also end in the sleep for
    /// its reply, unless `is_done`.
    pub fn step_until(&self, is_done: impl FnOnce() -> bool) -> Step {
        let inner = &self.inner;
        // Tasks that callers have queued run first, so that their requests start without delay and
        // share one system call with earlier unsubmitted ones.
        let has_begun = inner.run_ready();
        inner.driver.poll();
        inner.fire_timers();
        let is_busy = inner.sources.poll();
        if inner.run_ready() || is_busy || has_begun && is_done() {
            return Step::Again;
        }
        let until = inner.deadline();
        inner.queue.parked.store(true, Ordering::SeqCst);
        // Check again, or a wake-up between the round and setting `parked` would be lost.
        if !inner.has_ready() && inner.driver.rest(until) {
            inner.leader_sleep.set(Some(LeaderSleep { until }));
            return Step::Sleep(until);
        }
        inner.queue.parked.store(false, Ordering::SeqCst);
        Step::Again
    }

    /// Starts tasks from a thread that is not the leader, runs ready tasks, and submits the I/O
    /// that they queued.
    pub fn assist(&self, begin: impl FnOnce()) {
        let inner = &self.inner;
        inner.update_cached_now();
        // A task woken from here on is either run below or found by the final check.
        inner.queue.parked.store(false, Ordering::SeqCst);
        begin();
        inner.run_ready();
        let all_submitted = inner.driver.submit();
        let Some(leader_sleep) = inner.leader_sleep.get() else {
            // The leader is awake, and checks for all work before it sleeps.
            return;
        };
        inner.queue.parked.store(true, Ordering::SeqCst);
        let timer = inner.next_timer();
        let timer_is_earlier =
            timer.is_some_and(|at| leader_sleep.until.is_none_or(|until| at < until));
        if timer_is_earlier || !all_submitted || inner.has_ready() {
            inner.queue.unpark.unpark();
        }
    }

    /// Returns a handle that wakes the leader.
    pub fn unparker(&self) -> Arc<dyn Unpark> {
        self.inner.queue.unpark.clone()
    }

    /// Returns the sleeper for the leader.
    pub fn sleeper(&self) -> Arc<dyn Sleeper> {
        self.inner.driver.sleeper()
    }
}

#[cfg(test)]
mod tests;
