//! The commit handler. It rejects what it can before using the log, brings lagging regions up to
//! the file's truncate epoch, and then logs the commit.

use std::collections::BTreeSet;
use std::rc::Rc;

use bb_cluster::DeviceState;
use bb_erasure::crc32c;
use bb_mutants::Mutant;
use bb_proto::meta::{FileStat, FileState, decode};
use bb_proto::{
    Code, Commit, Failure, Fid, Kind, OpId, PgBody, RegionIndex, Rights, ServiceClass,
    TruncateEpoch,
};
use bb_transport::{CallError, Incoming, Response};
use futures_util::future::{join, join_all};

use crate::authorize::check_capability;
use crate::partition::apply_commit::{Verdict, region_of};
use crate::partition::file::has_run;
use crate::partition::host::{PartitionHost, class_of};
use crate::partition::mutation::Mutation;
use crate::partition::pg::mutation::{
    CommitRecord, CommitRefusal, InlineBytes, PgMutation, PgOutcome,
};
use crate::partition::region::mutation::{RegionId, RegionMutation};
use crate::partition::replication::engine::{Partition, Promise, Weight};
use crate::partition::table::{FileRecords, RegionTerms};

/// Maximum attempts to catch a region up. If truncates arrive faster than that, the caller must
/// retry.
const LEARN_ATTEMPTS: usize = 4;
/// Regions per run in the file record.
const REGIONS_PER_RUN: u32 = 1024;

impl PartitionHost {
    pub(crate) async fn serve_commit(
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
        let tick = self.env.shared.tick();
        if id.slot > tick {
            return Err(Failure::new(Code::SlotAhead, "").with_value(tick.0));
        }
        let inline = inline_bytes(&commit, partition, request)?;
        let class = class_of(request);
        let (mut attempts, mut waits) = (0, 0);
        while attempts < LEARN_ATTEMPTS {
            let verdict = partition.state().judge_commit(&commit);
            let mut learning = None;
            let lessons = match verdict {
                Verdict::Duplicate => return Ok(Response::default()),
                Verdict::Refuse(CommitRefusal::RegionBehind(_)) => {
                    let fid = commit.capability.fid;
                    if self.partition_of(fid, RegionIndex(0)) == partition.id() {
                        self.own_lessons(partition, &commit)?
                    } else if waits < LEARN_ATTEMPTS
                        && self.learning.wait((partition.id(), fid)).await
                    {
                        waits += 1;
                        continue;
                    } else {
                        learning = Some(self.learning.begin((partition.id(), fid)));
                        Box::pin(self.lessons(partition, &commit, class)).await?
                    }
                }
                Verdict::Refuse(refusal) => return Err(self.refusal(refusal)),
                Verdict::Apply => Vec::new(),
            };
            if let Some(response) =
                self.take_in(partition, &commit, &inline, lessons, class).await?
            {
                return Ok(response);
            }
            drop(learning);
            attempts += 1;
        }
        Err(Failure::new(Code::Busy, "the file was truncated repeatedly during the commit"))
    }

    /// Logs the catch-up mutations and then the commit, in one batch. Each is checked when it is
    /// applied. Returns `None` if a region has fallen behind again.
    async fn take_in(
        &self,
        partition: &Rc<Partition>,
        commit: &Commit,
        inline: &InlineBytes,
        lessons: Vec<RegionMutation>,
        class: ServiceClass,
    ) -> Result<Option<Response>, Failure> {
        let _promise = self.check_budget(partition, commit, inline.len())?;
        let absent_members = self.absent_members(partition, commit);
        if has_too_few(commit, absent_members) {
            return Box::pin(self.forbid(partition, class, commit.descriptor.pg)).await.map(Some);
        }
        #[cfg(feature = "mutants")]
        self.free_before_commit(partition, commit);
        let commit = Commit { closes: 0, ..commit.clone() };
        let record = CommitRecord { commit, absent_members, inline: inline.clone() };
        let mutation = Mutation::Pg(PgMutation::Commit(Box::new(record)));
        let lessons = lessons.into_iter().map(|m| partition.submit(class, Mutation::Region(m)));
        let (_, outcome) = join(join_all(lessons), partition.submit(class, mutation)).await;
        match outcome?.pg()? {
            PgOutcome::Refused(CommitRefusal::RegionBehind(_)) => Ok(None),
            PgOutcome::Refused(refusal) => Err(self.refusal(refusal)),
            _ => Ok(Some(Response::default())),
        }
    }

