//! The accepting side: listeners, connection admission and shutdown.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bb_runtime::sync::Notify;
use bb_runtime::{BufPool, Instant, Rt};

use crate::admission::{Admitted, ConnectionLimits, ConnectionTable, Eviction, Group};
use crate::budget::{Budget, BudgetShare};
use crate::encryption::Policy;
use crate::handshake::{self, HandshakeError, Identity, Negotiated, Terms};
use crate::latch::Latch;
use crate::link::{Link, Listener};
use crate::log_limiter::LogLimiter;
use crate::{Address, Role, Service};

/// A new connection waits this long for a handshake to end before it evicts one.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(250);
/// The time between the TLS handshakes of one reactor. Each takes it up to half as long, before the
/// peer has proven anything, so leases and requests always have the other half.
const TLS_HANDSHAKE_INTERVAL: Duration = Duration::from_millis(1);
/// How often queue pairs are evicted for clients that were refused.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(500);

/// Server settings. They bound every resource that a peer can make the server hold.
#[derive(Clone)]
pub struct ServerConfig {
    /// The identity presented in the handshake.
    pub identity: Identity,
    /// The pool for received payload. `budget_bytes` of it must be reserved for this server, so
    /// that the granted windows are backed by memory.
    pub pool: BufPool,
    /// Limit on payload in flight over all connections, in bytes. At least 16 MiB.
    pub budget_bytes: u64,
    /// This server's share of the budget.
    pub budget_share: BudgetShare,
    /// Largest window of one connection, in bytes.
    pub window_bytes_max: u32,
    /// Maximum concurrent requests per connection. Further requests wait in the socket.
    pub requests_max: u64,
    /// Maximum concurrent handshakes. Further connections wait while handshakes succeed. Otherwise
    /// the oldest handshake of the machine with the most is closed.
    pub handshakes_max: usize,
    /// Handshake timeout.
    pub handshake_limit: Duration,
    /// The connection is closed if the peer accepts no data for this long, or does not deliver an
    /// announced payload within this time.
    pub stall_limit: Duration,
    /// Rate limiter for warnings about peers, shared by the servers of a process.
    pub log_limiter: LogLimiter,
    /// The connections of clients and their limits, shared by the servers of a process.
    pub connections: Arc<ConnectionTable>,
}

impl ServerConfig {
    /// The default settings.
    pub fn new(identity: Identity, pool: BufPool) -> Self {
        let budget_bytes = (pool.stats().total_bytes / 2).max(BudgetShare::bytes_min(1));
        Self {
            identity,
            pool,
            budget_bytes,
            budget_share: BudgetShare::Whole,
            window_bytes_max: 32 << 20,
            requests_max: 1024,
            handshakes_max: 64,
            handshake_limit: Duration::from_secs(5),
            stall_limit: Duration::from_secs(30),
            log_limiter: LogLimiter::default(),
            connections: ConnectionTable::new(ConnectionLimits::default(), &[]),
        }
    }
}

/// Counters of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ServerStats {
    /// Established connections.
    pub connections: u64,
    /// Total connections that completed their handshake.
    pub accepted: u64,
    /// Requests currently running.
    pub running: u64,
    /// Total requests passed to the service.
    pub requests: u64,
    /// Requests rejected without running because their deadline had passed.
    pub expired: u64,
    /// Peak payload in flight on one connection, in bytes.
    pub in_flight_bytes_max: u64,
    /// Connections closed for protocol violations, over all servers that share a [`LogLimiter`].
    pub bad_peers: u64,
    /// Log lines written about those connections.
    pub bad_peer_lines: u64,
}

