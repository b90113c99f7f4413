//! Events that remove and add nodes.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, DeviceEntry, Drain, NodeEntry, Policy};
use bb_proto::{DeviceId, NodeId};

use super::{RebuildNemesis, SHORT_GRACE_S};
use crate::check::redundancy::{REBUILD_TIMEOUT, Survey, wait_until_steady};
use crate::scenario::profile::Scenario;
use crate::world::Machine;

/// Time for K nodes to be marked down, and then ejected after the short grace period.
const DOWN_TIMEOUT: Duration = Duration::from_secs(100);
/// A server that may start serves within this time.
const START_TIME: Duration = Duration::from_secs(3);

/// A machine that was taken out, and its node.
type Absent = (Rc<Machine>, NodeEntry);

impl RebuildNemesis<'_> {
    /// Kills K servers and keeps them down.
    fn take_out_nodes(&self) -> Result<Vec<Absent>, String> {
        let take_out = |machine: Rc<Machine>| {
            let entry = machine.entry().ok_or("a server is not running")?;
            self.ctx.log_event(|| format!("node {} on {:?} is down", entry.id, machine.address));
            machine.take_out();
            Ok((machine, entry))
        };
        self.pick_machines(self.world.setup.tolerated_failures())
            .into_iter()
            .map(take_out)
            .collect()
    }

    /// Waits until the map's entry of every absent node satisfies `is_done`.
    async fn wait_for_nodes(
        &self,
        absent: &[Absent],
        state: &str,
        is_done: impl Fn(&NodeEntry) -> bool,
    ) -> Result<(), String> {
        let problem = || {
            let map = self.world.map().unwrap_or_default();
            let mut ids = absent.iter().map(|(_, entry)| entry.id);
            let late = ids.find(|id| !map.node(NodeId(*id)).is_some_and(&is_done));
            late.map(|id| format!("node {id} is not {state}"))
        };
        self.world.wait_for(DOWN_TIMEOUT, problem).await
    }

    /// Loses K nodes. Each may return with blank disks before its ejection, or with its old state
    /// after it.
    pub(super) async fn lose_nodes(&self) -> Result<(), String> {
        let world = self.world;
        // The 200 default seeds have only three runs of this scenario, so a draw could miss a mode.
        let mode = match (self.ctx.scenario, self.ctx.seed % 3) {
            (Scenario::RebuildNode, mode @ (0 | 1)) => mode,
            _ => world.draw(4),
        };
        if mode == 3 {
            return self.eject_running_nodes().await;
        }
        let lost = self.take_out_nodes()?;
        if mode == 0 {
            for (machine, _) in &lost {
                machine.wipe();
                self.expect_refusal(machine, "with blank disks").await?;
                world.sleep_up_to(Duration::from_secs(4)).await;
                self.join(machine).await?;
                world.tally.borrow_mut().wiped_returns += 1;
            }
        }
        if mode == 1 {
            // The leader ejects a node only if the others can restore the redundancy.
            self.wait_for_nodes(&lost, "marked down", |node| !node.is_active()).await?;
            while world.joined_machines().count() < self.nodes_needed() {
                self.add_spare().await?;
            }
            self.set_eject_after(SHORT_GRACE_S).await?;
            self.wait_for_nodes(&lost, "ejected", NodeEntry::has_left).await?;
            self.set_eject_after(Policy::default().eject_after_s()).await?;
            world.tally.borrow_mut().nodes_expired += lost.len() as u64;
        } else {
            for (_, entry) in &lost {
                self.eject(entry).await?;
                world.tally.borrow_mut().nodes_ejected += 1;
            }
        }
        self.follow_rebuild().await?;
        if !lost[0].0.has_joined.get() && world.one_in(2) {
            self.expect_refusal(&lost[0].0, "after its ejection").await?;
        }
        Ok(())
    }

    /// Ejects K nodes that are still running. Their servers must stop by themselves.
    async fn eject_running_nodes(&self) -> Result<(), String> {
        for machine in self.pick_machines(self.world.setup.tolerated_failures()) {
            self.retire(&machine).await?;
            self.world.tally.borrow_mut().nodes_ejected += 1;
        }
        self.follow_rebuild().await
    }

    async fn set_eject_after(&self, seconds: i32) -> Result<(), String> {
        self.operator.set(Policy { eject_after_s: Some(seconds), ..Policy::default() }).await
    }

    async fn eject(&self, entry: &NodeEntry) -> Result<(), String> {
        self.ctx.log_event(|| format!("node {} is ejected", entry.id));
        self.operator.eject(entry.id).await
    }

    /// Starts a server that must not serve, and stops it again.
    async fn expect_refusal(&self, machine: &Rc<Machine>, why: &str) -> Result<(), String> {
        self.ctx.log_event(|| format!("{:?} starts {why}", machine.address));
        let serves = machine.start_until_serving(START_TIME).await;
        machine.kill();
        if serves { Err(format!("{:?} serves {why}", machine.address)) } else { Ok(()) }
    }

    /// Keeps K nodes down until the early rebuild has replaced their blocks, and starts them again.
    pub(super) async fn return_late(&self) -> Result<(), String> {
        let world = self.world;
        // The rebuild needs free nodes, and the blocks must be old enough to be confirmed.
        self.add_spare().await?;
        world.rt.sleep(Duration::from_secs(world.setup.window_ticks.into())).await;
        wait_until_steady(world).await?;
        let absent = self.take_out_nodes()?;
        self.wait_for_nodes(&absent, "marked down", |node| !node.is_active()).await?;
        if world.one_in(3) {
            // They return while their blocks are being replaced.
            self.release_burst();
            world.rt.sleep(Duration::from_secs(SHORT_GRACE_S.unsigned_abs().into())).await;
            world.sleep_up_to(Duration::from_secs(1)).await;
        } else {
            self.follow_rebuild().await?;
        }
        for (machine, _) in &absent {
            self.ctx.log_event(|| format!("{:?} returns", machine.address));
            world.tally.borrow_mut().late_returns += 1;
            machine.bring_back();
            // A crash must not make it forget which blocks it has yet to ask about.
            if world.one_in(2) {
                world.sleep_up_to(Duration::from_secs(3)).await;
                machine.kill();
            }
        }
        Ok(())
    }

    /// Reads every file while K nodes are down.
    pub(super) async fn outage(&self) -> Result<(), String> {
        let absent = self.take_out_nodes()?;
        self.release_burst();
        self.read_everything().await?;
        absent.iter().for_each(|(machine, _)| machine.bring_back());
        Ok(())
    }

    /// Joins all machines but one, one after the other.
    pub(super) async fn grow(&self) -> Result<(), String> {
        while self.world.joined_machines().count() < self.world.machines.len() - 1 {
            self.world.sleep_up_to(Duration::from_secs(2)).await;
            self.add_spare().await?;
        }
        // Until the metadata has its replicas, a crash is more than the cluster can tolerate.
        if !self.world.wait_until_healthy(REBUILD_TIMEOUT).await {
            return Err(self.world.health_problems());
        }
        self.follow_rebuild().await
    }

    /// Joins a machine that is not in the cluster. It is new, or has the address of an ejected
    /// node.
    pub(super) async fn add_spare(&self) -> Result<(), String> {
        let spares = self.world.machines.iter().filter(|machine| !machine.has_joined.get());
        let machine = self.world.choose(spares.collect(), 1).pop().ok_or("no machine is left")?;
        machine.wipe();
        self.join(machine).await
    }

    async fn join(&self, machine: &Rc<Machine>) -> Result<(), String> {
        self.ctx.log_event(|| format!("{:?} joins", machine.address));
        self.world.tally.borrow_mut().joined += 1;
        self.world.add_machine(machine).await?;
        let stopped = || (!machine.is_serving()).then(|| format!("{:?}", machine.start_failure()));
        let started = self.world.wait_for(DOWN_TIMEOUT, stopped).await;
        started.map_err(|why| format!("{:?} does not serve: {why}", machine.address))
    }

    /// Drains a node or one of its devices, and removes it once it is empty.
    pub(super) async fn drain(&self) -> Result<(), String> {
        let world = self.world;
        let machine = self.pick_machines(1).pop().ok_or("no machine has joined")?;
        let node = machine.entry().ok_or("a server is not running")?.id;
        let device = machine.devices.borrow().first().copied().filter(|_| world.one_in(3));
        let is_drained = |it: &DeviceEntry| it.node == node && device.is_none_or(|id| id == it.id);
        let blocks = || Survey::take(world).blocks_on(is_drained);
        self.ctx.log_event(|| format!("node {node} is drained; device: {device:?}"));
        world.tally.borrow_mut().drains += 1;
        self.keeps_spread.set(true);
        self.operator.propose(Change::Drain(Drain { node, device, draining: true })).await?;
        self.follow_rebuild().await?;
        wait_until_steady(world).await?;
        if blocks() > 0 {
            // The other nodes all have a block of these groups.
            self.add_spare().await?;
            wait_until_steady(world).await?;
        }
        self.keeps_spread.set(false);
        if blocks() > 0 {
            return Err(format!("{} blocks remain after the drain", blocks()));
        }
        match device {
            // The node retires an empty device by itself.
            Some(device) => {
                let is_kept = || !Survey::take(world).is_failed(DeviceId(device));
                let kept = || is_kept().then(|| format!("device {device} is not retired"));
                world.wait_for(REBUILD_TIMEOUT, kept).await
            }
            None if world.one_in(4) => {
                self.operator.propose(Change::Drain(Drain { node, device, draining: false })).await
            }
            None => self.retire(&machine).await,
        }
    }

    /// Ejects a running node, and waits until its server has noticed.
    async fn retire(&self, machine: &Rc<Machine>) -> Result<(), String> {
        self.eject(&machine.entry().ok_or("a server is not running")?).await?;
        let serves = || machine.is_serving().then(|| "an ejected node still serves".to_owned());
        self.world.wait_for(DOWN_TIMEOUT, serves).await?;
        machine.take_out();
        Ok(())
    }
}
