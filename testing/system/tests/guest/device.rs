//! `bbadm device` on a real kernel, with an emulated controller.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

use serde_json::Value;

/// A scratch controller. Dropping it restores the kernel's driver and an empty namespace 2.
struct Scratch {
    address: String,
    mount_point: String,
}

impl Scratch {
    fn new() -> Self {
        let addresses = std::env::var("BB_GUEST_NVME").expect("BB_GUEST_NVME");
        let address = addresses.split(',').next().expect("a controller").to_owned();
        let scratch = Self { address, mount_point: format!("/tmp/bbadm-{}", std::process::id()) };
        // An earlier test may have left the controller on vfio-pci.
        scratch.succeeds("release");
        scratch
    }

    fn run(&self, command: &str) -> Output {
        let mut bbadm = Command::new(crate::support::bbadm());
        bbadm.args(["device", "--json"]).args(command.split(' ')).arg(&self.address);
        bbadm.output().expect("bbadm")
    }

    #[track_caller]
    fn succeeds(&self, command: &str) -> Value {
        let output = self.run(command);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    #[track_caller]
    fn refuses(&self, command: &str, message: &str) {
        let driver = self.sysfs_link("driver");
        let output = self.run(command);
        let problems = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && problems.contains(message), "{problems}");
        assert_eq!(self.sysfs_link("driver"), driver);
    }

    fn sysfs_link(&self, name: &str) -> String {
        let link = std::fs::read_link(format!("/sys/bus/pci/devices/{}/{name}", self.address));
        link.expect("a link").file_name().expect("a name").to_string_lossy().into_owned()
    }

    fn listed(&self) -> Value {
        let output =
            Command::new(crate::support::bbadm()).args(["device", "list", "--json"]).output();
        let all: Value = serde_json::from_slice(&output.expect("bbadm").stdout).expect("JSON");
        let mut controllers = all["controllers"].as_array().expect("a list").iter();
        controllers.find(|entry| entry["address"] == *self.address).expect("listed").clone()
    }

    /// The block device of namespace 2.
    fn block_device(&self) -> String {
        self.listed()["namespaces"][1]["path"].as_str().expect("namespace 2").to_owned()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        shell(&format!("umount {0}; rmdir {0}", self.mount_point));
        self.run("release --free-huge-pages");
        if let Some(device) = self.listed()["namespaces"][1]["path"].as_str() {
            shell(&format!("swapoff {device}; blkdiscard -f {device}"));
        }
    }
}

fn shell(script: &str) -> Output {
    Command::new("sh").args(["-c", script]).output().expect("sh")
}

#[track_caller]
fn must(script: &str) {
    let output = shell(script);
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn short_setup_and_release_move_only_an_unused_controller() {
    let scratch = Scratch::new();
    let listed = scratch.listed();
    assert_eq!(listed["model"], "QEMU NVMe Ctrl");
    assert_eq!([0, 1].map(|at| listed["namespaces"][at]["block_bytes"].clone()), [4096, 512]);

    let device = listed["namespaces"][1]["path"].as_str().unwrap();
    let open = File::open(device).unwrap();
    scratch.refuses("setup --force", &format!("{device} is open in"));
    drop(open);

    let done = scratch.succeeds("setup --huge-pages 16MiB");
    assert_eq!(scratch.sysfs_link("driver"), "vfio-pci");
    assert!(done["huge_pages"]["total"].as_u64().unwrap() >= 8, "{done}");

    let group = format!("/dev/vfio/{}", scratch.sysfs_link("iommu_group"));
    let open = File::open(&group).unwrap();
    scratch.refuses("release", &format!("{group} is open in"));
    drop(open);

    let done = scratch.succeeds("release --free-huge-pages");
    assert_eq!(done["huge_pages"]["free"], 0);
    assert_eq!(scratch.sysfs_link("driver"), "nvme");
    File::open(scratch.block_device()).expect("release waits for the block devices");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn setup_protects_file_systems_and_swap() {
    let scratch = Scratch::new();
    let (device, mount_point) = (scratch.block_device(), &scratch.mount_point);
    must(&format!("mkswap {device} 1024 && swapon {device}"));
    scratch.refuses("setup --force", &format!("{device} is active swap space"));
    must(&format!("swapoff {device} && modprobe ext4 && mkfs.ext4 -qF {device} 8M"));
    must(&format!("mkdir {mount_point} && mount {device} {mount_point}"));
    scratch.refuses("setup --force", &format!("{device} is mounted on {mount_point}"));

    // A lazy unmount hides the mount from this process, as another mount namespace would.
    let file = File::create(format!("{mount_point}/kept")).unwrap();
    must(&format!("umount -l {mount_point}"));
    scratch.refuses("setup --force", &format!("{device} is held exclusively"));
    drop(file);

    scratch.refuses("setup", &format!("{device} contains an ext4 file system; use --force"));
    for changed in [true, false] {
        let done = scratch.succeeds("setup --force --huge-pages 0");
        assert_eq!(done["controllers"][0]["changed"], changed);
    }
    scratch.succeeds("release");
    must(&format!("mount {} {mount_point} && test -f {mount_point}/kept", scratch.block_device()));
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn setup_requires_root() {
    let scratch = Scratch::new();
    // The build directory need not be accessible to other users.
    std::fs::create_dir(&scratch.mount_point).unwrap();
    let copy = format!("{}/bbadm", scratch.mount_point);
    let program = crate::support::bbadm();
    must(&format!("mount -t tmpfs none {} && cp {program} {copy}", scratch.mount_point));
    let output = Command::new(copy).args(["device", "setup", &scratch.address]).uid(65534).output();
    assert!(String::from_utf8_lossy(&output.unwrap().stderr).contains("requires root"));
    assert_eq!(scratch.sysfs_link("driver"), "nvme");
}
