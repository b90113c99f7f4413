//! Ends the process if one of its shards fails. The cluster knows only nodes, so it could not fail
//! a single shard over. Also starts the monitors of the backing mount and the commit log.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ImpairmentCause;
use bb_commitlog::LogError;
use bb_mutants::Mutant;
use bb_runtime::sync::Notify;
use futures_util::future::select;

use super::Shard;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A shard is stuck after this many intervals without a reply. Attaching a controller can block a
/// reactor for seconds. Intervals are counted, so that a pause of the whole process is one.
const SILENT_INTERVALS_MAX: u32 = 30;

/// What the first shard has learned from the others.
#[derive(Default)]
pub(super) struct Supervision {
    failed_ring: RefCell<Option<LogError>>,
    changed: Notify,
}

impl Shard {
    /// Waits until any ring of the commit log has failed. Call it on the first shard.
    pub async fn log_failed(&self) -> LogError {
        let other = async {
            loop {
                let changed = self.supervision.changed.notified();
                if let Some(error) = self.supervision.failed_ring.borrow().clone() {
                    return error;
                }
                changed.await;
            }
        };
        select(pin!(self.ctx.log.failed()), pin!(other)).await.factor_first().0
    }

    pub(super) fn start_supervision(self: &Rc<Self>) {
        let (rt, id) = (&self.ctx.rt, self.id());
        if id.is_first() {
            (1..id.count).for_each(|shard| drop(rt.spawn(self.clone().watch_shard(shard))));
            rt.spawn(self.clone().monitor_mount());
            rt.spawn(self.clone().monitor_log());
        } else if !Mutant::IgnoreFailedRing.is_active() {
            rt.spawn(self.clone().report_failed_ring());
        }
    }

    /// Whether the cluster has found this fault on this node.
    pub(super) fn is_impaired_by(&self, cause: ImpairmentCause) -> bool {
        let shared = &self.ctx.shared;
        shared.annex().impairment(shared.node.0).is_some_and(|found| found.cause() == cause)
    }

    async fn report_failed_ring(self: Rc<Self>) {
        let error = self.ctx.log.failed().await;
        self.links.post(0, |first| {
            first.supervision.failed_ring.borrow_mut().get_or_insert(error);
            first.supervision.changed.notify_all();
        });
    }

    /// The first shard answers the heartbeats, so no peer would notice a stuck shard.
    async fn watch_shard(self: Rc<Self>, shard: u32) {
        while !self.stopping.get() {
            let (mut reply, mut silent) = (pin!(self.links.call(shard, async |_| ())), 0);
            while self.ctx.rt.timeout(PING_INTERVAL, reply.as_mut()).await.is_err() {
                silent += 1;
                if silent == SILENT_INTERVALS_MAX {
                    let why = format!("shard {shard} has not responded for {silent} s");
                    return self.membership().request_exit(why);
                }
            }
            self.ctx.rt.sleep(PING_INTERVAL).await;
        }
    }
}
