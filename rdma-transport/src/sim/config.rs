//! Fault settings and fault counters of the simulated network.

use std::time::Duration;

/// Fault settings. Probabilities are in parts per million, per frame unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimNetConfig {
    /// Minimum one-way latency.
    pub latency_min: Duration,
    /// Maximum one-way latency without faults.
    pub latency_max: Duration,
    /// The rate of each host's link in each direction, in Gb/s. `None` is unlimited.
    pub link_gigabits: Option<u64>,
    /// A frame is lost while its connection stays up. This is harsher than TCP, so code that
    /// tolerates it also works on TCP.
    pub loss_ppm: u32,
    /// A frame arrives twice.
    pub duplicate_ppm: u32,
    /// A frame may overtake earlier frames.
    pub reorder_ppm: u32,
    /// A frame is delayed by up to `late_max`, and others overtake it.
    pub late_ppm: u32,
    /// An RDMA WRITE is delayed by up to `late_max`, and stalls its connection.
    pub late_write_ppm: u32,
    /// Maximum delay for `late_ppm` and `late_write_ppm`.
    pub late_max: Duration,
    /// The connection is reset instead of carrying the frame.
    pub reset_ppm: u32,
    /// A bit of header or body flips.
    pub corrupt_ppm: u32,
    /// A bit of the payload flips. The transport does not verify payload; its consumer must.
    pub corrupt_payload_ppm: u32,
    /// The receiver stalls for up to `slow_max` before it takes the frame.
    pub slow_ppm: u32,
    /// Maximum stall for `slow_ppm`.
    pub slow_max: Duration,
    /// Per host failure: the connections stay half-open, as after a power loss. Peers notice only
    /// when the restarted host resets them or `keepalive` expires. Otherwise peers notice
    /// immediately, as after a killed process.
    pub half_open_ppm: u32,
    /// Time after which a dead peer is detected without traffic.
    pub keepalive: Duration,
    /// Bytes that may be in flight in one direction of a connection before the sender blocks.
    pub window_bytes: usize,
    /// Queue pairs that the adapter of each host supports.
    pub adapter_queue_pairs: u32,
    /// Time to create a queue pair, and again to destroy it. A host does one at a time.
    pub queue_setup: Duration,
    /// Time that the subnet manager takes for a path query. It answers one at a time.
    pub path_query: Duration,
    /// Per verbs connection: its path query is lost.
    pub path_query_loss_ppm: u32,
}

impl SimNetConfig {
    /// No faults.
    pub const fn fault_free() -> Self {
        Self {
            latency_min: Duration::from_micros(20),
            latency_max: Duration::from_micros(80),
            link_gigabits: None,
            loss_ppm: 0,
            duplicate_ppm: 0,
            reorder_ppm: 0,
            late_ppm: 0,
            late_write_ppm: 0,
            late_max: Duration::from_secs(20),
            reset_ppm: 0,
            corrupt_ppm: 0,
            corrupt_payload_ppm: 0,
            slow_ppm: 0,
            slow_max: Duration::from_millis(50),
            half_open_ppm: 0,
            keepalive: Duration::from_secs(120),
            window_bytes: 4 << 20,
            adapter_queue_pairs: 1 << 17,
            queue_setup: Duration::ZERO,
            path_query: Duration::ZERO,
            path_query_loss_ppm: 0,
        }
    }

    /// Occasional faults of most kinds.
    pub const fn faulty() -> Self {
        Self {
            latency_max: Duration::from_millis(2),
            loss_ppm: 2_000,
            duplicate_ppm: 5_000,
            reorder_ppm: 100_000,
            late_ppm: 2_000,
            late_write_ppm: 20_000,
            reset_ppm: 500,
            corrupt_ppm: 200,
            slow_ppm: 5_000,
            half_open_ppm: 500_000,
            ..Self::fault_free()
        }
    }
}

/// How often each event occurred. Tests use the counts to check that their faults took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SimNetCounters {
    /// Connections established.
    pub connections: u64,
    /// Connection attempts that timed out or were refused.
    pub connects_failed: u64,
    /// Frames that were sent.
    pub sent: u64,
    /// Frames that were received.
    pub received: u64,
    /// Frames lost at random.
    pub lost: u64,
    /// Frames dropped by a partition or a dead host.
    pub blackholed: u64,
    /// Frames that arrived twice.
    pub duplicated: u64,
    /// Frames that overtook another.
    pub reordered: u64,
    /// Frames that were delayed.
    pub late: u64,
    /// RDMA WRITEs that were delayed.
    pub late_writes: u64,
    /// Bytes that RDMA READs and WRITEs moved.
    pub one_sided_bytes: u64,
    /// Frames and packets dropped by a failed rail.
    pub on_failed_rail: u64,
    /// Connections that were reset.
    pub resets: u64,
    /// Frames with a corrupted header or body.
    pub corrupted: u64,
    /// Frames with a corrupted payload.
    pub payloads_corrupted: u64,
    /// Frames on which the receiver stalled.
    pub slow: u64,
    /// Frames to or from a slow host.
    pub slowed: u64,
    /// Host failures that peers noticed immediately.
    pub died_with_reset: u64,
    /// Host failures that left connections half-open.
    pub died_silently: u64,
    /// Queue pairs created, at either end.
    pub queue_pairs_created: u64,
    /// Verbs connections refused at a limit, at either end.
    pub queue_pairs_refused: u64,
    /// Path queries sent to the subnet manager.
    pub path_queries: u64,
    /// Path queries that were lost or timed out.
    pub path_queries_failed: u64,
    /// Longest queue at the subnet manager.
    pub path_queries_waiting_max: u64,
}
