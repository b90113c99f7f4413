//! The owner of a scratch directory divides its free space among the shards, and orders evictions.
//!
//! The owner stores nothing. It *counts* the directory when it runs out of free space: each shard
//! gives up its allowance, and reports its data. See decision 78.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_files::WHOLE_NODE;
use bb_files::context::to_failure;
use bb_proto::lease::owner_of;
use bb_proto::meta::{Space, decode, encode};
use bb_proto::scratch::{CountId, SpaceReply, SpaceRequest, Survey, SurveyAction, SurveyReply};
use bb_proto::write_back::NAME_BYTES_MAX;
use bb_proto::{Failure, Kind, ServiceClass};
use bb_runtime::Instant;
use bb_runtime::sync::Semaphore;
use bb_transport::{Address, Outgoing};
use futures_util::future::join_all;

use super::view::View;
use super::{WriteBack, busy};

/// A node that has failed must not hold up the count that follows its failover.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// An eviction may wait for a failover.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(8);
/// A shard gets the free space divided by this and by the number of shards, or what it needs.
const ALLOWANCE_DIVISOR: u64 = 4;
/// An eviction starts when less than the size divided by this is free, and frees twice that.
const HEADROOM_DIVISOR: u64 = 32;
/// A writer waits this long for open files to become evictable. They may be its own.
const STARVATION_TIME: Duration = Duration::from_secs(10);
const BLOCK_BYTES: u64 = 4_096;

/// The state of one scratch directory, for one size and one tenure of its owner.
struct Ledger {
    trees: Rc<WriteBack>,
    tree: u64,
    size_bytes: u64,
    tenure: Option<u64>,
    /// The last count that has ended.
    count: Cell<CountId>,
    used_bytes: Cell<u64>,
    /// The space that was free at that count, without the allowances since.
    free_bytes: Cell<u64>,
    /// No allowance is given during a count.
    counting: Semaphore,
    evicting: Semaphore,
    /// The first and the last time of a series of requests for which nothing could be evicted.
    starved: Cell<Option<(Instant, Instant)>>,
}

/// The ledgers of a shard, by tree.
#[derive(Default)]
pub(super) struct Ledgers(RefCell<BTreeMap<u64, Rc<Ledger>>>);

fn full() -> Failure {
    Failure::errno(libc::ENOSPC, "the scratch directory is full")
}

impl Ledgers {
    /// Forgets the trees that have ended.
    pub(super) fn retain(&self, has_tree: impl Fn(u64) -> bool) {
        self.0.borrow_mut().retain(|tree, _| has_tree(*tree));
    }

    /// Handles `Kind::ScratchSpace`.
    pub(super) async fn serve(
        &self,
        trees: &Rc<WriteBack>,
        tenure: Option<u64>,
        request: SpaceRequest,
    ) -> Result<SpaceReply, Failure> {
        let settings = trees.tree(request.tree).and_then(|tree| tree.scratch());
        let settings = settings.ok_or_else(|| busy("this node lacks the scratch directory"))?;
        let known = self.0.borrow().get(&request.tree).cloned();
        let is_current = |ledger: &Rc<Ledger>| {
            ledger.tenure == tenure && ledger.size_bytes == settings.size_bytes
        };
        let ledger = known.filter(is_current).unwrap_or_else(|| {
            Rc::new(Ledger {
                trees: trees.clone(),
                tree: request.tree,
                size_bytes: settings.size_bytes,
                tenure,
                count: Cell::default(),
                used_bytes: Cell::default(),
                free_bytes: Cell::default(),
                counting: Semaphore::new(1),
                evicting: Semaphore::new(1),
                starved: Cell::default(),
            })
        });
        self.0.borrow_mut().insert(request.tree, ledger.clone());
        if request.bytes == 0 {
            ledger.recount().await?;
            return Ok(ledger.reply(0));
        }
        if settings.evicts {
            return ledger.allow_by_eviction(request.bytes).await;
        }
        ledger.allow(request.bytes).await?.ok_or_else(full)
    }
}

impl Ledger {
    const fn reply(&self, allowed_bytes: u64) -> SpaceReply {
        SpaceReply { count: self.count.get(), allowed_bytes, used_bytes: self.used_bytes.get() }
    }

    const fn headroom_bytes(&self) -> u64 {
        self.size_bytes / HEADROOM_DIVISOR
    }

    /// Asks all partitions.
    async fn survey(
        &self,
        action: SurveyAction,
        timeout: Duration,
    ) -> Result<SurveyReply, Failure> {
        let ctx = &self.trees.ctx;
        let map = ctx.shared.map();
        let body = encode(&Survey { tree: self.tree, action: Some(action) });
        let calls = map.data_nodes().map(|node| {
            let request =
                Outgoing::new(Kind::ScratchSurvey, ServiceClass::Client, timeout, body.clone());
            ctx.caller.call(&Address::from(node.address.as_str()), request.to(WHOLE_NODE, 0))
        });
        let replies = join_all(calls).await.into_iter().flatten();
        let sum = SurveyReply::sum(replies.filter_map(|reply| decode(&reply.body).ok()).collect());
        if sum.partitions != map.partition_count() {
            return Err(busy("some partitions are changing their primaries"));
        }
        Ok(sum)
    }

