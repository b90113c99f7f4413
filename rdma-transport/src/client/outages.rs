//! Logs the start and the end of each route's outage.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bb_runtime::Instant;

use crate::rails::{LOG_TARGET, Route};

/// One failed interface takes down the routes to all servers, in every process of a job. Outages
/// within this time after a warning are logged at INFO level.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Outages {
    down: RefCell<Vec<Route>>,
    next_warning: Cell<Instant>,
}

impl Outages {
    pub(super) fn began(&self, route: &Route, why: &str, now: Instant) {
        let mut down = self.down.borrow_mut();
        if down.contains(route) {
            return;
        }
        down.push(route.clone());
        let text = format!("rail is down, using another route: {route}: {why}");
        if now >= self.next_warning.get() {
            self.next_warning.set(now + WARNING_INTERVAL);
            tracing::warn!(target: LOG_TARGET, "{text}");
        } else {
            tracing::info!(target: LOG_TARGET, "{text}");
        }
    }

    pub(super) fn current(&self) -> Vec<Route> {
        self.down.borrow().clone()
    }

    pub(super) fn ended(&self, route: &Route) {
        if self.down.borrow_mut().extract_if(.., |down| down == route).count() > 0 {
            tracing::info!(target: LOG_TARGET, "rail is up again: {route}");
        }
    }
}
