//! The file record: per-file state, held by the partition of the file's region 0.

use std::sync::Arc;

use bb_bfs::process_id::ProcessId;
use bb_proto::meta::{BfsStamp, FileOwner};
use bb_proto::{ClientSequence, DecodeError, OpId, Reader, RegionIndex, SessionId};
use bb_proto::{Tick, TruncateEpoch, Writer};

use super::queued::QueuedOperation;
use crate::table::{
    Encoded, TruncateState, put_bytes, put_list, put_u8, put_u32, put_u64, take_bool, take_bytes,
    take_list, take_u8, take_u32, take_u64,
};

/// Number of regions in a run. Regions are registered with the file record run by run.
pub const RUN_REGIONS: u32 = 1024;

/// Number of truncates kept in a record, for recognizing retries. A region that holds data is at
/// most one truncate behind, because a truncate completes only after every region has applied it.
const TRUNCATES_MAX: usize = 16;
/// Number of older truncates that are kept because each is smaller than all later ones. A client
/// with a commit in flight can be any number of truncates behind, and needs the smallest size.
const OLDER_TRUNCATES_MAX: usize = 8;

/// A BFS handle without the BFS UUID, which is the same for the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HandleKey {
    /// Type of the handle.
    pub handle_type: i32,
    /// The handle.
    pub handle: Box<[u8]>,
    /// Birth time in nanoseconds since 1970, or 0 if the handle contains a generation.
    pub birth_ns: i64,
}

impl HandleKey {
    /// True for a file of a scratch directory, which is never synced.
    pub fn is_scratch(&self) -> bool {
        bb_proto::scratch::scratch_fid(self.handle_type, &self.handle, self.birth_ns).is_some()
    }

    /// The id of the file's write-back tree, if it is in one.
    pub fn tree(&self) -> Option<u64> {
        bb_proto::write_back::synthetic_key(self.handle_type, &self.handle).map(|(tree, _)| tree)
    }
}

/// A truncate that was begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Truncate {
    /// Its epoch.
    pub epoch: TruncateEpoch,
    /// The size it gave the file.
    pub size: u64,
    /// The requesting session. Together with `sequence`, it identifies a retry.
    pub session: SessionId,
    /// The request's sequence number in that session.
    pub sequence: ClientSequence,
}

impl Truncate {
    /// The session of a truncate that only resets a file to its size on the BFS, after its dirty
    /// data was discarded, or when it is created in an abandoned partition.
    pub const RESET: SessionId = SessionId(u64::MAX);
    /// The size of a fence, which is a truncate that removes nothing. No client requests it, so its
    /// session is [`Self::RESET`].
    pub const FENCE_SIZE: u64 = u64::MAX;

    pub(super) const fn fence(epoch: TruncateEpoch) -> Self {
        // A reset has an epoch as its sequence number, which is never 0.
        Self { epoch, size: Self::FENCE_SIZE, session: Self::RESET, sequence: ClientSequence(0) }
    }

    /// True for a fence. See [`super::FileChange::Fence`].
    pub const fn is_fence(&self) -> bool {
        self.size == Self::FENCE_SIZE
    }
}

/// A sync in progress. Several primaries write the file during it, so the BFS stamp is not
/// compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncSession {
    /// The operation.
    pub op: OpId,
    /// The process that began it.
    pub process: ProcessId,
}

/// A run of regions of which the first `regions` are registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Run {
    /// The run's index: region / 1,024.
    pub run: u32,
    /// Number of registered regions, counted from the start of the run.
    pub regions: u32,
}

/// Keeps the data of a replaced file recoverable after its drop has begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The drop continues at this tick.
    pub until: Tick,
    /// The buffered bytes at the start. Retained data counts as clean, so a failure can drop part
    /// of it, and a recovery must not take that part for a hole.
    pub bytes: u64,
}

