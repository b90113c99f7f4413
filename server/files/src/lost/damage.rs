//! Decides whether groups are lost or offline. A participant must ask home, because its stub can
//! name members that a rebuild has replaced, and does not know the corrupt ones.

use std::collections::{BTreeMap, BTreeSet};

use bb_cluster::{ClusterMap, DeviceState};
use bb_partition::PartitionState;
use bb_partition::redundancy::is_lost;
use bb_proto::lost::{Damage, GroupDamageReply, Groups};
use bb_proto::{Kind, Member, PartitionId, PgBody, PgDescriptor, PgId};
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt};

use super::{GROUPS_MAX, IN_FLIGHT_MAX, call};
use crate::FileContext;

/// The replies of the homes of some groups.
#[derive(Default)]
pub struct Verdicts {
    /// The groups that cannot be read.
    pub damaged: BTreeMap<PgId, Damage>,
    /// The homes that did not reply.
    pub unchecked: BTreeSet<PartitionId>,
}

/// Asks the home of each group, once.
#[inline(never)]
pub fn query<'a>(ctx: &'a FileContext, pgs: &'a BTreeSet<PgId>) -> LocalBoxFuture<'a, Verdicts> {
    boxed(|| async move {
        let mut by_home: BTreeMap<PartitionId, Vec<PgId>> = BTreeMap::new();
        for pg in pgs {
            by_home.entry(pg.home).or_default().push(*pg);
        }
        let ask = async |pgs: &[PgId]| {
            let groups = Groups { pgs: pgs.iter().map(|pg| (*pg).into()).collect() };
            let reply =
                call::<_, GroupDamageReply>(ctx, Kind::GroupDamage, pgs[0].home, &groups).await;
            (pgs.to_vec(), reply.ok().filter(|reply| reply.damage.len() == pgs.len()))
        };
        let batches = by_home.values().flat_map(|pgs| pgs.chunks(GROUPS_MAX));
        let mut replies = stream::iter(batches).map(ask).buffer_unordered(IN_FLIGHT_MAX);
        let mut verdicts = Verdicts::default();
        while let Some((pgs, reply)) = replies.next().await {
            let Some(reply) = reply else {
                verdicts.unchecked.insert(pgs[0].home);
                continue;
            };
            let damage =
                reply.damage.iter().map(|raw| Damage::try_from(*raw).unwrap_or(Damage::None));
            let damaged = pgs.into_iter().zip(damage).filter(|(_, damage)| *damage != Damage::None);
            verdicts.damaged.extend(damaged);
        }
        verdicts
    })
}

/// Home's reply to `GroupDamage`.
pub(super) fn judge(map: &ClusterMap, state: &PartitionState, groups: &Groups) -> GroupDamageReply {
    let was_recreated = map.partition(state.id()).is_some_and(|entry| entry.born != 0);
    let judge = |id: PgId| match state.pgs.find(id) {
        Some(pg) => damage_of(map, &pg.descriptor, state.pgs.corrupt_members(id)),
        // A participant received its commit only after the examination. No record keeps the
        // blocks.
        None if was_recreated && state.pgs.tombstone(id).is_none() => Damage::Lost,
        None => Damage::None,
    };
    GroupDamageReply { damage: groups.pgs.iter().map(|pg| judge((*pg).into()).into()).collect() }
}

/// The damage of a group, given the bitmap of its corrupt members.
pub(super) fn damage_of(map: &ClusterMap, descriptor: &PgDescriptor, corrupt: u32) -> Damage {
    let PgBody::Blocks { members, parity, .. } = &descriptor.body else { return Damage::None };
    // An unknown device is not missing: it belongs to a newer map.
    let is_missing = |(index, member): &(usize, &Member)| {
        let device = map.device(member.device);
        corrupt & (1 << index) != 0
            || device.is_some_and(|d| d.state() != DeviceState::Active || !map.is_active(d.node))
    };
    if members.iter().enumerate().filter(is_missing).count() <= usize::from(*parity) {
        Damage::None
    } else if is_lost(map, descriptor, corrupt) {
        Damage::Lost
    } else {
        Damage::Offline
    }
}
