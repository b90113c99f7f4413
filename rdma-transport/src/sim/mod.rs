//! An in-memory network on virtual time, with the faults of a real one.
//!
//! The network exists outside the processes that it connects. It survives when one is killed, and
//! decides what that process's peers observe.

mod adapter;
mod config;
mod link_rate;
mod paths;
mod pipe;
mod setup;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::RailProtocol;
use bb_runtime::sync::Notify;
use bb_runtime::{Instant, Rt};

pub use config::{SimNetConfig, SimNetCounters};
pub use paths::PathFault;

use crate::Address;
use crate::codec::Decoder;
use crate::link::{Lane, Link, LinkError, Listener, LocalFuture, Network};
use crate::rails::Route;
use crate::rdma::limits::{QueuePairSlot, VerbsSettings};
use crate::rdma::{self, Side};
use adapter::SimQueuePair;
use paths::Paths;
use pipe::{Pipe, SimRecv, SimSend};
use setup::HostAdapter;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct HostId(u64);

/// One incarnation of a process at an address.
struct Host {
    rt: Rt,
    address: Address,
    alive: bool,
    adapter: Rc<HostAdapter>,
}

/// The accept queue of a listening address.
struct Port {
    host: HostId,
    arrived: RefCell<VecDeque<Link>>,
    changed: Notify,
}

pub(crate) struct Net {
    rt: Rt,
    config: RefCell<SimNetConfig>,
    counters: Cell<SimNetCounters>,
    hosts: RefCell<BTreeMap<HostId, Host>>,
    ports: RefCell<BTreeMap<Address, Rc<Port>>>,
    /// Both directions of each connection.
    pipes: RefCell<Vec<(Weak<Pipe>, Weak<Pipe>)>>,
    /// Blocked directions, as (from, to).
    blocked: RefCell<BTreeSet<(Address, Address)>>,
    /// Listening addresses whose connections drop all traffic.
    failed_rails: RefCell<BTreeSet<Address>>,
    /// Slow hosts, with the maximum extra latency of their frames in both directions.
    slow: RefCell<BTreeMap<Address, Duration>>,
    paths: RefCell<Paths>,
    links: RefCell<link_rate::Links>,
    subnet_manager_idle_at: Cell<Instant>,
}

/// The network of a simulation. Cheap to clone.
#[derive(Clone)]
pub struct SimNet {
    net: Rc<Net>,
}

impl SimNet {
    /// Creates a network that takes time and randomness from `rt`, which should belong to the root
    /// domain.
    pub fn new(rt: &Rt, config: SimNetConfig) -> Self {
        Self {
            net: Rc::new(Net {
                rt: rt.clone(),
                config: RefCell::new(config),
                counters: Cell::default(),
                hosts: RefCell::default(),
                ports: RefCell::default(),
                pipes: RefCell::default(),
                blocked: RefCell::default(),
                failed_rails: RefCell::default(),
                slow: RefCell::default(),
                paths: RefCell::default(),
                links: RefCell::default(),
                subnet_manager_idle_at: Cell::new(Instant::ZERO),
            }),
        }
    }

    /// Attaches a process that runs in `rt`'s domain under `address`. Clients need an address too,
    /// so that they can be partitioned. Killing the domain breaks the process's connections. After
    /// a restart, call this again with the new domain.
    pub fn host(&self, rt: &Rt, address: impl Into<Address>) -> Rc<dyn Network> {
        self.host_with(rt, address, VerbsSettings::default())
    }

    /// As [`SimNet::host`], with settings for the process's verbs connections.
    pub fn host_with(
        &self,
        rt: &Rt,
        address: impl Into<Address>,
        settings: VerbsSettings,
    ) -> Rc<dyn Network> {
        let adapter = HostAdapter::new(settings);
        let id = {
            let mut hosts = self.net.hosts.borrow_mut();
            let id = HostId(hosts.len() as u64);
            hosts
                .insert(id, Host { rt: rt.clone(), address: address.into(), alive: true, adapter });
            id
        };
        let guard = DeathGuard { net: Rc::downgrade(&self.net), host: id };
        rt.spawn(async move {
            let _guard = guard;
            std::future::pending::<()>().await;
        });
        Rc::new(SimHost { net: self.net.clone(), host: id })
    }

    /// Replaces the fault settings.
    pub fn set_config(&self, config: SimNetConfig) {
        *self.net.config.borrow_mut() = config;
    }

    /// The current fault settings.
    pub fn config(&self) -> SimNetConfig {
        self.net.config.borrow().clone()
    }

    /// Returns the counters.
    pub fn counters(&self) -> SimNetCounters {
        self.net.counters.get()
    }

