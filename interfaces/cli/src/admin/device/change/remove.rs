//! Previews the removal of a device, and starts its drain or retires it.

use std::time::Duration;

use bb_client::admin::{Change, DeviceIncarnation, Drain};
use bb_client::{ClusterMap, ClusterView, DeviceEntry, DeviceState};
use bb_instances::admin::rebuild::Goal;
use bb_proto::rebuild::RiskReply;
use serde_json::json;

use super::{Cluster, PATIENCE, RETRY_DELAY, entry, obstacle};
use crate::admin::{rebuild_wait, report_loss};
use crate::confirm;
use crate::error::CommandError;
use crate::output::{bytes, counted};

/// How long a server may take to scan its groups.
const RISK_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a removal.
#[derive(Clone, Copy)]
pub(super) struct Removal {
    pub confirmed: bool,
    pub force: bool,
    pub wait: bool,
}

/// How a device leaves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    /// Its blocks are copied, and then its node retires it.
    Drain,
    /// It is retired at once, and its blocks are rebuilt from parity.
    Retire,
    /// It is retired at once, although this many groups need it, or may need it if that is 0.
    Sacrifice { lost_groups: u64 },
}

impl Method {
    /// Describes the data that the removal loses, or may lose.
    fn loss(self) -> Option<String> {
        let Self::Sacrifice { lost_groups } = self else { return None };
        Some(match lost_groups {
            0 => "data may be lost, because some partitions did not reply".to_owned(),
            _ => format!("{} cannot be reconstructed", counted(lost_groups, "parity group")),
        })
    }
}

