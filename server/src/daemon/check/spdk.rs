//! Checks what SPDK needs from the machine and from NVMe-oF targets.

use bb_nvme::{ControllerAddress, DeviceAddress, HAS_SPDK, Provider};
use bb_runtime::Pages;
use procfs_core::{FromRead, Meminfo};

use super::Finding;
use crate::config::Config;
use crate::daemon::{DaemonError, kernel, map_pool, opener};

/// Enough for the commands of a connection.
const BUFFER_BYTES: usize = 2 << 20;

pub(super) fn check(config: &Config) -> Vec<Finding> {
    if !HAS_SPDK || config.stores().all(|store| store.address.provider() != Provider::Spdk) {
        return Vec::new();
    }
    let reserved = reserved_huge_bytes();
    if reserved < config.node.buffer_bytes {
        let text = format!(
            "SPDK needs the {} MiB of buffers in huge pages, but {} MiB are reserved; run `bbadm \
             device setup --config FILE`",
            config.node.buffer_bytes >> 20,
            reserved >> 20
        );
        let finding = Finding::unusable("device", text);
        // A service reserves the pages when it binds the PCIe controllers.
        let is_prepared_later = config.stores().any(|store| matches!(&store.address, DeviceAddress::Namespace { controller, .. } if controller.pci().is_some()));
        return vec![if is_prepared_later { finding.into_warning() } else { finding }];
    }
    open_remote_namespaces(config).unwrap_or_else(|error| vec![Finding::of("device", &error)])
}

/// The size of all huge page pools. A running server has taken its part of them.
fn reserved_huge_bytes() -> u64 {
    Meminfo::from_file("/proc/meminfo").ok().and_then(|memory| memory.hugetlb).unwrap_or(0)
}

/// A target accepts this connection beside that of a running server.
fn open_remote_namespaces(config: &Config) -> Result<Vec<Finding>, DaemonError> {
    let pool = map_pool(config, BUFFER_BYTES)?;
    if config.node.huge_pages && pool.stats().pages != Pages::ReservedHuge {
        let text = "no huge page is free, so the NVMe-oF targets were not checked; unless this server \
                    uses them all, raise their total with `bbadm device setup --huge-pages SIZE`";
        return Ok(vec![Finding::warning("device", text.to_owned())]);
    }
    let (executor, uring) = kernel::executor(config)?;
    let mut opener = opener(config, &executor.rt(), &uring, &pool);
    let mut findings = Vec::new();
    for address in config.stores().map(|store| &store.address) {
        if matches!(
            address,
            DeviceAddress::Namespace { controller: ControllerAddress::SpdkFabrics(_), .. }
        ) && let Err(error) = executor.block_on(opener.open(address))
        {
            findings.push(Finding::of("device", &error.into()));
        }
    }
    findings.dedup_by(|one, other| one.detail.message == other.detail.message);
    Ok(findings)
}