    /// Blocks all traffic from `from` to `to`.
    pub fn block(&self, from: &Address, to: &Address) {
        self.net.blocked.borrow_mut().insert((from.clone(), to.clone()));
    }

    /// Blocks all traffic between `a` and `b`.
    pub fn partition(&self, a: &Address, b: &Address) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Undoes [`SimNet::block`] and [`SimNet::partition`] between `a` and `b`.
    pub fn heal(&self, a: &Address, b: &Address) {
        let mut blocked = self.net.blocked.borrow_mut();
        blocked.remove(&(a.clone(), b.clone()));
        blocked.remove(&(b.clone(), a.clone()));
    }

    /// Fails or restores a rail. A failed rail silently drops all traffic of the connections it
    /// accepted.
    pub fn set_rail_failed(&self, rail: &Address, is_failed: bool) {
        let mut failed = self.net.failed_rails.borrow_mut();
        if is_failed {
            failed.insert(rail.clone());
        } else {
            failed.remove(rail);
        }
    }

    /// Undoes all blocks, path faults and rail failures.
    pub fn heal_all(&self) {
        self.net.paths.take();
        self.net.failed_rails.borrow_mut().clear();
        self.net.blocked.borrow_mut().clear();
    }

    /// Adds up to `longest` of latency to each frame from and to `host`. Zero removes the delay.
    pub fn slow_down(&self, host: &Address, longest: Duration) {
        let mut slow = self.net.slow.borrow_mut();
        if longest.is_zero() {
            slow.remove(host);
        } else {
            slow.insert(host.clone(), longest);
        }
    }

    /// Resets every connection between `a` and `b`.
    pub fn reset_between(&self, a: &Address, b: &Address) {
        for (one, other) in self.net.live_pipes() {
            let from = self.net.address(one.from);
            let to = self.net.address(one.to);
            if (&from == a && &to == b) || (&from == b && &to == a) {
                self.net.reset(&one, &other);
            }
        }
    }
}

impl Net {
    fn count(&self, change: impl FnOnce(&mut SimNetCounters)) {
        let mut counters = self.counters.get();
        change(&mut counters);
        self.counters.set(counters);
    }

    fn chance(&self, ppm: u32) -> bool {
        // Skip the draw for a zero probability, so that a fault-free network consumes no random
        // numbers.
        ppm > 0 && self.rt.random_below(1_000_000) < u64::from(ppm)
    }

    fn latency(&self) -> Duration {
        let config = self.config.borrow();
        let spread = config.latency_max.saturating_sub(config.latency_min);
        let spread = u64::try_from(spread.as_nanos()).unwrap_or(u64::MAX);
        config.latency_min + Duration::from_nanos(self.rt.random_below(spread.saturating_add(1)))
    }

    /// Extra latency from a slow host at either end.
    fn slowness(&self, from: HostId, to: HostId) -> Duration {
        let slow = self.slow.borrow();
        if slow.is_empty() {
            return Duration::ZERO;
        }
        let of = |host| slow.get(&self.address(host)).copied().unwrap_or_default();
        let longest = u64::try_from(of(from).max(of(to)).as_nanos()).unwrap_or(u64::MAX);
        if longest == 0 {
            return Duration::ZERO;
        }
        self.count(|c| c.slowed += 1);
        Duration::from_nanos(self.rt.random_below(longest))
    }

    fn flip_bit(&self, bytes: &mut [u8]) {
        let bit = self.rt.random_below(bytes.len() as u64 * 8);
        let at = usize::try_from(bit / 8).expect("an index into the slice");
        bytes[at] ^= 1 << (bit % 8);
    }

    fn address(&self, host: HostId) -> Address {
        self.hosts.borrow()[&host].address.clone()
    }

    fn is_alive(&self, host: HostId) -> bool {
        self.hosts.borrow()[&host].alive
    }

    fn is_blocked(&self, from: HostId, to: HostId) -> bool {
        let blocked = self.blocked.borrow();
        !blocked.is_empty() && blocked.contains(&(self.address(from), self.address(to)))
            || self.is_path_down(from, to)
    }

    fn is_failed(&self, rail: &Address, ends: [HostId; 2]) -> bool {
        self.failed_rails.borrow().contains(rail)
            || ends.into_iter().any(|end| self.is_route_cut(end, rail))
    }

