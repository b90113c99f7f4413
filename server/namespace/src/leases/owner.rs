//! The owner of one tree, for one tenure: grants leases, recalls keys and holds them for changes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bb_cluster::{NodeEntry, Tree};
use bb_files::FileContext;
use bb_mutants::Mutant;
use bb_proto::lease::{
    ABSENCE_MAX, Change, EVERYTHING, Follow, FollowReply, LEASE, LEASE_ID_MASK, LINGER_TIME,
    RecallLog, Version, WAIT_MAX, Watch, WatchReply,
};
use bb_proto::meta::encode;
use bb_proto::tree::TreeMoved;
use bb_proto::{Code, Failure, Kind, ServiceClass};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;
use bb_transport::Outgoing;
use futures_util::future::try_join_all;

use super::direct_changes::Checks;

/// The part of [`LEASE`] that its recipient may use. The rest allows for clock drift.
pub(super) const GRANTED_MS: u32 = 4_750;
/// Further clients work without a cache.
const HOLDERS_MAX: usize = 65_536;
/// Further changes wait. The keys of all holds fit in one reply.
const HOLDS_MAX: usize = 8_192;
/// How often a change that waits looks for expired leases and holds.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// The holders that may have a lease.
#[derive(Default)]
struct Holders {
    /// The acknowledged sequence number and the end of the lease, by holder.
    by_id: BTreeMap<u64, (u64, Instant)>,
    by_sequence: BTreeSet<(u64, u64)>,
    /// The holders that have just returned their leases. A release can overtake the last watch,
    /// which must not make changes wait for another lease.
    released: BTreeSet<u64>,
    release_times: VecDeque<(Instant, u64)>,
}

impl Holders {
    fn remove(&mut self, id: u64) -> Option<(u64, Instant)> {
        self.by_id
            .remove(&id)
            .inspect(|(sequence, _)| _ = self.by_sequence.remove(&(*sequence, id)))
    }

    fn insert(&mut self, id: u64, sequence: u64, until: Instant) {
        self.by_id.insert(id, (sequence, until));
        self.by_sequence.insert((sequence, id));
        assert_eq!(self.by_id.len(), self.by_sequence.len(), "a holder has two sequence numbers");
    }

    fn note_release(&mut self, id: u64, now: Instant) {
        if self.released.insert(id) {
            self.release_times.push_back((now, id));
        }
    }

    fn has_released(&mut self, id: u64, now: Instant) -> bool {
        while let Some(&(at, oldest)) = self.release_times.front()
            && (at + LEASE <= now || self.released.len() > HOLDERS_MAX)
        {
            self.release_times.pop_front();
            self.released.remove(&oldest);
        }
        self.released.contains(&id)
    }

    fn have_acknowledged(&self, sequence: u64, now: Instant) -> bool {
        self.by_sequence.range(..(sequence, 0)).all(|(_, id)| self.by_id[id].1 <= now)
    }
}

/// A change in flight.
struct Hold {
    keys: Vec<u64>,
    /// The sequence number of its recall.
    sequence: u64,
    recalled_at: Instant,
    until: Instant,
    /// Its change has ended, so it no longer delays others.
    lingers: bool,
}

pub(super) struct Owner {
    pub ctx: FileContext,
    pub tree: Tree,
    pub checks: Checks,
    /// Wakes the watches.
    pub news: Notify,
    /// Wakes the changes.
    progress: Notify,
    grace_until: Instant,
    /// Until then, a holder that is no longer listed may have opens of which no server knows.
    absent_until: Cell<Instant>,
    log: RefCell<RecallLog>,
    holders: RefCell<Holders>,
    holds: RefCell<BTreeMap<u64, Hold>>,
    may_lend: Cell<bool>,
}

impl Owner {
    pub fn new(ctx: &FileContext, tree: &Tree, grace_until: Instant) -> Rc<Self> {
        let had_predecessor = grace_until != Instant::ZERO;
        let owner = Rc::new(Self {
            ctx: ctx.clone(),
            tree: tree.clone(),
            checks: Checks::default(),
            news: Notify::new(),
            progress: Notify::new(),
            grace_until,
            absent_until: Cell::new(grace_until + ABSENCE_MAX * u32::from(had_predecessor)),
            log: RefCell::new(RecallLog::new(ctx.rt.random_u64().max(1))),
            holders: RefCell::default(),
            holds: RefCell::default(),
            may_lend: Cell::new(false),
        });
        if tree.write_back.is_some() {
            ctx.rt.spawn(Self::await_upgrade(Rc::downgrade(&owner)));
        }
        owner
    }

    /// True if answers may be cached.
    fn is_caching(&self) -> bool {
        self.ctx.rt.now() >= self.grace_until
            && !self.checks.has_moved()
            && self.ctx.shared.annex().tree(self.tree.id).is_some_and(Tree::is_active)
    }