pub(crate) struct ServerInner {
    pub(crate) rt: Rt,
    pub(crate) service: Rc<dyn Service>,
    pub(crate) config: ServerConfig,
    pub(crate) budget: Budget,
    pub(crate) log_limiter: LogLimiter,
    pub(crate) stats: RefCell<ServerStats>,
    pub(crate) changed: Notify,
    /// Set to stop accepting connections and requests.
    pub(crate) stopping: Latch,
    /// Set to cancel all remaining work.
    pub(crate) stopped: Latch,
    handshakes: RefCell<PendingHandshakes>,
    handshake_ended: Notify,
    /// No handshake has succeeded since a connection waited in vain for its turn.
    is_stalled: Cell<bool>,
    is_reclaiming: Cell<bool>,
    /// When the next TLS handshake may start.
    next_tls_at: Cell<Instant>,
}

/// Connections that are still in their handshake, in arrival order. Each has its remote address and
/// a latch that cancels it.
#[derive(Default)]
struct PendingHandshakes {
    last_id: u64,
    by_id: BTreeMap<u64, (Rc<str>, Latch)>,
}

impl PendingHandshakes {
    /// Registers a handshake, evicting another if there are already `max`.
    fn admit(&mut self, remote: &Rc<str>, max: usize) -> (u64, Latch) {
        if self.by_id.len() >= max {
            let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
            self.by_id.values().for_each(|(from, _)| *counts.entry(from).or_default() += 1);
            let busiest = counts.iter().max_by_key(|(_, count)| **count).map(|(from, _)| *from);
            let oldest = self.by_id.iter().find(|(_, (from, _))| Some(&**from) == busiest);
            if let Some((_, evicted)) =
                oldest.map(|(id, _)| *id).and_then(|id| self.by_id.remove(&id))
            {
                evicted.set();
            }
        }
        self.last_id += 1;
        let evicted = Latch::default();
        self.by_id.insert(self.last_id, (remote.clone(), evicted.clone()));
        (self.last_id, evicted)
    }
}

/// A running server. Dropping the handle does not stop it.
pub struct Server {
    inner: Rc<ServerInner>,
    address: Address,
}

impl Server {
    /// Serves `listener` with `service`, in tasks of `rt`'s domain.
    pub fn start(
        rt: &Rt,
        listener: Box<dyn Listener>,
        service: Rc<dyn Service>,
        config: ServerConfig,
    ) -> Self {
        config.connections.set_encryption(Policy::of(&*config.identity.auth).mode);
        let inner = Rc::new(ServerInner {
            rt: rt.clone(),
            service,
            budget: Budget::new(config.budget_bytes, config.budget_share, config.window_bytes_max),
            log_limiter: config.log_limiter.clone(),
            stats: RefCell::default(),
            changed: Notify::new(),
            stopping: Latch::default(),
            stopped: Latch::default(),
            handshakes: RefCell::default(),
            handshake_ended: Notify::new(),
            is_stalled: Cell::new(false),
            is_reclaiming: Cell::new(false),
            next_tls_at: Cell::new(Instant::ZERO),
            config,
        });
        let server = Self { inner, address: listener.address() };
        server.add_listener(listener);
        server
    }

