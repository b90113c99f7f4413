//! The connections to one peer on one lane, one per route, and the choice among them for each
//! request.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use crate::client_conn::Conn;
use crate::link::{Lane, LinkError};
use crate::rails::Route;
use crate::{Address, CallError};

pub(super) type Connected = Result<Rc<Conn>, CallError>;

/// One attempt to connect. All calls that need the route wait for the same attempt.
pub(super) type Attempt = Rc<RefCell<Option<Connected>>>;

/// One route, and the state of its connection.
pub(super) struct RouteSlot {
    pub(super) route: Route,
    pub(super) state: RefCell<SlotState>,
}

#[derive(Default)]
pub(super) struct SlotState {
    pub(super) conn: Option<Rc<Conn>>,
    /// UUID of the cluster that the peer of `conn` belongs to.
    pub(super) cluster: Vec<u8>,
    pub(super) attempt: Option<Attempt>,
    /// Consecutive failed attempts.
    pub(super) failures: u32,
    /// Consecutive attempts that reached the server and timed out in the handshake.
    pub(super) slow_handshakes: u32,
    /// Consecutive connections that were abandoned because they went silent.
    pub(super) silences: u32,
    /// The latest attempt has reached the server, whatever became of its handshake.
    pub(super) was_reached: bool,
    pub(super) not_before: Instant,
    /// Earliest next attempt while another route carries the requests.
    pub(super) retry_at: Instant,
    /// The last attempt failed, or the last connection was lost.
    pub(super) has_failed: bool,
    /// The error of the last attempt, if a limit on connections was its cause.
    pub(super) limit_reached: Option<CallError>,
    /// The connect rate delays the attempt until this time.
    pub(super) paced_until: Instant,
    /// A task monitors `conn` for silence.
    pub(super) is_monitored: bool,
    /// The peer no longer has this route, or the client was closed.
    pub(super) is_retired: bool,
}

impl RouteSlot {
    pub(super) fn live(&self) -> Option<Rc<Conn>> {
        self.state
            .borrow()
            .conn
            .as_ref()
            .filter(|conn| !conn.is_closed() && !conn.is_released())
            .cloned()
    }

    /// True if the route has a connection or an attempt.
    pub(super) fn is_in_use(&self) -> bool {
        self.state.borrow().attempt.is_some() || self.live().is_some()
    }

    pub(super) fn has_failed(&self) -> bool {
        let state = self.state.borrow();
        state.has_failed
            || state.conn.as_ref().is_some_and(|conn| conn.is_closed() && !conn.is_released())
    }

    pub(super) fn retire(&self) {
        self.state.borrow_mut().is_retired = true;
        let conn = self.state.borrow().conn.clone();
        if let Some(conn) = conn {
            conn.close(&LinkError::Closed);
        }
    }
}

pub(super) struct Routes {
    /// The peer's main address.
    pub(super) peer: Address,
    pub(super) lane: Lane,
    /// Tiers in order of preference. No tier is empty.
    pub(super) tiers: Vec<Vec<Rc<RouteSlot>>>,
    /// When calls first found no connection.
    pub(super) down_since: Cell<Option<Instant>>,
    /// Notified when an attempt ends. Shared with earlier sets of routes, whose attempts may still
    /// be running.
    pub(super) changed: Notify,
    round_robin: Cell<usize>,
}

impl Routes {
    /// Takes over the connections of `before` that are still wanted, and closes the others.
    pub(super) fn new(
        peer: Address,
        lane: Lane,
        tiers: &[Vec<Route>],
        before: Option<&Self>,
    ) -> Rc<Self> {
        let mut old: Vec<Rc<RouteSlot>> =
            before.into_iter().flat_map(Self::slots).cloned().collect();
        let mut slot = |route: &Route| match old.iter().position(|slot| slot.route == *route) {
            Some(at) => old.swap_remove(at),
            None => Rc::new(RouteSlot { route: route.clone(), state: RefCell::default() }),
        };
        let tiers = tiers.iter().map(|tier| tier.iter().map(&mut slot).collect()).collect();
        old.iter().for_each(|slot| slot.retire());
        let changed = before.map_or_else(Notify::new, |before| before.changed.clone());
        Rc::new(Self {
            peer,
            lane,
            tiers,
            down_since: Cell::new(None),
            changed,
            round_robin: Cell::new(0),
        })
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Rc<RouteSlot>> {
        self.tiers.iter().flatten()
    }

    pub(super) const fn has_alternatives(&self) -> bool {
        self.tiers.len() > 1
    }

    /// True if the server forbids file data on its main address, and no TCP rail works.
    pub(super) fn forbids_fallback(&self) -> bool {
        self.pick(true).is_none() && self.slots().any(|slot| slot.live().is_some())
    }

    /// True if a route before `tier` is connecting, and is expected to work.
    pub(super) fn expects_better(&self, tier: usize) -> bool {
        let mut better = self.tiers[..tier].iter().flatten();
        better.any(|slot| slot.state.borrow().attempt.is_some() && !slot.has_failed())
    }

    /// The error for a call that has had no connection since `began`, if a limit is the cause.
    pub(super) fn held_back(&self, began: Instant) -> Option<CallError> {
        self.slots().find_map(|slot| {
            let state = slot.state.borrow();
            if state.attempt.is_some() && !state.has_failed && state.paced_until > began {
                let why = "this job's connections are paced by the setting `connect_rate`";
                return Some(CallError::connection_wait(why));
            }
            state.limit_reached.clone()
        })
    }

    /// Picks a connection from the best tier that has one, and returns it with its tier and slot.
    /// Bulk requests use the tier's connections round-robin. The other lanes carry little traffic
    /// and stay on one.
    pub(super) fn pick(&self, is_data: bool) -> Option<(usize, &Rc<RouteSlot>, Rc<Conn>)> {
        self.tiers.iter().enumerate().find_map(|(tier, slots)| {
            let first = if self.lane == Lane::Bulk { self.round_robin.get() } else { 0 };
            (first..first + slots.len()).find_map(|at| {
                let at = at % slots.len();
                let conn = slots[at].live().filter(|conn| !(is_data && conn.refuses_data))?;
                self.round_robin.set(at + 1);
                self.down_since.set(None);
                Some((tier, &slots[at], conn))
            })
        })
    }
}