    /// True while a write-back tree looks for open files. A lease would permit new local opens.
    fn is_suspended(&self) -> bool {
        self.tree.write_back.is_some() && self.holds_everything()
    }

    /// True while a change holds all keys.
    pub fn holds_everything(&self) -> bool {
        let now = self.ctx.rt.now();
        self.holds.borrow().values().any(|hold| now < hold.until && hold.keys.contains(&EVERYTHING))
    }

    pub fn version(&self) -> Version {
        self.log.borrow().version()
    }

    /// True if all answers have been recalled since `version`.
    pub fn has_recalled_all_since(&self, version: Version) -> bool {
        !self.log.borrow().is_current(version, &[])
    }

    pub fn recall(&self, keys: &[u64]) {
        let before = self.log.borrow().version().sequence;
        self.log.borrow_mut().recall(keys);
        assert!(
            self.log.borrow().version().sequence > before,
            "a recall has no new sequence number"
        );
        if keys.contains(&EVERYTHING) {
            self.checks.forget_directories();
        }
        self.ctx.shared.process_wide.trees.recalls.fetch_add(1, Relaxed);
        self.news.notify_all();
    }

    /// Removes the holders whose leases have expired. Returns true if any other is left.
    pub fn expire_holders(&self) -> bool {
        let Holders { by_id, by_sequence, .. } = &mut *self.holders.borrow_mut();
        let now = self.ctx.rt.now();
        for (id, (sequence, until)) in by_id.extract_if(.., |_, (_, until)| *until <= now) {
            self.absent_until.update(|known| known.max(until + ABSENCE_MAX));
            by_sequence.remove(&(sequence, id));
            self.ctx.shared.process_wide.trees.expired_leases.fetch_add(1, Relaxed);
        }
        !by_id.is_empty()
    }

    /// True if a holder may have missed the recall of the change `id`.
    pub fn has_absent_holder(&self, id: u64) -> bool {
        let is_behind = |hold: &Hold| {
            self.holders.borrow().by_sequence.first().is_some_and(|(seen, _)| *seen < hold.sequence)
        };
        self.ctx.rt.now() < self.absent_until.get()
            || self.holds.borrow().get(&id).is_some_and(is_behind)
    }

    pub async fn watch(self: &Rc<Self>, watch: Watch) -> WatchReply {
        let is_registered = self.register(&watch);
        self.progress.notify_all();
        if watch.release {
            return WatchReply::default();
        }
        self.start_checks();
        let wait = async {
            while !self.checks.are_fresh()
                || watch.wait && self.log.borrow().version() == watch.version
            {
                self.news.notified().await;
            }
        };
        let _ = self.ctx.rt.timeout(WAIT_MAX, wait).await;
        let is_granted =
            is_registered && self.is_caching() && !self.is_suspended() && self.checks.are_fresh();
        let mut recalls = self.log.borrow().since(watch.version);
        if Mutant::LoseRecall.is_active() {
            recalls.keys.clear();
        }
        WatchReply { recalls, lease_ms: if is_granted { GRANTED_MS } else { 0 } }
    }

    /// Records a watch's acknowledgement. Returns true if changes now wait for its holder.
    fn register(&self, watch: &Watch) -> bool {
        let (mut holders, version) = (self.holders.borrow_mut(), self.log.borrow().version());
        if watch.release {
            holders.note_release(watch.holder, self.ctx.rt.now());
        }
        let has_released = holders.has_released(watch.holder, self.ctx.rt.now());
        let acknowledged = match holders.remove(watch.holder) {
            _ if watch.release || has_released => return false,
            Some((known, _)) if watch.version.term != version.term => known,
            Some((known, _)) => known.max(watch.version.sequence),
            None if holders.by_id.len() >= HOLDERS_MAX || !self.is_caching() => return false,
            // It has no lease, and will apply all earlier recalls before it uses one.
            None => version.sequence,
        };
        holders.insert(watch.holder, acknowledged, self.ctx.rt.now() + LEASE);
        true
    }

    /// Starts, renews or ends a hold. Returns true once no holder uses its keys.
    pub async fn change(&self, change: &Change) -> Result<bool, Failure> {
        if let ([key], 1..) = (&change.keys[..], change.holder) {
            return Ok(self.recall_from(change.holder, *key).await);
        }
        if change.keys.is_empty() {
            let mut holds = self.holds.borrow_mut();
            if let Some(hold) = holds.remove(&change.id).filter(|_| change.lingers) {
                let until = self.ctx.rt.now() + LINGER_TIME;
                holds.insert(change.id, Hold { until, lingers: true, ..hold });
            }
            self.progress.notify_all();
            return Ok(false);
        }
        let (rt, deadline) = (&self.ctx.rt, self.ctx.rt.now() + WAIT_MAX);
        let mut recall = None;
        while rt.now() < deadline {
            if recall.is_none() {
                recall = self.try_hold(change)?;
            }
            let now = rt.now();
            // A lease that was requested after the recall comes with that recall.
            if let Some((sequence, recalled_at)) = recall
                && now >= self.grace_until
                && (now >= recalled_at + LEASE
                    || self.holders.borrow().have_acknowledged(sequence, now))
            {
                return Ok(true);
            }
            let _ = rt.timeout(EXPIRY_INTERVAL, self.progress.notified()).await;
        }
        Ok(false)
    }

