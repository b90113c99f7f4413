//! A forced ejection falls back to an outdated replica, and the inventory names the damaged files.

use std::collections::BTreeSet;
use std::time::Duration;

use bb_client::Client;
use bb_client::lost::{Damage, LostListing, LostRange};
use bb_proto::meta::Residency;
use bb_proto::{Fid, PartitionId};
use bb_sim::world::{Operator, World};

use super::lost::{accept_loss, kill_two_nodes};
use super::stranded::{run, settle, write};
use super::{FAILOVER_TIME, REGION_BYTES, client, home_of, in_cluster, primary};

/// Longer than the time between two inventories.
const INVENTORY_TIME: Duration = Duration::from_secs(6);
/// The partition that the tests lose.
const DOOMED: PartitionId = PartitionId(0);

/// Creates an empty file whose region `region` is in the doomed partition. If that is not its first
/// region, its record is in a partition with none of the same replicas.
async fn create(world: &World, client: &Client, path: &str, region: u32) {
    let map = world.map().expect("a map");
    let doomed = map.partition(DOOMED).expect("a partition");
    let survives = |fid: Fid| {
        let entry = map.partition(home_of(fid, 0)).expect("a partition");
        entry.replicas().any(|node| !doomed.includes(node))
    };
    for _ in 0..1_000 {
        let fid = write(client, path, 0, b"").await;
        if home_of(fid, region) == DOOMED && (region == 0 || survives(fid)) {
            return;
        }
        client.unlink(path.as_bytes()).await.expect("unlinked");
    }
    panic!("no file has the wanted partitions");
}

async fn read(client: &Client, path: &str, offset: u64) -> Result<Vec<u8>, i32> {
    let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await.map_err(|e| e.errno())?;
    let mut found = vec![0; 100];
    let len = file.pread(&mut found, offset).await;
    file.close().await.expect("closed");
    found.truncate(len.map_err(|error| error.errno())?);
    Ok(found)
}

async fn sync(client: &Client, path: &str) -> Result<(), i32> {
    let synced = async {
        let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await?;
        let ended = file.start(Residency::Sync, 0, 0, 0).await?.wait(|_| ()).await;
        file.close().await?;
        ended
    };
    synced.await.map(drop).map_err(|error| error.errno())
}

fn paths_with(listing: &LostListing, damage: impl Into<i32>) -> BTreeSet<&str> {
    let damage = damage.into();
    let has_it = |ranges: &[LostRange]| ranges.iter().any(|range| range.damage == damage);
    let files = listing.files.iter().filter(|file| has_it(&file.ranges));
    files.map(|file| std::str::from_utf8(&file.path).expect("text")).collect()
}

async fn wait_until_examined(world: &World) {
    world.rt.sleep(FAILOVER_TIME).await;
    let examined = || world.map().expect("a map").partitions.iter().all(|p| !p.is_unexamined());
    settle(world, "the partitions are examined", async || examined()).await;
}