    /// Also serves the connections of `listener`, within the same limits.
    pub fn add_listener(&self, mut listener: Box<dyn Listener>) {
        let server = self.inner.clone();
        self.inner.rt.spawn(async move {
            let stopping = server.stopping.clone();
            while let Some(accepted) = stopping.or(listener.accept()).await {
                match accepted {
                    Ok(link) => {
                        server.until_handshake_fits().await;
                        server.clone().accepted(link);
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        // The usual cause is running out of file descriptors. An immediate retry
                        // would spin.
                        server.rt.sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        });
    }

    /// The address of its first listener.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the counters.
    pub fn stats(&self) -> ServerStats {
        let (bad_peers, bad_peer_lines) = self.inner.log_limiter.counts();
        ServerStats { bad_peers, bad_peer_lines, ..*self.inner.stats.borrow() }
    }

    /// Stops accepting connections and requests, and waits up to `limit` for running requests to
    /// finish and their replies to be sent. Then cancels the rest and closes all connections.
    /// Returns true if everything finished in time. Must not be called from a request's task.
    pub async fn stop(&self, limit: Duration) -> bool {
        self.inner.stopping.set();
        let drained = async {
            // A connection counts until its last reply has been sent.
            while self.inner.stats.borrow().connections > 0 || self.inner.stats.borrow().running > 0
            {
                self.inner.changed.notified().await;
            }
        };
        let ended = self.inner.rt.timeout(limit, drained).await.is_ok();
        self.inner.stopped.set();
        ended
    }
}

impl ServerInner {
    /// When a job starts, evicting a handshake for each arrival would let none of them finish.
    async fn until_handshake_fits(&self) {
        while !self.is_stalled.get()
            && self.handshakes.borrow().by_id.len() >= self.config.handshakes_max
        {
            let ended = self.rt.timeout(HANDSHAKE_GRACE, self.handshake_ended.notified()).await;
            self.is_stalled.set(ended.is_err());
        }
    }

    /// Runs the handshake, and enters a client in the table of connections.
    async fn greet(
        self: &Rc<Self>,
        link: &mut Link,
    ) -> Result<(Negotiated, Option<(Admitted, Eviction)>), HandshakeError> {
        let (table, send) = (&self.config.connections, link.send.clone());
        let terms = |lane, role: Role| Terms {
            credit_bytes: self.budget.window(lane),
            refuses_data: role == Role::Client
                && !table.limits.allows_fallback
                && table.is_fallback(&*send, role),
        };
        let admit = |peer: &Negotiated| {
            self.is_stalled.set(false);
            let group = match peer.role {
                Role::Server => return Ok(None),
                Role::Client if send.is_one_sided() => {
                    self.start_reclaiming();
                    Group::Verbs
                }
                Role::Client if peer.is_admin => Group::Admin,
                Role::Client => Group::Tcp,
            };
            table.admit(group, self.rt.now()).map(Some)
        };
        // A handshake that is evicted while it waits has not used its turn.
        let pace = async || {
            while self.rt.now() < self.next_tls_at.get() {
                self.rt.sleep_until(self.next_tls_at.get()).await;
            }
            self.next_tls_at.set(self.rt.now() + TLS_HANDSHAKE_INTERVAL);
        };
        handshake::respond(link, &self.config.identity, terms, admit, pace).await
    }

    fn start_reclaiming(self: &Rc<Self>) {
        if self.is_reclaiming.replace(true) {
            return;
        }
        let server = self.clone();
        self.rt.spawn(async move {
            while server.stopping.or(server.rt.sleep(RECLAIM_INTERVAL)).await.is_some() {
                server.config.connections.reclaim_queue_pairs(server.rt.now());
            }
        });
    }

    fn accepted(self: Rc<Self>, mut link: Link) {
        let max = self.config.handshakes_max;
        let (handshake_id, evicted) = self.handshakes.borrow_mut().admit(&link.remote, max);
        let rt = self.rt.clone();
        rt.spawn(async move {
            let limit = self.config.handshake_limit;
            let hello = self.greet(&mut link);
            let negotiated = self.stopping.or(evicted.or(self.rt.timeout(limit, hello))).await;
            self.handshakes.borrow_mut().by_id.remove(&handshake_id);
            self.handshake_ended.notify_all();
            let reason = match negotiated {
                Some(None) => Some("too many concurrent handshakes".to_owned()),
                Some(Some(Ok(Ok((negotiated, admitted))))) => {
                    // In a new task, so that the handshake's memory is freed.
                    let server = self.clone();
                    self.rt.spawn(crate::server_conn::serve(server, link, negotiated, admitted));
                    return;
                }
                // The status reports refusals, which are no fault of the peer.
                Some(Some(Ok(Err(HandshakeError::Full(_))))) => None,
                Some(Some(Ok(Err(HandshakeError::Link(error)))))
                    if !error.is_protocol_violation() =>
                {
                    None
                }
                Some(Some(Ok(Err(error)))) => Some(error.to_string()),
                Some(Some(Err(_))) => Some("handshake timed out".to_owned()),
                None => None,
            };
            link.send.close();
            if let Some(why) = reason {
                self.log_limiter.log_closed(&self.rt, &link.remote, &why);
            }
        });
    }
}
