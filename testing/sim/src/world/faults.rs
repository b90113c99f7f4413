//! Network and disk fault rates for a run, and counters of the faults that occurred.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_nvme::{FaultKind, FaultRates, SimDisk};
use bb_transport::sim::SimNetConfig;

use super::{PartialKind, Setup, World};
use crate::scenario::profile::Feature;

/// Counters of the faults and events that the simulated network, disks and BFS do not count
/// themselves.
#[derive(Clone, Copy, Default, Debug)]
pub struct FaultTally {
    /// Server starts.
    pub starts: u64,
    /// Starts that failed.
    pub failed_starts: u64,
    /// Server processes killed.
    pub kills: u64,
    /// Kills and power cuts that hit a server before it was serving.
    pub killed_in_recovery: u64,
    /// Power cuts.
    pub power_cuts: u64,
    /// Graceful shutdowns.
    pub stops: u64,
    /// Client processes killed.
    pub client_kills: u64,
    /// Servers that exited by themselves and were restarted.
    pub self_exits: u64,
    /// Network partitions between a client and a server.
    pub partitions: u64,
    /// One-way partitions between servers.
    pub one_way_partitions: u64,
    /// Two-way partitions between servers.
    pub two_way_partitions: u64,
    /// Servers isolated from all others.
    pub isolations: u64,
    /// Rails that failed silently.
    pub rails_failed: u64,
    /// Power cuts of all machines at once.
    pub site_power_cuts: u64,
    /// Logs corrupted while their server was down.
    pub logs_corrupted: u64,
    /// Machines that were formatted and rejoined as new nodes.
    pub replaced: u64,
    /// Machines that were slow for a while.
    pub slow_machines: u64,
    /// Machines with clock drift.
    pub drifting: u64,
    /// Machines with several shards.
    pub sharded: u64,
    /// Messages between shards that were late.
    pub mailbox_delays: u64,
    /// Nodes that joined while the clients were running.
    pub joined: u64,
    /// Partitions that failed over from a dead primary.
    pub failovers: u64,
    /// Partitions that a live primary handed over.
    pub handovers: u64,
    /// Completed replica backfills.
    pub backfills: u64,
    /// Unmounts of the backing file system.
    pub unmounts: u64,
    /// Out-of-band changes to the backing file system.
    pub external_changes: u64,
    /// Client calls that failed with ENOSPC.
    pub no_space: u64,
    /// Blocks that clients read by reconstruction.
    pub reconstructed: u64,
    /// Devices that were lost permanently.
    pub devices_lost: u64,
    /// Failed devices that were replaced while their node ran.
    pub devices_replaced: u64,
    /// Lost nodes that the operator ejected.
    pub nodes_ejected: u64,
    /// Lost nodes that the leader ejected after the grace period.
    pub nodes_expired: u64,
    /// Machines that rejoined with blank disks before their old node was ejected.
    pub wiped_returns: u64,
    /// Nodes that returned with their old state after the early rebuild.
    pub late_returns: u64,
    /// Nodes and devices that were drained.
    pub drains: u64,
    /// Blocks that were corrupted for a repair to find.
    pub rotten_blocks: u64,
    /// Members that a home partition replaced.
    pub members_replaced: u64,
    /// Crashes and network faults that began while a rebuild had work left.
    pub rebuild_faults: u64,
    /// Partial faults of each kind.
    pub partial: [u64; PartialKind::ALL.len()],
    /// Clusters with several slices.
    pub sliced: u64,
    /// Groups of users that exceeded their quota.
    pub quotas_exceeded: u64,
    /// Changes of QoS rules.
    pub rules: u64,
    /// Pinned files.
    pub pins: u64,
    /// Parity groups that got a new member in a site scenario.
    pub groups_moved: u64,
}

