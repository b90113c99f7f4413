//! Kept directories.

use std::time::Duration;

use bb_client::Client;
use bb_proto::PartitionId;
use bb_proto::keep::{KeepInfo, KeepWalk};
use bb_proto::meta::{Credentials, Residency};
use bb_sim::world::World;

use super::engine::{CAPACITY, contents, held, in_small_cluster, state};
use super::stranded::{run, write};
use super::{FAILOVER_TIME, client, expect_bytes, kill_and_keep_down, primary};

const MIB: usize = 1 << 20;
const METADATA_BYTES: u64 = 64 << 20;
/// Longer than a runner's pause, its round and the next sweep.
const ROUND_TIME: Duration = Duration::from_secs(45);

fn user(root: &Client, uid: u32) -> Client {
    root.acting_as(Credentials { uid, gid: uid, ..Credentials::default() })
}

/// Creates a file that all users may read, directly on the backing file system.
async fn create(world: &World, root: &Client, path: &str, len: usize) {
    world.bfs.external_write(path.as_bytes(), &contents(len, 1)).expect("written");
    root.chmod(path.as_bytes(), 0o644).await.expect("chmod");
}

async fn keep(client: &Client, path: &str, seconds: u64) -> (KeepInfo, KeepWalk) {
    let keep = client.keep(path.as_bytes(), seconds).await.expect("started");
    let loaded = client.wait_for_keep(&keep, |_| ()).await.expect("has a result");
    (keep, loaded)
}

async fn kept_bytes(client: &Client, path: &str) -> usize {
    let state = state(client, path).await;
    let clean = if state.kept { state.bytes.unwrap_or_default().clean } else { 0 };
    usize::try_from(clean).expect("small")
}

#[test]
fn kept_data_survives_a_large_writer_and_a_failover_until_it_expires() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        for directory in ["/set", "/set/sub"] {
            root.mkdir(directory.as_bytes(), 0o755).await.expect("mkdir");
        }
        let files = [("/set/large", 3 * MIB), ("/set/sub/small", 100_000)];
        for (path, len) in files {
            create(&world, root, path, len).await;
        }
        let (kept, loaded) = keep(&user(root, 7), "/set", 1_000).await;
        let expiry = world.rt.now() + Duration::from_secs(1_000);
        assert_eq!(loaded.failure, None);
        assert!(loaded.files == 2 && loaded.buffered_bytes == loaded.bytes, "{loaded:?}");
        let output = contents(CAPACITY / 8, 2);
        for number in 0..24 {
            write(root, &format!("/output{number}"), 0, &output).await;
            for (path, len) in files {
                assert_eq!(kept_bytes(root, path).await, len, "{path} after output {number}");
            }
        }

        let runner = primary(&world, PartitionId(u32::try_from(kept.id % 8).expect("small")));
        kill_and_keep_down(&runner);
        world.rt.sleep(FAILOVER_TIME).await;
        runner.auto_restart.set(true);
        runner.start();
        create(&world, root, "/set/sub/new", MIB).await;
        world.rt.sleep(ROUND_TIME * 3).await;
        for (path, len) in files.into_iter().chain([("/set/sub/new", MIB)]) {
            run(root, path, Residency::Purge).await;
            assert_eq!(kept_bytes(root, path).await, len, "{path}");
            expect_bytes(&world, path.as_bytes(), &contents(len, 1)).await;
        }

        world.rt.sleep(expiry.since(world.rt.now()) + ROUND_TIME).await;
        assert_eq!(root.keeps().await.expect("listed"), []);
        run(root, "/set/large", Residency::Purge).await;
        assert_eq!(held(root, "/set/large").await.clean, 0);
    });
}