    fn refusal(&self, refusal: CommitRefusal) -> Failure {
        match refusal {
            CommitRefusal::BehindHorizon => {
                Failure::new(Code::BehindHorizon, "").with_value(self.env.shared.tick().0)
            }
            CommitRefusal::Cancelled => Failure::new(Code::CommitCancelled, ""),
            CommitRefusal::OldEpoch(current) => {
                Failure::new(Code::OldTruncateEpoch, "").with_value(current.0)
            }
            CommitRefusal::RegionBehind(_) => {
                Failure::new(Code::Busy, "a region is behind the file's truncate epoch")
            }
            CommitRefusal::FileDropped => Failure::new(Code::StaleFile, "the file was dropped"),
            CommitRefusal::Invalid(why) => Failure::new(Code::Invalid, why),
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
    ) -> Result<Promise<'_>, Failure> {
        let inline_bytes = inline_bytes as u64;
        let fragments =
            commit.fragments.len() as u64 * crate::partition::region::table::FRAGMENT_BYTES;
        let members = match &commit.descriptor.body {
            PgBody::Blocks { members, .. } => members.len() as u64,
            PgBody::Inline { .. } => 0,
        };
        let is_home = commit.descriptor.pg.home == partition.id();
        let group = crate::partition::pg::record_bytes(
            members,
            is_home.then_some(commit.participants.len()),
        );
        let weight = Weight { memory_bytes: fragments + group + inline_bytes, inline_bytes };
        let promise = self.meter.promise(weight);
        let claimed = self.meter.claimed();
        let enough = claimed.memory_bytes <= self.config.metadata_bytes_max
            && (inline_bytes == 0 || claimed.inline_bytes <= self.config.inline_bytes_max());
        // Always admit packing, because it reduces memory use.
        if !enough && commit.packed.is_empty() && !Mutant::IgnoreBudget.is_active() {
            return Err(Failure::new(Code::NoSpace, "the server's metadata memory is exhausted"));
        }
        Ok(promise)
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
    async fn forbid(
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
    fn own_lessons(
        &self,
        partition: &Rc<Partition>,
        commit: &Commit,
    ) -> Result<Vec<RegionMutation>, Failure> {
        let fid = commit.capability.fid;
        let state = partition.state();
        let record = partition.file(fid).filter(|record| !record.rare().dropping);
        let known = record.ok_or_else(stale)?.terms(TruncateEpoch(0));
        let mut lessons = Vec::new();
        for id in self.regions_of(partition, commit, known.region_log2)? {
            let at = state.regions.get(id).map(crate::partition::region::Region::epoch);
            lessons.extend(match at {
                Some(epoch) if epoch >= commit.epoch => None,
                Some(epoch) => {
                    let terms = state.files.region_terms(fid, epoch).ok_or_else(stale)?;
                    Some(truncate(id, commit.epoch, &terms)?)
                }
                None if !has_run(id.region.0 / REGIONS_PER_RUN, known.region_log2) => {
                    return Err(Failure::new(
                        Code::Invalid,
                        "the offset exceeds the maximum file size",
                    ));
                }
                None if known.epoch < commit.epoch => return Err(not_reached()),
                None => Some(RegionMutation::Open { id }),
            });
        }
        Ok(lessons)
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
    async fn lessons(
        &self,
        partition: &Rc<Partition>,
        commit: &Commit,
        class: ServiceClass,
    ) -> Result<Vec<RegionMutation>, Failure> {
        let fid = commit.capability.fid;
        let known = partition.state().regions.region_log2(fid);
        let region_log2 = match known {
            Some(region_log2) => region_log2,
            None => self.terms(fid, commit.epoch, None, class).await?.region_log2,
        };
        let mut lessons = Vec::new();
        for id in self.regions_of(partition, commit, region_log2)? {
            lessons.extend(self.lesson(partition, id, commit.epoch, class).await?);
        }
        Ok(lessons)
    }

    async fn lesson(
        &self,
        partition: &Rc<Partition>,
        id: RegionId,
        wanted: TruncateEpoch,
        class: ServiceClass,
    ) -> Result<Option<RegionMutation>, Failure> {
        let at = partition.state().regions.get(id).map(crate::partition::region::Region::epoch);
        if at.is_some_and(|epoch| epoch >= wanted) {
            return Ok(None);
        }
        // A new region holds no data for older truncates to remove. It needs only the size of the
        // latest truncate, and whether that is still in progress.
        let before = TruncateEpoch(wanted.0.saturating_sub(1));
        let terms = self.terms(id.fid, at.unwrap_or(before), Some(id.region), class).await?;
        truncate(id, wanted, &terms).map(Some)
    }

    /// Fetches the file's truncate state from its partition, for a region at epoch `after`.
    async fn terms(
        &self,
        fid: Fid,
        after: TruncateEpoch,
        region: Option<RegionIndex>,
        class: ServiceClass,
    ) -> Result<RegionTerms, Failure> {
        let unregistered = || Failure::new(Code::RegionUnknown, "register the region first");
        let owner = self.partition_of(fid, RegionIndex(0));
        let file = self.file_state(owner, fid, after, class).await?;
        if !file.known {
            return Err(stale());
        }
        if region.is_some_and(|region| !is_registered(&file, region)) {
            return Err(unregistered());
        }
        let region_log2 = u8::try_from(file.region_log2).ok().filter(|l| (20..=40).contains(l));
        Ok(RegionTerms {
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
        let question = FileStat { fid: fid.into(), counts: false, truncates_after: Some(after.0) };
        match self.ask_partition(Kind::FileStat, class, owner, &question).await {
            Ok(answer) => decode(&answer.body),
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
    terms: &RegionTerms,
) -> Result<RegionMutation, Failure> {
    let RegionTerms { region_log2, epoch, size, truncating } = *terms;
    if epoch < wanted {
        return Err(not_reached());
    }
    Ok(RegionMutation::Truncate { id, region_log2, epoch, size, done: !truncating })
}

/// Whether more members are absent than there are parity blocks.
fn has_too_few(commit: &Commit, absent: u32) -> bool {
    match &commit.descriptor.body {
        PgBody::Blocks { parity, .. } => absent.count_ones() > u32::from(*parity),
        PgBody::Inline { .. } => false,
    }
}

/// Whether the region is registered in the file record.
fn is_registered(file: &FileState, region: RegionIndex) -> bool {
    let run = region.0 / REGIONS_PER_RUN;
    let in_part = |end: &u32| region.0 < *end && (*end - 1) / REGIONS_PER_RUN == run;
    file.runs.contains(&run) || file.run_ends.iter().any(in_part)
}

/// Validates and returns the payload of an inline group at its home. Empty in all other cases.
fn inline_bytes(
    commit: &Commit,
    partition: &Partition,
    request: &Incoming,
) -> Result<InlineBytes, Failure> {
    let PgBody::Inline { len, crc } = &commit.descriptor.body else {
        return Ok(InlineBytes::default());
    };
    if commit.descriptor.pg.home != partition.id() {
        return Ok(InlineBytes::default());
    }
    let bytes = request.payload.as_deref().unwrap_or_default();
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