/// Rarely used fields of a file record. They are boxed because most records have none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RareFields {
    /// Recent truncates, oldest first.
    pub truncates: Vec<Truncate>,
    /// The process that runs the newest truncate, until that truncate completes on the BFS.
    pub truncating: Option<ProcessId>,
    /// Sync session.
    pub sync: Option<SyncSession>,
    /// Exempt from automatic sync and purge.
    pub pinned: bool,
    /// The file changed out of band while it had dirty data.
    pub conflict: bool,
    /// The last link was removed while the file was open.
    pub hidden: bool,
    /// The last link was removed while the file was open, and no hidden link replaced it.
    pub deleted: bool,
    /// The file's data is being dropped. The record is removed when all regions are done.
    pub dropping: bool,
    /// The requested syncs and prestages that have not ended, oldest first, and any failure note.
    pub queue: Vec<QueuedOperation>,
    /// The backing file was emptied out of band. The file appears empty, but the record and its
    /// clean data still describe the former contents.
    pub emptied: bool,
    /// Set when the file is replaced through the buffer.
    pub retention: Option<Box<Retention>>,
    /// The ids of the kept directories that contain the file, in ascending order.
    pub keeps: Vec<u64>,
}

/// A file record.
///
/// It takes 152 bytes, plus 16 for the id, about 30 in the map, the handle, the runs and the
/// path. If any field of [`RareFields`] is set, add its size, 40 bytes per recorded
/// truncate or queued operation, and 8 per keep.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileRecord {
    /// Identity.
    pub key: HandleKey,
    /// Size in bytes, including dirty data.
    pub size: u64,
    /// Time of the application's last write, or 0 if the mtime on the BFS applies.
    pub mtime_ns: i64,
    /// Truncate epoch.
    pub epoch: TruncateEpoch,
    /// The file's size and mtime on the BFS when they were last checked.
    pub stamp: BfsStamp,
    /// The file's ctime on the BFS when its clean data was known to be current. It is 0 if no sync
    /// or prestage has recorded one.
    pub clean_ctime_ns: i64,
    /// The ctime that applications see during a sync, and afterwards while the BFS has the clean
    /// ctime. It is 0 if there is none.
    pub kept_ctime_ns: i64,
    /// The digest of the status for which the kept ctime is valid, or 0 without a kept ctime.
    pub kept_digest: u32,
    /// The name under which the file was last opened for writing or to which it was renamed. It
    /// only labels recovered data, and may be out of date.
    pub path: Option<Arc<[u8]>>,
    /// The file's owner when it was last seen on the BFS. Records from before format 21 have none.
    pub owner: Option<FileOwner>,
    /// log2 of the region size in bytes.
    pub region_log2: u8,
    /// A sync has written all data, and the file has had no writer since. It matters only if the
    /// partition of a region is abandoned.
    pub synced: bool,
    /// True once a client has had an advisory lock in the file. Only then does a new primary wait
    /// for clients to reclaim their locks.
    pub was_locked: bool,
    /// Registered runs, sorted.
    pub runs: Vec<Run>,
    /// Rarely used fields.
    pub rare: Option<Box<RareFields>>,
}

const _: () = assert!(size_of::<FileRecord>() <= 152);

impl FileRecord {
    /// The rarely used fields, or their defaults.
    pub fn rare(&self) -> &RareFields {
        static NONE: RareFields = RareFields {
            truncates: Vec::new(),
            truncating: None,
            sync: None,
            pinned: false,
            conflict: false,
            hidden: false,
            deleted: false,
            dropping: false,
            queue: Vec::new(),
            emptied: false,
            retention: None,
            keeps: Vec::new(),
        };
        self.rare.as_deref().unwrap_or(&NONE)
    }

    /// Modifies the rarely used fields. Frees their box if all return to their defaults.
    pub fn change_rare<T>(&mut self, change: impl FnOnce(&mut RareFields) -> T) -> T {
        let mut rare = self.rare.take().unwrap_or_default();
        let result = change(&mut rare);
        if *rare != RareFields::default() {
            self.rare = Some(rare);
        }
        result
    }

