//! In a huge ring, an open reads little more than the live data, and still detects corruption.

use std::time::Duration;

use bb_commitlog::format::{SUPERBLOCK_COPIES, SUPERBLOCK_STRIDE};
use bb_commitlog::{CheckpointSchedule, FormatOptions, Log, LogError, Options};
use bb_nvme::{DeviceRef, SimDisk, SimDiskOptions};
use proptest::prelude::*;

use crate::common::{GROUP, RING_AT, World, append, commit, format_options, simulate};

const HUGE: u64 = 4 << 40;
const WINDOW: u64 = 64 * GROUP as u64;
/// The search beyond the end, the read-ahead and the superblocks.
const EXTRA_READ: u64 = WINDOW + (5 << 20);

/// Replaces the world's disk with a formatted one.
async fn with_ring(world: World, ring_bytes: u64) -> World {
    let disk = SimDisk::new(&world.rt, &SimDiskOptions::new("log", RING_AT + ring_bytes));
    let dev: DeviceRef = disk.attach();
    let options = FormatOptions { zero_ring: false, ..format_options() };
    Log::format(&world.rt, &world.pool, &dev, &options, &mut |_, _| ()).await.unwrap();
    World { disk, ..world }
}

/// The bytes that a replay reads. An inspection must read as many.
async fn replay_bytes(world: &World) -> u64 {
    let (World { rt, pool, .. }, dev): (_, DeviceRef) = (world, world.disk.attach());
    let before = dev.stats().read.bytes;
    bb_commitlog::dry_replay(rt, pool, &dev, &Options::default(), &mut ()).await.unwrap();
    let replayed = dev.stats().read.bytes - before;
    bb_commitlog::inspect::inspect(rt, pool, &dev, &mut |_| ()).await.unwrap();
    assert!(dev.stats().read.bytes - before < 2 * (replayed + EXTRA_READ));
    replayed
}

