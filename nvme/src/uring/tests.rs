use std::fs::OpenOptions;
use std::io as std_io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bb_runtime::uring::{IoDriver, UringOptions, executor};
use bb_runtime::{BufPool, Executor};

use super::*;
use crate::conformance::{self, CAPACITY_BYTES_MIN, POOL_BYTES_MIN, Subject};
use crate::device::OpStats;

/// A temporary directory that is removed when it is dropped.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn file(&self, bytes: u64) -> PathBuf {
        let path = self.0.path().join("device");
        create_file(&path, bytes, false, |_| ()).expect("enough space");
        path
    }
}

struct World {
    executor: Executor,
    rt: Rt,
    uring: Uring,
    threads: ThreadPool,
    pool: BufPool,
}

impl World {
    fn new() -> Self {
        Self::on(IoDriver::IoUring)
    }

    fn on(driver: IoDriver) -> Self {
        let options = UringOptions { driver, ..UringOptions::for_reactor() };
        let (executor, uring) = executor(&options).expect("a driver");
        let pool = BufPool::new(POOL_BYTES_MIN, false).expect("memory");
        let threads = ThreadPool::new("test", 1, 100);
        Self { rt: executor.rt(), executor, uring, threads, pool }
    }

    fn open(&self, path: &Path) -> Result<UringDevice, OpenError> {
        self.executor.block_on(UringDevice::open(&self.rt, &self.uring, &self.threads, path))
    }

    fn conforms(&self, path: &Path) {
        let device = Rc::new(self.open(path).expect("opens"));
        let (rt, pool) = (self.rt.clone(), self.pool.clone());
        self.executor.block_on(conformance::run_all(&Subject { rt, pool, device }));
    }

    /// A device over a descriptor that `open` would reject.
    fn device_over(&self, fd: impl Into<std::os::fd::OwnedFd>) -> UringDevice {
        let core = Rc::new(Core {
            rt: self.rt.clone(),
            uring: self.uring.clone(),
            fd: self.uring.adopt(fd.into()),
            threads: self.threads.clone(),
            medium: super::open::Medium::Persistent,
            path: PathBuf::from("broken"),
            info: DeviceInfo {
                provider: Provider::IoUring,
                name: "broken".to_owned(),
                capacity_bytes: 1 << 20,
                volatile_cache: true,
            },
            is_block_device: false,
            writes_through: false,
            cache_losses: Cell::new(0),
            presence: presence::Presence::Unknown,
            stats: RefCell::default(),
            health: Cell::default(),
            failed: RefCell::default(),
        });
        UringDevice { flusher: Rc::new(Flusher::new(core.clone())), core }
    }

    fn block(&self) -> Buf {
        self.pool.try_alloc_zeroed(4096).expect("enough space").freeze()
    }
}

#[test]
fn file_conforms() {
    let scratch = Scratch::new();
    World::new().conforms(&scratch.file(CAPACITY_BYTES_MIN + 1000));
}

#[test]
fn file_and_block_device_conform_on_epoll() {
    let scratch = Scratch::new();
    let path = scratch.file(CAPACITY_BYTES_MIN);
    World::on(IoDriver::Epoll).conforms(&path);
    let Some(device) = Loop::over(&path) else { return };
    World::on(IoDriver::Epoll).conforms(Path::new(&device.0));
}

#[test]
fn unmap_keeps_a_files_blocks_allocated() {
    let scratch = Scratch::new();
    let path = scratch.file(1 << 20);
    let world = World::new();
    let device = world.open(&path).expect("opens");
    let blocks = || {
        let metadata = std::fs::metadata(&path).expect("exists");
        std::os::unix::fs::MetadataExt::blocks(&metadata)
    };
    let before = blocks();
    assert!(before * 512 >= 1 << 20, "allocated");
    world.executor.block_on(device.unmap(0, 1 << 20)).expect("does nothing");
    assert_eq!(blocks(), before, "unmap must not free the file's blocks");
}

#[test]
fn file_conforms_with_registered_buffers() {
    let scratch = Scratch::new();
    let world = World::new();
    world.uring.register_pool(&world.pool);
    world.conforms(&scratch.file(CAPACITY_BYTES_MIN));
}

/// A loop device. It needs root.
struct Loop(String);

