//! A machine for tests: a temporary sysfs, procfs and /dev, and a kernel that acts on writes.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;

use super::arguments::DeviceCommand;
use super::host::{Host, Kernel};
use crate::admin::arguments::{AdminCommand, Bbadm};

/// A controller with namespace `/dev/nvme0n1`, alone in IOMMU group 10.
pub const FIRST: &str = "0000:5e:00.0";
/// A controller with the native-multipath namespace `/dev/nvme7n1`, alone in IOMMU group 11.
pub const SECOND: &str = "0000:5f:00.0";

pub struct Machine {
    root: tempfile::TempDir,
    pub is_root: Cell<bool>,
    pub has_modules: Cell<bool>,
    huge_page_kib: Cell<u64>,
    pub huge_pages_max: Cell<u64>,
    pub huge_pages_used: Cell<u64>,
    /// A device file that the kernel reports as busy.
    pub claimed: Cell<Option<&'static str>>,
    /// A controller that vfio-pci fails to probe.
    pub unbindable: Cell<Option<&'static str>>,
    /// Every attribute written so far.
    pub writes: RefCell<Vec<String>>,
}

impl Machine {
    pub fn new() -> Self {
        let machine = Self {
            root: tempfile::tempdir().unwrap(),
            is_root: true.into(),
            has_modules: true.into(),
            huge_page_kib: 2048.into(),
            huge_pages_max: 4096.into(),
            huge_pages_used: 0.into(),
            claimed: None.into(),
            unbindable: None.into(),
            writes: RefCell::default(),
        };
        machine.set_huge_pages(0);
        machine.put("/sys/bus/pci/drivers/nvme/bind", "");
        for (address, group, name) in [(FIRST, 10, "nvme0n1"), (SECOND, 11, "nvme7n1")] {
            machine.add_pci_device(address, "0x010802", group, "nvme");
            machine.put(&format!("/dev/vfio/{group}"), "");
            machine.put(&format!("/dev/{name}"), vec![0; 2 << 20]);
            let block = format!("/sys/class/block/{name}");
            machine.put(&format!("{block}/dev"), format!("259:{group}\n"));
            machine.put(&format!("{block}/nsid"), "1\n");
            machine.put(&format!("{block}/size"), "4096\n");
            machine.put(&format!("{block}/queue/logical_block_size"), "512\n");
        }
        machine
    }

    pub fn add_pci_device(&self, address: &str, class: &str, group: u32, driver: &str) {
        let pci = format!("/sys/bus/pci/devices/{address}");
        for (name, value) in
            [("class", class), ("vendor", "0x8086"), ("device", "0x0a54"), ("numa_node", "1")]
        {
            self.put(&format!("{pci}/{name}"), format!("{value}\n"));
        }
        self.link(&format!("{pci}/iommu_group"), &format!("../../iommu_groups/{group}"));
        self.put(&format!("/sys/kernel/iommu_groups/{group}/devices/{address}"), "");
        self.attach(address, driver);
    }

    /// Adds partition 1 to `/dev/nvme0n1`, with device number 259:20.
    pub fn add_partition(&self) {
        self.put("/sys/class/block/nvme0n1/nvme0n1p1/partition", "1\n");
        self.put("/sys/class/block/nvme0n1p1/dev", "259:20\n");
    }

    pub fn add_process(&self, pid: u32, program: &str, open_file: &str) {
        self.put(&format!("/proc/{pid}/comm"), format!("{program}\n"));
        self.link(&format!("/proc/{pid}/fd/3"), open_file);
    }

    pub fn path(&self, path: &str) -> PathBuf {
        self.host().path(path)
    }

