//! The commit handler. It rejects what it can before using the log, brings lagging regions up to
//! the file's truncate epoch, and then logs the commit.

use std::collections::BTreeSet;
use std::rc::Rc;

use bb_cluster::{DeviceState, USER_SHARE_DIVISOR};
use bb_context::authorize::{check_capability, class_of};
use bb_erasure::crc32c;
use bb_mutants::Mutant;
use bb_proto::meta::{FileStat, FileState, decode};
use bb_proto::{
    Code, Commit, Failure, Fid, Kind, OpId, PgBody, RegionIndex, Rights, ServiceClass,
    TruncateEpoch,
};
use bb_transport::{CallError, Incoming, Response};

use crate::apply_commit::{CommitCheck, region_of};
use crate::combiner::is_thin;
use crate::file::{has_run, quarantine};
use crate::host::PartitionHost;
use crate::mutation::{Mutation, Outcome};
use crate::pg::mutation::{CommitRecord, CommitRejection, InlineBytes, PgMutation, PgOutcome};
use crate::region::mutation::{RegionId, RegionMutation};
use crate::replication::engine::{MemoryReservation, MemoryUsage, Partition};
use crate::size_limit::SizeLimit;
use crate::table::{FileRecords, TruncateState};

/// Maximum attempts to catch a region up. If truncates arrive faster than that, the caller must
/// retry.
const CATCH_UP_ATTEMPTS: usize = 4;
/// Regions per run in the file record.
const REGIONS_PER_RUN: u32 = 1024;

impl PartitionHost {
    /// Handles the commit of a parity group.
    pub async fn serve_commit(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let commit = Commit::decode(&request.body)
            .map_err(|e| Failure::new(Code::Invalid, e.to_string()))?;
        check_capability(&self.env.shared, &commit.capability, Rights::WRITE, &request.peer)?;
        let id = commit.descriptor.pg;
        let trusted = commit.capability.rights.allows(Rights::SERVER);
        if !trusted && commit.capability.session != id.session {
            return Err(Failure::new(Code::Denied, "the group belongs to another session"));
        }
        if !trusted && (commit.stage != OpId(0) || !commit.packed.is_empty()) {
            // A client could otherwise mark bytes as clean that the backing file system lacks, or
            // bypass the budget.
            return Err(Failure::new(
                Code::Denied,
                "only servers may commit prestaged or packed data",
            ));
        }
        let payload = request.payload.as_deref().unwrap_or_default();
        self.commit(partition, commit, payload, class_of(request)).await
    }

