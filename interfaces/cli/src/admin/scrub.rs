//! `bbadm cluster scrub`: starts a pass on every partition's primary, and follows it.
//!
//! Servers keep a pass only in memory. This command therefore tracks which partitions are done, and
//! starts the others again after a restart or failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bb_client::{ClusterMap, ClusterView, Error, NodeEntry, NodeState, Observer};
use bb_proto::scrub::{PartitionScrub, ScrubCounts, ScrubProgress, ScrubProgressReply, StartScrub};
use bb_proto::{Kind, NodeId};
use bb_runtime::Rt;
use clap::Args;
use futures_util::future::join_all;

use super::scrub_output::{Output, Summary};
use super::{POLL_TIMEOUT, report_unreachable};
use crate::FAILED;
use crate::connection::Connection;
use crate::error::CommandError;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for the first reply, unless `--timeout` is shorter.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// How long to wait without progress while a node is down, unless `--timeout` is shorter.
const RETURN_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How often partitions are checked again because a server restarted during the pass.
const REPEATS_MAX: u32 = 2;

/// Arguments of `bbadm cluster scrub`.
#[derive(Args, Debug)]
pub struct Scrub {
    /// Show the progress, wait for the pass and its repairs, and print the result
    #[arg(long)]
    pub wait: bool,
}

/// The state of a pass over the whole cluster.
struct Pass {
    id: u64,
    /// The map when this round began. A repeat of some partitions is a new round.
    first_map: ClusterMap,
    repeats: u32,
    /// The finished partitions.
    done: BTreeMap<u32, ScrubCounts>,
    /// The unfinished partitions that a primary had in the last poll.
    running: BTreeMap<u32, PartitionScrub>,
    /// The findings of earlier rounds in the partitions that are repeated.
    earlier: BTreeMap<u32, ScrubCounts>,
}

/// Runs the command. Returns the exit status.
pub async fn run(rt: &Rt, observer: &Observer, connection: &Connection, what: &Scrub) -> u8 {
    let mut view = match connect(rt, observer, connection).await {
        Ok(view) => view,
        Err(error) => {
            report_unreachable(connection, &error);
            return FAILED;
        }
    };
    let mut pass = Pass::new(rt.random_u64(), view.map.clone());
    let mut output = Output::new(connection.json);
    let timeout = Duration::from_secs(connection.timeout);
    let (mut last, mut progressed_at) = (None, rt.now());
    let mut unreachable = None;
    loop {
        let replies = match pass.poll(observer, &view).await {
            Ok(replies) => replies,
            Err(error) => return output.fail(error.context("cannot start the scrub")),
        };
        let summary = pass.summarize(&view, &replies);
        if last.replace(summary.progress()) != Some(summary.progress()) {
            progressed_at = rt.now();
        }
        let limit =
            if summary.down_nodes.is_empty() { timeout } else { timeout.min(RETURN_TIMEOUT_MAX) };
        let is_stalled = rt.now().since(progressed_at) >= limit;
        if let Some(error) = unreachable.filter(|_| is_stalled) {
            output.end_line();
            report_unreachable(connection, &error);
            return FAILED;
        }
        if !what.wait {
            if summary.unstarted_partitions == 0 || is_stalled {
                return output.started(&summary);
            }
        } else if is_stalled || (summary.is_settled() && !pass.continues(&view.map)) {
            return output.finish(&summary);
        } else {
            output.progress(rt.now(), &summary);
        }
        rt.sleep(POLL_INTERVAL).await;
        unreachable = observer.poll(POLL_TIMEOUT).await.map(|newer| view = newer).err();
    }
}

async fn connect(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
) -> Result<ClusterView, Error> {
    let deadline = rt.now() + connection.connect_timeout().min(CONNECT_TIMEOUT_MAX);
    loop {
        match observer.poll(POLL_TIMEOUT).await {
            Err(_) if rt.now() < deadline && !observer.spans_clusters() => {}
            result => return result,
        }
        rt.sleep(POLL_INTERVAL).await;
    }
}

