//! SMART data of an NVMe block device, through the kernel's admin passthrough.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::rc::Weak;

use bb_runtime::Rt;

use super::Core;
use crate::health::{HEALTH_INTERVAL, HEALTH_LOG_BYTES, Health};

/// `struct nvme_passthru_cmd` from `linux/nvme_ioctl.h`.
#[repr(C)]
#[derive(Default)]
struct Passthrough {
    opcode: u8,
    flags: u8,
    reserved: u16,
    nsid: u32,
    cdw2_3: [u32; 2],
    metadata: u64,
    addr: u64,
    metadata_len: u32,
    data_len: u32,
    cdw10_15: [u32; 6],
    timeout_ms: u32,
    result: u32,
}

/// `_IOWR('N', 0x41, struct nvme_passthru_cmd)`
const NVME_IOCTL_ADMIN_CMD: libc::Ioctl = 0xc048_4e41;
const _: () = assert!(size_of::<Passthrough>() == 0x48);

/// True if the block device with this number is an NVMe namespace or a partition of one.
pub(super) fn is_nvme(device: u64) -> bool {
    let link = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    let name = std::fs::read_link(link).ok().and_then(|path| Some(path.file_name()?.to_owned()));
    name.is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvme"))
}

fn read_log(fd: &OwnedFd) -> io::Result<Health> {
    let mut page = [0; HEALTH_LOG_BYTES];
    // Get Log Page 02h for the whole controller: 128 dwords, counted from zero.
    let mut command = Passthrough {
        opcode: 0x02,
        nsid: u32::MAX,
        addr: page.as_mut_ptr() as u64,
        data_len: 512,
        cdw10_15: [127 << 16 | 0x02, 0, 0, 0, 0, 0],
        ..Passthrough::default()
    };
    // SAFETY: the kernel accesses only `command` and `data_len` bytes of `page`.
    match unsafe { libc::ioctl(fd.as_raw_fd(), NVME_IOCTL_ADMIN_CMD, &raw mut command) } {
        0 => Ok(Health::from_log_page(&page)),
        ..0 => Err(io::Error::last_os_error()),
        status => Err(io::Error::other(format!("NVMe status {status:#x}"))),
    }
}

/// Refreshes the device's health until the device is dropped. Needs `CAP_SYS_ADMIN`.
pub(super) async fn refresh(device: Weak<Core>, rt: Rt) {
    while let Some(core) = device.upgrade() {
        let result = match core.fd.as_fd().try_clone_to_owned() {
            Ok(fd) => core.threads.run(move || read_log(&fd)).await.map_err(io::Error::other),
            Err(error) => Err(error),
        };
        match result.flatten() {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::info!(device = core.info.name, "no SMART data without CAP_SYS_ADMIN");
                return;
            }
            result => core.health.set(result.ok()),
        }
        drop(core);
        rt.sleep(HEALTH_INTERVAL).await;
    }
}
