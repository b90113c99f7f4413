//! The examination of an abandoned partition. It has been recreated, but the other partitions
//! still refer to its lost contents. Its primary surveys all of them, and logs what they show:
//!
//! | surviving record | restored here | effect |
//! |---|---|---|
//! | a stub of a group whose home was here | the group's record | The group is rebuilt and freed like any other. |
//! | a region with unsynced data, whose file record was here | an unidentified file record | The data can be read and synced. |
//! | a file in the inventory of the lost primary | the same, with its path | The file is listed as damaged. |
//! | the record of a file that may have had unsynced data in a region here | an unknown range | Reads fail instead of returning old data. |
//!
//! The partition serves no file until the cluster map says that it is examined. Every step is
//! therefore idempotent, and a new primary starts over. The last step needs the file records that
//! other abandoned partitions restore before it, which itself waits for no examination. `reconcile`
//! has the further steps after a rollback.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, ClusterMap, RecoverPartitions, Recovery, RecreatedPartition};
use bb_mutants::Mutant;
use bb_partition::file::{FileChange, FileMutation};
use bb_partition::pg::mutation::PgMutation;
use bb_partition::region::mutation::{RegionId, RegionMutation};
use bb_partition::{Mutation, Partition, PartitionState};
use bb_proto::lost::{Subject, Survey, SurveyReply, SurveyedRegion, SurveyedStub};
use bb_proto::{
    Code, Failure, Kind, PartitionId, PgDescriptor, Reader, RegionIndex, TruncateEpoch,
};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::reconcile::drop_synced_regions;
use super::{LostService, POLL_INTERVAL, call, submit_all};

/// Maximum number of partitions that one examination surveys concurrently.
const SURVEYS_IN_FLIGHT: usize = 8;
/// Interval between warnings about a partition that does not reply.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How far the tick of a running client usually lags behind.
const CLIENT_TICKS_BEHIND: u64 = 2;

/// The state of an examination.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    tenure: u64,
    born: u64,
    has_file_records: bool,
}

impl LostService {
    /// Starts an examination for each unexamined partition that this node serves. When a loss is
    /// accepted, the blocks that only the abandoned home referred to become orphans.
    pub(super) async fn watch_recreated(self: Rc<Self>, recheck_blocks: impl Fn()) {
        // Each start rechecks all blocks anyway.
        let mut accepted = accepted_losses(&self.ctx.shared.map());
        loop {
            self.ctx.rt.sleep(POLL_INTERVAL).await;
            let map = self.ctx.shared.map();
            let before = std::mem::replace(&mut accepted, accepted_losses(&map));
            if !accepted.is_subset(&before) {
                recheck_blocks();
            }
            for partition in self.host.partitions() {
                let id = partition.id();
                let entry = map.partition(id).filter(|entry| entry.is_unexamined());
                let (Some(entry), Some(tenure)) = (entry, partition.tenure()) else { continue };
                if self.examinations.borrow().contains_key(&id) {
                    continue;
                }
                let progress = Progress { tenure, born: entry.born, has_file_records: false };
                self.examinations.borrow_mut().insert(id, progress);
                let this = self.clone();
                self.ctx.rt.spawn(async move {
                    if let Err(failure) = this.examine(&partition, progress).await {
                        tracing::debug!(partition = id.0, %failure, "an examination was interrupted");
                    }
                    this.examinations.borrow_mut().remove(&id);
                });
            }
        }
    }

    /// Whether a partition has all the file records that it will have.
    pub(super) fn has_file_records(&self, partition: &Partition) -> bool {
        let progress = self.examinations.borrow().get(&partition.id()).copied();
        !self.is_unexamined(partition.id())
            || progress.is_some_and(|p| p.has_file_records && partition.tenure() == Some(p.tenure))
    }

    async fn examine(&self, partition: &Rc<Partition>, progress: Progress) -> Result<(), Failure> {
        let id = partition.id();
        self.survey_all(partition, progress, Subject::Stubs).await?;
        let inventory = self.await_last_inventory(id).await;
        let rollback = self.ctx.shared.annex().former_replicas().rollback(id.0);
        if rollback.is_some_and(|rollback| inventory.config >= rollback.outdated_in) {
            self.forget_superseded_files(partition, progress.tenure, &inventory.ids()).await?;
        }
        self.survey_all(partition, progress, Subject::Regions).await?;
        self.restore_from_inventory(partition, progress.tenure, &inventory).await?;
        self.examinations.borrow_mut().insert(id, Progress { has_file_records: true, ..progress });
        if rollback.is_some() {
            self.apply_missed_truncates(partition, progress.tenure).await?;
            self.drop_freed_groups(partition, progress.tenure).await?;
        }
        let unsynced = self.survey_all(partition, progress, Subject::Files).await?;
        if let Some(rollback) = rollback {
            drop_synced_regions(partition, progress.tenure, &unsynced).await?;
            // New data must not look as if it were from before the rollback.
            while self.ctx.shared.tick().0 <= rollback.tick + CLIENT_TICKS_BEHIND {
                self.ctx.rt.sleep(POLL_INTERVAL).await;
            }
        }
        self.identify_files(partition, &inventory).await;
        let examined = RecoverPartitions {
            partitions: vec![RecreatedPartition { partition: id.0, born: progress.born }],
            recovery: Recovery::Examined.into(),
        };
        self.changes.propose(Change::Recover(examined)).await;
        let state = partition.state();
        tracing::warn!(
            partition = id.0,
            groups = state.pgs.len(),
            files = state.files.len(),
            unknown_bytes = state.regions.unknown_bytes(),
            "examined an abandoned partition; run `bbadm cluster lost`"
        );
        Ok(())
    }

