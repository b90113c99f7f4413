//! More than K nodes fail. While they are down, clean data is still read. After their ejection,
//! partitions are abandoned, and data that they recorded fails instead of reading as zeros.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bb_client::Client;
use bb_client::lost::{Damage, LostListing};
use bb_cluster::{Change, NodeEntry, RecoverPartitions, Recovery, RecreatedPartition};
use bb_proto::meta::Residency;
use bb_proto::{Fid, Member, NodeId};
use bb_sim::world::World;

use super::{FLAGS, REGION_BYTES, bytes_of, client, home_of, in_cluster, kill_and_keep_down};

const FILES: usize = 48;
/// Each file has this many bytes on each side of the boundary between its second and third region.
const HALF: u64 = 20_000;
const DATA: Range<u64> = 2 * REGION_BYTES - HALF..2 * REGION_BYTES + HALF;
/// The data in each of the two regions.
const PARTS: [Range<u64>; 2] = [DATA.start..2 * REGION_BYTES, 2 * REGION_BYTES..DATA.end];

struct TestFile {
    path: Vec<u8>,
    fid: Fid,
    data: Vec<u8>,
    is_synced: bool,
}

fn index(offset: u64) -> usize {
    usize::try_from(offset - DATA.start).expect("small")
}

async fn settle(world: &World, what: &str, is_done: impl AsyncFn() -> bool) {
    let deadline = world.rt.now() + Duration::from_secs(300);
    while !is_done().await {
        assert!(world.rt.now() < deadline, "{what}");
        world.rt.sleep(Duration::from_secs(2)).await;
    }
}

async fn run(client: &Client, path: &[u8], residency: Residency) -> Result<u64, i32> {
    let flags = if residency == Residency::Sync { libc::O_RDONLY } else { FLAGS };
    let file = client.open(path, flags, 0o644).await.expect("opened");
    let operation = file.start(residency, 0, 0, 0).await.expect("started");
    let end = operation.wait(|_| ()).await;
    file.close().await.expect("closed");
    end.map(|end| end.bytes_done).map_err(|error| error.errno())
}

/// Writes the files, and syncs every other one.
async fn write_files(client: &Client) -> Vec<TestFile> {
    let mut files = Vec::new();
    for number in 0..FILES {
        let path = format!("/f{number}").into_bytes();
        let (data, is_synced) = (bytes_of(index(DATA.end), number), number % 2 == 0);
        let file = client.open(&path, FLAGS, 0o644).await.expect("created");
        file.pwrite(&data, DATA.start).await.expect("written");
        let fid = file.fid();
        file.close().await.expect("closed");
        if is_synced {
            run(client, &path, Residency::Sync).await.expect("synced");
        }
        files.push(TestFile { path, fid, data, is_synced });
    }
    files
}

/// Both replicas of a partition, of which at most one votes.
pub(super) fn victims(world: &World) -> BTreeSet<u32> {
    let map = world.map().expect("a map");
    let votes = |id: &u32| map.node(NodeId(*id)).is_some_and(|node| node.voter != 0);
    let entry = map.partitions.iter().find(|entry| entry.replicas().filter(votes).count() <= 1);
    entry.expect("such a partition").replicas().collect()
}

/// Kills the [`victims`]. Returns them once they are down.
pub(super) async fn kill_two_nodes(world: &World) -> Vec<NodeEntry> {
    let victims = victims(world);
    for machine in &world.machines {
        if machine.node().is_some_and(|node| victims.contains(&node.context().shared.node.0)) {
            kill_and_keep_down(machine);
        }
    }
    let down = || -> Vec<NodeEntry> {
        let map = world.map().expect("a map");
        map.nodes.iter().filter(|n| victims.contains(&n.id) && !n.is_active()).cloned().collect()
    };
    settle(world, "the nodes are marked down", async || down().len() == 2).await;
    down()
}

