//! Background work of the partitions: freeing the blocks of dead groups, reporting releases to
//! homes, querying silent participants, polling unfinished truncates and expiring tombstones.
//!
//! Every request and mutation here is idempotent. A failed step is retried in the next round.

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceState};
use bb_mutants::Mutant;
use bb_proto::meta::{BlockName, FreeBlocks, PgHoldsReply, PgList, decode};
use bb_proto::{
    DeviceId, Kind, PartitionId, PgBody, PgId, RegionIndex, ServiceClass, TruncateEpoch,
};
use bb_runtime::boxed;
use futures_util::future::{LocalBoxFuture, join_all};

use super::host::PartitionHost;
use super::mutation::Mutation;
use super::pg::Pg;
use super::pg::mutation::{FreedMembers, PgMutation};
use super::pieces::{PieceLimits, Pieces};
use super::region::mutation::{RegionId, RegionMutation};
use super::replication::engine::Partition;

/// Maximum number of groups in one request.
const GROUPS_PER_CALL: usize = 1024;
/// Maximum number of dead groups handled per partition and round.
const DEAD_PER_ROUND: usize = 4096;
/// Groups tend to die in bursts, so a short delay batches many into one request.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// Runs the background loop until the host is dropped.
#[inline(never)]
pub fn run(host: Weak<PartitionHost>) -> LocalBoxFuture<'static, ()> {
    boxed(|| async move {
        let Some((rt, config)) = host.upgrade().map(|host| (host.env.rt.clone(), host.config))
        else {
            return;
        };
        let mut last_query = rt.now();
        loop {
            let Some(woken) = host.upgrade().map(|host| host.meter.work.notified()) else { return };
            let left = match host.upgrade() {
                Some(host) => {
                    host.maintain_backfills();
                    host.reclaim().await
                }
                None => return,
            };
            if rt.now().since(last_query) >= config.query_interval {
                last_query = rt.now();
                if let Some(host) = host.upgrade() {
                    host.expire_tombstones().await;
                    host.query_silent_participants().await;
                    host.poll_truncates().await;
                }
            }
            if left {
                rt.sleep(config.work_interval).await;
            } else {
                // The timeout is expected: it drives the periodic queries.
                let _ = rt.timeout(config.work_interval, woken).await;
                rt.sleep(BATCH_DELAY).await;
            }
        }
    })
}

type Releases = BTreeMap<(PartitionId, PartitionId), Vec<PgId>>;
type Blocks = BTreeMap<DeviceId, Vec<(PartitionId, PgId, u32)>>;

impl PartitionHost {
    /// Frees dead groups and reports released ones. Returns true if work remains.
    pub async fn reclaim(&self) -> bool {
        self.report_releases().await;
        self.free_dead().await;
        self.partitions().any(|partition| partition.state().pgs.has_work())
    }

    async fn report_releases(&self) {
        let mut releases = Releases::new();
        for partition in self.partitions() {
            for pg in partition.state().pgs.unreported_releases() {
                releases.entry((partition.id(), pg.home)).or_default().push(pg);
            }
        }
        join_all(releases.iter().flat_map(|((participant, home), pgs)| {
            pgs.chunks(GROUPS_PER_CALL).map(|pgs| self.report_release(*participant, *home, pgs))
        }))
        .await;
    }

    async fn report_release(&self, participant: PartitionId, home: PartitionId, pgs: &[PgId]) {
        let list =
            PgList { pgs: pgs.iter().map(|pg| (*pg).into()).collect(), participant: participant.0 };
        let reply = self.call_partition(Kind::PgRelease, ServiceClass::Reclaim, home, &list).await;
        if let Err(error) = reply {
            tracing::debug!(%home, %error, "failed to report a release to the home partition; will retry");
            return;
        }
        let acked = PgMutation::ReleaseAcked { pgs: pgs.to_vec() };
        self.submit_background(participant, Mutation::Pg(acked)).await;
    }

