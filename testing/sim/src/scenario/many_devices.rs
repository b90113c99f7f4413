//! Directed tests of faults that hit many devices at once.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use bb_client::Client;
use bb_cluster::Policy;
use bb_nvme::DeviceRef;
use bb_proto::DeviceId;
use bb_proto::meta::Residency;
use bb_runtime::BufPool;
use bb_server::salvage::{BUFFER_BYTES, Salvager};
use futures_util::future::{select, try_join_all};

use super::rebuild::{TIMEOUT, connect, group_of, lose_device, wait_for_rebuild};
use crate::check::redundancy::{Survey, wait_until_steady};
use crate::workload::FixedFile;
use crate::world::{Operator, World};

const FILES: usize = 12;

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

async fn verify(world: &World, files: &[FixedFile]) -> Result<(), String> {
    let reader = connect(world, None).await?;
    for file in files {
        file.verify(&reader.client).await.map_err(|why| format!("data is gone: {why}"))?;
    }
    world.kill_client(&reader);
    Ok(())
}

fn check_kept(world: &World) -> Result<(), String> {
    match world.machines.iter().find(|machine| world.has_failed_device(machine)) {
        Some(machine) => Err(format!("a device of {:?} was given up", machine.address)),
        None => Ok(()),
    }
}

async fn restart_all(world: &World) -> Result<(), String> {
    for machine in &world.machines {
        machine.kill();
        machine.start();
    }
    if world.wait_until_healthy(TIMEOUT).await { Ok(()) } else { Err(world.health_problems()) }
}

pub(super) async fn resets(world: &World, client: &Client) -> Result<(), String> {
    let write = |number| FixedFile::write(world, client, format!("/{number}"), 0, 2 << 20);
    let reset = async {
        loop {
            world.sleep_up_to(Duration::from_micros(300)).await;
            world
                .machines
                .iter()
                .flat_map(|machine| machine.all_disks())
                .for_each(|disk| disk.reset());
        }
    };
    let files =
        select(pin!(try_join_all((0..FILES).map(write))), pin!(reset)).await.factor_first().0;
    verify(world, &files.map_err(text)?).await?;
    check_kept(world)
}

/// Two members of a group are away for longer than any timeout. One of them may be a whole node.
pub(super) async fn outage(world: &World, client: &Client) -> Result<(), String> {
    let files = FixedFile::write_many(world, client, FILES).await?;
    let synced = client.open(files[0].path.as_bytes(), libc::O_RDONLY, 0).await.map_err(text)?;
    synced.start(Residency::Sync, 0, 0, 0).await.map_err(text)?.wait(|_| {}).await.map_err(text)?;
    synced.close().await.map_err(text)?;
    let group = group_of(world, files[0].fid)?;
    let find =
        |index: usize| world.find_device(group.members[index].device).ok_or("a device has no disk");
    let (machine, first) = find(0)?;
    let (_, second) = find(1)?;
    Operator::new(world)?.set(Policy { eject_after_s: Some(20), ..Policy::default() }).await?;
    if world.one_in(2) {
        machine.take_out();
    } else {
        first.set_removed(true);
    }
    second.set_removed(true);
    world.rt.sleep(Duration::from_secs(150)).await;
    check_kept(world)?;
    // Clean data comes from the backing file system.
    let read = world.rt.timeout(Duration::from_secs(10), verify(world, &files[..1])).await;
    read.map_err(|_| "a read of synced data waits for the stopped devices")??;

    first.set_removed(false);
    second.set_removed(false);
    machine.bring_back();
    restart_all(world).await?;
    wait_until_steady(world).await?;
    verify(world, &files).await?;
    check_kept(world)
}

/// The tables survive checkpoints and a restart without the devices. One block rots meanwhile.
pub(super) async fn salvage(world: &World, client: &Client) -> Result<(), String> {
    let files = FixedFile::write_many(world, client, FILES).await?;
    let group = group_of(world, files[0].fid)?;
    let devices: Vec<DeviceId> = group.members[..2].iter().map(|member| member.device).collect();
    let mut disks = Vec::new();
    for device in &devices {
        disks.push(world.find_device(*device).ok_or("a device has no disk")?.1.clone());
    }
    let (disk, range) = world.find_block(devices[0], group.id, 0).ok_or("no block")?;
    disk.flip_bit(range.start);
    disks.iter().for_each(|disk| disk.set_removed(true));
    for device in &devices {
        lose_device(world, *device).await?;
    }
    for _ in 0..2 {
        world.rt.sleep(Duration::from_secs(15)).await;
        for node in world.nodes() {
            node.checkpoint_all().await.map_err(text)?;
        }
        restart_all(world).await?;
    }
    if client.lost_data().await.map_err(text)?.files.is_empty() {
        return Err("no data is lost before the salvage".to_owned());
    }

    let operator = Operator::new(world)?;
    let pool = BufPool::new(BUFFER_BYTES, false).map_err(text)?;
    let map = RefCell::new((*world.map().ok_or("no map")?).clone());
    let salvager = Salvager { rt: &world.rt, pool: &pool, caller: operator.caller(), map };
    let mut superblocks = Vec::new();
    for (disk, damaged) in disks.iter().zip([1, 0]) {
        disk.set_removed(false);
        let device: DeviceRef = disk.attach();
        let superblock =
            bb_server::blockstore::peek_superblock(&device, &pool).await.map_err(text)?;
        let table = salvager.fetch_table(&superblock).await.map_err(text)?;
        let counts =
            salvager.salvage(&device, &superblock, &table, &mut |_, _| {}).await.map_err(text)?;
        let is_untouched =
            device.stats().write.count == 0 && Survey::take(world).is_failed(superblock.device);
        if counts.damaged_blocks != damaged || !is_untouched {
            return Err(format!("the salvage of {} gave {counts:?}", disk.name()));
        }
        superblocks.push(superblock);
    }
    verify(world, &files).await?;
    wait_for_rebuild(world).await?;
    world.rt.sleep(2 * TIMEOUT).await;
    for superblock in &superblocks {
        if !salvager.fetch_table(superblock).await.map_err(text)?.pages.is_empty() {
            return Err(format!(
                "the table of device {} stays after the rebuild",
                superblock.device
            ));
        }
    }
    Ok(())
}
