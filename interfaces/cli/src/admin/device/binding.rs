//! `setup` and `release`: check every controller, then move them between drivers.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use bb_proto::bb_conf::PciAddress;
use serde::Serialize;

use super::contents::{self, Contents};
use super::host::Host;
use super::inventory::{self, Controller};
use super::usage::Usage;
use super::{Problems, huge_pages};
use crate::output::local_error;

const VFIO: &str = "vfio-pci";
const NVME: &str = "nvme";
/// Drivers that do no DMA of their own, which VFIO therefore allows in a group that it uses.
const GROUP_SAFE_DRIVERS: [&str; 3] = [VFIO, "pcieport", "pci-stub"];

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The kernel's own limit for an admin command is 60 s.
const PROBE_INTERVALS_MAX: u32 = 600;
/// The namespace scan follows the `live` state and reports no end. It counts as complete when the
/// list has been stable for this many intervals, or empty for the second number of them.
const SCAN_INTERVALS: (u32, u32) = (5, 50);

/// What a command did to one controller.
#[derive(Debug, Serialize)]
pub struct Change {
    #[serde(serialize_with = "inventory::as_text")]
    pub address: PciAddress,
    pub driver: &'static str,
    /// False if the controller already had this driver.
    pub changed: bool,
}

/// Reserves huge pages and binds the controllers to vfio-pci.
pub fn setup(
    host: &Host<'_>,
    addresses: &BTreeSet<PciAddress>,
    huge_bytes: u64,
    force: bool,
) -> Result<Vec<Change>, Problems> {
    let mut plan = Plan::new(host, addresses, VFIO)?;
    for controller in &plan.controllers {
        plan.problems.extend(group_problem(host, controller, addresses));
        if !force && plan.moves(controller) && !plan.busy.contains(&controller.address) {
            plan.problems.extend(content_problems(host, controller));
        }
    }
    plan.approve()?;
    huge_pages::reserve(host, huge_bytes).map_err(|problem| vec![problem])?;
    plan.apply()
}

/// Binds the controllers to the kernel's driver and waits for their block devices.
pub fn release(
    host: &Host<'_>,
    addresses: &BTreeSet<PciAddress>,
    free_huge_pages: bool,
) -> Result<Vec<Change>, Problems> {
    let mut plan = Plan::new(host, addresses, NVME)?;
    plan.approve()?;
    let changes = plan.apply()?;
    let moved: Vec<_> = changes.iter().filter(|c| c.changed).map(|c| c.address).collect();
    wait_for_namespaces(host, &moved)?;
    if free_huge_pages {
        huge_pages::free_unused(host).map_err(|problem| vec![problem])?;
    }
    Ok(changes)
}

/// Controllers that are about to be bound to one driver, and the reasons against it.
struct Plan<'a> {
    host: &'a Host<'a>,
    driver: &'static str,
    controllers: Vec<Controller>,
    busy: BTreeSet<PciAddress>,
    problems: Problems,
    /// Exclusive opens that keep the namespaces from being mounted between check and unbind.
    claims: Vec<File>,
}

impl<'a> Plan<'a> {
    fn new(
        host: &'a Host<'a>,
        addresses: &BTreeSet<PciAddress>,
        driver: &'static str,
    ) -> Result<Self, Problems> {
        if !host.kernel.is_root() {
            return Err(vec!["changing drivers and huge pages requires root".to_owned()]);
        }
        let mut plan = Self {
            host,
            driver,
            controllers: Vec::new(),
            busy: BTreeSet::new(),
            problems: Vec::new(),
            claims: Vec::new(),
        };
        let usage = Usage::scan(host);
        for &address in addresses {
            match inventory::controller(host, address) {
                Ok(controller) => {
                    if plan.moves(&controller) {
                        plan.check_unused(&usage, &controller);
                    }
                    plan.controllers.push(controller);
                }
                Err(problem) => plan.problems.push(problem),
            }
        }
        Ok(plan)
    }

    fn moves(&self, controller: &Controller) -> bool {
        controller.driver.as_deref() != Some(self.driver)
    }

    fn check_unused(&mut self, usage: &Usage<'_>, controller: &Controller) {
        let mut users = usage.of_controller(controller);
        users.extend(controller.namespaces.iter().flat_map(|ns| usage.of_namespace(ns)));
        if users.is_empty() {
            users.extend(self.claim(controller).err());
        }
        for user in users {
            self.busy.insert(controller.address);
            self.problems.push(format!("{} is in use: {user}", controller.address));
        }
    }

    /// Asks the kernel, which also knows the users in other mount and PID namespaces.
    fn claim(&mut self, controller: &Controller) -> Result<(), String> {
        let host = self.host;
        let claim = |file: &str| {
            host.kernel.claim(&host.path(file)).map_err(|error| match error.raw_os_error() {
                Some(libc::EBUSY) => format!("{file} is held exclusively, possibly in a container"),
                _ => format!("{file} cannot be opened exclusively: {}", local_error(&error)),
            })
        };
        if let (Some(VFIO), Some(group)) = (controller.driver.as_deref(), controller.iommu_group) {
            // Closed at once: unbinding can wait for the group's last user.
            claim(&format!("/dev/vfio/{group}"))?;
        }
        for namespace in &controller.namespaces {
            self.claims.push(claim(&namespace.path)?);
        }
        Ok(())
    }

