//! A lease, which decides whether a cached answer may be used. docs/internals/leases.md lists its
//! policies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bb_proto::lease::{LEASE, RecallLog, Version, WatchReply};
use bb_runtime::Instant;
use futures_channel::oneshot;

use super::bursts::Burst;
use super::exclusive::Exclusive;
use super::own_log::OwnLog;
use super::pages::Pages;
use super::store::{Cached, Key, Store, Topic};

/// How long the kernel may keep an answer. A recall cannot take it back: that needs the directory's
/// lock, which a process that waits for another recall may hold.
const KERNEL_TIMEOUT: Duration = Duration::from_millis(50);
/// The kernel starts a timeout only when the calling thread runs again, and rounds it up.
const KERNEL_HOLD: Duration = Duration::from_millis(100);
/// The kernel gets no timeouts for this long after a recall, so a series of changes waits only once.
const KERNEL_PAUSE: Duration = Duration::from_secs(1);

/// A cache's leases, by the id of their tree.
#[derive(Default)]
pub struct Leases {
    by_tree: BTreeMap<u64, Lease>,
    /// The number of leases so far. Answers can outlive a lease, so each has its own term for the
    /// cache's own recalls.
    created: u64,
}

impl Leases {
    /// The lease of `tree`, which is created if there is none.
    pub fn of(&mut self, tree: u64) -> &mut Lease {
        self.by_tree.entry(tree).or_insert_with(|| {
            self.created += 1;
            Lease { own: OwnLog::new(self.created), ..Lease::default() }
        })
    }

    pub fn retain(&mut self, is_needed: impl FnMut(&u64, &mut Lease) -> bool) {
        self.by_tree.retain(is_needed);
    }

    pub fn get_mut(&mut self, tree: u64) -> Option<&mut Lease> {
        self.by_tree.get_mut(&tree)
    }

    pub const fn by_tree(&self) -> &BTreeMap<u64, Lease> {
        &self.by_tree
    }
}

#[derive(Default)]
pub struct Lease {
    /// The recalls of the tree's owner.
    pub log: RecallLog,
    pub own: OwnLog,
    /// Only a write-back tree uses this.
    pub exclusive: Exclusive,
    pub pages: Pages,
    /// Only a cached tree uses this.
    pub burst: Burst,
    /// The id in the watches, while a task sends them.
    pub holder: Option<u64>,
    /// Makes the id of each lease differ from the last.
    pub count: u16,
    pub expires: Instant,
    /// The last call in the tree.
    pub used_at: Instant,
    /// During the first watch: dropping these wakes the calls that wait for it.
    pub waiters: Option<Vec<oneshot::Sender<()>>>,
    /// The kernel may use answers until then.
    pub lent_until: Instant,
    lends_from: Instant,
    /// A path that the kernel resolves may have a cached ancestor in it until then.
    pub ancestors_used_until: Instant,
    /// Ancestors are not served before then, because one was moved directly.
    pub serves_ancestors_from: Instant,
}

impl Lease {
    pub const fn version(&self) -> Version {
        self.log.version()
    }

    pub fn covers(&self, Cached { answer, own, .. }: &Cached, now: Instant) -> bool {
        now < self.expires
            && self.log.is_current(answer.version, &answer.keys)
            && self.own.is_current(*own, &answer.keys)
    }

    /// The answer for `key`, if a call that is in progress at `now` may use it.
    pub fn answer(&mut self, store: &mut Store, key: &Key, now: Instant) -> Option<Arc<Cached>> {
        if now >= self.expires {
            return None;
        }
        let Some(cached) = store.answer(key).filter(|cached| self.covers(cached, now)) else {
            let leased =
                self.lacking(key.directory, &key.name).filter(|_| key.topic == Topic::Entry)?;
            return leased.grants(key.uid(), libc::S_IXUSR).then(Cached::absent);
        };
        let Some((expires, entry)) = cached.expires.zip(cached.answer.entry.as_ref()) else {
            return Some(cached);
        };
        // No other client changes the times of a directory under an exclusive lease.
        let directory = entry.handle.fid.into();
        if now >= expires && self.leased(directory).is_none() {
            return None;
        }
        let Some(attributes) = self.own.updated(directory, cached.own, &entry.attributes) else {
            return Some(cached);
        };
        let mut answer = cached.answer.clone();
        answer.entry.as_mut()?.attributes = attributes;
        let changed = Arc::new(Cached { answer, data: Vec::new(), ..*cached });
        store.add_answer(key.clone(), &changed);
        Some(changed)
    }

    /// Applies the reply to a watch. Returns true if it has recalls.
    pub fn apply(&mut self, reply: &WatchReply, sent_at: Instant, now: Instant) -> bool {
        let has_recalls = self.version() != reply.recalls.version;
        if self.version().term != reply.recalls.version.term {
            // The servers may have restarted with another key.
            self.exclusive.forget_spares();
        }
        let before = self.version();
        self.log.apply(&reply.recalls);
        if !self.log.is_current(before, &[]) {
            self.pages = Pages::default();
        }
        self.expires = sent_at + Duration::from_millis(reply.lease_ms.into()).min(LEASE);
        if self.waiters.take().is_none() && has_recalls {
            self.lends_from = now + KERNEL_PAUSE;
        }
        has_recalls
    }

    /// Stops the use of all answers until the next grant.
    pub fn suspend(&mut self) {
        (self.expires, self.waiters) = (Instant::ZERO, None);
    }

    /// Returns how long the kernel may keep an answer that is valid now.
    pub fn lend(&mut self, now: Instant) -> Duration {
        if now < self.lends_from || self.expires < now + KERNEL_HOLD {
            return Duration::ZERO;
        }
        self.lent_until = self.lent_until.max(now + KERNEL_HOLD);
        KERNEL_TIMEOUT
    }
}
