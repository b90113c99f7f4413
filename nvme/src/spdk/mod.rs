//! The SPDK provider: SPDK's NVMe driver for PCIe and NVMe-oF, without its bdev layer or event
//! framework. The reactor polls it through the [`Driver`] interface.
//!
//! | file | contents |
//! |---|---|
//! | `api`, `ffi` | the C declarations, and their Rust form |
//! | `build/header_check` | the build script's comparison of `api` with SPDK's headers |
//! | `environment` | SPDK's and DPDK's process-wide initialization |
//! | `log` | their log messages, forwarded to `tracing` |
//! | `memory` | registration of buffer pools |
//! | `connect` | transport IDs, options and the initial connection |
//! | `controller` | an attached controller: Identify data, queue pair, reset and detach |
//! | `driver` | commands and completions |

mod connect;
mod controller;
mod driver;
mod environment;
mod ffi;
mod log;
mod memory;

use std::time::Duration;

use bb_runtime::{BufPool, Rt};

use crate::address::{ControllerAddress, PciAddress};
use crate::opener::AttachError;
use crate::sysfs;
use crate::userspace::Driver;
use driver::SpdkDriver;
use memory::Registration;

/// A process that was killed keeps its group open until the kernel has reset the device.
const BUSY_WAIT: Duration = Duration::from_secs(3);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Attaches the controller at `address`, for I/O with buffers from `pool`.
pub(crate) async fn attach(
    rt: &Rt,
    pool: &BufPool,
    address: &ControllerAddress,
) -> Result<Box<dyn Driver>, AttachError> {
    if let Some(pci) = address.pci() {
        wait_for_group(rt, pci).await?;
    }
    memory::require_huge_pages(pool)?;
    let environment = environment::get()?;
    let registration = Registration::new(pool)?;
    if address.pci().is_some() {
        environment.check_pci()?;
        registration.check_translations()?;
    }
    let controller = connect::connect(rt, address).await?;
    let mut driver = SpdkDriver::new(rt, address, controller, registration);
    driver.start().await?;
    if address.pci().is_some() {
        driver = driver.check_dma(pool).await?;
    }
    Ok(Box::new(driver))
}

/// DPDK reports a busy IOMMU group like any other failure, so the group is checked here.
async fn wait_for_group(rt: &Rt, address: PciAddress) -> Result<(), AttachError> {
    let group = sysfs::vfio_group(&sysfs::directory(address))?;
    let path = format!("/dev/vfio/{group}");
    let deadline = rt.now() + BUSY_WAIT;
    // This process has the group open if it has attached another function in it.
    while !environment::has_open(&path) {
        match std::fs::OpenOptions::new().read(true).write(true).open(&path) {
            Ok(_) => break,
            Err(error) if error.raw_os_error() != Some(libc::EBUSY) => {
                return Err(AttachError::Other(format!("cannot open {path}: {error}")));
            }
            Err(_) if rt.now() >= deadline => return Err(AttachError::InUse { group }),
            Err(_) => rt.sleep(BUSY_RETRY_INTERVAL).await,
        }
    }
    Ok(())
}