    /// True if the record holds no information beyond what the BFS has.
    pub fn is_redundant(&self) -> bool {
        self.runs.is_empty() && self.mtime_ns == 0 && self.is_idle()
    }

    /// True if only data in its regions can still require the record. The mtime does not count,
    /// because the sync that cleans the last dirty data also sets it on the BFS.
    pub fn is_idle(&self) -> bool {
        self.rare().queue.is_empty() && self.is_idle_except_for_note()
    }

    /// The id of the record's [`QueuedOperation::failure_note`].
    pub fn failure_note(&self) -> Option<OpId> {
        self.rare().queue.iter().find(|queued| queued.is_failure_note()).map(|note| note.op)
    }

    /// True if the record would be idle without its failure note.
    pub fn is_idle_except_for_note(&self) -> bool {
        let rare = self.rare();
        self.size == self.stamp.size
            && rare.truncating.is_none()
            && rare.sync.is_none()
            && rare.queue.iter().all(QueuedOperation::is_failure_note)
            && !(rare.pinned || rare.conflict || rare.hidden || rare.dropping)
    }

    /// Whether `bbctl keep` exempts the file's clean data from purges.
    pub fn is_kept(&self) -> bool {
        !self.rare().keeps.is_empty()
    }

    /// The size that applications see.
    pub fn shown_size(&self) -> u64 {
        if self.rare().emptied { 0 } else { self.size }
    }

    /// The value of `mtime_ns` that applications see.
    pub fn shown_mtime_ns(&self) -> i64 {
        if self.rare().emptied { 0 } else { self.mtime_ns }
    }

    /// The file's retention, unless it has expired at `now`.
    pub fn retention_at(&self, now: Tick) -> Option<Retention> {
        self.rare().retention.as_deref().copied().filter(|retention| now < retention.until)
    }

    /// True if the record was restored from surviving regions, and has no BFS handle yet.
    pub fn is_unidentified(&self) -> bool {
        self.key.handle.is_empty()
    }

    /// False if the record alone shows that no acknowledged write is unsynced.
    pub fn may_have_unsynced_data(&self) -> bool {
        // A truncate resets the mtime, so it can hide a write. A writer that dies may never report
        // one, but its open has recorded the path.
        let was_written = self.mtime_ns != 0 || self.was_truncated() || self.path.is_some();
        (was_written && !self.is_synced()) || self.size != self.stamp.size
    }

    /// Whether `synced` holds. It counts only with an mtime, because logging that is what clears it.
    pub const fn is_synced(&self) -> bool {
        self.synced && self.mtime_ns != 0
    }

    /// True if the file has been empty since this record was created. The history always keeps its
    /// smallest truncate.
    pub fn was_emptied(&self) -> bool {
        self.rare().truncates.iter().any(|truncate| truncate.size == 0)
    }

    /// Makes the ctime on the BFS apply again.
    pub const fn forget_kept_ctime(&mut self) {
        (self.kept_ctime_ns, self.kept_digest) = (0, 0);
    }

    /// True if the history has a truncate that a client requested.
    pub fn was_truncated(&self) -> bool {
        self.rare().truncates.iter().any(|truncate| truncate.session != Truncate::RESET)
    }

    /// True while a fence has begun and not completed.
    pub fn is_fencing(&self) -> bool {
        let rare = self.rare();
        rare.truncating.is_some() && rare.truncates.last().is_some_and(Truncate::is_fence)
    }

    /// True if the file had a fence after `epoch`, or if the history is too short to tell.
    pub fn may_be_fenced_after(&self, epoch: TruncateEpoch) -> bool {
        let history = &self.rare().truncates;
        let is_later = |truncate: &&Truncate| truncate.epoch > epoch;
        history.iter().filter(is_later).count() >= TRUNCATES_MAX
            || history.iter().filter(is_later).any(Truncate::is_fence)
    }

