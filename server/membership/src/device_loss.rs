//! Decides whether a node may give up a device that has stopped.
//!
//! A node reports such a device in its status before it asks for the others' status. Of two nodes
//! that decide at the same time, at least one therefore counts the other's device as missing.

use bb_cluster::{ClusterMap, DeviceState, NodeEntry};
use bb_proto::DeviceId;
use bb_proto::meta::NodeStatus;
use bb_proto::rebuild::{Risk, RiskReply};
use bb_runtime::boxed;
use futures_util::future::{LocalBoxFuture, join_all};

use crate::Membership;
use crate::env::Env;

/// The effect of giving up a stopped device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeviceLoss {
    /// All its blocks can be rebuilt.
    Harmless,
    /// Some groups need it.
    Harmful,
    /// Too many devices have stopped, probably for a common cause.
    Widespread,
    /// Some nodes or partitions did not reply.
    Unknown,
}

impl Membership {
    /// Judges the loss of `device` together with all other stopped devices.
    #[inline(never)]
    pub fn judge_device_loss(&self, device: DeviceId) -> LocalBoxFuture<'_, DeviceLoss> {
        boxed(|| async move {
            let map = self.env.shared.map();
            let replies =
                join_all(map.data_nodes().map(|node| self.env.stopped_devices(&map, node))).await;
            let Some(by_node) = replies.into_iter().collect::<Option<Vec<_>>>() else {
                return DeviceLoss::Unknown;
            };
            // This also keeps the devices of an empty cluster.
            if by_node.iter().filter(|devices| !devices.is_empty()).count()
                > map.parity.max(1) as usize
            {
                return DeviceLoss::Widespread;
            }
            let mut stopped = by_node.concat();
            stopped.retain(|other| *other != device.0);
            let is_alone = stopped.is_empty();
            stopped.push(device.0);
            match self.complete_risk(stopped).await {
                None => DeviceLoss::Unknown,
                Some(risk) if risk.lost_groups == 0 => DeviceLoss::Harmless,
                Some(_) if is_alone => DeviceLoss::Harmful,
                Some(_) => DeviceLoss::Widespread,
            }
        })
    }

    /// The risk of losing `devices`, if all partitions report it under a current map.
    #[inline(never)]
    pub fn complete_risk(&self, devices: Vec<u32>) -> LocalBoxFuture<'_, Option<RiskReply>> {
        boxed(|| async move {
            let map = self.env.shared.map();
            let question = Risk { devices };
            let replies =
                join_all(map.data_nodes().map(|node| self.env.ask_risk(node, &question))).await;
            let risk = RiskReply::sum(
                replies.into_iter().flatten().filter(|reply| reply.epoch >= map.epoch),
            );
            (risk.partitions.len() == map.partitions.len()).then_some(risk)
        })
    }
}

/// The devices of a node that are active in `map`, but do not serve according to its `status`.
pub(super) fn stopped_devices(map: &ClusterMap, status: &NodeStatus) -> Vec<u32> {
    let serves = |id: u32| {
        status.devices.iter().any(|device| device.device == id && device.problem.is_empty())
    };
    let active = map
        .devices
        .iter()
        .filter(|entry| entry.node == status.node && entry.state() == DeviceState::Active);
    active.map(|entry| entry.id).filter(|id| !serves(*id)).collect()
}

impl Env {
    /// The devices of `node` that are active in `map` but do not serve, if the node replies.
    pub(crate) async fn stopped_devices(
        &self,
        map: &ClusterMap,
        node: &NodeEntry,
    ) -> Option<Vec<u32>> {
        Some(stopped_devices(map, &self.ask_status(node).await?))
    }
}
