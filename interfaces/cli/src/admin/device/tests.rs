//! The commands on a fake machine. `testing/system/tests/guest/device.rs` runs them on a real kernel.

use std::os::unix::fs::FileExt;

use serde_json::{Value, json};

use super::fake::{FIRST, Machine, SECOND};
use super::host::system_program;

/// Asserts that the command fails with `message` and writes no attribute.
#[track_caller]
fn assert_refused(machine: &Machine, line: &str, message: &str) {
    machine.writes.take();
    let problems = machine.run(line).expect_err("refused");
    assert!(problems.contains(message), "{problems}");
    assert_eq!(machine.writes.take(), [""; 0]);
}

fn write_at(machine: &Machine, device: &str, offset: u64, bytes: &[u8]) {
    let file = std::fs::OpenOptions::new().write(true).open(machine.path(device)).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

fn make_ext4(machine: &Machine, device: &str) {
    let made = system_program("mkfs.ext4", |mkfs| mkfs.arg("-qF").arg(machine.path(device)));
    assert!(made.unwrap().status.success());
}

#[test]
fn list_shows_controllers_namespaces_and_users() {
    let machine = Machine::new();
    machine.add_pci_device("0000:18:00.0", "0x020000", 3, "mlx5_core");
    machine.run(&format!("setup {FIRST}")).unwrap();
    machine.add_process(41, "bbd", "/dev/vfio/10");
    make_ext4(&machine, "/dev/nvme7n1");
    machine.put("/proc/self/mountinfo", "30 1 259:11 / /my\\040data rw - ext4 /dev/root rw\n");
    assert_eq!(
        machine.run("list").unwrap(),
        "0000:5e:00.0  PCI ID 8086:0a54, driver vfio-pci, IOMMU group 10, NUMA node 1\n\
         \x20 in use: /dev/vfio/10 is open in bbd (pid 41)\n\
         0000:5f:00.0  Fast SSD, serial nvme1, driver nvme, IOMMU group 11, NUMA node 1\n\
         \x20 namespace 1  /dev/nvme7n1  2.00 MiB in 512-byte blocks, an ext4 file system\n\
         \x20   in use: /dev/nvme7n1 is mounted on /my data\n\
         huge pages: 384.00 MiB reserved, 384.00 MiB free, in pages of 2.00 MiB\n"
    );
    let listed: Value = serde_json::from_str(&machine.run("list --json").unwrap()).unwrap();
    assert_eq!(listed["huge_pages"], json!({"page_bytes": 2 << 20, "total": 192, "free": 192}));
    assert_eq!(
        listed["controllers"][1],
        json!({
            "address": SECOND, "pci_id": "8086:0a54", "model": "Fast SSD", "serial": "nvme1",
            "state": "live", "driver": "nvme", "iommu_group": 11, "numa_node": 1, "used_by": [],
            "namespaces": [{
                "id": 1, "path": "/dev/nvme7n1", "size_bytes": 2 << 20, "block_bytes": 512,
                "contents": "an ext4 file system",
                "used_by": ["/dev/nvme7n1 is mounted on /my data"],
            }],
        })
    );
}

#[test]
fn setup_and_release_are_idempotent() {
    let machine = Machine::new();
    for (command, driver) in [("setup", "vfio-pci"), ("release", "nvme")] {
        for changed in [true, false] {
            machine.writes.take();
            let output = machine.run(&format!("{command} --json {FIRST} 5E:00.0")).unwrap();
            let output: Value = serde_json::from_str(&output).unwrap();
            let expected = json!([{"address": FIRST, "driver": driver, "changed": changed}]);
            assert_eq!(output["controllers"], expected);
            assert_eq!(machine.writes.take().is_empty(), !changed);
            assert_eq!(machine.driver(FIRST).unwrap(), driver);
            assert_eq!(machine.driver(SECOND).unwrap(), "nvme");
            assert_eq!(machine.huge_pages(), 192);
        }
    }
}

#[test]
fn setup_refuses_a_device_in_use_even_with_force() {
    type Prepare = fn(&Machine);
    let cases: [(Prepare, &str); 11] = [
        (
            |m| m.put("/proc/self/mountinfo", "3 1 259:20 / /home rw - xfs /dev/root rw"),
            "/dev/nvme0n1p1 is mounted on /home",
        ),
        (
            |m| m.put("/proc/self/mountinfo", "3 1 0:44 / /b rw shared:1 - btrfs /dev/nvme7n1 rw"),
            "0000:5f:00.0 is in use: /dev/nvme7n1 is mounted on /b",
        ),
        (
            |m| m.put("/proc/swaps", "Filename Type\n/dev/nvme0n1p1\tpartition"),
            "/dev/nvme0n1p1 is active swap space",
        ),
        (|m| m.put("/sys/class/block/nvme7n1/holders/md0", ""), "/dev/nvme7n1 is held by md0"),
        (
            |m| {
                m.put("/sys/class/block/nvme0n1p1/holders/dm-0", "");
                m.put("/sys/class/block/dm-0/dm/name", "vg-root\n");
            },
            "/dev/nvme0n1p1 is held by vg-root",
        ),
        (
            |m| m.put("/sys/class/block/loop3/loop/backing_file", "/dev/nvme0n1\n"),
            "/dev/nvme0n1 is held by loop3",
        ),
        (|m| m.add_process(7, "bbd", "/dev/nvme7n1"), "/dev/nvme7n1 is open in bbd (pid 7)"),
        (|m| m.add_process(7, "fio", "/dev/ng0n1"), "/dev/ng0n1 is open in fio (pid 7)"),
        (|m| m.add_process(7, "nvme", "/dev/nvme1"), "/dev/nvme1 is open in nvme (pid 7)"),
        (|m| m.claimed.set(Some("/dev/nvme7n1")), "/dev/nvme7n1 is held exclusively"),
        (
            |m| std::fs::remove_file(m.path("/dev/nvme7n1")).unwrap(),
            "/dev/nvme7n1 cannot be opened exclusively",
        ),
    ];
    for (prepare, message) in cases {
        let machine = Machine::new();
        machine.add_partition();
        prepare(&machine);
        assert_refused(&machine, &format!("setup --force {FIRST} {SECOND}"), message);
    }
}

#[test]
fn setup_ignores_udev_and_devices_with_similar_names() {
    let machine = Machine::new();
    machine.add_process(7, "(udev-worker)", "/dev/nvme0n1");
    machine.add_process(8, "dd", "/dev/nvme0n10");
    machine.put("/proc/self/mountinfo", "3 1 259:100 / /home rw - xfs /dev/nvme0n11 rw");
    machine.run(&format!("setup {FIRST}")).unwrap();
}

#[test]
fn setup_needs_force_for_a_file_system() {
    let machine = Machine::new();
    make_ext4(&machine, "/dev/nvme7n1");
    let message = "/dev/nvme7n1 contains an ext4 file system; use --force";
    assert_refused(&machine, &format!("setup {FIRST} {SECOND}"), message);
    machine.run(&format!("setup --force {FIRST} {SECOND}")).unwrap();
    assert_eq!(machine.driver(SECOND).unwrap(), "vfio-pci");
}

#[test]
fn a_burstbay_device_needs_force_only_after_it_was_partitioned() {
    let machine = Machine::new();
    write_at(&machine, "/dev/nvme0n1", 0, b"BBDATA\r\n");
    write_at(&machine, "/dev/nvme7n1", 0, b"BBLOGSB\0");
    let listed = machine.run("list").unwrap();
    assert!(listed.contains("a Burstbay data device") && listed.contains("a Burstbay commit log"));
    machine.run(&format!("setup {FIRST} {SECOND}")).unwrap();
    machine.run(&format!("release {FIRST}")).unwrap();

    // One Linux partition from sector 1, and the boot signature.
    write_at(&machine, "/dev/nvme0n1", 446, &[0, 0, 0, 0, 0x83, 0, 0, 0, 1, 0, 0, 0, 0, 8, 0, 0]);
    write_at(&machine, "/dev/nvme0n1", 510, &[0x55, 0xaa]);
    assert_refused(&machine, &format!("setup {FIRST}"), "contains a dos partition table");
}

#[test]
fn setup_needs_force_for_contents_that_it_cannot_check() {
    let machine = Machine::new();
    machine.host().write("/unbind", FIRST).unwrap();
    assert_refused(&machine, &format!("setup {FIRST}"), "cannot be checked");
    machine.run(&format!("setup --force {FIRST}")).unwrap();
    assert_eq!(machine.driver(FIRST).unwrap(), "vfio-pci");
}

#[test]
fn release_refuses_an_open_vfio_group() {
    let machine = Machine::new();
    machine.run(&format!("setup {FIRST} {SECOND}")).unwrap();
    let release = format!("release --free-huge-pages {FIRST} {SECOND}");
    machine.claimed.set(Some("/dev/vfio/11"));
    assert_refused(&machine, &release, "/dev/vfio/11 is held exclusively");
    machine.add_process(9, "bbd", "/dev/vfio/11");
    assert_refused(&machine, &release, "/dev/vfio/11 is open in bbd (pid 9)");
    assert!(machine.run(&format!("setup {SECOND}")).unwrap().contains("already bound to vfio-pci"));
}

#[test]
fn missing_prerequisites_are_named() {
    let machine = Machine::new();
    let setup = format!("setup {FIRST}");
    machine.add_pci_device("0000:18:00.0", "0x020000", 11, "mlx5_core");
    assert_refused(&machine, "setup 18:00.0", "0000:18:00.0 is not an NVMe controller");
    assert_refused(&machine, "release 19:00.0", "there is no PCI device 0000:19:00.0");
    assert_refused(&machine, "setup /dev/nvme0n1", "is not a PCI address");
    assert_refused(&machine, "setup", "required");
    let shared = "shares IOMMU group 11 with 0000:18:00.0, which is bound to mlx5_core";
    assert_refused(&machine, &format!("setup {SECOND}"), shared);
    machine.has_modules.set(false);
    assert_refused(&machine, &setup, "cannot load the vfio-pci kernel module");
    std::fs::remove_file(machine.path(&format!("/sys/bus/pci/devices/{FIRST}/iommu_group")))
        .unwrap();
    assert_refused(&machine, &setup, "has no IOMMU group");
    machine.is_root.set(false);
    assert_refused(&machine, &setup, "requires root");
    assert!(machine.run("list").unwrap().contains(FIRST));
}

#[test]
fn a_failed_bind_restores_the_previous_driver() {
    let machine = Machine::new();
    machine.unbindable.set(Some(SECOND));
    let problems = machine.run(&format!("setup {FIRST} {SECOND}")).unwrap_err();
    assert!(problems.contains("cannot bind 0000:5f:00.0 to vfio-pci"), "{problems}");
    assert!(problems.contains("0000:5e:00.0 is now bound to vfio-pci"), "{problems}");
    assert_eq!(machine.driver(SECOND).unwrap(), "nvme");
}

#[test]
fn huge_pages_grow_on_setup_and_only_unused_ones_are_freed() {
    let machine = Machine::new();
    let setup = |size| format!("setup {FIRST} --huge-pages {size}");
    assert_refused(&machine, &setup("lots"), "is not a size");
    assert_refused(&machine, &setup("99999999999TiB"), "is not a size");
    assert_refused(&machine, &setup("1TiB"), "with 16.00 GiB of memory");
    assert!(machine.run(&setup("9GiB")).unwrap_err().contains("only 4096 of 4608 huge pages"));
    assert_eq!((machine.huge_pages(), machine.driver(FIRST).unwrap().as_str()), (0, "nvme"));
    for size in ["1GiB", "3MiB", "0"] {
        machine.run(&setup(size)).unwrap();
        assert_eq!(machine.huge_pages(), 512);
    }
    machine.use_huge_pages(100);
    machine.run(&format!("release {FIRST} --free-huge-pages")).unwrap();
    assert_eq!(machine.huge_pages(), 100);
}

#[test]
fn configuration_is_read_with_the_spellings_and_the_limit_of_bbd() {
    let machine = Machine::new();
    let text =
        format!("\u{feff}[node]\r\nbuffers = 0.5 GiB\r\nrestart = no\r\n[log]\r\npci = {FIRST}");
    machine.put("/a.conf", text);
    machine.put("/big.conf", "#".repeat((1 << 20) + 1));
    let setup = |file| format!("setup --config={}", machine.path(file).display());
    assert_refused(&machine, &setup("/big.conf"), "larger than 1 MiB");
    machine.run(&setup("/a.conf")).unwrap();
    assert_eq!(machine.driver(FIRST).unwrap(), "vfio-pci");
    assert_eq!(machine.huge_pages(), (512 + 128) / 2);
}

#[test]
fn configuration_files_select_controllers_and_size_the_pool() {
    let machine = Machine::new();
    machine.put("/a.conf", format!("[node]\nbuffers = \"1GiB\"\n[log]\npci = \"{FIRST}\"\n"));
    machine.put("/b.conf", format!("[node]\n[log]\npath = \"/l\"\n[[device]]\npci = \"{SECOND}\""));
    machine.put("/bad.conf", "[node]\n[log]\npci = \"nvme0\"\n");
    let option = |file| format!("--config={}", machine.path(file).display());
    assert_refused(
        &machine,
        &format!("setup {}", option("/bad.conf")),
        "bad.conf: \"nvme0\" is not",
    );
    assert_refused(&machine, &format!("setup {}", option("/no.conf")), "no.conf: No such file");
    machine.run(&format!("setup {} {}", option("/a.conf"), option("/b.conf"))).unwrap();
    assert_eq!([FIRST, SECOND].map(|address| machine.driver(address).unwrap()), ["vfio-pci"; 2]);
    assert_eq!(machine.huge_pages(), (1024 + 128 + 256 + 128) / 2);
}

#[test]
fn if_pci_changes_the_machine_only_for_a_configuration_with_controllers() {
    let machine = Machine::new();
    machine.put("/files.conf", "[node]\n[log]\npath = \"/l\"\n");
    machine.put("/pci.conf", format!("[node]\n[log]\npci = \"{FIRST}\"\n"));
    let setup = |file| format!("setup --if-pci --config={}", machine.path(file).display());
    assert_eq!(machine.run(&setup("/files.conf")).unwrap(), "");
    assert_eq!(machine.huge_pages(), 0);
    machine.run(&setup("/pci.conf")).unwrap();
    assert_eq!((machine.driver(FIRST).unwrap().as_str(), machine.huge_pages()), ("vfio-pci", 192));
}

#[test]
fn fabrics_get_separate_large_pages_for_the_buffers_and_the_driver() {
    let machine = Machine::new();
    machine.set_huge_page_kib(512 << 10);
    machine.has_modules.set(false);
    let setup = format!("setup --if-user-space --config={}", machine.path("/a.conf").display());
    for (log, pages) in [("path = '/l'", 0), ("nvmeof = 'tcp://a/nqn.b'", 2)] {
        machine.put("/a.conf", format!("[node]\n[log]\n{log}\n"));
        machine.run(&setup).unwrap();
        assert_eq!(machine.huge_pages(), pages);
    }
}

#[test]
fn missing_controller_blocks_the_others_unless_it_is_skipped() {
    let machine = Machine::new();
    assert!(machine.run(&format!("setup {FIRST} 0000:ee:00.0")).is_err());
    assert_eq!(machine.driver(FIRST).unwrap(), "nvme");
    machine.run(&format!("setup --skip-missing {FIRST} 0000:ee:00.0")).unwrap();
    assert_eq!(machine.driver(FIRST).unwrap(), "vfio-pci");
}