/// Accepts the loss of all abandoned partitions, and waits until the nodes know.
pub(super) async fn accept_loss(world: &World) {
    let map = world.map().expect("a map");
    let abandoned = (0..).zip(&map.partitions).filter(|(_, entry)| entry.born != 0);
    let partitions =
        abandoned.map(|(partition, e)| RecreatedPartition { partition, born: e.born }).collect();
    let accept = RecoverPartitions { partitions, recovery: Recovery::Accepted.into() };
    let membership = world.nodes()[0].membership().clone();
    assert_eq!(membership.propose_and_fetch(Change::Recover(accept)).await.rejection, "");
    world.rt.sleep(Duration::from_secs(3)).await;
}

/// Reads a part of a file. Returns false after `EIO`; any data must be correct.
async fn is_readable(client: &Client, file: &TestFile, part: &Range<u64>) -> bool {
    let open = client.open(&file.path, libc::O_RDONLY, 0).await.expect("opened");
    let expected = &file.data[index(part.start)..index(part.end)];
    let mut found = vec![0; expected.len()];
    let read = open.pread(&mut found, part.start).await;
    open.close().await.expect("closed");
    match &read {
        Ok(len) => assert!(found[..*len] == *expected, "{}: wrong bytes in {part:?}", file.fid),
        Err(error) => assert_eq!(error.errno(), libc::EIO, "{error}"),
    }
    read.is_ok()
}

fn damage_at(listing: &LostListing, file: &TestFile, offset: u64) -> Damage {
    let mut ranges = listing.files.iter().filter(|f| f.path == file.path).flat_map(|f| &f.ranges);
    ranges.find(|r| (r.start..r.end).contains(&offset)).map_or(Damage::None, |r| r.damage())
}

/// Whether two members of a file's 2+1 group are on nodes that are down.
fn has_offline_group(world: &World, fid: Fid) -> bool {
    let map = world.map().expect("a map");
    let is_down =
        |member: &&Member| map.device(member.device).is_some_and(|d| !map.is_active(d.node));
    world.nodes().iter().flat_map(|node| node.partitions()).any(|partition| {
        let state = partition.state();
        let mut groups = state.pgs.iter().filter(|(_, pg)| pg.fid == fid);
        groups.any(|(_, pg)| pg.descriptor.members().iter().filter(is_down).count() > 1)
    })
}

#[test]
fn clean_data_is_read_while_its_group_is_offline() {
    in_cluster(5, |world| async move {
        let process = client(&world).await;
        let files = write_files(&process.client).await;
        kill_two_nodes(&world).await;
        let map = world.map().expect("a map");
        let is_up =
            |fid, region| map.is_active(map.partitions[home_of(fid, region).0 as usize].primary);
        let reader = client(&world).await;
        let listing = reader.client.lost_data().await.expect("listed");
        assert!(!listing.unchecked_partitions.is_empty());
        let mut ranges = listing.files.iter().flat_map(|file| &file.ranges);
        assert!(!listing.files.is_empty() && ranges.all(|r| r.damage() == Damage::Offline));
        let mut offline = BTreeSet::new();
        // A client registers regions in powers of two, and an operation visits all of them.
        for file in files.iter().filter(|file| (0..4).all(|region| is_up(file.fid, region))) {
            offline.extend(has_offline_group(&world, file.fid).then_some(file.is_synced));
            if file.is_synced {
                assert_eq!(damage_at(&listing, file, DATA.start), Damage::None);
                assert!(is_readable(&reader.client, file, &DATA).await);
            } else {
                assert_eq!(run(&reader.client, &file.path, Residency::PurgeLost).await, Ok(0));
            }
        }
        assert_eq!(offline.len(), 2, "both a clean and a dirty file were offline");
    });
}

