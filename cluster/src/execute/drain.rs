//! The `Drain` command.

use bb_proto::NodeId;

use super::{Effect, Outcome};
use crate::command::Drain;
use crate::map::ClusterMap;

pub(super) fn drain(map: &mut ClusterMap, drain: Drain) -> Outcome {
    let id = drain.node;
    let node = map.node(NodeId(id)).ok_or_else(|| format!("node {id} is not in the map"))?;
    if node.has_left() {
        return Err(format!("node {id} was removed from the cluster"));
    }
    if drain.draining && drain.device.is_none() && !node.draining && !node.witness {
        let others = map.data_nodes().filter(|other| other.id != id && !other.draining).count();
        let wanted = 1 + map.backups as usize;
        if others < wanted {
            return Err(format!(
                "too few nodes would remain: the metadata needs {wanted} that are active and not \
                 draining, and has {others} without this one; first {}",
                map.how_to_gain_a_node()
            ));
        }
    }
    let flag = match drain.device {
        None => map.node_mut(id).map(|node| &mut node.draining),
        Some(device) => {
            let entry = map.devices.iter_mut().find(|entry| (entry.id, entry.node) == (device, id));
            entry.map(|entry| &mut entry.draining)
        }
    };
    let flag = flag.ok_or_else(|| format!("node {id} has no such device"))?;
    let before = std::mem::replace(flag, drain.draining);
    Ok(if before == drain.draining { Effect::Unchanged } else { Effect::Changed })
}
