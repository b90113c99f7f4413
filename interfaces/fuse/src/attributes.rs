//! Converts attributes between the client's format and the kernel's.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bb_client::SetTime;
use bb_proto::meta::Attributes;
use fuser::{FileAttr, FileType, INodeNo, TimeOrNow};

use crate::caller::Callers;
use crate::mount::REQUEST_BYTES_MAX;

/// The type in a mode, if it has one.
pub const fn file_type(mode: u32) -> Option<FileType> {
    Some(match mode & libc::S_IFMT {
        libc::S_IFREG => FileType::RegularFile,
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFSOCK => FileType::Socket,
        libc::S_IFCHR => FileType::CharDevice,
        libc::S_IFBLK => FileType::BlockDevice,
        _ => return None,
    })
}

/// The bits of a type in a mode.
pub const fn type_bits(kind: FileType) -> u32 {
    match kind {
        FileType::RegularFile => libc::S_IFREG,
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
    }
}

pub const fn is_directory(attributes: &Attributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFDIR
}

pub const fn is_regular(attributes: &Attributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFREG
}

/// The attributes of the node `id` for the kernel.
pub fn to_kernel(id: u64, attributes: &Attributes, callers: &Callers) -> FileAttr {
    FileAttr {
        ino: INodeNo(id),
        size: attributes.size,
        blocks: attributes.blocks,
        atime: time(attributes.atime_ns),
        mtime: time(attributes.mtime_ns),
        ctime: time(attributes.ctime_ns),
        crtime: UNIX_EPOCH,
        kind: file_type(attributes.mode).unwrap_or(FileType::RegularFile),
        perm: u16::try_from(attributes.mode & 0o7777).unwrap_or(0),
        nlink: attributes.links,
        uid: callers.users.to_kernel(attributes.uid),
        gid: callers.groups.to_kernel(attributes.gid),
        // The kernel's device numbers fit in 32 bits, with the same layout.
        rdev: u32::try_from(attributes.rdev).unwrap_or(0),
        // Programs size their buffers by this value.
        blksize: if is_regular(attributes) { REQUEST_BYTES_MAX } else { 4096 },
        flags: 0,
    }
}

fn time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

/// Times beyond the years 1678 to 2262 are clamped.
pub fn to_client(time: TimeOrNow) -> SetTime {
    let TimeOrNow::SpecificTime(time) = time else { return SetTime::Now };
    let ns = |distance: Duration| {
        i64::try_from(distance.as_nanos()).unwrap_or(i64::MAX).min(i64::MAX - 1)
    };
    SetTime::At(time.duration_since(UNIX_EPOCH).map_or_else(|before| -ns(before.duration()), ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_survive_the_round_trip() {
        for ns in [0, 1, -1, -1_500_000_000, 1 << 62] {
            assert_eq!(to_client(TimeOrNow::SpecificTime(time(ns))), SetTime::At(ns));
        }
    }
}
