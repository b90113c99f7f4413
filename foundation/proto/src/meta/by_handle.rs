//! Namespace operations that a POSIX interface needs: handles, links and extended attributes.

use prost::Message;

use super::{Attributes, BfsHandle, NamespaceOp, PFid, Reopen};

/// Names a file of any type, whatever its path. A server issues it only after a lookup, because
/// its holder is not subject to the permissions of the file's ancestors.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SignedHandle {
    /// The file's id.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The file's BFS handle.
    #[prost(message, required, tag = "2")]
    pub bfs_handle: BfsHandle,
    /// Covers the id and the user who owns the session. Empty if authentication is off.
    #[prost(bytes = "vec", tag = "3")]
    pub signature: Vec<u8>,
    /// Where the file was, if the backing file system cannot open files by handle. It is not
    /// signed, because a server verifies the file that it finds there.
    #[prost(bytes = "vec", tag = "4")]
    pub location: Vec<u8>,
    /// The client has created the file with `O_TMPFILE` and without `O_EXCL`. Servers ignore this.
    #[prost(bool, tag = "5")]
    pub is_linkable: bool,
}

/// An operation whose paths start at handles. Such a path is one name in that directory, or empty
/// for the file itself. A symbolic link in it is never followed.
#[derive(Clone, PartialEq, Message)]
pub struct OpAt {
    /// Where the operation's first path starts. Without it, the path is absolute.
    #[prost(message, optional, tag = "1")]
    pub base: Option<SignedHandle>,
    /// Where the target of a rename or link starts. Without it, the path is absolute.
    #[prost(message, optional, tag = "2")]
    pub to_base: Option<SignedHandle>,
    /// The operation. It must have a path.
    #[prost(
        oneof = "NamespaceOp",
        tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 26, 27, 28, 29, 30, 31, 32, \
                33, 34, 35, 36, 37, 39, 40, 41"
    )]
    pub op: Option<NamespaceOp>,
}

/// A file that an operation has found or created.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FoundEntry {
    /// The attributes. Size, times and blocks include the data in the buffer.
    #[prost(message, required, tag = "1")]
    pub attributes: Attributes,
    /// The handle.
    #[prost(message, required, tag = "2")]
    pub handle: SignedHandle,
    /// The names of the extended attributes, each followed by a NUL. Absent unless they were
    /// requested and are short.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub xattr_names: Option<Vec<u8>>,
    /// In a reply with several files: the position of the file's name in the list of names.
    #[prost(uint32, tag = "4")]
    pub index: u32,
}

/// Looks up several names in one directory.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpLookupNames {
    /// The directory.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// At most [`LOOKUP_NAMES_MAX`] names.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub names: Vec<Vec<u8>>,
}

/// The largest number of names in an [`OpLookupNames`].
pub const LOOKUP_NAMES_MAX: usize = 1000;

/// Creates a symbolic link.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpSymlink {
    /// The path of the link.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The text of the link.
    #[prost(bytes = "vec", tag = "2")]
    pub target: Vec<u8>,
}

/// Creates a hard link.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpLink {
    /// The existing file.
    #[prost(bytes = "vec", tag = "1")]
    pub from: Vec<u8>,
    /// The new name.
    #[prost(bytes = "vec", tag = "2")]
    pub to: Vec<u8>,
    /// Do not follow a symbolic link at the end of `from`.
    #[prost(bool, tag = "3")]
    pub no_follow: bool,
    /// The file was created with `O_TMPFILE`, so its owner may link it although it has no name.
    #[prost(bool, tag = "4")]
    pub is_temporary: bool,
}

/// Creates a FIFO, socket, device or empty regular file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpMknod {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Type and permissions.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// The device number of a device.
    #[prost(uint64, tag = "3")]
    pub rdev: u64,
}

/// A new value of a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NewTime {
    /// Nanoseconds since 1970. `None` stands for the current time.
    #[prost(int64, optional, tag = "1")]
    pub ns: Option<i64>,
}

/// Changes attributes: first the owner, then the mode, then the times. An absent field stays as it
/// is. The reply describes the file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpSetAttributes {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Do not follow a symbolic link at the end.
    #[prost(bool, tag = "2")]
    pub no_follow: bool,
    /// Permissions.
    #[prost(uint32, optional, tag = "3")]
    pub mode: Option<u32>,
    /// Owner. `u32::MAX` leaves it, but still has the other effects of chown(2).
    #[prost(uint32, optional, tag = "4")]
    pub uid: Option<u32>,
    /// Group.
    #[prost(uint32, optional, tag = "5")]
    pub gid: Option<u32>,
    /// Access time.
    #[prost(message, optional, tag = "6")]
    pub atime: Option<NewTime>,
    /// Modification time.
    #[prost(message, optional, tag = "7")]
    pub mtime: Option<NewTime>,
}

