//! Enforces the soft quotas of Unix groups. See
//! `docs/internals/decisions/0038-quotas-and-slices.md`.
//!
//! The coordinator sums the [counts](super::census) of all nodes. If a group is above its limit, it
//! orders all shards to sync and purge that group's data from some age on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_context::authorize::{check_server, effective_credentials, visible_user};
use bb_files::FileContext;
use bb_partition::Partition;
use bb_partition::region::Region;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::{Holding, Work};
use bb_proto::meta::{Credentials, decode, encode};
use bb_proto::quota::{GroupUsage, GroupUsageReply, GroupUsageRequest, QuotaOrder};
use bb_proto::{Failure, Kind, ServiceClass};
use bb_runtime::Instant;
use bb_transport::{Address, Incoming, Outgoing, Peer, Response};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};

use super::census::{Census, Cursor, age_class};
use super::pressure::{WHOLE, share};
use super::schedule::Schedule;
use crate::Partitions;

/// The pause between the coordinator's rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The regions that one order processes at a time. The engine's own work needs room too.
const REGIONS_IN_FLIGHT: usize = 16;
/// For this long after an order, the cache loads no file of its group. It would be purged again.
const FULL_TIME: Duration = Duration::from_secs(3_600);

/// The coordinator's rounds, and the orders that a shard runs.
pub(crate) struct Quotas {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    schedule: Rc<Schedule>,
    census: Rc<Census>,
    is_in_round: Cell<bool>,
    next_round: Cell<Instant>,
    /// For each group with an order: the first count that shows its result, or `u64::MAX` while the
    /// order runs. Orders that were based on an earlier count would evict too much.
    shown_by: RefCell<BTreeMap<u32, u64>>,
    /// The time of each group's last order.
    ordered_at: RefCell<BTreeMap<u32, Instant>>,
}

/// The order that brings a group from above its limit to 90 % of it, oldest data first.
fn order_for(usage: &GroupUsage, limit_bytes: u64) -> Option<QuotaOrder> {
    if usage.bytes() <= limit_bytes || usage.is_evicting {
        return None;
    }
    let (mut excess, mut order) = (usage.bytes() - (limit_bytes - limit_bytes / 10), None);
    for (class, bytes) in usage.evictable_bytes.iter().copied().enumerate().rev() {
        if bytes > 0 && excess > 0 {
            let (age_class, share_ppm) = (u32::try_from(class).ok()?, share(excess, bytes).max(1));
            order = Some(QuotaOrder { gid: usage.gid, age_class, share_ppm });
            excess = excess.saturating_sub(bytes);
        }
    }
    order
}

impl Quotas {
    pub(crate) fn new(
        ctx: FileContext,
        partitions: Rc<dyn Partitions>,
        schedule: Rc<Schedule>,
    ) -> Rc<Self> {
        Rc::new(Self {
            census: Census::new(ctx.clone(), partitions.clone()),
            ctx,
            partitions,
            schedule,
            is_in_round: Cell::default(),
            next_round: Cell::default(),
            shown_by: RefCell::default(),
            ordered_at: RefCell::default(),
        })
    }

    /// Whether a group has recently been above its quota.
    pub(super) fn is_full(&self, gid: u32) -> bool {
        let is_recent = |at: &Instant| self.ctx.rt.now() < *at + FULL_TIME;
        self.ctx.shared.map().quota(gid).is_some()
            && self.ordered_at.borrow().get(&gid).is_some_and(is_recent)
    }

