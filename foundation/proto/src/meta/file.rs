//! Requests to the partition that holds a file's record.

use prost::Message;

use super::{BfsHandle, BfsStamp, Credentials, NewTime, PCapability, PFid};

/// The state that a client needs to read and write an open file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileHandle {
    /// Permission for the data.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// log2 of the region size in bytes.
    #[prost(uint32, tag = "2")]
    pub region_log2: u32,
    /// Truncate epoch.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// Size in bytes, including dirty data.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// Id of this open in the file record. The client passes it to close.
    #[prost(uint64, tag = "5")]
    pub open_id: u64,
    /// Runs of 1,024 regions that are registered already: number = region / 1024.
    #[prost(uint32, repeated, tag = "6")]
    pub runs: Vec<u32>,
    /// The file's BFS handle, if the file was opened.
    #[prost(message, optional, tag = "7")]
    pub bfs_handle: Option<BfsHandle>,
    /// The fragment map and data of a small file that was opened for reading.
    #[prost(message, optional, tag = "8")]
    pub start: Option<FileStart>,
    /// The maximum file size in bytes, if the file was opened.
    #[prost(uint64, optional, tag = "12")]
    pub size_max: Option<u64>,
    /// The state of the file's contents, if the open requested it.
    #[prost(message, optional, tag = "13")]
    pub contents: Option<ContentsState>,
    /// If not 0: the open has a claim on the whole file, with this [`super::ClaimReply::stamp`].
    /// It is shared if the open is read-only. The id of its holder is `open_id`.
    #[prost(fixed64, tag = "14")]
    pub claim_stamp: u64,
}

/// Tells a client whether data that it cached during an earlier open is still valid.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ContentsState {
    /// The mtime in the file's record, as in [`FileState::mtime_ns`].
    #[prost(int64, tag = "1")]
    pub mtime_ns: i64,
    /// True if any later change of the contents also changes the file's size or times. That is not
    /// so while a client has the file open for writing.
    #[prost(bool, tag = "2")]
    pub is_settled: bool,
    /// The ctime to show, if only syncs have changed the one on the backing file system.
    #[prost(int64, optional, tag = "3")]
    pub kept_ctime_ns: Option<i64>,
    /// True if the file is quarantined, so that the reported size does not mark its end.
    #[prost(bool, tag = "4")]
    pub is_quarantined: bool,
    /// Present if the open holds off writers: the bytes that the backing file lacks.
    #[prost(uint64, optional, tag = "5")]
    pub held_unsynced_bytes: Option<u64>,
    /// For a reader, whether another session has the file open for writing. For a writer, whether
    /// another has it open only for reading.
    #[prost(bool, tag = "7")]
    pub has_counterpart: bool,
}

/// An open that a lookup has made delays new writers of its file for this long, or until its close.
/// The client can therefore use it for an open(2) that begins within this time.
pub const WRITER_HOLD: std::time::Duration = std::time::Duration::from_millis(20);

/// Sets a file's times. Sent by the session's partition to the file's partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileTimes {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub bfs_handle: BfsHandle,
    /// The caller's identity.
    #[prost(message, required, tag = "2")]
    pub credentials: Credentials,
    /// The new access time, if it changes.
    #[prost(message, optional, tag = "3")]
    pub atime: Option<NewTime>,
    /// The new modification time, if it changes.
    #[prost(message, optional, tag = "4")]
    pub mtime: Option<NewTime>,
    /// See [`FileRenamed::before`].
    #[prost(message, optional, tag = "5")]
    pub before: Option<FormerCtime>,
}

/// Sent with the open of a small file, so that reading it takes fewer requests or none.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileStart {
    /// Fragments up to the file's size: the body of a [`LookupReply`](crate::LookupReply).
    #[prost(bytes = "vec", tag = "1")]
    pub fragments: Vec<u8>,
    /// The data of the fragments' parity group, if there is only one and it is inline. Otherwise
    /// empty.
    #[prost(bytes = "vec", tag = "2")]
    pub contents: Vec<u8>,
}

