//! Commands that add a device to a running node, and that retire one.

use bb_proto::{DeviceId, NodeId};

use super::{Effect, Outcome};
use crate::command::{AddDevice, CommandResult, DeviceIncarnation};
use crate::map::{ClusterMap, DeviceEntry, DeviceState};

/// Reserves a device id, or enters a device that was formatted with a reserved one.
pub(super) fn add(map: &mut ClusterMap, add: &AddDevice, executed: &mut CommandResult) -> Outcome {
    let node = add.node;
    if let Some(known) = map.devices.iter().find(|entry| entry.uuid == add.device.uuid) {
        if (Some(known.id), known.node) != (add.id, node) {
            return Err(format!("device {} has the same UUID", known.id));
        }
        executed.devices = vec![known.id];
        return Ok(Effect::Unchanged);
    }
    let entry = map.node(NodeId(node)).ok_or_else(|| format!("node {node} is not in the map"))?;
    if !entry.holds_data() {
        return Err(format!("node {node} is not active, or is a witness"));
    }
    if entry.incarnation != add.incarnation {
        return Err(format!("node {node} has incarnation {}", entry.incarnation));
    }
    if add.device.uuid.len() != 16 {
        return Err("a UUID must be 16 bytes long".into());
    }
    let Some(id) = add.id else {
        let id = map.next_device;
        map.next_device = id.checked_add(1).ok_or("device ids are exhausted")?;
        executed.devices = vec![id];
        return Ok(Effect::Changed);
    };
    if id >= map.next_device || map.device(DeviceId(id)).is_some() {
        return Err(format!("device id {id} is not reserved"));
    }
    let entry = DeviceEntry {
        id,
        uuid: add.device.uuid.clone(),
        incarnation: 1,
        node,
        state: DeviceState::Active as i32,
        capacity_bytes: add.device.capacity_bytes,
        draining: false,
        retired: false,
    };
    // Another node may have entered a later id first.
    map.devices.insert(map.devices.partition_point(|other| other.id < id), entry);
    executed.devices = vec![id];
    Ok(Effect::Changed)
}

/// Marks a device as failed and retired. Its entry stays, because group records may still name it.
pub(super) fn retire(map: &mut ClusterMap, name: DeviceIncarnation) -> Outcome {
    let entry = map.devices.iter_mut().find(|entry| entry.id == name.device);
    let entry = entry.ok_or_else(|| format!("device {} is not in the map", name.device))?;
    if entry.incarnation != name.incarnation {
        return Err(format!("device {} has incarnation {}", entry.id, entry.incarnation));
    }
    if entry.retired {
        return Ok(Effect::Unchanged);
    }
    entry.set_state(DeviceState::Failed);
    entry.retired = true;
    Ok(Effect::Changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::NewDevice;
    use crate::map::{NodeEntry, NodeState};

    fn map() -> ClusterMap {
        let state = NodeState::Active as i32;
        let node = |id| NodeEntry { id, incarnation: 4, state, ..NodeEntry::default() };
        ClusterMap { nodes: vec![node(1), node(2)], next_device: 7, ..ClusterMap::default() }
    }

    fn command(node: u32, id: Option<u32>, uuid: u8) -> AddDevice {
        let device = NewDevice { uuid: vec![uuid; 16], capacity_bytes: 1 << 30 };
        AddDevice { node, incarnation: 4, id, device }
    }

    fn run(map: &mut ClusterMap, command: &AddDevice) -> Result<u32, String> {
        let mut executed = CommandResult::default();
        add(map, command, &mut executed).map(|_| executed.devices[0])
    }

    #[test]
    fn reserved_ids_are_entered_in_any_order_and_once() {
        let mut map = map();
        assert_eq!(run(&mut map, &command(1, None, 1)), Ok(7));
        assert_eq!(run(&mut map, &command(2, None, 2)), Ok(8));
        assert!(map.devices.is_empty());
        for (node, id, uuid) in [(2, 8, 2), (1, 7, 1), (2, 8, 2)] {
            assert_eq!(run(&mut map, &command(node, Some(id), uuid)), Ok(id));
        }
        let entered: Vec<_> = map.devices.iter().map(|entry| (entry.id, entry.node)).collect();
        assert_eq!(entered, [(7, 1), (8, 2)]);
    }

    #[test]
    fn invalid_additions_change_nothing() {
        let mut map = map();
        run(&mut map, &command(1, Some(5), 1)).expect("enters");
        let before = map.clone();
        for wrong in [
            command(3, None, 2),
            command(1, Some(7), 2),
            command(1, Some(5), 2),
            command(2, Some(5), 1),
            command(1, Some(6), 1),
            AddDevice { incarnation: 3, ..command(1, Some(6), 2) },
        ] {
            assert!(run(&mut map, &wrong).is_err(), "{wrong:?}");
            assert_eq!(map, before);
        }
    }

    #[test]
    fn retired_device_stays_failed_when_its_addition_is_repeated() {
        let mut map = map();
        run(&mut map, &command(1, Some(5), 1)).expect("enters");
        assert!(retire(&mut map, DeviceIncarnation { device: 5, incarnation: 2 }).is_err());
        assert!(retire(&mut map, DeviceIncarnation { device: 5, incarnation: 1 }).is_ok());
        run(&mut map, &command(1, Some(5), 1)).expect("is idempotent");
        assert_eq!((map.devices[0].state(), map.devices[0].retired), (DeviceState::Failed, true));
    }
}
