//! Computes the BFS handle of a file.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;

use bb_proto::meta::BfsHandle;
use rustix::fs::{OFlags, XattrFlags, fcntl_getfl, getxattr, setxattr};

use super::random;
use crate::BfsError;
use crate::posix::single_user::{despite_mode, is_single_user};
use crate::posix::sys::{self, FileStatus};

/// The type of a handle that consists of an inode number and the salt. The kernel's types are
/// positive.
const INODE_HANDLE_TYPE: i32 = -1;

/// The extended attribute of [`Method::InodeAndTag`]. Only root can see or change a trusted one.
fn tag_name() -> &'static CStr {
    if is_single_user() { c"user.burstbay.tag" } else { c"trusted.burstbay.tag" }
}

/// What a file's identity consists of. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// The kernel's file handle, plus the birth time unless the handle's type is known to have a
    /// generation. Clusters that were formatted without an identity file keep their FIDs this way.
    Legacy = 1,
    /// The kernel's file handle.
    KernelHandle = 2,
    /// The kernel's file handle and the birth time.
    KernelHandleAndBirth = 3,
    /// The inode number, on a file system that draws it from a 64-bit space at random.
    UniqueInode = 4,
    /// The inode number and the birth time.
    InodeAndBirth = 5,
    /// The inode number and a random tag in an extended attribute.
    InodeAndTag = 6,
    /// The inode number and a hash of the kernel's file handle, for a server that may read handles
    /// but not open them.
    InodeAndHandle = 7,
}

impl Method {
    pub(in crate::posix) const ALL: [Self; 7] = [
        Self::Legacy,
        Self::KernelHandle,
        Self::KernelHandleAndBirth,
        Self::UniqueInode,
        Self::InodeAndBirth,
        Self::InodeAndTag,
        Self::InodeAndHandle,
    ];

    /// The name that `bbd check` prints.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Legacy => "legacy-kernel-handle",
            Self::KernelHandle => "kernel-handle",
            Self::KernelHandleAndBirth => "kernel-handle+birth-time",
            Self::UniqueInode => "inode-number",
            Self::InodeAndBirth => "inode-number+birth-time",
            Self::InodeAndTag => "inode-number+tag",
            Self::InodeAndHandle => "inode-number+handle",
        }
    }

    /// The method that finds files in the same way, and trusts the handle instead of the birth time.
    pub(in crate::posix) const fn without_birth(self) -> Self {
        match self {
            Self::KernelHandleAndBirth => Self::KernelHandle,
            Self::InodeAndBirth => Self::InodeAndHandle,
            other => other,
        }
    }

    /// True if the kernel opens files by their handles. Otherwise the locator finds their paths.
    pub const fn uses_kernel_handles(self) -> bool {
        matches!(self, Self::Legacy | Self::KernelHandle | Self::KernelHandleAndBirth)
    }
}

/// Whether a file that lacks a tag gets one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::posix) enum Tagging {
    Assign,
    /// The file has just been created, so it probably has no tag to read.
    AssignNew,
    ReadOnly,
}

/// A method with its salt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::posix) struct Scheme {
    pub method: Method,
    /// Part of every handle. Adoption changes it, so that a handle from before a restore cannot
    /// match a restored file by coincidence.
    pub salt: u64,
    /// If not 0, files that are born from this time on use [`Method::without_birth`]. Older files
    /// keep their identities, and with them their buffered data.
    pub births_end_ns: i64,
}

impl Scheme {
    pub const fn new(method: Method, salt: u64) -> Self {
        Self { method, salt, births_end_ns: 0 }
    }

    /// The method for new files.
    pub const fn newest_method(self) -> Method {
        if self.births_end_ns == 0 { self.method } else { self.method.without_birth() }
    }

    /// Returns the handle of `name` in the directory `fd`, or of `fd` itself if `name` is empty.
    /// [`Method::InodeAndTag`] needs an empty name. `status` saves a call if the caller has it.
    /// The caller fills in the UUID.
    pub fn identify(
        self,
        fd: BorrowedFd<'_>,
        name: &CStr,
        status: Option<&FileStatus>,
        tagging: Tagging,
    ) -> Result<BfsHandle, BfsError> {
        if self.births_end_ns != 0 {
            let status = match status {
                Some(status) => status,
                None => &sys::cached_status(fd, name)?,
            };
            let is_old = birth_of(status)? < self.births_end_ns;
            let method = if is_old { self.method } else { self.newest_method() };
            return Self::new(method, self.salt).identify(fd, name, Some(status), tagging);
        }
        if self.method.uses_kernel_handles() {
            let (handle_type, handle) = sys::handle_of(fd, name)?;
            let needs_birth = match self.method {
                Method::Legacy => !has_generation(handle_type, &handle),
                method => method == Method::KernelHandleAndBirth,
            };
            let birth_ns = match status {
                _ if !needs_birth => 0,
                Some(status) => birth_of(status)?,
                None => birth_of(&sys::cached_status(fd, name)?)?,
            };
            let birth_ns = birth_ns ^ self.salt.cast_signed();
            return Ok(BfsHandle { bfs: Vec::new(), handle_type, handle, birth_ns });
        }
        let status = match status {
            Some(status) => status,
            None => &sys::cached_status(fd, name)?,
        };
        let birth_ns = match self.method {
            Method::InodeAndBirth => birth_of(status)?,
            Method::InodeAndTag => tag_of(fd, status, tagging)?,
            Method::InodeAndHandle => {
                xxhash_rust::xxh3::xxh3_64(&sys::handle_of(fd, name)?.1).cast_signed()
            }
            _ => 0,
        };
        let handle = [status.attributes.inode.to_le_bytes(), self.salt.to_le_bytes()].concat();
        Ok(BfsHandle { bfs: Vec::new(), handle_type: INODE_HANDLE_TYPE, handle, birth_ns })
    }