/// Opens a file. Sent by the session's partition to the file's partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileOpen {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The file's BFS handle. All of its fields must match.
    #[prost(message, required, tag = "2")]
    pub bfs_handle: BfsHandle,
    /// The session it is opened for.
    #[prost(fixed64, tag = "3")]
    pub session: u64,
    /// The requested rights, already checked against the backing file system.
    #[prost(uint32, tag = "4")]
    pub rights: u32,
    /// The file's current size and mtime on the backing file system.
    #[prost(message, required, tag = "5")]
    pub stamp: BfsStamp,
    /// O_TRUNC.
    #[prost(bool, tag = "6")]
    pub truncate: bool,
    /// The user who owns the session. The capability is valid only on that user's connections.
    #[prost(uint32, optional, tag = "7")]
    pub owner: Option<u32>,
    /// Nonzero id of this open. A retry carries the same id, so that it counts as one open.
    #[prost(fixed64, tag = "8")]
    pub open_id: u64,
    /// The path, if the file is opened for writing, because its name will have to be made durable.
    /// Otherwise empty.
    #[prost(bytes = "vec", tag = "9")]
    pub path: Vec<u8>,
    /// The file's current ctime on the backing file system, in nanoseconds since 1970.
    #[prost(int64, tag = "10")]
    pub ctime_ns: i64,
    /// A tick from before `stamp` was read.
    #[prost(uint64, tag = "11")]
    pub tick: u64,
    /// True if the reply should have [`FileHandle::contents`].
    #[prost(bool, tag = "12")]
    pub with_contents: bool,
    /// The file's status on the backing file system, if the reply should have the kept ctime.
    #[prost(message, optional, tag = "13")]
    pub status: Option<BfsStatus>,
    /// If this open has created the file: the configuration at which the file's partition was last
    /// abandoned, in the sender's map. Otherwise 0.
    #[prost(uint64, tag = "14")]
    pub created_after: u64,
    /// The open succeeds even if the file is quarantined, because a truncate or a link may follow.
    #[prost(bool, tag = "15")]
    pub admits_quarantined: bool,
    /// The open waits for a removal of the file that is in flight, and fails if that succeeds.
    #[prost(bool, tag = "16")]
    pub awaits_removal: bool,
    /// This open has created the file.
    #[prost(bool, tag = "17")]
    pub is_new: bool,
    /// The user who opens the file.
    #[prost(uint32, optional, tag = "18")]
    pub uid: Option<u32>,
    /// See [`crate::qos::Payer::path`].
    #[prost(uint32, tag = "19")]
    pub path_rule: u32,
    /// A lookup makes this open. See [`WRITER_HOLD`].
    #[prost(bool, tag = "20")]
    pub is_ahead: bool,
    /// The file's owner on the backing file system.
    #[prost(message, optional, tag = "21")]
    pub file_owner: Option<super::FileOwner>,
    /// The file has a setuid or setgid bit that a write clears.
    #[prost(bool, tag = "22")]
    pub is_set_id: bool,
    /// The node that sends this as the primary of the session's partition, or 0.
    #[prost(uint32, tag = "23")]
    pub sender: u32,
    /// The epoch of that node's map.
    #[prost(uint64, tag = "24")]
    pub sender_epoch: u64,
    /// The open stands for those of a tree's absent holders. It outlasts its session, and ends after
    /// [`ABSENCE_MAX`](crate::lease::ABSENCE_MAX).
    #[prost(bool, tag = "25")]
    pub is_for_absent_holders: bool,
}

/// Requests the state of a file after checking it for an out-of-band change. Sent by the session's
/// partition for a stat.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileCheck {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The file's current size and mtime on the backing file system.
    #[prost(message, required, tag = "2")]
    pub stamp: BfsStamp,
    /// A tick from before `stamp` was read.
    #[prost(uint64, tag = "3")]
    pub tick: u64,
    /// The file's BFS handle.
    #[prost(message, required, tag = "4")]
    pub bfs_handle: BfsHandle,
    /// Also count bytes by state, if that is cheap and the file could have holes.
    #[prost(bool, tag = "5")]
    pub count_bytes: bool,
    /// The file's status on the backing file system, if the reply should have the kept ctime.
    #[prost(message, optional, tag = "6")]
    pub status: Option<BfsStatus>,
    /// The file's owner on the backing file system.
    #[prost(message, optional, tag = "7")]
    pub file_owner: Option<super::FileOwner>,
}

/// Reveals changes of a file's status on the backing file system.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BfsStatus {
    /// The ctime in nanoseconds since 1970.
    #[prost(int64, tag = "1")]
    pub ctime_ns: i64,
    /// A checksum of mode, owner, group and link count, which a sync does not change.
    #[prost(fixed32, tag = "2")]
    pub digest: u32,
}

/// Reports a file's new name, which labels recovered data. The reply is a [`FileState`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileRenamed {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The new path. It is empty to report another change of status.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// The rename has replaced another file.
    #[prost(bool, tag = "3")]
    pub has_replaced: bool,
    /// The file before a change that has left its contents alone.
    #[prost(message, optional, tag = "4")]
    pub before: Option<FormerCtime>,
}

