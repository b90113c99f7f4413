//! Counts the bytes of a shard's regions by the Unix group of their files.
//!
//! Only the backing file system knows a file's group, so the count looks it up and caches it. A
//! count runs only on request, and the data path does nothing for it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_files::FileContext;
use bb_partition::Partition;
use bb_partition::region::mutation::RegionId;
use bb_partition::region::queues::Holding;
use bb_proto::meta::{FileStat, FileState};
use bb_proto::quota::{GroupUsage, GroupUsageReply};
use bb_proto::{Fid, Kind, PartitionId, Tick};
use bb_runtime::Instant;
use bb_runtime::limiter::Rate;
use bb_runtime::sync::Notify;
use futures_util::stream::{self, StreamExt};

use crate::Partitions;

/// How long a request waits for the count. It then gets the previous result.
const COUNT_WAIT: Duration = Duration::from_secs(1);
/// Sets the pause after a count, which keeps counting at about 1 % of a core. No task waits for the
/// pause: a request gets the previous result.
pub(super) const REGIONS_PER_SHARD: Rate = Rate::per_second(50_000);
/// A count with a shorter pause is repeated for every request.
const FREE_PAUSE: Duration = Duration::from_millis(100);
/// A file's group is looked up again after this time, to notice a chgrp.
const GROUP_LIFETIME_MIN: Duration = Duration::from_secs(5);
/// The lifetime grows with the number of files, so that repeated lookups keep to this rate.
const LOOKUPS_PER_NODE: Rate = Rate::per_second(200);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const LOOKUPS_IN_FLIGHT: usize = 16;
/// The number of regions that are read without yielding.
const BATCH_REGIONS: usize = 256;

struct KnownFile {
    gid: Option<u32>,
    looked_up: Instant,
    /// The number of the last count that met the file.
    count: u64,
}

/// The result of a count.
#[derive(Default)]
struct Counted {
    usage: GroupUsageReply,
    partitions: Vec<PartitionId>,
    /// The tick that its ages refer to.
    tick: Tick,
    /// The pause ends then.
    repeat_at: Instant,
    expires_at: Instant,
}

/// The index into [`GroupUsage::evictable_bytes`].
pub(super) const fn age_class(holding: &Holding, now: Tick) -> u32 {
    now.0.saturating_sub(holding.used.0).saturating_add(1).ilog2()
}

/// Reads a partition's regions in batches.
#[derive(Default)]
pub(super) struct Cursor(Option<RegionId>);

impl Cursor {
    /// The regions with data among the next ones, or `None` at the end.
    pub(super) fn next(&mut self, partition: &Partition) -> Option<Vec<(RegionId, Holding)>> {
        let state = partition.state();
        let regions = state.regions.iter_after(self.0).take(BATCH_REGIONS);
        let mut batch: Vec<_> = regions.map(|(id, region)| (*id, region.holding())).collect();
        self.0 = Some(batch.last().filter(|_| partition.serves())?.0);
        batch.retain(|(_, holding)| holding.dirty + holding.clean > 0);
        Some(batch)
    }
}

/// The counts of a shard, and its cache of the files' groups.
pub(super) struct Census {
    ctx: FileContext,
    partitions: Rc<dyn Partitions>,
    files: RefCell<BTreeMap<Fid, KnownFile>>,
    last: RefCell<Counted>,
    /// The number of counts that have begun, and of those that have ended.
    begun: Cell<u64>,
    ended: Cell<u64>,
    changed: Notify,
}

