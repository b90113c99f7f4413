//! Drops the clean fragments of lost groups. Home finds the groups, and tells each partition that
//! may hold fragments of them. It repeats that for as long as a lost group lives, so it needs no
//! record of the replies.
//!
//! A prestaged group has no parity, so it counts as lost when its node is overdue. A pinned or kept
//! file is prestaged again.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, DeviceState, NodeState};
use bb_partition::redundancy::{Devices, is_lost, lacks_parity};
use bb_partition::region::fragment_map::PgRef;
use bb_partition::region::mutation::{LostAction, Range, RegionId, RegionMutation};
use bb_partition::{Mutation, Partition, PartitionState};
use bb_proto::engine::{AutoOperation, AutoReply};
use bb_proto::lost::Groups;
use bb_proto::meta::{Done, Residency};
use bb_proto::{Failure, Fid, Kind, PartitionId, PgId};
use futures_util::stream::{self, StreamExt};

use super::{GROUPS_MAX, IN_FLIGHT_MAX, LostService, POLL_INTERVAL, call, submit_all};
use crate::FileContext;

/// Interval between passes while nothing changes. A sync that read its data just before the failure
/// makes fragments clean after the first pass.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between passes while a partition does not reply.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Number of groups that a pass checks without yielding. They fit in one request.
const BATCH_GROUPS: u32 = 1024;
const _: () = assert!(BATCH_GROUPS as usize <= GROUPS_MAX);

/// Lost groups, by the partition that may hold fragments of them.
type Holders = BTreeMap<PartitionId, Groups>;

impl LostService {
    /// Runs a pass after each change of the map, of the served partitions or of the corrupt blocks.
    pub(super) async fn watch_groups(self: Rc<Self>) {
        let rt = &self.ctx.rt;
        let (mut seen, mut due) = (None, rt.now());
        loop {
            rt.sleep(POLL_INTERVAL).await;
            let map = self.ctx.shared.map();
            let corrupt_in = |partition: Rc<Partition>| -> u64 {
                let state = partition.state();
                state.pgs.corrupt().map(|(_, members)| u64::from(members.count_ones())).sum()
            };
            let corrupt: u64 = self.host.partitions().map(corrupt_in).sum();
            let current = Some((map.epoch, self.host.partitions().count(), corrupt));
            if current == seen && rt.now() < due {
                continue;
            }
            seen = current;
            let mut is_complete = true;
            if corrupt > 0
                || map.devices.iter().any(|d| d.state() == DeviceState::Failed)
                || map.nodes.iter().any(|node| node.state() == NodeState::Down)
            {
                for partition in self.host.partitions() {
                    is_complete &= self.notify_holders(&map, &partition).await;
                }
            }
            due = rt.now() + if is_complete { REPEAT_INTERVAL } else { RETRY_INTERVAL };
        }
    }

    /// Sends `DropClean` for all lost groups of one home. Returns false if a request failed.
    async fn notify_holders(&self, map: &ClusterMap, home: &Rc<Partition>) -> bool {
        let notify = async |(to, groups): (PartitionId, Groups)| {
            let reply = call::<_, Done>(&self.ctx, Kind::DropClean, to, &groups).await;
            reply
                .inspect_err(|failure| tracing::debug!(%to, %failure, "cannot drop clean data"))
                .is_ok()
        };
        let shared = &self.ctx.shared;
        let devices = Devices::of(map, shared.annex().domains(), shared.tick());
        let (mut from, mut is_complete) = (Some(0), true);
        while let Some(first) = from.filter(|_| home.serves()) {
            let (holders, next) = lost_groups(map, &devices, &home.state(), first);
            let mut replies = stream::iter(holders).map(&notify).buffer_unordered(IN_FLIGHT_MAX);
            while let Some(is_done) = replies.next().await {
                is_complete &= is_done;
            }
            from = next;
            self.ctx.rt.yield_to_io().await;
        }
        is_complete
    }
}