#[test]
fn forced_ejection_falls_back_to_an_outdated_replica() {
    in_cluster(3, |world| async move {
        // Without backfills, a partition stays on one node while the test writes to it.
        world.backfills_per_node.set(0);
        world.machines.iter().for_each(|machine| machine.kill());
        world.rt.sleep(6 * FAILOVER_TIME).await;
        let writer = client(&world).await;
        let client = &writer.client;
        let far = REGION_BYTES;
        for path in ["/kept", "/rewritten", "/late", "/synced", "/removed"] {
            create(&world, client, path, 0).await;
        }
        for path in ["/kept", "/rewritten", "/synced", "/removed"] {
            write(client, path, 0, b"old data").await;
        }
        for path in ["/far-kept", "/far-synced", "/far-cut"] {
            create(&world, client, path, 1).await;
            write(client, path, far, b"old data").await;
        }

        let last = primary(&world, DOOMED);
        let entry = world.map().expect("a map").partition(DOOMED).expect("a partition").clone();
        let machine_of = |node| {
            let mut machines = world.machines.iter();
            machines.find(|machine| machine.entry().is_some_and(|it| it.id == node)).expect("runs")
        };
        let stopped = machine_of(entry.backups[0]);
        stopped.auto_restart.set(false);
        stopped.stop(FAILOVER_TIME).await;
        write(client, "/rewritten", 0, b"new data").await;
        write(client, "/late", 0, b"new data").await;
        write(client, "/synced", 0, b"new data").await;
        client.unlink(b"/removed").await.expect("unlinked");
        write(client, "/far-synced", far, b"new data").await;
        // A file counts as synced only if no writer can reclaim its open after the failover.
        world.rt.sleep(6 * FAILOVER_TIME).await;
        for path in ["/synced", "/far-synced"] {
            sync(client, path).await.expect("synced");
        }
        client.truncate(b"/far-cut", far + 3).await.expect("truncated");
        client.truncate(b"/far-cut", far + 5).await.expect("extended");
        world.rt.sleep(INVENTORY_TIME).await;
        world.kill_client(&writer);
        last.take_out();
        stopped.auto_restart.set(true);
        world.rt.sleep(6 * FAILOVER_TIME).await;

        let operator = Operator::new(&world).expect("an operator");
        assert!(operator.eject(entry.primary).await.is_err());
        operator.eject_by_force(entry.primary).await.expect("ejected");
        wait_until_examined(&world).await;
        assert!(world.annex().former_replicas().rollback(DOOMED.0).is_some());
        let reader = super::client(&world).await;
        let client = &reader.client;
        let listing = client.lost_data().await.expect("listed");
        let outdated = BTreeSet::from(["/kept", "/rewritten", "/far-kept", "/far-cut"]);
        assert_eq!(paths_with(&listing, LostRange::OUTDATED), outdated);
        assert!(paths_with(&listing, Damage::Unknown).contains("/late"));
        for path in ["/kept", "/rewritten", "/late"] {
            assert_eq!(read(client, path, 0).await, Err(libc::EIO), "{path}");
        }
        assert_eq!(read(client, "/far-kept", far).await, Err(libc::EIO));
        assert_eq!(read(client, "/far-synced", far).await, Ok(b"new data".to_vec()));
        for path in ["/kept", "/far-kept"] {
            assert_eq!(sync(client, path).await, Err(libc::EIO), "{path}");
        }

        accept_loss(&world).await;
        assert_eq!(read(client, "/kept", 0).await, Ok(b"old data".to_vec()));
        assert_eq!(read(client, "/rewritten", 0).await, Ok(b"old data".to_vec()));
        assert_eq!(read(client, "/late", 0).await, Err(libc::EIO));
        assert_eq!(read(client, "/synced", 0).await, Ok(b"new data".to_vec()));
        assert_eq!(read(client, "/far-kept", far).await, Ok(b"old data".to_vec()));
        assert_eq!(read(client, "/far-synced", far).await, Ok(b"new data".to_vec()));
        run(client, "/far-cut", Residency::PurgeLost).await;
        assert_eq!(read(client, "/far-cut", far).await, Ok(b"old\0\0".to_vec()));
        run(client, "/kept", Residency::Sync).await;
    });
}

#[test]
fn inventory_names_exactly_the_unsynced_files_of_an_abandoned_partition() {
    in_cluster(5, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let mut files = Vec::new();
        for number in 0..60 {
            let path = format!("/{number}");
            let fid = write(client, &path, 0, b"data").await;
            let is_synced = number % 2 == 0;
            if is_synced {
                run(client, &path, Residency::Sync).await;
            }
            files.push((path, fid, is_synced));
        }
        world.rt.sleep(INVENTORY_TIME).await;
        let lost = kill_two_nodes(&world).await;
        for node in &lost {
            world.remove_node(node, true).await.expect("ejected");
        }
        wait_until_examined(&world).await;

        let map = world.map().expect("a map");
        let is_gone = |fid| map.partitions[home_of(fid, 0).0 as usize].is_abandoned();
        let damaged = files.iter().filter(|(_, fid, is_synced)| is_gone(*fid) && !is_synced);
        let damaged: BTreeSet<&str> = damaged.map(|(path, ..)| path.as_str()).collect();
        assert!(!damaged.is_empty());
        let listing = client.lost_data().await.expect("listed");
        assert_eq!(paths_with(&listing, Damage::Unknown), damaged);

        accept_loss(&world).await;
        for (path, ..) in &files {
            let expected =
                if damaged.contains(path.as_str()) { Err(libc::EIO) } else { Ok(b"data".to_vec()) };
            assert_eq!(read(client, path, 0).await, expected, "{path}");
        }
        let is_left = |name: &String| {
            lost.iter().any(|node| name.starts_with(&format!("unsynced.{}.", node.id)))
        };
        let are_removed = async || !world.bfs.note_names().iter().any(is_left);
        settle(&world, "the inventories of the ejected nodes are removed", are_removed).await;
    });
}
