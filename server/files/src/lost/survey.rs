//! Tells a recreated partition what this partition knows of its former contents. See `examine`.

use std::collections::BTreeSet;
use std::rc::Rc;

use bb_partition::handlers::pg::COMMITTED;
use bb_partition::region::mutation::{LostAction, PurgeMode, Range, RegionMutation};
use bb_partition::{Mutation, Partition};
use bb_proto::lost::{Position, Subject, Survey, SurveyReply, SurveyedRegion, SurveyedStub};
use bb_proto::{Code, Failure, Fid, PartitionId, PgBody, PgId, RegionIndex, Writer};

use super::drop_clean::drops;
use super::reconcile::select_at_home;
use super::{GROUPS_MAX, LostService, submit_all};

/// Maximum number of files and regions that one page visits.
const PAGE_STEPS: usize = 16_384;
/// Maximum number of regions that one page reports or changes.
const PAGE_REGIONS: usize = 512;

impl LostService {
    pub(super) async fn survey(
        &self,
        partition: &Rc<Partition>,
        request: &Survey,
    ) -> Result<SurveyReply, Failure> {
        let (map, abandoned) = (self.ctx.shared.map(), PartitionId(request.abandoned));
        if !map.partition(abandoned).is_some_and(|e| e.born == request.born && e.is_unexamined()) {
            return Err(Failure::new(Code::Busy, "the cluster maps differ"));
        }
        let from = request.from.map_or((Fid(0), 0), |from| (from.fid.into(), from.offset));
        match request.subject() {
            Subject::Stubs => self.stubs(partition, abandoned, request.after.map(PgId::from)).await,
            Subject::Regions => self.regions(partition, abandoned, from).await,
            Subject::Files if !self.has_file_records(partition) => {
                Err(Failure::new(Code::Busy, "the partition is still restoring its file records"))
            }
            Subject::Files => Ok(self.files(partition, abandoned, from)),
        }
    }

    /// Reports the regions with unsynced data whose file record was in `abandoned`. The clean data
    /// of such files is dropped, because the BFS stamp that validated it is lost.
    async fn regions(
        &self,
        partition: &Rc<Partition>,
        abandoned: PartitionId,
        (first, offset): (Fid, u64),
    ) -> Result<SurveyReply, Failure> {
        let (mut reply, mut orphans) = (SurveyReply::default(), Vec::new());
        for (step, (id, region)) in partition.state().regions.iter_from(first, offset).enumerate() {
            if step == PAGE_STEPS || orphans.len() == PAGE_REGIONS {
                reply.from = Some(Position { fid: id.fid.into(), offset: region.start(id.region) });
                break;
            }
            if self.ctx.partition_of(id.fid, RegionIndex(0)) != abandoned {
                continue;
            }
            orphans.push((*id, region.epoch()));
            if region.has_unsynced() {
                let unknown_end = region.unknown(0, u64::MAX).last().map_or(0, |range| range.end);
                reply.regions.push(SurveyedRegion {
                    fid: id.fid.into(),
                    end: region.fragments().end().max(unknown_end),
                    region_log2: region.region_log2().into(),
                    epoch: region.epoch().0,
                });
            }
        }
        let (range, mode) = (Range { start: 0, end: u64::MAX }, PurgeMode::Clean);
        // No record is left that would complete a truncate.
        let cleanup = orphans.iter().flat_map(|&(id, epoch)| {
            [RegionMutation::Purge { id, range, mode }, RegionMutation::TruncateDone { id, epoch }]
        });
        submit_all(partition, partition.tenure(), cleanup.map(Mutation::Region)).await?;
        let evictions = orphans.iter().map(|&(id, _)| RegionMutation::Evict { id });
        submit_all(partition, partition.tenure(), evictions.map(Mutation::Region)).await?;
        Ok(reply)
    }

    /// Reports the registered regions in `abandoned` of the files that may have unsynced data.
    fn files(
        &self,
        partition: &Partition,
        abandoned: PartitionId,
        (first, offset): (Fid, u64),
    ) -> SurveyReply {
        let (state, mut reply, mut steps) = (partition.state(), SurveyReply::default(), 0);
        for (fid, record) in state.files.iter_after(first.0.checked_sub(1).map(Fid)) {
            let resume_at = if fid == first { offset } else { 0 };
            steps += 1;
            if steps > PAGE_STEPS {
                reply.from = Some(Position { fid: fid.into(), offset: resume_at });
                return reply;
            }
            // A writer reports its size and mtime only at fsync or close, which must not succeed
            // for data that then reads as zeros.
            let is_written = self.files.opens.has_writer(fid);
            if record.rare().dropping || !(is_written || record.may_have_unsynced_data()) {
                continue;
            }
            // No open survives in a partition that is itself being examined.
            let may_grow = self.files.may_have_writer(fid) && !self.is_unexamined(partition.id());
            let size = if may_grow { u64::MAX } else { record.size };
            let region_bytes = 1_u64 << record.region_log2;
            let start_of = |region: RegionIndex| u64::from(region.0).saturating_mul(region_bytes);
            for region in record.regions().filter(|r| (resume_at..size).contains(&start_of(*r))) {
                steps += 1;
                if steps > PAGE_STEPS || reply.regions.len() == PAGE_REGIONS {
                    reply.from = Some(Position { fid: fid.into(), offset: start_of(region) });
                    return reply;
                }
                if self.ctx.partition_of(fid, region) == abandoned {
                    reply.regions.push(SurveyedRegion {
                        fid: fid.into(),
                        end: start_of(region).saturating_add(region_bytes).min(size),
                        region_log2: record.region_log2.into(),
                        epoch: record.epoch.0,
                    });
                }
            }
        }
        reply
    }

    /// Reports the stubs whose home was `abandoned`. The data of an inline group was only at its home,
    /// so its fragments become unknown ranges instead, unless the home's outdated replica has it.
    async fn stubs(
        &self,
        partition: &Rc<Partition>,
        abandoned: PartitionId,
        after: Option<PgId>,
    ) -> Result<SurveyReply, Failure> {
        let mut reply = SurveyReply::default();
        let inline = {
            let state = partition.state();
            let stubs = state.pgs.iter().filter(|(_, pg)| pg.home.is_none());
            let mut page = BTreeSet::new();
            for id in stubs.map(|(_, pg)| pg.descriptor.pg) {
                if id.home == abandoned && Some(id) > after {
                    page.insert(id);
                }
                if page.len() > GROUPS_MAX {
                    page.pop_last();
                }
            }
            reply.after = page.last().filter(|_| page.len() == GROUPS_MAX).map(|id| (*id).into());
            let mut inline = Vec::new();
            for pg in page.iter().filter_map(|id| state.pgs.find(*id)) {
                if matches!(pg.descriptor.body, PgBody::Inline { .. }) {
                    inline.push(pg.descriptor.pg);
                    continue;
                }
                let mut out = Writer::default();
                pg.descriptor.encode(&mut out);
                reply.stubs.push(SurveyedStub { fid: pg.fid.into(), descriptor: out.finish() });
            }
            inline
        };
        let lost = select_at_home(&self.ctx, &inline, |entry| entry.state != COMMITTED).await?;
        let marks = drops(&partition.state(), lost.into_iter(), LostAction::MarkUnknown);
        submit_all(partition, partition.tenure(), marks).await?;
        Ok(reply)
    }
}