impl Census {
    pub(super) fn new(ctx: FileContext, partitions: Rc<dyn Partitions>) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            partitions,
            files: RefCell::default(),
            last: RefCell::default(),
            begun: Cell::default(),
            ended: Cell::default(),
            changed: Notify::new(),
        })
    }

    /// The group of a file, as of the last lookup.
    pub(super) fn group_of(&self, fid: Fid) -> Option<u32> {
        self.files.borrow().get(&fid)?.gid
    }

    /// The tick that the ages of the last count refer to.
    pub(super) fn tick(&self) -> Tick {
        self.last.borrow().tick
    }

    pub(super) const fn begun(&self) -> u64 {
        self.begun.get()
    }

    pub(super) const fn ended(&self) -> u64 {
        self.ended.get()
    }

    /// The usage of this shard's regions. Starts a count, unless the last one is recent.
    pub(super) async fn group_usage(self: &Rc<Self>) -> GroupUsageReply {
        let rt = &self.ctx.rt;
        let has_same_partitions = || {
            let served = self.partitions.all().into_iter().map(|partition| partition.id());
            served.eq(self.last.borrow().partitions.iter().copied())
        };
        let is_due = rt.now() >= self.last.borrow().repeat_at || !has_same_partitions();
        let ended = self.changed.notified();
        if is_due && self.begun() == self.ended() {
            self.begun.update(|count| count + 1);
            let this = self.clone();
            rt.spawn(async move { this.count_groups().await });
        }
        if self.begun() > self.ended() {
            let _ = rt.timeout(COUNT_WAIT, ended).await;
        }
        let last = self.last.borrow();
        let is_counting = rt.now() >= last.expires_at || !has_same_partitions();
        GroupUsageReply { is_counting, ..last.usage.clone() }
    }

    async fn count_groups(&self) {
        let rt = &self.ctx.rt;
        let map = self.ctx.shared.map();
        let (began, tick, partitions) = (rt.now(), self.ctx.shared.tick(), self.partitions.all());
        let mut groups: BTreeMap<u32, GroupUsage> = BTreeMap::new();
        let (mut unattributed_bytes, mut regions) = (0, 0);
        for partition in &partitions {
            let mut cursor = Cursor::default();
            while let Some(batch) = cursor.next(partition) {
                self.look_up_groups(batch.iter().map(|(id, _)| id.fid).collect()).await;
                for (id, holding) in batch {
                    regions += 1;
                    let Some(gid) = self.group_of(id.fid) else {
                        unattributed_bytes += holding.dirty + holding.clean;
                        continue;
                    };
                    let usage = groups.entry(gid).or_default();
                    usage.gid = gid;
                    usage.dirty_bytes += holding.dirty;
                    usage.clean_bytes += holding.clean;
                    if map.quota(gid).is_some() {
                        usage.add_evictable(age_class(&holding, tick) as usize, holding.evictable);
                    }
                }
                rt.yield_now().await;
            }
        }
        self.files.borrow_mut().retain(|_, file| file.count == self.begun());
        let repeat_at = rt.now() + REGIONS_PER_SHARD.cost(regions).saturating_sub(FREE_PAUSE);
        self.last.replace(Counted {
            usage: GroupUsageReply {
                groups: groups.into_values().collect(),
                unattributed_bytes,
                partitions: u32::try_from(partitions.len()).unwrap_or(u32::MAX),
                ..GroupUsageReply::default()
            },
            partitions: partitions.iter().map(|partition| partition.id()).collect(),
            tick,
            repeat_at,
            // The result serves while the next count runs.
            expires_at: repeat_at + rt.now().since(began) + GROUP_LIFETIME_MIN,
        });
        self.ended.update(|count| count + 1);
        assert_eq!(self.ended(), self.begun(), "one count of the groups runs at a time");
        self.changed.notify_all();
    }

    /// Brings the cache up to date for some files.
    async fn look_up_groups(&self, mut fids: BTreeSet<Fid>) {
        let rt = &self.ctx.rt;
        let (count, now) = (self.begun(), rt.now());
        {
            let mut files = self.files.borrow_mut();
            let rate = LOOKUPS_PER_NODE.divided_by(self.ctx.shared.shard.count.into());
            let lifetime = rate.cost(files.len() as u64).max(GROUP_LIFETIME_MIN);
            fids.retain(|fid| {
                files.get_mut(fid).is_none_or(|file| {
                    file.count = count;
                    let lifetime = if file.gid.is_some() { lifetime } else { GROUP_LIFETIME_MIN };
                    now >= file.looked_up + lifetime
                })
            });
        }
        let look_up = async |fid| {
            let found = rt.timeout(LOOKUP_TIMEOUT, self.group_on_bfs(fid)).await.ok().flatten();
            let gid = found.or_else(|| self.group_of(fid));
            self.files.borrow_mut().insert(fid, KnownFile { gid, looked_up: rt.now(), count });
        };
        stream::iter(fids).for_each_concurrent(LOOKUPS_IN_FLIGHT, look_up).await;
    }

    async fn group_on_bfs(&self, fid: Fid) -> Option<u32> {
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let file: FileState = self.ctx.call_file(Kind::FileStat, fid, &query).await.ok()?;
        Some(self.ctx.bfs.stat(&file.binding?).await.ok()?.gid)
    }
}
