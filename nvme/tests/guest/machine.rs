//! The guest's scratch controllers, and a reactor to drive them from.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bb_nvme::userspace::{COMMAND_TIMEOUT_DEFAULT, Controller};
use bb_nvme::{ControllerAddress, DeviceAddress, DeviceRef, Opener, PciAddress};
use bb_runtime::uring::{self, Uring, UringOptions};
use bb_runtime::{Buf, BufPool, Rt, ThreadPool};

/// Selects the provider under test.
pub type Provider = fn(PciAddress) -> ControllerAddress;

const POOL_BYTES: usize = 16 << 20;
const HUGE_PAGES: &str = "/proc/sys/vm/nr_hugepages";

pub fn command(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output().expect(program);
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
}

#[expect(clippy::disallowed_methods, reason = "waits for the kernel")]
pub fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    for _ in 0..3000 {
        if let Some(found) = probe() {
            return found;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!("timed out waiting for {what}");
}

/// A scratch controller, bound to vfio-pci. Dropping it restores the kernel's driver.
pub struct Scratch {
    pub address: PciAddress,
    huge_pages_before: String,
}

impl Scratch {
    /// Takes the last controller that has not been removed.
    pub fn new() -> Self {
        let all = std::env::var("BB_GUEST_NVME").expect("BB_GUEST_NVME");
        let mut all = all.rsplit(',').map(|text| text.parse().expect("a PCI address"));
        let address = all.find(|address| sysfs(*address).exists()).expect("a controller");
        let huge_pages_before = fs::read_to_string(HUGE_PAGES).expect("huge pages");
        let scratch = Self { address, huge_pages_before };
        command("modprobe", &["-a", "vfio-pci", "vfio_iommu_type1"]);
        // SPDK needs them for the pool and for its own memory.
        fs::write(HUGE_PAGES, "128").expect("huge pages");
        scratch.bind("vfio-pci").expect("binds");
        scratch
    }

    pub fn bind(&self, driver: &str) -> std::io::Result<()> {
        let (directory, name) = (sysfs(self.address), self.address.to_string());
        if directory.join("driver").exists() {
            fs::write(directory.join("driver/unbind"), &name)?;
        }
        fs::write(directory.join("driver_override"), driver)?;
        fs::write("/sys/bus/pci/drivers_probe", &name)?;
        fs::write(directory.join("driver_override"), "\n")
    }

    /// The block device of a namespace, once the kernel's driver has found it.
    pub fn block_device(&self, namespace: u32) -> DeviceAddress {
        DeviceAddress::Path(wait_for("the block device", || {
            let controller = sysfs(self.address).join("nvme").read_dir().ok()?.next()?.ok()?;
            let entry = controller.path().read_dir().ok()?.flatten().find(|entry| {
                let id = fs::read_to_string(entry.path().join("nsid"));
                id.is_ok_and(|id| id.trim() == namespace.to_string())
            })?;
            Some(Path::new("/dev").join(entry.file_name())).filter(|path| path.exists())
        }))
    }

    /// QEMU's name for the controller.
    pub fn qemu_id(&self) -> String {
        format!("nvme{}", &self.address.to_string()[6..7])
    }

    /// Limits namespace 1 to `bytes_per_second`; 0 removes the limit.
    pub fn throttle(&self, bytes_per_second: u64) {
        let arguments = format!(
            r#"{{"id":"{}-ns1","bps":{bytes_per_second},"bps_rd":0,"bps_wr":0,
                "iops":0,"iops_rd":0,"iops_wr":0}}"#,
            self.qemu_id()
        );
        command("qmp", &["block_set_io_throttle", &arguments.replace(char::is_whitespace, "")]);
    }

    /// Starts a hot removal.
    pub fn unplug(&self) {
        command("qmp", &["device_del", &format!(r#"{{"id":"{}"}}"#, self.qemu_id())]);
    }

    pub fn is_present(&self) -> bool {
        sysfs(self.address).exists()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Fails if the test has removed the controller.
        if self.bind("nvme").is_ok() && !std::thread::panicking() {
            self.block_device(1);
            self.block_device(2);
        }
        let _ = fs::write(HUGE_PAGES, &self.huge_pages_before);
    }
}

fn sysfs(address: PciAddress) -> PathBuf {
    Path::new("/sys/bus/pci/devices").join(address.to_string())
}

/// A reactor with a buffer pool.
pub struct Reactor {
    pub rt: Rt,
    pub pool: BufPool,
    uring: Uring,
    threads: ThreadPool,
}

impl Reactor {
    pub fn run(test: impl AsyncFnOnce(&Self)) {
        let (executor, uring) = uring::executor(&UringOptions::for_reactor()).expect("io_uring");
        let pool = BufPool::for_devices(POOL_BYTES).expect("memory");
        let threads = ThreadPool::new("device", 1, 16);
        executor.block_on(test(&Self { rt: executor.rt(), pool, uring, threads }));
    }

    pub fn opener(&self) -> Opener {
        self.opener_with_timeout(COMMAND_TIMEOUT_DEFAULT)
    }

    pub fn opener_with_timeout(&self, timeout: Duration) -> Opener {
        Opener::new(&self.rt, &self.uring, &self.threads, &self.pool, timeout)
    }

    /// Data in which every word depends on `seed` and on its position.
    pub async fn pattern(&self, len: usize, seed: u64) -> Buf {
        let mut buf = self.pool.alloc(len).await;
        fastrand::Rng::with_seed(seed).fill(&mut buf);
        buf.freeze()
    }

    pub async fn assert_reads(&self, device: &DeviceRef, offset: u64, expected: &[u8]) {
        let read = device.read(offset, self.pool.alloc(expected.len()).await).await;
        assert!(read.expect("reads")[..] == *expected, "wrong data at {offset}");
    }

    pub async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = self.rt.now() + Duration::from_secs(60);
        while !condition() {
            assert!(self.rt.now() < deadline, "timed out waiting for {what}");
            self.rt.sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Attaches a controller, and opens namespaces 1 (4 KiB blocks) and 2 (512-byte blocks).
pub async fn open(opener: &mut Opener, address: ControllerAddress) -> (Controller, [DeviceRef; 2]) {
    let namespace = |id| DeviceAddress::Namespace { controller: address.clone(), id };
    let first = opener.open(&namespace(1)).await.expect("opens namespace 1");
    let second = opener.open(&namespace(2)).await.expect("opens namespace 2");
    (opener.controller(&address).await.expect("attached"), [first, second])
}
