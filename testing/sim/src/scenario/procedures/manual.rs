//! The procedures of `docs/admin`, step by step. Each returns an error if a wait does not end.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{AnnexChange, Change, Command, DeviceEntry, Drain, Settings, StopDomain};
use bb_proto::DeviceId;
use futures_util::future::join_all;

use super::{HEALING_TIME, PATIENCE, Shift};
use crate::check::redundancy::Survey;
use crate::world::Machine;

/// systemd kills a server that takes longer to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// Longer than `rebuild-after`.
const MAINTENANCE_TIME_MAX: Duration = Duration::from_secs(90);

/// A procedure of the manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Procedure {
    /// `bbadm cluster stop` and a start, which is also the upgrade with all servers stopped.
    StopCluster,
    /// SIGTERM to one server after another, and a start.
    StopInTurn,
    /// SIGTERM to all servers at once, and a start.
    StopTogether,
    /// One server at a time, which is also the rolling upgrade.
    RollingRestart,
    Drain,
    Eject,
    /// The maintenance of a failure domain.
    Maintenance,
    /// Replaces a healthy device, and then a failed one.
    ChangeDevices,
    ChangeGeometry,
}

impl Procedure {
    const ALL: [Self; 9] = [
        Self::StopCluster,
        Self::StopInTurn,
        Self::StopTogether,
        Self::RollingRestart,
        Self::Drain,
        Self::Eject,
        Self::Maintenance,
        Self::ChangeDevices,
        Self::ChangeGeometry,
    ];

    pub(super) fn of_seed(seed: u64) -> Self {
        Self::ALL[usize::try_from(seed % Self::ALL.len() as u64).unwrap_or(0)]
    }
}

