//! Commands for the life cycle of nodes and devices.

use std::collections::BTreeSet;

use bb_proto::{NodeId, PartitionId, Tick};

use super::{Effect, Outcome};
use crate::command::{
    CommandResult, DeviceIncarnation, Ejection, Join, Leave, NodeIncarnation, SetSlice, Started,
};
use crate::domains::DomainRecord;
use crate::eject::membership_digest;
use crate::failover::{fail_over, recreate};
use crate::former_replicas::FormerReplicas;
use crate::limits::{MASS_FAILURE_TICKS, NAME_BYTES_MAX, NODES_MAX};
use crate::map::{ClusterMap, DeviceEntry, DeviceState, NodeEntry, NodeState};

fn node(map: &ClusterMap, id: u32) -> Result<&NodeEntry, String> {
    map.node(NodeId(id)).ok_or_else(|| format!("node {id} is not in the map"))
}

/// Assigns ids to a new node and its devices. A known node keeps its ids, and gets new ones for
/// added devices. A drive that replaces a failed one is a new device.
pub(super) fn join(map: &mut ClusterMap, join: &Join, executed: &mut CommandResult) -> Outcome {
    validate_join(join)?;
    let known = map.nodes.iter().find(|n| n.log == join.log);
    let id = known.map_or(map.next_node, |n| n.id);
    if let Some(node) = known {
        if node.has_left() || node.damaged {
            return Err(format!(
                "node {id} was removed from the cluster; format it to join as a new node"
            ));
        }
        if node.witness != join.witness {
            return Err(format!("node {id} cannot become or cease to be a witness"));
        }
    } else if id >= NODES_MAX {
        return Err(format!("the cluster map is limited to {NODES_MAX} nodes"));
    }
    let numbers = device_ids(map, id, join)?;
    let is_new = known.is_none();
    if is_new {
        map.next_node += 1;
        map.nodes.push(NodeEntry {
            id,
            address: join.address.clone(),
            state: NodeState::Joining as i32,
            log: join.log.clone(),
            witness: join.witness,
            slice: join.slice.clone(),
            ..NodeEntry::default()
        });
    }
    let mut added = false;
    for (number, device) in numbers.iter().zip(&join.devices) {
        if *number >= map.next_device {
            map.next_device = number + 1;
            map.devices.push(DeviceEntry {
                id: *number,
                uuid: device.uuid.clone(),
                incarnation: 1,
                node: id,
                state: DeviceState::Active as i32,
                capacity_bytes: device.capacity_bytes,
                draining: false,
                retired: false,
            });
            added = true;
        }
    }
    executed.node = id;
    executed.devices = numbers;
    Ok(if is_new || added { Effect::Changed } else { Effect::Unchanged })
}

fn validate_join(join: &Join) -> Result<(), String> {
    if join.log.len() != 16 || join.devices.iter().any(|d| d.uuid.len() != 16) {
        return Err("a UUID must be 16 bytes long".into());
    }
    if join.address.is_empty() || join.address.len() > NAME_BYTES_MAX {
        return Err(format!("an address must be 1 to {NAME_BYTES_MAX} bytes long"));
    }
    if join.slice.len() > NAME_BYTES_MAX {
        return Err(format!("a slice name must be at most {NAME_BYTES_MAX} bytes long"));
    }
    if join.witness && !join.devices.is_empty() {
        return Err("a witness must not have devices".into());
    }
    let twice = |(at, d): (usize, &crate::NewDevice)| {
        join.devices[..at].iter().any(|other| other.uuid == d.uuid)
    };
    if join.devices.iter().enumerate().any(twice) {
        return Err("a device is listed twice".into());
    }
    Ok(())
}

/// Returns the id of each listed device: its existing id, or the next unused one.
fn device_ids(map: &ClusterMap, node: u32, join: &Join) -> Result<Vec<u32>, String> {
    let mut next = map.next_device;
    let mut number =
        |device: &crate::NewDevice| match map.devices.iter().find(|d| d.uuid == device.uuid) {
            Some(known) if known.node == node => Ok(known.id),
            Some(known) => Err(format!("device {} belongs to node {}", known.id, known.node)),
            None => {
                let number = next;
                next = next.checked_add(1).ok_or("device ids are exhausted")?;
                Ok(number)
            }
        };
    join.devices.iter().map(&mut number).collect()
}

