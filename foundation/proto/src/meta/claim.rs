//! Claims on byte ranges, which keep the opens of a file coherent. See invariant 27 (claims).
//!
//! A *holder* is one client's use of one file. It has at most one [`ClaimRequest`] and one
//! [`ClaimWatch`] in flight.

use std::ops::Range;
use std::time::Duration;

use prost::Message;

use super::{PCapability, PFid};

/// A holder may use its claims for this long after it has sent a request that the primary accepts.
pub const CLAIM_TERM: Duration = Duration::from_secs(3);
/// The primary may break the claims of a holder that has sent nothing for this long.
pub const CLAIM_SILENCE: Duration = Duration::from_secs(8);
/// The most ranges in one list of a message.
pub const CLAIM_RANGES_MAX: usize = 8_192;
/// The most entries in [`ClaimRequest::wants`].
pub const CLAIM_WANTS_MAX: usize = 1_024;
/// The most entries in [`ReadersWatch::holders`].
pub const WATCHED_READERS_MAX: usize = 1_024;
/// All offsets of a file.
pub const WHOLE_FILE: Range<u64> = 0..u64::MAX;

/// A range of bytes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ClaimRange {
    /// The first offset.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// The offset after the last one.
    #[prost(uint64, tag = "2")]
    pub end: u64,
}

impl ClaimRange {
    /// The bytes.
    pub const fn bytes(&self) -> Range<u64> {
        self.start..self.end
    }
}

impl From<Range<u64>> for ClaimRange {
    fn from(range: Range<u64>) -> Self {
        Self { start: range.start, end: range.end }
    }
}

/// The purpose of a [`ClaimWant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ClaimMode {
    /// An exclusive claim, for buffered writes and cached reads.
    Write = 0,
    /// A claim on everything from the end of the file on, which appenders share.
    Append = 1,
    /// No claim. The primary confirms that the earlier writes of other holders in the range are
    /// committed. If the range ends beyond the size, it confirms the size too.
    Check = 2,
    /// Like [`Self::Check`]. The reply may add a shared claim for cached reads.
    Read = 3,
}

/// The need of one call that waits.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ClaimWant {
    /// A [`ClaimMode`].
    #[prost(enumeration = "ClaimMode", tag = "1")]
    pub mode: i32,
    /// The bytes of the call. An append ignores them.
    #[prost(message, required, tag = "2")]
    pub range: ClaimRange,
    /// The ticket of the last refusal, or 0. A check or a read does not wait for claims that are
    /// newer than its ticket, so that a busy writer cannot starve it.
    #[prost(uint64, tag = "3")]
    pub ticket: u64,
    /// The call comes from a read-only open. It never costs a stopped writer its data.
    #[prost(bool, tag = "4")]
    pub is_read_only: bool,
    /// The bytes go into a page cache. A read then waits until it gets a shared claim. The primary
    /// also confirms the size, because the pages may refer to later ones.
    #[prost(bool, tag = "5")]
    pub is_for_pages: bool,
}

/// The claims that a holder had, for a primary that does not know it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reclaim {
    /// The newest truncate epoch in which the claims are known to be unbroken.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The exclusive claims.
    #[prost(message, repeated, tag = "2")]
    pub ranges: Vec<ClaimRange>,
    /// The time since a primary last renewed the claims, in milliseconds.
    #[prost(uint64, tag = "3")]
    pub silent_ms: u64,
    /// The holder has the whole file, so no other can have buffered data.
    #[prost(bool, tag = "4")]
    pub is_whole: bool,
    /// The file was not empty when the holder last heard of its size.
    #[prost(bool, tag = "5")]
    pub had_data: bool,
}

/// Releases, renews and requests claims. The primary replies at once.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimRequest {
    /// The permission of an open. Only a holder whose wants are all read-only may lack the right to
    /// write.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The holder's id.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
    /// Rises with each attempt. The primary ignores a request that a later one has overtaken.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// The [`ClaimReply::stamp`] of the holder's claims, or 0 if it has none.
    #[prost(fixed64, tag = "4")]
    pub stamp: u64,
    /// The holder no longer uses these bytes. A claim for appends that overlaps them ends as a whole.
    #[prost(message, repeated, tag = "5")]
    pub releases: Vec<ClaimRange>,
    /// The calls that wait.
    #[prost(message, repeated, tag = "6")]
    pub wants: Vec<ClaimWant>,
    /// Ranges that the holder expects to write. It gets each up to the first claim of another.
    #[prost(message, repeated, tag = "7")]
    pub ahead: Vec<ClaimRange>,
    /// Present after the primary has rejected the stamp.
    #[prost(message, optional, tag = "8")]
    pub reclaim: Option<Reclaim>,
    /// The sender has been running through [`CLAIM_SILENCE`] of the silence of any holder that has
    /// been silent for this many milliseconds. The two are thus not suspended together.
    #[prost(uint64, optional, tag = "9")]
    pub break_after_ms: Option<u64>,
    /// The holder releases all its claims, and ends.
    #[prost(bool, tag = "10")]
    pub is_last: bool,
}

