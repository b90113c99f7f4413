//! Derives the start and the end of a rebuild from the reports of the nodes. Each partition
//! rebuilds by itself, so only the leader sees the whole.

use std::collections::BTreeMap;
use std::time::Duration;

use bb_proto::NodeId;
use bb_proto::observations::RebuildWork;

use crate::event::{Event, EventKind, EventLog};
use crate::map::{ClusterMap, DeviceState, NodeState};
use crate::state::ClusterState;

/// A shorter pause does not end a rebuild. The counts lag behind a change of the map.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// A new leader finds a rebuild in progress by this text.
const STARTED: &str = "rebuild started";

/// One leader's view of the rebuild.
#[derive(Debug)]
pub struct RebuildWatch {
    /// Each node's counter in its last report.
    done_blocks: BTreeMap<NodeId, u64>,
    /// When the running rebuild was last seen to have work.
    active_at: Option<Duration>,
    /// Its blocks so far, unless it began under another leader.
    blocks: Option<u64>,
}

impl RebuildWatch {
    /// Continues from the last rebuild event in `log`.
    pub fn new(log: &EventLog, now: Duration) -> Self {
        let last = log.events.iter().rfind(|event| event.is(EventKind::Rebuild));
        let active_at = last.is_some_and(|event| event.text == STARTED).then_some(now);
        Self { done_blocks: BTreeMap::new(), active_at, blocks: None }
    }

    /// Takes the current reports, and returns an event if the rebuild has started or ended.
    pub fn observe(
        &mut self,
        state: &ClusterState,
        reports: &[(NodeId, RebuildWork)],
        now: Duration,
    ) -> Option<Event> {
        let sum =
            |of: fn(&RebuildWork) -> u64| reports.iter().map(|(_, work)| of(work)).sum::<u64>();
        let mut done = 0;
        for (node, work) in reports {
            let before = self.done_blocks.insert(*node, work.done_blocks);
            let before =
                before.or_else(|| started_since_last_rebuild(&state.events, *node).then_some(0));
            // The counter of a restarted node begins at 0.
            done +=
                before.map_or(0, |n| work.done_blocks.checked_sub(n).unwrap_or(work.done_blocks));
        }
        if done > 0 || sum(|work| work.pending_blocks) > 0 {
            if self.active_at.replace(now).is_some() {
                self.blocks = self.blocks.map(|blocks| blocks + done);
                return None;
            }
            self.blocks = Some(done);
            return Some(Event::new(EventKind::Rebuild, 0, STARTED).because(cause(state)));
        }
        let is_complete = sum(|work| work.partitions) >= u64::from(state.map.partition_count());
        self.active_at.take_if(|at| is_complete && now >= *at + QUIET_TIME)?;
        let text = match self.blocks {
            Some(1) => "rebuild ended after 1 block".to_owned(),
            Some(blocks) => format!("rebuild ended after {blocks} blocks"),
            None => "rebuild ended".to_owned(),
        };
        Some(Event::new(EventKind::Rebuild, 0, text).because(match sum(|work| work.stuck_groups) {
            0 => "no work is left".to_owned(),
            groups => format!("parity groups that are lost or cannot be placed: {groups}"),
        }))
    }
}

/// If so, none of the blocks that the node's process has rebuilt is in the log yet.
fn started_since_last_rebuild(log: &EventLog, node: NodeId) -> bool {
    since_last_rebuild(log).any(|event| event.is(EventKind::Up) && event.node == node.0)
}

/// The events after the last one of a rebuild, newest first.
fn since_last_rebuild(log: &EventLog) -> impl Iterator<Item = &Event> {
    log.events.iter().rev().take_while(|event| !event.is(EventKind::Rebuild))
}

/// The latest change since the previous rebuild that can have made blocks due.
fn cause(state: &ClusterState) -> String {
    match since_last_rebuild(&state.events).find(|event| makes_blocks_due(&state.map, event)) {
        Some(event) => format!("{} (node {})", event.text, event.node),
        None => "blocks are missing, corrupt or share a node".to_owned(),
    }
}

fn makes_blocks_due(map: &ClusterMap, event: &Event) -> bool {
    let mut devices = map.devices.iter().filter(|device| device.node == event.node);
    if event.is(EventKind::Down) {
        map.node(NodeId(event.node)).is_some_and(|node| node.state() == NodeState::Down)
    } else if event.is(EventKind::Device) {
        devices.any(|device| device.state() == DeviceState::Failed)
    } else if event.is(EventKind::Drain) {
        devices.any(|device| map.is_draining(device))
    } else {
        event.is(EventKind::Eject)
    }
}
