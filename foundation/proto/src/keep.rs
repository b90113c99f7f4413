//! The messages about kept directories, whose data stays in the buffer until a given time.

use prost::Message;

use crate::Failure;
use crate::engine::ReadBytes;
use crate::meta::{Credentials, FileOpen};

/// The duration of a keep if its user names none: 14 days.
pub const DEFAULT_SECONDS: u64 = 14 * 86_400;
/// The longest duration: 365 days.
pub const SECONDS_MAX: u64 = 365 * 86_400;

/// The body of `Kind::Keep`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepRequest {
    /// The caller.
    #[prost(message, required, tag = "1")]
    pub credentials: Credentials,
    /// `None` for an action of a later release.
    #[prost(oneof = "KeepAction", tags = "2, 3, 4, 5")]
    pub action: Option<KeepAction>,
}

/// The actions of [`KeepRequest`].
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum KeepAction {
    /// Returns the keeps whose paths the caller may see.
    #[prost(message, tag = "2")]
    List(()),
    /// Starts or renews the caller's keep of a directory, and returns it.
    #[prost(message, tag = "3")]
    Start(KeepStart),
    /// Ends the keeps of the directory with this path, and returns them.
    #[prost(bytes, tag = "4")]
    End(Vec<u8>),
    /// Returns only the figures of the caller's keep with this id. It fails if that has ended.
    #[prost(uint64, tag = "5")]
    Progress(u64),
}

/// See [`KeepAction::Start`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepStart {
    /// The directory.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The duration from now on, up to [`SECONDS_MAX`].
    #[prost(uint64, tag = "2")]
    pub seconds: u64,
}

/// The reply to [`KeepRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepReply {
    /// The keeps, sorted by path.
    #[prost(message, repeated, tag = "1")]
    pub keeps: Vec<KeepInfo>,
    /// The reason for a refusal. After a failed request, the client would try every server.
    #[prost(message, optional, tag = "2")]
    pub refusal: Option<Failure>,
}

/// A kept directory as users see it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepInfo {
    /// Identifies the keep. It is never 0 and never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The directory's path, without symbolic links.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// The user who keeps it.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The end, as a Unix time in milliseconds.
    #[prost(uint64, tag = "4")]
    pub expires_ms: u64,
    /// Rises with each renewal.
    #[prost(uint64, tag = "5")]
    pub revision: u64,
    /// The state in the servers' memory.
    #[prost(message, required, tag = "6")]
    pub figures: KeepFigures,
    /// For [`KeepAction::Start`] by the directory's owner: why its names are not cached.
    #[prost(string, optional, tag = "7")]
    pub tree_refusal: Option<String>,
}

/// The state of a keep that only the servers' memory holds. A restart or failover resets it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepFigures {
    /// The keep.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The bytes that readers have fetched from its files.
    #[prost(message, required, tag = "2")]
    pub reads: ReadBytes,
    /// The walk that is running or was the last to run.
    #[prost(message, optional, tag = "3")]
    pub latest: Option<KeepWalk>,
    /// The result of the last load.
    #[prost(message, optional, tag = "4")]
    pub loaded: Option<KeepWalk>,
    /// The keep's user, if the runner has contributed to the figures.
    #[prost(uint32, optional, tag = "5")]
    pub uid: Option<u32>,
}

/// The counts of one walk of a kept directory.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepWalk {
    /// The [`KeepInfo::revision`] at its start.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The regular files that the user may read.
    #[prost(uint64, tag = "2")]
    pub files: u64,
    /// Their total size.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The part of that which is kept and in the buffer.
    #[prost(uint64, tag = "4")]
    pub buffered_bytes: u64,
    /// The files and directories that the user may not read.
    #[prost(uint64, tag = "5")]
    pub unreadable: u64,
    /// The first failure. Only the keep's user gets it, because it can name a file.
    #[prost(message, optional, tag = "6")]
    pub failure: Option<Failure>,
    /// The symbolic links, which are not followed.
    #[prost(uint64, tag = "7")]
    pub symbolic_links: u64,
}

/// The body of `Kind::KeepSurvey`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KeepSurvey {
    /// A keep whose walk is complete, or 0. The files that this walk has left out are released.
    #[prost(uint64, tag = "1")]
    pub keep: u64,
    /// The tick at which that walk began.
    #[prost(uint64, tag = "2")]
    pub walk: u64,
}

/// The reply to [`KeepSurvey`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepSurveyReply {
    /// The figures. Each keep appears at most once.
    #[prost(message, repeated, tag = "1")]
    pub figures: Vec<KeepFigures>,
}

impl KeepSurveyReply {
    /// Merges the replies of shards or nodes.
    pub fn sum(replies: Vec<Self>) -> Self {
        let mut sums = std::collections::BTreeMap::<u64, KeepFigures>::new();
        for part in replies.into_iter().flat_map(|reply| reply.figures) {
            let sum = sums.entry(part.id).or_default();
            sum.id = part.id;
            sum.reads.buffer = sum.reads.buffer.saturating_add(part.reads.buffer);
            sum.reads.backing = sum.reads.backing.saturating_add(part.reads.backing);
            if part.uid.is_some() {
                *sum = KeepFigures { reads: sum.reads, ..part };
            }
        }
        Self { figures: sums.into_values().collect() }
    }
}

/// The body of `Kind::KeepFile`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepFile {
    /// The keep.
    #[prost(uint64, tag = "1")]
    pub keep: u64,
    /// The tick at which the walk began.
    #[prost(uint64, tag = "2")]
    pub walk: u64,
    /// The file, as a reader's open describes it. No open is registered.
    #[prost(message, required, tag = "3")]
    pub file: FileOpen,
}

/// The reply to [`KeepFile`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KeepFileReply {
    /// The file's bytes in the buffer.
    #[prost(uint64, tag = "1")]
    pub buffered_bytes: u64,
    /// The prestage is still running, and the caller repeats the request.
    #[prost(bool, tag = "2")]
    pub is_loading: bool,
}
