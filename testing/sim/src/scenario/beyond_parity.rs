//! A directed test of K+1 failures. Only the affected files fail, with EIO and never with wrong
//! bytes. The other groups are rebuilt, and removing the files frees all space.

use std::collections::BTreeSet;

use bb_client::Client;
use bb_proto::meta::Residency;
use bb_proto::{DeviceId, Fid};

use super::file_systems::text;
use super::rebuild::{TIMEOUT, connect, group_of, lose_device, wait_for_rebuild};
use crate::check::redundancy::{Group, Survey};
use crate::workload::FixedFile;
use crate::world::{Operator, World};

const FILES: usize = 20;

/// Loses K+1 members of one file's group at once, and whatever else their devices hold.
pub(super) async fn run(world: &World, client: &Client) -> Result<(), String> {
    let files = FixedFile::write_many(world, client, FILES).await?;
    let (victim, synced) = (&files[0], &files[FILES / 2..]);
    for file in synced {
        let file = client.open(file.path.as_bytes(), libc::O_RDONLY, 0).await.map_err(text)?;
        let sync = file.start(Residency::Sync, 0, 0, 0).await.map_err(text)?;
        sync.wait(|_| {}).await.map_err(text)?;
        file.close().await.map_err(text)?;
    }
    let (group, before) = (group_of(world, victim.fid)?, Survey::take(world));
    let mut devices: Vec<DeviceId> =
        group.members[..=group.parity].iter().map(|member| member.device).collect();
    if world.one_in(2) {
        // The rebuild is the first to read this block.
        let (disk, range) = world.find_block(devices.remove(0), group.id, 0).ok_or("no block")?;
        disk.flip_bit(range.start);
    }
    for device in &devices {
        world.find_device(*device).ok_or("a device has no disk")?.1.set_removed(true);
    }
    for device in &devices {
        lose_device(world, *device).await?;
    }
    let is_lost = |other: &&Group| {
        let lost = other.members.iter().filter(|member| devices.contains(&member.device));
        other.id == group.id || lost.count() > other.parity
    };
    let mut affected: BTreeSet<Fid> =
        before.groups.iter().filter(is_lost).map(|it| it.fid).collect();
    // The backing file system has the contents of a synced file.
    affected.retain(|fid| synced.iter().all(|file| file.fid != *fid));

    read_all(world, &files, &affected).await?;
    wait_for_rebuild(world).await?;
    read_all(world, &files, &affected).await?;
    check_listing(client, &affected).await?;

    let len = victim.bytes.len();
    let rewritten = FixedFile::write(world, client, victim.path.clone(), victim.offset, len).await;
    rewritten.map_err(text)?.verify(&connect(world, None).await?.client).await?;
    affected.remove(&victim.fid);
    check_listing(client, &affected).await?;

    for file in &files {
        client.unlink(file.path.as_bytes()).await.map_err(text)?;
    }
    let operator = Operator::new(world)?;
    let deadline = world.rt.now() + TIMEOUT;
    loop {
        let status = operator.status().await;
        let devices = status.iter().flat_map(|node| &node.devices);
        let blocks: u64 = devices.filter(|it| it.problem.is_empty()).map(|it| it.blocks).sum();
        if blocks == 0 {
            return Ok(());
        }
        if world.rt.now() >= deadline {
            return Err(format!("{blocks} blocks remain after all files were removed"));
        }
        world.rt.sleep(TIMEOUT / 40).await;
    }
}

/// Reads every file with a new client. The first must fail, and the others in `affected` may.
async fn read_all(
    world: &World,
    files: &[FixedFile],
    affected: &BTreeSet<Fid>,
) -> Result<(), String> {
    let reader = connect(world, None).await?;
    for (number, file) in files.iter().enumerate() {
        let path = &file.path;
        let opened = reader.client.open(path.as_bytes(), libc::O_RDONLY, 0).await.map_err(text)?;
        match file.matches(&opened).await {
            Ok(false) => return Err(format!("{path} has wrong contents")),
            Ok(true) if number == 0 => {
                return Err(format!("{path} is readable without its blocks"));
            }
            Ok(true) => {}
            Err(error) if error.errno() == libc::EIO && affected.contains(&file.fid) => {}
            Err(error) => return Err(format!("cannot read {path}: {error}")),
        }
        opened.close().await.map_err(text)?;
    }
    world.kill_client(&reader);
    Ok(())
}

/// Checks that the listing of lost data names exactly the affected files.
async fn check_listing(client: &Client, affected: &BTreeSet<Fid>) -> Result<(), String> {
    let listing = client.lost_data().await.map_err(text)?;
    let listed: BTreeSet<Fid> = listing.files.iter().map(|file| file.fid.into()).collect();
    if listed != *affected {
        return Err(format!("the files {affected:?} have lost data, but the list is {listing:?}"));
    }
    Ok(())
}
