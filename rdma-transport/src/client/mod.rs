//! The calling side. It connects to peers on demand and reconnects when a connection is lost.

mod dial;
mod down_rails;
mod failover;
mod outages;
mod probe;
mod queue_pairs;
mod routes;
mod trust;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::{Code, Failure, Header, Rail, RailProtocol};
use bb_runtime::limiter::Rate;
use bb_runtime::{BufPool, Rt};

pub use self::trust::RenewAuth;
use crate::encryption::Workers;
use crate::handshake::Identity;
use crate::latch::Latch;
use crate::link::{Frame, Lane, LinkError, Network};
use crate::local::LocalService;
use crate::log_limiter::LogLimiter;
use crate::rails::{Interface, Route, RoutePolicy, moves_file_data};
use crate::{Address, CallError, CallFuture, Caller, LoadReport, Outgoing, Role, Service};
pub use probe::LinkProbe;
use routes::Routes;

const CONNECT_LIMIT: Duration = Duration::from_secs(3);

/// The identity to which servers account a client's requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Account {
    /// See [`Header::node`].
    pub node: u32,
    /// User id.
    pub uid: u32,
    /// Job id.
    pub job: u64,
}

/// Settings of the calling side.
#[derive(Clone)]
pub struct ClientConfig {
    /// The identity presented in the handshake.
    pub identity: Identity,
    /// The account to which requests are charged.
    pub account: Account,
    /// Buffers for copying scattered payload on calls to this process's own service.
    pub pool: BufPool,
    /// Timeout for connecting, including the handshake.
    pub connect_limit: Duration,
    /// Backoff after the first failed attempt. It doubles with each further failure.
    pub backoff_min: Duration,
    /// Maximum backoff.
    pub backoff_max: Duration,
    /// Maximum number of abandoned requests per connection. Beyond it, the connection is closed to
    /// reclaim their buffers.
    pub overdue_max: usize,
    /// How long after its deadline a request may still get a reply. The connection is then closed
    /// to reclaim the buffers.
    pub overdue_limit: Duration,
    /// The connection is closed if the peer accepts no data for this long.
    pub stall_limit: Duration,
    /// The interfaces to use. If it is empty, every rail that this machine supports is used.
    pub interfaces: Vec<Interface>,
    /// The most queue pairs that a client keeps.
    pub queue_pairs_max: usize,
    /// The rate at which a client opens queue pairs, each of which costs a path query.
    pub connect_rate: Rate,
    /// A connection is idle after this time without a request. An idle queue pair is pinged at this
    /// interval, and closed if the server does not reply. It must not be zero.
    pub idle_limit: Option<Duration>,
    /// Use the connections that servers reserve for administrators.
    pub is_admin: bool,
    /// Replaces the identity's method after a refusal, because the cluster key may have changed.
    pub renew_auth: Option<RenewAuth>,
}

impl ClientConfig {
    /// The timeout for connecting that leaves room to resolve an address and a path.
    pub fn connect_limit_for(resolve_timeout: Duration) -> Duration {
        (resolve_timeout.saturating_mul(2) + Duration::from_millis(600)).max(CONNECT_LIMIT)
    }

    /// The default settings.
    pub const fn new(identity: Identity, pool: BufPool) -> Self {
        Self {
            identity,
            account: Account { node: 0, uid: 0, job: 0 },
            pool,
            connect_limit: CONNECT_LIMIT,
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
            overdue_max: 256,
            overdue_limit: Duration::from_secs(10),
            stall_limit: Duration::from_secs(30),
            interfaces: Vec::new(),
            queue_pairs_max: usize::MAX,
            connect_rate: Rate::per_second(200),
            idle_limit: None,
            is_admin: false,
            renew_auth: None,
        }
    }
}

/// Counters of the calling side.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClientStats {
    /// Connection attempts.
    pub attempts: u64,
    /// Failed connection attempts.
    pub failures: u64,
    /// Batches of frames sent by the current connections.
    pub batches: u64,
    /// Calls to this process's own service, which bypass the network.
    pub local_calls: u64,
    /// Connections that were closed because their rail went silent while another one worked.
    pub failovers: u64,
}

struct Inner {
    rt: Rt,
    network: Rc<dyn Network>,
    config: Rc<ClientConfig>,
    cluster: RefCell<Vec<u8>>,
    /// The routes of peers, by main address. A peer without an entry has only that address.
    tiers: RefCell<BTreeMap<Address, Vec<Vec<Route>>>>,
    routes: RefCell<BTreeMap<(Address, Lane), Rc<Routes>>>,
    /// Checked when the first verbs rail appears, so that TCP clusters never load rdma-core.
    verbs: OnceCell<Result<(), String>>,
    warned_of_no_verbs: Cell<bool>,
    outages: outages::Outages,
    queue_pairs: queue_pairs::QueuePairs,
    /// Why the latest attempt to connect to a peer's main address failed.
    connect_errors: RefCell<BTreeMap<Address, String>>,
    /// The peers that have left a call without a reply since the last sample.
    failed_peers: RefCell<BTreeSet<Address>>,
    local: RefCell<Option<(Address, LocalService)>>,
    closed: Latch,
    trust: trust::Trust,
    workers: RefCell<Option<Weak<dyn Workers>>>,
    log_limiter: LogLimiter,
    stats: Cell<ClientStats>,
}

