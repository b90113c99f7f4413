//! Finds NVMe controllers and their namespaces in sysfs.

use bb_proto::bb_conf::PciAddress;
use serde::Serialize;

use super::host::Host;

/// The PCI class code of an NVMe I/O controller.
const NVME_CLASS: &str = "0x010802";
const PCI_DEVICES: &str = "/sys/bus/pci/devices";

/// An NVMe controller on the PCI bus.
#[derive(Debug, Serialize)]
pub struct Controller {
    #[serde(serialize_with = "as_text")]
    pub address: PciAddress,
    /// Vendor and device ID, such as `8086:0a54`.
    pub pci_id: String,
    /// Known only while the kernel's nvme driver is bound, like `serial` and `state`.
    pub model: Option<String>,
    pub serial: Option<String>,
    /// The kernel driver's state, such as `live` or `resetting`.
    pub state: Option<String>,
    pub driver: Option<String>,
    pub iommu_group: Option<u64>,
    pub numa_node: Option<u64>,
    #[serde(skip)]
    pub namespaces: Vec<Namespace>,
    /// The character devices through which a process can use the controller.
    #[serde(skip)]
    pub device_files: Vec<String>,
}

/// A namespace that the kernel's nvme driver has attached.
#[derive(Debug, Serialize)]
pub struct Namespace {
    pub id: u64,
    /// The block device, such as `/dev/nvme0n1`.
    pub path: String,
    pub size_bytes: u64,
    pub block_bytes: u64,
    /// The block device's name, followed by those of its partitions.
    #[serde(skip)]
    pub block_names: Vec<String>,
}

/// The sysfs directory of a PCI device.
pub fn directory(address: PciAddress) -> String {
    format!("{PCI_DEVICES}/{address}")
}

/// The driver that is bound to a PCI device.
pub fn driver(host: &Host<'_>, address: PciAddress) -> Option<String> {
    host.link_name(&format!("{}/driver", directory(address)))
}

/// All NVMe controllers, by address.
pub fn controllers(host: &Host<'_>) -> Vec<Controller> {
    let addresses = host.names(PCI_DEVICES).into_iter().filter_map(|name| name.parse().ok());
    addresses.filter_map(|address| controller(host, address).ok()).collect()
}

/// Whether the bus has a device at `address`.
pub fn is_present(host: &Host<'_>, address: PciAddress) -> bool {
    host.exists(&directory(address))
}

/// The controller at `address`, or why there is none.
pub fn controller(host: &Host<'_>, address: PciAddress) -> Result<Controller, String> {
    let pci = directory(address);
    match host.read(&format!("{pci}/class")) {
        Some(class) if class == NVME_CLASS => {}
        Some(class) => {
            return Err(format!("{address} is not an NVMe controller (its PCI class is {class})"));
        }
        None => return Err(format!("there is no PCI device {address}; see `bbadm device list`")),
    }
    let id = |name| host.read(&format!("{pci}/{name}")).unwrap_or_default().replace("0x", "");
    let instance = host.names(&format!("{pci}/nvme")).pop();
    let nvme = instance.as_ref().map(|instance| format!("{pci}/nvme/{instance}"));
    let attribute = |name| host.read(&format!("{}/{name}", nvme.as_ref()?));
    let iommu_group = host.link_name(&format!("{pci}/iommu_group")).and_then(|n| n.parse().ok());
    let driver = driver(host, address);

    let mut device_files: Vec<_> = instance.iter().map(|name| format!("/dev/{name}")).collect();
    if driver.as_deref() == Some("vfio-pci") {
        device_files.extend(iommu_group.map(|group| format!("/dev/vfio/{group}")));
    }
    for (subsystem, prefix) in [("vfio-dev", "/dev/vfio/devices"), ("uio", "/dev")] {
        let names = host.names(&format!("{pci}/{subsystem}"));
        device_files.extend(names.iter().map(|name| format!("{prefix}/{name}")));
    }
    Ok(Controller {
        address,
        pci_id: format!("{}:{}", id("vendor"), id("device")),
        model: attribute("model"),
        serial: attribute("serial"),
        state: attribute("state"),
        driver,
        iommu_group,
        // -1 on a machine with one node.
        numa_node: host.number(&format!("{pci}/numa_node")),
        namespaces: nvme.as_ref().map(|nvme| namespaces(host, nvme)).unwrap_or_default(),
        device_files,
    })
}

fn namespaces(host: &Host<'_>, nvme: &str) -> Vec<Namespace> {
    let namespace = |entry: &String| {
        let name = block_name(entry)?;
        let block = format!("/sys/class/block/{name}");
        let number = |attribute| host.number(&format!("{block}/{attribute}")).unwrap_or(0);
        let is_partition = |child: &String| host.exists(&format!("{block}/{child}/partition"));
        let partitions = host.names(&block).into_iter().filter(is_partition);
        Some(Namespace {
            id: number("nsid"),
            path: format!("/dev/{name}"),
            size_bytes: number("size").saturating_mul(512),
            block_bytes: number("queue/logical_block_size"),
            block_names: [name].into_iter().chain(partitions).collect(),
        })
    };
    let mut namespaces: Vec<_> = host.names(nvme).iter().filter_map(namespace).collect();
    namespaces.sort_by_key(|namespace| namespace.id);
    namespaces
}

/// The block device for an entry of a controller's directory. With native multipath the entry is a
/// hidden path such as `nvme2c0n1`, and users open the subsystem's `nvme2n1`.
fn block_name(entry: &str) -> Option<String> {
    let (instance, namespace) = entry.strip_prefix("nvme")?.split_once('n')?;
    let subsystem = instance.split('c').next()?;
    Some(format!("nvme{}n{}", subsystem.parse::<u32>().ok()?, namespace.parse::<u32>().ok()?))
}

/// Serializes an address in the form that sysfs uses.
pub fn as_text<S: serde::Serializer>(address: &PciAddress, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(address)
}
