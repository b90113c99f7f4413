//! The state of a partition: the result of applying its committed mutations.

use bb_bfs::process_id::ProcessId;
use bb_proto::{ConfigNumber, DecodeError, PartitionId, Reader, Tick, Writer};

use super::file::{FileChange, FileMutation, FileOutcome, FileRejection, FileTable};
use super::mutation::{Mutation, Outcome};
use super::names::NameTable;
use super::pg::mutation::{PgMutation, PgOutcome};
use super::pg::{PgTable, RefChanges};
use super::pieces::{Discarded, Pieces, Source, at_once, items_of};
use super::region::mutation::{RegionId, RegionMutation, RegionOutcome, RegionRejection};
use super::region::queues::Work;
use super::region::table::RegionTable;
use super::session::SessionTable;
use super::table::{ApplyContext, Encoded, FileRecords, PartitionTable, TruncateState};
use super::table::{fill_len, put_u32, put_u64, reserve_len, take_u32, take_u64};
use super::transfers::TransferTable;

/// All tables of a partition.
#[derive(Debug)]
pub struct PartitionState {
    id: PartitionId,
    applied: u64,
    applied_config: ConfigNumber,
    /// Parity groups.
    pub pgs: PgTable,
    /// Regions.
    pub regions: RegionTable,
    /// File records.
    pub files: FileTable,
    /// Sessions.
    pub sessions: SessionTable,
    /// Transfer queues.
    pub transfers: TransferTable,
    /// The names of write-back trees.
    pub names: NameTable,
}

impl PartitionState {
    /// Creates an empty state.
    pub fn new(id: PartitionId) -> Self {
        Self {
            id,
            applied: 0,
            applied_config: ConfigNumber(0),
            pgs: PgTable::default(),
            regions: RegionTable::default(),
            files: FileTable::default(),
            sessions: SessionTable::default(),
            transfers: TransferTable::default(),
            names: NameTable::default(),
        }
    }

    /// Creates the empty state of an abandoned partition, as of configuration `born`.
    pub fn recreated(id: PartitionId, born: ConfigNumber) -> Self {
        Self { applied_config: born, ..Self::new(id) }
    }

    /// The partition id.
    pub const fn id(&self) -> PartitionId {
        self.id
    }

    /// Sequence of the last applied mutation, or 0.
    pub const fn applied(&self) -> u64 {
        self.applied
    }

    /// Configuration under which that mutation was numbered.
    pub const fn applied_config(&self) -> ConfigNumber {
        self.applied_config
    }

    /// No new parity group with a slot up to this one is accepted.
    pub const fn horizon(&self) -> Tick {
        self.pgs.horizon()
    }

    /// Whether a horizon at `slot` would expire any group or region tombstone.
    pub(super) fn has_tombstones_through(&self, slot: Tick) -> bool {
        let marks = self.regions.dropped.values().copied();
        self.pgs.tombstones.oldest().into_iter().chain(marks).any(|tick| tick <= slot)
    }

    /// For a mutant: resets the horizon.
    #[cfg(feature = "mutants")]
    pub(super) const fn drop_horizon(&mut self) {
        self.pgs.drop_horizon();
    }

    /// Memory of all tables, as accounted for invariant 16 (metadata budget).
    pub fn memory_bytes(&self) -> u64 {
        self.pgs.memory_bytes()
            + self.regions.memory_bytes()
            + self.files.memory_bytes()
            + self.sessions.memory_bytes()
            + self.transfers.memory_bytes()
            + self.names.memory_bytes()
    }

    /// Whether any logged operation of `process` on the backing file system is unfinished. Those of
    /// an earlier primary can wait for its fencing on any node.
    pub fn has_intents(&self, process: ProcessId) -> bool {
        self.regions.with_intents().any(|region| {
            region.intents().values().any(|intent| intent.process == process)
                || region.stages().values().any(|stage| stage.process == process)
        }) || self.sessions.iter().any(|(_, session)| session.has_intent_of(process))
            || self.files.iter().any(|(_, record)| {
                let rare = record.rare();
                rare.sync.is_some_and(|sync| sync.process == process)
                    || rare.truncating == Some(process)
                    || rare.dropping && rare.retention.is_none()
            })
    }

    /// Frees the large tables, and pauses between the pieces.
    pub(crate) async fn drop_in_pieces(self, pieces: Pieces) {
        pieces.drop_each(self.pgs.into_records(), 1).await;
        pieces.drop_each(self.regions.regions, 4).await;
        pieces.drop_each(self.files.into_records(), 1).await;
        self.names.drop_in_pieces(&pieces).await;
    }

    /// Applies the next mutation, which was numbered under `config`.
    pub fn apply_numbered(&mut self, config: ConfigNumber, mutation: &Mutation) -> Outcome {
        self.applied_config = config;
        self.apply(mutation)
    }