    /// True if the open file `fd` is the one that `bfs_handle` names. A file that the kernel opened
    /// by handle needs this test too: ext4 treats generation 0 as a wildcard.
    pub fn matches(
        self,
        fd: BorrowedFd<'_>,
        status: &FileStatus,
        bfs_handle: &BfsHandle,
    ) -> Result<bool, BfsError> {
        let own = self.identify(fd, c"", Some(status), Tagging::ReadOnly)?;
        Ok((own.handle_type, &own.handle, own.birth_ns)
            == (bfs_handle.handle_type, &bfs_handle.handle, bfs_handle.birth_ns))
    }

    /// True if the kernel's handle has a generation, and the rest of `bfs_handle` is as issued.
    pub fn relies_on_generation(self, bfs_handle: &BfsHandle) -> bool {
        matches!(self.method, Method::Legacy | Method::KernelHandle)
            && bfs_handle.birth_ns == self.salt.cast_signed()
            && has_generation(bfs_handle.handle_type, &bfs_handle.handle)
    }

    /// False if `bfs_handle` evidently dates from before an adoption.
    pub fn may_have_issued(self, bfs_handle: &BfsHandle) -> bool {
        match self.method {
            Method::Legacy | Method::KernelHandleAndBirth => bfs_handle.handle_type >= 0,
            Method::KernelHandle => bfs_handle.birth_ns == self.salt.cast_signed(),
            _ => self.inode_of(bfs_handle).is_some(),
        }
    }

    /// Returns the inode number in a handle that this scheme built from one.
    pub fn inode_of(self, bfs_handle: &BfsHandle) -> Option<u64> {
        let (inode, salt) = bfs_handle.handle.split_first_chunk()?;
        (bfs_handle.handle_type == INODE_HANDLE_TYPE && salt == self.salt.to_le_bytes())
            .then(|| u64::from_le_bytes(*inode))
    }
}

/// In a handle, 0 means that the birth time is not needed, so a birth time of 0 is stored as 1.
fn birth_of(status: &FileStatus) -> Result<i64, BfsError> {
    let birth_ns = status.birth_ns.ok_or(BfsError::Errno(libc::EOPNOTSUPP))?;
    Ok(if birth_ns == 0 { 1 } else { birth_ns })
}

/// Returns a file's tag.
///
/// The ctime stands in for a tag that cannot be set, as on an immutable file or a full file system,
/// so that such a file can still be read and removed. It is not stable enough for a file that is
/// about to receive dirty data.
fn tag_of(fd: BorrowedFd<'_>, status: &FileStatus, tagging: Tagging) -> Result<i64, BfsError> {
    if !status.is(libc::S_IFREG) && !status.is(libc::S_IFDIR) {
        return Ok(0);
    }
    let mut tag = if tagging == Tagging::AssignNew { None } else { read_tag(fd)? };
    if tag.is_none() && tagging != Tagging::ReadOnly {
        match assign_tag(fd) {
            Ok(assigned) => tag = assigned,
            Err(BfsError::Errno(
                libc::EPERM | libc::EACCES | libc::EROFS | libc::ENOSPC | libc::EDQUOT,
            )) if !fcntl_getfl(fd)?.intersects(OFlags::WRONLY | OFlags::RDWR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(tag.unwrap_or(status.attributes.ctime_ns))
}

pub(in crate::posix) fn read_tag(fd: BorrowedFd<'_>) -> Result<Option<i64>, BfsError> {
    let read = || {
        let mut bytes = [0; 8];
        // fgetxattr rejects an `O_PATH` descriptor.
        getxattr(sys::proc_name(fd), tag_name(), &mut bytes)?;
        Ok(Some(i64::from_le_bytes(bytes)))
    };
    match despite_mode(fd, || Ok(()), read) {
        Err(BfsError::Errno(libc::ENODATA)) => Ok(None),
        Err(BfsError::Errno(libc::EACCES)) if is_single_user() => Ok(None),
        tag => tag,
    }
}

/// Tags a file and returns its tag. If several nodes try at once, the first one wins.
pub(in crate::posix) fn assign_tag(fd: BorrowedFd<'_>) -> Result<Option<i64>, BfsError> {
    let tag = random()?.cast_signed();
    let set =
        || Ok(setxattr(sys::proc_name(fd), tag_name(), &tag.to_le_bytes(), XattrFlags::CREATE)?);
    match despite_mode(fd, || Ok(()), set) {
        Ok(()) => Ok(Some(tag)),
        Err(BfsError::Errno(libc::EEXIST)) => read_tag(fd),
        Err(error) => Err(error),
    }
}

/// The rule of [`Method::Legacy`]: true if the handle contains the inode generation, or a number
/// that the file system never reuses. FIDs depend on this function, so it must not change.
fn has_generation(kind: i32, handle: &[u8]) -> bool {
    const INO32_GEN: i32 = 0x01;
    const BTRFS: i32 = 0x4d;
    const INO64_GEN: i32 = 0x81;
    const LUSTRE: i32 = 0x97;
    match kind {
        // Two words are inode and generation (ext4, XFS and many others). Three words are
        // generation and inode (tmpfs). A file system without generations reports 0.
        INO32_GEN => match handle.len() {
            8 => handle[4..8] != [0; 4],
            12 => handle[..4] != [0; 4],
            _ => false,
        },
        BTRFS | INO64_GEN | LUSTRE => true,
        _ => false,
    }
}
