//! The reactor's driver. It skips idle time, and measures the CPU time of each iteration. Other
//! processes therefore neither lengthen a pause nor make a lease expire.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bb_runtime::{Driver, Instant, Unpark, VirtualTime, WallTime};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The virtual time of an iteration. Timers thus fire during a long computation.
const ITERATION: Duration = Duration::from_micros(10);

/// The cost of one operation, in seconds.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Timing {
    /// Includes the skipped waits for timers.
    pub wall_s: f64,
    pub cpu_s: f64,
    /// The most CPU time between two polls for I/O.
    pub longest_pause_s: f64,
}

#[derive(Default)]
pub struct Clock {
    time: VirtualTime,
    skipped: Cell<Duration>,
    polled_at_cpu_s: Cell<f64>,
    longest_pause_s: Cell<f64>,
}

fn seconds(clock: ClockId) -> f64 {
    let time = clock_gettime(clock);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

impl Clock {
    /// Measures `work`, with everything else that the reactor does meanwhile.
    pub async fn measure<T>(&self, work: impl Future<Output = T>) -> (T, Timing) {
        let wall = || seconds(ClockId::Monotonic) + self.skipped.get().as_secs_f64();
        let (began_wall, began_cpu) = (wall(), self.end_pause());
        self.longest_pause_s.set(0.0);
        let result = work.await;
        let (cpu_s, wall_s) = (self.end_pause() - began_cpu, wall() - began_wall);
        (result, Timing { wall_s, cpu_s, longest_pause_s: self.longest_pause_s.get() })
    }

    /// Returns the thread's CPU time.
    fn end_pause(&self) -> f64 {
        let now = seconds(ClockId::ThreadCPUTime);
        let pause = now - self.polled_at_cpu_s.replace(now);
        self.longest_pause_s.update(|longest| longest.max(pause));
        now
    }
}

impl Driver for Clock {
    fn now(&self) -> Instant {
        self.time.now()
    }

    fn wall(&self) -> WallTime {
        self.time.wall()
    }

    fn poll(&self) {
        self.end_pause();
        self.time.park(Some(self.now() + ITERATION));
    }

    fn park(&self, deadline: Option<Instant>) {
        let before = self.now();
        self.time.park(deadline);
        self.skipped.update(|skipped| skipped + self.now().since(before));
    }

    fn unparker(&self) -> Arc<dyn Unpark> {
        self.time.unparker()
    }
}
