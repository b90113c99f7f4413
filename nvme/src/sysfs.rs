//! Checks that a PCI function is ready for a user-space NVMe driver.

use std::path::{Path, PathBuf};

use crate::address::PciAddress;
use crate::opener::AttachError;

/// Mass storage, non-volatile memory, NVM Express.
const NVME_CLASS: &str = "0x010802";

/// The function's sysfs directory.
pub(crate) fn directory(address: PciAddress) -> PathBuf {
    Path::new("/sys/bus/pci/devices").join(address.to_string())
}

/// Checks that `address` is an NVMe controller that is bound to vfio-pci, without attaching it.
///
/// # Errors
/// The first precondition that is not met.
pub fn check_controller(address: PciAddress) -> Result<(), AttachError> {
    vfio_group(&directory(address)).map(drop)
}

/// Returns the IOMMU group of the NVMe controller in `directory`, if it is bound to vfio-pci.
pub(crate) fn vfio_group(directory: &Path) -> Result<u32, AttachError> {
    let link =
        |name| Some(directory.join(name).read_link().ok()?.file_name()?.to_str()?.to_owned());
    let class = std::fs::read_to_string(directory.join("class"));
    let class = class.map_err(|_| AttachError::NotFound)?.trim().to_owned();
    if class != NVME_CLASS {
        return Err(AttachError::NotNvme { class });
    }
    let group = link("iommu_group").and_then(|name| name.parse().ok());
    let group = group.ok_or(AttachError::NoIommu)?;
    match link("driver") {
        Some(driver) if driver == "vfio-pci" => Ok(group),
        driver => Err(AttachError::NotBound { driver }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn each_missing_precondition_has_its_own_error() {
        let temporary = tempfile::tempdir().expect("a directory");
        let path = temporary.path();
        let error = || vfio_group(path).expect_err("not ready").to_string();
        assert!(error().starts_with("no such PCI device"));
        std::fs::write(path.join("class"), "0x020000\n").expect("writes");
        assert!(error().starts_with("not an NVMe controller (PCI class 0x020000)"));
        std::fs::write(path.join("class"), "0x010802\n").expect("writes");
        assert!(error().starts_with("no IOMMU"));
        symlink("../../kernel/iommu_groups/17", path.join("iommu_group")).expect("links");
        assert_eq!(
            error(),
            "not bound to vfio-pci (current driver: none); run `bbadm device setup`"
        );
        symlink("../../bus/pci/drivers/vfio-pci", path.join("driver")).expect("links");
        assert_eq!(vfio_group(path).expect("ready"), 17);
    }
}
