//! Partial faults: a server keeps running, but a part of it or of its network does not work.

use std::time::Duration;

use bb_transport::Address;
use bb_transport::sim::PathFault;

use super::World;

/// The payload of an Ethernet frame without jumbo frames.
const MTU_BYTES: usize = 1500;

/// A kind of partial fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum PartialKind {
    /// Two servers cannot reach each other.
    Link,
    /// The packets, or only the connections, from one server to another are dropped.
    OneWay,
    /// The link between two servers loses packets.
    Lossy,
    /// The link between two servers fails and returns every few seconds.
    Flapping,
    /// One rail fails between two servers.
    Rail,
    /// The link between two servers drops only large packets.
    LargePackets,
    /// A server reaches no other server, and perhaps no client, but keeps its backing mount.
    Isolated,
    /// A host stops, and keeps its lock on the backing file system.
    Frozen,
    /// The backing mount hangs on one server.
    HungMount,
    /// The backing mount hangs on all servers.
    AllMountsHung,
    /// A server is isolated, and its writes to the backing file system hang and cannot be killed.
    HungWrite,
    /// One commit log is slow.
    SlowLog,
}

impl PartialKind {
    /// All kinds.
    pub const ALL: [Self; 12] = [
        Self::Link,
        Self::OneWay,
        Self::Lossy,
        Self::Flapping,
        Self::Rail,
        Self::LargePackets,
        Self::Isolated,
        Self::Frozen,
        Self::HungMount,
        Self::AllMountsHung,
        Self::HungWrite,
        Self::SlowLog,
    ];

    /// The name of its scenario.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Link => "partial-link",
            Self::OneWay => "partial-one-way",
            Self::Lossy => "partial-lossy",
            Self::Flapping => "partial-flapping",
            Self::Rail => "partial-rail",
            Self::LargePackets => "partial-large-packets",
            Self::Isolated => "partial-isolated",
            Self::Frozen => "partial-frozen",
            Self::HungMount => "partial-mount",
            Self::AllMountsHung => "partial-all-mounts",
            Self::HungWrite => "partial-hung-write",
            Self::SlowLog => "partial-slow-log",
        }
    }

    /// Whether it affects all routes between two servers, so that either may be taken out.
    pub const fn is_link(self) -> bool {
        matches!(self, Self::Link | Self::OneWay | Self::LargePackets) || self.is_intermittent()
    }

    /// Whether the link works at times.
    pub const fn is_intermittent(self) -> bool {
        matches!(self, Self::Lossy | Self::Flapping)
    }

    /// Whether the server may still change the backing file system, and cannot fence itself.
    pub const fn prevents_fencing(self) -> bool {
        matches!(self, Self::Frozen | Self::HungMount | Self::HungWrite)
    }
}

/// A partial fault. The numbers are positions in [`World::machines`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartialFault {
    /// The kind.
    pub kind: PartialKind,
    /// The faulty machine.
    pub machine: usize,
    /// The other end of a faulty link or rail.
    pub peer: usize,
}

impl PartialFault {
    /// The machines of which the cluster may take one out.
    pub fn suspects(&self) -> Vec<usize> {
        match self.kind {
            PartialKind::Rail | PartialKind::AllMountsHung => Vec::new(),
            kind if kind.is_link() => vec![self.machine, self.peer],
            _ => vec![self.machine],
        }
    }
}

/// A fault that lasts until this is dropped.
#[must_use = "the fault ends when this is dropped"]
pub struct ActiveFault<'a> {
    world: &'a World,
    fault: PartialFault,
    /// Selects the severity or the form of the fault.
    variant: usize,
}

impl World {
    /// Starts a fault, with a random severity. A rail fault needs a world with rails.
    pub fn inject(&self, fault: PartialFault) -> ActiveFault<'_> {
        let variant = usize::try_from(self.draw(4)).unwrap_or(0);
        tracing::debug!(?fault, variant, "partial fault");
        self.tally.borrow_mut().partial[fault.kind as usize] += 1;
        let active = ActiveFault { world: self, fault, variant };
        active.set(true);
        active
    }
}

impl ActiveFault<'_> {
    fn set(&self, on: bool) {
        let (world, net, variant) = (self.world, &self.world.net, self.variant);
        let (machine, peer) =
            (&world.machines[self.fault.machine], &world.machines[self.fault.peer]);
        let (a, b) = (&machine.address, &peer.address);
        let path = |fault: PathFault| net.set_path_fault(a, b, on.then_some(fault));
        match self.fault.kind {
            PartialKind::OneWay if variant < 2 => net.set_route_cut(a, b, on),
            PartialKind::Link | PartialKind::OneWay if !on => net.heal(a, b),
            PartialKind::Link => net.partition(a, b),
            PartialKind::OneWay => net.block(a, b),
            PartialKind::Lossy => path(PathFault::Loses([5, 20, 40, 70][variant])),
            PartialKind::Flapping => {
                let (down, up) = [(1, 1), (4, 1), (5, 5), (12, 15)][variant];
                path(PathFault::Flaps(Duration::from_secs(down), Duration::from_secs(up)));
            }
            PartialKind::LargePackets => path(PathFault::DropsAbove(MTU_BYTES)),
            PartialKind::Rail => {
                for (caller, server) in [(a, peer), (b, machine)] {
                    // Servers use the last rail in every layout.
                    let rail = server.rails().pop().expect("the world has rails");
                    net.set_route_cut(caller, &rail.address.as_str().into(), on);
                }
            }
            PartialKind::Isolated => self.isolate(a, on),
            PartialKind::Frozen => {
                net.set_offline(a, on);
                if on { machine.freeze() } else { machine.thaw() }
            }
            PartialKind::HungMount => world.bfs.hang_mount(machine.number(), on),
            PartialKind::AllMountsHung => {
                (0..world.machines.len()).for_each(|host| world.bfs.hang_mount(host, on));
            }
            PartialKind::HungWrite => {
                world.bfs.hang_writes(machine.number(), on);
                self.isolate(a, on);
            }
            PartialKind::SlowLog => {
                let extra_ms = if on { [5, 10, 50, 300][variant] } else { 0 };
                machine.log_disk.set_extra_latency(Duration::from_millis(extra_ms));
            }
        }
    }

    fn isolate(&self, own: &Address, on: bool) {
        let net = &self.world.net;
        if self.variant < 2 {
            return net.set_offline(own, on);
        }
        for other in self.world.machines.iter().filter(|other| other.address != *own) {
            if on { net.partition(own, &other.address) } else { net.heal(own, &other.address) }
        }
    }
}

impl Drop for ActiveFault<'_> {
    fn drop(&mut self) {
        self.set(false);
    }
}