    /// Submits a background mutation. Errors are only logged, because other paths report a failed
    /// log.
    async fn submit_background(&self, partition: PartitionId, mutation: Mutation) {
        let Some(partition) = self.partition(partition) else { return };
        if let Err(failure) = partition.submit(ServiceClass::Reclaim, mutation).await {
            tracing::debug!(%failure, "failed to log a background mutation");
        }
    }

    async fn free_dead(&self) {
        let blocks = self.blocks_to_free();
        let calls = blocks.iter().flat_map(|(device, blocks)| {
            blocks.chunks(GROUPS_PER_CALL).map(|chunk| self.free_blocks(*device, chunk))
        });
        let mut freed: BTreeMap<(PartitionId, PgId), u32> = BTreeMap::new();
        for (partition, pg, index) in join_all(calls).await.into_iter().flatten() {
            *freed.entry((partition, pg)).or_default() |= 1 << index;
        }
        let mut logs: BTreeMap<PartitionId, Vec<FreedMembers>> = BTreeMap::new();
        for ((partition, pg), members) in freed {
            logs.entry(partition).or_default().push(FreedMembers { pg, members });
        }
        join_all(logs.into_iter().map(|(partition, groups)| {
            self.submit_background(partition, Mutation::Pg(PgMutation::Freed { groups }))
        }))
        .await;
    }

    /// Returns the blocks that can be freed now. Groups that wait only for offline nodes are parked
    /// until the map changes, so that they neither block other groups nor get rescanned.
    fn blocks_to_free(&self) -> Blocks {
        let map = self.env.shared.map();
        let changed = self.parked_at.replace(map.epoch) != map.epoch;
        let mut blocks = Blocks::new();
        for partition in self.partitions() {
            if changed {
                partition.state.borrow_mut().pgs.unpark();
            }
            let mut parked = Vec::new();
            for pg in partition.state().pgs.dead().take(DEAD_PER_ROUND) {
                let id = pg.descriptor.pg;
                let before = parked.len();
                parked.push(id);
                for (device, index) in members_to_free(pg) {
                    if !is_offline(&map, device) {
                        parked.truncate(before);
                        blocks.entry(device).or_default().push((partition.id(), id, index));
                    }
                }
            }
            partition.state.borrow_mut().pgs.park(&parked);
        }
        blocks
    }

    /// Sends `FreeBlocks` to a device, and returns the blocks that count as freed.
    pub(crate) async fn free_blocks(
        &self,
        device: DeviceId,
        blocks: &[(PartitionId, PgId, u32)],
    ) -> Vec<(PartitionId, PgId, u32)> {
        let map = self.env.shared.map();
        let entry = map.device(device);
        if entry.is_none_or(|entry| entry.state != i32::from(DeviceState::Active)) {
            // The device has failed permanently. It can return only after a format.
            return blocks.to_vec();
        }
        let Some((address, incarnation)) = self.env.shared.device_owner(device) else {
            return Vec::new();
        };
        let name = |(_, pg, index): &(PartitionId, PgId, u32)| BlockName {
            pg: (*pg).into(),
            index: *index,
        };
        let list = FreeBlocks { blocks: blocks.iter().map(name).collect() };
        let target = (device.0, incarnation);
        match self.call(&address, Kind::FreeBlocks, ServiceClass::Reclaim, target, &list).await {
            Ok(_) => blocks.to_vec(),
            Err(_) if Mutant::ForgetUnfreed.is_active() => blocks.to_vec(),
            Err(error) => {
                tracing::debug!(%device, %error, "failed to free blocks; will retry");
                Vec::new()
            }
        }
    }

