//! Logged mutations of file records, and their encoding.

use std::sync::Arc;

use bb_bfs::process_id::ProcessId;
use bb_proto::Writer;
use bb_proto::meta::{BfsStamp, FileOwner};
use bb_proto::{ClientSequence, DecodeError, Fid, OpId, Reader, SessionId, TruncateEpoch};

use super::queued::QueuedOperation;
use super::record::{
    HandleKey, RUN_REGIONS, Retention, put_i64, put_option, put_stamp, take_i64, take_kept_ctime,
    take_option, take_path, take_stamp,
};
use crate::table::{
    Encoded, put_bytes, put_u8, put_u32, put_u64, take_bool, take_u8, take_u32, take_u64,
};

/// A mutation of one file's record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileMutation {
    /// The file.
    pub fid: Fid,
    /// The change.
    pub change: FileChange,
}

/// A change to a file record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileChange {
    /// Creates the record if it does not exist.
    Create {
        /// The file's identity. An existing record must match it exactly.
        key: HandleKey,
        /// log2 of the region size of a new record, in bytes.
        region_log2: u8,
        /// Truncate epoch of a new record: see [`super::FileTable::first_epoch`].
        epoch: TruncateEpoch,
        /// The file's size and mtime on the BFS.
        stamp: BfsStamp,
        /// The file's name, if it is opened for writing.
        path: Option<Arc<[u8]>>,
        /// The file's owner, from format 21 on.
        owner: Option<FileOwner>,
    },
    /// Registers the first regions of a run. Only registered regions can hold data.
    Register {
        /// The run.
        run: u32,
        /// Number of regions, counted from the start of the run.
        regions: u32,
    },
    /// Raises the size, if the epoch is still the current one.
    RaiseSize {
        /// The truncate epoch in which the size was reached.
        epoch: TruncateEpoch,
        /// The new size, or 0 to leave it unchanged.
        size: u64,
        /// The new modification time, or 0 to leave it unchanged.
        mtime_ns: i64,
    },
    /// Reserves a range at the end of the file for an append. See `FileSize::append`.
    Append {
        /// Length in bytes.
        len: u64,
    },
    /// Reserves a range at the end of the file for an append, shortened to the maximum file size.
    AppendUpTo {
        /// Length in bytes.
        len: u64,
        /// The maximum file size in bytes.
        size_max: u64,
    },
    /// The intent to truncate. See invariant 7 (truncate).
    TruncateBegin {
        /// The new size.
        size: u64,
        /// The requesting session.
        session: SessionId,
        /// The request's sequence number in that session.
        sequence: ClientSequence,
        /// The process that will call the BFS. See invariant 10 (fencing).
        process: ProcessId,
    },
    /// The intent of a truncate that removes nothing. Its new epoch stops the commits of holders
    /// whose claims are then broken. See invariant 27 (claims).
    Fence {
        /// The process that begins it.
        process: ProcessId,
    },
    /// Transfers the truncate intent to another process after its owner was fenced.
    TruncateResume {
        /// The new process.
        process: ProcessId,
    },
    /// The file has been truncated on the BFS.
    TruncateDone {
        /// The epoch.
        epoch: TruncateEpoch,
        /// The new BFS stamp, or `None` if the file is gone.
        stamp: Option<BfsStamp>,
    },
    /// Updates the BFS stamp after Burstbay itself changed the file.
    SetStamp {
        /// The new stamp.
        stamp: BfsStamp,
    },
    /// Adopts the state on the BFS after an out-of-band change. No data of the file is buffered.
    Rebase {
        /// The file's size and mtime on the BFS.
        stamp: BfsStamp,
    },
    /// A sync session begins.
    SyncBegin {
        /// The operation.
        op: OpId,
        /// The process.
        process: ProcessId,
    },
    /// A sync session ends.
    SyncEnd {
        /// The operation.
        op: OpId,
        /// The new BFS stamp, or `None` if it could not be read.
        stamp: Option<BfsStamp>,
    },
    /// Sets or clears the conflict flag. A conflict is an out-of-band change to a file that has
    /// dirty data.
    SetConflict {
        /// Whether there is a conflict.
        conflict: bool,
    },
    /// Pins or unpins the file. A pinned file is exempt from automatic sync and purge.
    SetPinned {
        /// Whether the file is pinned.
        pinned: bool,
    },
    /// Set when the last link of an open file is removed. Cleared if the file turns out to have
    /// another link.
    SetHidden {
        /// Whether the file has only its hidden link.
        hidden: bool,
    },
    /// The file was deleted, and its regions are being dropped.
    DropBegin,
    /// All regions are dropped. Removes the record.
    DropEnd,
    /// Removes a record that holds no information beyond what the BFS has.
    Evict,
    /// Records the file's ctime on the BFS, for which its clean data is current.
    SetCleanCtime {
        /// The ctime in nanoseconds since 1970.
        ctime_ns: i64,
    },
    /// Records the file's name.
    SetPath {
        /// The path.
        path: Arc<[u8]>,
    },
    /// The last link of an open file was removed, and it has no hidden link.
    SetDeleted,
    /// A client is about to get the first advisory lock in the file.
    SetLocked,
    /// Removes an idle record and its regions in this partition, if they are empty. The primary has
    /// already evicted the regions in other partitions.
    EvictWithRegions,
    /// Records a surviving region of a file whose record was lost with its partition. The first
    /// such change creates an unidentified record.
    Restore {
        /// log2 of the file's region size in bytes.
        region_log2: u8,
        /// The region's truncate epoch.
        epoch: TruncateEpoch,
        /// The offset just past the region's data.
        end: u64,
    },
    /// Completes an unidentified record.
    Identify {
        /// The file's identity.
        key: HandleKey,
        /// The file's size and mtime on the BFS.
        stamp: BfsStamp,
        /// The time that replaces the lost time of the last write.
        mtime_ns: i64,
    },
    /// A sync has written the whole file. This has no effect if the file has changed since the
    /// sync began.
    SetSynced {
        /// The truncate epoch when the sync began.
        epoch: TruncateEpoch,
        /// The time of the last write when the sync began.
        mtime_ns: i64,
    },
    /// Records the times that applications see, so that a sync does not change them.
    KeepTimes {
        /// The ctime, which is positive.
        ctime_ns: i64,
        /// The mtime, in the form of a record. If the record has another, a write came in between.
        mtime_ns: i64,
        /// The digest of the file's status.
        digest: u32,
    },
    /// A client has requested a sync or prestage.
    Enqueue(QueuedOperation),
    /// A queued operation has ended.
    Dequeue {
        /// The operation.
        op: OpId,
    },
    /// Records the file's owner on the BFS.
    SetOwner(FileOwner),
    /// The backing file was emptied out of band, and the file has only clean data.
    SetEmptied,
    /// Keeps the data recoverable when the file is dropped, also if the drop has begun.
    Retain {
        /// How long the data is kept.
        retention: Retention,
        /// The owner at the removal.
        owner: Option<FileOwner>,
        /// The name that the file has lost. If it is empty, the recorded one stays.
        path: Arc<[u8]>,
    },
    /// Ends a retention early.
    Release,
    /// Adds the file to a kept directory, or removes it from one. From format 23 on.
    SetKept {
        /// The id of the keep.
        keep: u64,
        /// Whether that keep contains the file.
        is_kept: bool,
    },
}