    /// Starts a round if this shard is the coordinator and one is due.
    pub(super) fn check(self: &Rc<Self>) {
        let shared = &self.ctx.shared;
        let map = shared.map();
        if map.quotas.is_empty()
            || !shared.shard.is_first()
            || map.data_nodes().next().is_none_or(|first| first.node_id() != shared.node)
            || self.ctx.rt.now() < self.next_round.get()
            || self.is_in_round.replace(true)
        {
            return;
        }
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            // Without the reply of some node, the sum is still a lower bound.
            let usage = this.call_all_nodes(Vec::new()).await;
            let order =
                |usage: &GroupUsage| order_for(usage, this.ctx.shared.map().quota(usage.gid)?);
            let orders: Vec<QuotaOrder> = usage.groups.iter().filter_map(order).collect();
            if !usage.is_counting && !orders.is_empty() {
                tracing::debug!(?orders, "groups are above their quotas");
                this.call_all_nodes(orders).await;
            }
            this.next_round.set(this.ctx.rt.now() + ROUND_INTERVAL);
            let was_in_round = this.is_in_round.replace(false);
            assert!(was_in_round, "one round runs at a time");
        });
    }

    async fn call_all_nodes(&self, orders: Vec<QuotaOrder>) -> GroupUsageReply {
        let (body, map) =
            (encode(&GroupUsageRequest { orders, query: None }), self.ctx.shared.map());
        let calls = map.data_nodes().map(|node| {
            let request = Outgoing::new(
                Kind::GroupUsage,
                ServiceClass::Background,
                CALL_TIMEOUT,
                body.clone(),
            );
            self.ctx.caller.call(&Address::from(node.address.as_str()), request)
        });
        let replies = join_all(calls).await.into_iter().flatten();
        GroupUsageReply::sum(replies.filter_map(|reply| decode(&reply.body).ok()).collect())
    }

    pub(crate) async fn serve(self: &Rc<Self>, request: &Incoming) -> Result<Response, Failure> {
        let GroupUsageRequest { orders, query } = decode(&request.body)?;
        if !orders.is_empty() {
            check_server(&request.peer)?;
            self.start_orders(orders);
            return Ok(Response::default());
        }
        let visible = self.visible_groups(&request.peer).await?;
        if query.is_some() && visible.is_some() {
            let why = "only administrators may see the usage of all users";
            return Err(Failure::errno(libc::EACCES, why));
        }
        let usage = self.census.group_usage(query).await;
        let mut shown_by = self.shown_by.borrow_mut();
        shown_by.retain(|_, count| *count > self.census.ended());
        let evicting =
            |gid: &u32| GroupUsage { gid: *gid, is_evicting: true, ..Default::default() };
        let groups = shown_by.keys().map(evicting).collect();
        let mut usage =
            GroupUsageReply::sum(vec![usage, GroupUsageReply { groups, ..Default::default() }]);
        if let Some(visible) = visible {
            usage.groups.retain(|group| visible.contains(&group.gid));
            (usage.visible, usage.unattributed_bytes) = (visible, 0);
        }
        Ok(Response::body(encode(&usage)))
    }

    /// The groups of an authenticated user who is no administrator.
    async fn visible_groups(&self, peer: &Peer) -> Result<Option<Vec<u32>>, Failure> {
        let shared = &self.ctx.shared;
        let (Some(uid), Some(proven)) = (visible_user(shared, peer).await?, peer.proven) else {
            return Ok(None);
        };
        let claimed = Credentials { uid, gid: proven.gid, ..Credentials::default() };
        let mut groups = effective_credentials(shared, claimed, peer).await?.groups;
        groups.push(proven.gid);
        Ok(Some(groups))
    }

    fn start_orders(self: &Rc<Self>, orders: Vec<QuotaOrder>) {
        let mut shown_by = self.shown_by.borrow_mut();
        let is_new = |order: &QuotaOrder| !shown_by.contains_key(&order.gid);
        let orders: BTreeMap<u32, QuotaOrder> =
            orders.into_iter().filter(is_new).map(|order| (order.gid, order)).collect();
        shown_by.extend(orders.keys().map(|gid| (*gid, u64::MAX)));
        self.ordered_at.borrow_mut().extend(orders.keys().map(|gid| (*gid, self.ctx.rt.now())));
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            this.run_orders(&orders).await;
            let next_count = this.census.begun() + 1;
            this.shown_by.borrow_mut().extend(orders.keys().map(|gid| (*gid, next_count)));
        });
    }

    async fn run_orders(&self, orders: &BTreeMap<u32, QuotaOrder>) {
        let (census, rt) = (&self.census, &self.ctx.rt);
        let tick = census.tick();
        // A shard may have a single region of a class, so the share is a probability.
        let is_chosen = |(id, holding): &(RegionId, Holding)| {
            let order = census.group_of(id.fid).and_then(|gid| orders.get(&gid));
            let class = age_class(holding, tick);
            order.filter(|_| holding.evictable > 0).is_some_and(|order| {
                class > order.age_class
                    || class == order.age_class && rt.random_below(WHOLE) < order.share_ppm
            })
        };
        let chosen_of = |partition: Rc<Partition>| {
            let batches = stream::unfold(Cursor::default(), move |mut cursor| {
                let partition = partition.clone();
                async move {
                    rt.yield_now().await;
                    let batch = cursor.next(&partition)?.into_iter().filter(is_chosen);
                    Some((stream::iter(batch.map(move |(id, _)| (partition.clone(), id))), cursor))
                }
            });
            batches.flatten()
        };
        let chosen = stream::iter(self.partitions.all()).flat_map(chosen_of);
        let evict = async |(partition, id)| self.evict_region(&partition, id).await;
        chosen.for_each_concurrent(REGIONS_IN_FLIGHT, evict).await;
    }

    /// Syncs a region and then purges it. A purge drops only clean data, so a failed sync loses none.
    async fn evict_region(&self, partition: &Rc<Partition>, id: RegionId) {
        for work in Work::ALL {
            let is_due =
                |region: &Region| region.is_eligible(work) && region.volume(work).bytes > 0;
            let is_due = partition.state().regions.get(id).is_some_and(is_due);
            if is_due
                && partition.serves()
                && let Some(operation) = self.schedule.begin_region(partition, id, work, None)
            {
                operation.await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_covers_the_excess_with_the_oldest_evictable_data() {
        let usage = |dirty_bytes, evictable: &[u64]| GroupUsage {
            dirty_bytes,
            evictable_bytes: evictable.to_vec(),
            ..GroupUsage::default()
        };
        let order = |usage: &GroupUsage| order_for(usage, 100).map(|o| (o.age_class, o.share_ppm));
        assert_eq!(order(&usage(100, &[100])), None);
        assert_eq!(order(&usage(150, &[30, 80, 0, 40])), Some((1, WHOLE / 4)));
        assert_eq!(order(&usage(150, &[0, 10, 0])), Some((1, WHOLE)), "the rest is pinned");
        assert_eq!(order(&usage(150, &[0])), None);
        assert_eq!(order(&GroupUsage { is_evicting: true, ..usage(150, &[150]) }), None);
    }
}
