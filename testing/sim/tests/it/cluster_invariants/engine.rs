//! Automatic sync and purge, compaction, and the queue of operations.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use bb_client::Client;
use bb_client::admin::Policy;
use bb_proto::meta::{ByteCounts, FileState, NodeStatus, Residency};
use bb_runtime::Executor;
use bb_sim::bfs::BfsFaults;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Setup, World};

use super::stranded::{metadata, run, settle, total, write};
use super::{
    FAILOVER_TIME, FLAGS, bytes_of, client, expect_bytes, home_of, in_cluster, kill_and_keep_down,
    primary,
};

const MIB: usize = 1 << 20;
/// The file data that fits in [`in_small_cluster`].
pub(super) const CAPACITY: usize = 32 * MIB;

/// Runs a test on four nodes with the default thresholds and a small buffer.
pub(super) fn in_small_cluster<F: Future>(
    metadata_bytes: u64,
    test: impl FnOnce(Rc<World>) -> F,
) -> F::Output {
    in_small_cluster_with(1..=4, metadata_bytes, test)
}

fn in_small_cluster_with<F: Future>(
    shards: RangeInclusive<u32>,
    metadata_bytes: u64,
    test: impl FnOnce(Rc<World>) -> F,
) -> F::Output {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup {
            nodes: 4,
            devices: 1,
            data: 2,
            parity: 1,
            partitions: 8,
            shards,
            ..Setup::draw(&rt, Scenario::NodesCalm)
        };
        let setup = Setup {
            device_bytes: 14 << 20,
            deterministic: false,
            policy: Policy::default(),
            ..setup
        };
        let world = World::new(&rt, setup);
        world.metadata_bytes_max.set(metadata_bytes);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME * 2).await;
        test(world).await
    })
}

/// Like `bytes_of`, but fast in an unoptimised build.
pub(super) fn contents(len: usize, salt: usize) -> Vec<u8> {
    let mut bytes = bytes_of(251, salt).repeat(len / 251 + 1);
    bytes.truncate(len);
    bytes
}

pub(super) async fn state(client: &Client, path: &str) -> FileState {
    let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await.expect("opened");
    let state = file.fragment_statistics().await.expect("counted");
    file.close().await.expect("closed");
    state
}

pub(super) async fn held(client: &Client, path: &str) -> ByteCounts {
    state(client, path).await.bytes.unwrap_or_default()
}

pub(super) fn on_bfs(world: &World, path: &str) -> Vec<u8> {
    world.bfs.files().remove(path.as_bytes()).expect("the file exists")
}

fn used(status: &NodeStatus) -> u64 {
    status.devices.iter().map(|device| device.used_bytes).sum()
}

fn paused(status: &NodeStatus) -> u64 {
    status.engine.as_ref().map_or(0, |engine| engine.paused_files)
}