    /// True if the record was created after `epoch`, so that its history does not reach back to it.
    pub fn is_newer_than(&self, epoch: TruncateEpoch) -> bool {
        let later = self.rare().truncates.iter().filter(|truncate| truncate.epoch > epoch);
        self.epoch.0 > epoch.0.saturating_add(later.count() as u64)
    }

    /// False if the file has had no setuid or setgid bit since the record was created. A fence follows
    /// the chmod that sets one, and the open that finds one.
    pub fn may_be_set_id(&self) -> bool {
        self.may_be_fenced_after(TruncateEpoch(0))
    }

    /// Adds a truncate to the history. Sizes are never merged: clients discard data beyond the
    /// size in [`Self::truncate_state`], so it must not be too small.
    pub fn push_truncate(&mut self, truncate: Truncate) {
        self.change_rare(|rare| {
            let history = &mut rare.truncates;
            if let Some(older) = history.len().checked_sub(TRUNCATES_MAX) {
                let recent = history[older + 1..].iter().map(|recent| recent.size);
                let smallest = recent.fold(truncate.size, u64::min);
                let is_needed = |at: usize| {
                    let size = history[at].size;
                    size < smallest && history[at + 1..=older].iter().all(|later| size < later.size)
                };
                let needed = (0..=older).filter(|at| is_needed(*at)).take(OLDER_TRUNCATES_MAX);
                let needed: Vec<Truncate> = needed.map(|at| history[at]).collect();
                history.splice(..=older, needed);
            }
            history.push(truncate);
        });
    }

    /// The file state needed by a region that has applied truncates up to epoch `after`.
    pub fn truncate_state(&self, after: TruncateEpoch) -> TruncateState {
        let missed = self.rare().truncates.iter().filter(|t| t.epoch > after).map(|t| t.size);
        TruncateState {
            region_log2: self.region_log2,
            epoch: self.epoch,
            size: missed.min().unwrap_or(u64::MAX),
            truncating: self.rare().truncating.is_some(),
        }
    }

    /// True if a region is registered.
    pub fn is_registered(&self, region: RegionIndex) -> bool {
        let (run, index) = (region.0 / RUN_REGIONS, region.0 % RUN_REGIONS);
        let found = self.runs.binary_search_by_key(&run, |r| r.run);
        found.is_ok_and(|at| index < self.runs[at].regions)
    }

    /// Registers the first `regions` of a run. Returns true if the record changed.
    pub fn register(&mut self, run: u32, regions: u32) -> bool {
        match self.runs.binary_search_by_key(&run, |r| r.run) {
            Ok(at) if self.runs[at].regions >= regions => false,
            Ok(at) => {
                self.runs[at].regions = regions;
                true
            }
            Err(at) => {
                self.runs.insert(at, Run { run, regions });
                true
            }
        }
    }

    /// All registered regions.
    pub fn regions(&self) -> impl Iterator<Item = RegionIndex> + use<> {
        let runs = self.runs.clone();
        runs.into_iter()
            .flat_map(|r| (0..r.regions).map(move |i| RegionIndex(r.run * RUN_REGIONS + i)))
    }

    /// The fully registered runs, which clients need not register again.
    pub fn whole_runs(&self) -> Vec<u32> {
        self.runs.iter().filter(|r| r.regions == RUN_REGIONS).map(|r| r.run).collect()
    }

    /// The first unregistered region of each partly registered run.
    pub fn run_ends(&self) -> Vec<u32> {
        let partial = self.runs.iter().filter(|r| r.regions < RUN_REGIONS);
        partial.map(|r| r.run * RUN_REGIONS + r.regions).collect()
    }