    /// Fails with all problems found; otherwise makes sure that the driver is loaded.
    fn approve(&mut self) -> Result<(), Problems> {
        if self.problems.is_empty() && self.controllers.iter().any(|c| self.moves(c)) {
            self.problems.extend(load_driver(self.host, self.driver).err());
        }
        if self.problems.is_empty() {
            return Ok(());
        }
        self.problems.push("no device was changed".to_owned());
        Err(std::mem::take(&mut self.problems))
    }

    fn apply(self) -> Result<Vec<Change>, Problems> {
        let mut changes = Vec::<Change>::new();
        for controller in &self.controllers {
            let (address, driver, changed) =
                (controller.address, self.driver, self.moves(controller));
            if changed && let Err(problem) = bind(self.host, address, driver) {
                let mut problems = vec![format!("cannot bind {address} to {driver}: {problem}")];
                if let Some(previous) = &controller.driver {
                    problems.push(match bind(self.host, address, previous) {
                        Ok(()) => format!("{address} is bound to {previous} again"),
                        Err(problem) => format!("cannot bind {address} to {previous}: {problem}"),
                    });
                }
                let done = changes.iter().filter(|change| change.changed);
                problems
                    .extend(done.map(|done| format!("{} is now bound to {driver}", done.address)));
                return Err(problems);
            }
            changes.push(Change { address, driver, changed });
        }
        Ok(changes)
    }
}

/// VFIO takes an IOMMU group as a whole.
fn group_problem(
    host: &Host<'_>,
    controller: &Controller,
    selected: &BTreeSet<PciAddress>,
) -> Option<String> {
    let address = controller.address;
    let Some(group) = controller.iommu_group else {
        return Some(format!(
            "{address} has no IOMMU group; enable the IOMMU (VT-d or AMD-Vi) in the firmware and, \
             on Intel, boot with intel_iommu=on"
        ));
    };
    let members = host.names(&format!("/sys/kernel/iommu_groups/{group}/devices"));
    members.iter().filter_map(|name| name.parse().ok()).find_map(|other| {
        let driver = inventory::driver(host, other)?;
        (!selected.contains(&other) && !GROUP_SAFE_DRIVERS.contains(&driver.as_str())).then(|| {
            format!(
                "{address} shares IOMMU group {group} with {other}, which is bound to {driver}; \
                 VFIO needs all devices of a group"
            )
        })
    })
}

fn content_problems(host: &Host<'_>, controller: &Controller) -> Problems {
    let address = controller.address;
    let refusal = |reason| format!("{address}: {reason}; use --force to bind it anyway");
    if controller.state.as_deref() != Some("live") {
        return vec![refusal(
            "its contents cannot be checked without a live nvme driver".to_owned(),
        )];
    }
    let reasons = controller.namespaces.iter().filter_map(|namespace| {
        let path = &namespace.path;
        match contents::probe(&host.path(path)) {
            Ok(Contents::Foreign(description)) => Some(format!("{path} contains {description}")),
            Ok(_) => None,
            Err(problem) => Some(format!("{path} cannot be checked ({problem})")),
        }
    });
    reasons.map(refusal).collect()
}

fn load_driver(host: &Host<'_>, driver: &str) -> Result<(), String> {
    if host.exists(&format!("/sys/bus/pci/drivers/{driver}")) {
        return Ok(());
    }
    let failed = |problem| format!("cannot load the {driver} kernel module: {problem}");
    host.kernel.load_module(driver).map_err(failed)
}

fn bind(host: &Host<'_>, address: PciAddress, driver: &str) -> Result<(), String> {
    let (directory, name) = (inventory::directory(address), address.to_string());
    // The override also keeps a rescan from giving the controller back to the kernel's driver.
    host.write(&format!("{directory}/driver_override"), if driver == NVME { "" } else { driver })?;
    if inventory::driver(host, address).is_some() {
        host.write(&format!("{directory}/driver/unbind"), &name)?;
    }
    host.write(&format!("/sys/bus/pci/drivers/{driver}/bind"), &name)
}

/// The nvme driver probes in the background. Callers expect the block devices on return.
fn wait_for_namespaces(host: &Host<'_>, addresses: &[PciAddress]) -> Result<(), Problems> {
    let count = |address: &PciAddress| {
        let controller = inventory::controller(host, *address).ok()?;
        let present = controller.namespaces.iter().filter(|ns| host.exists(&ns.path)).count();
        (controller.state.as_deref() == Some("live")).then_some(present)
    };
    let (mut counts, mut stable) = (Vec::new(), 0);
    for _ in 0..PROBE_INTERVALS_MAX {
        let now: Vec<_> = addresses.iter().map(count).collect();
        stable = if now == counts && !now.contains(&None) { stable + 1 } else { 0 };
        counts = now;
        let needed = if counts.contains(&Some(0)) { SCAN_INTERVALS.1 } else { SCAN_INTERVALS.0 };
        if addresses.is_empty() || stable >= needed {
            return Ok(());
        }
        host.kernel.sleep(PROBE_INTERVAL);
    }
    let dead = addresses.iter().zip(counts).filter(|(_, count)| count.is_none());
    let problems: Problems = dead
        .map(|(address, _)| format!("the nvme driver did not start {address}; see the kernel log"))
        .collect();
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}