/// A file's ctime on the backing file system, before a server changed its names or attributes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FormerCtime {
    /// In ns since 1970.
    #[prost(int64, tag = "1")]
    pub ctime_ns: i64,
    /// A tick before it was read.
    #[prost(uint64, tag = "2")]
    pub tick: u64,
}

/// Closes a file, raises its size, or makes its name durable.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileSize {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// Truncate epoch under which the size was reached. With a stale epoch, the size is ignored.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Size reached, in bytes; 0 for none.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// Number of bytes to reserve at the end of the file for an append. The reply gives the offset.
    #[prost(uint64, tag = "4")]
    pub append: u64,
    /// Make inode and name durable on the backing file system (first fsync of a file).
    #[prost(bool, tag = "5")]
    pub durable_name: bool,
    /// For a close: the id of the open.
    #[prost(uint64, tag = "6")]
    pub open_id: u64,
    /// Modification time of the application's last write, in ns since 1970; 0 for none.
    #[prost(int64, tag = "7")]
    pub mtime_ns: i64,
    /// For a close: the id of a holder whose claims end with it, or 0.
    #[prost(fixed64, tag = "8")]
    pub ends_holder: u64,
    /// For a close: the bytes that were read through the open, if any were.
    #[prost(message, optional, tag = "9")]
    pub reads: Option<crate::engine::ReadBytes>,
}

/// State of a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileState {
    /// Size in bytes, including dirty data.
    #[prost(uint64, tag = "1")]
    pub size: u64,
    /// Truncate epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// Modification time in nanoseconds since 1970, or 0 if the buffer has none on record.
    /// `i64::MIN + 1` stands for the time 0.
    #[prost(int64, tag = "3")]
    pub mtime_ns: i64,
    /// Offset of the range reserved for an append.
    #[prost(uint64, tag = "4")]
    pub append_at: u64,
    /// True if the buffer has a record of the file.
    #[prost(bool, tag = "5")]
    pub known: bool,
    /// Bytes by state, if requested.
    #[prost(message, optional, tag = "6")]
    pub bytes: Option<ByteCounts>,
    /// Pinned.
    #[prost(bool, tag = "7")]
    pub pinned: bool,
    /// True if the file has dirty data in the buffer and was also changed on the backing file
    /// system.
    #[prost(bool, tag = "8")]
    pub conflict: bool,
    /// log2 of the region size in bytes.
    #[prost(uint32, tag = "9")]
    pub region_log2: u32,
    /// Runs of 1,024 regions that are registered as a whole.
    #[prost(uint32, repeated, tag = "10")]
    pub runs: Vec<u32>,
    /// The file's BFS handle, for other servers.
    #[prost(message, optional, tag = "11")]
    pub binding: Option<BfsHandle>,
    /// True if the latest truncate has not been applied to the backing file system yet.
    #[prost(bool, tag = "12")]
    pub truncating: bool,
    /// True if a client has the file open, or might have because the grace period after a restart
    /// is still running.
    #[prost(bool, tag = "13")]
    pub open: bool,
    /// For each partly registered run, the first region that is not registered.
    #[prost(uint32, repeated, tag = "14")]
    pub run_ends: Vec<u32>,
    /// With `bytes`: the slices that hold the file's data, as the map names them. It is empty if
    /// the cluster has only the default slice.
    #[prost(string, repeated, tag = "15")]
    pub slices: Vec<String>,
    /// In the reply to `FileCheck`: the ctime to show, if only syncs have changed the one on the
    /// backing file system.
    #[prost(int64, optional, tag = "24")]
    pub kept_ctime_ns: Option<i64>,
    /// In the reply to `FileCheck`: the file may have been deleted since its lookup, and its record
    /// dropped. The size and times from the backing file system are then valid only if the name
    /// still refers to the file.
    #[prost(bool, tag = "25")]
    pub may_be_deleted: bool,
    /// True if the file is in a kept directory, so that no purge drops its clean data.
    #[prost(bool, tag = "26")]
    pub kept: bool,
    /// Before a removal: the file is younger than `sync-age`, and was synced only as a successor.
    #[prost(bool, tag = "27")]
    pub is_young_successor: bool,
}

/// The reply to `RegionSlices`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegionSlices {
    /// The slices, as the map names them.
    #[prost(string, repeated, tag = "1")]
    pub slices: Vec<String>,
    /// The device space of the region's data and its parity, by slice.
    #[prost(btree_map = "string, uint64", tag = "2")]
    pub bytes: std::collections::BTreeMap<String, u64>,
}

