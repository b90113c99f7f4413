//! Takes, renews and returns leases, and acknowledges recalls.

use std::time::Duration;

use bb_proto::lease::{LEASE, Version, WAIT_MAX, Watch, WatchReply, owner_of};
use bb_proto::{Kind, meta};
use bb_runtime::Instant;
use futures_channel::oneshot;
use futures_util::future::join_all;

use super::invariant::holds;
use super::lease::Lease;
use super::{TreeCache, TreeClient};
use crate::client::Client;
use crate::connection::rpc::{Request, Rpc};

/// An unused lease is returned after this time, because every change in the tree waits for it.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The time for a reply, beyond the owner's wait. After a lost watch, a second of the lease remains
/// to register the local opens.
const REPLY_TIME: Duration = Duration::from_secs(1);

/// Sends the watches of one tree.
struct Watcher {
    rpc: Rpc,
    cache: TreeCache,
    tree: u64,
    holder: u64,
}

impl Watcher {
    /// Returns `None` if the lease has been returned.
    fn with_lease<T>(&self, action: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        let mut state = self.cache.lock();
        state.leases.get_mut(self.tree).filter(|of| of.holder == Some(self.holder)).map(action)
    }

    async fn run(self) -> Option<()> {
        let (rt, mut failures) = (self.rpc.rt(), 0);
        loop {
            let sent_at = rt.now();
            let is_useless = |lease: &mut Lease| {
                sent_at.since(lease.used_at) > IDLE_TIME || lease.burst.is_on(sent_at)
            };
            if self.with_lease(is_useless)? {
                return self.release().await;
            }
            let (version, expires) = self.with_lease(|lease| (lease.version(), lease.expires))?;
            let wait = expires.since(sent_at) > WAIT_MAX + REPLY_TIME;
            let reply = self.send(version, wait, false).await;
            let is_granted = reply.as_ref().is_some_and(|reply| reply.lease_ms > 0);
            let (has_recalls, lent_until) = self.with_lease(|lease| {
                let has_recalls = reply.is_some_and(|reply| lease.apply(&reply, sent_at, rt.now()));
                if !is_granted {
                    lease.suspend();
                }
                (has_recalls, lease.lent_until)
            })?;
            if has_recalls || !is_granted {
                self.end_invalid_uses(lent_until).await;
            }
            if is_granted {
                failures = 0;
            } else if !has_recalls {
                self.rpc.back_off(failures).await;
                let _ = rt.timeout(REPLY_TIME, self.rpc.refresh_map()).await;
                failures = failures.saturating_add(2);
            }
        }
    }

    async fn send(&self, version: Version, wait: bool, release: bool) -> Option<WatchReply> {
        let watch = Watch { tree: self.tree, holder: self.holder, version, wait, release };
        let server_wait = if wait { WAIT_MAX } else { Duration::ZERO };
        let request =
            Request { server_wait, ..Request::new(Kind::TreeWatch, meta::encode(&watch)) };
        let call =
            self.rpc.call_once(owner_of(self.tree, self.rpc.map().partition_count()), request);
        let reply = self.rpc.rt().timeout(server_wait + REPLY_TIME, call).await.ok()?.ok()?;
        meta::decode(&reply.body).ok()
    }

    /// Waits until neither a local open nor the kernel depends on an answer that has become invalid.
    async fn end_invalid_uses(&self, lent_until: Instant) {
        let rt = self.rpc.rt();
        // The owner waits no longer either.
        let _ = rt.timeout(LEASE, self.cache.sweep()).await;
        if rt.now() < lent_until {
            rt.sleep_until(lent_until).await;
        }
    }

    async fn release(self) -> Option<()> {
        let (version, lent_until) = self.with_lease(|lease| {
            lease.suspend();
            lease.holder = None;
            (lease.version(), lease.lent_until)
        })?;
        self.end_invalid_uses(lent_until).await;
        self.send(version, false, true).await.map(drop)
    }
}

impl Drop for Watcher {
    /// Lets another client of the cache take over if this one's executor ends.
    fn drop(&mut self) {
        self.with_lease(|lease| {
            lease.suspend();
            lease.holder = None;
        });
    }
}

impl TreeClient {
    /// Takes the lease of a tree, unless a task keeps it already. Waits only for the first attempt.
    pub(super) async fn take_lease(&self, cache: &TreeCache, tree: u64) {
        let attempted = {
            let mut state = cache.lock();
            let id = state.own_id(self.rpc.rt());
            let lease = state.leases.of(tree);
            if lease.burst.is_on(self.rpc.rt().now()) {
                return;
            }
            lease.used_at = self.rpc.rt().now();
            if lease.holder.is_none() {
                let has_ended = lease.expires == Instant::ZERO && lease.waiters.is_none();
                if !holds(has_ended, "a lease ends before the next one starts") {
                    lease.suspend();
                }
                lease.count = lease.count.wrapping_add(1);
                let holder = id | u64::from(lease.count);
                (lease.holder, lease.waiters) = (Some(holder), Some(Vec::new()));
                let watcher = Watcher { rpc: self.rpc.clone(), cache: cache.clone(), tree, holder };
                self.rpc.rt().spawn(watcher.run());
            }
            let Some(waiters) = &mut lease.waiters else { return };
            let (waiter, attempted) = oneshot::channel();
            waiters.push(waiter);
            attempted
        };
        // The task may belong to another client, whose executor may stop.
        let _ = self.rpc.rt().timeout(REPLY_TIME, attempted).await;
    }

    pub(crate) async fn return_leases(&self) {
        let cache = self.cache();
        let release = |(tree, lease): (&u64, &Lease)| {
            let (rpc, cache) = (self.rpc.clone(), cache.clone());
            Some(Watcher { rpc, cache, tree: *tree, holder: lease.holder? }.release())
        };
        let releases: Vec<_> = cache.lock().leases.by_tree().iter().filter_map(release).collect();
        join_all(releases).await;
    }
}

impl Client {
    /// Returns the leases on cached trees and the claims on files, for a process that is about to exit or call exec without
    /// [`Self::disconnect`]. Changes would otherwise wait until they expire. Open files stay usable,
    /// and a later call takes a new lease.
    pub async fn return_leases(&self) {
        Box::pin(self.inner.holders.release_claims()).await;
        self.inner.trees.return_leases().await;
    }
}
