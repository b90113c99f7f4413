//! Reports completed backfills to the leader, until the map has promoted their targets.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::Kind;
use bb_proto::cluster::{Filled, FilledReplica};
use bb_runtime::sync::Notify;

use crate::env::Env;
use crate::raft::group::RaftGroup;

/// Interval between reports of completed backfills.
const BACKFILL_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// The completed backfills that the map does not show yet.
pub(crate) struct Backfills {
    env: Rc<Env>,
    group: Rc<RaftGroup>,
    backfilled: RefCell<BTreeSet<FilledReplica>>,
    changed: Notify,
}

impl Backfills {
    pub(crate) fn new(env: Rc<Env>, group: Rc<RaftGroup>) -> Rc<Self> {
        Rc::new(Self { env, group, backfilled: RefCell::default(), changed: Notify::new() })
    }

    pub(crate) fn add(&self, replica: FilledReplica) {
        if self.backfilled.borrow_mut().insert(replica) {
            self.changed.notify_all();
        }
    }

    pub(crate) async fn report_backfills_loop(self: Rc<Self>) {
        loop {
            let changed = self.changed.notified();
            let map = self.env.shared.map();
            self.backfilled.borrow_mut().retain(|replica| {
                map.partitions.get(replica.partition as usize).is_some_and(|entry| {
                    entry.config == replica.config && entry.filling.contains(&replica.node)
                })
            });
            let replicas: Vec<_> = self.backfilled.borrow().iter().copied().collect();
            if replicas.is_empty() {
                changed.await;
                continue;
            }
            if let Err(failure) = self.group.call_leader(Kind::Filled, &Filled { replicas }).await {
                tracing::debug!(%failure, "failed to report completed backfills; will retry");
            }
            self.env.rt.sleep(BACKFILL_REPORT_INTERVAL).await;
        }
    }
}
