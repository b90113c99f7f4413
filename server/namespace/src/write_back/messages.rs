//! The body and the reply of `Kind::Names`. Only servers exchange them.

use bb_partition::names::mutation::{Attempt, Finish, NameOutcome, Transaction};
use bb_partition::names::records::{Contents, Entry, Inode, NamedEntry, ROOT, Stripe};
use bb_proto::Failure;
use bb_proto::meta::{Attributes, BfsHandle, Credentials, FileHandle};
use bb_proto::qos::Payer;
use bb_proto::write_back::{FirstData, FirstGroup, PublishState};
use prost::{Message, Oneof};

/// The most inodes in one request. Each takes up to 10 KiB in the reply.
pub const INODES_MAX: usize = 96;
/// The most entries in one reply.
pub const PAGE_ENTRIES: usize = 1_000;

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    #[prost(oneof = "Call", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    pub call: Option<Call>,
    /// For a read whose result a client is to cache.
    #[prost(message, optional, tag = "16")]
    pub loan: Option<Loan>,
}

/// Asks a host to *lend* the names and files of a directory, and thus to recall them before they change.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Loan {
    #[prost(fixed64, tag = "1")]
    pub directory: u64,
    /// The cache that asks, if it claims the exclusive lease. Otherwise 0.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
    /// The directory is known to have no exclusive lease any more.
    #[prost(bool, tag = "3")]
    pub is_released: bool,
    /// The read of a name also returns the following files in `entries`, and their local inodes.
    #[prost(bool, tag = "4")]
    pub with_page: bool,
    /// See [`bb_proto::lease::FollowReply::may_lend`].
    #[prost(bool, tag = "5")]
    pub may_be_to_all: bool,
}

