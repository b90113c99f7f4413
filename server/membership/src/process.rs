//! This process as a member: its shards, and its way from the join to the exit.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::NewReplicas;
use bb_proto::{ConfigNumber, NodeId, PartitionId};
use bb_runtime::sync::Notify;
use futures_util::future::LocalBoxFuture;

use crate::env::Env;
use crate::shards::{LocalShards, ViewChange};

/// How long new requests are blocked while operations in flight drain. After that the handover is
/// abandoned.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// A drain also gets the time for this many writes to the commit log, which may be slow.
const DRAIN_LOG_WRITES: u32 = 8;

/// Tells the shards of each change, and is the only part that changes the phase.
pub(crate) struct Process {
    env: Rc<Env>,
    shards: OnceCell<Rc<dyn LocalShards>>,
    /// True once a graceful shutdown has asked for this process's own `Down`.
    has_requested_down: Cell<bool>,
    /// Notified after the join, a request to exit and an order to stop.
    changed: Notify,
}

impl Process {
    pub(crate) fn new(env: Rc<Env>) -> Rc<Self> {
        let (shards, has_requested_down, changed) = Default::default();
        Rc::new(Self { env, shards, has_requested_down, changed })
    }

    pub(crate) fn attach(&self, shards: Rc<dyn LocalShards>) {
        assert!(self.shards.set(shards).is_ok(), "the membership service starts once");
    }

    /// Waits until `probe` returns a value. It may depend on the phase and on an order to stop.
    pub(crate) async fn wait_for<T>(&self, probe: impl Fn() -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(value) = probe() {
                return value;
            }
            changed.await;
        }
    }

    /// Records that the map shows this incarnation, and lets the replicas take their roles.
    pub(crate) fn join(&self) {
        // A process that has received a restored map is exiting.
        assert!(
            self.env.shared.map().has_format_21() || !self.env.lifecycle.is_running(),
            "format 21 is enabled before a process is announced"
        );
        self.env.lifecycle.join();
        self.changed.notify_all();
        self.publish(ViewChange { moves_replicas: true, ..ViewChange::default() });
    }

    /// Wakes the task that waits for an order to stop, if the annex has one.
    pub(crate) fn notice_maintenance(&self) {
        if self.must_stop_for_maintenance() {
            self.changed.notify_all();
        }
    }

    /// Ends the lease before this process proposes its own `Down`, whose effect is then no warning.
    pub(crate) fn prepare_down(&self) -> LocalBoxFuture<'static, ()> {
        self.has_requested_down.set(true);
        self.end_lease()
    }

    pub(crate) fn stop(&self) {
        self.env.lifecycle.stop();
        drop(self.end_lease());
    }

    pub(crate) fn shards(&self) -> Option<Rc<dyn LocalShards>> {
        self.shards.get().cloned()
    }

    pub(crate) fn publish(&self, change: ViewChange) {
        self.shards().inspect(|shards| shards.publish(change));
    }

    /// Ends the lease permanently. The result completes when no shard can use it any more.
    pub(crate) fn end_lease(&self) -> LocalBoxFuture<'static, ()> {
        self.env.shared.lease.end();
        self.shards().map_or_else(|| Box::pin(async {}) as _, |shards| shards.end_lease())
    }

    /// Drains the partition of `change`. If that fails, nothing has been proposed yet, so the
    /// partition simply keeps serving.
    pub(crate) async fn drain(&self, change: &NewReplicas) -> bool {
        let Some(shards) = self.shards() else { return false };
        let (partition, config) =
            (PartitionId(change.partition), ConfigNumber(change.entry.config));
        let log_write = Duration::from_micros(self.env.local_health().log_at_least_us.into());
        let limit = DRAIN_TIMEOUT + log_write * DRAIN_LOG_WRITES;
        shards.drain(partition, config, NodeId(change.entry.primary), limit).await
    }

    /// Ends the lease and makes this process exit, so that it can restart as a new incarnation.
    pub(crate) fn request_exit(&self, why: String) {
        if !self.has_requested_down.get() {
            tracing::warn!(why, "this process must exit");
        }
        drop(self.end_lease());
        self.env.lifecycle.request_exit(why);
        self.changed.notify_all();
    }

    /// Exits without a restart: no process can serve with this log.
    pub(crate) fn exit_permanently(&self, why: String) {
        self.env.lifecycle.remove(why.clone());
        self.request_exit(why);
    }

    pub(crate) fn restart_after_restore(&self) {
        self.request_exit("an administrator has restored the Raft majority".to_owned());
    }

    pub(crate) fn must_stop_for_maintenance(&self) -> bool {
        let annex = self.env.shared.annex();
        let order = annex.domains().maintenance.get(&self.env.shared.node.0);
        order.is_some_and(|order| order.incarnation == self.env.shared.incarnation.0)
            || self.is_cluster_stopping()
    }

    /// Whether all servers must stop. The start of this process has ended any earlier order.
    pub(crate) fn is_cluster_stopping(&self) -> bool {
        self.env.lifecycle.has_joined() && self.env.shared.annex().is_stopping
    }
}