impl Shift<'_> {
    pub(super) async fn follow(&self, procedure: Procedure) -> Result<(), String> {
        match procedure {
            Procedure::StopCluster => self.stop_cluster().await,
            Procedure::StopInTurn => self.stop_in_turn().await,
            Procedure::StopTogether => self.stop_together().await,
            Procedure::RollingRestart => self.restart_in_turn().await,
            Procedure::Drain => self.drain().await,
            Procedure::Eject => self.eject().await,
            Procedure::Maintenance => self.maintain_domain().await,
            Procedure::ChangeDevices => self.change_devices().await,
            Procedure::ChangeGeometry => self.change_geometry().await,
        }
    }

    /// The machines in a random order.
    fn shuffled(&self) -> Vec<Rc<Machine>> {
        self.world.choose(self.world.machines.clone(), self.world.machines.len())
    }

    fn any_machine(&self) -> Rc<Machine> {
        self.shuffled().remove(0)
    }

    async fn stop(&self, machine: &Machine) {
        self.losses.step(|| format!("{:?} stops", machine.address));
        machine.auto_restart.set(false);
        machine.stop(STOP_TIMEOUT).await;
    }

    /// Stops a server once it has received the cluster's order, as `bbd` does by itself.
    async fn stop_on_order(&self, machine: &Rc<Machine>) {
        if let Some(node) = machine.node() {
            let order = node.membership().wait_for_maintenance();
            let _ = self.world.rt.timeout(PATIENCE, order).await;
        }
        self.stop(machine).await;
    }

    pub(super) fn start(&self, machine: &Machine) {
        if !self.losses.is_dead(machine) {
            self.losses.step(|| format!("{:?} starts", machine.address));
            machine.bring_back();
        }
    }

    /// Half of the remaining losses are servers that fail to start.
    async fn start_all(&self, machines: Vec<Rc<Machine>>) -> Result<(), String> {
        if self.world.one_in(2) {
            self.losses.lose_a_server();
        }
        for machine in machines {
            self.start(&machine);
            self.world.sleep_up_to(self.pace).await;
        }
        self.wait_until_healthy().await
    }

    async fn stop_cluster(&self) -> Result<(), String> {
        self.losses.step(|| "bbadm cluster stop".to_owned());
        self.operator.execute(&Command::annex(AnnexChange::StopCluster(()))).await?;
        join_all(self.world.machines.iter().map(|machine| self.stop_on_order(machine))).await;
        self.start_all(self.shuffled()).await
    }

    async fn stop_in_turn(&self) -> Result<(), String> {
        for machine in self.shuffled() {
            self.stop(&machine).await;
            self.world.sleep_up_to(self.pace).await;
        }
        self.start_all(self.shuffled()).await
    }

    async fn stop_together(&self) -> Result<(), String> {
        join_all(self.world.machines.iter().map(|machine| self.stop(machine))).await;
        self.start_all(self.shuffled()).await
    }

    async fn restart_in_turn(&self) -> Result<(), String> {
        for machine in self.shuffled() {
            self.stop(&machine).await;
            self.world.sleep_up_to(self.pace).await;
            self.start(&machine);
            self.wait_until_healthy().await?;
        }
        Ok(())
    }

    /// Waits until no group has a block on the devices that `is_drained` selects.
    async fn wait_until_empty(
        &self,
        is_drained: impl Fn(&DeviceEntry) -> bool,
    ) -> Result<(), String> {
        let blocks_left = || match Survey::take(self.world).blocks_on(&is_drained) {
            0 => None,
            blocks => Some(format!("the drain has {blocks} blocks left")),
        };
        while self.world.wait_for(PATIENCE, blocks_left).await.is_err() {
            if self.losses.has_struck() {
                return self.world.wait_for(PATIENCE, blocks_left).await;
            }
        }
        Ok(())
    }

    async fn drain(&self) -> Result<(), String> {
        let machine = self.any_machine();
        let node = self.node_of(&machine)?.id;
        self.losses.step(|| format!("bbadm cluster drain {node} --wait"));
        self.operator.propose(Change::Drain(Drain { node, device: None, draining: true })).await?;
        self.losses.step(|| "the drain runs".to_owned());
        self.wait_until_empty(|device| device.node == node).await?;
        let has_role = || {
            let map = self.world.map().unwrap_or_default();
            let has_replica = map.partitions.iter().any(|entry| entry.includes(node));
            let has_vote =
                map.node(bb_proto::NodeId(node)).is_some_and(|entry| map.vote_can_move(entry));
            (has_replica || has_vote).then(|| format!("node {node} has a replica or a vote"))
        };
        self.world.wait_for(HEALING_TIME, has_role).await?;
        self.losses.step(|| format!("bbadm cluster eject {node}"));
        self.operator.eject(node).await?;
        self.losses.bury(&machine);
        Ok(())
    }

    /// The ejection of a node that still has data is a loss itself.
    async fn eject(&self) -> Result<(), String> {
        let machine = self.any_machine();
        let node = self.node_of(&machine)?.id;
        self.losses.count(&machine);
        self.losses.step(|| format!("bbadm cluster eject {node} --wait"));
        self.operator.eject(node).await?;
        self.losses.bury(&machine);
        self.losses.step(|| "the rebuild runs".to_owned());
        self.wait_until_healthy().await
    }

    async fn maintain_domain(&self) -> Result<(), String> {
        let domain = self.world.domains.borrow()[self.any_machine().number()].clone();
        let mut machines = self.shuffled();
        machines.retain(|machine| self.world.domains.borrow()[machine.number()] == domain);
        self.losses.step(|| format!("bbadm cluster domain stop {domain}"));
        let order = AnnexChange::StopDomain(StopDomain { domain, seconds: 600 });
        self.operator.execute(&Command::annex(order)).await?;
        join_all(machines.iter().map(|machine| self.stop_on_order(machine))).await;
        self.world.sleep_up_to(MAINTENANCE_TIME_MAX).await;
        self.start_all(machines).await
    }

    async fn change_devices(&self) -> Result<(), String> {
        self.world.machines.iter().for_each(|machine| machine.record_device_ids());
        let machine = self.any_machine();
        let node = self.node_of(&machine)?.id;
        let device = machine.devices.borrow()[0];
        self.losses.step(|| format!("bbadm device remove {device} --wait"));
        let drain = Drain { node, device: Some(device), draining: true };
        self.operator.propose(Change::Drain(drain)).await?;
        self.wait_until_empty(|entry| entry.id == device).await?;
        self.replace_device(&machine).await?;

        let machine = self.any_machine();
        if self.world.one_in(2) && self.losses.count(&machine) {
            self.losses.step(|| format!("a device of {:?} fails", machine.address));
            machine.disks[0].set_removed(true);
            self.replace_device(&machine).await?;
        }
        Ok(())
    }

    /// Waits until the machine's first device is out of service, and swaps its drive.
    async fn replace_device(&self, machine: &Machine) -> Result<(), String> {
        let old = DeviceId(machine.devices.borrow()[0]);
        let is_in_service = || !Survey::take(self.world).is_failed(old);
        let in_service = || is_in_service().then(|| format!("device {old} is in service"));
        self.world.wait_for(HEALING_TIME, in_service).await?;
        self.losses.step(|| format!("bbadm device replace {old} --wait"));
        self.world.replace_device(machine, 0).await?;
        self.wait_until_healthy().await
    }

    /// Changes N or K, waits for the backfill, and lets the clients adopt the change.
    async fn change_geometry(&self) -> Result<(), String> {
        let setup = &self.world.setup;
        let mut data = u32::from(setup.data);
        let mut parity = u32::from(setup.parity);
        if self.world.one_in(2) {
            data += 1;
        } else {
            parity = if parity == 1 { 2 } else { 1 };
        }
        self.losses.step(|| format!("bbadm cluster set geometry {data}+{parity}"));
        let settings = Settings {
            data: Some(data),
            parity: Some(parity),
            backups: Some(parity.max(setup.parity.into())),
            ..Settings::default()
        };
        self.operator.propose(Change::Settings(settings)).await?;
        self.losses.step(|| "the backfill runs".to_owned());
        self.wait_until_healthy().await?;
        self.world.sleep_up_to(PATIENCE).await;
        Ok(())
    }
}