impl Loop {
    fn over(path: &Path) -> Option<Self> {
        let made = Command::new("losetup").args(["--find", "--show"]).arg(path).output();
        match made {
            Ok(output) if output.status.success() => {
                Some(Self(String::from_utf8_lossy(&output.stdout).trim().to_owned()))
            }
            other => {
                bb_testkit::not_run(&format!("cannot set up a loop device: {other:?}"));
                None
            }
        }
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn block_device_conforms_and_is_opened_exclusively() {
    let scratch = Scratch::new();
    let Some(device) = Loop::over(&scratch.file(CAPACITY_BYTES_MIN)) else { return };
    let world = World::new();
    world.conforms(Path::new(&device.0));
    let path = Path::new(&device.0);
    let held = world.open(path).expect("opens again");
    assert!(held.core.is_block_device);
    assert_eq!(held.info().capacity_bytes, CAPACITY_BYTES_MIN);
    let name = path.file_name().expect("a device").to_string_lossy();
    let mode = std::fs::read_to_string(format!("/sys/block/{name}/queue/write_cache"));
    assert_eq!(held.info().volatile_cache, mode.expect("sysfs").trim() != "write through");
    assert!(matches!(world.open(path), Err(OpenError::InUse { .. })));
}

#[test]
fn block_device_survives_a_passing_write_error() {
    let scratch = Scratch::new();
    let file = scratch.file(CAPACITY_BYTES_MIN);
    let Some(looped) = Loop::over(&file) else { return };
    let world = World::new();
    let device = world.open(Path::new(&looped.0)).expect("opens");
    let chattr = |flag| {
        Command::new("chattr").arg(flag).arg(&file).status().is_ok_and(|status| status.success())
    };
    // On ext4, the loop device then fails its writes with EIO.
    if rustix::fs::statfs(&file).expect("statfs").f_type != libc::EXT4_SUPER_MAGIC || !chattr("+i")
    {
        return bb_testkit::not_run("needs an immutable file on ext4");
    }
    let (written, is_mutable) = world.executor.block_on(async {
        let mut block = world.pool.alloc(4096).await;
        block.fill(7);
        let repair = async {
            while device.cache_losses() == 0 && device.stats().write == OpStats::default() {
                world.rt.sleep(Duration::from_millis(10)).await;
            }
            chattr("-i")
        };
        futures_util::future::join(device.write(0, block.freeze(), Durability::Durable), repair)
            .await
    });
    assert!(is_mutable);
    assert_eq!(written, Ok(()));
    assert!(device.cache_losses() > 0);
    assert_eq!(std::fs::read(&file).expect("reads")[..4096], [7; 4096]);
}

#[test]
fn second_open_fails_until_the_first_is_dropped() {
    let scratch = Scratch::new();
    let path = scratch.file(1 << 20);
    let world = World::new();
    let first = world.open(&path).expect("opens");
    assert!(matches!(world.open(&path), Err(OpenError::InUse { .. })));
    drop(first);
    world.open(&path).expect("dropping the device releases the lock");
}

#[test]
fn unusable_paths_are_rejected_with_a_reason() {
    let scratch = Scratch::new();
    let world = World::new();
    assert!(matches!(world.open(scratch.0.path()), Err(OpenError::Kind { .. })));
    assert!(matches!(world.open(Path::new("/dev/null")), Err(OpenError::Kind { .. })));
    let missing = world.open(&scratch.0.path().join("missing")).map(drop).expect_err("missing");
    assert!(
        matches!(missing, OpenError::Io { source, .. } if source.kind() == std_io::ErrorKind::NotFound)
    );
    let path = scratch.0.path().join("small");
    std::fs::write(&path, [0; 4095]).expect("enough space");
    assert!(matches!(world.open(&path), Err(OpenError::TooSmall { bytes: 4095, .. })));
}

#[test]
fn truncated_file_fails_the_device_with_a_reason() {
    for by_read in [true, false] {
        let scratch = Scratch::new();
        let path = scratch.file(1 << 20);
        let world = World::new();
        let device = world.open(&path).expect("opens");
        let file = OpenOptions::new().write(true).open(&path).expect("opens");
        file.set_len(10_000).expect("truncates");
        world.executor.block_on(async {
            let error = if by_read {
                let buf = world.pool.try_alloc(16_384).expect("enough space");
                device.read(0, buf).await.map(drop).expect_err("the file is truncated")
            } else {
                device.flush().await.expect_err("the file is truncated")
            };
            let message = error.to_string();
            assert!(
                message.contains("truncated") && message.contains("10000 of 1048576"),
                "{message}"
            );
            let later = device.write(0, world.block(), Durability::Cached).await;
            assert_eq!(later, Err(error));
        });
    }
}

#[test]
fn failed_flush_fails_the_device_permanently() {
    let world = World::new();
    let (reader, _writer) = std_io::pipe().expect("pipe");
    // fdatasync on a pipe fails with EINVAL.
    let device = world.device_over(reader);
    world.executor.block_on(async {
        let (one, two) = (device.flush(), device.flush());
        let error = one.await.expect_err("fails");
        assert!(matches!(&error, DeviceError::Failed(why) if why.starts_with("flush: ")));
        assert_eq!(two.await, Err(error.clone()), "they shared it");
        assert_eq!(device.flush().await, Err(error.clone()));
        assert_eq!(device.write(0, world.block(), Durability::Cached).await, Err(error.clone()));
        let buf = world.pool.try_alloc(4096).expect("enough space");
        assert_eq!(device.read(0, buf).await.map(drop), Err(error.clone()));
        assert_eq!(device.unmap(0, 4096).await, Err(error));
    });
    assert_eq!(device.stats().flush.errors, 1, "the flush is not retried");
}

#[test]
fn only_durable_write_errors_fail_the_device() {
    let scratch = Scratch::new();
    let world = World::new();
    let read_only = std::fs::File::open(scratch.file(1 << 20)).expect("opens");
    let device = world.device_over(read_only);
    world.executor.block_on(async {
        let cached = device.write(8192, world.block(), Durability::Cached).await;
        assert_eq!(cached, Err(DeviceError::Io { errno: libc::EBADF, offset: 8192 }));
        let buf = world.pool.try_alloc(4096).expect("enough space");
        device.read(0, buf).await.expect("reads still work");
        let durable = device.write(0, world.block(), Durability::Durable).await;
        assert!(matches!(durable, Err(DeviceError::Failed(_))));
        let buf = world.pool.try_alloc(4096).expect("enough space");
        assert!(matches!(device.read(0, buf).await, Err(DeviceError::Failed(_))));
    });
    assert_eq!(device.stats().write, OpStats { errors: 2, ..device.stats().write });
}

#[test]
fn abandoned_durable_write_error_still_fails_the_device() {
    let scratch = Scratch::new();
    let world = World::new();
    let read_only = std::fs::File::open(scratch.file(1 << 20)).expect("opens");
    let device = world.device_over(read_only);
    world.executor.block_on(async {
        drop(device.write(0, world.block(), Durability::Durable));
        let noticed = async {
            while device.core.alive().is_ok() {
                world.rt.yield_now().await;
            }
        };
        world.rt.timeout(Duration::from_secs(30), noticed).await.expect("in time");
    });
    assert_eq!(device.stats().write.errors, 1);
}

#[test]
fn invariant_13_flushes_coalesce_but_never_join_a_started_flush() {
    let scratch = Scratch::new();
    let world = World::new();
    let device = world.open(&scratch.file(1 << 20)).expect("opens");
    world.executor.block_on(async {
        let all: Vec<_> = (0..100).map(|_| device.flush()).collect();
        for flush in all {
            flush.await.expect("flushes");
        }
        assert_eq!(device.stats().flush.count, 1);

        let first = device.flush();
        while device.flusher.begun() < 2 {
            world.rt.yield_now().await;
        }
        // The first flush has started, so it does not cover later calls.
        let (second, third) = (device.flush(), device.flush());
        first.await.expect("flushes");
        second.await.expect("flushes");
        third.await.expect("flushes");
        assert_eq!(device.stats().flush.count, 3);
    });
}

#[test]
fn shared_flush_completes_after_its_first_caller_drops_it() {
    let scratch = Scratch::new();
    let world = World::new();
    let device = world.open(&scratch.file(1 << 20)).expect("opens");
    world.executor.block_on(async {
        drop(device.flush());
        let other = device.flush();
        let result = world.rt.timeout(Duration::from_secs(30), other).await;
        result.expect("in time").expect("flushes");
    });
}

#[test]
fn short_and_interrupted_transfers_resume() {
    let world = World::new();
    let file = std::fs::File::open("/dev/zero").expect("opens");
    let device = world.device_over(file);
    world.executor.block_on(async {
        let mut progress = device.core.progress(4096, 12_288);
        let interrupted = || Err(std_io::Error::from_raw_os_error(libc::EINTR));
        let at = |next| match next {
            Ok(io::Next::At(at)) => at,
            Ok(io::Next::Finished) => 12_288,
            Err(error) => panic!("{error}"),
        };
        assert_eq!(at(progress.advance(Ok(5000)).await), 4096);
        assert_eq!(at(progress.advance(interrupted()).await), 4096);
        let again = Err(std_io::Error::from_raw_os_error(libc::EAGAIN));
        assert_eq!(at(progress.advance(again).await), 4096);
        assert_eq!(at(progress.advance(Ok(8192)).await), 12_288);
    });
}

#[test]
fn create_file_allocates_fully_and_never_overwrites() {
    let scratch = Scratch::new();
    for zero in [true, false] {
        let path = scratch.0.path().join(format!("zero-{zero}"));
        let mut reported = Vec::new();
        create_file(&path, (3 << 20) + 4096, zero, |done| reported.push(done))
            .expect("enough space");
        assert_eq!(reported.last(), Some(&((3 << 20) + 4096)));
        assert_eq!(reported.len(), if zero { 4 } else { 1 });
        let metadata = std::fs::metadata(&path).expect("exists");
        assert_eq!(metadata.len(), (3 << 20) + 4096);
        assert!(std::os::unix::fs::MetadataExt::blocks(&metadata) * 512 >= 3 << 20, "allocated");
        assert!(std::fs::read(&path).expect("reads").iter().all(|byte| *byte == 0));
        std::fs::write(&path, b"precious").expect("enough space");
        let error = create_file(&path, 1 << 20, zero, |_| ()).expect_err("exists");
        assert_eq!(error.kind(), std_io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&path).expect("reads"), b"precious");
    }
    let path = scratch.0.path().join("huge");
    create_file(&path, 1 << 60, false, |_| ()).expect_err("larger than any disk");
    assert!(!path.exists(), "an incomplete file is removed");
}