/// The RPC client. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    inner: Rc<Inner>,
}

impl Client {
    /// Creates a client on `network`. Its tasks run in `rt`'s domain.
    pub fn new(rt: &Rt, network: Rc<dyn Network>, config: ClientConfig) -> Self {
        Self {
            inner: Rc::new(Inner {
                rt: rt.clone(),
                network,
                cluster: RefCell::new(config.identity.cluster.clone()),
                trust: trust::Trust::new(&config),
                config: Rc::new(config),
                tiers: RefCell::default(),
                routes: RefCell::default(),
                verbs: OnceCell::new(),
                warned_of_no_verbs: Cell::new(false),
                outages: outages::Outages::default(),
                queue_pairs: queue_pairs::QueuePairs::default(),
                connect_errors: RefCell::default(),
                failed_peers: RefCell::default(),
                local: RefCell::default(),
                closed: Latch::default(),
                workers: RefCell::default(),
                log_limiter: LogLimiter::default(),
                stats: Cell::default(),
            }),
        }
    }

    /// Sets the cluster UUID once it is known. Connections to servers of other clusters are
    /// closed, and new connections require the server to match it.
    pub fn set_cluster(&self, cluster: Vec<u8>) {
        *self.inner.cluster.borrow_mut() = cluster;
        let routes = self.inner.routes.borrow();
        let slots = routes.values().flat_map(|routes| routes.slots());
        let foreign =
            slots.filter(|slot| !self.inner.accepts_cluster(&slot.state.borrow().cluster));
        for conn in foreign.filter_map(|slot| slot.live()) {
            conn.close(&LinkError::Closed);
        }
    }

    /// Routes calls to `address` directly to `service` in this process. The simulator never sets
    /// this, so that a node's messages to itself can be lost and delayed like any others.
    pub fn set_local(&self, address: Address, service: Rc<dyn Service>) {
        let local = LocalService::new(&self.inner.rt, service, &self.inner.config);
        *self.inner.local.borrow_mut() = Some((address, local));
    }

    /// Closes all connections and fails all later calls. This also happens when the last handle and
    /// the last call are dropped, unless the local service holds a handle. This method releases
    /// that service.
    pub fn close(&self) {
        self.inner.close();
    }

    /// Returns the counters.
    pub fn stats(&self) -> ClientStats {
        let routes = self.inner.routes.borrow();
        let slots = routes.values().flat_map(|routes| routes.slots());
        let batches = slots.filter_map(|slot| slot.live()).map(|conn| conn.batches()).sum();
        ClientStats { batches, ..self.inner.stats.get() }
    }

    /// Payload bytes in flight to `to` on `lane`, and the granted window. `None` if there is no
    /// connection.
    pub fn credit(&self, to: &Address, lane: Lane) -> Option<(u64, u64)> {
        let routes = self.inner.routes.borrow();
        let mut slots = routes.get(&(to.clone(), lane))?.slots();
        slots.find_map(|slot| slot.state.borrow().conn.as_ref().map(|conn| conn.credit()))
    }
}