    /// Memory in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let rare = self.rare.as_ref().map_or(0, |rare| {
            size_of::<RareFields>()
                + rare.truncates.capacity() * size_of::<Truncate>()
                + rare.queue.len() * size_of::<QueuedOperation>()
                + size_of_val(&rare.keeps[..])
                + rare.retention.as_deref().map_or(0, size_of_val)
        });
        let runs = self.runs.capacity() * size_of::<Run>();
        // A B-tree is two thirds full on average.
        let node = (size_of::<Self>() + size_of::<u128>()) * 3 / 2;
        let path = self.path.as_ref().map_or(0, |path| 2 * size_of::<usize>() + path.len());
        (node + self.key.handle.len() + path + runs + rare) as u64
    }
}

pub(crate) fn put_i64(out: &mut Writer, value: i64) {
    put_u64(out, value.cast_unsigned());
}

pub(crate) fn take_i64(reader: &mut Reader<'_>) -> Result<i64, DecodeError> {
    Ok(take_u64(reader)?.cast_signed())
}

pub(crate) fn take_kept_ctime(reader: &mut Reader<'_>) -> Result<i64, DecodeError> {
    Some(take_i64(reader)?).filter(|ns| *ns > 0).ok_or(DecodeError::Field("kept ctime"))
}

pub(crate) fn put_stamp(out: &mut Writer, stamp: &BfsStamp) {
    put_u64(out, stamp.size);
    put_i64(out, stamp.mtime_ns);
}

pub(crate) fn take_stamp(reader: &mut Reader<'_>) -> Result<BfsStamp, DecodeError> {
    Ok(BfsStamp { size: take_u64(reader)?, mtime_ns: take_i64(reader)? })
}

pub(super) fn put_option<T: Encoded>(out: &mut Writer, value: Option<&T>) {
    put_u8(out, u8::from(value.is_some()));
    if let Some(value) = value {
        value.encode(out);
    }
}

pub(super) fn take_option<T: Encoded>(reader: &mut Reader<'_>) -> Result<Option<T>, DecodeError> {
    Ok(if take_bool(reader)? { Some(T::decode(reader)?) } else { None })
}

impl Encoded for HandleKey {
    fn encode(&self, out: &mut Writer) {
        put_u32(out, self.handle_type.cast_unsigned());
        put_bytes(out, &self.handle);
        put_i64(out, self.birth_ns);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let handle_type = take_u32(reader)?.cast_signed();
        let handle = take_bytes(reader)?;
        if handle.len() > 128 {
            return Err(DecodeError::Field("handle"));
        }
        Ok(Self { handle_type, handle: handle.into(), birth_ns: take_i64(reader)? })
    }
}

impl Encoded for Truncate {
    fn encode(&self, out: &mut Writer) {
        put_u64(out, self.epoch.0);
        put_u64(out, self.size);
        put_u64(out, self.session.0);
        put_u64(out, self.sequence.0);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            epoch: TruncateEpoch(take_u64(reader)?),
            size: take_u64(reader)?,
            session: SessionId(take_u64(reader)?),
            sequence: ClientSequence(take_u64(reader)?),
        })
    }
}

impl Encoded for SyncSession {
    fn encode(&self, out: &mut Writer) {
        put_u64(out, self.op.0);
        self.process.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { op: OpId(take_u64(reader)?), process: ProcessId::decode(reader)? })
    }
}

impl Encoded for FileOwner {
    fn encode(&self, out: &mut Writer) {
        put_u32(out, self.uid);
        put_u8(out, u8::from(self.may_read));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut owner = Self::default();
        owner.uid = take_u32(reader)?;
        owner.may_read = take_bool(reader)?;
        Ok(owner)
    }
}

impl Encoded for Retention {
    fn encode(&self, out: &mut Writer) {
        put_u64(out, self.until.0);
        put_u64(out, self.bytes);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { until: Tick(take_u64(reader)?), bytes: take_u64(reader)? })
    }
}

impl Encoded for u64 {
    fn encode(&self, out: &mut Writer) {
        put_u64(out, *self);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        take_u64(reader)
    }
}