#[test]
fn keep_covers_only_the_files_that_its_user_can_read_in_the_directory() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        for (directory, mode) in [("/set", 0o755), ("/set/private", 0o700)] {
            root.mkdir(directory.as_bytes(), mode).await.expect("mkdir");
        }
        let others = ["/set/secret", "/set/private/file", "/outside"];
        for path in others.into_iter().chain(["/set/stays", "/set/leaves"]) {
            create(&world, root, path, 50_000).await;
        }
        root.chmod(b"/set/secret", 0o600).await.expect("chmod");
        root.symlink(b"../outside", bb_client::Place::Path(b"/set/link")).await.expect("linked");
        let reader = user(root, 7);
        let refusal = reader.keep(b"/set/private", 60).await.expect_err("refused");
        assert_eq!(refusal.errno(), libc::EACCES);
        let (_, loaded) = keep(&reader, "/set", 1_000).await;
        assert!(loaded.files == 2 && loaded.unreadable == 2, "{loaded:?}");
        for path in others {
            assert_eq!(held(root, path).await.clean, 0, "{path}");
        }
        assert!(root.trees().await.expect("listed").is_empty(), "the user is not the owner");

        world.bfs.external_rename(b"/set/leaves", b"/left").expect("renamed");
        root.rename(b"/set", b"/moved", 0).await.expect("renamed");
        world.rt.sleep(ROUND_TIME * 2).await;
        assert_eq!(root.keeps().await.expect("listed")[0].path, b"/moved");
        assert_eq!(kept_bytes(root, "/moved/stays").await, 50_000);
        assert!(!state(root, "/left").await.kept);

        assert!(user(root, 8).end_keep(b"/moved").await.is_err());
        reader.end_keep(b"/moved").await.expect("ended");
        world.rt.sleep(Duration::from_millis(300)).await;
        run(root, "/moved/stays", Residency::Purge).await;
        assert_eq!(held(root, "/moved/stays").await.clean, 0);
    });
}

/// The four devices have 56 MiB, so the limit is below 19 MiB.
#[test]
fn keeps_get_at_most_half_of_the_buffer() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        root.mkdir(b"/set", 0o755).await.expect("mkdir");
        create(&world, root, "/set/old", 4 * MIB).await;
        create(&world, root, "/set/huge", 25 * MIB).await;
        let reader = user(root, 7);
        let refusal = keep(&reader, "/set", 1_000).await.1.failure.expect("refused");
        assert!(refusal.detail.contains("it does not fit: it needs 29"), "{refusal}");
        assert_eq!(held(root, "/set/old").await.clean, 0);
        assert_eq!(root.keeps().await.expect("listed"), []);

        world.bfs.external_rename(b"/set/huge", b"/huge").expect("renamed");
        assert_eq!(keep(&reader, "/set", 1_000).await.1.failure, None);
        world.bfs.external_rename(b"/huge", b"/set/huge").expect("renamed");
        let (_, grown) = keep(&reader, "/set", 1_000).await;
        assert!(grown.failure.is_some() && grown.buffered_bytes == 4 << 20, "{grown:?}");
        world.rt.sleep(ROUND_TIME).await;
        assert_eq!(kept_bytes(root, "/set/old").await, 4 * MIB);
        assert_eq!(held(root, "/set/huge").await.clean, 0);
    });
}

#[test]
fn keep_ends_when_its_user_can_no_longer_reach_the_directory() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        for (directory, mode) in [("/set", 0o755), ("/private", 0o700)] {
            root.mkdir(directory.as_bytes(), mode).await.expect("mkdir");
        }
        keep(&user(root, 7), "/set", 1_000).await;
        root.rename(b"/set", b"/private/set", 0).await.expect("renamed");
        world.rt.sleep(ROUND_TIME).await;
        assert_eq!(root.keeps().await.expect("listed"), []);
    });
}

#[test]
fn owners_keep_has_a_tree_and_ends_with_its_directory() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        for directory in ["/set", "/job"] {
            root.mkdir(directory.as_bytes(), 0o755).await.expect("mkdir");
        }
        assert_eq!(keep(root, "/set", 1_000).await.0.tree_refusal, None);
        assert_eq!(root.trees().await.expect("listed").len(), 1);
        root.end_keep(b"/set").await.expect("ended");
        assert_eq!(root.trees().await.expect("listed"), []);

        root.write_back_tree(b"/job").await.expect("started");
        assert_eq!(root.keep(b"/job", 60).await.expect_err("refused").errno(), libc::EINVAL);
        keep(&user(root, 7), "/set", 1_000).await;
        root.rmdir(b"/set").await.expect("removed");
        world.rt.sleep(ROUND_TIME).await;
        assert_eq!(root.keeps().await.expect("listed"), []);
    });
}
