//! Finds the nodes whose backing mount or commit log is faulty, by comparing each node's
//! measurements with those of its peers. If the peers have the same fault, moving work gains nothing.

use std::collections::BTreeMap;

use bb_proto::NodeId;
use bb_proto::local_health::LocalHealth;

use crate::annex::ImpairmentCause;
use crate::map::ClusterMap;

/// A mount is faulty when it has failed for this long, while the peers' mounts have worked.
const MOUNT_FAULT_S: u32 = 8;
/// A log that completes no write for this long has stalled.
const LOG_STALL_S: u32 = 10;
/// A log below this latency is not slow, however fast its peers are.
pub const SLOW_LOG_US_MIN: u32 = 2_000;
/// A slow log has this many times the latency of its peers.
const SLOW_LOG_FACTOR: u32 = 5;

/// The finding about one part of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    /// The node.
    pub node: NodeId,
    /// The part.
    pub cause: ImpairmentCause,
    /// The finding.
    pub verdict: Verdict,
}

/// The state of a mount or a log. The texts describe the evidence for an administrator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It was tested, and works.
    Working,
    /// The node must hand its roles over.
    Faulty(String),
    /// The node cannot hand its roles over, so it must be marked down.
    Stalled(String),
}

/// Judges the active data nodes by their recent `reports`. A part without clear evidence, such as
/// an idle log, gets no diagnosis.
pub fn diagnose(map: &ClusterMap, reports: &BTreeMap<NodeId, LocalHealth>) -> Vec<Diagnosis> {
    let known: Vec<(NodeId, &LocalHealth)> = map
        .data_nodes()
        .filter_map(|node| Some((node.node_id(), reports.get(&node.node_id())?)))
        .collect();
    let peers = map.data_nodes().count().saturating_sub(1);
    let working = known.iter().filter(|(_, own)| own.mount_working_s >= MOUNT_FAULT_S).count();
    let mut latencies: Vec<u32> = known.iter().filter_map(|(_, own)| own.log_median_us).collect();
    latencies.sort_unstable();
    let mut found = Vec::new();
    for (node, own) in known {
        let peers_us = peer_latency(&latencies, own, map.backups as usize);
        let verdicts = [
            (ImpairmentCause::BackingFs, judge_mount(own, working, peers)),
            (ImpairmentCause::SlowLog, judge_log(own, peers_us)),
        ];
        for (cause, verdict) in verdicts {
            found.extend(verdict.map(|verdict| Diagnosis { node, cause, verdict }));
        }
    }
    found
}

fn judge_mount(own: &LocalHealth, working: usize, peers: usize) -> Option<Verdict> {
    if own.mount_working_s > 0 {
        return Some(Verdict::Working);
    }
    (own.mount_failing_s >= MOUNT_FAULT_S && 2 * working >= peers.max(1)).then(|| {
        let symptom = if own.mount_hangs { "hang" } else { "fail" };
        Verdict::Faulty(format!("calls {symptom}, but work on {working} of {peers} other nodes"))
    })
}

/// The upper quartile of `sorted` without the node's own entry. In a small cluster the rank is
/// lower, so that `tolerated` slow logs do not hide each other.
fn peer_latency(sorted: &[u32], own: &LocalHealth, tolerated: usize) -> Option<u32> {
    let own_rank = sorted.binary_search(&own.log_median_us?).ok()?;
    let peers = sorted.len() - 1;
    let rank = (peers * 3 / 4).min(peers.saturating_sub(tolerated)).max(peers / 2);
    sorted.get(rank + usize::from(rank >= own_rank)).copied()
}

fn judge_log(own: &LocalHealth, peers_us: Option<u32>) -> Option<Verdict> {
    let limit_us = peers_us.unwrap_or(0).saturating_mul(SLOW_LOG_FACTOR).max(SLOW_LOG_US_MIN);
    if own.log_at_least_us < limit_us {
        // The gap between the two limits keeps a borderline log in its state.
        let is_fast = own.log_stalled_s == 0 && own.log_at_most_us? < limit_us / 2;
        return is_fast.then_some(Verdict::Working);
    }
    let (own_ms, peers_ms) = (f64::from(own.log_median_us?) / 1e3, f64::from(peers_us?) / 1e3);
    Some(match own.log_stalled_s {
        LOG_STALL_S.. => Verdict::Stalled(format!("no write completed in {LOG_STALL_S} s")),
        // The next seconds show whether it is slow or has stalled.
        stalled_s if stalled_s > LOG_STALL_S / 2 => return None,
        _ => Verdict::Faulty(format!(
            "a write takes {own_ms:.1} ms, against {peers_ms:.2} ms on other nodes"
        )),
    })
}
