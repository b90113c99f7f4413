//! Decides when a client may open a queue pair: within its limit, and at its pace (decision 45).
//!
//! A client is *rationed* if its limit does not cover every rail of every server. It then opens
//! queue pairs only for file data, and only one for each server. Servers are not limited.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::RailProtocol;
use bb_runtime::Instant;
use bb_runtime::limiter::{TokenBucket, WaitMeter};

use super::Inner;
use super::routes::{RouteSlot, Routes};
use crate::Role;
use crate::rails::Route;

/// Connects may run ahead of their rate by this time.
const BURST: Duration = Duration::from_millis(100);
/// A queue pair that was used more recently is not given up while TCP can carry the request.
/// Random access to many servers would otherwise connect for every request.
const UNUSED_MIN: Duration = Duration::from_secs(5);
/// Clients use the control lane and the bulk lane.
const CLIENT_LANES: usize = 2;

pub(super) struct QueuePairs {
    /// The routes that have a queue pair or an attempt, and some whose connection has ended.
    holders: RefCell<Vec<Rc<RouteSlot>>>,
    pace: TokenBucket,
    is_rationed: Cell<bool>,
    /// Spreads the processes of a job over the rails.
    first_rail: OnceCell<usize>,
}

impl Default for QueuePairs {
    fn default() -> Self {
        Self {
            holders: RefCell::default(),
            pace: TokenBucket::new(BURST, WaitMeter::default()),
            is_rationed: Cell::new(false),
            first_rail: OnceCell::new(),
        }
    }
}

impl Inner {
    pub(super) fn is_limited(&self, route: &Route) -> bool {
        route.protocol == RailProtocol::Verbs && self.config.identity.role == Role::Client
    }

    pub(super) fn is_rationed(&self) -> bool {
        self.queue_pairs.is_rationed.get()
    }

    /// Must be called when the routes have changed.
    pub(super) fn update_ration(&self) {
        let tiers = self.tiers.borrow();
        let routes = tiers.values().flatten().flatten().filter(|route| self.is_limited(route));
        let wanted = routes.count() * CLIENT_LANES;
        self.queue_pairs.is_rationed.set(wanted > self.config.queue_pairs_max);
    }

    /// Whether a request may connect `slot`, or wait for its attempt. This may close an unused
    /// queue pair to make room.
    pub(super) fn may_dial(&self, routes: &Routes, slot: &Rc<RouteSlot>, is_data: bool) -> bool {
        if !self.is_limited(&slot.route) {
            return true;
        }
        if self.is_rationed() && !is_data {
            return false;
        }
        let now = self.rt.cached_now();
        let state = slot.state.borrow();
        if state.attempt.is_some() {
            return is_data || state.paced_until <= now;
        }
        // The client does not retry a full server before the backoff ends, even for file data.
        if state.limit_reached.is_some() && now < state.retry_at {
            return false;
        }
        let is_due = self.queue_pairs.pace.has(now, Duration::ZERO);
        if is_due && !self.is_rationed() {
            return true;
        }
        is_data
            && self.is_next_rail(routes, slot)
            && (self.has_room() || (is_due && self.give_up_one(routes.forbids_fallback())))
    }

    /// True if the server has no queue pair yet, and `slot` is the rail to try.
    fn is_next_rail(&self, routes: &Routes, slot: &Rc<RouteSlot>) -> bool {
        // A client's verbs routes are its first tier.
        let rails = &routes.tiers[0];
        if rails.iter().any(|rail| rail.is_in_use()) {
            return false;
        }
        let QueuePairs { first_rail, holders, .. } = &self.queue_pairs;
        let random = || usize::try_from(self.rt.random_below(1 << 16)).unwrap_or(0);
        let first = first_rail.get_or_init(random) + holders.borrow().len();
        let in_turn = rails.iter().cycle().skip(first % rails.len()).take(rails.len());
        let best =
            in_turn.min_by_key(|rail| rail.has_failed().then(|| rail.state.borrow().retry_at));
        best.is_some_and(|best| Rc::ptr_eq(best, slot))
    }

    fn has_room(&self) -> bool {
        let holders = self.queue_pairs.holders.borrow();
        holders.iter().filter(|slot| slot.is_in_use()).count() < self.config.queue_pairs_max
    }

    /// Closes the least recently used queue pair that has no request in flight.
    fn give_up_one(&self, is_only_way: bool) -> bool {
        let holders = self.queue_pairs.holders.borrow();
        let open = holders.iter().filter_map(|slot| slot.live());
        let idle = open.filter_map(|conn| Some((conn.unused_for()?, conn)));
        // A connection without a reply was opened for a request that is about to be retried.
        let spare = idle
            .filter(|(unused, conn)| *unused >= UNUSED_MIN || (is_only_way && conn.replies() > 0));
        let Some((_, conn)) = spare.max_by_key(|(unused, _)| *unused) else { return false };
        conn.release();
        true
    }

    /// Counts an attempt that is about to start. Returns the time that it must wait for, if any.
    pub(super) fn reserve(&self, slot: &Rc<RouteSlot>) -> Option<Instant> {
        if !self.is_limited(&slot.route) {
            return None;
        }
        let mut holders = self.queue_pairs.holders.borrow_mut();
        holders.retain(|other| !Rc::ptr_eq(other, slot) && other.is_in_use());
        holders.push(slot.clone());
        let (now, interval) = (self.rt.now(), self.config.connect_rate.cost(1));
        let wait = self.queue_pairs.pace.charge(now, interval).since(now);
        // The ranks of a job start together, so each connects at a random time in its interval.
        (!wait.is_zero()).then(|| now + (wait - self.random_part(wait.min(interval))))
    }

    pub(super) fn random_part(&self, whole: Duration) -> Duration {
        let nanos = u64::try_from(whole.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.rt.random_below(nanos.saturating_add(1)))
    }
}
