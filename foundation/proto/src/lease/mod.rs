//! Leases on trees. See invariant 21 (cached trees), and decisions 56 and 63.
//!
//! The *owner* of a tree is the primary of [`owner_of`]. A *holder*
//! is a client's cache, and has one lease for the whole tree. Each cached [`Answer`] depends on a
//! few opaque *keys*. Before a server changes anything in the tree, the owner *recalls* the affected
//! keys from all holders. Each recall advances the tree's [`Version`].
//!
//! # A holder
//!
//! 1. It keeps one [`RecallLog`] per tree, and one [`Watch`] in flight while it uses the tree.
//! 2. It applies the recalls of a [`WatchReply`] before it uses that reply's lease.
//! 3. It sends a [`Query`] only under a valid lease. The answer is good for the calls that began
//!    before the query was sent.
//! 4. It uses a cacheable answer for another call only under a valid lease, and only if
//!    [`RecallLog::is_current`]. This also rejects an answer that a recall has overtaken.
//! 5. It keeps its answers when the lease expires. The next watch revalidates all of them.
//! 6. It sends changes as ordinary `Namespace` requests, and keeps watching meanwhile, because its
//!    own changes are recalled from it too.
//!
//! An ordinary request is always correct. It is the fallback without a lease and after any failure.
//!
//! # The servers
//!
//! 1. A change starts only when each holder has acknowledged its recall, or its lease has expired.
//! 2. No answer is cacheable while one of its keys is changing, or its file may have a writer.
//! 3. A new owner grants no lease and admits no change until its predecessor's leases have expired.
//! 4. While a holder may have missed a recall, a removed file stays open for [`ABSENCE_MAX`].
//! 5. A file that enters a tree is not cached for [`LINGER_TIME`]. A change that takes longer than
//!    [`LOCATION_TIME`] finds its trees again.

pub mod directories;
mod recall_log;

use std::time::Duration;

use prost::Message;

pub use recall_log::RecallLog;

use crate::meta::{BfsHandle, Credentials, DirEntry, FoundEntry, PCapability, SignedHandle};
use crate::{Fid, PartitionId, RegionIndex, partition_of};

/// The longest time for which a holder can delay a change.
pub const LEASE: Duration = Duration::from_secs(5);
/// The owner replies to a [`Watch`] or a [`Change`] within this time.
pub const WAIT_MAX: Duration = Duration::from_millis(1_500);
/// A change relies for this long on the trees in which it has found its files.
pub const LOCATION_TIME: Duration = Duration::from_secs(1);
/// The hold of a move between trees lasts this long after its end, so that no change relies on the old
/// place any more. The excess over [`LOCATION_TIME`] allows for clock drift.
pub const LINGER_TIME: Duration = Duration::from_millis(1_100);
/// A holder that has missed a recall keeps its open files for this long, as a session does.
pub const ABSENCE_MAX: Duration = Duration::from_secs(60);
/// The size of the largest file that a holder opens without a request.
pub const CONTENTS_BYTES_MAX: u64 = 1 << 20;
/// Every answer depends on this key, without listing it.
pub const EVERYTHING: u64 = 0;

/// The bits of a [`Watch::holder`] that differ between the leases of one cache. The others are its
/// id as the holder of exclusive leases.
pub const LEASE_ID_MASK: u64 = 0xFFFF;

/// The key of one name in a directory. A collision of keys only causes a needless recall.
pub fn name_key(directory: Fid, name: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&[&directory.0.to_le_bytes(), name].concat())
}

/// The key of a file's attributes and contents. For a directory, it covers all answers in it.
pub fn file_key(fid: Fid) -> u64 {
    name_key(fid, b"")
}

/// The key of a directory's listing, and of the attributes that change with it.
pub fn listing_key(directory: Fid) -> u64 {
    name_key(directory, b"/")
}

/// The key of the exclusive lease on a directory of a write-back tree.
pub fn exclusive_key(directory: Fid) -> u64 {
    name_key(directory, b"//")
}

/// The key of the answers that a directory of a write-back tree has lent. See decision 63.
pub fn loan_key(directory: Fid) -> u64 {
    name_key(directory, b"/loan")
}

/// The key of all answers that the directories of a write-back tree have lent.
pub const LOANS: u64 = 1;

/// The partition whose primary owns the tree with this id.
pub fn owner_of(tree: u64, partitions: u32) -> PartitionId {
    partition_of(Fid(tree.into()), RegionIndex(0), partitions)
}

/// The partition whose primary caches the answers about a name. `directory` is `Fid(0)` for a
/// query without one.
pub fn partition_of_name(directory: Fid, name: &[u8], partitions: u32) -> PartitionId {
    let hash = xxhash_rust::xxh3::xxh3_128(name);
    partition_of(Fid(directory.0 ^ hash), RegionIndex(0), partitions)
}

