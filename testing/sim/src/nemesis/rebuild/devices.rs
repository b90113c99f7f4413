//! Events that lose devices.

use std::time::Duration;

use bb_client::ClientOptions;
use bb_cluster::candidates;
use bb_nvme::FaultRates;
use bb_proto::DeviceId;
use bb_proto::meta::NodeStatus;

use super::{RebuildNemesis, connect};
use crate::check::redundancy::{REBUILD_TIMEOUT, Survey};

/// A server notices that writes fail only when it writes. After this time the operator pulls the
/// disk.
const OPERATOR_DELAY: Duration = Duration::from_secs(4);
const FILLER_PATH: &[u8] = b"/filler";

impl RebuildNemesis<'_> {
    /// Loses K devices, of any nodes.
    pub(super) async fn lose_devices(&self) -> Result<(), String> {
        self.fail_devices().await?;
        self.follow_rebuild().await
    }

    /// Breaks K devices, and returns when the map has marked them as failed.
    async fn fail_devices(&self) -> Result<(), String> {
        let world = self.world;
        let usable = candidates(&*self.map()?, None, |_| 0);
        let lost = world.choose(usable, world.setup.tolerated_failures());
        for device in lost.iter().map(|candidate| candidate.device) {
            let (_, disk) = world.find_device(device).ok_or("a device has no disk")?;
            let (mode, healthy) = (world.draw(3), FaultRates::default());
            self.ctx.log_event(|| format!("device {device} on {} fails, mode {mode}", disk.name()));
            match mode {
                0 => disk.set_removed(true),
                1 => disk.set_rates(FaultRates { write_error_ppm: 1_000_000, ..healthy }),
                _ => disk.set_rates(FaultRates { failed_flush_ppm: 1_000_000, ..healthy }),
            }
            world.tally.borrow_mut().devices_lost += 1;
        }
        let unnoticed = || {
            let survey = Survey::take(world);
            let unnoticed = lost.iter().find(|it| !survey.is_failed(it.device));
            unnoticed.map(|it| format!("device {} is not marked as failed", it.device))
        };
        if world.wait_for(OPERATOR_DELAY, unnoticed).await.is_err() {
            let disks = lost.iter().filter_map(|it| world.find_device(it.device));
            disks.for_each(|(_, disk)| disk.set_removed(true));
        }
        world.wait_for(REBUILD_TIMEOUT, unnoticed).await
    }

    /// Replaces some failed devices with blank disks, and always the last device of a node.
    pub(super) async fn replace_devices(&self) -> Result<(), String> {
        let (world, survey) = (self.world, Survey::take(self.world));
        let is_failed = |device: &u32| survey.is_failed(DeviceId(*device));
        for machine in world.joined_machines() {
            for (at, disk) in machine.disks.iter().enumerate() {
                let devices = machine.devices.borrow().clone();
                let Some(old) = devices.get(at).copied().filter(is_failed) else { continue };
                if !devices.iter().all(is_failed) && world.one_in(2) {
                    continue;
                }
                self.ctx.log_event(|| format!("device {old} on {} is replaced", disk.name()));
                world.replace_device(machine, at).await?;
            }
        }
        Ok(())
    }

    /// Fills the devices and loses one. The rebuild must report that it has no space, and must
    /// finish once space is freed.
    pub(super) async fn lose_device_when_full(&self) -> Result<(), String> {
        let world = self.world;
        self.fill_devices().await?;
        self.fail_devices().await?;
        self.release_burst();
        let deadline = world.rt.now() + REBUILD_TIMEOUT;
        let is_blocked = |node: &NodeStatus| node.rebuild.no_space_blocks > 0;
        while !self.operator.status().await.iter().any(is_blocked) {
            let Some(unfinished) = Survey::take(world).unfinished() else { break };
            if world.rt.now() >= deadline {
                return Err(format!("the status reports no lack of space, but {unfinished}"));
            }
            world.rt.sleep(Duration::from_millis(500)).await;
        }
        self.read_everything().await?;
        self.ctx.log_event(|| "the file that filled the devices is removed".to_owned());
        let process = connect(world).await?;
        process.client.unlink(FILLER_PATH).await.map_err(|error| error.to_string())?;
        world.kill_client(&process);
        self.add_spare().await?;
        self.follow_rebuild().await
    }

    /// Writes one file until the buffer is full.
    async fn fill_devices(&self) -> Result<(), String> {
        let options =
            ClientOptions { command_timeout: Duration::from_secs(3), ..ClientOptions::default() };
        let process = self.world.connect(options).await?;
        let file = process.client.open(FILLER_PATH, libc::O_WRONLY | libc::O_CREAT, 0o644).await;
        let (file, bytes) = (file.map_err(|error| error.to_string())?, vec![0xF1; 1 << 20]);
        let mut offset = 0;
        while file.pwrite(&bytes, offset).await.is_ok() && file.fsync().await.is_ok() {
            offset += bytes.len() as u64;
        }
        self.ctx.log_event(|| format!("the devices are full after {offset} bytes"));
        // An open file would keep its blocks after the unlink. The error was seen above.
        let _ = file.close().await;
        self.world.kill_client(&process);
        Ok(())
    }
}