impl Encoded for Run {
    fn encode(&self, out: &mut Writer) {
        put_u32(out, self.run);
        put_u32(out, self.regions);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (run, regions) = (take_u32(reader)?, take_u32(reader)?);
        let fits = run <= u32::MAX / RUN_REGIONS && (1..=RUN_REGIONS).contains(&regions);
        if fits { Ok(Self { run, regions }) } else { Err(DecodeError::Field("run")) }
    }
}

const PINNED: u8 = 1;
const CONFLICT: u8 = 2;
const HIDDEN: u8 = 4;
const DROPPING: u8 = 8;
const DELETED: u8 = 16;
/// The clean ctime follows the flags.
const HAS_CLEAN_CTIME: u8 = 32;
/// The path follows the flags and the clean ctime.
const HAS_PATH: u8 = 64;
const SYNCED: u8 = 128;
/// This flag shares the byte of `region_log2`, because the byte of flags is full.
const WAS_LOCKED: u8 = 128;
/// The queued operations end the record. This flag is also in the byte of `region_log2`.
const HAS_QUEUE: u8 = 64;
/// The flags of the byte that precedes the sync session, the kept ctime, the owner, the retention
/// and the keeps.
const HAS_SYNC: u8 = 1;
const HAS_KEPT_CTIME: u8 = 2;
const HAS_OWNER: u8 = 4;
const HAS_RETENTION: u8 = 8;
const EMPTIED: u8 = 16;
const HAS_KEEPS: u8 = 32;

/// Stands for the mtime 0 in a record, in which 0 means that the file has not been written.
const EPOCH_MTIME_NS: i64 = i64::MIN + 1;

/// The value of [`FileRecord::mtime_ns`] for an mtime.
pub const fn recorded_mtime(mtime_ns: i64) -> i64 {
    if mtime_ns == 0 { EPOCH_MTIME_NS } else { mtime_ns }
}

/// The mtime for a value of [`FileRecord::mtime_ns`], if the record has one.
pub const fn reported_mtime(recorded_ns: i64) -> Option<i64> {
    match recorded_ns {
        0 => None,
        EPOCH_MTIME_NS => Some(0),
        mtime_ns => Some(mtime_ns),
    }
}

/// The longest path in a record, in bytes.
pub const PATH_BYTES_MAX: usize = 4096;

pub(crate) fn take_path(reader: &mut Reader<'_>) -> Result<Arc<[u8]>, DecodeError> {
    let path = take_bytes(reader)?;
    if path.len() > PATH_BYTES_MAX { Err(DecodeError::Field("path")) } else { Ok(path.into()) }
}

