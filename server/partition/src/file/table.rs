//! A partition's table of file records, and how mutations are applied to it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bb_mutants::Mutant;
use bb_proto::meta::{BfsStamp, FileOwner};
use bb_proto::{DecodeError, Fid, Reader, RegionIndex, Tick, TruncateEpoch, Writer};

use super::mutation::{FileChange, FileMutation, FileOutcome, FileRejection};
use super::queued::QUEUE_MAX;
use super::record::{
    FileRecord, HandleKey, RUN_REGIONS, Retention, SyncSession, Truncate, recorded_mtime,
};
use crate::pieces::{Pieces, at_once};
use crate::table::{
    ApplyContext, Encoded, FileRecords, PartitionTable, TruncateState, put_len, put_u64, take_len,
    take_u64,
};

/// Largest offset in a file.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Whether a file with this region size can have the given run of regions. The last representable
/// run is excluded, so that the index after its end does not overflow.
pub fn has_run(run: u32, region_log2: u8) -> bool {
    let first = u64::from(run) * u64::from(RUN_REGIONS);
    first <= FILE_BYTES_MAX >> region_log2 && run < u32::MAX / RUN_REGIONS
}

/// The file records of a partition.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct FileTable {
    records: BTreeMap<Fid, FileRecord>,
    /// The highest truncate epoch of any removed record. A recreated record must not start below an
    /// epoch that its regions and clients have seen, even if the file was truncated more than once
    /// per tick.
    epoch_floor: TruncateEpoch,
    memory_bytes: u64,
    pinned: BTreeSet<Fid>,
    kept: BTreeSet<Fid>,
}

impl FileTable {
    /// Looks up a record.
    pub fn get(&self, fid: Fid) -> Option<&FileRecord> {
        self.records.get(&fid)
    }

