//! A sync does not make a file look changed, and hides no real change.

use std::time::Duration;

use bb_client::{Client, File};
use bb_proto::meta::Residency::{Prestage, Purge, PurgeDirty, Sync};
use bb_sim::bfs::BfsFaults;

use super::queued::{put, slow_down, start};
use super::stranded::run;
use super::{FAILOVER_TIME, FLAGS, client, home_of, in_cluster, kill_and_keep_down, primary};

/// Longer than the coarsest timestamps of the backing file system.
const PAUSE: Duration = Duration::from_secs(2);

/// The ctime and mtime, on which stat and fstat must agree.
async fn times(client: &Client, path: &str, file: &File) -> (i64, i64) {
    let found = [client.stat(path.as_bytes()).await, file.fstat().await];
    let [by_path, by_file] = found.map(|of| of.map(|of| (of.ctime_ns, of.mtime_ns)).expect("stat"));
    assert_eq!(by_path, by_file, "{path}");
    by_path
}

#[test]
fn times_survive_a_sync_a_failover_and_a_purge() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let file = client.open(b"/f", FLAGS, 0o644).await.expect("created");
        world.rt.sleep(PAUSE).await;
        put(&file, 0, b"data").await;
        let before = times(client, "/f", &file).await;
        world.rt.sleep(PAUSE).await;
        slow_down(&world);
        let sync = start(&file, Sync).await;
        while !sync.state().await.expect("a reply").ended {
            assert_eq!(times(client, "/f", &file).await, before, "during the sync");
        }
        assert!(client.backing_ctime_ns(b"/f").await.expect("stat") > before.0);
        kill_and_keep_down(&primary(&world, home_of(file.fid(), 0)));
        world.rt.sleep(FAILOVER_TIME).await;
        for residency in [Sync, Purge, Prestage, PurgeDirty] {
            run(client, "/f", residency).await;
            assert_eq!(times(client, "/f", &file).await, before, "{residency:?}");
        }
        world.bfs.external_write_keeping_mtime(b"/f", b"DATA").expect("written");
        assert!(times(client, "/f", &file).await.0 > before.0);
    });
}

#[test]
fn changes_before_during_and_after_a_sync_move_the_ctime_once() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        for change in ["write", "chmod", "link", "rename", "truncate", "utimens"] {
            for when in ["before", "during", "after"] {
                let (mut path, other) = (format!("/{change}-{when}"), format!("/{when}-{change}"));
                let file = client.open(path.as_bytes(), FLAGS, 0o644).await.expect("created");
                put(&file, 0, b"data").await;
                let old = times(client, &path, &file).await;
                world.rt.sleep(PAUSE).await;
                if when == "after" {
                    run(client, &path, Sync).await;
                } else if when == "during" {
                    slow_down(&world);
                    start(&file, Sync).await;
                    let counts = async || file.fragment_statistics().await.expect("counted").bytes;
                    while counts().await.is_some_and(|bytes| bytes.dirty > 0) {
                        world.rt.sleep(Duration::from_millis(10)).await;
                    }
                    world.bfs.set_faults(BfsFaults::default());
                }
                let name = path.as_bytes();
                match change {
                    "write" => put(&file, 0, b"DATA").await,
                    "chmod" => client.chmod(name, 0o600).await.expect("changed"),
                    "link" => world.bfs.external_link(name, other.as_bytes()).expect("linked"),
                    "truncate" => file.truncate(2).await.expect("truncated"),
                    "utimens" => client
                        .utimens(name, None, Some(4_000_000_000_000_000_000))
                        .await
                        .expect("set"),
                    _ => {
                        client.rename(name, other.as_bytes(), 0).await.expect("renamed");
                        // The file's partition learns of a rename after the client.
                        world.rt.sleep(PAUSE).await;
                        path = other;
                    }
                }
                let new = times(client, &path, &file).await;
                assert!(
                    old.0 < new.0 && new.0 < old.0 + 60_000_000_000,
                    "{path}: {old:?}, {new:?}"
                );
                world.rt.sleep(PAUSE).await;
                run(client, &path, Sync).await;
                assert_eq!(times(client, &path, &file).await, new, "{path}");
            }
        }
    });
}
