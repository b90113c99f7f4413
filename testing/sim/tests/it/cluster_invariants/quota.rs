//! Soft quotas. The thresholds of the engine are off here, so only a quota syncs and purges.

use std::time::Duration;

use bb_client::Client;
use bb_client::admin::{Change, Quota};
use bb_proto::meta::Residency;
use bb_sim::world::World;

use super::engine::{contents, held, on_bfs};
use super::stranded::{run, settle, write};
use super::{FAILOVER_TIME, client, expect_bytes, in_cluster, kill_and_keep_down};

const MIB: usize = 1 << 20;
const PROJECT: u32 = 500;

async fn set_quota(client: &Client, mib: Option<u64>) {
    let quota = Quota { gid: PROJECT, limit_bytes: mib.map(|mib| mib << 20) };
    client.change_cluster(Change::Quota(quota)).await.expect("accepted");
}

async fn write_for(client: &Client, gid: u32, path: &str, data: &[u8]) {
    write(client, path, 0, data).await;
    client.chown(path.as_bytes(), None, Some(gid)).await.expect("changed");
}

async fn buffered(client: &Client, path: &str) -> usize {
    let bytes = held(client, path).await;
    usize::try_from(bytes.dirty + bytes.pending + bytes.clean).expect("small")
}

async fn pause(world: &World, seconds: u64) {
    world.rt.sleep(Duration::from_secs(seconds)).await;
}

#[test]
fn group_above_its_quota_loses_only_its_oldest_unpinned_data() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        set_quota(client, Some(10)).await;
        let data = contents(4 * MIB, 1);
        write_for(client, PROJECT + 1, "/other", &data).await;
        run(client, "/pinned", Residency::Pin).await;
        write_for(client, PROJECT, "/pinned", &data).await;
        write_for(client, PROJECT, "/old", &data).await;
        pause(&world, 100).await;
        assert_eq!(buffered(client, "/old").await, 4 * MIB, "the group is below its limit");

        write_for(client, PROJECT, "/new", &contents(5 * MIB, 2)).await;
        pause(&world, 30).await;
        let mut left = Vec::new();
        for path in ["/other", "/pinned", "/old", "/new"] {
            left.push(buffered(client, path).await / MIB);
        }
        assert_eq!(left[..2], [4, 4]);
        assert!(left[2] <= 1 && left[3] >= 3 && left[2] + left[3] <= 6, "{left:?}");
        assert!(on_bfs(&world, "/other").is_empty() && on_bfs(&world, "/pinned").is_empty());
        assert!(on_bfs(&world, "/old") == data);
        expect_bytes(&world, b"/old", &data).await;
        expect_bytes(&world, b"/new", &contents(5 * MIB, 2)).await;

        set_quota(client, None).await;
        write_for(client, PROJECT, "/free", &contents(12 * MIB, 3)).await;
        pause(&world, 30).await;
        assert_eq!(buffered(client, "/free").await, 12 * MIB);
    });
}

#[test]
fn quota_keeps_data_whose_sync_fails_and_outlives_its_coordinator() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let data = contents(3 * MIB, 1);
        write_for(client, PROJECT, "/conflict", &data).await;
        world.bfs.external_write(b"/conflict", b"changed directly").expect("written");
        set_quota(client, Some(1)).await;
        kill_and_keep_down(world.first());
        world.rt.sleep(FAILOVER_TIME).await;
        for file in 0..20 {
            write_for(client, PROJECT, &format!("/f{file}"), &contents(1 + file * 9_000, file))
                .await;
        }
        for file in 0..20 {
            let path = format!("/f{file}");
            settle(&world, "the file is purged", async || buffered(client, &path).await == 0).await;
            assert!(on_bfs(&world, &path) == contents(1 + file * 9_000, file), "{path}");
        }
        assert_eq!(held(client, "/conflict").await.dirty, data.len() as u64);
        expect_bytes(&world, b"/conflict", &data).await;
    });
}
