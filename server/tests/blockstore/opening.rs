//! Opening a wrong or corrupt device fails with an error that identifies the problem.

use bb_commitlog::Nonce;
use bb_nvme::DeviceRef;
use bb_runtime::BufPool;
use bb_server::blockstore::{
    Expected, OpenError, Superblock, Uuid, VERSION, format_device, read_superblock,
};

use crate::world::{CLUSTER, NONCE, World, formatted, identity, simulate};

const COPIES: [u64; 2] = [0, 512 << 10];

async fn open(world: &World) -> Result<Superblock, OpenError> {
    let pool = BufPool::new(4 << 20, false).unwrap();
    let dev: DeviceRef = world.data.attach();
    read_superblock(&dev, &pool).await
}

#[test]
fn open_rejects_an_unformatted_device() {
    simulate(1, 4, |world| async move {
        assert!(matches!(open(&world).await, Err(OpenError::NotFormatted { .. })));
    });
}

#[test]
fn open_rejects_an_overwritten_device() {
    formatted(1, 4, |world| async move {
        world.data.poke(0, &vec![0xA5; 1 << 20]);
        assert!(matches!(open(&world).await, Err(OpenError::NotFormatted { .. })));
    });
}

#[test]
fn open_repairs_one_corrupt_superblock_and_rejects_two() {
    formatted(1, 4, |world| async move {
        let good = open(&world).await.unwrap();
        world.data.poke(20, b"rot");
        assert_eq!(open(&world).await, Ok(good));
        world.data.poke(COPIES[1] + 20, b"rot");
        assert_eq!(open(&world).await, Ok(good), "the first copy was repaired");
        for at in COPIES {
            world.data.poke(at + 9, &[0x10]);
            assert_eq!(
                open(&world).await,
                Ok(good),
                "a corrupt version field is not taken for a newer version"
            );
        }
        for at in COPIES {
            world.data.poke(at + 20, b"rot");
        }
        assert!(matches!(open(&world).await, Err(OpenError::Corrupt { .. })));
    });
}

#[test]
fn open_rejects_a_newer_format() {
    formatted(1, 4, |world| async move {
        world.data.poke(8, &(VERSION + 1).to_le_bytes());
        world.data.poke(84, b"its checksum");
        let refused = Err(OpenError::NewerVersion {
            device: "data".into(),
            found: VERSION + 1,
            supported: VERSION,
        });
        assert_eq!(open(&world).await, refused);
    });
}

#[test]
fn open_rejects_a_truncated_device() {
    formatted(1, 8, |world| async move {
        let head = world.data.peek(0, 4096);
        let smaller = simulated_with(&world, 4 << 20, &head);
        assert!(matches!(open(&smaller).await, Err(OpenError::Truncated { .. })));
    });
}

fn simulated_with(world: &World, capacity_bytes: u64, head: &[u8]) -> World {
    let options = bb_nvme::SimDiskOptions::new("data", capacity_bytes);
    let data = bb_nvme::SimDisk::new(&world.rt, &options);
    data.poke(0, head);
    World {
        rt: world.rt.clone(),
        data,
        log: world.log.clone(),
        home: world.home.clone(),
        tick: world.tick.clone(),
        has_checkpoints: world.has_checkpoints.clone(),
    }
}

#[test]
fn invariant_5_device_of_another_cluster_or_log_is_rejected() {
    formatted(1, 4, |world| async move {
        let found = open(&world).await.unwrap();
        let check = |cluster, nonce| found.check("data", &Expected { cluster, nonce });
        assert_eq!(check(CLUSTER, NONCE), Ok(()));
        assert!(matches!(check(Uuid([1; 16]), NONCE), Err(OpenError::OtherCluster { .. })));
        assert!(matches!(check(CLUSTER, Nonce(1)), Err(OpenError::OtherLog { .. })));
    });
}

#[test]
fn interrupted_format_leaves_the_device_unformatted() {
    for seed in 0..20 {
        formatted(seed, 4, |world| async move {
            let process = world.rt.new_domain();
            let dev: DeviceRef = world.data.attach();
            process.spawn(async move {
                let pool = BufPool::new(4 << 20, false).unwrap();
                let _ = format_device(&dev, &pool, identity(), true, |_| ()).await;
            });
            let uptime_us = 300 + world.rt.random_below(1500);
            world.rt.sleep(std::time::Duration::from_micros(uptime_us)).await;
            world.rt.kill(process.domain());
            world.data.power_loss();
            assert!(
                matches!(open(&world).await, Err(OpenError::NotFormatted { .. })),
                "seed {seed}"
            );
        });
    }
}
