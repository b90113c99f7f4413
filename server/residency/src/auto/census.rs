//! Counts the bytes of a shard's regions by the owners, groups and directories of their files.
//!
//! Only the backing file system knows those, so the count looks them up and caches them. A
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
use bb_proto::usage::{DEPTH_MAX, UsageBy, UsageBytes, UsageQuery, UsageRow, merge_rows};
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
/// After a request for directories, the counts of this long include them.
const DIRECTORIES_TIME: Duration = Duration::from_secs(600);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const LOOKUPS_IN_FLIGHT: usize = 16;
/// The number of regions that are read without yielding.
const BATCH_REGIONS: usize = 256;

/// The facts by which a file's bytes are counted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    uid: u32,
    gid: u32,
    /// The first components of its directory. It is empty if that is unknown.
    directory: Rc<[u8]>,
}

/// The result of a file's lookup.
#[derive(Clone)]
struct Facts {
    subject: Subject,
    is_pinned: bool,
    is_kept: bool,
}

struct KnownFile {
    facts: Option<Facts>,
    /// The lookup has asked for the directory, which can take further calls.
    has_directory: bool,
    looked_up: Instant,
    /// The number of the last count that met the file.
    count: u64,
}

/// The result of a count.
#[derive(Default)]
struct Counted {
    usage: GroupUsageReply,
    subjects: BTreeMap<Subject, UsageBytes>,
    has_directories: bool,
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
    directories: RefCell<BTreeSet<Rc<[u8]>>>,
    last: RefCell<Counted>,
    /// Counts look up directories until then.
    directories_wanted_until: Cell<Instant>,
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
            directories: RefCell::default(),
            last: RefCell::default(),
            directories_wanted_until: Cell::default(),
            begun: Cell::default(),
            ended: Cell::default(),
            changed: Notify::new(),
        })
    }

    /// The group of a file, as of the last lookup.
    pub(super) fn group_of(&self, fid: Fid) -> Option<u32> {
        self.facts_of(fid).map(|facts| facts.subject.gid)
    }

    fn facts_of(&self, fid: Fid) -> Option<Facts> {
        self.files.borrow().get(&fid)?.facts.clone()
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
    pub(super) async fn group_usage(self: &Rc<Self>, query: Option<UsageQuery>) -> GroupUsageReply {
        let rt = &self.ctx.rt;
        let wants_directories = query.is_some_and(|query| query.by() == UsageBy::Directory);
        if wants_directories {
            self.directories_wanted_until.set(rt.now() + DIRECTORIES_TIME);
        }
        let is_suitable = || {
            let served = self.partitions.all().into_iter().map(|partition| partition.id());
            let last = self.last.borrow();
            served.eq(last.partitions.iter().copied())
                && (last.has_directories || !wants_directories)
        };
        let is_due = rt.now() >= self.last.borrow().repeat_at || !is_suitable();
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
        let is_counting = rt.now() >= last.expires_at || !is_suitable();
        let mut reply = GroupUsageReply { is_counting, ..last.usage.clone() };
        if let Some(query) = query {
            reply.rows = self.rows(&last, query);
            reply.queried_partitions = reply.partitions;
        }
        reply
    }

    fn rows(&self, counted: &Counted, query: UsageQuery) -> Vec<UsageRow> {
        let map = self.ctx.shared.map();
        let annex = self.ctx.shared.annex();
        let of_user = |uid: u32, bytes| UsageRow {
            id: Some(uid),
            bytes,
            limit_bytes: match self.ctx.bfs.is_single_user() {
                true => map.data_bytes(),
                false => annex.space_limits_of(&map, uid).user,
            },
            reserved_bytes: annex.reserved_by_user().get(&uid).copied().unwrap_or(0),
            ..UsageRow::default()
        };
        let row = |(subject, &bytes): (&Subject, &UsageBytes)| match query.by() {
            UsageBy::User => of_user(subject.uid, bytes),
            UsageBy::Group => UsageRow { id: Some(subject.gid), bytes, ..UsageRow::default() },
            UsageBy::Directory => {
                let path = start_of(&subject.directory, query.depth).to_vec();
                UsageRow { path, bytes, ..UsageRow::default() }
            }
        };
        let mut rows: Vec<UsageRow> = counted.subjects.iter().map(row).collect();
        let bytes = UsageBytes { dirty: counted.usage.unattributed_bytes, ..UsageBytes::default() };
        rows.push(UsageRow { bytes, ..UsageRow::default() });
        if query.by() == UsageBy::User {
            let own_limits = annex.space_limits.iter().flat_map(|limits| limits.users.keys());
            let users = annex.reserved_by_user().keys().chain(own_limits);
            rows.extend(users.map(|uid| of_user(*uid, UsageBytes::default())));
        }
        merge_rows(rows)
    }

    async fn count_groups(&self) {
        let rt = &self.ctx.rt;
        let map = self.ctx.shared.map();
        let (began, tick, partitions) = (rt.now(), self.ctx.shared.tick(), self.partitions.all());
        let mut groups: BTreeMap<u32, GroupUsage> = BTreeMap::new();
        let (mut unattributed_bytes, mut regions) = (0, 0);
        let mut subjects = BTreeMap::<Subject, UsageBytes>::new();
        let has_directories = began < self.directories_wanted_until.get();
        for partition in &partitions {
            let mut cursor = Cursor::default();
            while let Some(batch) = cursor.next(partition) {
                self.look_up(batch.iter().map(|(id, _)| id.fid).collect(), has_directories).await;
                for (id, holding) in batch {
                    regions += 1;
                    let Some(facts) = self.facts_of(id.fid) else {
                        unattributed_bytes += holding.dirty + holding.clean;
                        continue;
                    };
                    let gid = facts.subject.gid;
                    let bytes = facts.classify(&holding);
                    subjects.entry(facts.subject).or_default().add(bytes);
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
        self.directories.borrow_mut().retain(|name| Rc::strong_count(name) > 1);
        let repeat_at = rt.now() + REGIONS_PER_SHARD.cost(regions).saturating_sub(FREE_PAUSE);
        self.last.replace(Counted {
            usage: GroupUsageReply {
                groups: groups.into_values().collect(),
                unattributed_bytes,
                partitions: u32::try_from(partitions.len()).unwrap_or(u32::MAX),
                ..GroupUsageReply::default()
            },
            subjects,
            has_directories,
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
    async fn look_up(&self, mut fids: BTreeSet<Fid>, has_directory: bool) {
        let rt = &self.ctx.rt;
        let (count, now) = (self.begun(), rt.now());
        {
            let mut files = self.files.borrow_mut();
            let rate = LOOKUPS_PER_NODE.divided_by(self.ctx.shared.shard.count.into());
            let lifetime = rate.cost(files.len() as u64).max(GROUP_LIFETIME_MIN);
            fids.retain(|fid| {
                files.get_mut(fid).is_none_or(|file| {
                    file.count = count;
                    let lifetime = if file.facts.is_some() { lifetime } else { GROUP_LIFETIME_MIN };
                    now >= file.looked_up + lifetime || has_directory && !file.has_directory
                })
            });
        }
        let look_up = async |fid| {
            let found = rt.timeout(LOOKUP_TIMEOUT, self.find_facts(fid, has_directory)).await;
            let facts = found.ok().flatten().or_else(|| self.facts_of(fid));
            let file = KnownFile { facts, has_directory, looked_up: rt.now(), count };
            self.files.borrow_mut().insert(fid, file);
        };
        stream::iter(fids).for_each_concurrent(LOOKUPS_IN_FLIGHT, look_up).await;
    }

    async fn find_facts(&self, fid: Fid, with_directory: bool) -> Option<Facts> {
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let file: FileState = self.ctx.call_file(Kind::FileStat, fid, &query).await.ok()?;
        let handle = file.binding?;
        let found = self.ctx.bfs.stat(&handle).await.ok()?;
        let mut directory = Rc::default();
        if with_directory && let Ok(Some(path)) = self.ctx.bfs.path_of(&handle).await {
            let end = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0).max(1);
            directory = self.shared_name(start_of(path.get(..end)?, DEPTH_MAX));
        }
        Some(Facts {
            subject: Subject { uid: found.uid, gid: found.gid, directory },
            is_pinned: file.pinned || self.ctx.shared.annex().scratch_of(fid).is_some(),
            is_kept: file.kept,
        })
    }

    /// The files of one directory share its name.
    fn shared_name(&self, directory: &[u8]) -> Rc<[u8]> {
        let mut names = self.directories.borrow_mut();
        let name = names.get(directory).cloned().unwrap_or_else(|| directory.into());
        names.insert(name.clone());
        name
    }
}

impl Facts {
    /// A keep exempts only clean data.
    const fn classify(&self, holding: &Holding) -> UsageBytes {
        match (self.is_pinned, self.is_kept) {
            (true, _) => UsageBytes { dirty: 0, clean: 0, kept: holding.dirty + holding.clean },
            (false, true) => UsageBytes { dirty: holding.dirty, clean: 0, kept: holding.clean },
            (false, false) => UsageBytes { dirty: holding.dirty, clean: holding.clean, kept: 0 },
        }
    }
}

/// The first `depth` components of a directory's path.
fn start_of(directory: &[u8], depth: u32) -> &[u8] {
    bb_cluster::path_chain(directory).take(depth as usize + 1).last().unwrap_or_default()
}
