//! The records of a write-back tree. Their protocol buffers are part of the stored format.

use bb_proto::meta::{BfsHandle, BfsStamp};
use prost::Message;

/// The number of a tree's root. All others have the top bit set, and 0 stands for no inode.
pub const ROOT: u64 = 1;

/// A file of any type. It is in the partition of its FID, with its file record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Inode {
    /// Type and permissions.
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    /// Owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// Group.
    #[prost(uint32, tag = "3")]
    pub gid: u32,
    /// The number of entries that name it.
    #[prost(uint32, tag = "4")]
    pub links: u32,
    /// Access time. Reads do not change it.
    #[prost(sfixed64, tag = "5")]
    pub atime_ns: i64,
    /// Modification time, unless a file record or a stripe has another.
    #[prost(sfixed64, tag = "6")]
    pub mtime_ns: i64,
    /// Time of the last change of status.
    #[prost(sfixed64, tag = "7")]
    pub ctime_ns: i64,
    /// The size without buffered writes.
    #[prost(uint64, tag = "8")]
    pub size: u64,
    /// The directory of its newest name, or 0 if that name was removed and another remains.
    #[prost(fixed64, tag = "9")]
    pub parent: u64,
    /// That name.
    #[prost(bytes = "vec", tag = "10")]
    pub name: Vec<u8>,
    /// The holder that may cache the file under its exclusive lease on `parent`, or 0.
    #[prost(fixed64, tag = "11")]
    pub holder: u64,
    /// The version of the mode, the owner, the times and the extended attributes. It starts at 1.
    #[prost(uint32, tag = "12")]
    pub version: u32,
    /// The version that the backing file has, or 0.
    #[prost(uint32, tag = "13")]
    pub applied: u32,
    /// The backing file may have left the staging directory. Only the publisher then removes it.
    #[prost(bool, tag = "14")]
    pub is_published: bool,
    /// The file has no links, opens or data. The record remains for the publisher.
    #[prost(bool, tag = "15")]
    pub is_dropped: bool,
    /// The backing file, once a sync has created it.
    #[prost(message, optional, boxed, tag = "16")]
    pub backing: Option<Box<Backing>>,
    /// The fields that most inodes lack.
    #[prost(message, optional, boxed, tag = "17")]
    pub rare: Option<Box<Rare>>,
    /// Time of its creation.
    #[prost(sfixed64, tag = "18")]
    pub birth_ns: i64,
    /// A recent tick at which the file was open, or 0. A new primary learns the opens only slowly.
    #[prost(uint32, tag = "19")]
    pub open_tick: u32,
}

/// The file that stands for an inode on the backing file system.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Backing {
    /// Its handle.
    #[prost(message, required, tag = "1")]
    pub handle: BfsHandle,
    /// Part of its name in the staging directory. A late call of a failed server, which has chosen
    /// another, cannot touch the file.
    #[prost(fixed32, tag = "2")]
    pub nonce: u32,
    /// Its size and mtime when they were last seen.
    #[prost(message, required, tag = "3")]
    pub stamp: BfsStamp,
    /// Its space at that time, in units of 512 bytes.
    #[prost(uint64, tag = "4")]
    pub blocks: u64,
    /// Its permissions when they were last seen. A difference reveals a direct chmod or chown.
    #[prost(message, optional, tag = "5")]
    pub permissions: Option<Permissions>,
    /// A [`Contents`].
    #[prost(enumeration = "Contents", tag = "6")]
    pub contents: i32,
    /// The fields that most backing files lack.
    #[prost(message, optional, boxed, tag = "7")]
    pub rare: Option<Box<RareBacking>>,
}

/// See [`Backing::rare`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RareBacking {
    /// The permissions that a server is setting. After a crash, they are no direct change.
    #[prost(message, optional, tag = "1")]
    pub intent: Option<Permissions>,
    /// The extended attributes that the tree has set, and may therefore remove.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub xattr_names: Vec<Vec<u8>>,
    /// The backing file from before a fork, to which the inode's published names still refer.
    #[prost(message, optional, tag = "3")]
    pub former: Option<Backing>,
}

/// The mode, the owner and the group of a backing file.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Permissions {
    /// Type and permissions.
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    /// Owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// Group.
    #[prost(uint32, tag = "3")]
    pub gid: u32,
}

/// The origin of a backing file's data. The tree overwrites and removes only its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Contents {
    /// The tree has written it.
    Own = 0,
    /// A user has changed it directly, and the tree shows that version.
    Adopted = 1,
    /// A user has changed it directly, and the tree has only its buffered version.
    Diverged = 2,
}

impl Backing {
    /// The rare fields, or their defaults.
    pub fn rare(&self) -> &RareBacking {
        static NONE: RareBacking =
            RareBacking { intent: None, xattr_names: Vec::new(), former: None };
        self.rare.as_deref().unwrap_or(&NONE)
    }

    /// Changes the rare fields, and frees them if none is set.
    pub fn edit_rare(&mut self, edit: impl FnOnce(&mut RareBacking)) {
        edit(self.rare.get_or_insert_default());
        self.rare.take_if(|rare| **rare == RareBacking::default());
    }
}

