//! Messages about data that more than K failures have made unreadable.

use prost::Message;

use crate::meta::{PFid, PPgId};

/// Why unsynced data cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Damage {
    /// The data is readable.
    None = 0,
    /// Too many members of its parity group are on nodes that are down. It returns with them.
    Offline = 1,
    /// Its parity group has more failed or corrupt members than parity blocks.
    Lost = 2,
    /// The range was recorded in an abandoned partition. It may have held unsynced data.
    Unknown = 3,
}

/// A byte of a file. Listings are in the order of these positions.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Position {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Offset in bytes.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

/// Asks a node for one page of the unreadable data in some partitions. Administrators only.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LostList {
    /// The partitions that remain to be listed.
    #[prost(uint32, repeated, tag = "1")]
    pub partitions: Vec<u32>,
    /// Where to continue in the first of them.
    #[prost(message, optional, tag = "2")]
    pub from: Option<Position>,
}

/// The reply to [`LostList`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LostListReply {
    /// The damaged files of the page. A file can appear again, with other ranges.
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<LostFile>,
    /// The number of leading partitions of the request that need no further page.
    #[prost(uint32, tag = "2")]
    pub finished: u32,
    /// The `from` of the next page.
    #[prost(message, optional, tag = "3")]
    pub next: Option<Position>,
    /// Partitions that this node does not serve, or that did not reply to it about their groups.
    #[prost(uint32, repeated, tag = "4")]
    pub unchecked: Vec<u32>,
}

/// A file with unreadable ranges.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LostFile {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The last name under which Burstbay saw the file, or empty. A user chose it.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// The ranges, in ascending order.
    #[prost(message, repeated, tag = "3")]
    pub ranges: Vec<LostRange>,
}

/// An unreadable range of a file.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LostRange {
    /// First offset in bytes.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// The exclusive end offset.
    #[prost(uint64, tag = "2")]
    pub end: u64,
    /// The reason: a [`Damage`], or [`Self::OUTDATED`].
    #[prost(enumeration = "Damage", tag = "3")]
    pub damage: i32,
}

impl LostRange {
    /// The range has data from before the rollback of its partition, and may have been overwritten
    /// since. It is readable once the loss is accepted.
    pub const OUTDATED: i32 = 4;
}

impl LostFile {
    /// Appends a range, and merges it with the last one if it continues that.
    pub fn push(&mut self, range: LostRange) {
        match self.ranges.last_mut() {
            Some(last) if last.end == range.start && last.damage == range.damage => {
                last.end = range.end;
            }
            _ => self.ranges.push(range),
        }
    }
}

/// Parity groups: the body of `GroupDamage` and `DropClean`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Groups {
    /// The groups.
    #[prost(message, repeated, tag = "1")]
    pub pgs: Vec<PPgId>,
}

/// The reply to `GroupDamage`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GroupDamageReply {
    /// One entry for each group of the request.
    #[prost(enumeration = "Damage", repeated, tag = "1")]
    pub damage: Vec<i32>,
}

/// Asks for the last known paths of files whose records are in one partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FilePaths {
    /// The files.
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<PFid>,
}

/// The reply to [`FilePaths`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FilePathsReply {
    /// One entry for each file of the request. It is empty if the path is unknown.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub paths: Vec<Vec<u8>>,
}

/// The records that a [`Survey`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Subject {
    /// Stubs of groups whose home was the abandoned partition.
    Stubs = 0,
    /// Regions with unsynced data whose file record was in the abandoned partition.
    Regions = 1,
    /// Files that may have had unsynced data in regions of the abandoned partition.
    Files = 2,
}

/// A recreated partition asks another one for a page of the records that refer to it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Survey {
    /// The recreated partition.
    #[prost(uint32, tag = "1")]
    pub abandoned: u32,
    /// The configuration number at which it was recreated.
    #[prost(uint64, tag = "2")]
    pub born: u64,
    /// The records to return.
    #[prost(enumeration = "Subject", tag = "3")]
    pub subject: i32,
    /// The page starts after this group. For [`Subject::Stubs`].
    #[prost(message, optional, tag = "4")]
    pub after: Option<PPgId>,
    /// The page starts at this position. For the other subjects.
    #[prost(message, optional, tag = "5")]
    pub from: Option<Position>,
}

/// The reply to [`Survey`]. The last page has neither `after` nor `from`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SurveyReply {
    /// For [`Subject::Stubs`].
    #[prost(message, repeated, tag = "1")]
    pub stubs: Vec<SurveyedStub>,
    /// For the other subjects.
    #[prost(message, repeated, tag = "2")]
    pub regions: Vec<SurveyedRegion>,
    /// The `after` of the next page.
    #[prost(message, optional, tag = "3")]
    pub after: Option<PPgId>,
    /// The `from` of the next page.
    #[prost(message, optional, tag = "4")]
    pub from: Option<Position>,
}

/// A participant's stub of a group.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SurveyedStub {
    /// The group's file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The encoded [`crate::PgDescriptor`].
    #[prost(bytes = "vec", tag = "2")]
    pub descriptor: Vec<u8>,
}

/// A region that has, or may have had, unsynced data.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SurveyedRegion {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The offset just past the data. The byte before it identifies the region.
    #[prost(uint64, tag = "2")]
    pub end: u64,
    /// log2 of the file's region size in bytes.
    #[prost(uint32, tag = "3")]
    pub region_log2: u32,
    /// The file's truncate epoch.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
}
