//! The [`Driver`] for a ring. It spins briefly before it sleeps, and stops spinning if other
//! threads need the core.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::ring::Ring;
use super::sleeper::RingSleeper;
use super::{Backend, RingOwner, Uring, UringError, UringOptions, clock};
use crate::driver::{Driver, NoSleeper, Sleeper, Unpark};
use crate::time::{Instant, WallTime};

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

/// The driver over one ring.
pub struct UringDriver {
    ring: Rc<Ring>,
    spin: Duration,
    /// An external event has arrived since the last sleep, so more may follow soon. Spinning after
    /// a mere timer is useless, and would dominate an idle server's CPU time.
    recently_active: Cell<bool>,
    /// Spinning is suspended until this time.
    spin_again: Cell<Instant>,
    /// The current spin backoff.
    spin_backoff: Cell<Duration>,
    /// Present only for a ring that several threads share.
    sleeper: Option<Arc<RingSleeper>>,
}

impl UringDriver {
    /// Creates a driver on a new ring, and the handle through which tasks use the ring. With
    /// [`RingOwner::Thread`](super::RingOwner::Thread), call this on the thread that will run the
    /// executor.
    ///
    /// # Errors
    /// The kernel has no usable `io_uring`.
    pub fn new(options: &UringOptions) -> Result<(Rc<Self>, Uring), UringError> {
        let ring = Ring::new(options)?;
        let sleeper = match options.owner {
            // Only the thread that enters such a ring receives its completions.
            RingOwner::Thread => None,
            RingOwner::Process => Some(Arc::new(ring.sleeper()?)),
        };
        let driver = Rc::new(Self {
            ring: ring.clone(),
            spin: options.spin,
            recently_active: Cell::new(true),
            spin_again: Cell::new(Instant::ZERO),
            spin_backoff: Cell::new(SPIN_BACKOFF_MIN),
            sleeper,
        });
        Ok((driver, Uring { backend: Backend::Ring(ring) }))
    }

    /// Submits queued requests and reaps completions. Returns true if there were any.
    fn submit_and_reap(&self) -> bool {
        let any = self.ring.submit_and_reap() > 0;
        if any {
            self.recently_active.set(true);
        }
        any
    }

    /// Spins until there is a completion or an unpark (true), or until sleeping is the better
    /// choice (false).
    fn spin(&self, deadline: Option<Instant>) -> bool {
        let mut now = clock::now();
        let mut until = self.spin_end(now, deadline);
        loop {
            if self.ring.wakeup.take() {
                self.recently_active.set(true);
                return true;
            }
            if self.ring.has_completions() && self.submit_and_reap() {
                return true;
            }
            if now >= until {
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

    fn sleep(&self, deadline: Option<Instant>) {
        let timeout = deadline.map(|at| at - clock::now());
        if timeout == Some(Duration::ZERO) {
            return;
        }
        self.ring.arm_wakeup();
        if self.ring.wakeup.begin_sleep() {
            self.ring.wait(timeout);
            self.ring.wakeup.end_sleep();
        }
    }
}

impl Driver for UringDriver {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall(&self) -> WallTime {
        clock::wall()
    }

    fn poll(&self) {
        self.submit_and_reap();
    }

    fn has_completions(&self) -> bool {
        self.ring.has_completions()
    }

    fn park(&self, deadline: Option<Instant>) {
        if !self.submit_and_reap() && !self.spin(deadline) {
            self.recently_active.set(false);
            self.sleep(deadline);
            self.submit_and_reap();
        }
        // Tasks woken during this call have unparked the driver. Clear that, so that it does not
        // end the next park.
        self.ring.wakeup.take();
    }

    fn relax(&self) -> bool {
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

    fn submit(&self) -> bool {
        self.ring.submit_queued()
    }

    fn rest(&self, deadline: Option<Instant>) -> bool {
        if self.sleeper.is_none() {
            self.park(deadline);
            return false;
        }
        if self.ring.is_lost() {
            // The caller learns this from the sleeper.
            return true;
        }
        if self.submit_and_reap() {
            return false;
        }
        self.ring.arm_wakeup();
        // Do not sleep unless the wake-up read has been submitted to the kernel.
        self.ring.submit_queued() && self.ring.wakeup.begin_sleep()
    }

    fn end_rest(&self) {
        self.ring.wakeup.end_sleep();
    }

    fn sleeper(&self) -> Arc<dyn Sleeper> {
        match &self.sleeper {
            Some(sleeper) => sleeper.clone(),
            None => Arc::new(NoSleeper),
        }
    }

    fn unparker(&self) -> Arc<dyn Unpark> {
        self.ring.wakeup.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Executor, Order};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a peer that acts while this thread is parked")]
    fn completion_during_park_does_not_end_the_next_park() {
        let (driver, uring) = UringDriver::new(&UringOptions::for_reactor()).expect("ring");
        let executor = Executor::new(driver.clone(), Order::Fifo, 1);
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().expect("sockets");
        let ours = crate::uring::RingFd::new(ours.into(), None);
        let peer = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            drop(theirs);
        });
        executor.block_on(uring.poll_fd(&ours, libc::POLLIN)).expect("the stream's end");
        assert!(!driver.ring.wakeup.take());
        peer.join().expect("ends");
    }

    #[test]
    fn spin_backoff_doubles_and_resets() {
        let (driver, _uring) = UringDriver::new(&UringOptions::for_reactor()).expect("ring");
        let mut now = Instant::ZERO + Duration::from_secs(100);
        let mut backoffs_ms = Vec::new();
        for _ in 0..10 {
            driver.stop_spinning(now);
            backoffs_ms.push((driver.spin_again.get() - now).as_millis());
            now = driver.spin_again.get() + Duration::from_millis(4);
        }
        assert_eq!(backoffs_ms, [20, 40, 80, 160, 320, 640, 1280, 2000, 2000, 2000]);
        now = driver.spin_again.get() + SPIN_BACKOFF_MAX * 3;
        driver.stop_spinning(now);
        assert_eq!(driver.spin_again.get() - now, SPIN_BACKOFF_MIN);
    }
}
