//! Queued operations against the writes, truncates, renames and failovers that follow them.

use std::time::Duration;

use bb_client::{Client, File, Operation};
use bb_proto::meta::OPERATION_UNREPEATABLE;
use bb_proto::meta::Residency::{self, Prestage, Purge, PurgeDirty, Sync};
use bb_sim::bfs::BfsFaults;
use bb_sim::world::World;

use super::engine::{contents, held, on_bfs};
use super::stranded::{run, write};
use super::{
    FAILOVER_TIME, FLAGS, REGION_BYTES, client, expect_bytes, home_of, in_cluster,
    kill_and_keep_down, primary, spread_file,
};

/// Opens a file that is `old` on the BFS and `dirty data` in the buffer.
async fn dirty_file(world: &World, client: &Client, path: &str) -> File {
    world.bfs.external_write(path.as_bytes(), b"old").expect("written");
    write(client, path, 0, b"dirty data").await;
    client.open(path.as_bytes(), FLAGS, 0).await.expect("opened")
}

pub(super) async fn start(file: &File, residency: Residency) -> Operation {
    file.start(residency, 0, 0, 0).await.expect("accepted")
}

pub(super) async fn put(file: &File, offset: u64, data: &[u8]) {
    file.pwrite(data, offset).await.expect("written");
    file.fsync().await.expect("durable");
}

pub(super) fn slow_down(world: &World) {
    let hang_max = Duration::from_millis(300);
    world.bfs.set_faults(BfsFaults { hang_ppm: 1_000_000, hang_max, ..BfsFaults::default() });
}

#[test]
fn invariant_19_queued_operations_keep_later_changes() {
    in_cluster(3, |world| async move {
        let (process, other) = (client(&world).await, client(&world).await);
        let queues: [(&[Residency], &[u8]); 5] = [
            (&[PurgeDirty], b"old"),
            (&[Sync, PurgeDirty], b"dirty data"),
            (&[Prestage, PurgeDirty, Sync], b"old"),
            (&[Sync, Purge, Prestage], b"dirty data"),
            (&[Sync, PurgeDirty, PurgeDirty], b"dirty data"),
        ];
        for (number, (queue, left)) in queues.into_iter().enumerate() {
            for change in ["overwrite", "append", "truncate", "rename"] {
                let mut path = format!("/{change}{number}");
                let file = dirty_file(&world, &process.client, &path).await;
                // This client still knows the size from before the purge when it writes.
                let flags = if change == "append" { FLAGS | libc::O_APPEND } else { FLAGS };
                let writer = other.client.open(path.as_bytes(), flags, 0).await.expect("opened");
                writer.fsync().await.expect("the name is durable");
                slow_down(&world);
                let mut operations = Vec::new();
                for residency in queue {
                    operations.push(start(&file, *residency).await);
                }
                let mut expected = [&left[..2], b"NEW", left.get(5..).unwrap_or_default()].concat();
                match change {
                    "append" => expected = [left, b"NEW"].concat(),
                    "truncate" => {
                        writer.truncate(2).await.expect("truncated");
                        expected.truncate(5);
                    }
                    "rename" => {
                        let old = std::mem::replace(&mut path, format!("/new{number}"));
                        other
                            .client
                            .rename(old.as_bytes(), path.as_bytes(), 0)
                            .await
                            .expect("renamed");
                    }
                    _ => {}
                }
                put(&writer, 2, b"NEW").await;
                world.bfs.set_faults(BfsFaults::default());
                for operation in operations {
                    operation.wait(|_| ()).await.expect("completed");
                }
                run(&process.client, &path, Sync).await;
                assert_eq!(on_bfs(&world, &path), expected, "{change} after {queue:?}");
            }
        }
    });
}

#[test]
fn invariant_19_purge_behind_a_failed_sync_keeps_the_dirty_data() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        for (path, pause_s) in [("/queued", 0), ("/ended", 10)] {
            let file = dirty_file(&world, &process.client, path).await;
            world.bfs.external_write(path.as_bytes(), b"direct").expect("written");
            slow_down(&world);
            start(&file, Sync).await;
            world.rt.sleep(Duration::from_secs(pause_s)).await;
            let purge = async { file.start(PurgeDirty, 0, 0, 0).await?.wait(|_| ()).await };
            let error = purge.await.expect_err("refused");
            assert!(error.to_string().contains("the preceding sync failed"), "{error}");
            expect_bytes(&world, path.as_bytes(), b"dirty data").await;
            run(&process.client, path, PurgeDirty).await;
            expect_bytes(&world, path.as_bytes(), b"direct").await;
        }
    });
}

