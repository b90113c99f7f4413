//! Tells participants and former members about replacements, until all have acknowledged.
//!
//! A notice only makes its receiver ask home. A late or repeated one is therefore harmless, even if
//! the block has returned to the same device since.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_cluster::DeviceState;
use bb_proto::meta::{BlockName, PgHoldsReply, PgList, decode};
use bb_proto::rebuild::RecheckBlocks;
use bb_proto::{DeviceId, Kind, PartitionId, PgId, ServiceClass};
use bb_runtime::Rt;
use futures_util::future::join_all;

use crate::pg::repair::{Notified, Repair, RepairMutation};
use crate::{Partition, PartitionHost};

/// Maximum number of groups in one request or record.
const GROUPS_PER_BATCH: usize = 256;
/// A short delay gathers many replacements into one request.
const BATCH_DELAY: Duration = Duration::from_millis(50);

pub(super) async fn run(host: Weak<PartitionHost>, rt: Rt) {
    while let Some(host) = host.upgrade() {
        let (wanted, interval) =
            (host.rebuild.notices_wanted.notified(), host.config.work_interval);
        let due = host.partitions().filter(|p| p.state().pgs.repairs().next().is_some());
        join_all(due.map(|partition| host.notify_all(partition))).await;
        drop(host);
        if rt.timeout(interval, wanted).await.is_ok() {
            rt.sleep(BATCH_DELAY).await;
        }
    }
}

impl PartitionHost {
    async fn notify_all(&self, partition: Rc<Partition>) {
        let tenure = partition.tenure();
        let mut last = None;
        loop {
            let batch: Vec<(PgId, Repair)> = {
                let state = partition.state();
                let all = state.pgs.repairs_after(last).take(GROUPS_PER_BATCH);
                all.map(|(id, repair)| (id, repair.clone())).collect()
            };
            let Some((id, _)) = batch.last() else { return };
            last = Some(*id);
            let logged = async {
                self.withdraw_abandoned(&partition, tenure, &batch).await?;
                let notified = self.notify(&partition, &batch).await;
                if notified.is_empty() {
                    return Ok(());
                }
                Self::log_repair(&partition, tenure, RepairMutation::Notified(notified)).await
            };
            if let Err(failure) = logged.await {
                tracing::debug!(%failure, "failed to log the end of a rebuild step; will retry");
                return;
            }
            self.env.rt.yield_now().await;
        }
    }

    /// Withdraws the assignments of earlier primaries, so that their spares free the blocks.
    async fn withdraw_abandoned(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        batch: &[(PgId, Repair)],
    ) -> Result<(), bb_proto::Failure> {
        for (pg, _) in batch.iter().filter(|(_, repair)| repair.assigned.is_some()) {
            if self.rebuild.spares.borrow_mut().groups.insert((*pg, tenure)) {
                let withdraw = RepairMutation::Assign { pg: *pg, spare: None };
                let logged = Self::log_repair(partition, tenure, withdraw).await;
                self.rebuild.spares.borrow_mut().groups.remove(&(*pg, tenure));
                logged?;
            }
        }
        Ok(())
    }

    /// Updates the stubs first, so that few readers look for a block that was just freed.
    async fn notify(&self, partition: &Partition, batch: &[(PgId, Repair)]) -> Vec<Notified> {
        let mut stubs: BTreeMap<PartitionId, Vec<PgId>> = BTreeMap::new();
        let mut blocks: BTreeMap<DeviceId, Vec<BlockName>> = BTreeMap::new();
        for (id, repair) in batch {
            let state = partition.state();
            let home = state.pgs.find_at_home(*id).and_then(|pg| pg.home.as_ref());
            let participants = home.filter(|_| repair.stale_stubs).map(|home| &home.participants);
            for participant in participants.into_iter().flatten().filter(|p| !p.released) {
                stubs.entry(participant.partition).or_default().push(*id);
            }
            for place in &repair.retired {
                let name = BlockName { pg: (*id).into(), index: place.index.into() };
                blocks.entry(place.device).or_default().push(name);
            }
        }
        let updates = stubs.into_iter().map(|(to, pgs)| self.update_stubs(to, pgs));
        let still_stale: BTreeSet<PgId> = join_all(updates).await.into_iter().flatten().collect();
        let rechecks = blocks.into_iter().map(|(device, blocks)| self.recheck(device, blocks));
        let rechecked: BTreeSet<DeviceId> =
            join_all(rechecks).await.into_iter().flatten().collect();
        let notified = batch.iter().map(|(id, repair)| Notified {
            pg: *id,
            version: repair.version,
            retired: repair
                .retired
                .iter()
                .filter(|p| rechecked.contains(&p.device))
                .copied()
                .collect(),
            stubs: repair.stale_stubs && !still_stale.contains(id),
        });
        notified.filter(|group| group.stubs || !group.retired.is_empty()).collect()
    }

    /// Returns the groups whose stubs may still be stale, or may yet arrive with a late commit.
    async fn update_stubs(&self, participant: PartitionId, pgs: Vec<PgId>) -> Vec<PgId> {
        let list =
            PgList { pgs: pgs.iter().map(|pg| (*pg).into()).collect(), participant: participant.0 };
        let reply =
            self.call_partition(Kind::UpdateStubs, ServiceClass::Reclaim, participant, &list).await;
        match reply.ok().and_then(|reply| decode::<PgHoldsReply>(&reply.body).ok()) {
            Some(reply) if reply.open.len() == pgs.len() => pgs
                .into_iter()
                .zip(reply.open)
                .filter(|(_, open)| *open)
                .map(|(pg, _)| pg)
                .collect(),
            _ => pgs,
        }
    }

    /// Returns `device` if it needs no further notice about these blocks.
    async fn recheck(&self, device: DeviceId, blocks: Vec<BlockName>) -> Option<DeviceId> {
        let map = self.env.shared.map();
        let entry = map.device(device)?;
        if entry.state() == DeviceState::Failed || !map.is_active(entry.node) {
            // A node asks about all its blocks when it starts, and home answers only under a map
            // in which the node is active.
            return Some(device);
        }
        let (address, fence) = self.env.shared.device_owner(device)?;
        let (request, class) = (RecheckBlocks { blocks }, ServiceClass::Reclaim);
        let reply = self.call(&address, Kind::RecheckBlocks, class, (device.0, fence), &request);
        reply.await.ok().map(|_| device)
    }
}
