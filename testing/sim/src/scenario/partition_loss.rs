//! A directed test for partition loss. More than K nodes fail, the operator removes them, and a
//! partition restarts empty. That partition was the home of parity groups whose blocks other
//! partitions still reference. It must not report those blocks as orphans; see invariant 1 (orphan
//! blocks). No file may read as its older contents on the backing file system, and new files must
//! work.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions, Error};
use bb_cluster::{ClusterMap, NodeEntry};
use bb_proto::{Fid, NodeId, RegionIndex, partition_of};

use crate::world::{ClientProcess, World};

/// The number of files written, so that some have a suitable placement.
const FILES: usize = 40;
/// Bytes written on each side of the boundary between the second and the third region.
const HALF: usize = 20_000;
const REGION_BYTES: u64 = 1 << 20;
/// Each of these files has old contents on the backing file system, and new ones in the buffer.
const OVERWRITTEN: std::ops::Range<usize> = FILES..3 * FILES;
/// These files are created after the loss.
const CREATED: std::ops::Range<usize> = 3 * FILES..4 * FILES;
/// Time for two nodes to be marked down in turn. The second is marked down only long after the
/// first.
const DOWN_TIMEOUT: Duration = Duration::from_secs(200);
/// Longer than members need to query the home partitions about all their blocks.
const ORPHAN_SCAN_TIME: Duration = Duration::from_secs(40);

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

async fn connect(world: &World) -> Result<Rc<ClientProcess>, String> {
    let options =
        ClientOptions { command_timeout: Duration::from_secs(60), ..ClientOptions::default() };
    world.connect(options).await
}

fn path(number: usize) -> Vec<u8> {
    format!("/lost{number}").into_bytes()
}

fn bytes_of(number: usize) -> Vec<u8> {
    (0..2 * HALF).map(|at| u8::try_from((at + number) % 251).unwrap_or(0) + 1).collect()
}

/// Whether the cluster can run this test: it must keep its Raft quorum without two nodes.
pub fn is_applicable(world: &World) -> bool {
    world.setup.parity == 1 && world.joined_machines().count() >= 5
}

/// Makes a partition lose its state, and checks that readable data stays readable.
///
/// # Errors
/// A description of the violated guarantee.
pub async fn lose_state(world: &Rc<World>) -> Result<(), String> {
    let writer = connect(world).await?;
    let mut fids = Vec::new();
    for number in 0..FILES {
        let flags = libc::O_RDWR | libc::O_CREAT;
        let file = writer.client.open(&path(number), flags, 0o644).await.map_err(text)?;
        let at = 2 * REGION_BYTES - HALF as u64;
        file.pwrite(&bytes_of(number), at).await.map_err(text)?;
        file.fsync().await.map_err(text)?;
        fids.push(file.fid());
        file.close().await.map_err(text)?;
    }
    for number in OVERWRITTEN {
        // Every fifth file is empty there.
        let len = usize::try_from(offset_of(number)).map_err(text)? + 2 * HALF;
        let old = vec![0; if number % 5 == 0 { 0 } else { len }];
        world.bfs.external_write(&path(number), &old).map_err(text)?;
        write(&writer.client, number).await.map_err(text)?;
    }
    world.kill_client(&writer);
    let map = world.map().ok_or("no running node has a cluster map")?;
    let Some((victims, files)) = choose(&map, &fids) else { return Ok(()) };
    for machine in &world.machines {
        let node = machine.node().map(|node| node.context().shared.node);
        if node.is_some_and(|node| victims.contains(&node.0)) {
            machine.auto_restart.set(false);
            machine.kill();
        }
    }
    let gone = wait_until_down(world, &victims).await?;
    // Some files had blocks on the failed nodes and are unreadable already.
    let readable: Vec<usize> = read_all(world, &files).await?;
    for node in &gone {
        world.remove_node(node, true).await?;
    }
    world.rt.sleep(ORPHAN_SCAN_TIME).await;
    let still = read_all(world, &readable).await?;
    match readable.iter().find(|number| !still.contains(number)) {
        Some(number) => Err(format!("file {number} lost blocks whose home had lost its state")),
        None => check_contents(world).await,
    }
}