/// A position in a tree's recalls. The default precedes all others.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Version {
    /// A nonzero random number that each new owner chooses.
    #[prost(fixed64, tag = "1")]
    pub term: u64,
    /// The number of recalls in the term.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
}

/// The recalls since the version in a request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Recalls {
    /// The owner's version.
    #[prost(message, required, tag = "1")]
    pub version: Version,
    /// The recalled keys, which may include [`EVERYTHING`].
    #[prost(fixed64, repeated, tag = "2")]
    pub keys: Vec<u64>,
}

/// `TreeWatch`: takes, renews or returns a lease, and acknowledges recalls. It needs no session.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Watch {
    /// The tree's id.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// A random id. The holder chooses a new one after a release, which may arrive late.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
    /// Neither the holder nor its kernel still uses an answer that was recalled up to this version.
    #[prost(message, required, tag = "3")]
    pub version: Version,
    /// If there is no newer recall, the owner waits up to [`WAIT_MAX`] for one.
    #[prost(bool, tag = "4")]
    pub wait: bool,
    /// Returns the lease, which the holder has stopped using. The reply is empty.
    #[prost(bool, tag = "5")]
    pub release: bool,
}

/// The reply to a [`Watch`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WatchReply {
    /// The holder applies and acknowledges these even if it gets no lease.
    #[prost(message, required, tag = "1")]
    pub recalls: Recalls,
    /// The lease lasts this long from the sending of the request, with clock drift allowed for.
    /// With 0, an earlier lease is not extended: the tree is starting, has ended, or has moved.
    #[prost(uint32, tag = "2")]
    pub lease_ms: u32,
}

/// `TreeQuery`: asks the primary of [`partition_of_name`] about a name, without following a link.
///
/// Only a directory can be named by its own handle. For another handle, a holder asks about the
/// name under which it found the file, and compares the FID.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Query {
    /// The tree's id.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// The version of the holder's log. The answer is at least as new.
    #[prost(message, required, tag = "2")]
    pub version: Version,
    /// The caller. The umask and the order of the groups do not matter.
    #[prost(message, required, tag = "3")]
    pub credentials: Credentials,
    /// A directory in the tree, or an ancestor of its root. It is "/" if absent. An ancestor answers
    /// only for itself and for the next name towards the root, and is not listed.
    #[prost(message, optional, tag = "4")]
    pub directory: Option<SignedHandle>,
    /// One name, or empty for the directory itself.
    #[prost(bytes = "vec", tag = "5")]
    pub name: Vec<u8>,
    /// The client's session, in which the server opens a file while it reads the contents.
    #[prost(fixed64, tag = "6")]
    pub session: u64,
    /// See [`Namespace::holder`](crate::meta::Namespace::holder). A write-back tree declines a query
    /// without one.
    #[prost(fixed64, tag = "7")]
    pub holder: u64,
    /// For [`Question::Contents`]: the form in which the holder wants them.
    #[prost(enumeration = "Wanted", tag = "8")]
    pub wanted: i32,
    /// Asks for [`Answer::page`].
    #[prost(bool, tag = "9")]
    pub with_page: bool,
    /// In a write-back tree: the holder claims no exclusive lease on the directory.
    #[prost(bool, tag = "13")]
    pub is_not_exclusive: bool,
    /// Without a question, the query is a lookup.
    #[prost(oneof = "Question", tags = "10, 11, 12")]
    pub question: Option<Question>,
}

/// A query other than a lookup.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Oneof)]
pub enum Question {
    /// The verdict of access(2) for this mode.
    #[prost(uint32, tag = "10")]
    Access(u32),
    /// The directory's page of names after this one. The query's name is empty.
    #[prost(bytes, tag = "11")]
    List(Vec<u8>),
    /// The verdict of an open for reading, the entry, and the data as [`Query::wanted`] says. The
    /// file must be regular, have no writer and fit [`CONTENTS_BYTES_MAX`]. Otherwise the query is
    /// declined, or answered like a lookup.
    #[prost(message, tag = "12")]
    Contents(()),
}

/// The forms of a file's data in an [`Answer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Wanted {
    /// The reply's payload is the whole file.
    Payload = 0,
    /// The payload may be left out if the answer has the places of all data.
    PlacesOrPayload = 1,
    /// The server reads no data.
    Places = 2,
    /// The same after a prestage, which has outdated the places in the server's cache.
    NewPlaces = 3,
}