#[test]
fn jobs_write_twenty_times_the_capacity_through_outages_and_around_pins() {
    const JOBS: usize = 40;
    /// The files of one job: 16 MiB in all. None is inline, so full devices purge them all.
    const SIZES: [usize; 12] = [
        10 * MIB,
        3 * MIB,
        MIB,
        MIB,
        700_000,
        200_000,
        100_000,
        40_000,
        20_000,
        19_000,
        18_000,
        17_000,
    ];
    const { assert!(JOBS * 16 * MIB >= 20 * CAPACITY) };
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let input = contents(2 * MIB, 99);
        world.bfs.external_write(b"/input", &input).expect("written");
        run(client, "/input", Residency::Pin).await;
        run(client, "/input", Residency::Prestage).await;
        run(client, "/hot", Residency::Pin).await;
        let (mut hot, mut peaks) = (contents(2 * MIB + 5, 0), Vec::new());
        write(client, "/hot", 0, &hot).await;
        write(client, "/inline", 0, b"small").await;
        let mut rng = 1_usize;
        for job in 0..JOBS {
            let mut files = Vec::new();
            for number in 0..SIZES.len() {
                let path = format!("/job{job}.{number}");
                files.push(client.open(path.as_bytes(), FLAGS, 0o644).await.expect("created"));
            }
            if job % 8 == 3 {
                let world = world.clone();
                world.rt.clone().spawn(async move {
                    world.rt.sleep(Duration::from_millis(5)).await;
                    if job % 16 == 3 {
                        world.bfs.set_capacity(0);
                    } else {
                        world.bfs.set_mounted(false);
                    }
                    world.rt.sleep(Duration::from_secs(8)).await;
                    world.bfs.set_capacity(u64::MAX);
                    world.bfs.set_mounted(true);
                });
            }
            for (file, size) in files.iter().zip(SIZES) {
                file.pwrite(&contents(size, job + size), 0).await.expect("written");
            }
            while !world.bfs.is_mounted() {
                world.rt.sleep(Duration::from_secs(1)).await;
            }
            for file in files {
                file.close().await.expect("closed");
            }
            rng = rng * 31 % 1_000_003;
            let (at, patch) = (rng % MIB, contents(900_000, job));
            hot[at..at + patch.len()].copy_from_slice(&patch);
            write(client, "/hot", at as u64, &patch).await;
            let (files, region_bytes, groups) = metadata(&world);
            peaks.push(files as u64 * 300 + region_bytes + groups as u64 * 300);
        }
        assert_eq!(on_bfs(&world, "/inline"), b"small");
        assert_eq!(held(client, "/inline").await.clean, 5, "its purge would free no device");
        assert!(on_bfs(&world, "/hot").is_empty(), "a pinned file is not synced");
        assert_eq!(held(client, "/hot").await.dirty, hot.len() as u64);
        assert_eq!(held(client, "/input").await.clean, input.len() as u64, "nor is it purged");
        let pinned = total(client, |status| status.engine.as_ref().map_or(0, |e| e.pinned_bytes));
        assert_eq!(pinned.await, (hot.len() + input.len()) as u64);
        expect_bytes(&world, b"/hot", &hot).await;
        for (job, (number, size)) in
            (0..JOBS).flat_map(|job| SIZES.into_iter().enumerate().map(move |file| (job, file)))
        {
            let file = client
                .open(format!("/job{job}.{number}").as_bytes(), libc::O_RDONLY, 0)
                .await
                .expect("opened");
            let mut got = vec![0; size + 1];
            assert_eq!(file.pread(&mut got, 0).await.expect("read"), size);
            assert!(got[..size] == contents(size, job + size), "file {number} of job {job}");
            file.close().await.expect("closed");
        }
        let highest = |jobs: &[u64]| jobs.iter().copied().max().unwrap_or(0);
        let (early, late) = (highest(&peaks[JOBS / 4..JOBS / 2]), highest(&peaks[JOBS * 3 / 4..]));
        assert!(late < early * 3 / 2, "metadata grows: {peaks:?}");
    });
}

#[test]
fn nothing_is_synced_below_the_threshold_and_old_files_go_first() {
    // Each shard orders its own files, and twenty files are too few to show that in many shards.
    in_small_cluster_with(1..=1, 64 << 20, |world| async move {
        let process = client(&world).await;
        for number in 0..12 {
            write(&process.client, &format!("/old{number}"), 0, &contents(MIB, number)).await;
        }
        world.rt.sleep(Duration::from_secs(60)).await;
        assert!(world.bfs.files().values().all(Vec::is_empty));
        for number in 0..8 {
            write(&process.client, &format!("/new{number}"), 0, &contents(MIB, number)).await;
        }
        world.rt.sleep(Duration::from_secs(10)).await;
        let synced: Vec<Vec<u8>> = world
            .bfs
            .files()
            .into_iter()
            .filter(|(_, bytes)| !bytes.is_empty())
            .map(|(path, _)| path)
            .collect();
        assert!((3..=10).contains(&synced.len()), "{}", synced.len());
        let new = synced.iter().filter(|path| path.starts_with(b"/new")).count();
        assert!(new * 3 < synced.len(), "{new} of {}", synced.len());
        assert_eq!(
            total(&process.client, |status| status.bytes.clean).await,
            (synced.len() * MIB) as u64,
            "nothing is purged"
        );
    });
}

