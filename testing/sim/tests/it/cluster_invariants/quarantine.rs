//! Files whose record may have been in an abandoned partition fail until the loss is accepted.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Error, File, Place};
use bb_proto::Fid;
use bb_proto::meta::Residency;
use bb_sim::world::World;
use futures_util::future::join_all;

use super::lost::{accept_loss, kill_two_nodes, victims};
use super::stranded::{run, settle, write};
use super::{FAILOVER_TIME, FLAGS, REGION_BYTES, client, expect_bytes, home_of, in_cluster};

/// Whether [`abandon`] loses the partition of a region.
fn is_doomed(world: &World, fid: Fid, region: u32) -> bool {
    let (map, victims) = (world.map().expect("a map"), victims(world));
    map.partitions[home_of(fid, region).0 as usize].replicas().all(|node| victims.contains(&node))
}

fn is_abandoned(world: &World, fid: Fid) -> bool {
    world.map().expect("a map").partitions[home_of(fid, 0).0 as usize].is_abandoned()
}

async fn abandon(world: &World) {
    for node in kill_two_nodes(world).await {
        world.remove_node(&node, true).await.expect("ejected");
    }
    world.rt.sleep(FAILOVER_TIME).await;
    let examined = || world.map().expect("a map").partitions.iter().all(|p| !p.is_unexamined());
    settle(world, "the partitions are examined", async || examined()).await;
}

/// Creates `path` until the file's id is `wanted`.
async fn create(client: &Client, path: &str, wanted: impl Fn(Fid) -> bool) {
    for _ in 0..1_000 {
        if wanted(write(client, path, 0, b"").await) {
            return;
        }
        client.unlink(path.as_bytes()).await.expect("unlinked");
    }
    panic!("no file has the wanted partitions");
}

#[track_caller]
fn assert_eio<T>(result: Result<T, Error>) {
    assert_eq!(result.map(drop).map_err(|error| error.errno()), Err(libc::EIO));
}

/// Opens a file for writing as a mount does, which cannot tell whether a truncate will follow.
async fn open_by_handle(client: &Client, path: &str) -> File {
    let entry = client.lookup(Place::Path(path.as_bytes())).await.expect("found");
    client.open_at(Place::Handle(&entry.handle), libc::O_RDWR, 0).await.expect("opened").0
}

async fn assert_quarantined(client: &Client, path: &str) {
    for flags in [libc::O_RDONLY, FLAGS, libc::O_WRONLY | libc::O_APPEND] {
        assert_eio(client.open(path.as_bytes(), flags, 0o644).await);
    }
    assert_eio(client.truncate(path.as_bytes(), 2).await);
    let size = client.stat(path.as_bytes()).await.expect("examined").size;
    let file = open_by_handle(client, path).await;
    for offset in [size, size + 1, 0, size - 1] {
        assert_eio(file.pread(&mut [0], offset).await);
    }
    for residency in [Residency::Prestage, Residency::Sync, Residency::PurgeDirty] {
        assert_eio(file.start(residency, 0, 0, 0).await);
    }
    file.set_append(true);
    assert_eio(file.pwrite(b"x", 0).await);
    let _ = file.close().await;
    for offset in [1, REGION_BYTES + 1] {
        let file = open_by_handle(client, path).await;
        file.pwrite(b"x", offset).await.expect("buffered");
        assert_eio(file.close().await);
    }
}

async fn restart_all(world: &Rc<World>) {
    world.machines.iter().filter(|machine| machine.is_serving()).for_each(|m| m.cut_power());
    // The grace period ends, and the records of truncated files become due for eviction.
    world.rt.sleep(Duration::from_secs(190)).await;
}

