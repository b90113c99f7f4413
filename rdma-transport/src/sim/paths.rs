//! Lasting faults of the path between two hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::pipe::Pipe;
use super::{HostId, Net, SimNet};
use crate::Address;

/// Linux's shortest TCP retransmission timeout. It doubles with each further loss.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// Fast retransmit hides most losses within a burst, so a frame risks one timeout per burst.
const BURST_BYTES: usize = 16 << 10;

/// A fault of all routes between two hosts, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PathFault {
    /// This percentage of the packets is lost. Their retransmission delays the connection.
    Loses(u32),
    /// The path drops everything for the first duration, works for the second, and so on.
    Flaps(Duration, Duration),
    /// A frame of more bytes than this is lost, as with an MTU mismatch. It blocks its connection.
    DropsAbove(usize),
}

#[derive(Default)]
pub(super) struct Paths {
    faults: BTreeMap<(Address, Address), PathFault>,
    /// Callers, each with a listening address that it cannot reach.
    cut_routes: BTreeSet<(Address, Address)>,
    pub(super) offline: BTreeSet<Address>,
}

fn set_member<T: Ord>(set: &mut BTreeSet<T>, item: T, is_member: bool) {
    if is_member {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

impl SimNet {
    /// Sets or clears the fault between `a` and `b`.
    pub fn set_path_fault(&self, a: &Address, b: &Address, fault: Option<PathFault>) {
        let mut paths = self.net.paths.borrow_mut();
        for ends in [(a.clone(), b.clone()), (b.clone(), a.clone())] {
            match fault {
                Some(fault) => paths.faults.insert(ends, fault),
                None => paths.faults.remove(&ends),
            };
        }
    }

    /// Cuts or restores the connections that `caller` makes to one listening address, as a firewall
    /// would. Other rails, and connections in the opposite direction, keep working.
    pub fn set_route_cut(&self, caller: &Address, listener: &Address, is_cut: bool) {
        let route = (caller.clone(), listener.clone());
        set_member(&mut self.net.paths.borrow_mut().cut_routes, route, is_cut);
    }

    /// Disconnects a host from all others, or reconnects it.
    pub fn set_offline(&self, host: &Address, is_offline: bool) {
        set_member(&mut self.net.paths.borrow_mut().offline, host.clone(), is_offline);
    }
}

impl Net {
    fn path_fault(&self, from: HostId, to: HostId) -> Option<PathFault> {
        let paths = self.paths.borrow();
        if paths.faults.is_empty() {
            return None;
        }
        paths.faults.get(&(self.address(from), self.address(to))).copied()
    }

    /// Whether the path drops everything at the moment.
    pub(super) fn is_path_down(&self, from: HostId, to: HostId) -> bool {
        if let Some(PathFault::Flaps(down, up)) = self.path_fault(from, to)
            && u128::from(self.rt.now().as_nanos()) % (down + up).as_nanos().max(1)
                < down.as_nanos()
        {
            return true;
        }
        let paths = self.paths.borrow();
        let is_end = |offline: &Address, host| *offline == self.address(host);
        paths.offline.iter().any(|offline| is_end(offline, from) != is_end(offline, to))
    }

    pub(super) fn is_route_cut(&self, caller: HostId, listener: &Address) -> bool {
        let paths = self.paths.borrow();
        paths.cut_routes.iter().any(|(from, to)| to == listener && *from == self.address(caller))
    }

    /// The time that a frame spends in retransmissions. `None` means that it never arrives, and
    /// that its sender gives the connection up after `limit`.
    pub(super) fn retransmit(
        &self,
        out: &Pipe,
        back: &Pipe,
        bytes: usize,
        limit: Duration,
    ) -> Option<Duration> {
        let fault = self.path_fault(out.from, out.to);
        if out.is_stuck.get() {
            // The lost frames were not kept, so a reset takes the place of their late delivery.
            if fault.is_none() {
                self.reset(out, back);
            }
            return None;
        }
        let mut delay = Duration::ZERO;
        match fault {
            Some(PathFault::DropsAbove(most)) if bytes > most => delay = Duration::MAX,
            Some(PathFault::Loses(percent)) => {
                for _ in 0..=bytes / BURST_BYTES {
                    let mut timeout = RETRANSMISSION_TIMEOUT;
                    while delay <= limit && self.chance(percent * 10_000) {
                        delay += timeout;
                        timeout *= 2;
                    }
                }
            }
            _ => {}
        }
        if delay <= limit {
            return Some(delay);
        }
        out.is_stuck.set(true);
        back.end_by(self.rt.now() + limit);
        None
    }
}
