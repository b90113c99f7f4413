//! Failover from a rail that has gone silent.
//!
//! A dead link reports no error for seconds (verbs) or minutes (TCP), which is longer than a lease.
//! Silence alone proves nothing, because the server may be slow. A silent connection is therefore
//! closed only if a ping gets no reply on it while the same server replies over another route.

use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_runtime::Rt;
use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::Inner;
use super::routes::{RouteSlot, Routes};
use crate::Address;
use crate::client_conn::Conn;
use crate::link::{Lane, LinkError};

/// A rail that goes silent repeatedly rests for this long, and twice as long each further time.
const REST_MIN: Duration = Duration::from_secs(4);
const REST_DOUBLINGS_MAX: u32 = 6;
/// A connection that has lasted this long clears its rail's history.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// The probe interval. A failover takes three intervals. For control traffic, that must be well
/// below the two seconds after which a node is suspected. A ping on the bulk lane queues behind
/// payload.
const fn interval(lane: Lane) -> Duration {
    Duration::from_millis(match lane {
        Lane::Control => 200,
        Lane::Metadata => 400,
        Lane::Bulk => 1000,
    })
}

struct RailMonitor {
    rt: Rt,
    client: Weak<Inner>,
    peer: Address,
    lane: Lane,
    slot: Rc<RouteSlot>,
    conn: Rc<Conn>,
}

impl Inner {
    /// Starts a task that monitors the connection of `slot` for its lifetime, unless one is
    /// running.
    pub(super) fn monitor(self: &Rc<Self>, routes: &Routes, slot: &Rc<RouteSlot>, conn: &Rc<Conn>) {
        if std::mem::replace(&mut slot.state.borrow_mut().is_monitored, true) {
            return;
        }
        let monitor = RailMonitor {
            rt: self.rt.clone(),
            client: Rc::downgrade(self),
            peer: routes.peer.clone(),
            lane: routes.lane,
            slot: slot.clone(),
            conn: conn.clone(),
        };
        self.rt.spawn(async move { monitor.run().await });
    }
}

impl RailMonitor {
    async fn run(&self) {
        let interval = interval(self.lane);
        while self.conn.until_busy().await {
            let replies = self.conn.replies();
            self.rt.sleep(interval).await;
            if self.conn.replies() != replies {
                continue;
            }
            let replied_elsewhere = async {
                self.rt.sleep(interval).await;
                while !self.other_route_replies().await {
                    self.rt.sleep(interval).await;
                }
                // A server that has just resumed replies to both pings at about the same time.
                self.rt.sleep(interval).await;
            };
            let (here, elsewhere) = (pin!(self.conn.ping(self.lane, 0)), pin!(replied_elsewhere));
            let first = select(here, elsewhere).await;
            if matches!(first, Either::Right(_)) && self.conn.replies() == replies {
                self.abandon_rail();
            }
        }
    }

    fn abandon_rail(&self) {
        if let Some(client) = self.client.upgrade() {
            client.count(|stats| stats.failovers += 1);
            client.outages.began(&self.slot.route, "no reply", self.rt.now());
        }
        self.conn.close(&LinkError::Closed);
        let mut state = self.slot.state.borrow_mut();
        let earlier = if self.conn.age() < STABLE_AFTER { state.silences } else { 0 };
        state.silences = earlier.saturating_add(1);
        if let Some(doublings) = earlier.checked_sub(1) {
            state.retry_at =
                self.rt.now() + REST_MIN * (1_u32 << doublings.min(REST_DOUBLINGS_MAX));
        }
    }

    async fn other_route_replies(&self) -> bool {
        let Some(client) = self.client.upgrade().filter(|client| !client.closed.is_set()) else {
            return false;
        };
        let routes = client.routes(&self.peer, self.lane);
        let others = routes.slots().filter(|other| !Rc::ptr_eq(other, &self.slot));
        let probe = |other: &Rc<RouteSlot>| {
            let is_needed = other.live().is_none() && client.may_dial(&routes, other, false);
            let attempt = is_needed.then(|| client.start_attempt(&routes, other));
            let (other, changed) = (other.clone(), routes.changed.clone());
            async move {
                while attempt.as_ref().is_some_and(|attempt| attempt.borrow().is_none()) {
                    changed.notified().await;
                }
                let Some(conn) = other.live() else { return false };
                conn.ping(self.lane, 0).await
            }
        };
        let probes: FuturesUnordered<_> = others.map(probe).collect();
        drop(client);
        probes.any(std::future::ready).await
    }
}