#[test]
fn data_of_abandoned_partitions_fails_and_is_listed_until_it_is_cleared() {
    in_cluster(5, |world| async move {
        let process = client(&world).await;
        let files = write_files(&process.client).await;
        world.kill_client(&process);
        for node in kill_two_nodes(&world).await {
            world.remove_node(&node, true).await.expect("ejected");
        }
        // A read must be correct even if it arrives before the examination.
        let process = client(&world).await;
        let client = &process.client;
        let map = world.map().expect("a map");
        let is_gone = |fid, region| map.partitions[home_of(fid, region).0 as usize].born != 0;
        for file in &files {
            if is_gone(file.fid, 0) {
                let refused = client.open(&file.path, libc::O_RDONLY, 0).await.err();
                assert_eq!(refused.map(|error| error.errno()), Some(libc::EIO));
            } else {
                assert!(is_readable(client, file, &DATA).await || !file.is_synced);
            }
        }
        let examined = || world.map().expect("a map").partitions.iter().all(|p| !p.is_unexamined());
        settle(&world, "the partitions are examined", async || examined()).await;
        world.rt.sleep(Duration::from_secs(2)).await;
        accept_loss(&world).await;
        // Nothing shows that such a file had data, or how large it was.
        let is_untraceable = |file: &TestFile| is_gone(file.fid, 0) && is_gone(file.fid, 2);
        let mut failed = Vec::new();
        for file in files.iter().filter(|file| file.is_synced || !is_untraceable(file)) {
            for part in &PARTS {
                if !is_readable(client, file, part).await {
                    assert!(!file.is_synced, "{}: synced data is unreadable", file.fid);
                    failed.push((file, part));
                }
            }
        }
        let listing = client.lost_data().await.expect("listed");
        assert_eq!(listing.unchecked_partitions, BTreeSet::new());
        let damage =
            |(file, part): &(&TestFile, &Range<u64>)| damage_at(&listing, file, part.start);
        let kinds: BTreeSet<Damage> = failed.iter().map(damage).collect();
        assert_eq!(kinds, BTreeSet::from([Damage::Lost, Damage::Unknown]));
        let was_restored = |file: &TestFile| is_gone(file.fid, 0) && !is_untraceable(file);
        assert!(files.iter().any(|file| !file.is_synced && was_restored(file)));

        for (number, file) in files.iter().enumerate() {
            let is_damaged = listing.files.iter().any(|listed| Fid::from(listed.fid) == file.fid);
            let synced = run(client, &file.path, Residency::Sync).await;
            assert!(synced.is_ok() || is_damaged && synced == Err(libc::EIO), "{synced:?}");
            assert!(synced.is_err() || failed.iter().all(|(of, _)| of.fid != file.fid));
            if number % 4 == 1 {
                client.unlink(&file.path).await.expect("unlinked");
                continue;
            }
            let purged = run(client, &file.path, Residency::PurgeLost).await.expect("purged");
            assert_eq!(purged > 0, synced.is_err());
            run(client, &file.path, Residency::Sync).await.expect("synced");
            run(client, &file.path, Residency::Purge).await.expect("purged");
        }
        let is_clear = async || client.lost_data().await.expect("listed").files.is_empty();
        settle(&world, "nothing is listed", is_clear).await;

        settle(&world, "all blocks are freed", async || {
            let reports = client.node_reports().await;
            let mut nodes = reports.iter().filter_map(|report| report.status.as_ref().ok());
            nodes.all(|node| node.bytes.groups == 0 && node.devices.iter().all(|d| d.blocks == 0))
        })
        .await;
    });
}

#[test]
fn client_connects_at_once_while_some_partitions_are_down() {
    in_cluster(5, |world| async move {
        kill_two_nodes(&world).await;
        world.rt.sleep(Duration::from_secs(70)).await;
        let map = world.map().expect("a map");
        assert!(map.partitions.iter().any(|entry| !map.is_active(entry.primary)));
        for _ in 0..30 {
            let began = world.rt.now();
            let process = client(&world).await;
            assert!(world.rt.now().since(began) < Duration::from_millis(500));
            assert_eq!(process.client.counters().repeated, 0);
            world.kill_client(&process);
        }
    });
}
