//! `llfie`: a file's extent map, from the ioctl FIEMAP.

use std::fs::OpenOptions;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::clock::{now_ns, offset_ns};
use crate::format::{Chunk, Extent};
use crate::{Result, cannot, shown};

const FS_IOC_FIEMAP: libc::c_ulong = 0xc020_660b;
/// Allocates delayed writes first.
const FLAG_SYNC: u32 = 1;
/// Lustre maps a striped file only in the order of its targets.
const FLAG_DEVICE_ORDER: u32 = 0x4000_0000;
const EXTENT_LAST: u32 = 1;
const LUSTRE_MAGIC: libc::c_long = 0x0bd0_0bd0;
/// The extents of one call, and of one chunk.
const BATCH: usize = 1_024;

/// `struct fiemap_extent`. Lustre uses the first of its last reserved words.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct RawExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    device: u32,
    reserved: [u32; 2],
}

/// `struct fiemap`.
#[repr(C)]
struct Request {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [RawExtent; BATCH],
}

/// Passes a file's extents to `visit`, in chunks.
///
/// # Errors
/// A message that names the file, or that of `visit`.
pub fn read(path: &Path, mut visit: impl FnMut(Chunk) -> Result<()>) -> Result<()> {
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
        .map_err(cannot("open", path))?;
    let is_lustre = rustix::fs::fstatfs(&file).is_ok_and(|stat| stat.f_type == LUSTRE_MAGIC);
    let flags = FLAG_SYNC | if is_lustre { FLAG_DEVICE_ORDER } else { 0 };
    let name = std::path::absolute(path).map_err(cannot("open", path))?.into_os_string().into_vec();
    let (capacity, extents) = (u32::try_from(BATCH).unwrap_or(0), [RawExtent::default(); BATCH]);
    let mut request = Box::new(Request {
        start: 0,
        length: u64::MAX,
        flags,
        mapped: 0,
        capacity,
        reserved: 0,
        extents,
    });
    loop {
        // SAFETY: the request has room for `capacity` extents.
        if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut *request) } != 0 {
            let error = std::io::Error::last_os_error();
            return Err(match error.raw_os_error() {
                Some(libc::EOPNOTSUPP | libc::ENOTTY) => {
                    format!("cannot map '{}': its file system does not support FIEMAP", shown(path))
                }
                _ => cannot("map", path)(error),
            });
        }
        let found = &request.extents[..(request.mapped as usize).min(BATCH)];
        let convert = |raw: &RawExtent| {
            // Newer releases of Lustre have the stripe's number in the upper half.
            let device = if is_lustre { raw.device & 0xffff } else { 0 };
            Extent {
                logical: raw.logical,
                physical: raw.physical,
                bytes: raw.length,
                flags: raw.flags,
                device,
            }
        };
        let (host, names, extents) =
            (crate::collect::host_name(), vec![name.clone()], found.iter().map(convert).collect());
        let (clock_offset_ns, end_ns) = (offset_ns(), now_ns());
        visit(Chunk { host, clock_offset_ns, end_ns, names, extents, ..Chunk::default() })?;
        let Some(last) = found.last().copied().filter(|extent| extent.flags & EXTENT_LAST == 0)
        else {
            return Ok(());
        };
        if is_lustre {
            // Lustre continues at the device and the offset in the first extent.
            request.extents[0] = RawExtent { logical: last.logical + last.length, ..last };
        } else {
            request.start = last.logical + last.length;
        }
        request.flags = flags;
    }
}
