//! Completes a problem for the administrator: with the next step, and with the hosts to look at.

use std::collections::BTreeSet;

use bb_cluster::{DeviceEntry, NodeState, StartProgress};
use bb_proto::NodeId;

use crate::evaluate::{failed_devices, stopped_devices};
use crate::{Health, NodeHealth, Problem, space};

/// The number of hosts that one problem names. The table of nodes shows the others.
const HOSTS_NAMED: usize = 4;

impl Health<'_> {
    /// Describes a problem with its next step, and with the address and domain of the nodes that it
    /// concerns. The domains are known only after [`Health::add_annex`].
    pub fn explain(&self, problem: &Problem) -> String {
        let step = self.next_step(problem).map(|step| format!("; {step}")).unwrap_or_default();
        let nodes = self.nodes_concerned(problem);
        let mut hosts: Vec<String> =
            nodes.iter().take(HOSTS_NAMED).filter_map(|node| self.locate(*node)).collect();
        if nodes.len() > HOSTS_NAMED {
            hosts.push(format!("and {} more", nodes.len() - HOSTS_NAMED));
        }
        if hosts.is_empty() {
            format!("{problem}{step}")
        } else {
            format!("{problem}{step} [{}]", hosts.join(", "))
        }
    }

    fn locate(&self, node: u32) -> Option<String> {
        let address = &self.map.node(NodeId(node))?.address;
        let domain = self.annex.domains().name(node).map(|name| format!(" in {name}"));
        Some(format!("node {node} at {address}{}", domain.unwrap_or_default()))
    }

    /// Returns `None` if the problem's own text has the next step.
    fn next_step(&self, problem: &Problem) -> Option<&'static str> {
        let can_start_a_node = self.map.startable_nodes().next().is_some();
        Some(match problem {
            Problem::PartitionsLost(_) => "run `bbd log-inspect` there, and `bbadm cluster lost`",
            Problem::PartitionsDown(_) => {
                "if one is lost for good, `bbadm cluster eject NODE --dry-run` shows what that costs"
            }
            Problem::PartitionsWaiting(_) if self.has_silent_primary() => {
                "their failover follows, and can take a minute after several failures"
            }
            Problem::PartitionsWaiting(_) => "if this lasts, read the log of the primary",
            Problem::PartitionsDegraded { backfilling: 0, .. } if can_start_a_node => {
                "start the nodes that are down"
            }
            Problem::PartitionsDegraded { .. } if self.has_partitions_down() => {
                "a backfill waits while its partition is down"
            }
            Problem::PartitionsDegraded { .. } => "wait for the backfill",
            Problem::NodeInactive { state, error, .. } => step_for_node(state, error),
            Problem::CheckingBlocks(_) => "wait for the check, which has any missing block rebuilt",
            Problem::Bfs { .. } => "check its mount, and the free space and inodes",
            Problem::Smart { .. } => "replace the drive",
            Problem::TooManyStopped => "restore the stopped devices",
            Problem::DevicesFailed(_) => "run `bbadm device replace` for each",
            Problem::GroupsUnreadable(_) if can_start_a_node => "start the nodes that are down",
            Problem::GroupsUnreadable(_) => "`bbadm cluster lost` lists the affected files",
            Problem::GroupsDegraded(_) | Problem::GroupsColocated(_) if can_start_a_node => {
                "start the nodes that are down, or wait for the rebuild"
            }
            Problem::NodesRemoved(_) | Problem::GroupsDegraded(_) | Problem::GroupsColocated(_) => {
                if self.rebuild.state() == "blocked" {
                    "the rebuild is blocked, and another problem says why"
                } else {
                    "wait for the rebuild"
                }
            }
            Problem::GroupsUnplaceable(_) | Problem::RebuildWithoutSpace(_) if can_start_a_node => {
                "starting the nodes that are down helps too"
            }
            Problem::SpaceExhausted => "a warning below has the remedy",
            Problem::Counting => "ask again in a few seconds",
            Problem::NoLeader
            | Problem::TooFewNodesForReplicas { .. }
            | Problem::PartitionsAbandoned(_)
            | Problem::RangesUnknown(_)
            | Problem::NodeImpaired { .. }
            | Problem::LinkBroken { .. }
            | Problem::DevicesStopped(_)
            | Problem::FilesStranded { .. }
            | Problem::GroupsLost(_)
            | Problem::BlocksCorrupt(_)
            | Problem::GroupsUnplaceable(_)
            | Problem::RebuildWithoutSpace(_)
            | Problem::TooFewNodesForParity { .. }
            | Problem::TooFewDevices { .. } => return None,
        })
    }

    /// Whether a primary that is still active in the map does not reply.
    fn has_silent_primary(&self) -> bool {
        self.nodes.iter().any(|node| node.waiting_partitions() > 0 && node.status.is_none())
    }

    fn has_partitions_down(&self) -> bool {
        self.problems.iter().any(|problem| matches!(problem, Problem::PartitionsDown(_)))
    }

    /// The nodes that cause a problem, as far as the status shows them.
    fn nodes_concerned(&self, problem: &Problem) -> BTreeSet<u32> {
        let map = self.map;
        let nodes_where = |condition: fn(&NodeHealth<'_>) -> bool| {
            self.nodes.iter().filter(|node| condition(node)).map(|node| node.entry.id).collect()
        };
        let owners =
            |devices: Vec<&DeviceEntry>| devices.iter().map(|device| device.node).collect();
        match problem {
            Problem::NodeInactive { node, .. }
            | Problem::CheckingBlocks(node)
            | Problem::NodeImpaired { node, .. }
            | Problem::Bfs { node, .. }
            | Problem::Smart { node, .. } => BTreeSet::from([*node]),
            Problem::LinkBroken { node, peer } => BTreeSet::from([*node, *peer]),
            Problem::PartitionsLost(_) => map
                .partitions
                .iter()
                .filter(|entry| entry.lost)
                .map(|entry| entry.primary)
                .collect(),
            Problem::PartitionsDown(_) => {
                nodes_where(|node| node.primaries > 0 && !node.entry.is_active())
            }
            Problem::PartitionsWaiting(_) => nodes_where(|node| node.waiting_partitions() > 0),
            Problem::NoLeader => nodes_where(|node| node.entry.voter != 0 && node.status.is_none()),
            Problem::PartitionsDegraded { .. }
            | Problem::TooFewNodesForReplicas { .. }
            | Problem::GroupsUnreadable(_)
            | Problem::GroupsDegraded(_)
            | Problem::GroupsUnplaceable(_)
            | Problem::RebuildWithoutSpace(_)
            | Problem::TooFewNodesForParity { .. }
            | Problem::TooFewDevices { .. } => {
                nodes_where(|node| node.entry.state() == NodeState::Down && !node.entry.witness)
            }
            Problem::DevicesStopped(_) | Problem::TooManyStopped => {
                owners(stopped_devices(map, self.nodes.iter().filter_map(|node| node.status)))
            }
            Problem::DevicesFailed(_) => owners(failed_devices(map)),
            Problem::NodesRemoved(_) => {
                let ejected = map.nodes.iter().filter(|node| node.has_left());
                let latest = ejected.max_by_key(|node| node.down_since);
                latest.map(|node| node.id).into_iter().collect()
            }
            Problem::SpaceExhausted => {
                space::obstacles(self, None).into_iter().flat_map(|warning| warning.nodes).collect()
            }
            Problem::PartitionsAbandoned(_)
            | Problem::RangesUnknown(_)
            | Problem::FilesStranded { .. }
            | Problem::GroupsColocated(_)
            | Problem::GroupsLost(_)
            | Problem::BlocksCorrupt(_)
            | Problem::Counting => BTreeSet::new(),
        }
    }
}

/// The next step for a node in `state`. `error` tells why it did not reply.
fn step_for_node(state: &str, error: &str) -> &'static str {
    match (StartProgress::from_refusal(error), state) {
        (_, "damaged") => "its commit log has lost records, so replace the node",
        (Some(StartProgress::Waiting { .. }), _) => {
            "check that the file system is mounted there, and has room"
        }
        (Some(_), _) => "wait for its start",
        (None, "refused") => "restore its current disks, or replace the node",
        (None, "joining" | "down for maintenance") => "start its server",
        (None, "restarting") => "if this lasts, read its log",
        (None, "no lease") => "check its network paths to the Raft voters",
        (None, "down") => "check its server, host and network, or replace it if it is lost",
        (None, _) => "check its server, host and network",
    }
}
