//! Finds the peers that do not reply, and tests the network path to them.
//!
//! A request can be late because the peer's devices are busy. A probe has connections of its own
//! and needs no device, so it fails only if the path or the peer's process does.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::observations::LinkFault;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::Inner;
use super::routes::RouteSlot;
use crate::Address;
use crate::client_conn::Conn;
use crate::link::{Lane, LinkError};

/// The body of a ping that tests a path. It fills several packets, also with jumbo frames.
pub(super) const LARGE_PING_BYTES: usize = 32 << 10;
/// A connection that has been silent for this many samples gets a ping. Its requests may just be
/// long ones.
const SAMPLES_BEFORE_PING: u32 = 4;
/// A connection that has been silent for this many samples is unresponsive.
const SAMPLES_BEFORE_REPORT: u32 = 6;

impl Inner {
    /// See [`crate::Caller::sample_unresponsive`].
    pub(super) fn sample_unresponsive(&self) -> Vec<Address> {
        let mut peers = self.failed_peers.take();
        for routes in self.routes.borrow().values() {
            for conn in routes.slots().filter_map(|slot| slot.live()) {
                let (samples, lane) = (conn.sample_silence(), routes.lane);
                if samples == SAMPLES_BEFORE_PING {
                    self.rt.spawn(async move { conn.ping(lane, 0).await });
                } else if samples >= SAMPLES_BEFORE_REPORT {
                    peers.insert(routes.peer.clone());
                }
            }
        }
        peers.into_iter().collect()
    }
}

/// Tests the path to one peer. Dropping it closes its connections.
pub struct LinkProbe {
    client: Rc<Inner>,
    peer: Address,
    slots: Vec<RouteSlot>,
    /// The route that worked last. At first it is the main address, which costs no queue pair.
    preferred: Cell<usize>,
}

impl LinkProbe {
    pub(super) fn new(client: Rc<Inner>, peer: &Address) -> Self {
        let routes = client.routes(peer, Lane::Control);
        let slots: Vec<RouteSlot> = routes
            .slots()
            .map(|slot| RouteSlot { route: slot.route.clone(), state: RefCell::default() })
            .collect();
        Self { client, peer: peer.clone(), preferred: Cell::new(slots.len() - 1), slots }
    }

    /// Exchanges a small and a large message with the peer.
    ///
    /// # Errors
    /// No route has carried both within `limit`.
    pub async fn run(&self, limit: Duration) -> Result<(), LinkFault> {
        let (rt, fault) = (&self.client.rt, &Cell::new(LinkFault::NoReply));
        let attempt = |at: usize| async move {
            if at != self.preferred.get() {
                rt.sleep(limit / 4).await;
            }
            let works = self.exchange(&self.slots[at], limit, fault).await;
            if works {
                self.preferred.set(at);
            }
            works
        };
        let attempts: FuturesUnordered<_> = (0..self.slots.len()).map(attempt).collect();
        let works = rt.timeout(limit, attempts.any(std::future::ready)).await.unwrap_or(false);
        // TCP's backoff would keep a connection silent long after its path has recovered.
        self.close_except(works.then(|| self.preferred.get()));
        if works { Ok(()) } else { Err(fault.get()) }
    }

    /// A server can be slow to greet, as when a large job starts or munged is stopped. That is no
    /// fault of the path, so the probe then borrows an established connection.
    async fn connect(&self, slot: &RouteSlot, patience: Duration) -> Option<Rc<Conn>> {
        if let Some(conn) = slot.live() {
            return Some(conn);
        }
        let mut dial = Box::pin(self.client.dial(&slot.route.address, slot, Lane::Control));
        let early = self.client.rt.timeout(patience, &mut dial).await;
        let is_slow = !matches!(early, Ok(Ok(_))) && slot.state.borrow().was_reached;
        if is_slow && let Some(conn) = self.established() {
            return Some(conn);
        }
        let dialled = match early {
            Ok(dialled) => dialled,
            Err(_) => dial.await,
        };
        slot.state.borrow_mut().conn = dialled.ok().map(|(conn, _)| conn);
        slot.live()
    }

    fn established(&self) -> Option<Rc<Conn>> {
        [Lane::Control, Lane::Metadata, Lane::Bulk].into_iter().find_map(|lane| {
            self.client.routes(&self.peer, lane).slots().find_map(|slot| slot.live())
        })
    }

    async fn exchange(&self, slot: &RouteSlot, limit: Duration, fault: &Cell<LinkFault>) -> bool {
        let Some(conn) = self.connect(slot, limit / 2).await else { return false };
        if !conn.ping(Lane::Control, 0).await {
            return false;
        }
        fault.set(LinkFault::LargeMessages);
        conn.ping(Lane::Control, LARGE_PING_BYTES).await
    }

    fn close_except(&self, kept: Option<usize>) {
        let others = self.slots.iter().enumerate().filter(|(at, _)| Some(*at) != kept);
        others.filter_map(|(_, slot)| slot.live()).for_each(|conn| conn.close(&LinkError::Closed));
    }
}

impl Drop for LinkProbe {
    fn drop(&mut self) {
        self.close_except(None);
    }
}