    /// All records, in order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (Fid, &FileRecord)> {
        self.records.iter().map(|(fid, record)| (*fid, record))
    }

    /// The records with an id above `after`, or all if it is `None`, in order of their ids.
    pub fn iter_after(&self, after: Option<Fid>) -> impl Iterator<Item = (Fid, &FileRecord)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.records.range((from, Bound::Unbounded)).map(|(fid, record)| (*fid, record))
    }

    /// The first pinned file with an id above `after`.
    pub fn next_pinned(&self, after: Option<Fid>) -> Option<Fid> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.pinned.range((from, Bound::Unbounded)).next().copied()
    }

    /// The kept files with an id above `after`, in order of their ids.
    pub fn kept_after(&self, after: Option<Fid>) -> impl Iterator<Item = (Fid, &FileRecord)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let kept = self.kept.range((from, Bound::Unbounded));
        kept.filter_map(|fid| Some((*fid, self.records.get(fid)?)))
    }

    /// True if any file is kept.
    pub fn has_kept(&self) -> bool {
        !self.kept.is_empty()
    }

    fn insert(&mut self, fid: Fid, record: FileRecord) -> Option<FileRecord> {
        self.memory_bytes += record.memory_bytes();
        self.pinned.extend(record.rare().pinned.then_some(fid));
        self.kept.extend(record.is_kept().then_some(fid));
        self.records.insert(fid, record)
    }

    /// Consumes the table, and returns its records.
    pub fn into_records(self) -> impl Iterator<Item = FileRecord> {
        self.records.into_values()
    }

    /// The table with which an outdated replica starts again. It has only the files that may have
    /// unsynced data or wait for their removal. They have no operation in progress, and no history
    /// of truncates, which would exempt them from the quarantine.
    #[must_use]
    pub(crate) fn rolled_back(self) -> Self {
        let mut table = Self { epoch_floor: self.epoch_floor, ..Self::default() };
        for (fid, mut record) in self.records {
            table.epoch_floor = table.epoch_floor.max(record.epoch);
            let is_removed = record.rare().hidden || record.rare().dropping;
            if !is_removed && !record.may_have_unsynced_data() {
                continue;
            }
            if record.mtime_ns == 0 {
                // The history may be the only sign of a write.
                record.mtime_ns = recorded_mtime(record.stamp.mtime_ns);
            }
            record.synced = false;
            record.forget_kept_ctime();
            record.change_rare(|rare| {
                rare.truncates = Vec::new();
                rare.truncating = None;
                rare.sync = None;
                rare.queue = Vec::new();
                rare.pinned = false;
            });
            table.insert(fid, record);
        }
        table
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// True if there are no records.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Removes a record, unless it exists and fails `condition`.
    fn remove_if(&mut self, fid: Fid, condition: impl Fn(&FileRecord) -> bool) -> FileOutcome {
        if self.records.get(&fid).is_some_and(|record| !condition(record)) {
            return FileOutcome::Rejected(FileRejection::Needed);
        }
        if let Some(record) = self.records.remove(&fid) {
            self.memory_bytes -= record.memory_bytes();
            self.pinned.remove(&fid);
            self.kept.remove(&fid);
            self.epoch_floor = self.epoch_floor.max(record.epoch);
        }
        FileOutcome::Done
    }

    /// Modifies a record and updates the memory accounting.
    fn change(
        &mut self,
        fid: Fid,
        change: impl FnOnce(&mut FileRecord) -> FileOutcome,
    ) -> FileOutcome {
        let Some(record) = self.records.get_mut(&fid) else {
            return FileOutcome::Rejected(FileRejection::Unknown);
        };
        let (before, was_pinned) = (record.memory_bytes(), record.rare().pinned);
        let was_kept = record.is_kept();
        let outcome = change(record);
        match (was_kept, record.is_kept()) {
            (false, true) => _ = self.kept.insert(fid),
            (true, false) => _ = self.kept.remove(&fid),
            _ => {}
        }
        match (was_pinned, record.rare().pinned) {
            (false, true) => _ = self.pinned.insert(fid),
            (true, false) => _ = self.pinned.remove(&fid),
            _ => {}
        }
        self.memory_bytes = self.memory_bytes - before + record.memory_bytes();
        outcome
    }

    /// The initial truncate epoch for a record created at `tick`. It is higher than any epoch that
    /// regions and clients can have seen for an earlier record.
    pub fn first_epoch(&self, tick: Tick) -> TruncateEpoch {
        TruncateEpoch(tick.0.max(self.epoch_floor.0.saturating_add(1)))
    }

    /// The record that a `Create` change would create, or `None` for any other change.
    pub fn new_record(change: &FileChange) -> Option<FileRecord> {
        let FileChange::Create { key, region_log2, epoch, stamp, path, owner } = change else {
            return None;
        };
        Some(FileRecord {
            key: key.clone(),
            size: stamp.size,
            mtime_ns: 0,
            epoch: *epoch,
            stamp: *stamp,
            clean_ctime_ns: 0,
            kept_ctime_ns: 0,
            kept_digest: 0,
            path: path.clone(),
            owner: *owner,
            region_log2: *region_log2,
            synced: false,
            was_locked: false,
            runs: Vec::new(),
            rare: None,
        })
    }

    fn create(&mut self, fid: Fid, change: &FileChange) -> FileOutcome {
        let FileChange::Create { key, .. } = change else { return FileOutcome::Done };
        if let Some(record) = self.records.get(&fid) {
            return if record.key != *key {
                FileOutcome::Rejected(FileRejection::OtherFile)
            } else if record.rare().dropping {
                FileOutcome::Rejected(FileRejection::Dropping)
            } else {
                FileOutcome::Done
            };
        }
        let Some(record) = Self::new_record(change) else { return FileOutcome::Done };
        self.insert(fid, record);
        FileOutcome::Done
    }

    /// Applies [`FileChange::Restore`].
    fn restore(
        &mut self,
        fid: Fid,
        region_log2: u8,
        epoch: TruncateEpoch,
        end: u64,
    ) -> FileOutcome {
        let last = end.checked_sub(1).filter(|last| *last < FILE_BYTES_MAX);
        let region = last.and_then(|last| u32::try_from(last >> region_log2).ok());
        let Some(region) = region.filter(|region| has_run(region / RUN_REGIONS, region_log2))
        else {
            return FileOutcome::Rejected(FileRejection::TooLarge);
        };
        // A partition that was rolled back may have the record already.
        if !self.records.contains_key(&fid) {
            let key = HandleKey { handle_type: 0, handle: Box::default(), birth_ns: 0 };
            let stamp = BfsStamp::default();
            self.create(
                fid,
                &FileChange::Create { key, region_log2, epoch, stamp, path: None, owner: None },
            );
        }
        self.change(fid, |record| {
            (record.size, record.epoch) = (record.size.max(end), record.epoch.max(epoch));
            record.register(0, 1);
            record.register(region / RUN_REGIONS, region % RUN_REGIONS + 1);
            FileOutcome::Done
        })
    }
}