impl Cluster<'_> {
    /// Removes a device. Returns the exit status.
    pub(super) async fn remove(&self, id: u32, how: Removal) -> Result<u8, CommandError> {
        let view = self.view().await?;
        let device = entry(&view.map, id)?;
        let method = match device.state() {
            DeviceState::Failed => Method::Retire,
            DeviceState::Active => self.choose_method(id, how).await?,
        };
        let after = match method {
            Method::Retire | Method::Sacrifice { .. } => self.retire(&view.map, device).await?,
            Method::Drain => {
                let after = self.propose(&view.map, drain(device, true)).await?;
                let text = "is draining, and will be retired when it is empty";
                self.print_state(device.node, id, "draining", text);
                after
            }
        };
        let loss_status = method.loss().map(|loss| report_loss(&loss));
        if !how.wait {
            return Ok(loss_status.unwrap_or(0));
        }
        let goal = match method {
            Method::Drain => Goal::Emptied { devices: &[id], node: None },
            Method::Retire | Method::Sacrifice { .. } => Goal::Rebuilt,
        };
        let (rt, epoch) = (self.rt, after.map.epoch);
        let status = rebuild_wait::wait(rt, self.observer, self.connection, epoch, goal).await;
        if status == 0 && method == Method::Drain {
            self.finish_drain(id).await?;
        }
        Ok(loss_status.unwrap_or(status))
    }

    /// Shows what the removal of a healthy device means, and obtains the confirmation.
    async fn choose_method(&self, id: u32, how: Removal) -> Result<Method, CommandError> {
        let (view, risk) = self.risk(id).await?;
        let device = entry(&view.map, id)?;
        if device.state() == DeviceState::Failed {
            return Ok(Method::Retire);
        }
        let is_known = risk.partitions.len() == view.map.partitions.len();
        let obstacle = obstacle::find(&view, device, &risk);
        let is_blocked = obstacle.as_ref().is_some_and(|obstacle| obstacle.prevents_drain);
        let loss = describe_loss(&risk, is_known);
        if let Some(obstacle) = obstacle.filter(|_| !how.force) {
            let forced =
                if is_blocked { format!(" without its blocks: {loss}") } else { String::new() };
            let (cause, node) = (obstacle.text, device.node);
            let text = format!(
                "cannot remove device {id} of node {node}: {cause}. --force removes it{forced}"
            );
            return Err(CommandError::new(obstacle.errno, text));
        }
        let (method, effect) = if is_blocked {
            let method = match risk.lost_groups {
                0 if is_known => Method::Retire,
                lost_groups => Method::Sacrifice { lost_groups },
            };
            (method, format!("They will not be copied: {loss}"))
        } else {
            (Method::Drain, "They will be copied first".to_owned())
        };
        let (blocks, size) = (counted(risk.blocks, "block"), bytes(risk.bytes));
        let text =
            format!("device {id} of node {} holds {blocks} ({size}). {effect}.", device.node);
        let at_risk = |count| if is_blocked { count } else { 0 };
        let object = json!({
            "device": id, "node": device.node, "blocks": risk.blocks, "bytes": risk.bytes,
            "drains": !is_blocked, "complete": is_known,
            "lost_groups": at_risk(risk.lost_groups), "exposed_groups": at_risk(risk.exposed_groups),
        });
        self.print(&text, &object);
        let is_repeated = device.draining && method == Method::Drain;
        if !(how.confirmed || is_repeated) {
            confirm::require_terminal()?;
            confirm::ask(&format!("Remove device {id} permanently?"))?;
        }
        Ok(method)
    }

    /// Asks what the loss of a device would mean. Partitions that are changing their primary do not
    /// reply, so an incomplete result is retried.
    async fn risk(&self, id: u32) -> Result<(ClusterView, RiskReply), CommandError> {
        let deadline = self.rt.now() + PATIENCE;
        loop {
            let view = self.view().await?;
            // A rebuild could not read the stopped devices.
            let stopped = bb_health::stopped_devices(
                &view.map,
                view.reports.iter().flat_map(|report| &report.status),
            );
            let missing: Vec<u32> = stopped.iter().map(|device| device.id).chain([id]).collect();
            let mut risk = self.observer.risk(&view.map, &[id], RISK_TIMEOUT).await;
            if !stopped.is_empty() {
                let together = self.observer.risk(&view.map, &missing, RISK_TIMEOUT).await;
                risk.lost_groups = risk.lost_groups.max(together.lost_groups);
                risk.lost_bytes = risk.lost_bytes.max(together.lost_bytes);
            }
            let is_current = risk.epoch >= view.map.epoch;
            if (is_current && risk.partitions.len() == view.map.partitions.len())
                || self.rt.now() >= deadline
            {
                return Ok((view, risk));
            }
            self.rt.sleep(RETRY_DELAY).await;
        }
    }

    async fn retire(
        &self,
        map: &ClusterMap,
        device: &DeviceEntry,
    ) -> Result<ClusterView, CommandError> {
        let name = DeviceIncarnation { device: device.id, incarnation: device.incarnation };
        let after = self.propose(map, Change::RetireDevice(name)).await?;
        self.print_state(device.node, device.id, "removed", "is removed");
        Ok(after)
    }

    /// Waits for the node to retire a device on which no group has a block. The node does not do so
    /// if it has gone down, or if the device holds blocks of an abandoned partition.
    async fn finish_drain(&self, id: u32) -> Result<(), CommandError> {
        let deadline = self.rt.now() + PATIENCE;
        loop {
            let view = self.view().await?;
            let device = entry(&view.map, id)?;
            if !device.draining && !device.retired {
                return Err(CommandError::new(libc::ECANCELED, "the removal was cancelled"));
            }
            if device.retired || self.rt.now() >= deadline {
                return self.retire(&view.map, device).await.map(drop);
            }
            self.rt.sleep(RETRY_DELAY).await;
        }
    }

    /// Stops the drain of a device. The blocks that have moved stay where they are.
    pub(super) async fn cancel_removal(&self, device: &DeviceEntry) -> Result<(), CommandError> {
        let (id, mut view) = (device.id, self.view().await?);
        if device.state() == DeviceState::Active {
            view = self.propose(&view.map, drain(device, false)).await?;
        }
        if entry(&view.map, id)?.state() == DeviceState::Failed {
            let text = format!(
                "device {id} has failed or is already removed; `bbadm device add --force` formats \
                 it as a new device"
            );
            return Err(CommandError::new(libc::EINVAL, text));
        }
        self.print_state(device.node, id, "present", "stays in service");
        Ok(())
    }
}

const fn drain(device: &DeviceEntry, draining: bool) -> Change {
    Change::Drain(Drain { node: device.node, device: Some(device.id), draining })
}

/// Describes the effect of retiring a device with its blocks.
fn describe_loss(risk: &RiskReply, is_known: bool) -> String {
    let groups = |count| counted(count, "parity group");
    if risk.lost_groups > 0 {
        let (lost, size) = (groups(risk.lost_groups), bytes(risk.lost_bytes));
        format!("{lost} with up to {size} of data would be unreadable")
    } else if is_known {
        format!("{} would have no parity to spare", groups(risk.exposed_groups))
    } else {
        "data may be lost".to_owned()
    }
}