impl Pass {
    fn new(id: u64, first_map: ClusterMap) -> Self {
        let (done, running, earlier) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { id, first_map, repeats: 0, done, running, earlier }
    }

    /// Queries the nodes, and starts the partitions that are neither done nor running.
    async fn poll(
        &mut self,
        observer: &Observer,
        view: &ClusterView,
    ) -> Result<Vec<ScrubProgressReply>, CommandError> {
        let mut calls = Vec::new();
        for report in view.reports.iter().filter(|report| view.map.is_active(report.node)) {
            if report.status.is_ok() {
                calls.push(self.poll_node(observer, &report.address));
            }
        }
        let mut replies = Vec::new();
        for reply in join_all(calls).await {
            match reply {
                Ok(reply) => replies.push(reply),
                Err(error @ Error::Refused(_)) => return Err(error.into()),
                Err(error) if matches!(error.errno(), libc::EACCES | libc::EPERM) => {
                    return Err(error.into());
                }
                // The node is restarting or has failed.
                Err(_) => {}
            }
        }
        self.record(&replies);
        Ok(replies)
    }

    async fn poll_node(
        &self,
        observer: &Observer,
        address: &str,
    ) -> Result<ScrubProgressReply, Error> {
        let query = ScrubProgress { pass: self.id };
        let reply: ScrubProgressReply =
            observer.request(address, Kind::ScrubProgress, &query, POLL_TIMEOUT).await?;
        let known: BTreeSet<u32> = reply.partitions.iter().map(|part| part.partition).collect();
        let mut partitions = reply.served.clone();
        partitions.retain(|id| !known.contains(id) && !self.done.contains_key(id));
        if partitions.is_empty() {
            return Ok(reply);
        }
        let start = StartScrub { pass: self.id, partitions };
        observer.request(address, Kind::StartScrub, &start, POLL_TIMEOUT).await
    }

    fn record(&mut self, replies: &[ScrubProgressReply]) {
        self.running.clear();
        for part in replies.iter().flat_map(|reply| &reply.partitions) {
            if part.done {
                self.done.entry(part.partition).or_insert(part.counts);
            } else {
                self.running.insert(part.partition, *part);
            }
        }
        self.running.retain(|id, _| !self.done.contains_key(id));
    }

    /// Decides whether a finished round that left blocks unchecked goes on. If a server has
    /// restarted, it begins a new round for the affected partitions. If a server has gone down during
    /// the round, it waits for the server's return.
    fn continues(&mut self, map: &ClusterMap) -> bool {
        let is_complete = |counts: &ScrubCounts| counts.unchecked_blocks == 0;
        if self.repeats == REPEATS_MAX || self.done.values().all(is_complete) {
            return false;
        }
        let before = |node: &NodeEntry| self.first_map.node(NodeId(node.id));
        let went_down = |node: &NodeEntry| {
            node.state() == NodeState::Down && before(node).is_some_and(NodeEntry::is_active)
        };
        let has_restarted = |node: &NodeEntry| {
            let is_same = |old: &NodeEntry| old.is_active() && old.incarnation == node.incarnation;
            node.is_active() && before(node).is_some_and(|old| !is_same(old))
        };
        if map.nodes.iter().any(went_down) {
            return true;
        }
        if !map.nodes.iter().any(has_restarted) {
            return false;
        }
        for (id, counts) in self.done.iter().filter(|(_, counts)| !is_complete(counts)) {
            *self.earlier.entry(*id).or_default() += ScrubCounts {
                corrupt_blocks: counts.corrupt_blocks,
                wrong_parity_blocks: counts.wrong_parity_blocks,
                ..ScrubCounts::default()
            };
        }
        self.done.retain(|_, counts| is_complete(counts));
        (self.id, self.repeats) = (self.id.wrapping_add(1), self.repeats + 1);
        self.first_map = map.clone();
        true
    }

