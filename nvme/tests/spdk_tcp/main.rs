//! The SPDK provider against SPDK's own NVMe/TCP target. docs/admin/devices.md says how to run
//! them.

use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::time::Duration;

use bb_nvme::conformance::{self, Subject};
use bb_nvme::userspace::{COMMAND_TIMEOUT_DEFAULT, Controller};
use bb_nvme::{DeviceError, DeviceRef, Durability, Opener, Provider};
use bb_runtime::uring::{UringOptions, executor};
use bb_runtime::{Buf, BufPool, Rt, ThreadPool};
use bb_testkit::{NvmfTarget, Volume};
use futures_util::future::{join, join_all};
use rustix::process::Signal;

const BLOCK: usize = 64 << 10;

struct Host {
    rt: Rt,
    pool: BufPool,
    opener: Opener,
    target: NvmfTarget,
}

/// Runs `test` with a target that has not been started.
fn with_host(huge_pages: bool, command_timeout: Duration, test: impl AsyncFnOnce(&mut Host)) {
    let (executor, uring) = executor(&UringOptions::for_reactor()).expect("io_uring");
    let rt = executor.rt();
    let pool = BufPool::new(conformance::POOL_BYTES_MIN, huge_pages).expect("memory");
    let opener = Opener::new(&rt, &uring, &ThreadPool::new("test", 1, 10), &pool, command_timeout);
    let volume = |namespace: u32, block_bytes| Volume {
        name: namespace.to_string(),
        bytes: 32 << 20,
        block_bytes,
        subsystem: 0,
        namespace,
        generation: 0,
    };
    let target = NvmfTarget::new(
        env!("CARGO_TARGET_TMPDIR").as_ref(),
        vec![volume(1, 4096), volume(2, 512)],
    )
    .expect("a target");
    let mut host = Host { rt, pool, opener, target };
    executor.block_on(test(&mut host));
}

impl Host {
    fn address(&self) -> bb_nvme::ControllerAddress {
        bb_nvme::ControllerAddress::SpdkFabrics(self.target.url(0).parse().expect("an address"))
    }

    /// Starts the target, and opens both namespaces.
    async fn connect(&mut self) -> (Controller, [DeviceRef; 2]) {
        self.target.start().expect("starts");
        let controller = self.opener.controller(&self.address()).await.expect("attaches");
        let open = |id| Rc::new(controller.open_namespace(id).expect("opens")) as DeviceRef;
        let devices = [1, 2].map(open);
        (controller, devices)
    }

    async fn attach_error(&mut self) -> String {
        self.opener.controller(&self.address()).await.err().expect("fails").to_string()
    }
}

fn filled(pool: &BufPool, byte: u8) -> Buf {
    let mut buf = pool.try_alloc(BLOCK).expect("a free buffer");
    buf.fill(byte);
    buf.freeze()
}

async fn read(pool: &BufPool, device: &DeviceRef, offset: u64) -> Result<u8, DeviceError> {
    let buf = device.read(offset, pool.alloc(BLOCK).await).await?;
    assert!(buf.iter().all(|byte| *byte == buf[0]), "a mixed block at {offset}");
    Ok(buf[0])
}

/// Writes 32 blocks concurrently with FUA, and reads each back.
async fn verified_load(pool: &BufPool, device: &DeviceRef, round: u8) {
    join_all((0..32_u8).map(async |block| {
        let (offset, byte) = (u64::from(block) * BLOCK as u64, block.wrapping_add(round));
        device.write(offset, filled(pool, byte), Durability::Durable).await.expect("writes");
        assert_eq!(read(pool, device, offset).await, Ok(byte));
    }))
    .await;
}

