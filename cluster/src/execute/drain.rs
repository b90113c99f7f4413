//! The `Drain` command.

use bb_proto::NodeId;

use super::{Effect, Outcome};
use crate::command::Drain;
use crate::map::ClusterMap;

pub(super) fn drain(map: &mut ClusterMap, drain: Drain) -> Outcome {
    let id = drain.node;
    if map.node(NodeId(id)).ok_or_else(|| format!("node {id} is not in the map"))?.has_left() {
        return Err(format!("node {id} was removed from the cluster"));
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