/// Registers a new incarnation. New configuration numbers fence all requests that were sent to the
/// previous one.
pub(super) fn started(map: &mut ClusterMap, started: &Started) -> Outcome {
    let entry = node(map, started.node)?;
    if entry.log != started.log {
        return Err(format!("node {} is registered with a different commit log", entry.id));
    }
    if entry.has_left() {
        return Err(format!("node {} was removed from the cluster", entry.id));
    }
    if entry.damaged {
        return Err(format!("the commit log of node {} is corrupt", entry.id));
    }
    if started.incarnation == entry.incarnation && entry.is_active() {
        return Ok(Effect::Unchanged);
    }
    if started.incarnation <= entry.incarnation {
        return Err(format!("node {} has incarnation {}", entry.id, entry.incarnation));
    }
    if started.address.is_empty() || started.address.len() > NAME_BYTES_MAX {
        return Err(format!("an address must be 1 to {NAME_BYTES_MAX} bytes long"));
    }
    let is_valid = |rail: &bb_proto::Rail| (1..=NAME_BYTES_MAX).contains(&rail.address.len());
    if started.rails.len() > bb_proto::Rail::PER_NODE_MAX || !started.rails.iter().all(is_valid) {
        return Err("too many rails, or a rail without a valid address".to_owned());
    }
    for entry in &mut map.partitions {
        if entry.primary == started.node {
            entry.config += 1;
            entry.since = entry.config;
        } else if entry.filling.contains(&started.node) {
            // A backfill completed by the previous incarnation must not promote this one.
            entry.config += 1;
        }
    }
    if let Some(entry) = map.node_mut(started.node) {
        entry.down_since = 0;
        entry.incarnation = started.incarnation;
        entry.address.clone_from(&started.address);
        entry.rails.clone_from(&started.rails);
        entry.state = NodeState::Active as i32;
    }
    Ok(Effect::Changed)
}

pub(super) fn set_slice(map: &mut ClusterMap, new: &SetSlice) -> Outcome {
    let slice = crate::parse_slice(crate::slice_label(&new.slice))?;
    if node(map, new.node)?.slice == slice {
        return Ok(Effect::Unchanged);
    }
    if let Some(entry) = map.node_mut(new.node) {
        entry.slice = slice;
    }
    Ok(Effect::Changed)
}

/// Begins the grace periods of `nodes` again. When a domain returns after a long outage, its slower
/// nodes would otherwise be ejected at once.
pub(super) fn renew_grace(map: &mut ClusterMap, tick: Tick, nodes: &[u32]) {
    for id in nodes {
        if let Some(entry) = map.node_mut(*id).filter(|entry| entry.state() == NodeState::Down) {
            entry.down_since = tick.0.max(1);
        }
    }
}

/// Marks a node down. `is_allowed` is false if too many others went down recently.
pub(super) fn down(
    map: &mut ClusterMap,
    tick: Tick,
    name: NodeIncarnation,
    is_allowed: bool,
) -> Outcome {
    let entry = node(map, name.node)?;
    if entry.incarnation != name.incarnation {
        return Err(format!("node {} has incarnation {}", entry.id, entry.incarnation));
    }
    if entry.has_left() {
        return Err(format!("node {} was removed from the cluster", entry.id));
    }
    if entry.state == NodeState::Down as i32 {
        return Ok(Effect::Unchanged);
    }
    if entry.voter != 0 && !map.has_majority_without(&[name.node]) {
        return Err(format!("the voters would lose quorum without node {}", entry.id));
    }
    if !is_allowed {
        return Err(format!("K nodes already went down within {MASS_FAILURE_TICKS} ticks"));
    }
    mark_down(map, tick, name.node);
    Ok(Effect::Changed)
}

/// Whether `nodes` make more than K failures, together with those that went down within
/// [`MASS_FAILURE_TICKS`] and are still down.
pub(crate) fn is_mass_failure(
    map: &ClusterMap,
    domains: &DomainRecord,
    tick: Tick,
    nodes: impl IntoIterator<Item = u32>,
) -> bool {
    let is_recent = |n: &&NodeEntry| {
        n.state == NodeState::Down as i32
            && tick.0 < n.down_since.saturating_add(MASS_FAILURE_TICKS)
    };
    let failed: BTreeSet<u32> =
        map.nodes.iter().filter(is_recent).map(|node| node.id).chain(nodes).collect();
    let tolerated = map.backups.max(1) as usize;
    failed.len() > tolerated && domains.table().failures(map, &failed) > tolerated
}

fn mark_down(map: &mut ClusterMap, tick: Tick, id: u32) {
    for (partition, entry) in (0..).zip(&mut map.partitions) {
        if let Some(next) = fail_over(PartitionId(partition), entry, NodeId(id)) {
            *entry = next;
        }
    }
    if let Some(entry) = map.node_mut(id) {
        entry.state = NodeState::Down as i32;
        entry.down_since = tick.0.max(1);
    }
}

