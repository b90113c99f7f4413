//! Watches the backing mount and its thread pools for the node's reports to the Raft leader, and
//! takes the process off a mount that the leader has found faulty (decision 50).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ImpairmentCause;
use bb_mutants::Mutant;
use bb_proto::local_health::LocalHealth;

use super::Shard;

const SECOND: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_S: u32 = 2;
/// A probe that takes longer has failed.
const PROBE_TIMEOUT_S: u32 = 4;
/// Each hung probe occupies a thread. The second tells a hung mount from one lost request.
const PROBES_MAX: u32 = 2;
/// A node with a pool that is blocked for this long is no evidence that the file system works. That
/// evidence takes longer to build up, so slow calls on all nodes impair none.
const BLOCKED_SUSPECT_S: u32 = 6;
/// A pool that is blocked for this long counts as a hung mount. All threads may be in a slow fsync,
/// so this is as long as service within 30 s allows.
const BLOCKED_FAULT_S: u32 = 20;
/// How long the mount must work before a restart, which cannot finish without it.
const RESTART_AFTER_S: u32 = 5;

/// The results of the probes. Times are counted in timer intervals, so that a pause of the whole
/// process is one second.
#[derive(Default)]
pub(super) struct MountMonitor {
    now_s: Cell<u32>,
    succeeded_at_s: Cell<u32>,
    working_since_s: Cell<Option<u32>>,
    in_flight: Cell<u32>,
    /// For how long calls have waited for a pool in which no call has returned.
    blocked_s: Cell<u32>,
    /// When `blocked_s` was last at least [`BLOCKED_SUSPECT_S`].
    suspect_at_s: Cell<u32>,
    is_retired: Cell<bool>,
}

impl MountMonitor {
    fn tick(&self, blocked: Duration) {
        self.now_s.set(self.now_s.get() + 1);
        let blocked_s = u32::try_from(blocked.as_secs()).unwrap_or(u32::MAX);
        self.blocked_s.set(blocked_s.min(self.blocked_s.get() + 1));
        if self.blocked_s.get() >= BLOCKED_SUSPECT_S {
            self.suspect_at_s.set(self.now_s.get());
        }
        if self.now_s.get() - self.succeeded_at_s.get() > PROBE_TIMEOUT_S {
            self.working_since_s.set(None);
        }
    }

    fn probe_ended(&self, began_s: u32, is_ok: bool) {
        let now_s = self.now_s.get();
        self.in_flight.set(self.in_flight.get() - 1);
        if !is_ok {
            self.working_since_s.set(None);
        } else if now_s - began_s < PROBE_TIMEOUT_S {
            self.succeeded_at_s.set(now_s);
            self.working_since_s.set(self.working_since_s.get().or(Some(now_s)));
        }
    }

    fn working_s(&self) -> u32 {
        let since_s = self.working_since_s.get();
        since_s.map_or(0, |since_s| self.now_s.get() - since_s.max(self.suspect_at_s.get()))
    }

    fn hung_pool_s(&self) -> Option<u32> {
        Some(self.blocked_s.get()).filter(|seconds| *seconds >= BLOCKED_FAULT_S)
    }

    /// Describes a blocked pool for the status, which must show it even if no node is impaired.
    pub(super) fn problem(&self) -> Option<String> {
        self.hung_pool_s().map(|seconds| format!("no reply for {seconds} s"))
    }

    fn failing_s(&self) -> u32 {
        if Mutant::IgnoreHungMount.is_active() {
            return 0;
        }
        let works = self.working_since_s.get().is_some();
        let probes_s = if works { 0 } else { self.now_s.get() - self.succeeded_at_s.get() };
        probes_s.max(self.hung_pool_s().unwrap_or(0))
    }

    fn report(&self, health: &mut LocalHealth) {
        // Work may return only to the next process.
        health.mount_working_s = if self.is_retired.get() { 0 } else { self.working_s() };
        health.mount_failing_s = self.failing_s();
        health.mount_hangs = self.in_flight.get() > 0 || self.hung_pool_s().is_some();
    }
}

impl Shard {
    /// Probes the mount until the node stops. Call it on the first shard.
    pub(super) async fn monitor_mount(self: Rc<Self>) {
        let (ctx, monitor) = (&self.ctx, &self.mount_monitor);
        while !self.stopping.get() {
            let began_s = monitor.now_s.get();
            let is_due =
                began_s.is_multiple_of(PROBE_INTERVAL_S) && ctx.shared.map().nodes.len() > 1;
            if is_due && monitor.in_flight.get() < PROBES_MAX {
                monitor.in_flight.set(monitor.in_flight.get() + 1);
                let (monitor, probe) = (monitor.clone(), ctx.bfs.probe());
                ctx.rt.spawn(async move { monitor.probe_ended(began_s, probe.await.is_ok()) });
            }
            ctx.rt.sleep(SECOND).await;
            monitor.tick(ctx.bfs.calls().blocked);
            ctx.shared.process_wide.observations.update(|own| monitor.report(&mut own.local));
            // A call that still hangs would block the restart, with this node's blocks offline.
            if monitor.is_retired.get()
                && monitor.working_s() >= RESTART_AFTER_S
                && ctx.bfs.calls().oldest < SECOND
            {
                let why = "the backing file system works again, and only a new process may use it";
                return self.membership().request_exit(why.to_owned());
            }
        }
    }

    /// Ends this process's use of the backing file system if its mount is faulty, and returns
    /// whether it has ended. A call that completes late then has no consequence beyond its own
    /// effect, as in a process that was killed. See invariant 10 (fencing).
    pub(super) fn retire_from_faulty_mount(&self) -> bool {
        let monitor = &self.mount_monitor;
        if self.is_impaired_by(ImpairmentCause::BackingFs)
            && monitor.failing_s() > 0
            && !monitor.is_retired.replace(true)
        {
            tracing::warn!(
                calls_in_flight = self.ctx.bfs.calls().in_flight,
                "the backing file system does not work on this node; handing over all partitions"
            );
            self.membership().retire(self.ctx.bfs.clone());
        }
        monitor.is_retired.get()
    }
}
