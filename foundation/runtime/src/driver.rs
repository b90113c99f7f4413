//! The interfaces below the executor: a clock, a way to wait for I/O, and polled event sources.

use std::sync::Arc;

use crate::time::{Instant, WallTime};

/// Wakes a parked executor from any thread.
pub trait Unpark: Send + Sync {
    /// Makes the current or the next [`Driver::park`] return immediately.
    fn unpark(&self);
}

/// Sleeps without borrowing the executor, so that other threads can use it meanwhile.
pub trait Sleeper: Send + Sync {
    /// Sleeps until `deadline` (forever if `None`), an unreaped completion, or an unpark. May
    /// return early.
    fn sleep(&self, deadline: Option<Instant>);
    /// True if the program has taken a descriptor that the driver cannot replace. No I/O completes
    /// any more. This may cost a system call.
    fn is_lost(&self) -> bool {
        false
    }
}

/// The sleeper of drivers that always sleep in `park`.
pub(crate) struct NoSleeper;

impl Sleeper for NoSleeper {
    fn sleep(&self, _deadline: Option<Instant>) {}
}

/// An executor's clock and I/O backend.
///
/// The executor calls [`Driver::poll`] frequently while it has work, and [`Driver::park`] when it
/// has none. Completions wake tasks through their wakers, so the driver knows nothing about tasks.
pub trait Driver {
    /// The current monotonic time.
    fn now(&self) -> Instant;
    /// The current wall-clock time.
    fn wall(&self) -> WallTime;
    /// Submits queued operations and reaps completions, without blocking.
    fn poll(&self);
    /// Whether [`Driver::poll`] would find a completion, as far as can be determined without a
    /// system call.
    fn has_completions(&self) -> bool {
        false
    }
    /// Blocks until `deadline` (forever if `None`), a completion, or an unpark.
    fn park(&self, deadline: Option<Instant>);
    /// Yields the core between two polls of a busy-wait. Returns false if the caller should sleep
    /// instead.
    fn relax(&self) -> bool {
        false
    }
    /// Like [`Driver::poll`], but leaves completions to the thread that is sleeping for them.
    /// Returns false if some operations could not be submitted yet.
    fn submit(&self) -> bool {
        self.poll();
        true
    }
    /// Prepares to sleep. This is the first half of [`Driver::park`], for executors that several
    /// threads share, and avoids blocking if possible.
    ///
    /// Returns true if the caller should now call [`Sleeper::sleep`]. An unpark interrupts that
    /// sleep until [`Driver::end_rest`] is called. Returns false if there may be new work.
    fn rest(&self, deadline: Option<Instant>) -> bool {
        self.park(deadline);
        false
    }
    /// Ends the sleep that [`Driver::rest`] prepared. Earlier unparks are discarded, because the
    /// caller is about to check for all work.
    fn end_rest(&self) {}
    /// The sleeper to use when [`Driver::rest`] returns true.
    fn sleeper(&self) -> Arc<dyn Sleeper> {
        Arc::new(NoSleeper)
    }
    /// A handle that ends a park from another thread.
    fn unparker(&self) -> Arc<dyn Unpark>;
}

/// A source of events that cannot wake the executor, such as an NVMe completion queue.
pub trait PollSource {
    /// Submits queued work and reaps completions. Returns true if it made progress.
    fn poll(&mut self) -> bool;
    /// How soon the source needs the next poll. Called before the executor sleeps.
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
