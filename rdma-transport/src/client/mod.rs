//! The calling side: connections to every peer, made when they are needed and made again when they
//! are lost.

mod dial;
mod failover;
mod outages;
mod routes;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{Code, Failure, Header, Rail, RailProtocol};
use bb_runtime::{BufPool, Rt};

use crate::handshake::Identity;
use crate::latch::Flag;
use crate::link::{Frame, Lane, Network};
use crate::local::Local;
use crate::log_limiter::Complaints;
use crate::rails::{Interface, Policy, Route};
use crate::{Address, CallError, CallFuture, Caller, Outgoing, Service, Vitals};
use routes::Routes;

/// For whom requests are made; servers account by it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Account {
    /// Node, as the client names it.
    pub node: u32,
    /// User id.
    pub uid: u32,
    /// Job id.
    pub job: u64,
}

/// Settings of the calling side.
#[derive(Clone)]
pub struct ClientConfig {
    /// What it says of itself.
    pub identity: Identity,
    /// For whom it calls.
    pub account: Account,
    /// For payload that must be gathered on the way to a service of this process.
    pub pool: BufPool,
    /// Time to connect and introduce itself.
    pub connect_limit: Duration,
    /// Pause after a first failed attempt; doubles with each further one.
    pub backoff_min: Duration,
    /// Longest pause.
    pub backoff_max: Duration,
    /// Abandoned requests of one connection beyond which it is closed, to have their buffers back.
    pub overdue_max: usize,
    /// Time after its deadline in which a request's answer may still come; then the connection is
    /// closed, for the same reason.
    pub overdue_limit: Duration,
    /// A peer that takes none of what is sent for so long is gone.
    pub stall_limit: Duration,
    /// The interfaces to use. If it is empty, every rail that this machine supports is used.
    pub interfaces: Vec<Interface>,
}

impl ClientConfig {
    /// Usual settings.
    pub const fn new(identity: Identity, pool: BufPool) -> Self {
        Self {
            identity,
            account: Account { node: 0, uid: 0, job: 0 },
            pool,
            connect_limit: Duration::from_secs(3),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
            overdue_max: 256,
            overdue_limit: Duration::from_secs(10),
            stall_limit: Duration::from_secs(30),
            interfaces: Vec::new(),
        }
    }
}

/// Figures of the calling side.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClientStats {
    /// Attempts to connect.
    pub attempts: u64,
    /// Attempts that failed.
    pub failures: u64,
    /// Batches of frames that the present connections sent.
    pub batches: u64,
    /// Calls that went to this process's own service without a network.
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
    local: RefCell<Option<(Address, Local)>>,
    closed: Flag,
    /// Some server has accepted us: what authentication needs is there.
    is_accepted: Cell<bool>,
    complaints: Complaints,
    stats: Cell<ClientStats>,
}

/// Calls servers. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    inner: Rc<Inner>,
}

impl Client {
    /// A caller over `network`; its tasks run in `rt`'s domain.
    pub fn new(rt: &Rt, network: Rc<dyn Network>, config: ClientConfig) -> Self {
        Self {
            inner: Rc::new(Inner {
                rt: rt.clone(),
                network,
                cluster: RefCell::new(config.identity.cluster.clone()),
                config: Rc::new(config),
                tiers: RefCell::default(),
                routes: RefCell::default(),
                verbs: OnceCell::new(),
                warned_of_no_verbs: Cell::new(false),
                outages: outages::Outages::default(),
                local: RefCell::default(),
                closed: Flag::default(),
                is_accepted: Cell::new(false),
                complaints: Complaints::default(),
                stats: Cell::default(),
            }),
        }
    }

    /// The cluster's UUID has become known; connections made from now on insist on it.
    pub fn set_cluster(&self, cluster: Vec<u8>) {
        *self.inner.cluster.borrow_mut() = cluster;
    }

    /// Calls to `address` go straight to `service`, which lives in this process. Never set in the
    /// simulator, where a node's messages to itself are to be lost and late like all others.
    pub fn set_local(&self, address: Address, service: Rc<dyn Service>) {
        let local = Local::new(&self.inner.rt, service, &self.inner.config);
        *self.inner.local.borrow_mut() = Some((address, local));
    }

    /// Ends all connections; calls fail from now on. Happens by itself when the last handle and
    /// the last call are gone, unless the local service holds a handle: it is let go here.
    pub fn close(&self) {
        self.inner.close();
    }

    /// Figures.
    pub fn stats(&self) -> ClientStats {
        let routes = self.inner.routes.borrow();
        let slots = routes.values().flat_map(|routes| routes.slots());
        let batches = slots.filter_map(|slot| slot.live()).map(|conn| conn.batches()).sum();
        ClientStats { batches, ..self.inner.stats.get() }
    }

    /// Payload bytes under way to `to` on `lane`, and the window granted there; `None` without a
    /// connection.
    pub fn credit(&self, to: &Address, lane: Lane) -> Option<(u64, u64)> {
        let routes = self.inner.routes.borrow();
        let mut slots = routes.get(&(to.clone(), lane))?.slots();
        slots.find_map(|slot| slot.state.borrow().conn.as_ref().map(|conn| conn.credit()))
    }
}

impl Caller for Client {
    fn call(&self, to: &Address, request: Outgoing) -> CallFuture {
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
            inner.remote(to, request).await
        })
    }

    fn set_rails(&self, servers: &[(&str, &[Rail])]) {
        self.inner.set_rails(servers);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

impl Inner {
    fn close(&self) {
        self.closed.raise();
        let local = self.local.borrow_mut().take();
        let routes = std::mem::take(&mut *self.routes.borrow_mut());
        // Dropped outside of the borrows: the local service may hold a handle.
        drop(local);
        routes.values().flat_map(|routes| routes.slots()).for_each(|slot| slot.retire());
    }

    fn set_rails(&self, servers: &[(&str, &[Rail])]) {
        let role = self.config.identity.role;
        let mut rails = servers.iter().flat_map(|(_, rails)| *rails);
        let has_verbs = self.uses_verbs(rails.any(|rail| Policy::is_verbs_rail_for(role, rail)));
        let policy = Policy { role, interfaces: &self.config.interfaces, has_verbs };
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
    }

    /// True if verbs rails are to be used. Warns once if the user asked for them in vain.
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
        self: Rc<Self>,
        to: Address,
        request: Outgoing,
    ) -> Result<crate::Answer, CallError> {
        let deadline = self.rt.turn_began() + request.deadline;
        let lane = Lane::of(request.class);
        let account = self.config.account;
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
        let routes = self.routes(&to, lane);
        let conn = match self.established(&routes) {
            Some(conn) => conn,
            None => {
                // In memory of its own: few calls need it.
                let connected = Box::pin(self.clone().connected(routes));
                let connected = self.rt.timeout(request.deadline, connected).await;
                connected.map_err(|_| CallError::TimedOut)??
            }
        };
        let call = conn.send(frame, held, request.sink, deadline);
        call.outcome(deadline.since(self.rt.turn_began())).await
    }

    fn count(&self, change: impl FnOnce(&mut ClientStats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }
}

/// A request that no frame can carry: our own bug, told like a refusal.
pub(crate) fn too_long() -> CallError {
    let failure = Failure::new(Code::Invalid, "the request exceeds a frame");
    CallError::Refused(failure, Vitals::default())
}
