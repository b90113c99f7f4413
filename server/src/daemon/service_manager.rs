//! Notifications to systemd: readiness, status, the watchdog and the start timeout.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{StartProgress, StartWatch};
use bb_runtime::{Rt, ThreadPool};
use sd_notify::NotifyState;

use crate::node::StartTracker;

/// The longest time between two notifications.
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Each notification of a starting server moves its start timeout this far into the future.
const EXTENSION_US: u32 = 60_000_000;
/// A recovery that has not advanced for this long gets no further extension. The wait for the lock
/// of an interrupted start is shorter.
const STUCK_AFTER: Duration = Duration::from_secs(600);

/// What a running server is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Recovering,
    Joining,
    Serving,
    Stopping,
}

impl Phase {
    const fn status(self) -> &'static str {
        match self {
            Self::Recovering => "opening the devices",
            Self::Joining => "waiting for a quorum of the cluster",
            Self::Serving => "serving",
            Self::Stopping => "handing over to the other servers",
        }
    }
}

/// The first reactor's link to the service manager. The reactor triggers each notification, so the
/// watchdog detects a reactor that hangs. A thread sends it, because the socket can block.
pub(super) struct ServiceManager {
    rt: Rt,
    phase: Cell<Phase>,
    tracker: OnceCell<StartTracker>,
    watch: Cell<StartWatch>,
    /// `None` without a service manager.
    sender: Option<ThreadPool>,
}

impl ServiceManager {
    /// Starts the periodic notifications.
    pub fn start(rt: &Rt) -> Rc<Self> {
        let sender = std::env::var_os("NOTIFY_SOCKET").map(|_| ThreadPool::new("notify", 1, 8));
        let manager = Rc::new(Self {
            rt: rt.clone(),
            phase: Cell::new(Phase::Recovering),
            tracker: OnceCell::new(),
            watch: Cell::default(),
            sender,
        });
        if manager.sender.is_some() {
            let (manager, clock) = (manager.clone(), rt.clone());
            rt.spawn(async move {
                loop {
                    manager.report().await;
                    clock.sleep(interval()).await;
                }
            });
        }
        manager
    }

    /// Reports the progress of the recovery from now on.
    pub fn follow(&self, tracker: StartTracker) {
        self.tracker.get_or_init(|| tracker);
    }

    /// Reports a new phase.
    pub async fn enter(&self, phase: Phase) {
        if self.phase.get() != Phase::Stopping {
            self.phase.set(phase);
            self.report().await;
        }
    }

    /// The status text, and the notification that goes with it.
    fn state(&self) -> (String, Option<NotifyState<'static>>) {
        let (phase, extension) = (self.phase.get(), NotifyState::ExtendTimeoutUsec(EXTENSION_US));
        let tracker = self.tracker.get().filter(|_| phase == Phase::Recovering);
        let progress = tracker.map(StartTracker::progress);
        let state = match phase {
            Phase::Recovering => self.is_advancing(progress).then_some(extension),
            Phase::Joining => Some(extension),
            Phase::Serving => Some(NotifyState::Ready),
            Phase::Stopping => Some(NotifyState::Stopping),
        };
        (progress.map_or_else(|| phase.status().to_owned(), |known| known.to_string()), state)
    }

    fn is_advancing(&self, progress: Option<StartProgress>) -> bool {
        let (mut watch, now) = (self.watch.get(), Duration::from_nanos(self.rt.now().as_nanos()));
        watch.observe(progress.unwrap_or(StartProgress::Log { done: 0, total: 0 }), now);
        self.watch.set(watch);
        watch.has_advanced(STUCK_AFTER, now)
    }

    /// Each message states the whole phase, so the next one replaces one that was lost.
    async fn report(&self) {
        let Some(sender) = &self.sender else { return };
        let (status, state) = self.state();
        let send = move || {
            let mut states: Vec<NotifyState<'_>> =
                vec![NotifyState::Watchdog, NotifyState::Status(&status)];
            if let Some(state) = state {
                states.insert(0, state);
            }
            notify(&states);
        };
        if let Err(error) = sender.run(send).await {
            tracing::warn!(%error, "cannot notify the service manager");
        }
    }
}

/// The time between two notifications.
pub(super) fn interval() -> Duration {
    sd_notify::watchdog_enabled().map_or(INTERVAL_MAX, |timeout| (timeout / 4).min(INTERVAL_MAX))
}

/// Reports a restart as a reload, because the process ID stays the same.
pub fn notify_restart(why: &str) {
    let (extension, status) =
        (NotifyState::ExtendTimeoutUsec(EXTENSION_US), NotifyState::Status(why));
    let mut states = vec![NotifyState::Reloading, NotifyState::Watchdog, extension, status];
    states.extend(NotifyState::monotonic_usec_now());
    notify(&states);
}

/// Reports that an ejected server is alive and idle.
pub(super) fn notify_idle() {
    notify(&[NotifyState::Ready, NotifyState::Watchdog, NotifyState::Status("ejected")]);
}

/// Keeps the service manager from killing a stopped server that must not release its lock yet.
pub(super) fn notify_quiescing() {
    let status = NotifyState::Status("waiting for its writes to the backing file system");
    notify(&[NotifyState::Watchdog, NotifyState::ExtendTimeoutUsec(EXTENSION_US), status]);
}

/// Does nothing without a service manager.
fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

#[cfg(test)]
mod tests {
    use bb_runtime::Executor;

    use super::*;

    #[test]
    fn stuck_recovery_gets_no_extension_but_the_wait_for_a_quorum_does() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let (phase, tracker) = (Cell::new(Phase::Recovering), OnceCell::new());
        let manager =
            ServiceManager { rt: rt.clone(), phase, tracker, watch: Cell::default(), sender: None };
        let extends = || matches!(manager.state().1, Some(NotifyState::ExtendTimeoutUsec(_)));
        assert!(extends());
        executor.block_on(async { rt.sleep(STUCK_AFTER).await });
        assert!(!extends());
        manager.phase.set(Phase::Joining);
        assert!(extends());
    }
}