    /// Whether a frame sent now reaches its receiver. A frame to a dead process is dropped. The
    /// sender sees a reset if the process has restarted or has closed the connection.
    fn reaches(&self, out: &Pipe, back: &Pipe) -> bool {
        if self.is_failed(&out.rail, [out.from, out.to]) {
            self.count(|c| c.on_failed_rail += 1);
            return false;
        }
        if self.is_blocked(out.from, out.to) {
            return false;
        }
        let alive = self.is_alive(out.to);
        if alive && back.closed_at.get().is_none() {
            return true;
        }
        let address = self.address(out.to);
        let sends_reset =
            alive || self.hosts.borrow().values().any(|h| h.alive && h.address == address);
        if sends_reset && !self.is_blocked(out.to, out.from) {
            back.end_by(self.rt.now() + self.latency() + self.latency());
        }
        false
    }

    fn live_pipes(&self) -> Vec<(Rc<Pipe>, Rc<Pipe>)> {
        let mut pipes = self.pipes.borrow_mut();
        pipes.retain(|(one, other)| one.strong_count() > 0 && other.strong_count() > 0);
        pipes.iter().filter_map(|(one, other)| one.upgrade().zip(other.upgrade())).collect()
    }

    /// Resets a connection at both ends.
    fn reset(&self, one: &Pipe, other: &Pipe) {
        self.count(|c| c.resets += 1);
        let now = self.rt.now();
        for pipe in [one, other] {
            pipe.end_by(now + self.latency());
        }
    }

    /// Handles an orderly close of one end.
    fn closed(&self, out: &Pipe, back: &Pipe) {
        let now = self.rt.now();
        if out.closed_at.get().is_some() || !self.is_alive(out.from) {
            return;
        }
        out.closed_at.set(Some(now));
        back.end_by(now);
        back.drop_frames();
        if self.is_blocked(out.from, out.to) || self.is_failed(&out.rail, [out.from, out.to]) {
            // The close is not delivered. The peer notices when it next sends, or at the keepalive
            // timeout.
            out.end_by(now + self.config.borrow().keepalive);
        } else {
            // Data sent before the close arrives first.
            out.end_by((now + self.latency()).max(out.last_arrival()));
        }
    }

    /// Handles the death of a process.
    fn died(&self, host: HostId) {
        let address = {
            let mut hosts = self.hosts.borrow_mut();
            let Some(entry) = hosts.get_mut(&host) else { return };
            entry.alive = false;
            entry.address.clone()
        };
        let ours = self.ports.borrow().get(&address).is_some_and(|port| port.host == host);
        let port = if ours { self.ports.borrow_mut().remove(&address) } else { None };
        // Drop outside the borrow: the port may hold connections that were never accepted.
        drop(port);
        let now = self.rt.now();
        let silent = self.chance(self.config.borrow().half_open_ppm);
        self.count(|c| *(if silent { &mut c.died_silently } else { &mut c.died_with_reset }) += 1);
        for (one, other) in self.live_pipes() {
            let (out, back) = match (one.from == host, other.from == host) {
                (true, _) => (one, other),
                (_, true) => (other, one),
                _ => continue,
            };
            back.drop_frames();
            // The process's tasks may have been dropped just before this call. Their closes at this
            // same instant do not count as orderly.
            let orderly = out.closed_at.get().is_some_and(|at| at < now);
            if orderly {
                continue;
            }
            out.closed_at.set(Some(now));
            let keepalive = self.config.borrow().keepalive;
            let silent = silent || self.is_path_down(out.from, out.to);
            out.end_at(now + if silent { keepalive } else { self.latency() });
        }
    }
}

/// A guard held by a task in the process's domain. Reports the death when the domain is killed.
struct DeathGuard {
    net: Weak<Net>,
    host: HostId,
}

impl Drop for DeathGuard {
    fn drop(&mut self) {
        if let Some(net) = self.net.upgrade() {
            net.died(self.host);
        }
    }
}

struct SimHost {
    net: Rc<Net>,
    host: HostId,
}

impl Network for SimHost {
    fn connect(&self, to: &Address) -> LocalFuture<'static, Result<Link, LinkError>> {
        self.connect_route(&Route::main(to), Lane::Bulk)
    }

    /// A listener accepts both protocols; the route decides.
    fn connect_route(
        &self,
        route: &Route,
        _lane: Lane,
    ) -> LocalFuture<'static, Result<Link, LinkError>> {
        let (net, host, route) = (self.net.clone(), self.host, route.clone());
        Box::pin(async move { net.connect(host, &route).await })
    }

    fn check_verbs(&self) -> Result<(), String> {
        Ok(())
    }

    fn listen(&self, at: &Address) -> LocalFuture<'static, Result<Box<dyn Listener>, LinkError>> {
        let (net, host, at) = (self.net.clone(), self.host, at.clone());
        Box::pin(async move {
            let port = Rc::new(Port { host, arrived: RefCell::default(), changed: Notify::new() });
            let mut ports = net.ports.borrow_mut();
            if ports.contains_key(&at) {
                return Err(LinkError::Io(std::io::ErrorKind::AddrInUse.into()));
            }
            ports.insert(at.clone(), port.clone());
            drop(ports);
            let listener: Box<dyn Listener> = Box::new(SimListener { net, port, at });
            Ok(listener)
        })
    }
}