/// The network configuration for a run.
pub fn network(setup: &Setup) -> SimNetConfig {
    let (is_rough, has_nodes) = (setup.has(Feature::FaultyNetwork), setup.nodes > 1);
    if setup.has(Feature::DelayedMessages) && !is_rough {
        return SimNetConfig {
            latency_max: Duration::from_millis(2),
            duplicate_ppm: 30_000,
            late_ppm: 10_000,
            late_max: Duration::from_secs(3),
            ..SimNetConfig::fault_free()
        };
    }
    if is_rough && has_nodes {
        SimNetConfig {
            late_max: Duration::from_secs(2),
            keepalive: Duration::from_secs(5),
            corrupt_payload_ppm: 500,
            ..SimNetConfig::faulty()
        }
    } else if is_rough {
        SimNetConfig {
            late_max: Duration::from_secs(4),
            half_open_ppm: 300_000,
            keepalive: Duration::from_secs(5),
            corrupt_payload_ppm: 500,
            ..SimNetConfig::faulty()
        }
    } else {
        SimNetConfig { latency_max: Duration::from_millis(1), ..SimNetConfig::fault_free() }
    }
}

/// The fault rates of a disk that corrupts data.
pub fn disk_rates() -> FaultRates {
    FaultRates {
        lost_write_ppm: 4_000,
        misdirected_write_ppm: 2_000,
        bit_rot_ppm: 10_000,
        read_error_ppm: 5_000,
        ..FaultRates::default()
    }
}

impl World {
    /// Whether any data disk has corrupted a block, or lost or misdirected a write.
    pub fn has_corrupt_blocks(&self) -> bool {
        let kinds = [FaultKind::BitRot, FaultKind::LostWrite, FaultKind::MisdirectedWrite];
        let disks = self.machines.iter().flat_map(|machine| &machine.disks);
        disks
            .map(SimDisk::fault_counts)
            .any(|counts| kinds.iter().any(|kind| counts.get(*kind) > 0))
    }