#[test]
fn quarantine_ends_only_by_replacement_or_acceptance() {
    in_cluster(5, |world| async move {
        let process = client(&world).await;
        let (client, doomed) = (&process.client, |fid, region| is_doomed(&world, fid, region));
        for path in ["/old", "/empty", "/large", "/replaced", "/emptied", "/removed"] {
            create(client, path, |fid| doomed(fid, 0) && !doomed(fid, 1)).await;
            if path != "/empty" {
                let offset = if path == "/large" { 2 * REGION_BYTES } else { 0 };
                write(client, path, offset, b"old").await;
                run(client, path, Residency::Sync).await;
            }
            write(client, path, 0, b"new").await;
        }
        // This region survives, so the file's record is restored.
        write(client, "/large", REGION_BYTES, b"new").await;
        let held = client.open(b"/large", libc::O_RDONLY, 0).await.expect("opened");
        abandon(&world).await;
        assert_eio(held.pread(&mut [0], 2 * REGION_BYTES).await);
        held.close().await.expect("closed");

        for path in ["/old", "/empty", "/large"] {
            assert_quarantined(client, path).await;
        }
        client.rename(b"/old", b"/renamed", 0).await.expect("renamed");
        client.link(Place::Path(b"/empty"), Place::Path(b"/linked")).await.expect("linked");
        client.unlink(b"/empty").await.expect("unlinked");
        client.unlink(b"/removed").await.expect("unlinked");
        drop(client.open(b"/replaced", FLAGS | libc::O_TRUNC, 0).await.expect("truncated"));
        open_by_handle(client, "/emptied").await.truncate(0).await.expect("truncated");
        create(client, "/new", |fid| is_abandoned(&world, fid)).await;
        let working = ["/replaced", "/emptied", "/new"];
        for path in working {
            write(client, path, 0, b"fresh").await;
            // The history of truncates overflows.
            for size in (5..35).rev() {
                client.truncate(path.as_bytes(), size).await.expect("truncated");
            }
            run(client, path, Residency::Sync).await;
            run(client, path, Residency::Purge).await;
        }

        restart_all(&world).await;
        for path in ["/renamed", "/linked", "/large"] {
            assert_quarantined(client, path).await;
        }
        for path in working {
            expect_bytes(&world, path.as_bytes(), b"fresh").await;
        }
        accept_loss(&world).await;
        expect_bytes(&world, b"/renamed", b"old").await;
        expect_bytes(&world, b"/linked", b"").await;
    });
}

#[test]
fn new_file_works_for_all_ranks_that_create_it() {
    in_cluster(5, |world| async move {
        abandon(&world).await;
        let ranks = join_all((0..4).map(|_| client(&world))).await;
        let mut in_abandoned = [0; 2];
        for number in 0..80 {
            let path = format!("/shared{number}");
            if number % 2 == 1 {
                let place = Place::Path(path.as_bytes());
                ranks[0].client.mknod(place, 0o644, 0).await.expect("created");
            }
            let writes = (0..).zip(&ranks).map(|(at, rank)| write(&rank.client, &path, at, b"x"));
            if is_abandoned(&world, join_all(writes).await[0]) {
                in_abandoned[number % 2] += 1;
                expect_bytes(&world, path.as_bytes(), b"xxxx").await;
            }
        }
        assert!(!in_abandoned.contains(&0));
    });
}

#[test]
fn lost_region_fails_although_its_writer_never_reported_the_write() {
    in_cluster(5, |world| async move {
        let (writer, doomed) = (client(&world).await, |fid, at| is_doomed(&world, fid, at));
        create(&writer.client, "/file", |fid| !doomed(fid, 0) && doomed(fid, 1)).await;
        let file = writer.client.open(b"/file", FLAGS, 0).await.expect("opened");
        file.pwrite(b"old", REGION_BYTES).await.expect("written");
        file.fsync().await.expect("durable");
        let sync = file.start(Residency::Sync, 0, 0, 0).await.expect("started");
        sync.wait(|_| ()).await.expect("synced");
        // The size does not change, so this fsync does not involve the file's partition.
        file.pwrite(b"new", REGION_BYTES).await.expect("written");
        file.fsync().await.expect("durable");
        world.kill_client(&writer);
        world.rt.sleep(Duration::from_secs(90)).await;
        abandon(&world).await;

        let reader = client(&world).await;
        let again = reader.client.open(b"/file", FLAGS | libc::O_APPEND, 0).await.expect("opened");
        assert_eio(again.pread(&mut [0], REGION_BYTES).await);
        for residency in [Residency::Prestage, Residency::Sync] {
            let operation = again.start(residency, 0, 0, 0).await.expect("started");
            assert_eio(operation.wait(|_| ()).await);
        }
        assert_eio(again.pwrite(b"x", 0).await);
    });
}
