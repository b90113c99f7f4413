//! Handlers for corruption reports, stub updates and risk queries.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{Done, PgList, PgStatus, PgStatusReply, decode, encode};
use bb_proto::rebuild::{RebuildDemand, ReportCorrupt, Risk, RiskReply};
use bb_proto::{Code, DeviceId, Failure, Kind, PgDescriptor, PgId, Reader, ServiceClass};
use bb_runtime::boxed;
use bb_transport::{Incoming, Response};
use futures_util::future::LocalBoxFuture;

use crate::pg::repair::{BlockPlace, RepairMutation};
use crate::redundancy::{Need, Reason, is_expendable};
use crate::{Partition, PartitionHost};

/// How long a risk query waits for older commits. After that, its reply covers no partition.
const COMMIT_WAIT: Duration = Duration::from_secs(2);

/// Marks a pair of partitions in [`super::Rebuild::updating`] until it is dropped.
struct Updating<'a>(&'a super::Rebuild, (bb_proto::PartitionId, bb_proto::PartitionId));

impl Drop for Updating<'_> {
    fn drop(&mut self) {
        self.0.updating.borrow_mut().remove(&self.1);
    }
}

impl PartitionHost {
    pub(crate) async fn serve_report_corrupt(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let report: ReportCorrupt = decode(&request.body)?;
        let index = u8::try_from(report.index).unwrap_or(u8::MAX);
        let place = BlockPlace { index, device: DeviceId(report.device) };
        self.log_corrupt(partition, report.pg.into(), place, report.wrong_parity).await?;
        Ok(Response::body(encode(&Done {})))
    }

    /// Logs a block as corrupt, unless that is known or the device is not its member.
    pub(crate) async fn log_corrupt(
        &self,
        partition: &Rc<Partition>,
        pg: PgId,
        place: BlockPlace,
        wrong_parity: bool,
    ) -> Result<(), Failure> {
        {
            let pgs = &partition.state().pgs;
            let is_member = pgs.member(pg, place.index) == Some(place.device);
            let Some(record) = pgs.find(pg).filter(|_| is_member) else { return Ok(()) };
            let known =
                pgs.repair(pg).map(|r| if wrong_parity { r.wrong_parity } else { r.corrupt });
            if known.unwrap_or(0) & 1 << place.index != 0 {
                return Ok(());
            }
            tracing::warn!(
                %pg, index = place.index, device = %place.device, fid = %record.fid, wrong_parity,
                "block is corrupt or missing; scheduling its repair"
            );
        }
        let step = RepairMutation::Corrupt { pg, place, wrong_parity };
        Self::log_repair(partition, partition.tenure(), step).await?;
        self.rebuild.progress.borrow_mut().new_corruption = true;
        self.rebuild.mark_outdated();
        Ok(())
    }

    /// Fetches the members of some groups from their home, and logs them in the stubs. The reply
    /// is that of `PgHolds`, whose `open` flags mark the groups that may still get a stub.
    pub(crate) async fn serve_update_stubs(
        &self,
        partition: &Rc<Partition>,
        request: &Incoming,
    ) -> Result<Response, Failure> {
        let tenure = partition.tenure();
        let reply = self.serve_pg_holds(partition, request).await?;
        let pgs = decode::<PgList>(&request.body)?.pgs;
        let Some(home) = pgs.first().map(|pg| PgId::from(*pg).home) else { return Ok(reply) };
        // One at a time, so that an older answer is never logged after a newer one.
        if !self.rebuild.updating.borrow_mut().insert((partition.id(), home)) {
            return Err(Failure::new(Code::Busy, "the stubs are being updated"));
        }
        let _updating = Updating(&self.rebuild, (partition.id(), home));
        let query = PgStatus { pgs, resolve: false, epoch: 0 };
        let status = self.call_partition(Kind::PgStatus, ServiceClass::Reclaim, home, &query).await;
        let status = status.map_err(|error| Failure::new(Code::Busy, error.to_string()))?;
        let entries = decode::<PgStatusReply>(&status.body)?.entries;
        let differs = |new: &PgDescriptor| {
            partition.state().pgs.find(new.pg).is_some_and(|stub| stub.descriptor != *new)
        };
        let changed: Vec<PgDescriptor> = entries
            .iter()
            .filter_map(|entry| PgDescriptor::decode(&mut Reader::new(&entry.descriptor)).ok())
            .filter(differs)
            .collect();
        if !changed.is_empty() {
            Self::log_repair(partition, tenure, RepairMutation::Stubs(changed)).await?;
        }
        Ok(reply)
    }

