//! Logged mutations of the name table, and their encoding.

use bb_proto::meta::{decode, encode};
use bb_proto::{DecodeError, Reader, Writer};
use prost::{Message, Oneof};

use super::records::{Backing, Inode, NamedEntry, Publisher, Rare, Stripe};
use crate::table::{Encoded, put_bytes, take_bytes};

/// A mutation of the name table.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NameMutation {
    /// The change.
    #[prost(oneof = "NameChange", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub change: Option<NameChange>,
}

/// See [`NameMutation`].
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum NameChange {
    /// Prepares or decides a transaction, if the conditions of its steps hold.
    #[prost(message, boxed, tag = "1")]
    Transact(Box<Transaction>),
    /// Ends a prepared transaction.
    #[prost(message, tag = "2")]
    Finish(Finish),
    /// Makes an attempt and all earlier ones fail, unless one has committed.
    #[prost(message, tag = "3")]
    Resolve(Attempt),
    /// Discards a decision that all participants have applied.
    #[prost(message, tag = "4")]
    Acknowledge(Attempt),
    /// Discards the results of sessions that have ended.
    #[prost(message, tag = "5")]
    Forget(Sessions),
    /// Changes the fields of an inode that no transaction depends on.
    #[prost(message, boxed, tag = "6")]
    Local(Box<Local>),
    /// Discards some of the records of the tree with this id, which has ended.
    #[prost(uint64, tag = "7")]
    Discard(u64),
}

/// One attempt of an operation. Of all its attempts at one partition, at most one commits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Attempt {
    /// The client's session, or a random number for a server's own operation.
    #[prost(fixed64, tag = "1")]
    pub session: u64,
    /// The operation's sequence number, or 0 for a server's own.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// The epoch of the coordinator's map. A later coordinator has a later one.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Counts the coordinator's attempts.
    #[prost(uint64, tag = "4")]
    pub number: u64,
    /// The coordinator's tick. An old attempt is refused, because its result may be forgotten.
    #[prost(uint64, tag = "5")]
    pub tick: u64,
}

/// One partition's part of a transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Transaction {
    /// The transaction's id.
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    /// The client has the replies up to this sequence number.
    #[prost(uint64, tag = "2")]
    pub acknowledged: u64,
    /// The tree.
    #[prost(uint64, tag = "3")]
    pub tree: u64,
    /// The time of the change.
    #[prost(sfixed64, tag = "4")]
    pub now_ns: i64,
    /// The steps in this partition. No two have the same key.
    #[prost(message, repeated, tag = "5")]
    pub steps: Vec<Step>,
    /// The partition that decides. Any other only prepares.
    #[prost(uint32, tag = "6")]
    pub decider: u32,
    /// For the decider: the partitions that have prepared.
    #[prost(uint32, repeated, tag = "7")]
    pub participants: Vec<u32>,
    /// The inode that a retry of the operation must report.
    #[prost(fixed64, tag = "8")]
    pub result: u64,
    /// A directory starts to split when it has this many entries.
    #[prost(uint32, tag = "9")]
    pub split_entries: u32,
}

/// A condition and a change of one record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Step {
    /// The inode, or the directory of the entry or stripe.
    #[prost(fixed64, tag = "1")]
    pub inode: u64,
    /// The change.
    #[prost(oneof = "Action", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub action: Option<Action>,
}

/// See [`Step`].
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Action {
    /// Gives a name another inode.
    #[prost(message, tag = "2")]
    Name(SetName),
    /// Records the state of a name on the backing file system. `current` is ignored.
    #[prost(message, tag = "3")]
    Published(NamedEntry),
    /// Adds an inode whose number is unused. A directory also gets its stripe.
    #[prost(message, boxed, tag = "4")]
    Create(Box<Inode>),
    /// Adds, moves or removes a link of an inode that has one.
    #[prost(message, tag = "5")]
    Link(Link),
    /// Changes an inode's attributes.
    #[prost(message, boxed, tag = "6")]
    Update(Box<Update>),
    /// Copies a directory's attributes to a stripe.
    #[prost(message, tag = "7")]
    Access(Access),
    /// Removes an empty stripe of a directory that has this many, or 0 if it is not split.
    #[prost(uint32, tag = "8")]
    RemoveStripe(u32),
    /// Replaces the stripe of a directory that is splitting, or adds a further one.
    #[prost(message, boxed, tag = "9")]
    Split(Box<Split>),
    /// Counts a directory's move in the root, if there have been this many. Two moves that each
    /// found no cycle could otherwise form one.
    #[prost(uint64, tag = "10")]
    Move(u64),
    /// Replaces the root's publisher.
    #[prost(message, tag = "11")]
    Publisher(SetPublisher),
}

/// See [`Action::Name`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetName {
    /// The name.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// The inode that it must have, or 0.
    #[prost(fixed64, tag = "2")]
    pub expected: u64,
    /// Its new inode, or 0.
    #[prost(fixed64, tag = "3")]
    pub new: u64,
    /// The type of that inode, as in `d_type`.
    #[prost(uint32, tag = "4")]
    pub kind: u32,
    /// The caller.
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    /// The mode, the owner and the group that the directory must have. They permit the change.
    #[prost(uint32, repeated, tag = "6")]
    pub access: Vec<u32>,
}

