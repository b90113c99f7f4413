//! What an executor needs from below: a clock, and a way to wait for the outside world.

use std::sync::Arc;

use crate::time::{Instant, WallTime};

/// Wakes a parked executor from any thread.
pub trait Unpark: Send + Sync {
    /// Makes the current or the next [`Driver::park`] return at once.
    fn unpark(&self);
}

/// Waits for an executor without touching it, so that others can use it meanwhile.
pub trait Sleeper: Send + Sync {
    /// Waits until `deadline` (forever where there is none), a completion that nobody has taken,
    /// or an unpark; now and then for less.
    fn sleep(&self, deadline: Option<Instant>);
}

/// For drivers that are parked at once.
pub(crate) struct NoSleeper;

impl Sleeper for NoSleeper {
    fn sleep(&self, _deadline: Option<Instant>) {}
}

/// The clock and the waiting room under an executor.
///
/// The executor calls [`Driver::poll`] often while it has work and [`Driver::park`] when it has
/// none. Completions wake tasks through their wakers; the driver knows nothing of tasks.
pub trait Driver {
    /// Time now.
    fn now(&self) -> Instant;
    /// Calendar time now.
    fn wall(&self) -> WallTime;
    /// Hands queued submissions to the outside world and takes finished completions, without
    /// waiting.
    fn poll(&self);
    /// True if [`Driver::poll`] would find something that has ended, as far as can be told without
    /// asking the system.
    fn has_news(&self) -> bool {
        false
    }
    /// Waits until `deadline` (forever where there is none), a completion, or an unpark.
    fn park(&self, deadline: Option<Instant>);
    /// Yields the core between two polls of a busy-wait. Returns false if the caller should sleep
    /// instead.
    fn relax(&self) -> bool {
        false
    }
    /// As [`Driver::poll`], but leaves completions to the thread that sleeps for them. False where
    /// not everything could be handed over yet.
    fn submit(&self) -> bool {
        self.poll();
        true
    }
    /// A [`Driver::park`] in pieces, for executors that several threads drive in turn: does not
    /// wait where it can be avoided. True if it is time for [`Sleeper::sleep`]: an unpark ends that
    /// until [`Driver::end_rest`] is called. Else something may have happened.
    fn rest(&self, deadline: Option<Instant>) -> bool {
        self.park(deadline);
        false
    }
    /// Whoever rested is back. Unparks from before that are forgotten: he looks at everything now.
    fn end_rest(&self) {}
    /// What to wait with where [`Driver::rest`] says so.
    fn sleeper(&self) -> Arc<dyn Sleeper> {
        Arc::new(NoSleeper)
    }
    /// A handle that ends a park from another thread.
    fn unparker(&self) -> Arc<dyn Unpark>;
}

/// A source of events that cannot wake the executor, such as an NVMe completion queue.
pub trait PollSource {
    /// Submits queued work and takes completions. Returns true if it made progress.
    fn poll(&mut self) -> bool;
    /// How soon the source needs the next poll. Asked before the executor sleeps.
    fn demand(&self) -> Demand {
        Demand::Occasional
    }
}

/// How soon a [`PollSource`] needs the next poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    /// Nothing happens until a task gives the source work. It causes no wake-ups.
    Idle,
    /// Events may arrive at any time. The executor polls at least once per millisecond.
    Occasional,
    /// Work is in flight. The executor busy-polls, yielding the core between polls, and falls back
    /// to short sleeps if the work takes long or another process needs the core.
    Outstanding,
}