    /// Queries the participants that alone keep a group alive. A participant that never received
    /// its commit will never report a release. See invariant 2 (partial commits).
    pub async fn query_silent_participants(&self) {
        let old = self.old_slots_end();
        let mut queries = Releases::new();
        let mut holders = std::collections::BTreeSet::new();
        let pieces = Pieces::new(&self.env.rt, PieceLimits::default());
        let map = self.env.shared.map();
        // An unexamined home does not know all participants yet.
        let is_examined = |id| map.partition(id).is_some_and(|entry| !entry.is_unexamined());
        for partition in self.partitions().filter(|partition| is_examined(partition.id())) {
            let next = |after| {
                partition
                    .state()
                    .pgs
                    .next_silent(after)
                    .map(|pg| (pg.descriptor.pg, unreleased(pg)))
            };
            let mut after = None;
            while let Some((id, participants)) = next(after) {
                after = Some(id);
                pieces.count(participants.len()).await;
                for participant in participants {
                    // A recreated participant never reports the fragments that it has lost.
                    let known_holder = self.holders.borrow().contains(&(id, participant))
                        && map.partition(participant).is_some_and(|entry| entry.born == 0);
                    if known_holder {
                        holders.insert((id, participant));
                    } else if id.slot.0 < old {
                        queries.entry((partition.id(), participant)).or_default().push(id);
                    }
                }
            }
        }
        pieces.drop_each(self.holders.replace(holders), 1).await;
        join_all(queries.iter().flat_map(|((home, participant), pgs)| {
            pgs.chunks(GROUPS_PER_CALL).map(|pgs| self.query_holds(*home, *participant, pgs))
        }))
        .await;
    }

    async fn query_holds(&self, home: PartitionId, participant: PartitionId, pgs: &[PgId]) {
        let list =
            PgList { pgs: pgs.iter().map(|pg| (*pg).into()).collect(), participant: participant.0 };
        let class = ServiceClass::Reclaim;
        let Ok(response) = self.call_partition(Kind::PgHolds, class, participant, &list).await
        else {
            return;
        };
        let Ok(reply) = decode::<PgHoldsReply>(&response.body) else { return };
        if reply.held.len() != pgs.len() {
            return;
        }
        let mut released = Vec::new();
        for (at, (pg, held)) in pgs.iter().zip(&reply.held).enumerate() {
            if !held {
                released.push(*pg);
            } else if reply.open.get(at) != Some(&true) {
                self.holders.borrow_mut().insert((*pg, participant));
            }
        }
        if let Some(partition) = self.partition(home)
            && let Err(failure) =
                self.log_release(&partition, participant, released.into_iter()).await
        {
            tracing::debug!(%failure, "failed to log a release");
        }
    }

    /// Queries the file record for each region with an unfinished truncate. The completion message
    /// may have been lost, or sent before the region was opened.
    pub async fn poll_truncates(&self) {
        let mut open: Vec<(Rc<Partition>, RegionId, TruncateEpoch)> = Vec::new();
        for partition in self.partitions() {
            let state = partition.state();
            for id in state.regions.truncating() {
                if let Some(region) = state.regions.get(id) {
                    open.push((partition.clone(), id, region.epoch()));
                }
            }
        }
        for (partition, id, epoch) in open {
            let owner = self.partition_of(id.fid, RegionIndex(0));
            let class = ServiceClass::Reclaim;
            let Ok(file) = self.file_state(owner, id.fid, epoch, class).await else { continue };
            if file.known && file.epoch == epoch.0 && !file.truncating {
                let done = RegionMutation::TruncateDone { id, epoch };
                self.submit_background(partition.id(), Mutation::Region(done)).await;
            }
        }
    }
}

/// Whether the device's node is down and may return with its blocks.
fn is_offline(map: &ClusterMap, device: DeviceId) -> bool {
    let entry = map.device(device).filter(|entry| entry.state() == DeviceState::Active);
    entry.is_some_and(|entry| !map.is_active(entry.node))
}

fn members_to_free(pg: &Pg) -> Vec<(DeviceId, u32)> {
    let freed = pg.home.as_ref().map_or(0, |home| home.freed_members);
    let PgBody::Blocks { members, .. } = &pg.descriptor.body else { return Vec::new() };
    let named = (0..).zip(members).map(|(index, member)| (member.device, index));
    named.filter(|(_, index)| freed & (1 << index) == 0).collect()
}

fn unreleased(pg: &Pg) -> Vec<PartitionId> {
    let Some(home) = &pg.home else { return Vec::new() };
    let silent = home.participants.iter().filter(|participant| !participant.released);
    silent.map(|participant| participant.partition).collect()
}