    /// Applies the next mutation, numbered under the same configuration as the last one.
    pub fn apply(&mut self, mutation: &Mutation) -> Outcome {
        self.applied += 1;
        let context = ApplyContext { partition: self.id, sequence: self.applied };
        match mutation {
            Mutation::Pg(mutation) => Outcome::Pg(self.apply_pg(mutation)),
            Mutation::Region(mutation) => Outcome::Region(self.apply_region(mutation)),
            Mutation::File(mutation) => Outcome::File(self.apply_file(&context, mutation)),
            Mutation::Session(mutation) => {
                Outcome::Session(self.sessions.apply(&context, mutation))
            }
            Mutation::Name(mutation) => Outcome::Name(self.names.apply(&context, mutation)),
            Mutation::Transfer(mutation) => {
                Outcome::Transfer(self.transfers.apply(&context, mutation))
            }
        }
    }

    fn apply_pg(&mut self, mutation: &PgMutation) -> PgOutcome {
        match mutation {
            PgMutation::Commit(record) => return self.apply_commit(record),
            PgMutation::Commits(records) => {
                return PgOutcome::Each(records.iter().map(|one| self.apply_commit(one)).collect());
            }
            PgMutation::Cancel { pg } => {
                return PgOutcome::Cancelled { committed: self.pgs.cancel(*pg) };
            }
            PgMutation::Horizon { slot } => {
                self.pgs.move_horizon(*slot);
                self.regions.expire_tombstones(*slot);
            }
            PgMutation::Release { participant, pgs } => {
                pgs.iter().for_each(|pg| self.pgs.release(*participant, *pg));
            }
            PgMutation::ReleaseAcked { pgs } => {
                pgs.iter().for_each(|pg| self.pgs.release_acked(*pg));
            }
            PgMutation::Freed { groups } => {
                groups.iter().for_each(|freed| self.pgs.freed(freed.pg, freed.members));
            }
            PgMutation::Restore { fid, descriptor, participant } => {
                self.pgs.restore(*fid, descriptor, *participant);
            }
            PgMutation::Repair(step) => self.pgs.apply_repair(step),
        }
        PgOutcome::Done
    }

    fn apply_file(&mut self, context: &ApplyContext, mutation: &FileMutation) -> FileOutcome {
        if matches!(mutation.change, FileChange::SetPinned { pinned: false }) {
            for work in Work::ALL {
                self.regions.set_file_exempt(mutation.fid, work, false);
            }
        }
        if matches!(mutation.change, FileChange::SetKept { is_kept: false, .. }) {
            self.regions.set_file_exempt(mutation.fid, Work::Purge, false);
        }
        if mutation.change != FileChange::EvictWithRegions {
            return self.files.apply(context, mutation);
        }
        if !self.regions.are_unused(mutation.fid) {
            return FileOutcome::Rejected(FileRejection::Needed);
        }
        let outcome = self.files.apply(context, mutation);
        if outcome == FileOutcome::Done {
            let regions: Vec<RegionId> = self.regions.of_file(mutation.fid).collect();
            for id in regions {
                self.regions.evict(id);
            }
        }
        outcome
    }

    /// Registers and opens a region atomically. With two steps, the region could miss a drop or
    /// truncate in between.
    fn open_region(&mut self, id: RegionId) -> RegionOutcome {
        if self.regions.get(id).is_some() {
            return RegionOutcome::Done;
        }
        if self.regions.is_dropped(id.fid) {
            return RegionOutcome::Rejected(RegionRejection::Dropped);
        }
        let Some(terms) = self.files.open_region(id.fid, id.region) else {
            return RegionOutcome::Rejected(RegionRejection::Dropped);
        };
        let TruncateState { region_log2, epoch, size, truncating } = terms;
        let done = !truncating;
        self.apply_region(&RegionMutation::Truncate { id, region_log2, epoch, size, done })
    }

    fn apply_region(&mut self, mutation: &RegionMutation) -> RegionOutcome {
        if let RegionMutation::Open { id } = mutation {
            return self.open_region(*id);
        }
        let mut refs = RefChanges::default();
        let outcome = self.regions.apply(mutation, &self.pgs, &mut refs);
        self.pgs.apply_ref_changes(&refs);
        outcome
    }
}