/// The lost groups in the batch at table index `first`, and the index of the next batch.
fn lost_groups(
    map: &ClusterMap,
    devices: &Devices,
    state: &PartitionState,
    first: u32,
) -> (Holders, Option<u32>) {
    let (mut holders, end) = (Holders::new(), first.saturating_add(BATCH_GROUPS));
    for pg in state.pgs.in_range(first..end) {
        let id = pg.descriptor.pg;
        let Some(home) = pg.home.as_ref().filter(|home| !home.dead) else { continue };
        let is_overdue = lacks_parity(map, &pg.descriptor)
            && devices.group(&pg.descriptor, 0).is_some_and(|group| group.is_overdue());
        if !is_overdue && !is_lost(map, &pg.descriptor, state.pgs.corrupt_members(id)) {
            continue;
        }
        let others = home.participants.iter().filter(|p| !p.released).map(|p| p.partition);
        for holder in others.chain((pg.live_bytes() > 0).then(|| state.id())) {
            holders.entry(holder).or_default().pgs.push(id.into());
        }
    }
    (holders, (end < state.pgs.index_end()).then_some(end))
}

/// Handles `DropClean`.
pub(super) async fn serve(
    ctx: &FileContext,
    partition: &Rc<Partition>,
    groups: &Groups,
) -> Result<(), Failure> {
    let pgs = groups.pgs.iter().map(|pg| PgId::from(*pg));
    let drops = drops(&partition.state(), pgs, LostAction::DropClean);
    let region_of = |mutation: &Mutation| match mutation {
        Mutation::Region(RegionMutation::DropLost { id, .. }) => Some(*id),
        _ => None,
    };
    let regions: Vec<RegionId> = drops.iter().filter_map(region_of).collect();
    submit_all(partition, partition.tenure(), drops).await?;
    if !regions.is_empty() {
        tracing::info!(
            partition = partition.id().0,
            regions = regions.len(),
            "dropped the clean data of lost parity groups; reads use the backing file system"
        );
        ctx.rt.spawn(reload_pinned(ctx.clone(), regions));
    }
    Ok(())
}

/// Has the primary of each region's file prestage the region, if the file is pinned or kept.
async fn reload_pinned(ctx: FileContext, regions: Vec<RegionId>) {
    for RegionId { fid, region } in regions {
        let request = AutoOperation {
            fid: fid.into(),
            region: region.0,
            residency: Residency::Prestage.into(),
            only_if_pinned: true,
            ..AutoOperation::default()
        };
        if ctx.shared.annex().has_format_23()
            && let Err(failure) =
                ctx.call_file::<_, AutoReply>(Kind::AutoOperation, fid, &request).await
        {
            tracing::warn!(%fid, %failure, "cannot prestage a file again after a loss");
        }
    }
}

/// The mutations that apply `action` to some groups, one for each region that it would change.
pub(super) fn drops(
    state: &PartitionState,
    pgs: impl Iterator<Item = PgId>,
    action: LostAction,
) -> Vec<Mutation> {
    let mut by_file: BTreeMap<Fid, BTreeSet<PgRef>> = BTreeMap::new();
    for at in pgs.take(GROUPS_MAX).filter_map(|pg| state.pgs.reference(pg)) {
        by_file.entry(state.pgs.get(at).fid).or_default().insert(at);
    }
    let (mut mutations, range) = (Vec::new(), Range { start: 0, end: u64::MAX });
    for (fid, lost) in by_file {
        for id in state.regions.of_file(fid) {
            let found = state.regions.get(id).map(|region| region.droppable(&lost, action));
            let name = |at| state.pgs.id(at);
            let pgs: Vec<PgId> = found.into_iter().flatten().map(name).collect();
            if !pgs.is_empty() {
                mutations.push(Mutation::Region(RegionMutation::DropLost {
                    id,
                    range,
                    pgs,
                    action,
                }));
            }
        }
    }
    mutations
}