impl Caller for Client {
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
        self.call_as(to, request, self.inner.config.account)
    }

    fn call_as(&self, to: &Address, request: Outgoing, account: Account) -> CallFuture {
        let (inner, to) = (self.inner.clone(), to.clone());
        bb_runtime::boxed(|| async move {
            let local = match &*inner.local.borrow() {
                Some((address, local)) if *address == to => Some(local.clone()),
                _ => None,
            };
            if let Some(local) = local {
                inner.count(|stats| stats.local_calls += 1);
                return local.call(request).await;
            }
            let result = inner.remote(&to, request, &account).await;
            if matches!(result, Err(CallError::TimedOut | CallError::Disconnected { .. })) {
                inner.failed_peers.borrow_mut().insert(to);
            }
            result
        })
    }

    fn set_rails(&self, servers: &[(&str, &[Rail])]) {
        self.inner.set_rails(servers);
    }

    fn set_cluster(&self, cluster: Vec<u8>) {
        Self::set_cluster(self, cluster);
    }

    fn set_workers(&self, workers: Weak<dyn Workers>) {
        *self.inner.workers.borrow_mut() = Some(workers);
    }

    fn write_peers_max(&self) -> Option<usize> {
        self.inner.is_rationed().then_some(self.inner.config.queue_pairs_max)
    }

    fn sample_unresponsive(&self) -> Vec<Address> {
        self.inner.sample_unresponsive()
    }

    fn link_probe(&self, to: &Address) -> Option<LinkProbe> {
        Some(LinkProbe::new(self.inner.clone(), to))
    }

    fn connect_error(&self, to: &Address) -> Option<String> {
        let errors = self.inner.connect_errors.borrow();
        // The number adds nothing to the system's text.
        errors.get(to)?.split(" (os error").next().map(str::to_owned)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

impl Inner {
    fn accepts_cluster(&self, cluster: &[u8]) -> bool {
        let pinned = self.cluster.borrow();
        pinned.is_empty() || *pinned == cluster
    }

    fn close(&self) {
        self.closed.set();
        let local = self.local.borrow_mut().take();
        let routes = std::mem::take(&mut *self.routes.borrow_mut());
        // Dropped outside of the borrows: the local service may hold a handle.
        drop(local);
        routes.values().flat_map(|routes| routes.slots()).for_each(|slot| slot.retire());
    }

    fn set_rails(&self, servers: &[(&str, &[Rail])]) {
        let role = self.config.identity.role;
        let mut rails = servers.iter().flat_map(|(_, rails)| *rails);
        let has_verbs =
            self.uses_verbs(rails.any(|rail| RoutePolicy::is_verbs_rail_for(role, rail)));
        let policy = RoutePolicy { role, interfaces: &self.config.interfaces, has_verbs };
        // An address may belong to a node that left and to its successor, which comes later.
        let servers: BTreeMap<&str, &[Rail]> = servers.iter().copied().collect();
        for (address, rails) in servers {
            let address = Address::from(address);
            let tiers = policy.tiers(&address, rails);
            let known = self.tiers.borrow().get(&address).map(|known| *known == tiers);
            if known.unwrap_or(tiers.len() == 1) {
                continue;
            }
            let mut all = self.routes.borrow_mut();
            let lanes = (address.clone(), Lane::Control)..=(address.clone(), Lane::Bulk);
            for ((_, lane), routes) in all.range_mut(lanes) {
                *routes = Routes::new(address.clone(), *lane, &tiers, Some(routes));
            }
            self.tiers.borrow_mut().insert(address, tiers);
        }
        self.update_ration();
    }

    /// Whether to use verbs rails. Warns once if the user requested them and they are unavailable.
    fn uses_verbs(&self, is_offered: bool) -> bool {
        let interfaces = &self.config.interfaces;
        let is_named = interfaces.iter().any(|one| one.protocol == RailProtocol::Verbs);
        if !is_named && !interfaces.is_empty() {
            return false;
        }
        let why = match is_offered.then(|| self.verbs.get_or_init(|| self.network.check_verbs())) {
            Some(Ok(())) => return true,
            Some(Err(why)) => why.as_str(),
            None => "the cluster offers no verbs rail",
        };
        if is_named && !self.warned_of_no_verbs.replace(true) {
            tracing::warn!(target: crate::rails::LOG_TARGET, "using TCP instead of verbs: {why}");
        }
        false
    }

    fn routes(&self, to: &Address, lane: Lane) -> Rc<Routes> {
        let mut routes = self.routes.borrow_mut();
        let create = || match self.tiers.borrow().get(to) {
            Some(tiers) => Routes::new(to.clone(), lane, tiers, None),
            None => Routes::new(to.clone(), lane, &[vec![Route::main(to)]], None),
        };
        routes.entry((to.clone(), lane)).or_insert_with(create).clone()
    }

    async fn remote(
        self: &Rc<Self>,
        to: &Address,
        request: Outgoing,
        account: &Account,
    ) -> Result<crate::CallReply, CallError> {
        let deadline = self.rt.cached_now() + request.deadline;
        let lane = Lane::of(request.class);
        let header = Header {
            fence: request.fence,
            target: request.target,
            node: account.node,
            uid: account.uid,
            job: account.job,
            ..Header::request(request.kind, request.class)
        };
        let held = request.payload.clone();
        let Some(frame) = Frame::new(header, request.body, request.payload) else {
            return Err(too_long());
        };
        let routes = self.routes(to, lane);
        let is_data = moves_file_data(request.kind) && self.config.identity.role == Role::Client;
        let conn = match self.established(&routes, is_data) {
            Some(conn) => conn,
            None => {
                // Boxed, because few calls need this large future.
                Box::pin(self.connected_within(routes, is_data, request.deadline)).await?
            }
        };
        if !conn.supports(request.kind) {
            let why = "the server's release lacks this request";
            let failure = bb_proto::Failure::new(bb_proto::Code::Unsupported, why);
            return Err(CallError::Refused(failure, crate::LoadReport::default()));
        }
        let call = conn.send(frame, held, request.sink, deadline);
        call.outcome(deadline.since(self.rt.cached_now())).await
    }

    fn count(&self, change: impl FnOnce(&mut ClientStats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }
}

/// The error for a request that exceeds the frame size. This is a local bug, reported like a
/// rejection by the server.
pub(crate) fn too_long() -> CallError {
    let failure = Failure::new(Code::Invalid, "the request exceeds the maximum frame size");
    CallError::Refused(failure, LoadReport::default())
}