/// Most files have their data in the first region. The others have it across two, or in the second.
fn offset_of(number: usize) -> u64 {
    match number % 8 {
        0 => REGION_BYTES - HALF as u64,
        1 => REGION_BYTES,
        _ => 0,
    }
}

async fn write(client: &Client, number: usize) -> Result<(), Error> {
    let file = client.open(&path(number), libc::O_WRONLY | libc::O_CREAT, 0o644).await?;
    file.pwrite(&bytes_of(number), offset_of(number)).await?;
    file.close().await
}

async fn read(client: &Client, number: usize) -> Result<Vec<u8>, Error> {
    let file = client.open(&path(number), libc::O_RDONLY, 0).await?;
    let mut found = vec![0; 2 * HALF];
    let len = file.pread(&mut found, offset_of(number)).await;
    file.close().await?;
    found.truncate(len?);
    Ok(found)
}

async fn check_contents(world: &World) -> Result<(), String> {
    let process = connect(world).await?;
    for number in CREATED {
        write(&process.client, number).await.map_err(|error| format!("a new file: {error}"))?;
    }
    for number in OVERWRITTEN.chain(CREATED) {
        match read(&process.client, number).await {
            Ok(found) if found == bytes_of(number) => {}
            Ok(_) => return Err(format!("file {number} reads as its old contents")),
            Err(error) if error.errno() == libc::EIO && OVERWRITTEN.contains(&number) => {}
            Err(error) => return Err(format!("file {number}: {error}")),
        }
    }
    world.kill_client(&process);
    Ok(())
}

/// Chooses two nodes that the quorum can lose. Also returns the files whose groups have their home
/// partition only on those nodes, and whose other metadata has a replica elsewhere.
fn choose(map: &ClusterMap, fids: &[Fid]) -> Option<(BTreeSet<u32>, Vec<usize>)> {
    let members = |fid: Fid, region: u32| -> BTreeSet<u32> {
        let partition = partition_of(fid, RegionIndex(region), map.partition_count());
        map.partition(partition).map(|entry| entry.replicas().collect()).unwrap_or_default()
    };
    let votes = |node: &u32| map.node(NodeId(*node)).is_some_and(|entry| entry.voter != 0);
    let mut by_victims: BTreeMap<BTreeSet<u32>, Vec<usize>> = BTreeMap::new();
    for (number, fid) in fids.iter().enumerate() {
        let home = members(*fid, 1);
        let elsewhere = |region| !members(*fid, region).is_subset(&home);
        if home.iter().filter(|node| votes(node)).count() <= 1 && elsewhere(0) && elsewhere(2) {
            by_victims.entry(home).or_default().push(number);
        }
    }
    by_victims.into_iter().max_by_key(|(_, files)| files.len())
}

pub(super) async fn wait_until_down(
    world: &World,
    victims: &BTreeSet<u32>,
) -> Result<Vec<NodeEntry>, String> {
    let deadline = world.rt.now() + DOWN_TIMEOUT;
    loop {
        let map = world.map().ok_or("no running node has a cluster map")?;
        let nodes: Vec<NodeEntry> =
            victims.iter().filter_map(|id| map.node(NodeId(*id))).cloned().collect();
        if nodes.iter().all(|node| !node.is_active()) {
            return Ok(nodes);
        }
        if world.rt.now() >= deadline {
            return Err(format!("nodes {victims:?} were killed but not marked down"));
        }
        world.rt.sleep(Duration::from_millis(500)).await;
    }
}

/// Returns those of `files` whose third region is readable.
async fn read_all(world: &World, files: &[usize]) -> Result<Vec<usize>, String> {
    let reader = connect(world).await?;
    let mut readable = Vec::new();
    for number in files {
        let file = reader.client.open(&path(*number), libc::O_RDONLY, 0).await.map_err(text)?;
        let mut got = vec![0; HALF];
        match file.pread(&mut got, 2 * REGION_BYTES).await {
            Ok(HALF) if got == bytes_of(*number)[HALF..] => readable.push(*number),
            Ok(len) => return Err(format!("file {number}: short or wrong read of {len} bytes")),
            Err(error) => tracing::debug!(number, %error, "not readable"),
        }
        file.close().await.map_err(text)?;
    }
    world.kill_client(&reader);
    Ok(readable)
}
