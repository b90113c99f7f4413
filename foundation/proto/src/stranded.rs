//! Messages about stranded files: files that have unsynced changes in the buffer, but cannot be
//! reached on the backing file system. They also cover *retained* data, which the buffer keeps for a
//! limited time after its file was replaced, deleted or emptied.

use prost::Message;

use crate::meta::{BfsStamp, ByteCounts, Credentials, FileOwner, PCapability, PFid};

/// The most paths in [`StrandedList::below`].
pub const BELOW_MAX: usize = 64;

/// An absolute path and the directories above it, up to the root.
pub fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(path), |path| {
        let slash = path.iter().rposition(|byte| *byte == b'/').filter(|_| path.len() > 1)?;
        Some(&path[..slash.max(1)])
    })
}

/// The stranded files that a node knows of, in the partitions that it serves.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct StrandedTotals {
    /// Number of files.
    #[prost(uint64, tag = "1")]
    pub files: u64,
    /// Their dirty and pending bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// Checks a page of a partition's files on the backing file system, and lists the stranded ones.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StrandedList {
    /// The caller. Unless `below` is given, an ordinary user sees only their own files.
    #[prost(message, required, tag = "1")]
    pub credentials: Credentials,
    /// The session for which the capabilities are issued.
    #[prost(fixed64, tag = "2")]
    pub session: u64,
    /// The page starts after this file.
    #[prost(message, optional, tag = "3")]
    pub after: Option<PFid>,
    /// Checks only this file, and fails unless it is stranded.
    #[prost(message, optional, tag = "4")]
    pub only: Option<PFid>,
    /// Checks only the unsynced files whose last names are at or below these paths. The reply has only
    /// their paths and bytes, as far as the caller may see them.
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub below: Vec<Vec<u8>>,
    /// Also lists retained data.
    #[prost(bool, tag = "6")]
    pub with_retained: bool,
}

/// The reply to [`StrandedList`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StrandedListReply {
    /// The stranded files of the page, in order of their ids.
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<StrandedFile>,
    /// The `after` of the next page, unless this page is the last.
    #[prost(message, optional, tag = "2")]
    pub next: Option<PFid>,
    /// Number of files in the page that could not be checked.
    #[prost(uint64, tag = "3")]
    pub unchecked: u64,
    /// The reason for one of them.
    #[prost(string, tag = "4")]
    pub problem: String,
    /// Replaces `files` if the request has [`StrandedList::with_retained`].
    #[prost(message, repeated, tag = "5")]
    pub recoverable: Vec<RecoverableFile>,
}

impl StrandedListReply {
    /// Adds a file in the form that the request asks for.
    pub fn add(&mut self, request: &StrandedList, file: RecoverableFile) {
        if request.with_retained {
            self.recoverable.push(file);
        } else {
            self.files.push(file.file);
        }
    }

    /// Removes and returns the files of both forms.
    pub fn take_files(&mut self) -> Vec<RecoverableFile> {
        self.files.drain(..).map(RecoverableFile::from).chain(self.recoverable.drain(..)).collect()
    }
}

/// Why the buffer has data that no file shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
#[non_exhaustive]
pub enum Cause {
    /// The file has unsynced changes, and was deleted or replaced directly. It is kept until a user
    /// discards it. All other causes are those of retained data.
    Stranded = 0,
    /// The file had unsynced changes, and was replaced through the buffer.
    Replaced = 1,
    /// The file has clean data, and was deleted or replaced directly.
    Deleted = 2,
    /// The file has clean data, and was emptied directly.
    Emptied = 3,
}

