//! Keeps the time for which a process was suspended from ending its calls.
//!
//! A scheduler may suspend a job for longer than the command timeout. Its writes in flight would
//! then fail when it resumes, so every call gets the whole timeout again.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_runtime::{Instant, Rt};

/// The limits of the heartbeat's interval, which is a quarter of the timeout between them.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(20);

/// Detects the suspensions of one client.
pub(crate) struct Suspensions {
    rt: Rt,
    timeout: Duration,
    interval: Duration,
    /// When the client was last seen running.
    seen_at: Cell<Instant>,
    /// No call times out before then.
    extended_until: Cell<Instant>,
}

impl Suspensions {
    /// Starts the heartbeat, which ends with the result.
    pub fn watch(rt: &Rt, timeout: Duration) -> Rc<Self> {
        let suspensions = Rc::new(Self {
            rt: rt.clone(),
            timeout,
            interval: (timeout / 4).clamp(INTERVAL_MIN, INTERVAL_MAX),
            seen_at: Cell::new(rt.now()),
            extended_until: Cell::new(Instant::ZERO),
        });
        rt.spawn(beat(Rc::downgrade(&suspensions)));
        suspensions
    }

    fn note_running(&self) {
        let now = self.rt.now();
        if now.since(self.seen_at.replace(now)) > 2 * self.interval {
            self.extended_until.set(now + self.timeout);
        }
    }

    /// The time at which a call with this deadline times out.
    pub fn extend(&self, deadline: Instant) -> Instant {
        if bb_mutants::Mutant::TimeOutWhileSuspended.is_active() {
            return deadline;
        }
        self.note_running();
        deadline.max(self.extended_until.get())
    }
}

async fn beat(suspensions: Weak<Suspensions>) {
    while let Some(alive) = suspensions.upgrade() {
        alive.note_running();
        let pause = alive.rt.sleep(alive.interval);
        drop(alive);
        pause.await;
    }
}