    /// Logs a commit whose sender is authorized. `payload` is the data of an inline group.
    pub async fn commit(
        &self,
        partition: &Rc<Partition>,
        mut commit: Commit,
        payload: &[u8],
        class: ServiceClass,
    ) -> Result<Response, Failure> {
        let (id, tick) = (commit.descriptor.pg, self.env.shared.tick());
        if id.slot > tick {
            return Err(Failure::new(Code::SlotAhead, "").with_value(tick.0));
        }
        let (map, fid) = (self.env.shared.map(), commit.capability.fid);
        let limit = SizeLimit::new(self.config.bfs_file_size_max, map.region_log2);
        // Servers only move data that the file already has.
        let is_write = commit.stage == OpId(0) && commit.packed.is_empty();
        if is_write
            && quarantine::applies(&map, partition.id())
            && self.partition_of(fid, RegionIndex(0)) == partition.id()
        {
            quarantine::check(&map, &partition.state(), fid)?;
        }
        let fits = if is_write { limit.truncate_commit(&mut commit) } else { Ok(()) };
        if commit.fragments.is_empty() {
            return fits.map(|()| Response::default());
        }
        let inline = inline_bytes(&commit, partition, payload)?;
        // An append's offset is valid only in the tenure in which it was chosen.
        let tenure = partition.tenure();
        let (mut attempts, mut waits) = (0, 0);
        while attempts < CATCH_UP_ATTEMPTS {
            let check = partition.state().check_commit(&commit);
            let mut fetch = None;
            let catch_up = match check {
                CommitCheck::Duplicate => return fits.map(|()| Response::default()),
                CommitCheck::Reject(CommitRejection::RegionBehind(_)) => {
                    if self.partition_of(fid, RegionIndex(0)) == partition.id() {
                        self.local_catch_up(partition, &commit)?
                    } else if waits < CATCH_UP_ATTEMPTS
                        && self.truncate_fetches.wait((partition.id(), fid)).await
                    {
                        waits += 1;
                        continue;
                    } else {
                        fetch = Some(self.truncate_fetches.start((partition.id(), fid)));
                        Box::pin(self.remote_catch_up(partition, &commit, class)).await?
                    }
                }
                CommitCheck::Reject(rejection) => return Err(self.to_failure(rejection)),
                CommitCheck::Apply => Vec::new(),
            };
            if self.needs_set_id_check(partition, &commit) {
                Box::pin(self.file_state_for(&commit, commit.epoch, class)).await?;
            }
            let scratch = fid.scratch_tree().filter(|_| is_write && self.is_scratch(fid));
            let _admitted = match scratch {
                Some(tree) => {
                    Some(Box::pin(self.admit_to_scratch(partition, tree, &commit)).await?)
                }
                None => None,
            };
            if let Some(response) =
                self.log_commit(partition, tenure, &commit, &inline, catch_up, class).await?
            {
                return fits.map(|()| response);
            }
            drop(fetch);
            attempts += 1;
        }
        Err(Failure::new(Code::Busy, "the file was truncated repeatedly during the commit"))
    }

    /// Logs the catch-up mutations and then the commit, in one batch. Each is checked when it is
    /// applied. Returns `None` if a region has fallen behind again.
    async fn log_commit(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        commit: &Commit,
        inline: &InlineBytes,
        catch_up: Vec<RegionMutation>,
        class: ServiceClass,
    ) -> Result<Option<Response>, Failure> {
        let _reservation = self.check_budget(partition, commit, inline.len())?;
        let absent_members = self.absent_members(partition, commit);
        let _in_flight = self.commits.enter(self.env.shared.map().epoch);
        if too_many_absent(commit, absent_members) {
            return Box::pin(self.cancel_commit(partition, class, commit.descriptor.pg))
                .await
                .map(Some);
        }
        #[cfg(feature = "mutants")]
        self.free_before_commit(partition, commit);
        let is_combined = (is_thin(commit) || self.config.combines_all_commits)
            && class == ServiceClass::Client
            && partition.has_other_writers(commit.descriptor.pg.session);
        let changes_survey =
            absent_members != 0 || self.is_first_exposed(partition, &commit.descriptor);
        let commit = Commit { closes: 0, ..commit.clone() };
        let record = CommitRecord { commit, absent_members, inline: inline.clone() };
        let outcome = if is_combined && catch_up.is_empty() {
            partition.submit_combined(tenure, record).await
        } else {
            // These records share the log write of the commit, which fails unless they apply.
            for mutation in catch_up {
                partition.submit_ahead(tenure, class, Mutation::Region(mutation)).await?;
            }
            let mutation = Mutation::Pg(PgMutation::Commit(Box::new(record)));
            partition.submit_within(tenure, class, mutation).await.and_then(Outcome::pg)
        };
        if changes_survey {
            self.rebuild.mark_outdated();
        }
        match outcome? {
            PgOutcome::Rejected(CommitRejection::RegionBehind(_)) => Ok(None),
            PgOutcome::Rejected(rejection) => Err(self.to_failure(rejection)),
            _ => Ok(Some(Response::default())),
        }
    }

    fn is_scratch(&self, fid: Fid) -> bool {
        fid.scratch_tree().is_some() && self.env.shared.annex().scratch_of(fid).is_some()
    }