/// See [`Action::Link`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Link {
    /// 1 for a link, 0 for a rename and -1 for a removal.
    #[prost(sint32, tag = "1")]
    pub change: i32,
    /// The directory of the new or the removed name.
    #[prost(fixed64, tag = "2")]
    pub directory: u64,
    /// That name.
    #[prost(bytes = "vec", tag = "3")]
    pub name: Vec<u8>,
    /// For a removal by a rename: the inode that takes the name.
    #[prost(fixed64, tag = "4")]
    pub successor: u64,
}

/// See [`Action::Update`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Update {
    /// The version that the inode must have.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The new mode.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// The new owner.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The new group.
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// A new access time.
    #[prost(sfixed64, optional, tag = "5")]
    pub atime_ns: Option<i64>,
    /// A new modification time. That of a regular file changes through its file record instead.
    #[prost(sfixed64, optional, tag = "6")]
    pub mtime_ns: Option<i64>,
    /// New extended attributes. The other fields of this are ignored.
    #[prost(message, optional, tag = "7")]
    pub xattrs: Option<Rare>,
}

/// See [`Action::Access`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Access {
    /// The number of stripes that the directory must have, or 0 if it must not be split.
    #[prost(uint32, tag = "1")]
    pub stripes: u32,
    /// The mode.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// The owner.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The group.
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// The directory's mtime is being set.
    #[prost(bool, tag = "5")]
    pub resets_time: bool,
}

/// See [`Action::Split`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Split {
    /// The new stripe. Its first partition is the directory's own.
    #[prost(message, required, tag = "1")]
    pub stripe: Stripe,
    /// Its entries.
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<NamedEntry>,
}

/// See [`Action::Publisher`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetPublisher {
    /// The publisher that the root must have.
    #[prost(message, optional, tag = "1")]
    pub expected: Option<Publisher>,
    /// The new one.
    #[prost(message, optional, tag = "2")]
    pub new: Option<Publisher>,
}

/// See [`NameChange::Finish`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Finish {
    /// The transaction.
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    /// Its decision.
    #[prost(bool, tag = "2")]
    pub commits: bool,
}

/// See [`NameChange::Forget`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Sessions {
    /// Their ids.
    #[prost(fixed64, repeated, tag = "1")]
    pub ids: Vec<u64>,
    /// A session stays if it has an attempt from this tick or a later one.
    #[prost(uint64, tag = "2")]
    pub before_tick: u64,
}

/// See [`NameChange::Local`]. An absent field stays as it is.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Local {
    /// The tree.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// The inode.
    #[prost(fixed64, tag = "2")]
    pub inode: u64,
    /// See [`Inode::size`].
    #[prost(uint64, optional, tag = "3")]
    pub size: Option<u64>,
    /// See [`Inode::mtime_ns`].
    #[prost(sfixed64, optional, tag = "4")]
    pub mtime_ns: Option<i64>,
    /// See [`Inode::atime_ns`].
    #[prost(sfixed64, optional, tag = "5")]
    pub atime_ns: Option<i64>,
    /// A lower bound for [`Inode::ctime_ns`].
    #[prost(sfixed64, optional, tag = "6")]
    pub ctime_ns: Option<i64>,
    /// See [`Inode::backing`].
    #[prost(message, optional, tag = "7")]
    pub backing: Option<Backing>,
    /// See [`Inode::applied`].
    #[prost(uint32, optional, tag = "8")]
    pub applied: Option<u32>,
    /// Sets [`Inode::is_published`].
    #[prost(bool, tag = "9")]
    pub publishes: bool,
    /// Sets [`Inode::is_dropped`], if the inode has no links.
    #[prost(bool, tag = "10")]
    pub drops: bool,
    /// Removes the inode, if it has no links.
    #[prost(bool, tag = "11")]
    pub removes: bool,
    /// See [`Inode::open_tick`].
    #[prost(uint32, optional, tag = "12")]
    pub open_tick: Option<u32>,
}

/// The state of an attempt at a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Verdict {
    /// The attempt has no effect, and never will.
    Rejected = 0,
    /// Its keys are locked until its decision arrives.
    Prepared = 1,
    /// It has taken effect.
    Committed = 2,
    /// Another attempt of the operation has taken effect.
    Superseded = 3,
    /// The client has already received the operation's reply.
    Acknowledged = 4,
}

/// The result of a mutation.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NameOutcome {
    /// A [`Verdict`].
    #[prost(enumeration = "Verdict", tag = "1")]
    pub verdict: i32,
    /// The [`Transaction::result`] of the attempt that has taken effect.
    #[prost(fixed64, tag = "2")]
    pub result: u64,
    /// Its tree.
    #[prost(uint64, tag = "3")]
    pub tree: u64,
}

impl NameOutcome {
    /// An outcome without a result.
    pub fn of(verdict: Verdict) -> Self {
        Self { verdict: verdict.into(), result: 0, tree: 0 }
    }

    /// True if any attempt of the operation has taken effect.
    pub fn is_done(&self) -> bool {
        matches!(self.verdict(), Verdict::Committed | Verdict::Superseded)
    }
}

impl Encoded for NameMutation {
    fn encode(&self, out: &mut Writer) {
        put_bytes(out, &encode(self));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mutation = decode::<Self>(take_bytes(reader)?).ok();
        mutation.filter(|known| known.change.is_some()).ok_or(DecodeError::Field("name change"))
    }
}