/// A stranded file, or one with retained data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StrandedFile {
    /// Names the file, and permits the caller to read its buffered data.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// The last name under which Burstbay saw the file, or empty. A user chose it.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// Size in bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// Modification time, in nanoseconds since 1970.
    #[prost(int64, tag = "4")]
    pub mtime_ns: i64,
    /// Buffered bytes by state.
    #[prost(message, required, tag = "5")]
    pub bytes: ByteCounts,
    /// Below this offset, bytes that are not buffered were on the backing file system. From this
    /// offset on, they are zeros.
    #[prost(uint64, tag = "6")]
    pub backing_end: u64,
    /// The file as Burstbay last saw it on the backing file system. Absent after a conflict.
    #[prost(message, optional, tag = "7")]
    pub stamp: Option<BfsStamp>,
    /// True if a client has the file open, and may still write to it.
    #[prost(bool, tag = "8")]
    pub open: bool,
    /// log2 of the region size in bytes.
    #[prost(uint32, tag = "9")]
    pub region_log2: u32,
    /// The regions that can hold data, in ascending order.
    #[prost(message, repeated, tag = "10")]
    pub regions: Vec<RegionSpan>,
    /// Truncate epoch.
    #[prost(uint64, tag = "11")]
    pub epoch: u64,
    /// The size of an unfinished truncate. A region with an older epoch has not applied it.
    #[prost(uint64, optional, tag = "12")]
    pub truncating: Option<u64>,
}

/// A file whose data can be recovered, and why and by whom.
#[derive(Clone, PartialEq, Eq, Message)]
#[non_exhaustive]
pub struct RecoverableFile {
    /// The file and its data.
    #[prost(message, required, tag = "1")]
    pub file: StrandedFile,
    /// A [`Cause`].
    #[prost(enumeration = "Cause", tag = "2")]
    pub cause: i32,
    /// The file's owner, unless its stored record has none.
    #[prost(message, optional, tag = "3")]
    pub owner: Option<FileOwner>,
    /// For retained data: the time until it is dropped, in seconds.
    #[prost(uint64, optional, tag = "4")]
    pub seconds_left: Option<u64>,
}

impl From<StrandedFile> for RecoverableFile {
    /// Describes a stranded file whose owner is unknown.
    fn from(file: StrandedFile) -> Self {
        Self { file, ..Self::default() }
    }
}

impl std::ops::Deref for RecoverableFile {
    type Target = StrandedFile;

    fn deref(&self) -> &StrandedFile {
        &self.file
    }
}

impl StrandedFile {
    /// The file's id.
    pub fn fid(&self) -> crate::Fid {
        self.capability.fid.into()
    }

    /// The bytes that exist only in the buffer.
    pub const fn dirty_bytes(&self) -> u64 {
        self.bytes.dirty.saturating_add(self.bytes.pending)
    }

    /// All buffered bytes.
    pub const fn buffered_bytes(&self) -> u64 {
        let dirty = self.dirty_bytes().saturating_sub(self.bytes.unknown);
        dirty.saturating_add(self.bytes.clean).saturating_add(self.bytes.deletable)
    }
}

/// Consecutive regions of a file.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RegionSpan {
    /// The first region.
    #[prost(uint32, tag = "1")]
    pub first: u32,
    /// Number of regions.
    #[prost(uint32, tag = "2")]
    pub count: u32,
}

/// Drops a stranded file from the buffer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StrandedDiscard {
    /// The caller, who must be the file's owner or an administrator.
    #[prost(message, required, tag = "1")]
    pub credentials: Credentials,
    /// The file.
    #[prost(message, required, tag = "2")]
    pub fid: PFid,
    /// An earlier attempt may have taken effect, so an unknown file is not an error.
    #[prost(bool, tag = "3")]
    pub is_retry: bool,
    /// Also drops an unreachable file that has no unsynced changes, and retained data.
    #[prost(bool, tag = "4")]
    pub even_if_clean: bool,
}

/// Asks a node which of these files are being unlinked or replaced by one of its sessions. The
/// reply is the same message with only those files.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RemovalQuery {
    /// The epoch of the sender's cluster map. If all replies are for one epoch, they cover every
    /// partition.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The files.
    #[prost(message, repeated, tag = "2")]
    pub files: Vec<PFid>,
}
