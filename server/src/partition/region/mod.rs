//! One region of a file: its fragments, its truncate epoch, and its syncs and prestages in flight.

pub mod fragment_map;
pub(crate) mod leaves;
pub mod mutation;
pub(crate) mod snapshot;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};

use bb_mutants::Mutant;
use bb_proto::meta::FragmentState;
use bb_proto::{Fragment, OpId, TruncateEpoch};

use super::pg::Ledger;
use crate::process_id::ProcessId;
use fragment_map::{FragmentMap, PgRef, Piece, Place, StageRef};
use mutation::{PurgeMode, Range, RegionOutcome, RegionRefusal};

/// A sync that may be writing to the backing file system. See invariant 10 (fencing).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Intent {
    /// The writing process.
    pub process: ProcessId,
    /// The range being written. Intents of a region never overlap.
    pub range: Range,
}

/// A prestage in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stage {
    /// The prestaging process.
    pub process: ProcessId,
    /// The index that its placeholders store.
    pub local: StageRef,
}

/// A fragment that a sync has written, with its group resolved to a table index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrittenPiece {
    /// The group, or `None` if it no longer exists.
    pub pg: Option<PgRef>,
    /// The range that was written.
    pub fragment: Fragment,
}

/// A region.
#[derive(Debug)]
pub struct Region {
    pub(super) region_log2: u8,
    pub(super) epoch: TruncateEpoch,
    /// The new size, while a truncate is applied here but not yet on the backing file system.
    pub(super) truncating: Option<u64>,
    pub(super) fragments: FragmentMap,
    pub(super) intents: BTreeMap<OpId, Intent>,
    pub(super) stages: BTreeMap<OpId, Stage>,
}

impl Region {
    /// Creates an empty region at truncate epoch `epoch`.
    pub fn new(region_log2: u8, epoch: TruncateEpoch) -> Self {
        Self {
            region_log2,
            epoch,
            truncating: None,
            fragments: FragmentMap::default(),
            intents: BTreeMap::new(),
            stages: BTreeMap::new(),
        }
    }

    /// log2 of the region size in bytes.
    pub const fn region_log2(&self) -> u8 {
        self.region_log2
    }

    /// The epoch of the last applied truncate.
    pub const fn epoch(&self) -> TruncateEpoch {
        self.epoch
    }

    /// The new size in bytes, while a truncate is not yet done on the backing file system.
    pub const fn truncating(&self) -> Option<u64> {
        self.truncating
    }

    /// The fragment map.
    pub const fn fragments(&self) -> &FragmentMap {
        &self.fragments
    }

    /// Syncs in flight, by operation.
    pub const fn intents(&self) -> &BTreeMap<OpId, Intent> {
        &self.intents
    }

    /// Prestages in flight, by operation.
    pub const fn stages(&self) -> &BTreeMap<OpId, Stage> {
        &self.stages
    }

    /// Maps data written by an application as dirty, replacing whatever the range held.
    pub fn write(&mut self, pg: PgRef, fragment: &Fragment, ledger: &mut Ledger) {
        self.cut_out(fragment.offset, fragment.end(), ledger);
        self.put(pg, fragment, FragmentState::Dirty, ledger);
    }

    /// Maps prestaged data as clean, but only over the prestage's remaining placeholders. See
    /// invariant 9 (sync against writes).
    pub fn stage(&mut self, op: OpId, pg: PgRef, fragment: &Fragment, ledger: &mut Ledger) {
        if Mutant::PrestageOverwrites.is_active() {
            self.cut_out(fragment.offset, fragment.end(), ledger);
            return self.put(pg, fragment, FragmentState::Clean, ledger);
        }
        let Some(stage) = self.stages.get(&op).map(|stage| stage.local) else { return };
        let held: Vec<Piece> = self
            .fragments
            .pieces(fragment.offset, fragment.end())
            .filter(|piece| piece.place == Place::Placeholder(stage))
            .collect();
        for piece in held {
            self.replace(&piece, pg, fragment, FragmentState::Clean, ledger);
        }
    }

    /// Remaps the data that is still stored in the `packed` groups to `pg`, and keeps its state
    /// (invariant 9). Pending data stays in the group from which the sync read it.
    pub fn pack(
        &mut self,
        packed: &BTreeSet<PgRef>,
        pg: PgRef,
        fragment: &Fragment,
        ledger: &mut Ledger,
    ) {
        let pieces = self.fragments.pieces(fragment.offset, fragment.end());
        let held = pieces.filter_map(|piece| match piece.place {
            // A group stores each file byte at most once, so the group offset need not be compared.
            Place::Pg { pg, state, .. }
                if packed.contains(&pg) || Mutant::PackOverwrites.is_active() =>
            {
                is_packed(state).then_some((piece, state))
            }
            _ => None,
        });
        // Most extents are adjacent and will merge, so replace them in runs.
        let mut runs: Vec<(Piece, FragmentState)> = Vec::new();
        for (piece, state) in held {
            match runs.last_mut() {
                Some((run, of)) if *of == state && run.end() == piece.offset => {
                    run.len += piece.len;
                }
                _ => runs.push((piece, state)),
            }
        }
        for (run, state) in runs {
            self.replace(&run, pg, fragment, state, ledger);
        }
    }