impl Net {
    async fn connect(self: &Rc<Self>, from: HostId, route: &Route) -> Result<Link, LinkError> {
        let to = &route.address;
        let near_slot = match route.protocol {
            RailProtocol::Tcp => None,
            RailProtocol::Verbs => Some(self.create_queue_pair(from, Side::Caller, from).await?),
        };
        self.rt.sleep(self.latency()).await;
        let port = self.ports.borrow().get(to).cloned();
        let refused = || {
            self.count(|c| c.connects_failed += 1);
            LinkError::Io(std::io::ErrorKind::ConnectionRefused.into())
        };
        let Some(port) = port else {
            let is_silent = self.paths.borrow().offline.contains(to);
            let wait = if is_silent { self.config.borrow().keepalive } else { self.latency() };
            self.rt.sleep(wait).await;
            return Err(refused());
        };
        if self.is_blocked(from, port.host)
            || self.is_blocked(port.host, from)
            || self.is_failed(to, [from, port.host])
        {
            self.count(|c| c.connects_failed += 1);
            // Wait as long as the kernel would. The caller's own timeout is shorter.
            let timeout = self.config.borrow().keepalive;
            self.rt.sleep(timeout).await;
            return Err(LinkError::Io(std::io::ErrorKind::TimedOut.into()));
        }
        let far_slot = match route.protocol {
            RailProtocol::Tcp => None,
            RailProtocol::Verbs => {
                Some(self.create_queue_pair(port.host, Side::Server, from).await?)
            }
        };
        if !self.is_alive(port.host) {
            return Err(refused());
        }
        let (out, back) = (Pipe::new(from, port.host, to), Pipe::new(port.host, from, to));
        self.pipes.borrow_mut().push((Rc::downgrade(&out), Rc::downgrade(&back)));
        let (near, far) = match near_slot.zip(far_slot) {
            None => (self.link(&out, &back), self.link(&back, &out)),
            Some((near_slot, far_slot)) => (
                self.rdma_link(&out, &back, Side::Caller, near_slot),
                self.rdma_link(&back, &out, Side::Server, far_slot),
            ),
        };
        self.rt.sleep(self.latency()).await;
        let still = self.ports.borrow().get(to).is_some_and(|now| Rc::ptr_eq(now, &port));
        if !still {
            return Err(refused());
        }
        port.arrived.borrow_mut().push_back(far);
        port.changed.notify_all();
        self.count(|c| c.connections += 1);
        Ok(near)
    }

    fn rdma_link(
        self: &Rc<Self>,
        out: &Rc<Pipe>,
        back: &Rc<Pipe>,
        side: Side,
        slot: QueuePairSlot,
    ) -> Link {
        let rt = self.hosts.borrow()[&out.from].rt.clone();
        rdma::link(&rt, SimQueuePair::new(self, &rt, out, back, slot), side, self.address(out.to).0)
    }

    fn link(self: &Rc<Self>, out: &Rc<Pipe>, back: &Rc<Pipe>) -> Link {
        Link {
            recv: Box::new(SimRecv {
                net: self.clone(),
                pipe: back.clone(),
                decoder: Decoder::default(),
                payload: Rc::default(),
            }),
            send: Rc::new(SimSend { net: self.clone(), out: out.clone(), back: back.clone() }),
            remote: self.address(out.to).0,
        }
    }
}

struct SimListener {
    net: Rc<Net>,
    port: Rc<Port>,
    at: Address,
}

impl Listener for SimListener {
    fn accept(&mut self) -> LocalFuture<'_, Result<Link, LinkError>> {
        Box::pin(async move {
            loop {
                let changed = self.port.changed.notified();
                let link = self.port.arrived.borrow_mut().pop_front();
                match link {
                    Some(link) => return Ok(link),
                    None => changed.await,
                }
            }
        })
    }

    fn address(&self) -> Address {
        self.at.clone()
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        let mut ports = self.net.ports.borrow_mut();
        let ours = ports.get(&self.at).is_some_and(|port| Rc::ptr_eq(port, &self.port));
        let port = if ours { ports.remove(&self.at) } else { None };
        drop(ports);
        drop(port);
        let waiting = std::mem::take(&mut *self.port.arrived.borrow_mut());
        drop(waiting);
    }
}