    /// Sums the space that the loss of some devices would take on the others.
    #[inline(never)]
    pub fn rebuild_demand<'a>(&'a self, risk: &'a Risk) -> LocalBoxFuture<'a, RebuildDemand> {
        boxed(|| async move {
            let mut lost: Vec<DeviceId> = risk.devices.iter().copied().map(DeviceId).collect();
            lost.sort_unstable();
            let (after, mut demand) = (self.devices().without(&lost), RebuildDemand::default());
            for partition in self.partitions() {
                self.scan(&partition, |pg, corrupt| {
                    let members = pg.descriptor.members();
                    if !members.iter().any(|member| lost.binary_search(&member.device).is_ok()) {
                        return;
                    }
                    let Some(group) = after.group(&pg.descriptor, corrupt) else { return };
                    let bytes = u64::from(group.assess().pending) * pg.block_bytes();
                    demand.bytes += bytes;
                    for member in members {
                        *demand.excluded_bytes.entry(member.device.0).or_default() += bytes;
                    }
                })
                .await;
                self.env.rt.yield_to_io().await;
            }
            demand
        })
    }

    /// Counts what the loss of some devices would mean for the groups whose home this node serves.
    #[inline(never)]
    pub fn risk<'a>(&'a self, risk: &'a Risk) -> LocalBoxFuture<'a, RiskReply> {
        boxed(|| async move {
            let mut lost: Vec<DeviceId> = risk.devices.iter().copied().map(DeviceId).collect();
            lost.sort_unstable();
            let mut reply =
                RiskReply { epoch: self.env.shared.map().epoch, ..RiskReply::default() };
            let before = self.devices();
            let after = before.clone().without(&lost);
            let deadline = self.env.rt.now() + COMMIT_WAIT;
            while self.commits.any_before(reply.epoch) {
                if self.env.rt.now() >= deadline {
                    return reply;
                }
                self.env.rt.sleep(Duration::from_millis(5)).await;
            }
            for partition in self.partitions() {
                let tenure = partition.tenure();
                self.scan(&partition, |pg, corrupt| {
                    let members = pg.descriptor.members().iter();
                    let blocks =
                        members.filter(|m| lost.binary_search(&m.device).is_ok()).count() as u64;
                    let Some(group) = after.group(&pg.descriptor, corrupt).filter(|_| blocks > 0)
                    else {
                        return;
                    };
                    reply.blocks += blocks;
                    reply.bytes += blocks * pg.block_bytes();
                    let mut leaving = (0..)
                        .zip(pg.descriptor.members())
                        .filter(|(_, member)| lost.binary_search(&member.device).is_ok())
                        .map(|(index, _)| Need { index, reason: Reason::Draining });
                    let is_immovable = leaving.any(|need| group.spares(need).next().is_none());
                    reply.immovable_groups += u64::from(is_immovable);
                    if before
                        .group(&pg.descriptor, corrupt)
                        .is_some_and(|group| group.assess().lost)
                        || is_expendable(&self.env.shared.map(), &partition.state(), pg)
                    {
                        return;
                    }
                    let assessment = group.assess();
                    reply.lost_groups += u64::from(assessment.unreadable);
                    reply.lost_bytes +=
                        u64::from(assessment.unreadable) * pg.descriptor.data_bytes();
                    reply.exposed_groups += u64::from(assessment.missing == group.parity());
                    reply.unplaceable_groups += u64::from(group.lacks_nodes());
                })
                .await;
                if partition.serves() && partition.tenure() == tenure {
                    reply.partitions.push(partition.id().0);
                }
                self.env.rt.yield_to_io().await;
            }
            reply
        })
    }
}