    pub fn put(&self, path: &str, contents: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), contents).unwrap();
    }

    pub fn host(&self) -> Host<'_> {
        Host::new(self.root.path().to_owned(), self)
    }

    pub fn driver(&self, address: &str) -> Option<String> {
        super::inventory::driver(&self.host(), address.parse().unwrap())
    }

    pub fn huge_pages(&self) -> u64 {
        super::huge_pages::read(&self.host()).unwrap().total
    }

    /// Runs `bbadm device` with the arguments in `line`. Returns its output or its error messages.
    pub fn run(&self, line: &str) -> Result<String, String> {
        let words = ["bbadm", "device"].into_iter().chain(line.split(' '));
        let parsed = Bbadm::try_parse_from(words).map_err(|error| error.to_string())?;
        let AdminCommand::Device { command: DeviceCommand::Local(command) } = &parsed.command
        else {
            panic!("another command")
        };
        super::execute(&self.host(), command, parsed.connection.json).map_err(|all| all.join("\n"))
    }

    fn link(&self, path: &str, target: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(target, self.path(path)).unwrap();
    }

    fn attach(&self, address: &str, driver: &str) {
        let pci = format!("/sys/bus/pci/devices/{address}");
        self.link(&format!("{pci}/driver"), &format!("../../drivers/{driver}"));
        if driver == "nvme" {
            let (nvme, entry) =
                if address == FIRST { ("nvme0", "nvme0n1") } else { ("nvme1", "nvme7c1n1") };
            for (name, value) in
                [("model", "Fast SSD  \n"), ("serial", nvme), ("state", "live\n"), (entry, "")]
            {
                self.put(&format!("{pci}/nvme/{nvme}/{name}"), value);
            }
        }
    }

    pub fn set_huge_page_kib(&self, kib: u64) {
        self.huge_page_kib.set(kib);
        self.set_huge_pages(0);
    }

    fn set_huge_pages(&self, total: u64) {
        let free = total - self.huge_pages_used.get();
        let text = format!(
            "MemTotal: 16777216 kB\nHugePages_Total: {total}\nHugePages_Free: {free}\n\
             HugePages_Rsvd: 0\nHugepagesize: {} kB\n",
            self.huge_page_kib.get()
        );
        let required = "MemFree Buffers Cached SwapCached Active Inactive SwapTotal SwapFree Dirty \
                        Writeback Mapped Slab Committed_AS VmallocTotal VmallocUsed VmallocChunk ";
        self.put("/proc/meminfo", text + &required.replace(' ', ": 0 kB\n"));
    }

    /// Makes a process use `count` of the reserved huge pages.
    pub fn use_huge_pages(&self, count: u64) {
        self.huge_pages_used.set(count);
        self.set_huge_pages(self.huge_pages());
    }
}

impl Kernel for Machine {
    fn is_root(&self) -> bool {
        self.is_root.get()
    }

    fn write(&self, path: &Path, value: &str) -> io::Result<()> {
        let name = |path: &Path| path.file_name().unwrap().to_str().unwrap().to_owned();
        self.writes.borrow_mut().push(name(path));
        let pci = format!("/sys/bus/pci/devices/{value}");
        match name(path).as_str() {
            "nr_hugepages" => {
                self.set_huge_pages(value.parse::<u64>().unwrap().min(self.huge_pages_max.get()));
            }
            "unbind" => {
                fs::remove_file(self.path(&format!("{pci}/driver")))?;
                let _ = fs::remove_dir_all(self.path(&format!("{pci}/nvme")));
            }
            "bind" => {
                let driver = name(path.parent().unwrap());
                let wanted = self.host().read(&format!("{pci}/driver_override"));
                let wanted = wanted.filter(|name| !name.is_empty()).unwrap_or("nvme".to_owned());
                let broken = driver == "vfio-pci" && self.unbindable.get() == Some(value);
                if !path.exists() || wanted != driver || broken {
                    return Err(io::Error::from_raw_os_error(libc::ENODEV));
                }
                self.attach(value, &driver);
            }
            _ => fs::write(path, value)?,
        }
        Ok(())
    }

    fn claim(&self, path: &Path) -> io::Result<File> {
        if self.claimed.get().is_some_and(|claimed| self.path(claimed) == path) {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        File::open(path)
    }

    fn load_module(&self, name: &str) -> Result<(), String> {
        if !self.has_modules.get() {
            return Err("Module not found".to_owned());
        }
        self.put(&format!("/sys/bus/pci/drivers/{name}/bind"), "");
        Ok(())
    }

    fn sleep(&self, _: Duration) {}
}