fn affinity() -> String {
    let status = std::fs::read_to_string("/proc/thread-self/status").expect("procfs");
    let lines =
        status.lines().filter(|l| l.starts_with("Cpus_allowed:") || l.starts_with("SigBlk"));
    lines.collect()
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn both_block_sizes_conform_and_the_thread_is_unchanged() {
    with_host(true, COMMAND_TIMEOUT_DEFAULT, async |host| {
        let before = affinity();
        let (_, devices) = host.connect().await;
        assert_eq!(affinity(), before);
        for (id, device) in (1..).zip(devices) {
            assert_eq!(device.info().provider, Provider::Spdk);
            let (rt, pool) = (host.rt.clone(), host.pool.clone());
            conformance::run_all(&Subject { rt, pool, device: device.clone() }).await;
            assert!(device.health().is_some());

            device.write(1 << 20, filled(&host.pool, 7), Durability::Durable).await.unwrap();
            let mut stored = vec![0; BLOCK];
            let image = std::fs::File::open(host.target.path(&id.to_string())).unwrap();
            image.read_exact_at(&mut stored, 1 << 20).unwrap();
            assert_eq!(stored, [7; BLOCK]);
            device.unmap(1 << 20, BLOCK as u64).await.unwrap();
            assert_eq!(
                read(&host.pool, &device, 1 << 20).await,
                Ok(0),
                "the target punches a hole"
            );
        }
        let directory = format!("/var/run/dpdk/spdk_pid{}", std::process::id());
        assert!(!std::path::Path::new(&directory).exists());
    });
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn resets_under_load_lose_no_command() {
    with_host(true, COMMAND_TIMEOUT_DEFAULT, async |host| {
        let (controller, [device, _]) = host.connect().await;
        for round in 0..5 {
            let reset = async {
                host.rt.sleep(Duration::from_micros(200 * u64::from(round))).await;
                controller.reset().await.unwrap();
            };
            join(verified_load(&host.pool, &device, round), reset).await;
        }
        assert_eq!(controller.resets(), 5);
    });
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn a_stopped_target_times_out_and_recovers() {
    with_host(true, Duration::from_secs(2), async |host| {
        let (controller, [device, _]) = host.connect().await;
        host.target.signal(Signal::STOP).unwrap();
        let resume = async {
            // Long enough for a timeout and for one reconnect to fail.
            host.rt.sleep(Duration::from_secs(15)).await;
            host.target.signal(Signal::CONT).unwrap();
        };
        join(verified_load(&host.pool, &device, 1), resume).await;
        assert!(controller.resets() >= 1);
    });
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn a_restarted_target_fails_only_namespaces_that_were_replaced() {
    with_host(true, COMMAND_TIMEOUT_DEFAULT, async |host| {
        let (controller, [durable, cached]) = host.connect().await;
        let Host { pool, target, .. } = host;
        cached.write(0, filled(pool, 1), Durability::Cached).await.unwrap();
        let restart = async {
            target.kill();
            target.start().unwrap();
        };
        join(verified_load(pool, &durable, 1), restart).await;
        assert_eq!(cached.flush().await, Ok(()));
        assert_eq!(cached.cache_losses(), 1);

        drop(cached);
        let replaced: DeviceRef = Rc::new(controller.open_namespace(2).unwrap());
        assert_eq!(read(pool, &replaced, 0).await, Ok(1));
        target.kill();
        target.volumes[1].generation += 1;
        target.start().unwrap();
        let error = read(pool, &replaced, 0).await.unwrap_err().to_string();
        assert!(error.contains("another UUID"), "{error}");
        verified_load(pool, &durable, 2).await;
    });
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn a_lost_target_fails_the_device_and_returns_its_buffers() {
    // A stopped target leaves the driver in mid-reconnect when it is dropped.
    for signal in [Signal::KILL, Signal::STOP] {
        with_host(true, Duration::from_secs(2), async |host| {
            let (_, [device, _]) = host.connect().await;
            host.target.signal(signal).unwrap();
            let result = read(&host.pool, &device, 0).await;
            assert!(matches!(result, Err(DeviceError::Failed(_))), "{result:?}");
            assert_eq!(host.pool.stats().used_bytes, 0);
        });
    }
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn closing_does_not_wait_for_a_stopped_target() {
    with_host(true, COMMAND_TIMEOUT_DEFAULT, async |host| {
        let (controller, [device, _]) = host.connect().await;
        verified_load(&host.pool, &device, 0).await;
        host.target.signal(Signal::STOP).unwrap();
        controller.close();
        assert!(device.failure().is_some());
    });
}

#[test]
#[ignore = "needs nvmf_tgt and huge pages"]
fn attach_errors_name_their_cause() {
    with_host(false, COMMAND_TIMEOUT_DEFAULT, async |host| {
        let error = host.attach_error().await;
        assert!(error.contains("8 MiB of buffers in reserved huge pages"), "{error}");
    });
    with_host(true, COMMAND_TIMEOUT_DEFAULT, async |host| {
        let error = host.attach_error().await;
        assert!(error.contains("check that the target is running"), "{error}");
        let (_, [device, _]) = host.connect().await;
        verified_load(&host.pool, &device, 0).await;

        let alias = host.address().to_string().replace("127.0.0.1", "localhost");
        let alias = bb_nvme::ControllerAddress::SpdkFabrics(alias.parse().unwrap());
        let error = host.opener.controller(&alias).await.err().unwrap().to_string();
        assert!(error.contains("already attached"), "{error}");
    });
}