/// Applies a change to an existing record.
fn apply_to(record: &mut FileRecord, change: &FileChange) -> FileOutcome {
    let concerns_drop =
        matches!(change, FileChange::DropBegin | FileChange::Retain { .. } | FileChange::Release);
    if record.rare().dropping && !concerns_drop {
        return FileOutcome::Rejected(FileRejection::Dropping);
    }
    if matches!(
        change,
        FileChange::Rebase { .. }
            | FileChange::SetConflict { .. }
            | FileChange::TruncateBegin { .. }
    ) {
        end_emptied(record);
    }
    match change {
        FileChange::Register { run, regions } => {
            record.register(*run, *regions);
        }
        FileChange::RaiseSize { epoch, size, mtime_ns } => raise(record, *epoch, *size, *mtime_ns),
        FileChange::Append { len } => {
            let at = record.size;
            return match at.checked_add(*len).filter(|end| *end <= FILE_BYTES_MAX) {
                Some(end) => {
                    record.size = end;
                    FileOutcome::Reserved { at }
                }
                None => FileOutcome::Rejected(FileRejection::TooLarge),
            };
        }
        FileChange::AppendUpTo { len, size_max } => {
            let at = record.size;
            if at >= *size_max {
                return FileOutcome::Rejected(FileRejection::TooLarge);
            }
            record.size = at.saturating_add(*len).min(*size_max);
            return FileOutcome::Reserved { at };
        }
        FileChange::SetStamp { stamp } => record.stamp = *stamp,
        FileChange::Rebase { stamp } => {
            record.stamp = *stamp;
            record.size = stamp.size;
            record.mtime_ns = 0;
            record.forget_kept_ctime();
            record.change_rare(|rare| rare.conflict = false);
        }
        FileChange::SetConflict { conflict } => {
            record.change_rare(|rare| rare.conflict = *conflict);
            record.forget_kept_ctime();
        }
        FileChange::SetPinned { pinned } => record.change_rare(|rare| rare.pinned = *pinned),
        FileChange::SetKept { keep, is_kept } => set_kept(record, *keep, *is_kept),
        FileChange::SetHidden { hidden } => record.change_rare(|rare| {
            rare.hidden = *hidden;
            rare.deleted &= *hidden;
        }),
        FileChange::SetDeleted => {
            record.change_rare(|rare| (rare.hidden, rare.deleted) = (true, true));
        }
        FileChange::SetLocked => record.was_locked = true,
        FileChange::SetCleanCtime { ctime_ns } => {
            if record.rare().sync.is_none() && record.clean_ctime_ns != *ctime_ns {
                record.forget_kept_ctime();
            }
            record.clean_ctime_ns = *ctime_ns;
        }
        FileChange::KeepTimes { ctime_ns, mtime_ns, digest } => {
            (record.kept_ctime_ns, record.kept_digest) = (*ctime_ns, *digest);
            if record.mtime_ns == 0 {
                record.mtime_ns = *mtime_ns;
            } else if record.mtime_ns != *mtime_ns {
                record.kept_ctime_ns = record.mtime_ns.max(ctime_ns.saturating_add(1));
            }
        }
        FileChange::SetPath { path } => record.path = Some(path.clone()),
        FileChange::SetOwner(owner) => record.owner = Some(*owner),
        FileChange::SetEmptied => record.change_rare(|rare| rare.emptied = true),
        FileChange::Retain { retention, owner, path } => retain(record, *retention, *owner, path),
        FileChange::Release => record.change_rare(|rare| rare.retention = None),
        FileChange::Identify { key, stamp, mtime_ns } => {
            if record.is_unidentified() {
                (record.key, record.stamp, record.mtime_ns) = (key.clone(), *stamp, *mtime_ns);
                record.size = record.size.max(stamp.size);
            }
        }
        FileChange::SetSynced { epoch, mtime_ns } => {
            record.synced |= (record.epoch, record.mtime_ns) == (*epoch, *mtime_ns);
        }
        FileChange::DropBegin => record.change_rare(|rare| rare.dropping = true),
        FileChange::Enqueue(_) if record.rare().queue.len() >= QUEUE_MAX => {
            return FileOutcome::Rejected(FileRejection::QueueFull);
        }
        FileChange::Enqueue(operation) => record.change_rare(|rare| rare.queue.push(*operation)),
        FileChange::Dequeue { op } => record.change_rare(|rare| {
            rare.queue.retain(|queued| queued.op != *op);
            rare.queue.shrink_to_fit();
        }),
        FileChange::TruncateBegin { .. }
        | FileChange::Fence { .. }
        | FileChange::TruncateResume { .. }
        | FileChange::TruncateDone { .. } => return truncate(record, change),
        FileChange::SyncBegin { .. } | FileChange::SyncEnd { .. } => return sync(record, change),
        FileChange::Create { .. }
        | FileChange::Restore { .. }
        | FileChange::DropEnd
        | FileChange::Evict
        | FileChange::EvictWithRegions => {}
    }
    FileOutcome::Done
}