    /// Returns the regions of this partition that may have had unsynced data, if the subject is files.
    async fn survey_all(
        &self,
        partition: &Rc<Partition>,
        progress: Progress,
        subject: Subject,
    ) -> Result<BTreeSet<RegionId>, Failure> {
        let survey = |other| self.survey_one(partition, progress, subject, PartitionId(other));
        let all = stream::iter(0..self.ctx.shared.map().partition_count());
        all.map(survey).buffer_unordered(SURVEYS_IN_FLIGHT).try_concat().await
    }

    /// Fetches and logs all pages of one partition. It waits for as long as that is unavailable.
    async fn survey_one(
        &self,
        partition: &Rc<Partition>,
        progress: Progress,
        subject: Subject,
        other: PartitionId,
    ) -> Result<BTreeSet<RegionId>, Failure> {
        let mut unsynced = BTreeSet::new();
        let (id, rt) = (partition.id(), &self.ctx.rt);
        let (abandoned, born) = (id.0, progress.born);
        let mut request = Survey { abandoned, born, subject: subject.into(), ..Survey::default() };
        let mut warn_at = rt.now() + WARNING_INTERVAL;
        loop {
            let reply = call::<_, SurveyReply>(&self.ctx, Kind::Survey, other, &request).await;
            // After a restart, this node's map can predate the end of the examination. A lease
            // proves that it does not.
            let shared = &self.ctx.shared;
            if partition.tenure() != Some(progress.tenure)
                || !self.is_unexamined(id)
                || !shared.lease.is_valid(shared.map().epoch)
            {
                return Err(Failure::new(Code::Fenced, "this node no longer examines it"));
            }
            let reply = match reply {
                Ok(reply) => reply,
                Err(failure) => {
                    if rt.now() >= warn_at {
                        warn_at = rt.now() + WARNING_INTERVAL;
                        tracing::warn!(
                            partition = id.0,
                            waits_for = other.0,
                            %failure,
                            "cannot examine an abandoned partition; start or eject the nodes \
                             that are down"
                        );
                    }
                    rt.sleep(POLL_INTERVAL).await;
                    continue;
                }
            };
            let groups = reply.stubs.iter().filter_map(|stub| restore_group(stub, other));
            let mut mutations: Vec<Mutation> = groups.collect();
            for found in reply.regions.iter().filter_map(FoundRegion::new) {
                if subject == Subject::Regions {
                    mutations.push(found.restore_record());
                } else {
                    mutations.extend(found.mark_unknown(&partition.state()));
                    unsynced.insert(found.id);
                }
            }
            submit_all(partition, Some(progress.tenure), mutations).await?;
            if reply.after.is_none() && reply.from.is_none() {
                return Ok(unsynced);
            }
            (request.after, request.from) = (reply.after, reply.from);
        }
    }
}

/// The partitions whose loss is accepted, each with the configuration at which it was recreated.
fn accepted_losses(map: &ClusterMap) -> BTreeSet<(u32, u64)> {
    let entries = (0..).zip(&map.partitions).filter(|(_, e)| e.recovery() == Recovery::Accepted);
    entries.map(|(id, entry)| (id, entry.born)).collect()
}

fn restore_group(stub: &SurveyedStub, participant: PartitionId) -> Option<Mutation> {
    let descriptor = PgDescriptor::decode(&mut Reader::new(&stub.descriptor)).ok()?;
    let restore = PgMutation::Restore { fid: stub.fid.into(), descriptor, participant };
    (!Mutant::UnknownAfterLostState.is_active()).then_some(Mutation::Pg(restore))
}

/// A valid [`SurveyedRegion`].
#[derive(Clone, Copy)]
struct FoundRegion {
    id: RegionId,
    region_log2: u8,
    epoch: TruncateEpoch,
    end: u64,
}

impl FoundRegion {
    fn new(found: &SurveyedRegion) -> Option<Self> {
        let region_log2 = u8::try_from(found.region_log2).ok().filter(|l| (20..=40).contains(l))?;
        let region = RegionIndex(u32::try_from(found.end.checked_sub(1)? >> region_log2).ok()?);
        let id = RegionId { fid: found.fid.into(), region };
        Some(Self { id, region_log2, epoch: TruncateEpoch(found.epoch), end: found.end })
    }

    const fn restore_record(self) -> Mutation {
        let Self { id, region_log2, epoch, end } = self;
        let change = FileChange::Restore { region_log2, epoch, end };
        Mutation::File(FileMutation { fid: id.fid, change })
    }

    /// Marks the parts of the region that have no data as unknown.
    fn mark_unknown(self, state: &PartitionState) -> impl Iterator<Item = Mutation> + use<> {
        let Self { id, region_log2, epoch, end } = self;
        // An outdated region has missed a truncate whose size no record has. Nothing could sync it
        // under its old epoch.
        let is_behind = state.regions.get(id).is_some_and(|region| region.epoch() < epoch);
        let catch_up =
            RegionMutation::Truncate { id, region_log2, epoch, size: u64::MAX, done: true };
        let mark = RegionMutation::MarkUnknown { id, region_log2, epoch, end };
        is_behind.then_some(catch_up).into_iter().chain([mark]).map(Mutation::Region)
    }
}
