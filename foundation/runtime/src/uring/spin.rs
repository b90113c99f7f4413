//! Decides how long an idle driver spins before it sleeps.

use std::cell::Cell;
use std::time::Duration;

use super::clock;
use crate::time::Instant;

/// A `sched_yield` that takes longer than this ran another thread. With no other runnable thread it
/// takes well below a microsecond. Otherwise it takes at least two context switches plus the other
/// thread's work.
const YIELD_SWITCH_THRESHOLD: Duration = Duration::from_micros(5);

/// A yield that takes longer than this indicates a CPU-bound thread on the core. That thread gets a
/// full time slice at each yield (4 ms measured), whereas a woken sleeper preempts it. With such a
/// neighbour, a round trip takes 16 ms with spinning and 50 us without. Threads that also spin by
/// yielding return the core much sooner.
const YIELD_CPU_HOG_THRESHOLD: Duration = Duration::from_micros(500);

/// Spinning is suspended after such a yield, for a backoff that doubles each time.
const SPIN_BACKOFF_MIN: Duration = Duration::from_millis(20);
const SPIN_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Spins by yielding, and stops if other threads need the core.
pub(super) struct Spinner {
    spin: Duration,
    /// An external event has arrived since the last sleep, so more may follow soon. Spinning after
    /// a mere timer is useless, and would dominate an idle server's CPU time.
    recently_active: Cell<bool>,
    /// Spinning is suspended until this time.
    spin_again: Cell<Instant>,
    /// The current spin backoff.
    spin_backoff: Cell<Duration>,
}

impl Spinner {
    pub(super) const fn new(spin: Duration) -> Self {
        Self {
            spin,
            recently_active: Cell::new(true),
            spin_again: Cell::new(Instant::ZERO),
            spin_backoff: Cell::new(SPIN_BACKOFF_MIN),
        }
    }

    /// Records an external event.
    pub(super) fn note_activity(&self) {
        self.recently_active.set(true);
    }

    /// Spins until `has_work` (true), or until sleeping is the better choice (false).
    pub(super) fn spin(&self, deadline: Option<Instant>, has_work: impl Fn() -> bool) -> bool {
        let mut now = clock::now();
        let mut until = self.spin_end(now, deadline);
        loop {
            if has_work() {
                self.note_activity();
                return true;
            }
            if now >= until {
                self.recently_active.set(false);
                return false;
            }
            let begin = clock::now();
            // SAFETY: takes no arguments.
            unsafe { libc::sched_yield() };
            now = clock::now();
            let yield_time = now - begin;
            if yield_time > YIELD_CPU_HOG_THRESHOLD {
                self.stop_spinning(now);
            }
            if yield_time > YIELD_SWITCH_THRESHOLD {
                // Check once more, then stop spinning.
                until = now;
            }
        }
    }

    fn spin_end(&self, now: Instant, deadline: Option<Instant>) -> Instant {
        let worthwhile = self.recently_active.get() && now >= self.spin_again.get();
        let until = if worthwhile { now + self.spin } else { now };
        deadline.map_or(until, |deadline| until.min(deadline))
    }

    /// Suspends spinning after a yield that ended at `now` and lost a whole time slice.
    fn stop_spinning(&self, now: Instant) {
        let backoff = self.spin_backoff.get();
        // Reset the backoff if no CPU-bound neighbour has been seen for a while.
        let was_quiet = now - self.spin_again.get() > backoff * 2;
        let backoff =
            if was_quiet { SPIN_BACKOFF_MIN } else { (backoff * 2).min(SPIN_BACKOFF_MAX) };
        self.spin_again.set(now + backoff);
        self.spin_backoff.set(backoff);
    }

    /// See [`Driver::relax`](crate::Driver::relax).
    pub(super) fn relax(&self) -> bool {
        let begin = clock::now();
        if self.spin.is_zero() || begin < self.spin_again.get() {
            return false;
        }
        // SAFETY: takes no arguments.
        unsafe { libc::sched_yield() };
        let now = clock::now();
        if now - begin > YIELD_CPU_HOG_THRESHOLD {
            self.stop_spinning(now);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spin_backoff_doubles_and_resets() {
        let spinner = Spinner::new(Duration::from_micros(50));
        let mut now = Instant::ZERO + Duration::from_secs(100);
        let mut backoffs_ms = Vec::new();
        for _ in 0..10 {
            spinner.stop_spinning(now);
            backoffs_ms.push((spinner.spin_again.get() - now).as_millis());
            now = spinner.spin_again.get() + Duration::from_millis(4);
        }
        assert_eq!(backoffs_ms, [20, 40, 80, 160, 320, 640, 1280, 2000, 2000, 2000]);
        now = spinner.spin_again.get() + SPIN_BACKOFF_MAX * 3;
        spinner.stop_spinning(now);
        assert_eq!(spinner.spin_again.get() - now, SPIN_BACKOFF_MIN);
    }
}