    /// Remaps the range of `extent` to the matching part of `fragment`, which must contain it.
    fn replace(
        &mut self,
        piece: &Piece,
        pg: PgRef,
        fragment: &Fragment,
        state: FragmentState,
        ledger: &mut Ledger,
    ) {
        let skipped = u32::try_from(piece.offset - fragment.offset).expect("within the fragment");
        let pg_offset = fragment.pg_offset + skipped;
        let part = Fragment { offset: piece.offset, pg_offset, len: piece.len };
        self.cut_out(piece.offset, piece.end(), ledger);
        self.put(pg, &part, state, ledger);
    }

    fn put(&mut self, pg: PgRef, at: &Fragment, state: FragmentState, ledger: &mut Ledger) {
        let place = Place::Pg { pg, pg_offset: at.pg_offset, state };
        self.fragments.insert(Piece { offset: at.offset, len: at.len, place });
        ledger.add(pg, at.len);
    }

    fn cut_out(&mut self, start: u64, end: u64, ledger: &mut Ledger) -> u64 {
        let mut bytes = 0;
        for piece in self.fragments.remove(start, end) {
            if let Place::Pg { pg, .. } = piece.place {
                ledger.sub(pg, piece.len);
                bytes += u64::from(piece.len);
            }
        }
        bytes
    }

    /// Drops everything.
    pub fn clear(&mut self, ledger: &mut Ledger) -> u64 {
        self.intents.clear();
        self.stages.clear();
        self.cut_out(0, u64::MAX, ledger)
    }

    /// Applies a truncate, once per epoch. See invariant 7 (truncate).
    pub fn truncate(&mut self, epoch: TruncateEpoch, size: u64, done: bool, ledger: &mut Ledger) {
        if epoch > self.epoch {
            self.cut_out(size, u64::MAX, ledger);
            self.epoch = epoch;
            // If an earlier truncate is also unfinished, the backing file system may have stale
            // bytes from the smaller size on.
            self.truncating = Some(self.truncating.map_or(size, |before| before.min(size)));
        }
        if done {
            self.truncate_done(epoch);
        }
    }

    /// Records that the backing file system has been truncated up to `epoch`.
    pub fn truncate_done(&mut self, epoch: TruncateEpoch) {
        if epoch >= self.epoch {
            self.truncating = None;
        }
    }

    /// Marks the dirty bytes in `range` as pending, and records the intent.
    pub fn sync_begin(&mut self, op: OpId, process: ProcessId, range: Range) -> RegionOutcome {
        if let Some(refusal) = self.sync_refusal(op, process, range) {
            return RegionOutcome::Refused(refusal);
        }
        let bytes = self.fragments.set_states(range.start, range.end, |piece| match piece.place {
            Place::Pg { state: FragmentState::Dirty, .. } => Some(FragmentState::Pending),
            _ => None,
        });
        if bytes > 0 {
            self.intents.insert(op, Intent { process, range });
        }
        RegionOutcome::Bytes(bytes)
    }

    fn sync_refusal(&self, op: OpId, process: ProcessId, range: Range) -> Option<RegionRefusal> {
        if range.start >= range.end {
            return Some(RegionRefusal::Invalid("the range is empty"));
        }
        if self.truncating.is_some() {
            return Some(RegionRefusal::Truncating);
        }
        if self.intents.contains_key(&op) {
            return Some(RegionRefusal::Overlap);
        }
        let overlapping = self.intents.values().filter(|intent| intent.range.overlaps(range));
        // An overlapping sync's writes could land after ours, so it must have ended or its process
        // must be fenced.
        overlapping.map(|intent| intent.process == process).min().map(|ours| {
            if ours { RegionRefusal::Overlap } else { RegionRefusal::PredecessorUnproven }
        })
    }

    /// Ends a sync. Written bytes that have not changed become clean. The other pending bytes
    /// become dirty again.
    pub fn sync_end(&mut self, op: OpId, written: &[WrittenPiece]) -> RegionOutcome {
        let Some(intent) = self.intents.remove(&op) else {
            return RegionOutcome::Refused(RegionRefusal::UnknownOperation);
        };
        let mut clean = 0;
        for WrittenPiece { pg, fragment } in written {
            let start = fragment.offset.max(intent.range.start);
            let end = fragment.end().min(intent.range.end);
            clean += self.fragments.set_states(start, end, |piece| {
                let unchanged = piece.is_pending_at(*pg, fragment);
                let unchanged = unchanged || Mutant::MarkCleanChanged.is_active();
                unchanged.then_some(FragmentState::Clean)
            });
        }
        let dirty_again = self.pending_to_dirty(intent.range);
        RegionOutcome::Synced { clean, dirty_again }
    }

    fn pending_to_dirty(&mut self, range: Range) -> u64 {
        self.fragments.set_states(range.start, range.end, |piece| match piece.place {
            Place::Pg { state: FragmentState::Pending, .. } => Some(FragmentState::Dirty),
            _ => None,
        })
    }