/// The reply to a [`Query`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Answer {
    /// There is no answer. The holder sends an ordinary request.
    #[prost(bool, tag = "1")]
    pub is_declined: bool,
    /// The answer reflects all changes up to this version, which may be ahead of the holder's.
    #[prost(message, required, tag = "2")]
    pub version: Version,
    /// The keys whose recall ends the answer. If there is none, the answer is not cacheable.
    #[prost(fixed64, repeated, tag = "3")]
    pub keys: Vec<u64>,
    /// 0, `ENOENT` or `EACCES`. Any other error fails the request.
    #[prost(int32, tag = "4")]
    pub errno: i32,
    /// For a lookup and for contents: the file, with the names of its extended attributes.
    #[prost(message, optional, tag = "5")]
    pub entry: Option<FoundEntry>,
    /// For a lookup of a symbolic link: its text.
    #[prost(bytes = "vec", tag = "6")]
    pub link: Vec<u8>,
    /// A page of a listing, in byte order of the names.
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<DirEntry>,
    /// True if the page is the last.
    #[prost(bool, tag = "8")]
    pub last: bool,
    /// The proof for a [`Reopen`](crate::meta::Reopen) for reading, if the server has opened the file.
    #[prost(message, optional, tag = "9")]
    pub capability: Option<PCapability>,
    /// The CRC32C of the payload, which the holder verifies.
    #[prost(fixed32, tag = "10")]
    pub crc: u32,
    /// If this is present, the holder may open the file without having its data. It is the body of a
    /// [`LookupReply`](crate::LookupReply) for the whole file, or empty if the buffer lacks a part.
    /// A purge or a rebuild outdates it without a recall, and a read then fails.
    #[prost(bytes = "vec", optional, tag = "11")]
    pub places: Option<Vec<u8>>,
    /// The caller's lookups of other names in the directory, as far as the server has cached them.
    #[prost(message, repeated, tag = "12")]
    pub page: Vec<NamedAnswer>,
    /// True if the server has read the payload from the backing file system for this query.
    #[prost(bool, tag = "13")]
    pub is_read_through: bool,
}

impl Answer {
    /// The places of all the file's data, if they are known.
    pub fn known_places(&self) -> Option<&[u8]> {
        self.places.as_deref().filter(|places| !places.is_empty())
    }
}

/// One name of [`Answer::page`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NamedAnswer {
    /// The name.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// The answer to its lookup.
    #[prost(message, required, tag = "2")]
    pub answer: Answer,
}

/// `TreeChange`: a server asks the owner to recall keys, and to *hold* them, so that they are not
/// cached again. A repeated request renews the hold.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Change {
    /// The tree's id.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// The owner replies `Busy` until its annex has this epoch.
    #[prost(uint64, tag = "2")]
    pub annex_epoch: u64,
    /// A random id of the change.
    #[prost(fixed64, tag = "3")]
    pub id: u64,
    /// The keys. A request without any ends the hold.
    #[prost(fixed64, repeated, tag = "4")]
    pub keys: Vec<u64>,
    /// Those of the keys that no other change may hold at the same time.
    #[prost(fixed64, repeated, tag = "5")]
    pub exclusive: Vec<u64>,
    /// If this is not 0, only the cache with this id uses the one key, and never will again. The
    /// owner waits for no other, and holds nothing.
    #[prost(fixed64, tag = "6")]
    pub holder: u64,
    /// For the end of a hold: its keys stay out of the caches for [`LINGER_TIME`].
    #[prost(bool, tag = "7")]
    pub lingers: bool,
}

/// The reply to a [`Change`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ChangeReply {
    /// No holder uses the keys for this long from the sending of the request. With 0, the recall is
    /// incomplete, and the server repeats the request.
    #[prost(uint32, tag = "1")]
    pub held_ms: u32,
    /// A holder's lease has expired recently, so it may have opens of which no server knows.
    #[prost(bool, tag = "2")]
    pub has_absent_holder: bool,
}

/// `TreeFollow`: a server that caches answers fetches the owner's recalls. It needs no lease,
/// because each query names the version that it must have.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Follow {
    /// The tree's id.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// The version of the server's log.
    #[prost(message, required, tag = "2")]
    pub version: Version,
    /// A directory that the owner is to check for direct changes from now on.
    #[prost(message, optional, tag = "3")]
    pub directory: Option<BfsHandle>,
    /// See [`SignedHandle::location`].
    #[prost(bytes = "vec", tag = "4")]
    pub location: Vec<u8>,
}

/// The reply to a [`Follow`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FollowReply {
    /// The recalls.
    #[prost(message, required, tag = "1")]
    pub recalls: Recalls,
    /// The keys that changes hold.
    #[prost(fixed64, repeated, tag = "2")]
    pub held: Vec<u64>,
    /// True if the directory belongs to the tree, and is checked.
    #[prost(bool, tag = "3")]
    pub is_checked: bool,
    /// True once all servers have protocol 22. An older one would change lent answers without a recall.
    #[prost(bool, tag = "4")]
    pub may_lend: bool,
}

/// The reply to `FileCacheable`, whose request is a [`PFid`](crate::meta::PFid).
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FileCacheable {
    /// True if the file's size and contents cannot change without a recall.
    #[prost(bool, tag = "1")]
    pub is_cacheable: bool,
}