    /// Returns true once the cache `holder` no longer uses `key`.
    async fn recall_from(&self, holder: u64, key: u64) -> bool {
        let (rt, deadline) = (&self.ctx.rt, self.ctx.rt.now() + WAIT_MAX);
        let known = self.log.borrow().recalled_at(key);
        let sequence = known.unwrap_or_else(|| {
            self.log.borrow_mut().recall(&[key]);
            self.log.borrow().version().sequence
        });
        let leases = holder & !LEASE_ID_MASK..=holder | LEASE_ID_MASK;
        let is_used = || {
            let holders = self.holders.borrow();
            holders
                .by_id
                .range(leases.clone())
                .any(|(_, (seen, until))| *seen < sequence && rt.now() < *until)
        };
        // The cache has usually gone, and the others learn the recall with their next renewal.
        if is_used() {
            self.ctx.shared.process_wide.trees.recalls.fetch_add(known.is_none().into(), Relaxed);
            self.news.notify_all();
        }
        while is_used() || rt.now() < self.grace_until {
            if rt.now() >= deadline {
                return false;
            }
            let _ = rt.timeout(EXPIRY_INTERVAL, self.progress.notified()).await;
        }
        // A lease that has expired without the acknowledgement makes its holder absent.
        if self.holders.borrow().by_id.range(leases).any(|(_, (seen, _))| *seen < sequence) {
            self.expire_holders();
        }
        true
    }

    /// Returns the sequence number and the time of the recall, unless another change is in the way.
    fn try_hold(&self, change: &Change) -> Result<Option<(u64, Instant)>, Failure> {
        let (mut holds, now) = (self.holds.borrow_mut(), self.ctx.rt.now());
        holds.retain(|_, hold| now < hold.until);
        if let Some(hold) = holds.get_mut(&change.id) {
            hold.until = now + LEASE;
            return Ok(Some((hold.sequence, hold.recalled_at)));
        }
        if holds.len() >= HOLDS_MAX {
            return Err(Failure::new(Code::Busy, "too many changes in the cached tree"));
        }
        let mut in_use = holds.values().filter(|hold| !hold.lingers).flat_map(|hold| &hold.keys);
        if in_use.any(|key| change.exclusive.contains(key)) {
            return Ok(None);
        }
        self.recall(&change.keys);
        let (keys, sequence) = (change.keys.clone(), self.log.borrow().version().sequence);
        let until = now + LEASE;
        holds.insert(change.id, Hold { keys, sequence, recalled_at: now, until, lingers: false });
        Ok(Some((sequence, now)))
    }

    pub async fn follow(&self, follow: &Follow) -> FollowReply {
        let is_checked = match &follow.directory {
            Some(directory) => self.add_directory(directory, &follow.location).await,
            None => false,
        };
        let (holds, now) = (self.holds.borrow(), self.ctx.rt.now());
        let held = holds.values().filter(|hold| now < hold.until).flat_map(|hold| &hold.keys);
        let held = if self.is_caching() { held.copied().collect() } else { vec![EVERYTHING] };
        let recalls = self.log.borrow().since(follow.version);
        FollowReply { recalls, held, is_checked, may_lend: self.may_lend.get() }
    }

    /// Permits loans once all servers have protocol 22, which shows in their knowing `TreeMoved`.
    async fn await_upgrade(owner: Weak<Self>) {
        while let Some(this) = owner.upgrade() {
            let ctx = this.ctx.clone();
            let map = ctx.shared.map();
            let ask = async |node: &NodeEntry| {
                let body = encode(&TreeMoved::default());
                let request = Outgoing::new(Kind::TreeMoved, ServiceClass::Client, WAIT_MAX, body);
                ctx.caller.call(&node.address.as_str().into(), request).await
            };
            let servers = map.nodes.iter().filter(|node| !node.witness && !node.has_left());
            if try_join_all(servers.map(ask)).await.is_ok() {
                this.may_lend.set(true);
                // The next query makes each server fetch the new version, and this permission with it.
                this.log.borrow_mut().recall(&[]);
                return this.news.notify_all();
            }
            drop(this);
            ctx.rt.sleep(LEASE).await;
        }
    }
}