/// The reason why a change was rejected. The record is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileRejection {
    /// There is no record.
    Unknown,
    /// The record belongs to another file: the file was deleted and recreated.
    OtherFile,
    /// The file is being dropped.
    Dropping,
    /// Another truncate is in progress.
    Truncating,
    /// Another sync session is in progress, or the named one is not.
    Syncing,
    /// The file would exceed the maximum file size.
    TooLarge,
    /// The record is still needed.
    Needed,
    /// The file has too many queued operations.
    QueueFull,
}

/// The result of applying a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileOutcome {
    /// The change was applied, or needed no action.
    Done,
    /// A range was reserved for an append.
    Reserved {
        /// Its offset.
        at: u64,
    },
    /// A truncate has begun, now or for an earlier copy of the same request.
    Truncating {
        /// Its epoch.
        epoch: TruncateEpoch,
        /// True if this is a retry.
        is_retry: bool,
    },
    /// The change was rejected.
    Rejected(FileRejection),
}

impl Encoded for FileMutation {
    fn encode(&self, out: &mut Writer) {
        self.fid.encode(out);
        match &self.change {
            FileChange::Create { key, region_log2, epoch, stamp, path, owner } => {
                let kind = match (path, owner) {
                    (None, None) => 1,
                    (Some(_), None) => 18,
                    (None, Some(_)) => 32,
                    (Some(_), Some(_)) => 33,
                };
                put_u8(out, kind);
                key.encode(out);
                put_u8(out, *region_log2);
                put_u64(out, epoch.0);
                put_stamp(out, stamp);
                if let Some(path) = path {
                    put_bytes(out, path);
                }
                if let Some(owner) = owner {
                    owner.encode(out);
                }
            }
            FileChange::Register { run, regions } => {
                put_u8(out, 2);
                put_u32(out, *run);
                put_u32(out, *regions);
            }
            FileChange::RaiseSize { epoch, size, mtime_ns } => {
                put_u8(out, 3);
                put_u64(out, epoch.0);
                put_u64(out, *size);
                put_i64(out, *mtime_ns);
            }
            FileChange::Append { len } => {
                put_u8(out, 4);
                put_u64(out, *len);
            }
            FileChange::AppendUpTo { len, size_max } => {
                put_u8(out, 26);
                put_u64(out, *len);
                put_u64(out, *size_max);
            }
            FileChange::TruncateBegin { size, session, sequence, process } => {
                put_u8(out, 5);
                put_u64(out, *size);
                put_u64(out, session.0);
                put_u64(out, sequence.0);
                process.encode(out);
            }
            FileChange::Fence { process } => {
                put_u8(out, 31);
                process.encode(out);
            }
            FileChange::TruncateResume { process } => {
                put_u8(out, 6);
                process.encode(out);
            }
            FileChange::TruncateDone { epoch, stamp } => {
                put_u8(out, 7);
                put_u64(out, epoch.0);
                put_optional_stamp(out, stamp.as_ref());
            }
            FileChange::SetStamp { stamp } => {
                put_u8(out, 8);
                put_stamp(out, stamp);
            }
            FileChange::Rebase { stamp } => {
                put_u8(out, 9);
                put_stamp(out, stamp);
            }
            FileChange::SyncBegin { op, process } => {
                put_u8(out, 10);
                put_u64(out, op.0);
                process.encode(out);
            }
            FileChange::SyncEnd { op, stamp } => {
                put_u8(out, 11);
                put_u64(out, op.0);
                put_optional_stamp(out, stamp.as_ref());
            }
            FileChange::SetConflict { conflict } => put_flag(out, 12, *conflict),
            FileChange::SetPinned { pinned } => put_flag(out, 13, *pinned),
            FileChange::SetHidden { hidden } => put_flag(out, 14, *hidden),
            FileChange::DropBegin => put_u8(out, 15),
            FileChange::DropEnd => put_u8(out, 16),
            FileChange::Evict => put_u8(out, 17),
            FileChange::SetCleanCtime { ctime_ns } => {
                put_u8(out, 19);
                put_i64(out, *ctime_ns);
            }
            FileChange::SetPath { path } => {
                put_u8(out, 20);
                put_bytes(out, path);
            }
            FileChange::SetDeleted => put_u8(out, 21),
            FileChange::SetLocked => put_u8(out, 27),
            FileChange::Enqueue(operation) => {
                put_u8(out, 28);
                operation.encode(out);
            }
            FileChange::Dequeue { op } => {
                put_u8(out, 29);
                put_u64(out, op.0);
            }
            FileChange::KeepTimes { ctime_ns, mtime_ns, digest } => {
                put_u8(out, 30);
                put_i64(out, *ctime_ns);
                put_i64(out, *mtime_ns);
                put_u32(out, *digest);
            }
            FileChange::SetOwner(owner) => {
                put_u8(out, 34);
                owner.encode(out);
            }
            FileChange::SetEmptied => put_u8(out, 35),
            FileChange::Retain { retention, owner, path } => {
                put_u8(out, 36);
                retention.encode(out);
                put_option(out, owner.as_ref());
                put_bytes(out, path);
            }
            FileChange::Release => put_u8(out, 37),
            FileChange::SetKept { keep, is_kept } => {
                put_flag(out, 38, *is_kept);
                put_u64(out, *keep);
            }
            FileChange::EvictWithRegions => put_u8(out, 22),
            FileChange::Restore { region_log2, epoch, end } => {
                put_u8(out, 23);
                put_u8(out, *region_log2);
                put_u64(out, epoch.0);
                put_u64(out, *end);
            }
            FileChange::Identify { key, stamp, mtime_ns } => {
                put_u8(out, 24);
                key.encode(out);
                put_stamp(out, stamp);
                put_i64(out, *mtime_ns);
            }
            FileChange::SetSynced { epoch, mtime_ns } => {
                put_u8(out, 25);
                put_u64(out, epoch.0);
                put_i64(out, *mtime_ns);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let fid = Fid::decode(reader)?;
        let change = match take_u8(reader)? {
            kind @ (1 | 18 | 32 | 33) => FileChange::Create {
                key: HandleKey::decode(reader)?,
                region_log2: take_region_log2(reader)?,
                epoch: TruncateEpoch(take_u64(reader)?),
                stamp: take_stamp(reader)?,
                path: matches!(kind, 18 | 33).then(|| take_path(reader)).transpose()?,
                owner: (kind >= 32).then(|| FileOwner::decode(reader)).transpose()?,
            },
            2 => take_register(reader)?,
            3 => FileChange::RaiseSize {
                epoch: TruncateEpoch(take_u64(reader)?),
                size: take_u64(reader)?,
                mtime_ns: take_i64(reader)?,
            },
            4 => FileChange::Append { len: take_u64(reader)? },
            5 => FileChange::TruncateBegin {
                size: take_u64(reader)?,
                session: SessionId(take_u64(reader)?),
                sequence: ClientSequence(take_u64(reader)?),
                process: ProcessId::decode(reader)?,
            },
            6 => FileChange::TruncateResume { process: ProcessId::decode(reader)? },
            7 => FileChange::TruncateDone {
                epoch: TruncateEpoch(take_u64(reader)?),
                stamp: take_optional_stamp(reader)?,
            },
            8 => FileChange::SetStamp { stamp: take_stamp(reader)? },
            9 => FileChange::Rebase { stamp: take_stamp(reader)? },
            10 => FileChange::SyncBegin {
                op: OpId(take_u64(reader)?),
                process: ProcessId::decode(reader)?,
            },
            11 => FileChange::SyncEnd {
                op: OpId(take_u64(reader)?),
                stamp: take_optional_stamp(reader)?,
            },
            12 => FileChange::SetConflict { conflict: take_bool(reader)? },
            13 => FileChange::SetPinned { pinned: take_bool(reader)? },
            14 => FileChange::SetHidden { hidden: take_bool(reader)? },
            15 => FileChange::DropBegin,
            16 => FileChange::DropEnd,
            17 => FileChange::Evict,
            19 => FileChange::SetCleanCtime { ctime_ns: take_i64(reader)? },
            20 => FileChange::SetPath { path: take_path(reader)? },
            21 => FileChange::SetDeleted,
            22 => FileChange::EvictWithRegions,
            23 => FileChange::Restore {
                region_log2: take_region_log2(reader)?,
                epoch: TruncateEpoch(take_u64(reader)?),
                end: take_u64(reader)?,
            },
            24 => FileChange::Identify {
                key: HandleKey::decode(reader)?,
                stamp: take_stamp(reader)?,
                mtime_ns: take_i64(reader)?,
            },
            25 => FileChange::SetSynced {
                epoch: TruncateEpoch(take_u64(reader)?),
                mtime_ns: take_i64(reader)?,
            },
            26 => FileChange::AppendUpTo { len: take_u64(reader)?, size_max: take_u64(reader)? },
            27 => FileChange::SetLocked,
            28 => FileChange::Enqueue(QueuedOperation::decode(reader)?),
            29 => FileChange::Dequeue { op: OpId(take_u64(reader)?) },
            30 => FileChange::KeepTimes {
                ctime_ns: take_kept_ctime(reader)?,
                mtime_ns: take_i64(reader)?,
                digest: take_u32(reader)?,
            },
            31 => FileChange::Fence { process: ProcessId::decode(reader)? },
            34 => FileChange::SetOwner(FileOwner::decode(reader)?),
            35 => FileChange::SetEmptied,
            36 => FileChange::Retain {
                retention: Retention::decode(reader)?,
                owner: take_option(reader)?,
                path: take_path(reader)?,
            },
            37 => FileChange::Release,
            38 => FileChange::SetKept { is_kept: take_bool(reader)?, keep: take_u64(reader)? },
            _ => return Err(DecodeError::Field("file change")),
        };
        Ok(Self { fid, change })
    }
}

fn put_flag(out: &mut Writer, kind: u8, value: bool) {
    put_u8(out, kind);
    put_u8(out, u8::from(value));
}

fn put_optional_stamp(out: &mut Writer, stamp: Option<&BfsStamp>) {
    put_u8(out, u8::from(stamp.is_some()));
    if let Some(stamp) = stamp {
        put_stamp(out, stamp);
    }
}

fn take_optional_stamp(reader: &mut Reader<'_>) -> Result<Option<BfsStamp>, DecodeError> {
    Ok(if take_bool(reader)? { Some(take_stamp(reader)?) } else { None })
}

fn take_region_log2(reader: &mut Reader<'_>) -> Result<u8, DecodeError> {
    let log2 = take_u8(reader)?;
    if (20..=40).contains(&log2) { Ok(log2) } else { Err(DecodeError::Field("region_log2")) }
}

fn take_register(reader: &mut Reader<'_>) -> Result<FileChange, DecodeError> {
    let (run, regions) = (take_u32(reader)?, take_u32(reader)?);
    let fits = run < u32::MAX / RUN_REGIONS && (1..=RUN_REGIONS).contains(&regions);
    if fits { Ok(FileChange::Register { run, regions }) } else { Err(DecodeError::Field("run")) }
}