    /// The count of every kind of fault, by name.
    pub fn fault_counts(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        let mut disks = bb_nvme::FaultCounts::default();
        for disk in self.machines.iter().flat_map(|machine| machine.all_disks()) {
            disks.add(&disk.fault_counts());
        }
        for kind in FaultKind::ALL {
            counts.insert(disk_fault(kind), disks.get(kind));
        }
        let net = self.net.counters();
        let bfs = self.bfs.counts();
        let tally = *self.tally.borrow();
        counts.extend([
            ("process: server killed", tally.kills),
            ("process: server killed during recovery", tally.killed_in_recovery),
            ("process: server stopped", tally.stops),
            ("process: client killed", tally.client_kills),
            ("process: power cut", tally.power_cuts),
            ("process: power cut of the whole site", tally.site_power_cuts),
            ("process: server exited by itself", tally.self_exits),
            ("node: commit log corrupted", tally.logs_corrupted),
            ("node: replaced by a new one", tally.replaced),
            ("node: joined under load", tally.joined),
            ("node: slow", tally.slow_machines),
            ("node: clock drifts", tally.drifting),
            ("node: several shards", tally.sharded),
            ("node: messages between shards delayed", tally.mailbox_delays),
            ("cluster: partitions failed over", tally.failovers),
            ("cluster: partitions handed over", tally.handovers),
            ("cluster: replicas backfilled", tally.backfills),
            ("net: one-way partitions between servers", tally.one_way_partitions),
            ("net: two-way partitions between servers", tally.two_way_partitions),
            ("net: servers isolated from all others", tally.isolations),
            ("net: frames of slow hosts", net.slowed),
            ("net: frames lost", net.lost),
            ("net: frames duplicated", net.duplicated),
            ("net: frames reordered", net.reordered),
            ("net: frames delayed", net.late),
            ("net: frames corrupted", net.corrupted),
            ("net: payloads corrupted", net.payloads_corrupted),
            ("net: frames dropped by a partition or a dead host", net.blackholed),
            ("net: connections reset", net.resets),
            ("net: hosts died silently", net.died_silently),
            ("net: partitions between a client and a server", tally.partitions),
            ("rdma: bytes moved by one-sided transfers", net.one_sided_bytes),
            ("rdma: late one-sided writes", net.late_writes),
            ("rdma: rail failed", tally.rails_failed),
            ("rdma: packets dropped by a failed rail", net.on_failed_rail),
            ("bfs: I/O errors", bfs.io_errors),
            ("bfs: I/O errors after the call took effect", bfs.io_errors_late),
            ("bfs: lookups that lost a race", bfs.races),
            ("bfs: calls that hung", bfs.hung),
            ("bfs: calls completed after their process was killed", bfs.completed_after_kill),
            ("bfs: no space", bfs.no_space),
            ("bfs: calls while not mounted", bfs.unmounted),
            ("bfs: files that lost changes in a power cut", bfs.lost_at_power_cut),
            ("bfs: names and removals lost in a power cut", bfs.names_lost_at_power_cut),
            ("bfs: barriers in place of directory fsyncs", bfs.barriers),
            ("bfs: ESTALE for an existing file", bfs.stale),
            ("bfs: handles invalidated by a direct rename", bfs.handles_invalidated),
            ("bfs: replaced by a copy", bfs.replaced),
            ("bfs: mounts with node-local locks", bfs.local_lock_mounts),
            ("bfs: running hosts evicted", bfs.evictions),
            ("bfs: locks held after a power loss", bfs.lingering_locks),
            ("bfs: rewrites with the same size and mtime", bfs.disguised_rewrites),
            ("bfs: hidden links across projects", bfs.cross_project_links),
            ("bfs: unmounted", tally.unmounts),
            ("bfs: out-of-band changes", tally.external_changes),
            ("space: calls that failed with ENOSPC", tally.no_space),
            ("read: blocks reconstructed", tally.reconstructed),
            ("rebuild: devices lost", tally.devices_lost),
            ("rebuild: devices replaced", tally.devices_replaced),
            ("rebuild: nodes ejected by command", tally.nodes_ejected),
            ("rebuild: nodes ejected automatically", tally.nodes_expired),
            ("rebuild: wiped nodes that returned before their ejection", tally.wiped_returns),
            ("rebuild: nodes that returned after their blocks were replaced", tally.late_returns),
            ("rebuild: nodes and devices drained", tally.drains),
            ("rebuild: blocks corrupted", tally.rotten_blocks),
            ("rebuild: members replaced", tally.members_replaced),
            ("rebuild: faults during a rebuild", tally.rebuild_faults),
            ("site: clusters of more than eight nodes", u64::from(self.machines.len() > 8)),
            ("site: clusters with slices", tally.sliced),
            ("site: quotas exceeded", tally.quotas_exceeded),
            ("site: QoS rules set", tally.rules),
            ("site: files pinned", tally.pins),
            ("site: groups moved", tally.groups_moved),
        ]);
        counts.extend(PartialKind::ALL.map(|kind| (kind.name(), tally.partial[kind as usize])));
        counts
    }
}

const fn disk_fault(kind: FaultKind) -> &'static str {
    match kind {
        FaultKind::TornWrite => "disk: torn writes",
        FaultKind::LostUnflushed => "disk: unflushed writes lost",
        FaultKind::LostWrite => "disk: lost writes",
        FaultKind::MisdirectedWrite => "disk: misdirected writes",
        FaultKind::BitRot => "disk: bit rot",
        FaultKind::ReadError => "disk: read errors",
        FaultKind::WriteError => "disk: write errors",
        FaultKind::NoSpace => "disk: writes that failed with ENOSPC",
        FaultKind::Slow => "disk: slow operations",
        FaultKind::Stall => "disk: operations that stalled",
        FaultKind::Removed => "disk: operations on a removed device",
        FaultKind::FailedFlush => "disk: failed flushes",
    }
}
