//! The emulated machine, as QEMU arguments. File names are relative to the run's directory.

use std::fs::File;
use std::path::Path;

use super::at;

/// The unit of a write log.
pub const RECORD_SECTOR_BYTES: usize = 4096;
/// The image of the virtio disk.
pub const DISK: &str = "disk";

/// One NVMe namespace.
#[derive(Clone, Copy)]
pub struct Namespace {
    /// Capacity.
    pub bytes: u64,
    /// Logical block size.
    pub block_bytes: u32,
}

/// The parts of the machine that differ between uses.
pub struct Machine {
    /// The namespaces of each NVMe controller.
    pub controllers: Vec<Vec<Namespace>>,
    /// Size of the virtio disk, which can hold a real file system.
    pub disk_bytes: u64,
    /// Record the commands of each namespace in its [`write_log`].
    pub record_writes: bool,
}

impl Default for Machine {
    fn default() -> Self {
        let namespaces = [4096, 512].map(|block_bytes| Namespace { bytes: 1 << 30, block_bytes });
        Self {
            controllers: vec![namespaces.to_vec(); 6],
            disk_bytes: 8 << 30,
            record_writes: false,
        }
    }
}

impl Machine {
    /// PCI addresses of the controllers. The firmware numbers the root ports' buses from 1.
    pub fn pci_addresses(&self) -> Vec<String> {
        (1..=self.controllers.len()).map(|bus| format!("0000:{bus:02x}:00.0")).collect()
    }

    /// Creates the sparse disk images in `directory`, and returns QEMU's arguments.
    pub fn prepare(&self, directory: &Path) -> Result<Vec<String>, String> {
        let mut options: Vec<String> = BASE.iter().map(|&option| option.to_owned()).collect();
        options.push(image(directory, DISK, self.disk_bytes)?);
        options.push(format!("-device virtio-blk-pci,drive={DISK}"));
        for (bus, namespaces) in (1..).zip(&self.controllers) {
            // A root port makes its controller hot-pluggable and gives it its own IOMMU group.
            options.push(format!(
                "-device pcie-root-port,id=port{bus},chassis={bus},addr={:#x} \
                 -device nvme,id=nvme{bus},serial=guest{bus},bus=port{bus}",
                0x10 + bus
            ));
            for (nsid, namespace) in (1..).zip(namespaces) {
                let id = format!("nvme{bus}-ns{nsid}");
                let mut drive = format!("{id}-image");
                options.push(image(directory, &drive, namespace.bytes)?);
                if self.record_writes {
                    let log = write_log(bus, nsid);
                    options.push(image(directory, &log, 0)?);
                    options.push(format!(
                        "-blockdev blklogwrites,node-name={id}-recorded,file={drive},log={log},\
                         log-sector-size={RECORD_SECTOR_BYTES},discard=unmap"
                    ));
                    drive = format!("{id}-recorded");
                }
                options.push(format!(
                    "-device nvme-ns,id={id},bus=nvme{bus},nsid={nsid},drive={drive},shared=off,\
                     write-cache=on,logical_block_size={0},physical_block_size={0}",
                    namespace.block_bytes
                ));
            }
        }
        let arguments = options.iter().flat_map(|option| option.split(' '));
        Ok(arguments.chain(["-append", KERNEL_ARGUMENTS]).map(str::to_owned).collect())
    }
}

/// The file in which QEMU's `blklogwrites` driver records a namespace.
pub fn write_log(bus: usize, nsid: u32) -> String {
    format!("nvme{bus}-ns{nsid}-writes")
}

const BASE: &[&str] = &[
    "-nodefaults -no-user-config -display none -nic none -no-reboot -initrd initramfs",
    // Never KVM: nested virtualization on CI machines can hang without any output.
    "-machine q35,kernel-irqchip=split,sata=off,smbus=off,i8042=off -accel tcg,thread=multi",
    // Five-level paging and AVX only make emulation slower.
    "-cpu max,la57=off,avx=off,avx2=off -smp 2 -m 4096",
    // SPDK uses I/O addresses above the default width of 39 bits.
    "-device intel-iommu,intremap=on,caching-mode=on,aw-bits=48",
    "-serial file:console",
    "-fsdev local,id=host,path=/,security_model=none,readonly=on,multidevs=remap",
    "-device virtio-9p-pci,fsdev=host,mount_tag=host",
    "-fsdev local,id=share,path=share,security_model=none",
    "-device virtio-9p-pci,fsdev=share,mount_tag=share",
    "-device virtio-serial-pci,max_ports=3",
    "-chardev file,id=output,path=/dev/stdout -device virtserialport,chardev=output,name=output",
    // QEMU connects a port of the guest to its own monitor.
    "-chardev socket,id=qmp,path=qmp,server=on,wait=off -mon qmp,mode=control",
    "-chardev socket,id=monitor,path=qmp -device virtserialport,chardev=monitor,name=monitor",
];

/// `no_timer_check` keeps a busy host from failing the kernel's timer test. The others after
/// `iommu=pt` save time.
const KERNEL_ARGUMENTS: &str = "console=ttyS0 loglevel=5 panic=-1 no_timer_check dummy.numdummies=0 \
    intel_iommu=on iommu=pt mitigations=off cryptomgr.notests init_on_alloc=0 tsc=reliable \
    audit=0 apparmor=0 nowatchdog maxcpus=1 noreplace-smp";

/// Creates a sparse file and returns the option that makes it the block node `name`.
fn image(directory: &Path, name: &str, bytes: u64) -> Result<String, String> {
    let path = directory.join(name);
    File::create(&path).and_then(|file| file.set_len(bytes)).map_err(at(&path))?;
    // The images do not outlive the run, so a flush need not reach the host's disk.
    Ok(format!("-blockdev file,node-name={name},filename={name},discard=unmap,cache.no-flush=on"))
}
