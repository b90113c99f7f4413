//! Decides whether a node may give up a device that has stopped.
//!
//! A node reports such a device in its status before it asks for the others' status. Of two nodes
//! that decide at the same time, at least one therefore counts the other's device as missing.

use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceState, NodeEntry};
use bb_proto::meta::{NodeStatus, StatusRequest, decode, encode};
use bb_proto::rebuild::{Risk, RiskReply};
use bb_proto::{DeviceId, Kind, ServiceClass};
use bb_runtime::boxed;
use bb_transport::{Address, Outgoing};
use futures_util::future::{LocalBoxFuture, join_all};

use super::Membership;

/// A status waits up to a second for the backing file system.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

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
            let map = self.shared.map();
            let replies =
                join_all(map.data_nodes().map(|node| self.stopped_devices(&map, node))).await;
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
            let map = self.shared.map();
            let question = Risk { devices };
            let replies =
                join_all(map.data_nodes().map(|node| self.ask_risk(node, &question))).await;
            let risk = RiskReply::sum(
                replies.into_iter().flatten().filter(|reply| reply.epoch >= map.epoch),
            );
            (risk.partitions.len() == map.partitions.len()).then_some(risk)
        })
    }

    /// The devices of `node` that are active in `map` but do not serve, if the node replies.
    async fn stopped_devices(&self, map: &ClusterMap, node: &NodeEntry) -> Option<Vec<u32>> {
        Some(stopped_devices(map, &self.ask_status(node).await?))
    }

    /// The status of `node`, if that node replies.
    pub(super) async fn ask_status(&self, node: &NodeEntry) -> Option<NodeStatus> {
        let body = encode(&StatusRequest { passive: true });
        let request = Outgoing::new(Kind::NodeStatus, ServiceClass::Control, STATUS_TIMEOUT, body);
        let reply = self.caller.call(&Address::from(node.address.as_str()), request).await.ok()?;
        decode::<NodeStatus>(&reply.body).ok().filter(|status| status.node == node.id)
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