/// The clients that may cache the result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Lent {
    No = 0,
    /// The holder of the directory's exclusive lease.
    ToHolder = 1,
    ToAll = 2,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Call {
    /// Returns the stripe, the entry, and its inode if that is in the same partition. Without a
    /// name, only the stripe.
    #[prost(message, tag = "2")]
    Read(Name),
    /// Returns the stripe, and a page of its current names after this one.
    #[prost(message, tag = "3")]
    List(Name),
    /// Returns those of the inodes that exist.
    #[prost(message, tag = "4")]
    Nodes(Numbers),
    #[prost(message, boxed, tag = "5")]
    Transact(Box<Transact>),
    #[prost(message, tag = "6")]
    Finish(Finish),
    #[prost(message, tag = "7")]
    Resolve(Attempt),
    #[prost(message, boxed, tag = "8")]
    Open(Box<Opening>),
    #[prost(message, tag = "9")]
    File(FileCall),
    #[prost(message, tag = "10")]
    Scan(Scan),
    #[prost(message, tag = "11")]
    Prepare(Prepare),
    /// Removes dropped inodes whose backing files are gone.
    #[prost(message, tag = "12")]
    Remove(Numbers),
    /// Starts a job at the root's primary, or waits a few seconds for its end.
    #[prost(message, tag = "13")]
    Publish(Job),
    /// Fails with `EBUSY` if a file is open, and with `Busy` while that is unknown.
    #[prost(message, tag = "14")]
    CheckClosed(()),
    /// Has the root's primary remove a staging directory that belongs to a user.
    #[prost(message, tag = "15")]
    RetireStaging(()),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Name {
    #[prost(fixed64, tag = "1")]
    pub directory: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Numbers {
    #[prost(fixed64, repeated, tag = "1")]
    pub inodes: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Transact {
    #[prost(message, required, tag = "1")]
    pub transaction: Transaction,
    /// An open of the file that the transaction creates, whose records share its log write.
    #[prost(message, optional, tag = "2")]
    pub opening: Option<Opening>,
    /// The holder of an exclusive lease may have missed its recall, and have files open.
    #[prost(bool, tag = "3")]
    pub has_absent_holder: bool,
}

/// An open that the coordinator has permitted. See [`bb_proto::meta::FileOpen`].
#[derive(Clone, PartialEq, Message)]
pub struct Opening {
    #[prost(fixed64, tag = "1")]
    pub inode: u64,
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    #[prost(fixed64, tag = "3")]
    pub open_id: u64,
    #[prost(uint32, tag = "4")]
    pub rights: u32,
    #[prost(uint32, optional, tag = "5")]
    pub owner: Option<u32>,
    #[prost(uint32, tag = "6")]
    pub uid: u32,
    #[prost(uint32, tag = "7")]
    pub path_rule: u32,
    /// The data of a deferred create.
    #[prost(message, optional, tag = "8")]
    pub data: Option<FirstData>,
    /// Ends the open once that data is stored.
    #[prost(bool, tag = "9")]
    pub closes: bool,
    /// See [`bb_proto::meta::FileOpen::is_ahead`].
    #[prost(bool, tag = "10")]
    pub is_ahead: bool,
    /// See [`bb_proto::meta::FileOpen::sender`]. It is 0 in a transaction, which takes effect once.
    #[prost(uint32, tag = "11")]
    pub sender: u32,
    #[prost(uint64, tag = "12")]
    pub sender_epoch: u64,
    /// The data of a larger deferred create.
    #[prost(message, optional, tag = "13")]
    pub group: Option<FirstGroup>,
}

/// A call of the [`super::TreeBfs`] that the inode's host runs.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FileCall {
    #[prost(fixed64, tag = "1")]
    pub inode: u64,
    #[prost(oneof = "FileAction", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub action: Option<FileAction>,
}

/// Each returns the inode.
#[derive(Clone, Copy, PartialEq, Eq, Oneof)]
pub enum FileAction {
    #[prost(message, tag = "2")]
    Get(()),
    /// Takes the size and the mtime from the backing file.
    #[prost(message, tag = "3")]
    Stat(()),
    /// Makes sure that there is a backing file, with the inode's owner and mode.
    #[prost(message, tag = "4")]
    BeginWrite(()),
    #[prost(uint64, tag = "5")]
    Truncate(u64),
    #[prost(message, tag = "6")]
    SetTimes(NewTimes),
    /// Imports a direct chmod, and takes the permissions that the inode lacks from any backing file.
    #[prost(message, tag = "7")]
    Restrict(()),
    /// Closes a backing directory to all users but its owner, until a pass widens it again.
    #[prost(message, tag = "8")]
    Close(()),
    /// Forks the file unless a sync may write to its backing file.
    #[prost(message, tag = "9")]
    Claim(()),
    /// Forgets the former backing file that has this nonce.
    #[prost(fixed32, tag = "10")]
    ForgetFormer(u32),
    /// Gives a directory a new backing file, if its present one has the nonce of this subtree.
    #[prost(fixed32, tag = "11")]
    LeaveSubtree(u32),
    /// Follows a change that the host has not made itself.
    #[prost(message, tag = "12")]
    EndLoan(()),
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NewTimes {
    #[prost(sfixed64, optional, tag = "1")]
    pub atime_ns: Option<i64>,
    #[prost(sfixed64, optional, tag = "2")]
    pub mtime_ns: Option<i64>,
    /// A user sets the times, which changes the ctime. Otherwise a sync does.
    #[prost(bool, tag = "3")]
    pub is_change: bool,
}

/// The records that a scan returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Selection {
    /// The entries that differ on the backing file system.
    Differing = 0,
    /// Those of them that may have an old inode there: one of [`Scan::inodes`], if that has any.
    Outdated = 1,
    /// The entries that name one of [`Scan::inodes`].
    Naming = 2,
    /// The published inodes with new attributes.
    Changed = 3,
    /// The dropped inodes.
    Dropped = 4,
    /// The inodes for which the end of the tree may have work.
    Unsettled = 5,
    /// The entries that do not differ.
    Published = 6,
    /// The files that have a writer or unsynced data.
    Unsynced = 7,
}

/// Returns a page of entries or of inode numbers, and the position at which to continue.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Scan {
    #[prost(enumeration = "Selection", tag = "1")]
    pub selection: i32,
    /// The last entry, or the last inode in place of the directory.
    #[prost(message, required, tag = "2")]
    pub after: Name,
    #[prost(fixed64, repeated, tag = "3")]
    pub inodes: Vec<u64>,
}

/// Gives inodes a backing file with their data and attributes, and marks them as published. The
/// reply leaves out those that are gone, and the caller repeats the request for the pending ones.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Prepare {
    /// Identifies the request across its repetitions.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(fixed64, repeated, tag = "2")]
    pub inodes: Vec<u64>,
    /// Directories get their attributes too, apart from wider permissions.
    #[prost(bool, tag = "3")]
    pub completes: bool,
    #[prost(enumeration = "Check", tag = "4")]
    pub check: i32,
    /// The directories that get wider permissions too, if they still have this version.
    #[prost(btree_map = "fixed64, uint32", tag = "5")]
    pub widens: std::collections::BTreeMap<u64, u32>,
    /// Selects the QoS rules of the syncs.
    #[prost(message, optional, tag = "6")]
    pub payer: Option<Payer>,
    /// Where the inodes get their first backing files, if not directly in the staging directory.
    #[prost(btree_map = "fixed64, message", tag = "7")]
    pub places: std::collections::BTreeMap<u64, SubtreePlace>,
}

/// A name in a staged subtree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubtreePlace {
    #[prost(fixed32, tag = "1")]
    pub nonce: u32,
    /// `None` for the top of the subtree.
    #[prost(message, optional, tag = "2")]
    pub directory: Option<BfsHandle>,
    #[prost(bytes = "vec", tag = "3")]
    pub name: Vec<u8>,
}

/// When a preparation checks that a backing file is in its place, and forks it otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Check {
    BeforeChange = 0,
    Always = 1,
    /// The pass has just checked.
    Never = 2,
}

