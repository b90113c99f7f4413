//! The limits on pinned, kept and scratch data.

use std::time::Duration;

use bb_client::Client;
use bb_cluster::{AnnexChange, Command, UserLimit};
use bb_proto::meta::Residency;
use bb_sim::world::World;

use super::engine::{CAPACITY, contents, held, in_small_cluster, on_bfs, state};
use super::scratch::{fixed, put, start, user};
use super::stranded::{run, settle};
use super::{FAILOVER_TIME, FLAGS, client, expect_bytes, kill_and_keep_down, primary};

const MIB: usize = 1 << 20;
const METADATA_BYTES: u64 = 64 << 20;

async fn pin(client: &Client, path: &str) -> bb_client::Result<()> {
    let file = client.open(path.as_bytes(), FLAGS, 0o644).await?;
    let pinned = async { file.start(Residency::Pin, 0, 0, 0).await?.wait(|_| ()).await }.await;
    file.close().await?;
    pinned.map(drop)
}

async fn shared_directory(root: &Client) {
    root.mkdir(b"/d", 0o777).await.expect("mkdir");
    root.chmod(b"/d", 0o777).await.expect("chmod");
}

fn user_limit(world: &World) -> usize {
    let limits = world.annex().space_limits_of(&world.map().expect("a map"), 7);
    assert_eq!(limits.user, limits.all / 4);
    usize::try_from(limits.user).expect("small")
}

#[test]
fn pins_and_scratch_directories_share_the_limits_of_a_user_and_of_all() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        shared_directory(root).await;
        let limit = user_limit(&world);
        assert!((CAPACITY / 10..CAPACITY / 6).contains(&limit), "{limit}");
        let ann = user(root, 7);
        start(&ann, "/d/s", fixed(limit / 2)).await.expect("fits");
        for path in ["/d/first", "/d/second"] {
            put(&ann, path, &contents(limit / 3, 1)).await.expect("written");
        }
        pin(&ann, "/d/first").await.expect("fits");
        let refusal = pin(&ann, "/d/second").await.expect_err("refused");
        assert!(
            refusal.errno() == libc::ENOSPC && refusal.to_string().contains("MiB"),
            "{refusal}"
        );

        // The new primary of the sums has stored none of them.
        kill_and_keep_down(&primary(&world, bb_proto::pins::LEDGER_PARTITION));
        world.rt.sleep(FAILOVER_TIME * 2).await;
        let refusal = start(&ann, "/d/more", fixed(limit / 3)).await.expect_err("refused");
        assert_eq!(refusal.errno(), libc::ENOSPC);
        run(&ann, "/d/first", Residency::Unpin).await;
        ann.start_scratch(b"/d/more", fixed(limit / 3)).await.expect("fits now");

        for uid in 8..11 {
            start(&user(root, uid), &format!("/d/{uid}"), fixed(limit)).await.expect("fits");
        }
        let refusal = start(&user(root, 11), "/d/11", fixed(limit / 2)).await.expect_err("refused");
        assert_eq!(refusal.errno(), libc::ENOSPC);
    });
}

#[test]
fn pinned_files_that_grow_beyond_the_limit_are_synced_and_leave_room() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        shared_directory(root).await;
        let ann = user(root, 7);
        put(&ann, "/d/old", &contents(MIB, 9)).await.expect("written");
        pin(&ann, "/d/old").await.expect("fits");
        let paths: Vec<String> = (0..12).map(|number| format!("/d/{number}")).collect();
        for path in &paths {
            pin(&ann, path).await.expect("an empty file fits");
        }
        for (salt, path) in paths.iter().enumerate() {
            put(&ann, path, &contents(4 * MIB, salt)).await.expect("written");
        }
        assert_eq!(put(&user(root, 8), "/d/other", &contents(8 * MIB, 1)).await, Ok(()));
        let buffered = async || {
            let mut sum = 0;
            for path in &paths {
                let bytes = held(root, path).await;
                sum += bytes.dirty + bytes.pending + bytes.clean;
            }
            sum
        };
        let limit = user_limit(&world) as u64;
        settle(&world, "the excess leaves", async || buffered().await + MIB as u64 <= limit).await;
        for (salt, path) in paths.iter().enumerate() {
            expect_bytes(&world, path.as_bytes(), &contents(4 * MIB, salt)).await;
            assert!(state(root, path).await.pinned);
        }

        let nothing = UserLimit { uid: 7, bytes: Some(0) };
        root.change_cluster(Command::annex(AnnexChange::UserLimit(nothing))).await.expect("set");
        world.rt.sleep(Duration::from_secs(20)).await;
        assert!(on_bfs(&world, "/d/old") == contents(MIB, 9));
    });
}

#[test]
fn one_users_trees_do_not_block_the_others() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        shared_directory(root).await;
        let cache = async |uid: u32, number: u64| {
            let path = format!("/d/{uid}.{number}").into_bytes();
            user(root, uid).mkdir(&path, 0o755).await.expect("mkdir");
            user(root, uid).cache_tree(&path).await
        };
        for number in 0..bb_cluster::TREES_MAX / 4 {
            cache(7, number).await.expect("started");
        }
        assert!(cache(7, u64::MAX).await.is_err());
        cache(8, 0).await.expect("started");
    });
}
