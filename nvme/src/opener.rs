//! Opens a device by its address, with any provider.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt, ThreadPool};

use crate::address::{ControllerAddress, DeviceAddress};
use crate::device::DeviceRef;
use crate::uring::{OpenError, UringDevice};
use crate::userspace::{Controller, Driver};
use crate::vfio::Vfio;

/// True if this build includes the SPDK provider.
pub const HAS_SPDK: bool = cfg!(feature = "spdk");

/// Why a controller cannot be driven from user space.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The address needs SPDK, and this build does not have it.
    #[error(
        "this bbd was built without SPDK; use `./x dist --spdk`, or cargo with --features spdk"
    )]
    NoSpdk,
    /// There is no PCI function at the address.
    #[error("no such PCI device; `bbadm device list` shows the NVMe controllers")]
    NotFound,
    /// The PCI function is another kind of device.
    #[error("not an NVMe controller (PCI class {class}); see `bbadm device list`")]
    NotNvme {
        /// The class code, as sysfs shows it.
        class: String,
    },
    /// The PCI function is in no IOMMU group.
    #[error(
        "no IOMMU; enable VT-d, AMD-Vi or the SMMU in the firmware, and on Intel boot with \
         intel_iommu=on"
    )]
    NoIommu,
    /// The PCI function has another kernel driver, or none.
    #[error(
        "not bound to vfio-pci (current driver: {}); run `bbadm device setup`",
        driver.as_deref().unwrap_or("none")
    )]
    NotBound {
        /// The current kernel driver.
        driver: Option<String>,
    },
    /// Another device in the IOMMU group has a kernel driver.
    #[error("IOMMU group {group} has other devices that are not bound to vfio-pci")]
    SharedGroup {
        /// The group's number.
        group: u32,
    },
    /// Another process has the IOMMU group open.
    #[error("in use by another process (`fuser -v /dev/vfio/{group}` shows which)")]
    InUse {
        /// The group's number.
        group: u32,
    },
    /// The buffers cannot be pinned within `RLIMIT_MEMLOCK`.
    #[error(
        "cannot lock {} MiB for DMA with a memlock limit of {} KiB; raise it with `ulimit -l \
         unlimited` or LimitMEMLOCK=infinity",
        bytes >> 20, limit_bytes >> 10
    )]
    Memlock {
        /// The size of the mapping that failed, and of the earlier ones.
        bytes: usize,
        /// The limit.
        limit_bytes: u64,
    },
    /// An NVMe-oF target does not accept the connection.
    #[error("SPDK cannot attach it ({0}); check that the target is running and allows this host")]
    Unreachable(String),
    /// Any other failure of the system, the driver or the controller.
    #[error("{0}")]
    Other(String),
}

/// Opens the devices of one reactor. Namespaces of one controller share its driver.
///
/// Dropping the opener releases every controller that it attached, even if devices are still
/// referenced, so that the next process (or this one after `exec`) can attach them.
pub struct Opener {
    rt: Rt,
    uring: Uring,
    threads: ThreadPool,
    pool: BufPool,
    command_timeout: Duration,
    vfio: Vfio,
    controllers: Vec<(ControllerAddress, Controller)>,
}

impl Opener {
    /// `pool` is mapped for DMA, and must supply all buffers for user-space devices.
    /// `command_timeout` applies to those devices only. `threads` runs blocking calls.
    pub fn new(
        rt: &Rt,
        uring: &Uring,
        threads: &ThreadPool,
        pool: &BufPool,
        command_timeout: Duration,
    ) -> Self {
        Self {
            rt: rt.clone(),
            uring: uring.clone(),
            threads: threads.clone(),
            pool: pool.clone(),
            command_timeout,
            vfio: Vfio::new(pool),
            controllers: Vec::new(),
        }
    }

    /// Opens a device for exclusive use. May block the reactor while it attaches a controller.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(&mut self, address: &DeviceAddress) -> Result<DeviceRef, OpenError> {
        match address {
            DeviceAddress::Path(path) => {
                Ok(Rc::new(UringDevice::open(&self.rt, &self.uring, &self.threads, path).await?))
            }
            DeviceAddress::Namespace { controller, id } => {
                let device = self.controller(controller).await?.open_namespace(*id);
                let failed = |source| OpenError::Namespace { device: address.to_string(), source };
                Ok(Rc::new(device.map_err(failed)?))
            }
        }
    }

    /// Opens a device to read it. A file or block device is not locked, and refuses writes.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open_for_reading(
        &mut self,
        address: &DeviceAddress,
    ) -> Result<DeviceRef, OpenError> {
        let DeviceAddress::Path(path) = address else { return self.open(address).await };
        Ok(Rc::new(UringDevice::open_read_only(&self.rt, &self.uring, &self.threads, path).await?))
    }

    /// Opens a file or block device that another reactor of this process has open. That reactor's
    /// lock keeps other processes out, and the callers must write to different ranges.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open_shared(&self, path: PathBuf) -> Result<DeviceRef, OpenError> {
        Ok(Rc::new(UringDevice::open_shared(&self.rt, &self.uring, &self.threads, path).await?))
    }

    /// Returns the controller at `address`, attaching it on first use.
    ///
    /// # Errors
    /// [`OpenError::Controller`].
    pub async fn controller(
        &mut self,
        address: &ControllerAddress,
    ) -> Result<Controller, OpenError> {
        if let Some((_, controller)) = self.controllers.iter().find(|entry| entry.0 == *address) {
            return Ok(controller.clone());
        }
        let failed = |source| OpenError::Controller { controller: address.to_string(), source };
        let driver = self.attach(address).await.map_err(failed)?;
        let controller = Controller::new(&self.rt, &self.pool, driver, self.command_timeout);
        self.controllers.push((address.clone(), controller.clone()));
        Ok(controller)
    }

    /// Releases the controllers that have failed or have no open device. The next use of their
    /// address attaches the controller that is there then.
    pub fn release_unused(&mut self) {
        self.controllers.retain(|(_, controller)| controller.is_in_use());
    }

    async fn attach(
        &mut self,
        address: &ControllerAddress,
    ) -> Result<Box<dyn Driver>, AttachError> {
        match address {
            ControllerAddress::Vfio(pci) => Ok(Box::new(self.vfio.attach(&self.rt, *pci).await?)),
            #[cfg(feature = "spdk")]
            _ => crate::spdk::attach(&self.rt, &self.pool, address).await,
            #[cfg(not(feature = "spdk"))]
            _ => Err(AttachError::NoSpdk),
        }
    }
}

impl Drop for Opener {
    fn drop(&mut self) {
        self.controllers.iter().for_each(|(_, controller)| controller.close());
    }
}