/// Bytes of a file, region or cluster by state.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ByteCounts {
    /// Stored only in the buffer.
    #[prost(uint64, tag = "1")]
    pub dirty: u64,
    /// Being synchronized.
    #[prost(uint64, tag = "2")]
    pub pending: u64,
    /// Identical on the backing file system.
    #[prost(uint64, tag = "3")]
    pub clean: u64,
    /// Clean and released. The space can be reclaimed at any time.
    #[prost(uint64, tag = "4")]
    pub deletable: u64,
    /// The offset just past the highest buffered byte.
    #[prost(uint64, tag = "5")]
    pub end: u64,
    /// Number of fragments.
    #[prost(uint64, tag = "6")]
    pub fragments: u64,
    /// Number of parity groups.
    #[prost(uint64, tag = "7")]
    pub groups: u64,
    /// The part of `dirty` whose fragments were lost with an abandoned partition.
    #[prost(uint64, tag = "8")]
    pub unknown: u64,
}

impl ByteCounts {
    /// The counts of two disjoint sets of regions together.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            unknown: self.unknown + other.unknown,
            dirty: self.dirty + other.dirty,
            pending: self.pending + other.pending,
            clean: self.clean + other.clean,
            deletable: self.deletable + other.deletable,
            end: self.end.max(other.end),
            fragments: self.fragments + other.fragments,
            groups: self.groups + other.groups,
        }
    }
}

/// Requests the state of a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileStat {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// Also count bytes by state. This queries every region.
    #[prost(bool, tag = "2")]
    pub counts: bool,
    /// Also summarize the truncates after this epoch, for a region that missed some. The reply's
    /// `epoch` is the latest one, and its `size` is the smallest size among them (`u64::MAX` if
    /// there is none).
    #[prost(uint64, optional, tag = "3")]
    pub truncates_after: Option<u64>,
    /// The sender, a server, is about to remove the file's last link.
    #[prost(bool, tag = "4")]
    pub before_removal: bool,
    /// The sender, a server, begins or ends its turn to remove a link of the file. The request
    /// fails with `EAGAIN` during the turn of another operation.
    #[prost(message, optional, tag = "5")]
    pub turn: Option<super::RemovalTurn>,
    /// What the sender, a server, needs done about the file's setuid and setgid bits.
    #[prost(enumeration = "SetIdStep", tag = "6")]
    pub set_id: i32,
}

/// See [`FileStat::set_id`]. The reply has the file's state from before the step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum SetIdStep {
    /// Nothing.
    None = 0,
    /// A user other than root is about to commit: clear the bits.
    BeforeCommit = 1,
    /// The bits are about to be set: have the writers commit what they have buffered.
    BeforeChmod = 2,
    /// The bits have been set: make the next commit check them.
    AfterChmod = 3,
}

/// Registers the first regions of a run of 1,024.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileRegions {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// Number of the run: region / 1024.
    #[prost(uint32, tag = "2")]
    pub run: u32,
    /// Number of regions to register from the start of the run, 1 to 1,024. Truncate, unlink and
    /// sync contact every registered region, so a small file should not register them all.
    #[prost(uint32, tag = "3")]
    pub regions: u32,
}

/// Truncates a file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileTruncate {
    /// Permission.
    #[prost(message, required, tag = "1")]
    pub capability: PCapability,
    /// New size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The session. With `sequence`, it identifies a retry, so that the truncate is applied once.
    #[prost(fixed64, tag = "3")]
    pub session: u64,
    /// Sequence number within the session.
    #[prost(uint64, tag = "4")]
    pub sequence: u64,
}

/// Reports that a file may have lost a link.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FileDrop {
    /// The file.
    #[prost(message, required, tag = "1")]
    pub fid: PFid,
    /// The file's BFS handle.
    #[prost(message, required, tag = "2")]
    pub bfs_handle: BfsHandle,
    /// True if the sender has evidence that it removed the file's last link.
    #[prost(bool, tag = "3")]
    pub last_link: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_state_keeps_the_tags_of_the_reply_to_a_check() {
        let state = FileState {
            size: 7,
            kept_ctime_ns: Some(9),
            may_be_deleted: true,
            ..FileState::default()
        };
        assert_eq!(state.encode_to_vec(), [0x08, 7, 0xC0, 0x01, 9, 0xC8, 0x01, 1]);
    }
}