#[test]
fn invariant_19_failed_sync_protects_the_dirty_data_after_a_failover() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let mut files = Vec::new();
        for path in ["/failed", "/forced", "/cancelled", "/seen", "/repeated", "/emptied"] {
            let file = dirty_file(&world, &process.client, path).await;
            world.bfs.set_capacity(0);
            if path == "/cancelled" {
                slow_down(&world);
            }
            let sync = file.start(Sync, 0, 0, (path == "/forced").into()).await.expect("accepted");
            if path == "/cancelled" {
                sync.cancel().await.expect("cancelled");
            }
            world.bfs.set_faults(BfsFaults::default());
            world.rt.sleep(Duration::from_secs(3)).await;
            world.bfs.set_capacity(u64::MAX);
            match path {
                "/seen" => drop(sync.wait(|_| ()).await.expect_err("no space")),
                "/repeated" => _ = run(&process.client, path, Sync).await,
                "/emptied" => file.truncate(0).await.expect("truncated"),
                _ => {}
            }
            files.push((path, file.fid()));
            file.close().await.expect("closed");
        }
        // Every partition changes its primary at least once.
        for machine in &world.machines {
            machine.kill();
            world.rt.sleep(FAILOVER_TIME * 2).await;
        }
        let listed = process.client.operations(true).await.operations;
        for (path, fid) in &files[..3] {
            let mut of_file = listed.iter().filter(|entry| *fid == entry.fid.into());
            assert!(of_file.any(|entry| entry.state.failure.is_some()), "{path} is listed");
            let file = process.client.open(path.as_bytes(), FLAGS, 0).await.expect("opened");
            let error = file.start(PurgeDirty, 0, 0, 0).await.err().expect(path);
            assert!(error.to_string().contains("the preceding sync failed"), "{error}");
            expect_bytes(&world, path.as_bytes(), b"dirty data").await;
            assert_eq!(held(&process.client, path).await.dirty, 10, "{path} was not synced again");
        }
        for (path, _) in &files[..5] {
            run(&process.client, path, PurgeDirty).await;
            assert_eq!(held(&process.client, path).await.dirty, 0);
        }
        // The sweep evicts the truncated file with its note.
        world.rt.sleep(Duration::from_secs(200)).await;
        for partition in world.nodes().iter().flat_map(|node| node.partitions()) {
            for (path, fid) in &files {
                assert_eq!(
                    partition.file(*fid).and_then(|file| file.failure_note()),
                    None,
                    "{path}"
                );
            }
        }
    });
}

#[test]
fn invariant_19_failover_repeats_no_discard() {
    for (queue, expected) in [
        (&[(PurgeDirty, 0)][..], &b"NEWect"[..]),
        (&[(Sync, 1), (PurgeDirty, 0)], b"NEWty data"),
        (&[(Sync, 2)], b"NEWect"),
        (&[(Prestage, 2)], b"NEWect"),
    ] {
        in_cluster(4, |world| async move {
            let process = client(&world).await;
            let file = dirty_file(&world, &process.client, "/f").await;
            world.bfs.external_write(b"/f", b"direct").expect("written");
            slow_down(&world);
            let mut last = None;
            for (residency, force) in queue {
                last = Some(file.start(*residency, 0, 0, *force).await.expect("accepted"));
            }
            let last = last.expect("an operation");
            put(&file, 0, b"NEW").await;
            kill_and_keep_down(&primary(&world, home_of(file.fid(), 0)));
            world.rt.sleep(FAILOVER_TIME).await;
            // With any other value, a client would repeat its request.
            let failure = last.state().await.expect("a reply").failure;
            assert!(failure.is_none_or(|failure| failure.value == OPERATION_UNREPEATABLE));
            last.wait(|_| ()).await.expect("completed");
            expect_bytes(&world, b"/f", expected).await;
        });
    }
}

#[test]
fn invariant_19_purge_of_a_killed_client_keeps_later_writes() {
    in_cluster(4, |world| async move {
        let (process, killed) = (client(&world).await, client(&world).await);
        let (file, path) = spread_file(&world, &process).await;
        put(&file, REGION_BYTES - 20_000, &contents(40_000, 1)).await;
        let doomed = killed.client.open(&path, FLAGS, 0).await.expect("opened");
        slow_down(&world);
        for _ in 0..3 {
            start(&file, Prestage).await;
        }
        killed.rt.spawn(async move { drop(start(&doomed, PurgeDirty).await) });
        world.rt.sleep(Duration::from_millis(200)).await;
        world.kill_client(&killed);
        put(&file, REGION_BYTES - 2, b"later").await;
        let path = String::from_utf8(path).expect("text");
        let counts = file.fragment_statistics().await.expect("counted").bytes;
        assert_eq!(counts.map(|bytes| bytes.dirty), Some(40_000), "the purge still waits");
        run(&process.client, &path, Purge).await;
        assert_eq!(held(&process.client, &path).await.dirty, 5);
        let mut found = [1; 7];
        file.pread(&mut found, REGION_BYTES - 3).await.expect("read");
        assert_eq!(&found, b"\0later\0");
    });
}
