//! Converts the attributes of files and of the file system to the C library's structures.

use bb_proto::meta::{Attributes, Space};

/// The result of stat(2).
pub fn as_stat(attributes: &Attributes) -> libc::stat {
    // SAFETY: zeros are a valid `stat`.
    let mut stat: libc::stat = unsafe { std::mem::zeroed() };
    let time = |ns: i64| (ns.div_euclid(1_000_000_000), ns.rem_euclid(1_000_000_000));
    stat.st_dev = crate::device::number();
    stat.st_ino = attributes.inode;
    stat.st_mode = attributes.mode;
    stat.st_nlink = attributes.links.into();
    (stat.st_uid, stat.st_gid) = (attributes.uid, attributes.gid);
    stat.st_rdev = attributes.rdev;
    stat.st_size = i64::try_from(attributes.size).unwrap_or(i64::MAX);
    stat.st_blksize = 1 << 20;
    // Include data that is only in the buffer. With fewer blocks, tools would treat the file as
    // sparse. Most file systems allocate 4 KiB at a time, so a sync leaves the number as it is.
    let blocks = attributes.blocks.max(attributes.size.div_ceil(4096) * 8);
    stat.st_blocks = i64::try_from(blocks).unwrap_or(i64::MAX);
    (stat.st_atime, stat.st_atime_nsec) = time(attributes.atime_ns);
    (stat.st_mtime, stat.st_mtime_nsec) = time(attributes.mtime_ns);
    (stat.st_ctime, stat.st_ctime_nsec) = time(attributes.ctime_ns);
    stat
}

/// The result of statvfs(3).
pub fn as_statvfs(here: &Space) -> libc::statvfs {
    // SAFETY: zeros are a valid `statvfs`.
    let mut space: libc::statvfs = unsafe { std::mem::zeroed() };
    (space.f_bsize, space.f_frsize) = (here.block_bytes, here.block_bytes);
    (space.f_blocks, space.f_bfree, space.f_bavail) =
        (here.blocks, here.free.saturating_add(here.reserved), here.free);
    (space.f_files, space.f_ffree, space.f_favail) = (here.files, here.files_free, here.files_free);
    (space.f_fsid, space.f_namemax) = (0xbb, 255);
    space
}