impl Encoded for FileRecord {
    fn encode(&self, out: &mut Writer) {
        self.key.encode(out);
        put_u64(out, self.size);
        put_i64(out, self.mtime_ns);
        put_u64(out, self.epoch.0);
        put_stamp(out, &self.stamp);
        let rare = self.rare();
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let has_queue = !rare.queue.is_empty();
        put_u8(
            out,
            self.region_log2 | bit(self.was_locked, WAS_LOCKED) | bit(has_queue, HAS_QUEUE),
        );
        put_list(out, &self.runs);
        put_list(out, &rare.truncates);
        put_option(out, rare.truncating.as_ref());
        put_u8(
            out,
            bit(rare.sync.is_some(), HAS_SYNC)
                | bit(self.kept_ctime_ns != 0, HAS_KEPT_CTIME)
                | bit(self.owner.is_some(), HAS_OWNER)
                | bit(rare.retention.is_some(), HAS_RETENTION)
                | bit(rare.emptied, EMPTIED)
                | bit(self.is_kept(), HAS_KEEPS),
        );
        if let Some(sync) = rare.sync {
            sync.encode(out);
        }
        if self.kept_ctime_ns != 0 {
            put_i64(out, self.kept_ctime_ns);
            put_u32(out, self.kept_digest);
        }
        if let Some(owner) = &self.owner {
            owner.encode(out);
        }
        if let Some(retention) = &rare.retention {
            retention.encode(out);
        }
        if self.is_kept() {
            put_list(out, &rare.keeps);
        }
        put_u8(
            out,
            bit(rare.pinned, PINNED)
                | bit(rare.conflict, CONFLICT)
                | bit(rare.hidden, HIDDEN)
                | bit(rare.dropping, DROPPING)
                | bit(rare.deleted, DELETED)
                | bit(self.synced, SYNCED)
                | bit(self.clean_ctime_ns != 0, HAS_CLEAN_CTIME)
                | bit(self.path.is_some(), HAS_PATH),
        );
        if self.clean_ctime_ns != 0 {
            put_i64(out, self.clean_ctime_ns);
        }
        if let Some(path) = &self.path {
            put_bytes(out, path);
        }
        if has_queue {
            put_list(out, &rare.queue);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut record = Self {
            key: HandleKey::decode(reader)?,
            size: take_u64(reader)?,
            mtime_ns: take_i64(reader)?,
            epoch: TruncateEpoch(take_u64(reader)?),
            stamp: take_stamp(reader)?,
            clean_ctime_ns: 0,
            kept_ctime_ns: 0,
            kept_digest: 0,
            path: None,
            owner: None,
            region_log2: take_u8(reader)?,
            synced: false,
            was_locked: false,
            runs: take_list(reader)?,
            rare: None,
        };
        record.was_locked = record.region_log2 & WAS_LOCKED != 0;
        let has_queue = record.region_log2 & HAS_QUEUE != 0;
        record.region_log2 &= !(WAS_LOCKED | HAS_QUEUE);
        let sorted = record.runs.is_sorted_by(|a, b| a.run < b.run);
        if !sorted || !(20..=40).contains(&record.region_log2) {
            return Err(DecodeError::Field("file record"));
        }
        let (truncates, truncating) = (take_list(reader)?, take_option(reader)?);
        let present = take_u8(reader)?;
        if present & !(HAS_SYNC | HAS_KEPT_CTIME | HAS_OWNER | HAS_RETENTION | EMPTIED | HAS_KEEPS)
            != 0
        {
            return Err(DecodeError::Field("file record"));
        }
        let sync = (present & HAS_SYNC != 0).then(|| SyncSession::decode(reader)).transpose()?;
        if present & HAS_KEPT_CTIME != 0 {
            (record.kept_ctime_ns, record.kept_digest) =
                (take_kept_ctime(reader)?, take_u32(reader)?);
        }
        if present & HAS_OWNER != 0 {
            record.owner = Some(FileOwner::decode(reader)?);
        }
        let mut rare = RareFields { truncates, truncating, sync, ..RareFields::default() };
        rare.emptied = present & EMPTIED != 0;
        if present & HAS_RETENTION != 0 {
            rare.retention = Some(Box::new(Retention::decode(reader)?));
        }
        if present & HAS_KEEPS != 0 {
            rare.keeps = take_list(reader)?;
            if rare.keeps.is_empty() || !rare.keeps.is_sorted_by(|a, b| a < b) {
                return Err(DecodeError::Field("keeps"));
            }
        }
        let bits = take_u8(reader)?;
        record.synced = bits & SYNCED != 0;
        if bits & HAS_CLEAN_CTIME != 0 {
            record.clean_ctime_ns = take_i64(reader)?;
        }
        if bits & HAS_PATH != 0 {
            record.path = Some(take_path(reader)?);
        }
        let queue = if has_queue { take_list(reader)? } else { Vec::new() };
        record.change_rare(|all| {
            *all = RareFields {
                queue,
                pinned: bits & PINNED != 0,
                conflict: bits & CONFLICT != 0,
                hidden: bits & HIDDEN != 0,
                deleted: bits & DELETED != 0,
                dropping: bits & DROPPING != 0,
                ..rare
            };
        });
        Ok(record)
    }
}