/// See [`Inode::rare`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rare {
    /// The text of a symbolic link.
    #[prost(bytes = "vec", tag = "1")]
    pub link: Vec<u8>,
    /// The number of a device. For the root, its inode number on the backing file system.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// The extended attributes, sorted by name.
    #[prost(message, repeated, tag = "3")]
    pub xattrs: Vec<Xattr>,
    /// For the root: how often a directory has got another parent.
    #[prost(uint64, tag = "4")]
    pub moves: u64,
    /// For the root: the pass that may be changing names on the backing file system.
    #[prost(message, optional, tag = "5")]
    pub publisher: Option<Publisher>,
    /// For a published file that a rename has replaced: the inode that must be published first.
    #[prost(fixed64, tag = "6")]
    pub successor: u64,
}

/// An extended attribute.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Xattr {
    /// Its name.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// Its value.
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// One pass of one server process.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Publisher {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its incarnation.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// A random id.
    #[prost(fixed64, tag = "3")]
    pub pass: u64,
}

impl Rare {
    /// The names of the extended attributes.
    pub fn xattr_names(&self) -> Vec<Vec<u8>> {
        self.xattrs.iter().map(|xattr| xattr.name.clone()).collect()
    }
}

impl Inode {
    /// The type bits of the mode.
    pub const fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// True for a directory.
    pub const fn is_directory(&self) -> bool {
        self.kind() == libc::S_IFDIR
    }

    /// True for a file of `O_TMPFILE` that has never had a name, and can still get one (format 18).
    pub const fn is_temporary(&self) -> bool {
        self.links == 0 && self.name.is_empty() && !self.is_dropped
    }

    /// True if a published file has other attributes on the backing file system, or has forked.
    pub fn is_changed(&self) -> bool {
        self.is_published
            && self.links > 0
            && (self.applied != self.version || self.former().is_some())
    }

    /// See [`RareBacking::former`].
    pub fn former(&self) -> Option<&Backing> {
        self.backing.as_ref()?.rare().former.as_ref()
    }

    /// The rare fields, or their defaults.
    pub fn rare(&self) -> &Rare {
        static NONE: Rare = Rare {
            link: Vec::new(),
            number: 0,
            xattrs: Vec::new(),
            moves: 0,
            publisher: None,
            successor: 0,
        };
        self.rare.as_deref().unwrap_or(&NONE)
    }
}

/// A name in a directory. It remains while the backing file system may still have the name.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Entry {
    /// The inode that the name has now, or 0.
    #[prost(fixed64, tag = "1")]
    pub current: u64,
    /// The inode that it has on the backing file system, or 0.
    #[prost(fixed64, tag = "2")]
    pub published: u64,
    /// The inode that a pass is putting there instead, or 0.
    #[prost(fixed64, tag = "3")]
    pub intent: u64,
    /// The user whose memory it counts against.
    #[prost(uint32, tag = "4")]
    pub uid: u32,
    /// The name on the backing file system has `published`, `intent` or neither.
    #[prost(bool, tag = "5")]
    pub is_in_doubt: bool,
    /// The type of `current`, as in `d_type`.
    #[prost(uint32, tag = "6")]
    pub kind: u32,
}

impl Entry {
    /// True if the name has a directory now.
    pub const fn is_directory(&self) -> bool {
        self.current != 0 && self.kind == libc::DT_DIR as u32
    }

    /// True if the backing file system may differ.
    pub const fn differs(&self) -> bool {
        self.current != self.published || self.is_in_doubt
    }

    /// True if the backing file system may have an inode under this name that must leave it.
    pub const fn is_outdated(&self) -> bool {
        self.differs() && (self.published != 0 || self.is_in_doubt)
    }
}

/// A directory's part in one partition. An unsplit directory has one, beside its inode.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Stripe {
    /// A copy of the directory's mode, so that an operation on a name needs only its stripe.
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    /// A copy of its owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// A copy of its group.
    #[prost(uint32, tag = "3")]
    pub gid: u32,
    /// The holder that made the directory, and may still have its exclusive lease. Otherwise 0.
    #[prost(fixed64, tag = "4")]
    pub holder: u64,
    /// The time of the last change of a name, or 0 if the directory's mtime was set since.
    #[prost(sfixed64, tag = "5")]
    pub changed_ns: i64,
    /// The partitions of all stripes, once the directory is split.
    #[prost(uint32, repeated, tag = "6")]
    pub partitions: Vec<u32>,
    /// The entries are being copied to the stripes, and do not change.
    #[prost(bool, tag = "7")]
    pub is_splitting: bool,
    /// The directory was removed. The stripe remains for its published names.
    #[prost(bool, tag = "8")]
    pub is_removed: bool,
}

/// An entry with its key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NamedEntry {
    /// The directory.
    #[prost(fixed64, tag = "1")]
    pub directory: u64,
    /// The name.
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
    /// The entry.
    #[prost(message, required, tag = "3")]
    pub entry: Entry,
}