    /// Cleans up after a fenced process: its pending bytes become dirty, and its prestages are
    /// aborted.
    pub fn process_gone(&mut self, process: ProcessId) -> u64 {
        let mut bytes = 0;
        for op in keys(&self.intents, |intent| intent.process == process) {
            if let Some(intent) = self.intents.remove(&op) {
                bytes += self.pending_to_dirty(intent.range);
            }
        }
        for op in keys(&self.stages, |stage| stage.process == process) {
            self.stage_end(op);
        }
        bytes
    }

    /// Begins a prestage by covering the unmapped parts of `range` with placeholders.
    pub fn stage_begin(&mut self, op: OpId, process: ProcessId, range: Range) -> RegionOutcome {
        if range.start >= range.end {
            return RegionOutcome::Refused(RegionRefusal::Invalid("the range is empty"));
        }
        if range.end - range.start > 1 << self.region_log2 {
            // A placeholder covers at most 4 GiB, so an unbounded range could create billions of
            // them.
            let why = RegionRefusal::Invalid("the range is longer than a region");
            return RegionOutcome::Refused(why);
        }
        if self.truncating.is_some() {
            return RegionOutcome::Refused(RegionRefusal::Truncating);
        }
        if self.stages.contains_key(&op) {
            return RegionOutcome::Refused(RegionRefusal::Overlap);
        }
        let gaps = self.fragments.gaps(range.start, range.end);
        if gaps.is_empty() {
            return RegionOutcome::Bytes(0);
        }
        let local = self.free_stage();
        for (start, end) in &gaps {
            let mut at = *start;
            while at < *end {
                let len = u32::try_from(end - at).unwrap_or(u32::MAX);
                let place = Place::Placeholder(local);
                self.fragments.insert(Piece { offset: at, len, place });
                at += u64::from(len);
            }
        }
        self.stages.insert(op, Stage { process, local });
        RegionOutcome::Bytes(gaps.iter().map(|(start, end)| end - start).sum())
    }

    /// The smallest unused prestage index.
    pub(super) fn free_stage(&self) -> StageRef {
        let taken = |number: &u32| self.stages.values().any(|stage| stage.local.0 == *number);
        StageRef((0..u32::MAX).find(|number| !taken(number)).expect("fewer stages than numbers"))
    }

    /// Ends a prestage and removes its remaining placeholders.
    pub fn stage_end(&mut self, op: OpId) -> RegionOutcome {
        let Some(stage) = self.stages.remove(&op) else {
            return RegionOutcome::Refused(RegionRefusal::UnknownOperation);
        };
        let left: Vec<Piece> = self
            .fragments
            .pieces(0, u64::MAX)
            .filter(|piece| piece.place == Place::Placeholder(stage.local))
            .collect();
        let mut bytes = 0;
        for piece in left {
            self.fragments.remove(piece.offset, piece.end());
            bytes += u64::from(piece.len);
        }
        RegionOutcome::Bytes(bytes)
    }

    /// Drops the bytes in `range`, or marks them as deletable.
    pub fn purge(&mut self, range: Range, mode: PurgeMode, ledger: &mut Ledger) -> u64 {
        let Range { start, end } = range;
        match mode {
            PurgeMode::Mark => self.fragments.set_states(start, end, |piece| match piece.place {
                Place::Pg { state: FragmentState::Clean, .. } => Some(FragmentState::Deletable),
                _ => None,
            }),
            PurgeMode::All => self.cut_out(start, end, ledger),
            PurgeMode::Clean => {
                let given_up = |piece: &Piece| match piece.place {
                    Place::Pg { state, .. } => {
                        matches!(state, FragmentState::Clean | FragmentState::Deletable)
                    }
                    // Drop placeholders too. The prestage may have read its data before an
                    // out-of-band change.
                    Place::Placeholder(_) => true,
                };
                let pieces: Vec<Piece> =
                    self.fragments.pieces(start, end).filter(given_up).collect();
                pieces.iter().map(|p| self.cut_out(p.offset, p.end(), ledger)).sum()
            }
        }
    }
}

/// Whether bytes in this state may be packed: they are neither being synced nor about to be purged.
pub const fn is_packed(state: FragmentState) -> bool {
    matches!(state, FragmentState::Dirty | FragmentState::Clean)
}

impl Piece {
    /// Whether the extent is pending and still stored where the sync read it.
    fn is_pending_at(&self, written_pg: Option<PgRef>, written: &Fragment) -> bool {
        let Place::Pg { pg, pg_offset, state: FragmentState::Pending } = self.place else {
            return false;
        };
        let skipped = self.offset - written.offset;
        Some(pg) == written_pg && u64::from(pg_offset) == u64::from(written.pg_offset) + skipped
    }
}

impl Range {
    /// Whether the ranges share a byte.
    pub const fn overlaps(&self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

fn keys<V>(map: &BTreeMap<OpId, V>, wanted: impl Fn(&V) -> bool) -> Vec<OpId> {
    map.iter().filter(|(_, value)| wanted(value)).map(|(op, _)| *op).collect()
}
