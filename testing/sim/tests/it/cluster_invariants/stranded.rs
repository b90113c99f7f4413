//! Stranded files: dirty data that no name reaches is reported, recoverable and never dropped.

use std::time::Duration;

use bb_client::Client;
use bb_proto::Fid;
use bb_proto::meta::{Credentials, NodeStatus, Residency};
use bb_proto::stranded::RecoverableFile;
use bb_sim::bfs::BfsFaults;
use bb_sim::world::World;

use super::{
    FAILOVER_TIME, FLAGS, REGION_BYTES, bytes_of, client, home_of, in_cluster, kill_and_keep_down,
    primary,
};

/// Longer than the grace period, the longest pause of the scan, and the life of a tombstone.
const SETTLE_TIME: Duration = Duration::from_secs(300);
/// Longer than the grace period, in which every file counts as open.
pub(super) const AFTER_GRACE: Duration = Duration::from_secs(65);

/// Waits until `is_done`. Idle virtual time costs CPU time too.
pub(super) async fn settle(world: &World, what: &str, is_done: impl AsyncFn() -> bool) {
    let deadline = world.rt.now() + SETTLE_TIME;
    while !is_done().await {
        assert!(world.rt.now() < deadline, "{what}");
        world.rt.sleep(Duration::from_secs(2)).await;
    }
}

pub(super) async fn write(client: &Client, path: &str, offset: u64, data: &[u8]) -> Fid {
    let file = client.open(path.as_bytes(), FLAGS, 0o644).await.expect("opened");
    file.pwrite(data, offset).await.expect("written");
    let fid = file.fid();
    file.close().await.expect("closed");
    fid
}

pub(super) async fn run(client: &Client, path: &str, residency: Residency) {
    let file = client.open(path.as_bytes(), FLAGS, 0o644).await.expect("opened");
    let operation = file.start(residency, 0, 0, 0).await.expect("started");
    operation.wait(|_| ()).await.expect("completed");
    file.close().await.expect("closed");
}

/// Sums a value over one status request to each node that replies.
pub(super) async fn total(client: &Client, value: impl Fn(&NodeStatus) -> u64) -> u64 {
    let reports = client.node_reports().await;
    reports.iter().filter_map(|report| report.status.as_ref().ok()).map(value).sum()
}

pub(super) async fn stranded_count(client: &Client) -> u64 {
    total(client, |status| status.stranded.files).await
}

pub(super) async fn recover(client: &Client, file: &RecoverableFile) -> Vec<u8> {
    let index = |offset: u64| usize::try_from(offset).expect("small");
    let (mut contents, mut reader) = (vec![0; index(file.size)], client.read_recoverable(file));
    while let Some(extents) = reader.next_batch().await.expect("read") {
        for extent in extents {
            let range = index(extent.range.start)..index(extent.range.end);
            contents[range].copy_from_slice(&extent.data.expect("readable"));
        }
    }
    contents
}

/// The memory of all tables except the sessions, over all replicas.
pub(super) fn metadata(world: &World) -> (usize, u64, usize) {
    let replicas = world.nodes().into_iter().flat_map(|node| node.replicas());
    replicas.fold((0, 0, 0), |(files, regions, groups), replica| {
        let state = replica.state();
        (
            files + state.files.len(),
            regions + state.regions.memory_bytes(),
            groups + state.pgs.len(),
        )
    })
}

