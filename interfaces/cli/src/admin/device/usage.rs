//! Finds the users of a controller or namespace: mounts, swap, stacked devices and processes.

use std::collections::{BTreeMap, BTreeSet};

use super::host::Host;
use super::inventory::{Controller, Namespace};

/// udev opens every new block device for a moment, which is no reason to refuse it.
const UDEV: [&str; 2] = ["systemd-udevd", "(udev-worker)"];

/// A snapshot of what uses devices on a machine. Without root it covers only the caller's
/// processes.
pub struct Usage<'a> {
    host: &'a Host<'a>,
    mounts: String,
    swaps: String,
    /// For each device file, descriptions of the processes and loop devices that have it open.
    openers: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Usage<'a> {
    pub fn scan(host: &'a Host<'a>) -> Self {
        let mut openers = BTreeMap::<_, BTreeSet<_>>::new();
        for pid in host.names("/proc").iter().filter(|name| name.parse::<u32>().is_ok()) {
            let program = host.read(&format!("/proc/{pid}/comm")).unwrap_or_default();
            if UDEV.contains(&program.as_str()) {
                continue;
            }
            // Names, not device numbers: stat on another process's file can hang on a dead mount.
            let descriptors = host.names(&format!("/proc/{pid}/fd"));
            let files =
                descriptors.iter().filter_map(|fd| host.link(&format!("/proc/{pid}/fd/{fd}")));
            for file in files.filter(|file| file.starts_with("/dev/")) {
                openers.entry(file).or_default().insert(format!("open in {program} (pid {pid})"));
            }
        }
        for name in host.names("/sys/class/block") {
            if let Some(file) = host.read(&format!("/sys/class/block/{name}/loop/backing_file")) {
                openers.entry(file).or_default().insert(format!("held by {name}"));
            }
        }
        Self {
            host,
            mounts: host.read("/proc/self/mountinfo").unwrap_or_default(),
            swaps: host.read("/proc/swaps").unwrap_or_default(),
            openers,
        }
    }

    /// One sentence for each user of the controller itself, such as a user-space driver.
    pub fn of_controller(&self, controller: &Controller) -> Vec<String> {
        controller.device_files.iter().flat_map(|file| self.of_file(file)).collect()
    }

    /// One sentence for each user of the namespace or one of its partitions.
    pub fn of_namespace(&self, namespace: &Namespace) -> Vec<String> {
        let generic = namespace.path.replace("/dev/nvme", "/dev/ng");
        let blocks = namespace.block_names.iter().flat_map(|name| self.of_block_device(name));
        blocks.chain(self.of_file(&generic)).collect()
    }

    fn of_file(&self, file: &str) -> Vec<String> {
        let openers = self.openers.get(file).into_iter().flatten();
        openers.map(|opener| format!("{file} is {opener}")).collect()
    }

    fn of_block_device(&self, name: &str) -> Vec<String> {
        let file = format!("/dev/{name}");
        let block = format!("/sys/class/block/{name}");
        let number = self.host.read(&format!("{block}/dev"));
        let mut users = Vec::new();
        for mount in bb_runtime::mount_table::parse(self.mounts.as_bytes()) {
            // Btrfs reports an anonymous device number, so compare the source as well.
            if number.as_ref() == Some(&mount.device) || mount.source == file {
                users
                    .push(format!("{file} is mounted on {}", bb_staging::text::shown(&mount.path)));
            }
        }
        if self.swaps.lines().any(|line| line.split_whitespace().next() == Some(&file)) {
            users.push(format!("{file} is active swap space"));
        }
        for holder in self.host.names(&format!("{block}/holders")) {
            let mapped = self.host.read(&format!("/sys/class/block/{holder}/dm/name"));
            users.push(format!("{file} is held by {}", mapped.unwrap_or(holder)));
        }
        users.extend(self.of_file(&file));
        users
    }
}
