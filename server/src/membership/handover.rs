//! Handover of the primary role to a backup at the leader's request. It is the only way in which a
//! running process loses that role.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Change, NewReplicas, Reconfigure};
use bb_proto::ConfigNumber;

use super::Membership;
use crate::partition::Partition;

/// How long new requests are blocked while operations in flight drain. After that the handover is
/// abandoned.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Membership {
    pub(super) async fn hand_over_one(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        change: NewReplicas,
    ) {
        let config = ConfigNumber(change.entry.config);
        if !partition.begin_hand_over(config) {
            return;
        }
        let process = self.shared.process();
        let drained = self.rt.timeout(DRAIN_TIMEOUT, partition.drained(config, process)).await;
        if !drained.unwrap_or(false) {
            // Nothing has been proposed yet, so this node can simply resume.
            partition.end_hand_over(config);
            return;
        }
        let executed = self.reconfigure(change.clone()).await;
        if executed {
            return self.fetch_map(None).await;
        }
        // The command may still be applied later. Supersede it with one that keeps the role here.
        loop {
            let map = self.shared.map();
            let entry = map.partition(partition.id()).cloned().unwrap_or_default();
            if entry.config != config.0 || entry.primary != self.shared.node.0 {
                return;
            }
            if self.reconfigure(NewReplicas { entry, ..change.clone() }).await {
                self.fetch_map(None).await;
            }
            self.rt.sleep(super::RETRY_DELAY).await;
        }
    }

    /// Proposes the change, and returns whether it was applied.
    async fn reconfigure(&self, change: NewReplicas) -> bool {
        let partition = change.partition;
        let executed =
            self.propose(Change::Reconfigure(Reconfigure { changes: vec![change] })).await;
        executed.rejection.is_empty() && !executed.not_changed.contains(&partition)
    }
}
