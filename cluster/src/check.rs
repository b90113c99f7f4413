//! Invariants of every map produced by commands. A voter checks them when it loads a map, and the
//! tests check them after each command.

use std::collections::BTreeSet;

use crate::limits::{BACKUPS_MAX, NUMBER_MAX};
use crate::map::{ClusterMap, MapError, PartitionEntry};

type CheckResult = Result<(), MapError>;

/// Checks all invariants of a map held by a voter.
pub(crate) fn check(map: &ClusterMap) -> CheckResult {
    map.check()?;
    nodes(map)?;
    devices(map)?;
    ensure(map.epoch > 0 && map.epoch < NUMBER_MAX, "the epoch is out of range")?;
    ensure(map.backups <= BACKUPS_MAX, "too many metadata backups")?;
    ensure(
        map.parity <= map.backups,
        "the geometry has more parity blocks than the metadata has backups",
    )?;
    map.partitions.iter().try_for_each(|entry| partition(map, entry))
}

fn ensure(holds: bool, what: &'static str) -> CheckResult {
    if holds { Ok(()) } else { Err(MapError::Inconsistent(what)) }
}

/// Whether the numbers are strictly increasing.
fn is_strictly_increasing(numbers: impl Iterator<Item = u32>) -> bool {
    let mut last = None;
    numbers.into_iter().all(|number| last.replace(number).is_none_or(|before| before < number))
}

fn nodes(map: &ClusterMap) -> CheckResult {
    ensure(is_strictly_increasing(map.nodes.iter().map(|n| n.id)), "nodes are not in order")?;
    ensure(
        map.nodes.iter().all(|n| n.id < map.next_node),
        "a node id is not below the next node id",
    )?;
    ensure(
        map.nodes.iter().all(|n| n.voter < map.next_voter),
        "a voter id is not below the next voter id",
    )?;
    ensure(map.nodes.iter().all(|n| n.log.len() == 16), "a log UUID is not 16 bytes long")?;
    let logs: BTreeSet<&[u8]> = map.nodes.iter().map(|n| n.log.as_slice()).collect();
    ensure(logs.len() == map.nodes.len(), "two nodes have the same log UUID")?;
    let voters: Vec<u64> = map.nodes.iter().map(|n| n.voter).filter(|v| *v != 0).collect();
    let distinct: BTreeSet<&u64> = voters.iter().collect();
    ensure(distinct.len() == voters.len(), "two nodes have the same voter id")?;
    ensure(!voters.is_empty(), "there are no voters")
}

fn devices(map: &ClusterMap) -> CheckResult {
    ensure(is_strictly_increasing(map.devices.iter().map(|d| d.id)), "devices are not in order")?;
    ensure(
        map.devices.iter().all(|d| d.id < map.next_device),
        "a device id is not below the next device id",
    )?;
    ensure(map.devices.iter().all(|d| d.uuid.len() == 16), "a device UUID is not 16 bytes long")?;
    let uuids: BTreeSet<&[u8]> = map.devices.iter().map(|d| d.uuid.as_slice()).collect();
    ensure(uuids.len() == map.devices.len(), "two devices have the same UUID")
}

/// Replicas must be on active nodes that hold data. The only exception is a partition that is down:
/// its last replica is on an offline node.
fn partition(map: &ClusterMap, entry: &PartitionEntry) -> CheckResult {
    let named: BTreeSet<u32> = entry.all_nodes().collect();
    ensure(named.len() == entry.all_nodes().count(), "a partition lists a node twice")?;
    ensure(is_strictly_increasing(entry.backups.iter().copied()), "backups are not in order")?;
    ensure(
        is_strictly_increasing(entry.filling.iter().copied()),
        "backfill targets are not in order",
    )?;
    ensure((1..NUMBER_MAX).contains(&entry.config), "a configuration number is out of range")?;
    let past = entry.born <= entry.config && entry.since <= entry.config;
    ensure(past, "a tenure starts after the current configuration")?;
    let holds_data = |id: u32| map.node(bb_proto::NodeId(id)).is_some_and(|n| n.holds_data());
    ensure(
        entry.backups.iter().chain(&entry.filling).all(|id| holds_data(*id)),
        "a replica is on an offline node",
    )?;
    let primary = map.node(bb_proto::NodeId(entry.primary));
    ensure(
        primary.is_some_and(|n| !n.witness && !n.has_left()),
        "a primary is unknown, a witness or removed",
    )?;
    ensure(
        holds_data(entry.primary) || entry.backups.is_empty(),
        "a primary is offline although the partition has backups",
    )
}