    /// The caller holds `counting`.
    async fn count(&self) -> Result<(), Failure> {
        let count = self.trees.next_count();
        self.free_bytes.set(0);
        let found = self.survey(SurveyAction::Count(count), COUNT_TIMEOUT).await?;
        // The size of a sparse file exceeds its data, which must not lift the limit for long.
        let used_bytes = found.held_bytes.saturating_sub(found.leaving_bytes.min(self.size_bytes));
        assert!(count > self.count.get(), "one count runs at a time");
        self.count.set(count);
        self.used_bytes.set(used_bytes);
        self.free_bytes.set(self.size_bytes.saturating_sub(used_bytes));
        Ok(())
    }

    /// Returns after a count that has begun after the call. Concurrent calls share it.
    async fn recount(&self) -> Result<(), Failure> {
        let arrival = self.trees.next_count();
        let _turn = self.counting.acquire(1).await;
        if self.count.get() < arrival { self.count().await } else { Ok(()) }
    }

    /// Gives an allowance of at least `bytes`, unless a new count leaves no room for them.
    async fn allow(&self, bytes: u64) -> Result<Option<SpaceReply>, Failure> {
        let arrival = self.trees.next_count();
        let _turn = self.counting.acquire(1).await;
        if self.free_bytes.get() < bytes && self.count.get() < arrival {
            self.count().await?;
        }
        let free_bytes = self.free_bytes.get();
        if free_bytes < bytes {
            return Ok(None);
        }
        let shared = &self.trees.ctx.shared;
        let shards =
            shared.map().data_nodes().count().max(1) as u64 * u64::from(shared.shard.count);
        let allowed_bytes = bytes.max(free_bytes / (ALLOWANCE_DIVISOR * shards));
        self.free_bytes.set(free_bytes - allowed_bytes);
        Ok(Some(self.reply(allowed_bytes)))
    }

    async fn allow_by_eviction(self: Rc<Self>, bytes: u64) -> Result<SpaceReply, Failure> {
        loop {
            if let Some(reply) = self.allow(bytes).await? {
                self.starved.set(None);
                if self.free_bytes.get() < self.headroom_bytes() && self.evicting.free() > 0 {
                    let rt = self.trees.ctx.rt.clone();
                    // After a failure, the next request tries again.
                    rt.spawn(async move { self.make_room(0).await });
                }
                return Ok(reply);
            }
            if bytes > self.size_bytes {
                return Err(full());
            }
            if !self.make_room(bytes).await? {
                return Err(self.starve());
            }
        }
    }

    /// The reply to a writer for which nothing can be evicted.
    fn starve(&self) -> Failure {
        let now = self.trees.ctx.rt.now();
        let series = self.starved.get().filter(|(_, last)| now < *last + STARVATION_TIME);
        let since = series.map_or(now, |(first, _)| first);
        self.starved.set(Some((since, now)));
        if now < since + STARVATION_TIME { busy("all its files are open") } else { full() }
    }

    /// Evicts files for `bytes` and the headroom. Returns false if that is needed, and no file is gone.
    async fn make_room(&self, bytes: u64) -> Result<bool, Failure> {
        let _turn = self.evicting.acquire(1).await;
        let has_room = || self.free_bytes.get() >= bytes + self.headroom_bytes();
        if !has_room() {
            self.recount().await?;
        }
        if has_room() {
            return Ok(true);
        }
        let wanted = self.used_bytes.get().saturating_add(bytes + 2 * self.headroom_bytes());
        let mut excess = wanted.saturating_sub(self.size_bytes);
        let mut until_ns = None;
        for file in self.survey(SurveyAction::Oldest(()), EVICTION_TIMEOUT).await?.oldest {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(file.bytes);
            until_ns = Some(file.used_ns);
        }
        let Some(until_ns) = until_ns else { return Ok(self.free_bytes.get() >= bytes) };
        let evicted = self.survey(SurveyAction::Evict(until_ns), EVICTION_TIMEOUT).await?.evicted;
        self.recount().await?;
        Ok(evicted > 0 || self.free_bytes.get() >= bytes)
    }
}

impl WriteBack {
    /// An id that follows all earlier ones of this shard.
    fn next_count(&self) -> CountId {
        self.attempts.update(|number| number + 1);
        CountId { epoch: self.ctx.shared.map().epoch, number: self.attempts.get() }
    }
}

impl View {
    /// Counts the data of a scratch directory.
    pub async fn used_bytes(&self) -> Result<u64, Failure> {
        let ctx = &self.trees.ctx;
        let owner = owner_of(self.tree.id, ctx.shared.map().partition_count());
        let request = SpaceRequest { tree: self.tree.id, bytes: 0 };
        let reply: SpaceReply = ctx.call(Kind::ScratchSpace, owner, &request).await?;
        Ok(reply.used_bytes)
    }

    /// The result of statvfs(3) in the tree.
    pub(super) async fn space(&self) -> Result<Space, Failure> {
        let Some(settings) = self.tree.scratch() else {
            return self.trees.ctx.bfs.statvfs().await.map_err(|error| to_failure(&error));
        };
        Ok(Space {
            block_bytes: BLOCK_BYTES,
            blocks: settings.size_bytes / BLOCK_BYTES,
            free: settings.size_bytes.saturating_sub(self.used_bytes().await?) / BLOCK_BYTES,
            name_max: u32::try_from(NAME_BYTES_MAX).unwrap_or(u32::MAX),
            ..Space::default()
        })
    }
}
