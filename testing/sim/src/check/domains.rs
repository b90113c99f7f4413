//! Checks the spread over failure domains against the machines' own configuration.

use std::collections::BTreeMap;

use super::redundancy::{REBUILD_TIMEOUT, Survey, wait_until_steady};
use crate::world::World;

/// Describes a group, partition or Raft majority that the loss of one domain would take.
pub fn exposure(world: &World) -> Option<String> {
    let survey = Survey::take(world);
    let map = &survey.map;
    let names = world.domains.borrow();
    let mut domains: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (machine, name) in world.machines.iter().zip(names.iter()) {
        let node = map.nodes.iter().find(|node| *node.address == *machine.address.0);
        domains.entry(name).or_default().extend(node.map(|node| node.id));
    }
    for (name, nodes) in domains {
        for group in &survey.groups {
            let devices = group.members.iter().filter_map(|member| map.device(member.device));
            if devices.filter(|device| nodes.contains(&device.node)).count() > group.parity {
                return Some(format!("group {} has more than K blocks in {name}", group.id));
            }
        }
        if map.partitions_within(&nodes) > 0 || !map.has_majority_without(&nodes) {
            return Some(format!("a partition or the Raft majority depends on {name}"));
        }
    }
    None
}

/// Waits until the cluster would survive the loss of any domain.
///
/// # Errors
/// The remaining exposure.
pub async fn wait_until_spread(world: &World) -> Result<(), String> {
    world.wait_for(REBUILD_TIMEOUT, || exposure(world)).await?;
    wait_until_steady(world).await
}

/// The number of blocks on nodes that are down.
pub fn offline_blocks(world: &World) -> usize {
    let survey = Survey::take(world);
    survey.blocks_on(|device| !survey.map.is_active(device.node))
}