/// Renews a holder's claims, and waits until it has a reason to send a [`ClaimRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimWatch {
    /// As in a [`ClaimRequest`].
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The holder's id.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
    /// The [`ClaimReply::stamp`] of its claims.
    #[prost(fixed64, tag = "3")]
    pub stamp: u64,
    /// The longest wait, in milliseconds.
    #[prost(uint32, tag = "4")]
    pub wait_ms: u32,
}

/// One holder in a [`ReadersWatch`]. Only that holder knows its stamp, so it needs no capability.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct WatchedReader {
    /// Its file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Its id.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
    /// The [`ClaimReply::stamp`] of its claims.
    #[prost(fixed64, tag = "3")]
    pub stamp: u64,
}

/// Renews the claims of holders that only read, and waits until any of them has a recall.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReadersWatch {
    /// The holders, whose files are in one partition.
    #[prost(message, repeated, tag = "1")]
    pub holders: Vec<WatchedReader>,
    /// The longest wait, in milliseconds.
    #[prost(uint32, tag = "2")]
    pub wait_ms: u32,
}

/// The reply to a [`ReadersWatch`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReadersWatchReply {
    /// For each holder: false if it has a recall, or if its stamp is unknown.
    #[prost(bool, repeated, tag = "1")]
    pub is_renewed: Vec<bool>,
}

/// The size of a file, with the truncate epoch in which it applies.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ClaimedSize {
    /// The truncate epoch.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
}

/// The reply to a [`ClaimRequest`] or a [`ClaimWatch`]. The latter has only the first three fields.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimReply {
    /// Identifies the primary's record of the holder. It is 0 if the request's stamp is unknown.
    /// The request then had no effect, and the holder must reclaim.
    #[prost(fixed64, tag = "1")]
    pub stamp: u64,
    /// The holder's claims are unbroken in this truncate epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The holder must commit its data in these ranges, and release them.
    #[prost(message, repeated, tag = "3")]
    pub recalled: Vec<ClaimRange>,
    /// For each want: 0 if it is granted, and otherwise its ticket.
    #[prost(uint64, repeated, tag = "4")]
    pub tickets: Vec<u64>,
    /// The new exclusive claims.
    #[prost(message, repeated, tag = "5")]
    pub granted: Vec<ClaimRange>,
    /// The new shared claims, for cached reads.
    #[prost(message, repeated, tag = "6")]
    pub read: Vec<ClaimRange>,
    /// The start of the holder's claim for appends, if the request has gained one.
    #[prost(uint64, optional, tag = "7")]
    pub append_from: Option<u64>,
    /// Absent during a truncate, and for a quarantined file.
    #[prost(message, optional, tag = "8")]
    pub size: Option<ClaimedSize>,
    /// The file has a writer that does not claim. The holder must commit each write, and must not
    /// use its caches.
    #[prost(bool, tag = "9")]
    pub is_strict: bool,
    /// The reclaimed claims may have been broken, so the holder must not commit its data.
    #[prost(bool, tag = "10")]
    pub is_broken: bool,
    /// False for a primary of protocol 21, which keeps only one shared claim for each holder.
    #[prost(bool, tag = "11")]
    pub keeps_all_reads: bool,
    /// Describes a writer that is in the way of a read-only want, and is connected but silent.
    #[prost(string, optional, tag = "12")]
    pub stopped_writer: Option<String>,
    /// Readers have just delayed a writer. The holder must not repeat its read-only wants for this
    /// many microseconds.
    #[prost(uint32, tag = "13")]
    pub pause_us: u32,
}

/// A holder that a primary had when it handed over its partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FormerHolder {
    /// Its file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Its id.
    #[prost(fixed64, tag = "2")]
    pub holder: u64,
    /// The sequence number of its latest request.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// Its claims are unbroken, whatever fences the file has had.
    #[prost(bool, tag = "4")]
    pub is_unbroken: bool,
    /// The session of its latest request.
    #[prost(fixed64, tag = "5")]
    pub session: u64,
    /// It has only read, so its claims end with its term.
    #[prost(bool, tag = "6")]
    pub is_reader: bool,
}

/// All holders of a partition, from a primary that grants no further claim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClaimHandover {
    /// The sender's configuration. The list applies only to a tenure that begins with the next one.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The holders.
    #[prost(message, repeated, tag = "2")]
    pub holders: Vec<FormerHolder>,
    /// The rest of the sender's own grace period, in which holders of an earlier primary that it
    /// does not know may still reclaim.
    #[prost(uint32, tag = "3")]
    pub incomplete_ms: u32,
    /// No file can have a holder that the list lacks, not even one that is stopped.
    #[prost(bool, tag = "4")]
    pub is_complete: bool,
    /// The files that have replaced a saved one, and must be synced soon after their close.
    #[prost(message, repeated, tag = "5")]
    pub overwritten: Vec<PFid>,
}