/// What a job publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Scope {
    /// The names of one file and of its ancestors.
    File = 0,
    /// Also all names below a directory, with the removals.
    Below = 1,
    /// Only the removal of deleted files, to free their space.
    Removals = 2,
    /// Only the work that an interrupted pass has begun.
    Recovery = 3,
    /// Everything, for the end of the tree.
    End = 4,
    /// The staging directory of a sealed tree is removed.
    CleanUp = 5,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Job {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(enumeration = "Scope", tag = "2")]
    pub scope: i32,
    #[prost(fixed64, tag = "3")]
    pub inode: u64,
    /// The user whose permissions limit the names below a directory.
    #[prost(message, optional, tag = "4")]
    pub caller: Option<Credentials>,
    /// See [`Prepare::payer`].
    #[prost(message, optional, tag = "5")]
    pub payer: Option<Payer>,
}

/// A stripe with its counts.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StripeState {
    #[prost(message, required, tag = "1")]
    pub stripe: Stripe,
    #[prost(uint64, tag = "2")]
    pub names: u64,
    #[prost(uint32, tag = "3")]
    pub subdirectories: u32,
    #[prost(enumeration = "Lent", tag = "4")]
    pub lent: i32,
}

/// An inode, as its host has read it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Node {
    #[prost(fixed64, tag = "1")]
    pub number: u64,
    #[prost(message, required, tag = "2")]
    pub inode: Inode,
    /// With the buffered writes. Those of a directory lack the times and links of its stripes.
    #[prost(message, required, tag = "3")]
    pub attributes: Attributes,
    /// A directory's own stripe.
    #[prost(message, optional, tag = "4")]
    pub stripe: Option<StripeState>,
    /// The size and contents cannot change without a new open.
    #[prost(bool, tag = "5")]
    pub is_cacheable: bool,
    /// The file has no link and no open, so its data may be gone already.
    #[prost(bool, tag = "6")]
    pub is_deleted: bool,
    #[prost(enumeration = "Lent", tag = "7")]
    pub lent: i32,
    /// For a lent file: see [`bb_proto::lease::Answer::places`].
    #[prost(bytes = "vec", tag = "8")]
    pub places: Vec<u8>,
}

/// The attributes in an inode itself.
pub fn attributes_of(number: u64, inode: &Inode) -> Attributes {
    const DIRECTORY_BYTES: u64 = 4_096;
    Attributes {
        inode: if number == ROOT { inode.rare().number } else { number },
        mode: inode.mode,
        links: inode.links,
        uid: inode.uid,
        gid: inode.gid,
        size: if inode.is_directory() { DIRECTORY_BYTES } else { inode.size },
        atime_ns: inode.atime_ns,
        mtime_ns: inode.mtime_ns,
        ctime_ns: inode.ctime_ns,
        blocks: inode.backing.as_ref().map_or(0, |backing| backing.blocks),
        rdev: if number == ROOT { 0 } else { inode.rare().number },
    }
}

impl Node {
    /// An inode that has no buffered data and no names in it yet.
    pub fn of_new(number: u64, inode: Inode) -> Self {
        Self { number, attributes: attributes_of(number, &inode), inode, ..Self::default() }
    }

    pub fn backing(&self) -> Option<&BfsHandle> {
        self.inode.backing.as_ref().map(|backing| &backing.handle)
    }

    pub fn has_diverged(&self) -> bool {
        self.inode.backing.as_ref().is_some_and(|backing| backing.contents() == Contents::Diverged)
    }

    /// The partitions of a split directory.
    pub fn partitions(&self) -> &[u32] {
        self.stripe.as_ref().map_or(&[], |state| &state.stripe.partitions)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Opened {
    #[prost(message, required, tag = "1")]
    pub file: FileHandle,
    #[prost(message, required, tag = "2")]
    pub node: Node,
    /// [`Opening::data`] is stored. Otherwise it never will be.
    #[prost(bool, tag = "3")]
    pub is_written: bool,
    /// That refers to [`Opening::group`] instead.
    #[prost(bool, tag = "4")]
    pub has_group: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Failed {
    #[prost(fixed64, tag = "1")]
    pub inode: u64,
    #[prost(message, required, tag = "2")]
    pub failure: Failure,
}

/// The call determines which fields are set.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(message, optional, tag = "1")]
    pub stripe: Option<StripeState>,
    #[prost(message, required, tag = "2")]
    pub entry: Entry,
    #[prost(message, repeated, tag = "3")]
    pub nodes: Vec<Node>,
    #[prost(message, repeated, tag = "4")]
    pub entries: Vec<NamedEntry>,
    /// The inodes of a scan, or those whose preparation is pending.
    #[prost(fixed64, repeated, tag = "5")]
    pub inodes: Vec<u64>,
    /// Where a scan or a listing continues.
    #[prost(message, optional, tag = "6")]
    pub next: Option<Name>,
    #[prost(message, required, tag = "7")]
    pub outcome: NameOutcome,
    #[prost(message, optional, boxed, tag = "8")]
    pub opened: Option<Box<Opened>>,
    #[prost(message, repeated, tag = "9")]
    pub failed: Vec<Failed>,
    /// The bytes that a preparation has synced.
    #[prost(uint64, tag = "10")]
    pub bytes: u64,
    #[prost(message, optional, tag = "11")]
    pub publishing: Option<PublishState>,
    /// The prepared directories that still lack wider permissions.
    #[prost(fixed64, repeated, tag = "12")]
    pub withheld: Vec<u64>,
}
