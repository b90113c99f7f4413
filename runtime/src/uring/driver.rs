//! The [`Driver`] for a ring. It spins briefly before it sleeps, and stops spinning if other
//! threads need the core.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::ring::Ring;
use super::sleeper::RingSleeper;
use super::{RingOwner, Uring, UringError, UringOptions, clock};
use crate::driver::{Driver, NoSleeper, Sleeper, Unpark};
use crate::time::{Instant, WallTime};

/// A `sched_yield` that takes longer than this ran another thread. With no other runnable thread it
/// takes well below a microsecond. Otherwise it takes at least two context switches plus the other
/// thread's work.
const YIELD_GAVE_CORE_AWAY: Duration = Duration::from_micros(5);

/// A yield that takes longer than this indicates a CPU-bound thread on the core. That thread gets a
/// full time slice at each yield (4 ms measured), whereas a woken sleeper preempts it. With such a
/// neighbour, a round trip takes 16 ms with spinning and 50 us without. Threads that also spin by
/// yielding return the core much sooner.
const YIELD_MET_A_HOG: Duration = Duration::from_micros(500);

/// Spinning is suspended after such a yield, for a backoff that doubles each time.
const SPIN_PAUSE_MIN: Duration = Duration::from_millis(20);
const SPIN_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The driver over one ring.
pub struct UringDriver {
    ring: Rc<Ring>,
    spin: Duration,
    /// An external event has arrived since the last sleep, so more may follow soon. Spinning after
    /// a mere timer is useless, and would dominate an idle server's CPU time.
    lively: Cell<bool>,
    /// Spinning is suspended until this time.
    spin_again: Cell<Instant>,
    /// The current spin backoff.
    spin_pause: Cell<Duration>,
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
            lively: Cell::new(true),
            spin_again: Cell::new(Instant::ZERO),
            spin_pause: Cell::new(SPIN_PAUSE_MIN),
            sleeper,
        });
        Ok((driver, Uring { ring }))
    }

    /// Submits queued requests and reaps completions. Returns true if there were any.
    fn turn(&self) -> bool {
        let any = self.ring.turn() > 0;
        if any {
            self.lively.set(true);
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
                self.lively.set(true);
                return true;
            }
            if self.ring.has_news() && self.turn() {
                return true;
            }
            if now >= until {
                return false;
            }
            let begin = clock::now();
            // SAFETY: takes no arguments.
            unsafe { libc::sched_yield() };
            now = clock::now();
            let gave_way = now - begin;
            if gave_way > YIELD_MET_A_HOG {
                self.stop_spinning(now);
            }
            if gave_way > YIELD_GAVE_CORE_AWAY {
                // Check once more, then stop spinning.
                until = now;
            }
        }
    }

    fn spin_end(&self, now: Instant, deadline: Option<Instant>) -> Instant {
        let worthwhile = self.lively.get() && now >= self.spin_again.get();
        let until = if worthwhile { now + self.spin } else { now };
        deadline.map_or(until, |deadline| until.min(deadline))
    }

    /// Suspends spinning after a yield that ended at `now` and lost a whole time slice.
    fn stop_spinning(&self, now: Instant) {
        let pause = self.spin_pause.get();
        // Reset the backoff if no CPU-bound neighbour has been seen for a while.
        let all_was_well = now - self.spin_again.get() > pause * 2;
        let pause = if all_was_well { SPIN_PAUSE_MIN } else { (pause * 2).min(SPIN_PAUSE_MAX) };
        self.spin_again.set(now + pause);
        self.spin_pause.set(pause);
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
        self.turn();
    }

    fn has_news(&self) -> bool {
        self.ring.has_news()
    }

    fn park(&self, deadline: Option<Instant>) {
        if !self.turn() && !self.spin(deadline) {
            self.lively.set(false);
            self.sleep(deadline);
            self.turn();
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
        if now - begin > YIELD_MET_A_HOG {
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
        if self.turn() {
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
    fn what_has_ended_in_a_park_does_not_end_the_next_one() {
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
    fn a_core_with_a_hog_is_left_alone_for_longer_and_longer_and_forgiven_later() {
        let (driver, _uring) = UringDriver::new(&UringOptions::for_reactor()).expect("ring");
        let mut now = Instant::ZERO + Duration::from_secs(100);
        let mut pauses_ms = Vec::new();
        for _ in 0..10 {
            driver.stop_spinning(now);
            pauses_ms.push((driver.spin_again.get() - now).as_millis());
            now = driver.spin_again.get() + Duration::from_millis(4);
        }
        assert_eq!(pauses_ms, [20, 40, 80, 160, 320, 640, 1280, 2000, 2000, 2000]);
        now = driver.spin_again.get() + SPIN_PAUSE_MAX * 3;
        driver.stop_spinning(now);
        assert_eq!(driver.spin_again.get() - now, SPIN_PAUSE_MIN);
    }
}
