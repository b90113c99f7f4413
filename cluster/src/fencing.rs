//! The replicated state of fencing: runs of the fence command, processes that have fenced
//! themselves, and processes that block work. See invariant 10 (fencing).

use bb_proto::fencing::FencingWait;
use bb_proto::{NodeId, Tick};
use prost::Message;

use crate::command::NodeIncarnation;
use crate::limits::MASS_FAILURE_TICKS;
use crate::map::{ClusterMap, NodeState};

/// The pause between two runs of the fence command for one node.
const RETRY_TICKS: u64 = 30;

/// A part of the [`crate::Annex`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FencingRecord {
    /// The latest run of the fence command for each node that it may have taken.
    #[prost(message, repeated, tag = "1")]
    pub runs: Vec<FenceRun>,
    /// Processes that still hold their lock, but can no longer change the backing file system.
    #[prost(message, repeated, tag = "2")]
    pub retired: Vec<NodeIncarnation>,
    /// The processes for which work waits, for display.
    #[prost(message, repeated, tag = "3")]
    pub blockers: Vec<FencingWait>,
}

/// A run of the fence command. Even a failed one may have cut the power, so all count alike.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FenceRun {
    /// The target.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The tick by which the command has ended, and may run again.
    #[prost(uint64, tag = "2")]
    pub until: u64,
}

/// Asks for permission to run the fence command once.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Fence {
    /// The target.
    #[prost(message, required, tag = "1")]
    pub process: NodeIncarnation,
    /// The command's timeout in seconds. A tick is no shorter than a second.
    #[prost(uint64, tag = "2")]
    pub timeout_s: u64,
}

/// Replaces [`FencingRecord::blockers`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Blockers {
    /// The new list.
    #[prost(message, repeated, tag = "1")]
    pub all: Vec<FencingWait>,
}

impl FenceRun {
    /// Whether the run may still take its node, or may be why that is down. The node can have
    /// rejoined just before it lost power, so its incarnation does not tell.
    fn counts(&self, map: &ClusterMap, tick: Tick) -> bool {
        let noticed_by = self.until.saturating_add(MASS_FAILURE_TICKS);
        tick.0 < self.until
            || map.node(NodeId(self.node)).is_some_and(|node| {
                node.state() == NodeState::Down && node.down_since <= noticed_by
            })
    }
}

impl FencingRecord {
    /// Whether a run for `node` is in progress or has just ended.
    pub fn has_recent_run(&self, node: u32, tick: Tick) -> bool {
        self.runs.iter().any(|run| run.node == node && tick.0 < run.until)
    }

    /// Records a run of the fence command.
    ///
    /// # Errors
    /// Why the command must not run.
    pub fn admit(&mut self, map: &ClusterMap, tick: Tick, fence: &Fence) -> Result<(), String> {
        let node = fence.process.node;
        if !map.is_down(fence.process) {
            return Err(format!("node {node} is no longer down"));
        }
        if self.has_recent_run(node, tick) {
            return Err(format!("the fence command has just run for node {node}"));
        }
        let others = self.runs.iter().filter(|run| run.node != node && run.counts(map, tick));
        let mut runs: Vec<FenceRun> = others.copied().collect();
        if runs.len() >= map.parity as usize {
            let (most, taken): (_, Vec<u32>) = (map.parity, runs.iter().map(|r| r.node).collect());
            return Err(format!(
                "K is {most}, and it may already have powered off nodes {taken:?}"
            ));
        }
        let until = tick.0.saturating_add(fence.timeout_s).saturating_add(RETRY_TICKS);
        runs.push(FenceRun { node, until });
        self.runs = runs;
        Ok(())
    }

    /// Records a retired process. Those that have been replaced since are judged by their locks.
    pub(crate) fn retire(&mut self, map: &ClusterMap, process: NodeIncarnation) {
        if !self.retired.contains(&process) {
            self.retired.push(process);
        }
        self.retired.retain(|one| {
            map.node(NodeId(one.node)).is_some_and(|node| node.incarnation == one.incarnation)
        });
    }
}

impl ClusterMap {
    /// Whether `process` is the latest one of its node, and is marked down.
    pub fn is_down(&self, process: NodeIncarnation) -> bool {
        self.node(NodeId(process.node)).is_some_and(|node| {
            node.state() == NodeState::Down && node.incarnation == process.incarnation
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::NodeEntry;

    #[test]
    fn fence_command_takes_only_down_nodes_and_at_most_k() {
        let state = NodeState::Down.into();
        let nodes =
            (1..=3).map(|id| NodeEntry { id, incarnation: 1, state, ..NodeEntry::default() });
        let mut map = ClusterMap { parity: 1, nodes: nodes.collect(), ..ClusterMap::default() };
        let mut record = FencingRecord::default();
        let mut admits = |map: &ClusterMap, node, incarnation, tick| {
            let fence = Fence { process: NodeIncarnation { node, incarnation }, timeout_s: 10 };
            record.admit(map, Tick(tick), &fence).is_ok()
        };
        assert!(!admits(&map, 1, 2, 0) && !admits(&map, 9, 1, 0), "no such process");
        assert!(admits(&map, 1, 1, 0));
        assert!(!admits(&map, 1, 1, 39), "the first run is too recent");
        assert!(!admits(&map, 2, 1, 1_000), "node 1 is still down");
        assert!(admits(&map, 1, 1, 1_000), "a retry takes no further node");
        map.nodes[0].set_state(NodeState::Active);
        assert!(!admits(&map, 2, 1, 1_005), "node 1 may yet lose power");
        assert!(!admits(&map, 1, 1, 2_000), "node 1 is active");
        assert!(admits(&map, 2, 1, 2_000));
        map.nodes[1].set_state(NodeState::Left);
        assert!(admits(&map, 3, 1, 3_000), "node 2 was ejected");
    }
}