fn set_kept(record: &mut FileRecord, keep: u64, is_kept: bool) {
    record.change_rare(|rare| {
        match (rare.keeps.binary_search(&keep), is_kept) {
            (Err(at), true) => rare.keeps.insert(at, keep),
            (Ok(at), false) => _ = rare.keeps.remove(at),
            _ => {}
        }
        rare.keeps.shrink_to_fit();
    });
}

fn retain(
    record: &mut FileRecord,
    retention: Retention,
    owner: Option<FileOwner>,
    path: &Arc<[u8]>,
) {
    record.owner = owner;
    if !path.is_empty() {
        record.path = Some(path.clone());
    }
    record.change_rare(|rare| {
        rare.retention = Some(Box::new(retention));
        // A pin or a keep would prevent the space from being reclaimed.
        rare.pinned = false;
        rare.keeps = Vec::new();
    });
}

/// Makes the record's own size apply again. Unless the change also rebases the file, the next
/// comparison with the backing file finds it changed.
fn end_emptied(record: &mut FileRecord) {
    if record.rare().emptied {
        record.change_rare(|rare| rare.emptied = false);
    }
}

/// Invariant 7 (truncate): a size reached in an older epoch has been truncated since, so it is
/// ignored.
fn raise(record: &mut FileRecord, epoch: TruncateEpoch, size: u64, mtime_ns: i64) {
    // Epoch 0 stands for utimens. Any other comes from a writer whose open was not known.
    if epoch != TruncateEpoch(0) {
        end_emptied(record);
    }
    if epoch == record.epoch || Mutant::OldSizeRaise.is_active() {
        record.size = record.size.max(size.min(FILE_BYTES_MAX));
    }
    if mtime_ns != 0 {
        // A write moves the ctime even if its client's clock is behind. Epoch 0 stands for utimens,
        // whose time is arbitrary.
        if record.kept_ctime_ns != 0 && mtime_ns != record.mtime_ns && epoch != TruncateEpoch(0) {
            record.kept_ctime_ns = mtime_ns.max(record.kept_ctime_ns.saturating_add(1));
        }
        record.mtime_ns = mtime_ns;
        record.synced = false;
    }
}

fn truncate(record: &mut FileRecord, change: &FileChange) -> FileOutcome {
    match change {
        FileChange::TruncateBegin { size, session, sequence, process } => {
            let same = |t: &&Truncate| t.session == *session && t.sequence == *sequence;
            if let Some(begun) = record.rare().truncates.iter().find(same) {
                return FileOutcome::Truncating { epoch: begun.epoch, is_retry: true };
            }
            if record.rare().truncating.is_some() {
                return FileOutcome::Rejected(FileRejection::Truncating);
            }
            if *size > FILE_BYTES_MAX {
                return FileOutcome::Rejected(FileRejection::TooLarge);
            }
            let epoch = TruncateEpoch(record.epoch.0.saturating_add(1));
            record.epoch = epoch;
            record.size = *size;
            // The mtime that the truncate sets on the BFS applies until the next write.
            record.mtime_ns = 0;
            record.forget_kept_ctime();
            record.push_truncate(Truncate {
                epoch,
                size: *size,
                session: *session,
                sequence: *sequence,
            });
            record.change_rare(|rare| rare.truncating = Some(*process));
            FileOutcome::Truncating { epoch, is_retry: false }
        }
        FileChange::Fence { process } => {
            if record.rare().truncating.is_some() {
                return FileOutcome::Rejected(FileRejection::Truncating);
            }
            let epoch = TruncateEpoch(record.epoch.0.saturating_add(1));
            record.epoch = epoch;
            record.push_truncate(Truncate::fence(epoch));
            record.change_rare(|rare| rare.truncating = Some(*process));
            FileOutcome::Truncating { epoch, is_retry: false }
        }
        FileChange::TruncateResume { process } => record.change_rare(|rare| {
            if rare.truncating.is_some() {
                rare.truncating = Some(*process);
            }
            FileOutcome::Done
        }),
        FileChange::TruncateDone { epoch, stamp } => {
            if *epoch == record.epoch {
                record.change_rare(|rare| rare.truncating = None);
                record.stamp = stamp.unwrap_or(record.stamp);
            }
            FileOutcome::Done
        }
        _ => FileOutcome::Done,
    }
}

