//! Upper bounds for single stages of the data path. They are measured in the same run as the whole
//! system, because the machine's speed varies from hour to hour.

mod memory;
mod tcp;

use crate::reference::Fallible;

/// One measurement of each limit.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Copy of uncached memory on one core, in GB/s.
    pub copy_gbps: f64,
    /// CRC32C of uncached memory on one core, in GB/s.
    pub crc_gbps: f64,
    /// Single-pass checksums and encoding of 2+1 groups on one core, in GB/s of data.
    pub seal_2_1_gbps: f64,
    /// Likewise for 4+2 groups.
    pub seal_4_2_gbps: f64,
    /// One loopback TCP stream of 1 MiB requests with Burstbay's socket options, in GB/s.
    pub tcp_gbps: f64,
    /// Median blocking round trip of 64 bytes between two cores, in microseconds.
    pub round_trip_us: f64,
}

/// Measures all limits, in about a second. With `small`, the run is only a smoke test.
///
/// # Errors
/// Fails on a network error.
pub fn measure(small: bool) -> Fallible<Limits> {
    // The full size exceeds the test machines' last-level caches.
    let bytes = if small { 8 << 20 } else { 256 << 20 };
    let copy_gbps = memory::copy(bytes);
    let crc_gbps = memory::crc(bytes);
    let seal_2_1_gbps = memory::seal_rate("2+1", bytes)?;
    let seal_4_2_gbps = memory::seal_rate("4+2", bytes)?;
    Ok(Limits {
        copy_gbps,
        crc_gbps,
        seal_2_1_gbps,
        seal_4_2_gbps,
        tcp_gbps: tcp::stream(bytes * 2)?,
        round_trip_us: tcp::round_trip_us()?,
    })
}
