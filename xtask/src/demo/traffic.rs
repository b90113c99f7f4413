//! Shows which path the payload took, from the kernel's counters.

use std::path::Path;

use crate::Outcome;
use crate::vm::at;

const ADAPTERS: [&str; 2] = ["rxe0", "rxe1"];
/// Soft-RoCE counts packets, not bytes. This is the most payload that a RoCE packet carries.
const PACKET_BYTES_MAX: u64 = 4096;
/// TCP may carry this fraction of the payload's size, for the map and other control messages.
const TCP_SHARE_DIVISOR: u64 = 10;

/// Counters since boot, or their growth during a step.
#[derive(Clone, Copy)]
pub struct Counters {
    /// Packets that each adapter received.
    adapter_packets: [u64; 2],
    tcp_segments: u64,
    /// Bytes that the IP layer received: an upper bound of TCP's. Soft-RoCE delivers packets
    /// between queue pairs of one adapter without it.
    ip_bytes: u64,
}

/// The traffic of one step.
pub struct Traffic {
    step: &'static str,
    payload_bytes: u64,
    counted: Counters,
}

impl Counters {
    /// Reads the counters.
    pub fn read() -> Result<Self, String> {
        let read = |path: &str| std::fs::read_to_string(path).map_err(at(Path::new(path)));
        let mut adapter_packets = [0; 2];
        for (packets, adapter) in adapter_packets.iter_mut().zip(ADAPTERS) {
            let path = format!("/sys/class/infiniband/{adapter}/ports/1/hw_counters/rcvd_pkts");
            *packets = read(&path)?.trim().parse().map_err(|error| format!("{path}: {error}"))?;
        }
        let statistic = |path: &str, group: &str, name: &str| {
            field(&read(path)?, group, name).ok_or_else(|| format!("{path} has no {group} {name}"))
        };
        Ok(Self {
            adapter_packets,
            tcp_segments: statistic("/proc/net/snmp", "Tcp:", "InSegs")?,
            ip_bytes: statistic("/proc/net/netstat", "IpExt:", "InOctets")?,
        })
    }

    /// The traffic since these counters were read.
    pub fn until_now(self, step: &'static str, payload_bytes: u64) -> Result<Traffic, String> {
        let now = Self::read()?;
        let counted = Self {
            adapter_packets: [0, 1].map(|i| now.adapter_packets[i] - self.adapter_packets[i]),
            tcp_segments: now.tcp_segments - self.tcp_segments,
            ip_bytes: now.ip_bytes - self.ip_bytes,
        };
        Ok(Traffic { step, payload_bytes, counted })
    }
}

impl Traffic {
    /// Fails unless the adapters' counters account for the payload and TCP's do not.
    pub fn check(&self) -> Outcome {
        let Self { step, payload_bytes, counted } = self;
        let packets: u64 = counted.adapter_packets.iter().sum();
        if packets * PACKET_BYTES_MAX < *payload_bytes {
            return Err(format!(
                "{step}: {packets} RDMA packets cannot hold {payload_bytes} bytes"
            ));
        }
        if counted.ip_bytes > payload_bytes / TCP_SHARE_DIVISOR {
            let bytes = counted.ip_bytes;
            return Err(format!(
                "{step}: TCP/IP carried {bytes} bytes, payload is {payload_bytes}"
            ));
        }
        Ok(())
    }
}

/// Prints a table of steps.
pub fn print(steps: &[Traffic]) {
    println!(
        "\n{:<10} {:>14} {:>14} {:>13} {:>13} {:>13} {:>13}",
        "traffic",
        "payload bytes",
        "4 KiB packets",
        "rxe0 packets",
        "rxe1 packets",
        "TCP segments",
        "TCP/IP bytes"
    );
    for Traffic { step, payload_bytes, counted } in steps {
        let needed = payload_bytes.div_ceil(PACKET_BYTES_MAX);
        let Counters { adapter_packets: [first, second], tcp_segments, ip_bytes } = counted;
        println!(
            "{step:<10} {payload_bytes:>14} {needed:>14} {first:>13} {second:>13} \
             {tcp_segments:>13} {ip_bytes:>13}"
        );
    }
}

/// Finds a value in the format of `/proc/net/snmp`: per group, a line of names and one of values.
fn field(text: &str, group: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with(group));
    let mut pairs = lines.next()?.split(' ').zip(lines.next()?.split(' '));
    pairs.find(|(found, _)| *found == name)?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_are_found_by_group_and_name() {
        let text = "Udp: InSegs\nUdp: 1\nTcp: MaxConn InSegs\nTcp: -1 42\n";
        assert_eq!(field(text, "Tcp:", "InSegs"), Some(42));
        assert_eq!(field(text, "Tcp:", "OutSegs"), None);
    }

    #[test]
    fn payload_over_tcp_or_missing_from_the_adapters_fails() {
        let check = |adapter_packets, ip_bytes| {
            let counted = Counters { adapter_packets, tcp_segments: 0, ip_bytes };
            Traffic { step: "copy", payload_bytes: 100 * PACKET_BYTES_MAX, counted }.check()
        };
        assert!(check([50, 50], 1000).is_ok());
        assert!(check([50, 49], 1000).is_err());
        assert!(check([500, 500], 50 * PACKET_BYTES_MAX).is_err());
    }
}