    fn to_failure(&self, rejection: CommitRejection) -> Failure {
        match rejection {
            CommitRejection::BehindHorizon => {
                Failure::new(Code::BehindHorizon, "").with_value(self.env.shared.tick().0)
            }
            CommitRejection::Cancelled => Failure::new(Code::CommitCancelled, ""),
            CommitRejection::OldEpoch(current) => {
                Failure::new(Code::OldTruncateEpoch, "").with_value(current.0)
            }
            CommitRejection::RegionBehind(_) => {
                Failure::new(Code::Busy, "a region is behind the file's truncate epoch")
            }
            CommitRejection::FileDropped => Failure::new(Code::StaleFile, "the file was dropped"),
            CommitRejection::Invalid(why) => Failure::new(Code::Invalid, why),
        }
    }

    /// Reserves memory for a commit under invariant 16 (metadata budget). Inline data gets half of
    /// the budget, because it stays in the log and in snapshots; the client writes rejected inline
    /// data to blocks instead. The check precedes logging and is not a condition of the mutation.
    fn check_budget(
        &self,
        partition: &Partition,
        commit: &Commit,
        inline_bytes: usize,
    ) -> Result<MemoryReservation<'_>, Failure> {
        let inline_bytes = inline_bytes as u64;
        let fragments = commit.fragments.len() as u64 * crate::region::table::FRAGMENT_BYTES;
        let members = match &commit.descriptor.body {
            PgBody::Blocks { members, .. } => members.len() as u64,
            PgBody::Inline { .. } => 0,
        };
        let is_home = commit.descriptor.pg.home == partition.id();
        let group = crate::pg::record_bytes(members, is_home.then_some(commit.participants.len()));
        let usage = MemoryUsage { memory_bytes: fragments + group + inline_bytes, inline_bytes };
        let reservation = self.meter.reserve(usage);
        let claimed = self.meter.claimed();
        // No sync ever releases the inline data of a scratch file.
        let divisor = if self.is_scratch(commit.capability.fid) { USER_SHARE_DIVISOR } else { 1 };
        let enough = claimed.memory_bytes <= self.config.metadata_bytes_max
            && (inline_bytes == 0
                || claimed.inline_bytes <= self.config.inline_bytes_max() / divisor);
        // Always admit packing, because it reduces memory use.
        if !enough && commit.packed.is_empty() && !Mutant::IgnoreBudget.is_active() {
            return Err(Failure::new(Code::NoSpace, "the server's metadata memory is exhausted"));
        }
        Ok(reservation)
    }

    /// Returns the bitmap of members whose device has failed or whose node is down. See invariant 5
    /// (member identity). Only the home decides this; a participant gets 0.
    fn absent_members(&self, partition: &Partition, commit: &Commit) -> u32 {
        let PgBody::Blocks { members, .. } = &commit.descriptor.body else { return 0 };
        if commit.descriptor.pg.home != partition.id() {
            return 0;
        }
        let map = self.env.shared.map();
        let is_absent = |device| {
            let entry = map.device(device).filter(|entry| entry.state() == DeviceState::Active);
            entry.is_none_or(|entry| !map.is_active(entry.node))
        };
        let absent = (0..).zip(members).filter(|(_, member)| is_absent(member.device));
        absent.fold(0, |bits, (index, _): (u32, _)| bits | 1 << index)
    }

    /// Cancels a commit that has too many absent members. The client still has the data and writes
    /// it elsewhere. The cancel is logged, because a duplicate of the commit may be in flight: see
    /// invariant 3 (idempotent commits).
    async fn cancel_commit(
        &self,
        partition: &Rc<Partition>,
        class: ServiceClass,
        pg: bb_proto::PgId,
    ) -> Result<Response, Failure> {
        let mutation = Mutation::Pg(PgMutation::Cancel { pg });
        match partition.submit(class, mutation).await?.pg()? {
            PgOutcome::Cancelled { committed: true } => Ok(Response::default()),
            _ => Err(Failure::new(
                Code::CommitCancelled,
                "too many members of the parity group are unavailable",
            )),
        }
    }

    /// Returns the catch-up mutations for the commit's regions when the file record is in this
    /// partition. No request is needed, so a small file costs one log round.
    fn local_catch_up(
        &self,
        partition: &Rc<Partition>,
        commit: &Commit,
    ) -> Result<Vec<RegionMutation>, Failure> {
        let fid = commit.capability.fid;
        let state = partition.state();
        let record = partition.file(fid).filter(|record| !record.rare().dropping);
        let known = record.ok_or_else(stale)?.truncate_state(TruncateEpoch(0));
        let mut catch_up = Vec::new();
        for id in self.regions_of(partition, commit, known.region_log2)? {
            let at = state.regions.get(id).map(crate::region::Region::epoch);
            catch_up.extend(match at {
                Some(epoch) if epoch >= commit.epoch => None,
                Some(epoch) => {
                    let truncates = state.files.truncate_state(fid, epoch).ok_or_else(stale)?;
                    Some(truncate(id, commit.epoch, &truncates)?)
                }
                None if !has_run(id.region.0 / REGIONS_PER_RUN, known.region_log2) => {
                    return Err(Failure::errno(
                        libc::EFBIG,
                        "the offset exceeds the maximum file size",
                    ));
                }
                None if known.epoch < commit.epoch => return Err(not_reached()),
                None => Some(RegionMutation::Open { id }),
            });
        }
        Ok(catch_up)
    }

    /// Returns the regions that a commit writes to. All must belong to this partition.
    fn regions_of(
        &self,
        partition: &Partition,
        commit: &Commit,
        region_log2: u8,
    ) -> Result<BTreeSet<RegionId>, Failure> {
        let fid = commit.capability.fid;
        let region = |fragment| {
            let id = region_of(fid, fragment, region_log2);
            id.filter(|id| self.partition_of(fid, id.region) == partition.id())
        };
        let regions: Option<_> = commit.fragments.iter().map(region).collect();
        regions.ok_or_else(|| {
            Failure::new(Code::Invalid, "a fragment is not within one region of this partition")
        })
    }

    /// Returns the catch-up mutations for the commit's regions when the file record is in another
    /// partition. See invariant 7 (truncate).
    async fn remote_catch_up(
        &self,
        partition: &Rc<Partition>,
        commit: &Commit,
        class: ServiceClass,
    ) -> Result<Vec<RegionMutation>, Failure> {
        let fid = commit.capability.fid;
        let known = partition.state().regions.region_log2(fid);
        let region_log2 = match known {
            Some(region_log2) => region_log2,
            None => self.fetch_truncate_state(commit, commit.epoch, None, class).await?.region_log2,
        };
        let mut catch_up = Vec::new();
        for id in self.regions_of(partition, commit, region_log2)? {
            catch_up.extend(self.region_catch_up(partition, id, commit, class).await?);
        }
        Ok(catch_up)
    }

    async fn region_catch_up(
        &self,
        partition: &Rc<Partition>,
        id: RegionId,
        commit: &Commit,
        class: ServiceClass,
    ) -> Result<Option<RegionMutation>, Failure> {
        let wanted = commit.epoch;
        let at = partition.state().regions.get(id).map(crate::region::Region::epoch);
        if at.is_some_and(|epoch| epoch >= wanted) {
            return Ok(None);
        }
        // A new region holds no data for older truncates to remove. It needs only the size of the
        // latest truncate, and whether that is still in progress.
        let before = TruncateEpoch(wanted.0.saturating_sub(1));
        let truncates =
            self.fetch_truncate_state(commit, at.unwrap_or(before), Some(id.region), class).await?;
        truncate(id, wanted, &truncates).map(Some)
    }

    /// Fetches the file's truncate state from its partition, for a region at epoch `after`.
    async fn fetch_truncate_state(
        &self,
        commit: &Commit,
        after: TruncateEpoch,
        region: Option<RegionIndex>,
        class: ServiceClass,
    ) -> Result<TruncateState, Failure> {
        let unregistered = || Failure::new(Code::RegionUnknown, "register the region first");
        let file = self.file_state_for(commit, after, class).await?;
        if !file.known {
            return Err(stale());
        }
        if region.is_some_and(|region| !is_registered(&file, region)) {
            return Err(unregistered());
        }
        let region_log2 = u8::try_from(file.region_log2).ok().filter(|l| (20..=40).contains(l));
        Ok(TruncateState {
            region_log2: region_log2
                .ok_or_else(|| Failure::new(Code::Busy, "the file record has no region size"))?,
            epoch: TruncateEpoch(file.epoch),
            size: file.size,
            truncating: file.truncating,
        })
    }

    pub(crate) async fn file_state(
        &self,
        owner: bb_proto::PartitionId,
        fid: Fid,
        after: TruncateEpoch,
        class: ServiceClass,
    ) -> Result<FileState, Failure> {
        let request =
            FileStat { fid: fid.into(), truncates_after: Some(after.0), ..FileStat::default() };
        self.send_stat(owner, &request, class).await
    }

    pub(super) async fn send_stat(
        &self,
        owner: bb_proto::PartitionId,
        request: &FileStat,
        class: ServiceClass,
    ) -> Result<FileState, Failure> {
        match self.call_partition(Kind::FileStat, class, owner, request).await {
            Ok(reply) => decode(&reply.body),
            // Permanent errors: the file does not exist, or its partition is lost.
            Err(CallError::Refused(failure, _))
                if matches!(failure.kind(), Code::StaleFile | Code::Errno) =>
            {
                Err(failure)
            }
            // Any other error is transient, so the client may retry the commit.
            Err(error) => {
                Err(Failure::new(Code::Busy, format!("cannot fetch the file record: {error}")))
            }
        }
    }
}

