//! The [`Driver`] for a ring. It spins briefly before it sleeps, and stops spinning if other
//! threads need the core.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::ring::Ring;
use super::sleeper::RingSleeper;
use super::spin::Spinner;
use super::{Backend, RingOwner, Uring, UringError, UringOptions, clock};
use crate::driver::{Driver, NoSleeper, Sleeper, Unpark};
use crate::time::{Instant, WallTime};

/// The driver over one ring.
pub struct UringDriver {
    ring: Rc<Ring>,
    spinner: Spinner,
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
        let driver =
            Rc::new(Self { ring: ring.clone(), spinner: Spinner::new(options.spin), sleeper });
        Ok((driver, Uring { backend: Backend::Ring(ring) }))
    }

    /// Submits queued requests and reaps completions. Returns true if there were any.
    fn submit_and_reap(&self) -> bool {
        let any = self.ring.submit_and_reap() > 0;
        if any {
            self.spinner.note_activity();
        }
        any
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
        let has_work =
            || self.ring.wakeup.take() || (self.ring.has_completions() && self.submit_and_reap());
        if !self.submit_and_reap() && !self.spinner.spin(deadline, has_work) {
            self.sleep(deadline);
            self.submit_and_reap();
        }
        // Tasks woken during this call have unparked the driver. Clear that, so that it does not
        // end the next park.
        self.ring.wakeup.take();
    }

    fn relax(&self) -> bool {
        self.spinner.relax()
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
}