#[test]
fn open_file_larger_than_the_buffer_is_written_through_a_failover() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let file = process.client.open(b"/large", FLAGS, 0o644).await.expect("created");
        let data = contents(3 * CAPACITY, 1);
        for (number, piece) in data.chunks(MIB).enumerate() {
            file.pwrite(piece, (number * MIB) as u64).await.expect("written");
            if number == 40 {
                kill_and_keep_down(&primary(&world, home_of(file.fid(), 0)));
            }
        }
        file.close().await.expect("closed");
        expect_bytes(&world, b"/large", &data).await;
    });
}

#[test]
fn small_files_beyond_the_metadata_budget_are_synced_and_purged() {
    in_small_cluster(256 << 10, |world| async move {
        let process = client(&world).await;
        for number in 0..1_000 {
            write(&process.client, &format!("/f{number}"), 0, &contents(1_000, number)).await;
        }
        assert!(
            total(&process.client, used).await < (CAPACITY / 2) as u64,
            "device space is plentiful"
        );
        assert_eq!(on_bfs(&world, "/f0"), contents(1_000, 0));
        assert_eq!(held(&process.client, "/f0").await, ByteCounts::default());
    });
}

#[test]
fn error_pauses_only_its_file_and_shows_in_the_status() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        let bad = write(client, "/conflict", 0, &contents(MIB, 1)).await;
        world.rt.sleep(Duration::from_secs(5)).await;
        world.bfs.external_write(b"/conflict", b"changed directly").expect("written");
        for number in 0..16 {
            write(client, &format!("/f{number}"), 0, &contents(4 * MIB, number)).await;
        }
        let reports = client.node_reports().await;
        let engines =
            reports.iter().filter_map(|report| report.status.as_ref().ok()?.engine.as_ref());
        let listed: Vec<_> = engines.flat_map(|engine| &engine.paused).collect();
        assert!(
            listed.len() == 1
                && listed[0].fid == bad.into()
                && listed[0].reason.contains("--force"),
            "{listed:?}"
        );
        assert_eq!(on_bfs(&world, "/conflict"), b"changed directly");
        client.unlink(b"/conflict").await.expect("removed");
        settle(&world, "the pause ends with the file", async || total(client, paused).await == 0)
            .await;
    });
}

/// Returns whether a pinned file of many regions stayed unsynced.
fn pin_holds_until_the_unpin() -> bool {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        // The file must pass the sync threshold, and stay within the limit on pins.
        let share = bb_cluster::Command::annex(bb_cluster::AnnexChange::KeepShare(90));
        client.change_cluster(share).await.expect("set");
        run(client, "/pinned", Residency::Pin).await;
        write(client, "/pinned", 0, &contents(24 * MIB, 1)).await;
        world.rt.sleep(Duration::from_secs(30)).await;
        let stayed = on_bfs(&world, "/pinned").is_empty();
        run(client, "/pinned", Residency::Unpin).await;
        settle(&world, "an unpinned file is synced", async || {
            held(client, "/pinned").await.dirty <= 16 << 20
        })
        .await;
        stayed
    })
}

#[test]
fn invariant_19_pinned_file_is_left_alone_until_it_is_unpinned() {
    assert!(pin_holds_until_the_unpin());
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::IgnorePin.inject();
        assert!(!pin_holds_until_the_unpin());
    }
}

#[test]
fn overwritten_groups_of_a_pinned_file_are_compacted() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        run(&process.client, "/hot", Residency::Pin).await;
        let file = process.client.open(b"/hot", FLAGS, 0o644).await.expect("opened");
        // Each round leaves 16 KiB alive in a group of 1 MiB. All groups are three times the buffer.
        let mut expected = Vec::new();
        for round in 0..96 {
            let (at, piece) = (round * (16 << 10), contents(MIB, round));
            file.pwrite(&piece, at as u64).await.expect("written");
            file.fsync().await.expect("durable");
            expected.truncate(at);
            expected.extend(piece);
        }
        file.close().await.expect("closed");
        expect_bytes(&world, b"/hot", &expected).await;
        assert!(on_bfs(&world, "/hot").is_empty());
        assert_eq!(held(&process.client, "/hot").await.dirty, expected.len() as u64);
    });
}