    fn summarize(&self, view: &ClusterView, replies: &[ScrubProgressReply]) -> Summary {
        let mut summary = Summary::default();
        let served: BTreeSet<u32> = replies.iter().flat_map(|r| &r.served).copied().collect();
        for (id, entry) in (0..).zip(&view.map.partitions) {
            let (done, running) = (self.done.get(&id), self.running.get(&id));
            let mut counts = done.copied().or(running.map(|part| part.counts)).unwrap_or_default();
            summary.total_bytes += counts.bytes.max(running.map_or(0, |part| part.total_bytes));
            if let Some(earlier) = self.earlier.get(&id) {
                // Those that an earlier round reported must not count twice.
                counts.known_corrupt_blocks =
                    counts.known_corrupt_blocks.saturating_sub(earlier.corrupt_blocks);
                counts += *earlier;
            }
            summary.counts += counts;
            if entry.lost {
                summary.lost_partitions += 1;
                continue;
            }
            summary.unfinished_partitions += u64::from(done.is_none());
            summary.unstarted_partitions += u64::from(done.is_none() && running.is_none());
            summary.unserved_partitions += u64::from(!served.contains(&id));
        }
        for reply in replies {
            summary.repairable_blocks += reply.repairable_blocks;
            summary.lost_blocks += reply.lost_blocks;
            summary.lost_groups += reply.lost_groups;
        }
        // The status also counts groups that are lost without a corrupt block, but it can lag.
        let statuses = view.reports.iter().filter_map(|report| report.status.as_ref().ok());
        summary.lost_groups =
            summary.lost_groups.max(statuses.map(|s| s.rebuild.lost_groups).sum());
        let down = view.map.nodes.iter().filter(|n| n.state() == NodeState::Down && !n.witness);
        summary.down_nodes = down.map(|node| node.id).collect();
        summary
    }
}

#[cfg(test)]
mod tests {
    use bb_client::PartitionEntry;

    use super::*;

    fn view(state: NodeState, incarnation: u64) -> ClusterView {
        let node = NodeEntry { id: 1, state: state as i32, incarnation, ..NodeEntry::default() };
        let partitions = vec![PartitionEntry::default(); 2];
        let map = ClusterMap { nodes: vec![node], partitions, ..ClusterMap::default() };
        ClusterView { map, reports: Vec::new() }
    }

    fn finished(partitions: &[(u32, ScrubCounts)]) -> [ScrubProgressReply; 1] {
        let part =
            |&(partition, counts)| PartitionScrub { partition, done: true, total_bytes: 0, counts };
        let partitions = partitions.iter().map(part).collect();
        [ScrubProgressReply { partitions, served: vec![0, 1], ..ScrubProgressReply::default() }]
    }

    #[test]
    fn partitions_with_unchecked_blocks_are_repeated_after_a_restart() {
        let clean = ScrubCounts { blocks: 3, ..ScrubCounts::default() };
        let partial = ScrubCounts { corrupt_blocks: 1, unchecked_blocks: 1, ..clean };
        let mut pass = Pass::new(7, view(NodeState::Active, 1).map);
        pass.record(&finished(&[(0, clean), (1, partial)]));
        assert!(!pass.continues(&view(NodeState::Active, 1).map), "a repeat would not help");
        assert!(pass.continues(&view(NodeState::Down, 1).map));
        assert_eq!((pass.id, pass.done.len()), (7, 2), "it waits for the node");

        let returned = view(NodeState::Active, 2);
        assert!(pass.continues(&returned.map));
        assert_eq!((pass.id, pass.done.len()), (8, 1));
        let replies = finished(&[(1, ScrubCounts { known_corrupt_blocks: 1, ..clean })]);
        pass.record(&replies);
        let summary = pass.summarize(&returned, &replies);
        assert!(summary.is_settled() && !pass.continues(&returned.map));
        assert_eq!(summary.counts, ScrubCounts { blocks: 6, corrupt_blocks: 1, ..clean });
    }
}
