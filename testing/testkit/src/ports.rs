//! Loopback ports that stay free until a server binds them, and while it restarts.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::Result;

/// Lower ports belong to services, such as GlusterFS, or are blocked by browsers.
const FIRST_PORT: u16 = 25_000;

/// The reservation of a TCP port. It holds the UDP port of the same number, which excludes every
/// other user of this module and which the kernel releases even after SIGKILL.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) number: u16,
    _lock: UdpSocket,
}

impl Port {
    /// Prefers the ports that the kernel does not assign by itself.
    pub(crate) fn reserve() -> Result<Self> {
        static SEARCHES: AtomicUsize = AtomicUsize::new(0);
        let ephemeral = ephemeral_ports();
        let (shared, mut private): (Vec<u16>, Vec<u16>) =
            (FIRST_PORT..=u16::MAX).partition(|port| ephemeral.contains(port));
        // Each search starts elsewhere, so that a leftover client does not reach a new cluster.
        let start = std::process::id() as usize * 61 + SEARCHES.fetch_add(1, Ordering::Relaxed);
        let start = start % private.len().max(1);
        private.rotate_left(start);
        let port = private.into_iter().chain(shared).find_map(Self::try_reserve);
        port.ok_or_else(|| format!("cannot bind any loopback port from {FIRST_PORT} on"))
    }

    fn try_reserve(number: u16) -> Option<Self> {
        let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
        Some(Self { number, _lock: lock })
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}

fn ephemeral_ports() -> RangeInclusive<u16> {
    let text =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut bounds = text.split_whitespace().filter_map(|word| word.parse().ok());
    bounds.next().unwrap_or(32_768)..=bounds.next().unwrap_or(60_999)
}

/// Reserves `count` ports on the loopback interface until this process exits.
pub fn free_addresses(count: usize) -> Result<Vec<String>> {
    static RESERVED: Mutex<Vec<Port>> = Mutex::new(Vec::new());
    let ports = (0..count).map(|_| Port::reserve()).collect::<Result<Vec<_>>>()?;
    let addresses = ports.iter().map(Port::address).collect();
    RESERVED.lock().unwrap_or_else(PoisonError::into_inner).extend(ports);
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_stays_reserved_while_its_server_is_down() {
        let (port, ephemeral) = (Port::reserve().unwrap(), ephemeral_ports());
        let has_no_choice = ephemeral.contains(&FIRST_PORT) && ephemeral.contains(&u16::MAX);
        assert!(has_no_choice || !ephemeral.contains(&port.number));
        drop(TcpListener::bind(port.address()).unwrap());
        assert!(Port::try_reserve(port.number).is_none());
    }

    #[test]
    fn port_of_another_program_is_skipped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(Port::try_reserve(listener.local_addr().unwrap().port()).is_none());
    }
}