/// Queues three operations on one file and cancels the last. Its primary then fails. Returns
/// whether the other two completed.
fn queue_survives_a_failover() -> bool {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let (old, new) = (contents(3 * MIB, 1), contents(MIB / 2, 2));
        world.bfs.external_write(b"/f", &old).expect("written");
        let fid = write(&process.client, "/f", 0, &new).await;
        let file = process.client.open(b"/f", FLAGS, 0).await.expect("opened");
        let hang_max = Duration::from_secs(3);
        world.bfs.set_faults(BfsFaults { hang_ppm: 1_000_000, hang_max, ..BfsFaults::default() });
        file.start(Residency::Sync, 0, 0, 0).await.expect("queued");
        file.start_prestage_keeping(0, 2 * MIB as u64, 0).await.expect("queued");
        let cancelled = file.start_prestage_keeping(0, 0, 0).await.expect("queued");
        cancelled.cancel().await.expect("cancelled");
        assert_eq!(cancelled.wait(|_| ()).await.map_err(|e| e.errno()), Err(libc::ECANCELED));
        let listed = process.client.operations(false).await.operations;
        let states: Vec<_> =
            listed.iter().map(|entry| (entry.residency(), entry.started)).collect();
        assert_eq!(states, [(Residency::Sync, true), (Residency::Prestage, false)]);
        world.kill_client(&process);
        kill_and_keep_down(&primary(&world, home_of(fid, 0)));
        world.bfs.set_faults(BfsFaults::default());
        world.rt.sleep(FAILOVER_TIME * 3).await;
        let process = client(&world).await;
        assert_eq!(process.client.operations(false).await.operations, []);
        held(&process.client, "/f").await.clean == 2 * MIB as u64
            && on_bfs(&world, "/f").starts_with(&new)
    })
}

#[test]
fn invariant_19_queued_operations_survive_a_failover() {
    assert!(queue_survives_a_failover());
    #[cfg(feature = "mutants")]
    {
        let _injection = bb_mutants::Mutant::ForgetQueuedOperation.inject();
        assert!(!queue_survives_a_failover());
    }
}

#[test]
fn ranged_prestage_finds_a_conflict_with_dirty_data_outside_its_range() {
    in_cluster(3, |world| async move {
        let process = client(&world).await;
        world.bfs.external_write(b"/f", &contents(3 * MIB, 1)).expect("written");
        write(&process.client, "/f", 2 * MIB as u64, b"dirty").await;
        let file = process.client.open(b"/f", FLAGS, 0).await.expect("opened");
        world.rt.sleep(Duration::from_secs(3)).await;
        world.bfs.external_write(b"/f", &contents(MIB, 2)).expect("written");
        let prestage = file.start(Residency::Prestage, 0, 1_000, 0).await.expect("started");
        assert!(prestage.wait(|_| ()).await.is_err());
        let state = file.fragment_statistics().await.expect("counted");
        assert!(state.conflict && state.size == 3 * MIB as u64, "{state:?}");
    });
}

#[test]
fn prestaged_data_is_purged_last() {
    in_small_cluster(64 << 20, |world| async move {
        let process = client(&world).await;
        let client = &process.client;
        world.bfs.external_write(b"/input", &contents(16 * MIB, 1)).expect("written");
        run(client, "/input", Residency::Prestage).await;
        for number in 0..24 {
            let path = format!("/output{number}");
            write(client, &path, 0, &contents(MIB, number)).await;
            run(client, &path, Residency::Sync).await;
            world.rt.sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(held(client, "/input").await.clean, 16 * MIB as u64);
        // Only the input can make room for this file.
        run(client, "/pinned", Residency::Pin).await;
        write(client, "/pinned", 0, &contents(22 * MIB, 2)).await;
        assert!(held(client, "/input").await.clean < 16 * MIB as u64);
    });
}