fn sync(record: &mut FileRecord, change: &FileChange) -> FileOutcome {
    let current = record.rare().sync;
    match change {
        FileChange::SyncBegin { op, process } => {
            if current.is_some_and(|sync| sync.op != *op) {
                return FileOutcome::Rejected(FileRejection::Syncing);
            }
            let session = SyncSession { op: *op, process: *process };
            record.change_rare(|rare| rare.sync = Some(session));
        }
        FileChange::SyncEnd { op, stamp } => {
            if current.is_none_or(|sync| sync.op != *op) {
                return FileOutcome::Rejected(FileRejection::Syncing);
            }
            record.change_rare(|rare| rare.sync = None);
            record.stamp = stamp.unwrap_or(record.stamp);
        }
        _ => {}
    }
    FileOutcome::Done
}

impl PartitionTable for FileTable {
    type Mutation = FileMutation;
    type Outcome = FileOutcome;

    fn apply(&mut self, _context: &ApplyContext, mutation: &FileMutation) -> FileOutcome {
        let FileMutation { fid, change } = mutation;
        match change {
            FileChange::Create { .. } => self.create(*fid, change),
            FileChange::Restore { region_log2, epoch, end } => {
                self.restore(*fid, *region_log2, *epoch, *end)
            }
            FileChange::DropEnd => self.remove_if(*fid, |record| record.rare().dropping),
            FileChange::Evict => self.remove_if(*fid, FileRecord::is_redundant),
            FileChange::EvictWithRegions => self.remove_if(*fid, FileRecord::is_idle),
            change => self.change(*fid, |record| apply_to(record, change)),
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }
}

impl Encoded for FileTable {
    fn encode(&self, out: &mut Writer) {
        let mut after = self.encode_next(None, out);
        while after.is_some() {
            after = self.encode_next(after, out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        at_once(Self::decode_in_pieces(reader, &Pieces::whole()))
    }
}

impl FileTable {
    /// Encodes the record that follows `after`, or else the table's head and first record. Returns
    /// that record's file, or `None` at the end.
    pub(crate) fn encode_next(&self, after: Option<Fid>, out: &mut Writer) -> Option<Fid> {
        if after.is_none() {
            put_u64(out, self.epoch_floor.0);
            put_len(out, self.records.len());
        }
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (fid, record) = self.records.range((from, Bound::Unbounded)).next()?;
        fid.encode(out);
        record.encode(out);
        Some(*fid)
    }

    pub(crate) async fn decode_in_pieces(
        reader: &mut Reader<'_>,
        pieces: &Pieces,
    ) -> Result<Self, DecodeError> {
        let mut table = Self { epoch_floor: TruncateEpoch(take_u64(reader)?), ..Self::default() };
        for _ in 0..take_len(reader)? {
            let fid = Fid::decode(reader)?;
            let record = FileRecord::decode(reader)?;
            if table.insert(fid, record).is_some() {
                return Err(DecodeError::Field("duplicate file"));
            }
            pieces.count(1).await;
        }
        Ok(table)
    }
}

impl FileRecords for FileTable {
    fn truncate_state(&self, fid: Fid, after: TruncateEpoch) -> Option<TruncateState> {
        let record = self.records.get(&fid).filter(|record| !record.rare().dropping);
        record.map(|record| record.truncate_state(after))
    }

    fn open_region(&mut self, fid: Fid, region: RegionIndex) -> Option<TruncateState> {
        let TruncateState { region_log2, epoch, .. } =
            self.truncate_state(fid, TruncateEpoch(0))?;
        let (run, index) = (region.0 / RUN_REGIONS, region.0 % RUN_REGIONS);
        if !has_run(run, region_log2) {
            return None;
        }
        self.change(fid, |record| {
            record.register(run, index + 1);
            FileOutcome::Done
        });
        self.truncate_state(fid, TruncateEpoch(epoch.0.saturating_sub(1)))
    }

    fn raise(&mut self, fid: Fid, epoch: TruncateEpoch, size: u64, mtime_ns: i64) {
        self.change(fid, |record| {
            raise(record, epoch, size, mtime_ns);
            FileOutcome::Done
        });
    }
}