#[test]
fn invariant_11_stranded_data_survives_a_failover_until_it_is_discarded() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let admin = &process.client;
        let data = bytes_of(2_500_000, 1);
        let large = write(admin, "/large", 0, &data).await;
        run(admin, "/large", Residency::Sync).await;
        write(admin, "/large", 5 * REGION_BYTES, &data[..1_000]).await;
        run(admin, "/large", Residency::Pin).await;
        let alive = write(admin, "/alive", 0, b"alive").await;
        write(admin, "/clean", 0, &data).await;
        run(admin, "/clean", Residency::Sync).await;
        // This file has no dirty bytes, only a truncate that cannot complete.
        world.bfs.external_write(b"/truncated", &data).expect("written");
        let truncated = admin.open(b"/truncated", FLAGS, 0).await.expect("opened");
        for path in ["/large", "/clean", "/truncated"] {
            world.bfs.external_remove(path.as_bytes()).expect("removed");
        }
        assert!(truncated.truncate(10).await.is_err());
        let _ = truncated.close().await;
        assert_eq!(stranded_count(admin).await, 2, "the first status shows them");

        kill_and_keep_down(&primary(&world, home_of(large, 0)));
        world.rt.sleep(FAILOVER_TIME).await;
        assert_eq!(stranded_count(admin).await, 2, "so does the new primary's");
        let retained = admin.stranded_files().await.expect("listed").retained;
        assert_eq!(retained.iter().map(|file| &file.path[..]).collect::<Vec<_>>(), [b"/clean"]);
        admin.purge_stale(retained[0].fid()).await.expect("discarded");
        assert_eq!(total(admin, |status| status.bytes.clean).await, 2_500_000);

        world.bfs.set_mounted(false);
        let listing = admin.stranded_files().await.expect("listed");
        assert!(listing.stranded.len() == 2 && listing.unchecked_files > 0, "{listing:?}");
        let mut expected = data.clone();
        expected.resize(5 << 20, 0);
        expected.extend(&data[..1_000]);
        assert!(recover(admin, &listing.stranded[0]).await == expected);
        assert_eq!((listing.stranded[1].size, listing.stranded[1].backing_end), (10, 10));
        assert!(admin.discard_stranded(large).await.is_err(), "the file might be there");
        world.bfs.set_mounted(true);

        let user = admin.acting_as(Credentials { uid: 1000, ..Credentials::default() });
        assert_eq!(user.stranded_files().await.expect("listed").stranded, []);
        assert_eq!(user.discard_stranded(large).await.expect_err("refused").errno(), libc::EPERM);
        let refused = admin.discard_stranded(alive).await.expect_err("refused").to_string();
        assert!(refused.contains("it is reachable"), "{refused}");
        let mut late_reader = admin.read_stranded(&listing.stranded[0]);
        for file in &listing.stranded {
            admin.discard_stranded(file.fid()).await.expect("discarded");
        }
        assert!(late_reader.next_batch().await.is_err(), "discarded data must not read as holes");
        assert_eq!(stranded_count(admin).await, 0);
        admin.unlink(b"/alive").await.expect("removed");
        for machine in world.machines.iter().filter(|machine| machine.node().is_none()) {
            machine.auto_restart.set(true);
            machine.start();
        }
        let is_empty = async || world.nodes().len() == 4 && metadata(&world) == (0, 0, 0);
        settle(&world, "all metadata is freed", is_empty).await;
    });
}

#[test]
fn ordinary_deletes_on_a_slow_bfs_never_show_as_stranded() {
    in_cluster(3, |world| async move {
        let (process, observer) = (client(&world).await, client(&world).await);
        world.rt.sleep(AFTER_GRACE).await;
        for number in 0..40 {
            write(&process.client, &format!("/{number}"), 0, b"dirty").await;
        }
        // Seconds pass between some unlinks and their drops.
        let hang_max = Duration::from_secs(8);
        world.bfs.set_faults(BfsFaults { hang_ppm: 100_000, hang_max, ..BfsFaults::default() });
        let deletes = async {
            for number in (0..40).step_by(2) {
                let (from, to) = (format!("/{number}"), format!("/{}", number + 1));
                process.client.rename(from.as_bytes(), to.as_bytes(), 0).await.expect("renamed");
                process.client.unlink(to.as_bytes()).await.expect("removed");
            }
        };
        let watch = async {
            while metadata(&world).0 > 0 {
                assert_eq!(stranded_count(&observer.client).await, 0);
                assert_eq!(observer.client.stranded_files().await.expect("listed").stranded, []);
                world.rt.sleep(Duration::from_millis(100)).await;
            }
        };
        let both = futures_util::future::join(deletes, watch);
        world.rt.timeout(SETTLE_TIME * 4, both).await.expect("all files are dropped");
    });
}

#[test]
fn scan_backs_off_and_status_polling_cannot_exceed_its_rate() {
    const FILES: u64 = 600;
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        for number in 0..FILES {
            write(&process.client, &format!("/{number}"), 0, b"dirty").await;
        }
        world.rt.sleep(AFTER_GRACE).await;
        let calls = || world.bfs.counts().calls;
        let before = calls();
        world.rt.sleep(Duration::from_secs(90)).await;
        assert!((FILES..3 * FILES).contains(&(calls() - before)), "{}", calls() - before);
        let (before, end) = (calls(), world.rt.now() + Duration::from_secs(20));
        while world.rt.now() < end {
            assert_eq!(stranded_count(&process.client).await, 0);
            world.rt.sleep(Duration::from_millis(50)).await;
        }
        // Each node has a burst of 2,000 checks, 200 more per second, and its status probes.
        assert!(calls() - before < 3 * (2_000 + 21 * 200 + 500), "{}", calls() - before);
        for number in 0..FILES {
            world.bfs.external_remove(format!("/{number}").as_bytes()).expect("removed");
        }
        assert_eq!(process.client.stranded_files().await.expect("listed").stranded.len(), 600);
    });
}
