//! Sends the excess of one device away. The device counts its own moves, so it stops at the goal
//! however many homes carry them out.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::{BlockStore, StoredBlock};
use bb_cluster::rebalance::{Reach, has_excess, move_targets};
use bb_partition::rebuild::Batch;
use bb_proto::meta::{BlockName, decode, encode};
use bb_proto::rebalance::{DeviceUse, MoveBlock, MoveBlockReply};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::Instant;
use bb_transport::Outgoing;
use futures_util::StreamExt;

use super::Rebalancer;
use super::lap::{Lap, Offer, take_random};

/// The targets in one request. Home takes the first that the group permits.
const TARGETS_MAX: usize = 16;
/// A move holds one of the rebuild's slots, so it may take no longer than a rebuild's request.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// A device pauses while this many moved blocks are not freed.
const LEAVING_MAX: usize = 512;
/// A moved block that is still here after this time counts again. A rebuild may have returned it.
const LEAVING_TIME: Duration = Duration::from_secs(60);
/// The rest of a blocked device doubles within these bounds.
const REST: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(600));

/// The state of one device as a source.
#[derive(Default)]
pub(super) struct Sender {
    is_running: Cell<bool>,
    /// The blocks that are moving, or have moved and are not freed, with the start of the move.
    leaving: RefCell<BTreeMap<StoredBlock, Instant>>,
    search: RefCell<Search>,
    /// Clients were active on a target during the last move.
    busy: Cell<bool>,
}

/// What a device has learned about its blocks in one generation.
#[derive(Default)]
struct Search {
    generation: u64,
    reach: Reach,
    lap: Option<Lap>,
    /// If the device is blocked: the start and the length of its last rest.
    rest: Option<(Instant, Duration)>,
}

impl Search {
    fn end_lap(&mut self, now: Instant) {
        if self.lap.take().is_some_and(|lap| lap.is_fruitless)
            && std::mem::replace(&mut self.reach, Reach::BelowSource) == Reach::BelowSource
        {
            self.rest = Some((now, self.rest.map_or(REST.0, |(_, last)| REST.1.min(last * 2))));
        }
    }
}

impl Sender {
    /// The device's use once its moves have ended.
    pub(super) fn device_use(&self, shard: &Rebalancer, store: &BlockStore) -> DeviceUse {
        let (mut leaving, now) = (self.leaving.borrow_mut(), shard.env.rt.now());
        leaving.retain(|block, since| now.since(*since) < LEAVING_TIME && store.holds(*block));
        let mut own = store.device_use();
        own.used_bytes = own.used_bytes.saturating_sub(leaving.keys().map(|b| b.bytes).sum());
        let search = self.search.borrow();
        own.blocked = search.rest.is_some() && search.generation == shard.generation.get();
        own
    }

    /// Continues under the shard's latest order.
    pub(super) fn resume(self: &Rc<Self>, shard: &Rc<Rebalancer>, store: &Rc<BlockStore>) {
        if self.is_running.get() {
            return;
        }
        let generation = shard.generation.get();
        if self.search.borrow().generation != generation {
            *self.search.borrow_mut() = Search { generation, ..Search::default() };
        }
        if self.is_due(shard, store) {
            self.is_running.set(true);
            let (this, owner, store) = (self.clone(), shard.clone(), store.clone());
            shard.env.rt.spawn(async move {
                while this.is_due(&owner, &store) && this.run_batch(&owner, &store).await {
                    owner.env.rt.yield_to_io().await;
                }
                this.is_running.set(false);
            });
        }
    }

    /// Whether to offer blocks now. A device without an excess stops being blocked.
    fn is_due(&self, shard: &Rebalancer, store: &BlockStore) -> bool {
        let Some(order) = shard.order() else { return false };
        let own = self.device_use(shard, store);
        let search = &mut *self.search.borrow_mut();
        if !has_excess(&order, &own) {
            (search.reach, search.rest) = (Reach::BelowGoal, None);
            return false;
        }
        search.generation == shard.generation.get()
            && search.rest.is_none_or(|(since, length)| shard.env.rt.now() >= since + length)
            && self.leaving.borrow().len() < LEAVING_MAX
            && store.problem().is_none()
    }

    /// Offers some blocks. Returns false if the next batch should wait for a new order.
    async fn run_batch(&self, shard: &Rebalancer, store: &BlockStore) -> bool {
        let (rt, shared) = (&shard.env.rt, &shard.env.shared);
        let batch = Batch::begin_on(rt, shared, self.busy.get()).await;
        let mut blocks = {
            let search = &mut *self.search.borrow_mut();
            search.lap.get_or_insert_with(|| Lap::new(store)).take(rt, store, batch.size())
        };
        if blocks.is_empty() {
            self.search.borrow_mut().end_lap(rt.now());
            return true;
        }
        let offer = |block| async move { (block, self.offer(shard, store, block).await) };
        let offers: Vec<(StoredBlock, Offer)> = batch.run(&mut blocks, offer).collect().await;
        let (mut has_moved, mut has_failed, mut saw_clients) = (false, false, false);
        // Deferred blocks return to the front of the lap, so the last goes first.
        for (block, offer) in offers.into_iter().rev() {
            has_moved |= matches!(offer, Offer::Moved { .. });
            has_failed |= offer == Offer::Failed;
            saw_clients |= offer == Offer::Moved { busy: true };
            if let Some(lap) = &mut self.search.borrow_mut().lap {
                lap.record(block, offer);
            }
        }
        if has_moved {
            self.search.borrow_mut().rest = None;
            self.busy.set(saw_clients);
        }
        batch.pause().await;
        has_moved || !has_failed
    }

    async fn offer(&self, shard: &Rebalancer, store: &BlockStore, block: StoredBlock) -> Offer {
        let (env, own) = (&shard.env, self.device_use(shard, store));
        let Some(order) = shard.order().filter(|order| has_excess(order, &own)) else {
            return Offer::Deferred;
        };
        if !store.holds(block) || self.leaving.borrow().contains_key(&block) {
            return Offer::Refused;
        }
        let mut all = move_targets(&order, &own, block.bytes, self.search.borrow().reach);
        let targets: Vec<_> =
            std::iter::from_fn(|| take_random(&env.rt, &mut all)).take(TARGETS_MAX).collect();
        if targets.is_empty() {
            return Offer::Refused;
        }
        let name = BlockName { pg: block.pg.into(), index: block.index.into() };
        let body = encode(&MoveBlock { block: name, device: own.device, targets });
        let request = Outgoing::new(Kind::MoveBlock, ServiceClass::Background, MOVE_TIMEOUT, body);
        self.leaving.borrow_mut().insert(block, env.rt.now());
        let reply = env.shared.call_primary(&env.rt, &*env.caller, block.pg.home, request).await;
        let reply = reply.inspect_err(|error| {
            tracing::debug!(pg = %block.pg, %error, "failed to move a block; will try another");
        });
        let reply = reply.ok().and_then(|reply| decode::<MoveBlockReply>(&reply.body).ok());
        if let Some(MoveBlockReply { moved: true, busy }) = reply {
            shard.moved_bytes.set(shard.moved_bytes.get() + block.bytes);
            return Offer::Moved { busy };
        }
        self.leaving.borrow_mut().remove(&block);
        if reply.is_some() { Offer::Refused } else { Offer::Failed }
    }
}