/// Turns the superblocks into those of a release that keeps to no window.
fn erase_window(world: &World) {
    for at in (0..SUPERBLOCK_COPIES).map(|copy| copy * SUPERBLOCK_STRIDE) {
        let has_table = world.disk.peek(at + 92, 4) != [0; 4];
        let mut bytes = world.disk.peek(at, if has_table { 8192 } else { 4096 });
        bytes[132..140].fill(0);
        bytes[12..16].fill(0);
        let crc = bb_erasure::crc32c(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        world.disk.poke(at, &bytes);
    }
}

fn erase(world: &World, from: u64, to: u64) {
    world.disk.poke(RING_AT + from, &vec![0; usize::try_from(to - from).unwrap()]);
}

/// Cuts the power twice under load, and checks that this leaves torn tails. Then erases a range of
/// any length before the last group. Returns whether that is detected.
pub async fn detects_a_gap_after_power_cuts(world: World) -> bool {
    let world = with_ring(world, HUGE).await;
    let mut durable = 0;
    for _ in 0..2 {
        let (log, _, process) = world.open().await.unwrap();
        assert!(log.durable_through().0 > durable);
        for _ in 0..500 {
            drop(append(&log, 1, &[1; 4000]).await.unwrap());
        }
        world.rt.sleep(Duration::from_micros(world.rt.random_below(4000))).await;
        durable = log.durable_through().0;
        world.cut_power(log, &process);
    }
    let (log, _, process) = world.open().await.unwrap();
    assert!(log.durable_through().0 > durable);
    for _ in 0..world.rt.random_below(400) {
        commit(&log, 1, &[2; 4000]).await;
    }
    let last_block = commit(&log, 1, b"last").await.0 / 4096;
    world.cut_power(log, &process);
    assert!(replay_bytes(&world).await < last_block * 4096 + EXTRA_READ);
    let blocks = 1 + world.rt.random_below(last_block.min(1 << world.rt.random_below(11)));
    erase(&world, (last_block - blocks) * 4096, last_block * 4096);
    matches!(world.dry_replay().await, Err(LogError::Corrupt { .. }))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariant_12_gap_of_any_length_in_a_huge_ring_is_corruption(seed: u64) {
        prop_assert!(simulate(seed, detects_a_gap_after_power_cuts));
    }
}

#[test]
fn groups_wait_for_the_superblock_that_moves_the_window() {
    simulate(71, |world| async move {
        let world = with_ring(world, HUGE).await;
        let (log, _, _process) = world.open().await.unwrap();
        // Groups have their own buffers, so an empty pool delays only the superblock.
        let taken: Vec<_> = std::iter::from_fn(|| world.pool.try_alloc(4096)).collect();
        for _ in 0..600 {
            drop(append(&log, 1, &[1; 4000]).await.unwrap());
        }
        world.rt.sleep(Duration::from_secs(1)).await;
        assert!((WINDOW..WINDOW + GROUP as u64).contains(&log.durable_through().0));
        drop(taken);
        assert!(commit(&log, 1, b"later").await.0 > 2 * WINDOW);
    });
}

#[test]
fn log_without_a_window_is_searched_in_full_once_and_only_after_a_crash() {
    const RING: u64 = 16 << 20;
    simulate(72, |world| async move {
        let world = with_ring(world, RING).await;
        let (log, _, process) = world.open().await.unwrap();
        commit(&log, 1, b"first").await;
        log.close().await.unwrap();
        world.crash(log, &process);
        erase_window(&world);
        assert!(replay_bytes(&world).await < EXTRA_READ);

        // The first group of an incarnation is empty, like the one that closes a log.
        let (log, _, process) = world.open().await.unwrap();
        world.crash(log, &process);
        erase_window(&world);
        assert!(replay_bytes(&world).await >= RING);

        let (log, _, process) = world.open().await.unwrap();
        let (superblocks, opened_at) = (world.disk.peek(0, 7 << 20), log.head().0 - 4096);
        while log.head().0 < 3 * WINDOW {
            commit(&log, 1, &[1; 4000]).await;
        }
        world.cut_power(log, &process);
        assert!(replay_bytes(&world).await < 3 * WINDOW + EXTRA_READ);

        // A stored log may still have the superblocks from the time of its open.
        world.disk.poke(0, &superblocks);
        erase_window(&world);
        erase(&world, opened_at, 2 * WINDOW);
        assert!(matches!(world.dry_replay().await, Err(LogError::Corrupt { .. })));
    });
}

#[test]
fn checkpoints_keep_the_log_in_proportion_to_the_live_data() {
    const STREAMS: u64 = 8;
    simulate(73, |world| async move {
        let world = with_ring(world, HUGE).await;
        let (log, _, process) = world.open().await.unwrap();
        let mut schedule = CheckpointSchedule::default();
        let mut checkpoint = async |log: &Log, live: u64| {
            while schedule.is_due(log, || live) {
                let snapshot = vec![3; usize::try_from(live / STREAMS).unwrap()];
                let (stream, _) = log.oldest().unwrap();
                log.checkpoint(stream, snapshot).unwrap().durable.await.unwrap();
            }
        };
        let live = 3 << 20;
        for record in 0..3000 {
            commit(&log, record % STREAMS, &[1; 4000]).await;
            checkpoint(&log, live).await;
            assert!(log.usage().used_bytes < 4 * live);
        }
        assert!((2 * STREAMS..6 * STREAMS).contains(&log.stats().checkpoints), "{:?}", log.stats());
        while log.usage().used_bytes < 2 * live {
            commit(&log, 1, &[1; 4000]).await;
        }
        checkpoint(&log, live).await;

        // Most data is deleted, and nothing more is written.
        checkpoint(&log, 8000).await;
        world.rt.sleep(Duration::from_millis(10)).await;
        assert!(log.usage().used_bytes < 5 << 20);
        world.cut_power(log, &process);
        assert!(replay_bytes(&world).await < (5 << 20) + EXTRA_READ);
    });
}