/// Reads, sets, lists or removes extended attributes. Access control lists are the attributes
/// `system.posix_acl_access` and `system.posix_acl_default`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpXattr {
    /// The path.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Do not follow a symbolic link at the end.
    #[prost(bool, tag = "2")]
    pub no_follow: bool,
    /// The attribute's name, except for a list.
    #[prost(bytes = "vec", tag = "3")]
    pub name: Vec<u8>,
    /// The value to set.
    #[prost(bytes = "vec", tag = "4")]
    pub value: Vec<u8>,
    /// The flags of setxattr(2).
    #[prost(uint32, tag = "5")]
    pub flags: u32,
}

/// Finds the next range of an open file that has data on the backing file system.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpNextData {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub file: Reopen,
    /// Where the search starts, in bytes.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

/// A range of bytes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ByteRange {
    /// The first offset.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// The offset after the last byte.
    #[prost(uint64, tag = "2")]
    pub end: u64,
}

impl NamespaceOp {
    /// True if the operation changes nothing, and therefore needs no stored reply.
    pub const fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::Stat(_)
                | Self::Fstat(_)
                | Self::Readdir(_)
                | Self::Access(_)
                | Self::Statvfs(_)
                | Self::Lookup(_)
                | Self::LookupNames(_)
                | Self::ReaddirPlus(_)
                | Self::Readlink(_)
                | Self::GetXattr(_)
                | Self::ListXattr(_)
                | Self::NextData(_)
                | Self::SyncDirectory(_)
                | Self::Publish(_)
        )
    }

    /// For each of the two paths, whether a symbolic link at its end is followed. `None` if the
    /// operation creates, removes or renames that name.
    pub const fn follows(&self) -> [Option<bool>; 2] {
        let follows = match self {
            Self::Mkdir(_)
            | Self::Rmdir(_)
            | Self::Unlink(_)
            | Self::Rename(_)
            | Self::Symlink(_)
            | Self::Mknod(_) => return [None, None],
            Self::Open(op) if op.flags & libc::O_CREAT != 0 && op.flags & libc::O_EXCL != 0 => {
                return [None, None];
            }
            Self::Open(op) => op.flags & libc::O_NOFOLLOW == 0,
            Self::Link(op) => !op.no_follow,
            Self::Stat(op) | Self::Lookup(op) => !op.no_follow,
            Self::SetAttributes(op) => !op.no_follow,
            Self::GetXattr(op)
            | Self::SetXattr(op)
            | Self::ListXattr(op)
            | Self::RemoveXattr(op) => !op.no_follow,
            Self::Readlink(_) | Self::Publish(_) => false,
            _ => true,
        };
        [Some(follows), None]
    }

    /// The proof that the caller has the operation's file open.
    pub const fn proof(&self) -> Option<&Reopen> {
        match self {
            Self::Open(op) => op.reopen.as_ref(),
            Self::Fstat(proof) | Self::BeginWrite(proof) => Some(proof),
            Self::NextData(op) => Some(&op.file),
            _ => None,
        }
    }

    /// See [`Self::proof`].
    pub const fn proof_mut(&mut self) -> Option<&mut Reopen> {
        match self {
            Self::Open(op) => op.reopen.as_mut(),
            Self::Fstat(proof) | Self::BeginWrite(proof) => Some(proof),
            Self::NextData(op) => Some(&mut op.file),
            _ => None,
        }
    }

    /// The operation's first path, and the target of a rename or link.
    pub fn paths_mut(&mut self) -> [Option<&mut Vec<u8>>; 2] {
        let path = match self {
            Self::Rename(op) => return [Some(&mut op.from), Some(&mut op.to)],
            Self::Link(op) => return [Some(&mut op.from), Some(&mut op.to)],
            Self::Fstat(_) | Self::BeginWrite(_) | Self::NextData(_) | Self::At(_) => {
                return [None, None];
            }
            Self::Open(op) => &mut op.path,
            Self::Create(op) => &mut op.path,
            Self::Publish(op) => &mut op.path,
            Self::Stat(op)
            | Self::Rmdir(op)
            | Self::Unlink(op)
            | Self::Statvfs(op)
            | Self::Lookup(op)
            | Self::Readlink(op)
            | Self::SyncDirectory(op) => &mut op.path,
            Self::Mkdir(op) | Self::Chmod(op) | Self::Access(op) => &mut op.path,
            Self::Readdir(op) | Self::ReaddirPlus(op) => &mut op.path,
            Self::Truncate(op) => &mut op.path,
            Self::Utimens(op) => &mut op.path,
            Self::Chown(op) => &mut op.path,
            Self::LookupNames(op) => &mut op.path,
            Self::Symlink(op) => &mut op.path,
            Self::Mknod(op) => &mut op.path,
            Self::SetAttributes(op) => &mut op.path,
            Self::GetXattr(op)
            | Self::SetXattr(op)
            | Self::ListXattr(op)
            | Self::RemoveXattr(op) => &mut op.path,
        };
        [Some(path), None]
    }
}
