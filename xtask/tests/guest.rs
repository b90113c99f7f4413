//! Checks that `./x vm` gives each test the machine that docs/internals/guest.md describes,
//! whatever the previous test left behind. The tests run in the order of their names.
//!
//! The guest test of the Ansible collection is here too, because the collection has no crate.

use std::path::Path;
use std::process::Command;

const INITIAL_STATE: &str = r#"
    for address in $(echo "$BB_GUEST_NVME" | tr , ' '); do
        device=/sys/bus/pci/drivers/nvme/$address
        [ "$(ls "$device/iommu_group/devices")" = "$address" ]
        sizes=$(for disk in "$device"/nvme/*/nvme*n*; do
            cat "$disk/nsid" "$disk/queue/logical_block_size" | xargs
        done | sort | xargs)
        [ "$sizes" = "1 4096 2 512" ]
    done
    for disk in /dev/nvme*n1 "$BB_GUEST_DISK"; do cmp -n 65536 "$disk" /dev/zero; done
    [ "$(rdma link | grep -c 'state ACTIVE')" = 2 ]
    [ "$(cat /proc/sys/vm/nr_hugepages)" = 0 ]
    [ "$(ulimit -l)" = unlimited ]
    [ -z "$(findmnt "$BB_GUEST_DISK")" ]
"#;

/// Checks the initial state, then runs `script`.
fn after_initial_state(script: &str) {
    let status = Command::new("sh").arg("-exc").arg(format!("{INITIAL_STATE}{script}")).status();
    assert!(status.is_ok_and(|status| status.success()));
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn accept_measures_nvme_and_verbs() {
    let mut python = Command::new("/usr/bin/python3");
    python.current_dir("../ansible").args(["-m", "tests.hosts.accept_in_guest"]);
    let programs = Path::new(env!("CARGO_BIN_EXE_xtask")).with_file_name("");
    assert!(python.arg(programs).status().is_ok_and(|status| status.success()));
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn step_1_a_test_leaves_a_rail_down_a_controller_bound_and_a_disk_mounted() {
    after_initial_state(
        r#"
        for disk in /dev/nvme*n1; do echo data | dd of="$disk" conv=fsync; done
        bus=/sys/bus/pci address=${BB_GUEST_NVME%%,*}
        modprobe vfio-pci
        echo vfio-pci >"$bus/devices/$address/driver_override"
        echo "$address" >"$bus/drivers/nvme/unbind"
        echo "$address" >"$bus/drivers/vfio-pci/bind"
        ip link set ib1 down
        echo 8 >/proc/sys/vm/nr_hugepages
        mkfs.ext4 -q "$BB_GUEST_DISK" 16M
        mount "$BB_GUEST_DISK" /mnt
        cd /mnt
        setsid sleep 1000 &
        "#,
    );
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn step_2_the_machine_is_restored_and_qmp_removes_a_controller() {
    after_initial_state(
        r#"
        if qmp no-such-command; then exit 1; fi
        qmp device_del '{"id":"nvme6"}'
        timeout 60 sh -c 'while [ -e /sys/bus/pci/devices/0000:06:00.0 ]; do sleep 0.1; done'
        "#,
    );
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn step_3_the_removed_controller_is_back() {
    after_initial_state("");
}