fn stale() -> Failure {
    Failure::new(Code::StaleFile, "no record of this file")
}

fn not_reached() -> Failure {
    Failure::new(Code::Invalid, "the truncate epoch is newer than the file's")
}

/// Builds the mutation that brings a region to the file's truncate state, which must be at least at
/// epoch `wanted`.
fn truncate(
    id: RegionId,
    wanted: TruncateEpoch,
    truncates: &TruncateState,
) -> Result<RegionMutation, Failure> {
    let TruncateState { region_log2, epoch, size, truncating } = *truncates;
    if epoch < wanted {
        return Err(not_reached());
    }
    Ok(RegionMutation::Truncate { id, region_log2, epoch, size, done: !truncating })
}

/// Whether more members are absent than there are parity blocks.
fn too_many_absent(commit: &Commit, absent: u32) -> bool {
    match &commit.descriptor.body {
        PgBody::Blocks { parity, .. } => absent.count_ones() > u32::from(*parity),
        PgBody::Inline { .. } => false,
    }
}

/// Whether the region is registered in the file record.
pub fn is_registered(file: &FileState, region: RegionIndex) -> bool {
    let run = region.0 / REGIONS_PER_RUN;
    let in_part = |end: &u32| region.0 < *end && (*end - 1) / REGIONS_PER_RUN == run;
    file.runs.contains(&run) || file.run_ends.iter().any(in_part)
}

/// Validates and returns the payload of an inline group at its home. Empty in all other cases.
fn inline_bytes(
    commit: &Commit,
    partition: &Partition,
    bytes: &[u8],
) -> Result<InlineBytes, Failure> {
    let PgBody::Inline { len, crc } = &commit.descriptor.body else {
        return Ok(InlineBytes::default());
    };
    if commit.descriptor.pg.home != partition.id() {
        return Ok(InlineBytes::default());
    }
    if u32::try_from(bytes.len()) != Ok(*len) {
        return Err(Failure::new(
            Code::Invalid,
            "the payload length differs from the inline group's length",
        ));
    }
    let actual = crc32c(bytes);
    if actual != *crc {
        let pg = commit.descriptor.pg;
        let detail = format!(
            "inline parity group {pg}: CRC32C mismatch (expected {crc:#010x}, got {actual:#010x})"
        );
        return Err(Failure::new(Code::Corrupt, detail));
    }
    Ok(bytes.into())
}