/// Encodes a state. Tables with a length before them are written in place, which avoids a copy of
/// the group table and its inline data.
pub(crate) async fn encode_state(source: &impl Source, out: &mut Writer) -> Result<(), Discarded> {
    let head = source.item(|state| {
        put_u32(out, state.id.0);
        put_u64(out, state.applied);
        put_u64(out, state.applied_config.0);
    });
    head.await?;
    let at = reserve_len(out);
    let positions = super::pg::snapshot::encode(source, out).await?;
    end_table(source, out, at, LONG_TABLE).await?;
    super::region::snapshot::encode(source, &positions, out).await?;
    let (at, mut after) = (reserve_len(out), None);
    while let Some(fid) = source.item(|state| state.files.encode_next(after, out)).await? {
        after = Some(fid);
    }
    end_table(source, out, at, LONG_TABLE).await?;
    let at = reserve_len(out);
    source.item(|state| state.sessions.encode(out)).await?;
    end_table(source, out, at, LONG_TABLE).await?;
    // The last two tables are absent if both are empty.
    let has_names = source.item(|state| !state.names.is_empty()).await?;
    if !has_names && source.item(|state| state.transfers.is_empty()).await? {
        return Ok(());
    }
    let (at, mut cursor) = (reserve_len(out), None);
    loop {
        let next = source.piece(|state| {
            let before = out.written().len();
            (state.transfers.encode_next(cursor, out), items_of(out.written().len() - before))
        });
        cursor = next.await?;
        if cursor.is_none() {
            break;
        }
    }
    end_table(source, out, at, LONG_TABLE).await?;
    if !has_names {
        return Ok(());
    }
    let at = reserve_len(out);
    NameTable::encode_in_pieces(source, out).await?;
    end_table(source, out, at, LONG_TABLE).await
}

/// In place of a table's length, this says that a length of 64 bits follows.
const LONG_TABLE: u32 = u32::MAX;

/// Sets the length that was reserved at `at`. A table of at least `long_from` bytes is moved to make
/// room for the long form. All others keep the short form.
async fn end_table(
    source: &impl Source,
    out: &mut Writer,
    at: usize,
    long_from: u32,
) -> Result<(), Discarded> {
    const STEP_BYTES: usize = 64 << 10;
    let table = at + size_of::<u32>()..out.written().len();
    if table.len() < long_from as usize {
        fill_len(out, at, table.len());
        return Ok(());
    }
    let len = (table.len() as u64).to_le_bytes();
    out.put(&len);
    for from in table.clone().step_by(STEP_BYTES).rev() {
        out.written().copy_within(from..table.end.min(from + STEP_BYTES), from + len.len());
        source.piece(|_| ((), items_of(STEP_BYTES))).await?;
    }
    fill_len(out, at, LONG_TABLE as usize);
    out.written()[table.start..][..len.len()].copy_from_slice(&len);
    Ok(())
}

async fn take_table<'a, T>(
    reader: &mut Reader<'a>,
    decode: impl AsyncFnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let len = match take_u32(reader)? {
        LONG_TABLE => usize::try_from(take_u64(reader)?).unwrap_or(usize::MAX),
        len => len as usize,
    };
    let mut bytes = Reader::new(reader.take_bytes(len)?);
    let table = decode(&mut bytes).await?;
    bytes.finish()?;
    Ok(table)
}

impl PartitionState {
    pub(crate) async fn decode_in_pieces(
        reader: &mut Reader<'_>,
        pieces: &Pieces,
    ) -> Result<Self, DecodeError> {
        let id = PartitionId(take_u32(reader)?);
        let applied = take_u64(reader)?;
        // No partition gets this far, and the next numbers could overflow.
        if applied > u64::MAX / 2 {
            return Err(DecodeError::Field("sequence number"));
        }
        let applied_config = ConfigNumber(take_u64(reader)?);
        let (mut pgs, groups) =
            take_table(reader, async |r| PgTable::decode(r, pieces).await).await?;
        let mut refs = RefChanges::default();
        let mut regions = RegionTable::decode(reader, &groups, &mut refs, pieces).await?;
        let loaded = pgs.finish_load(&refs, pieces).await;
        loaded.map_err(|_| DecodeError::Field("references of a group"))?;
        regions.fill_queues(&pgs, pieces).await;
        let files =
            take_table(reader, async |r| FileTable::decode_in_pieces(r, pieces).await).await?;
        let sessions = take_table(reader, async |r| Encoded::decode(r)).await?;
        let transfers = match reader.is_empty() {
            true => TransferTable::default(),
            false => {
                take_table(reader, async |r| TransferTable::decode_in_pieces(r, pieces).await)
                    .await?
            }
        };
        let names = match reader.is_empty() {
            true => NameTable::default(),
            false => {
                take_table(reader, async |r| NameTable::decode_in_pieces(r, pieces).await).await?
            }
        };
        Ok(Self { id, applied, applied_config, pgs, regions, files, sessions, transfers, names })
    }
}

impl Encoded for PartitionState {
    fn encode(&self, out: &mut Writer) {
        at_once(encode_state(self, out)).expect("a borrowed state cannot be discarded");
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        at_once(Self::decode_in_pieces(reader, &Pieces::whole()))
    }
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;