/// Handles a log that has lost acknowledged records. The node is no longer trusted as a replica or
/// as a voter. Partitions with no other replica are marked lost until the operator decides.
pub(super) fn damaged(map: &mut ClusterMap, tick: Tick, name: NodeIncarnation) -> Outcome {
    let entry = node(map, name.node)?;
    if entry.incarnation != name.incarnation {
        return Err(format!("node {} has incarnation {}", entry.id, entry.incarnation));
    }
    if entry.damaged || entry.has_left() {
        return Ok(Effect::Unchanged);
    }
    if entry.voter != 0 && !map.nodes.iter().any(|n| n.voter != 0 && n.id != name.node) {
        return Err(format!("node {} is the only voter", entry.id));
    }
    let was_down = entry.state == NodeState::Down as i32;
    if !was_down {
        mark_down(map, tick, name.node);
    }
    for entry in map.partitions.iter_mut().filter(|p| p.primary == name.node) {
        entry.lost = true;
        entry.config += u64::from(was_down);
    }
    if let Some(entry) = map.node_mut(name.node) {
        entry.damaged = true;
        entry.voter = 0;
    }
    Ok(Effect::Changed)
}

/// Removes a node that the leader has judged dispensable. The planner then replaces its vote.
pub(super) fn eject(
    map: &mut ClusterMap,
    former: &FormerReplicas,
    ejection: Ejection,
    executed: &mut CommandResult,
) -> Outcome {
    let Ejection { node: id, membership, abandon_partitions } = ejection;
    let entry = node(map, id)?;
    if entry.has_left() {
        return Ok(Effect::Unchanged);
    }
    if membership != membership_digest(map) {
        return Err("a node or device has changed since the ejection was judged".into());
    }
    if entry.is_active() {
        return Err(format!("node {id} is active and may hold a lease"));
    }
    if !map.has_majority_without(&[id]) {
        return Err(format!("the voters would lose quorum without node {id}"));
    }
    let incarnation = entry.incarnation;
    leave(map, former, Leave { node: id, incarnation, abandon_partitions }, executed)
}

/// Removes a node and its devices permanently. The last replica of a partition is dropped only on
/// the operator's request. The partition then waits for a former replica. If it has none, it is
/// rolled back to an outdated replica, or else recreated empty on another node.
pub(super) fn leave(
    map: &mut ClusterMap,
    former: &FormerReplicas,
    leave: Leave,
    executed: &mut CommandResult,
) -> Outcome {
    let entry = node(map, leave.node)?;
    if entry.has_left() {
        return Ok(Effect::Unchanged);
    }
    if entry.incarnation != leave.incarnation {
        return Err(format!("node {} has incarnation {}", entry.id, entry.incarnation));
    }
    let is_down = entry.state == NodeState::Down as i32;
    if !is_down && entry.voter != 0 {
        return Err(format!("node {} is a voter and must be replaced first", leave.node));
    }
    let held: Vec<u32> =
        map.numbered().filter(|(_, p)| p.includes(leave.node)).map(|(id, _)| id).collect();
    if !is_down && !held.is_empty() {
        return Err(format!("node {} still holds {} partitions", leave.node, held.len()));
    }
    executed.last_replicas.clone_from(&held);
    if !held.is_empty() && !leave.abandon_partitions {
        return Err(format!(
            "node {} has the last replica of {} partitions",
            leave.node,
            held.len()
        ));
    }
    let others: Vec<u32> = map.data_nodes().map(|n| n.id).filter(|id| *id != leave.node).collect();
    if !held.is_empty() && others.is_empty() {
        return Err("no active node is left to recreate the partitions on".into());
    }
    executed.last_replicas.retain(|id| !former.exist_for(*id));
    for id in held {
        let entry = &map.partitions[id as usize];
        let next = former
            .take_over(map, id)
            .or_else(|| former.roll_back(map, id))
            .or_else(|| recreate(PartitionId(id), entry, others.iter().copied()));
        if let Some(next) = next {
            map.partitions[id as usize] = next;
        }
    }
    for device in map.devices.iter_mut().filter(|d| d.node == leave.node) {
        device.state = DeviceState::Failed as i32;
    }
    if let Some(entry) = map.node_mut(leave.node) {
        entry.state = NodeState::Left as i32;
        entry.draining = false;
    }
    Ok(Effect::Changed)
}

pub(super) fn device_failed(map: &mut ClusterMap, name: DeviceIncarnation) -> Outcome {
    let Some(at) = map.devices.binary_search_by_key(&name.device, |d| d.id).ok() else {
        return Err(format!("device {} is not in the map", name.device));
    };
    let device = &mut map.devices[at];
    if device.incarnation != name.incarnation {
        return Err(format!("device {} has incarnation {}", device.id, device.incarnation));
    }
    if device.state == DeviceState::Failed as i32 {
        return Ok(Effect::Unchanged);
    }
    device.state = DeviceState::Failed as i32;
    Ok(Effect::Changed)
}
