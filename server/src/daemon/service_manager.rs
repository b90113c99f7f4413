//! Notifications to systemd: readiness, status, the watchdog and the start timeout.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::{Rt, ThreadPool};
use sd_notify::NotifyState;

/// The longest time between two notifications.
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Each notification of a starting server moves its start timeout this far into the future.
const EXTENSION_US: u32 = 60_000_000;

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
            Self::Recovering => "replaying the commit log and checking the devices",
            Self::Joining => "waiting for a quorum of the cluster",
            Self::Serving => "serving",
            Self::Stopping => "handing over to the other servers",
        }
    }
}

/// The first reactor's link to the service manager. The reactor triggers each notification, so the
/// watchdog detects a reactor that hangs. A thread sends it, because the socket can block.
pub(super) struct ServiceManager {
    phase: Cell<Phase>,
    /// `None` without a service manager.
    sender: Option<ThreadPool>,
}

impl ServiceManager {
    /// Starts the periodic notifications.
    pub fn start(rt: &Rt) -> Rc<Self> {
        let sender = std::env::var_os("NOTIFY_SOCKET").map(|_| ThreadPool::new("notify", 1, 8));
        let manager = Rc::new(Self { phase: Cell::new(Phase::Recovering), sender });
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

    /// Reports a new phase.
    pub async fn enter(&self, phase: Phase) {
        if self.phase.get() != Phase::Stopping {
            self.phase.set(phase);
            self.report().await;
        }
    }

    /// Each message states the whole phase, so the next one replaces one that was lost.
    async fn report(&self) {
        let Some(sender) = &self.sender else { return };
        let phase = self.phase.get();
        let state = match phase {
            Phase::Recovering | Phase::Joining => NotifyState::ExtendTimeoutUsec(EXTENSION_US),
            Phase::Serving => NotifyState::Ready,
            Phase::Stopping => NotifyState::Stopping,
        };
        let states = [state, NotifyState::Watchdog, NotifyState::Status(phase.status())];
        if let Err(error) = sender.run(move || notify(&states)).await {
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

/// Does nothing without a service manager.
fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
