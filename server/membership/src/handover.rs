//! Handover of the primary role to a backup at the leader's request. It is the only way in which a
//! running process loses that role.

use std::rc::Rc;

use bb_cluster::{Change, NewReplicas, Reconfigure};
use bb_proto::PartitionId;

use crate::Membership;

impl Membership {
    pub(super) async fn hand_over_one(self: &Rc<Self>, change: NewReplicas) {
        // The request may have overtaken the impairment that is its reason.
        if self.env.local_health().mount_failing_s > 0
            && !self.env.shared.annex().is_impaired(self.env.shared.node.0)
        {
            self.follower.fetch_map(None).await;
        }
        if !self.process.drain(&change).await {
            return;
        }
        let (partition, config) = (PartitionId(change.partition), change.entry.config);
        let executed = self.reconfigure(change.clone()).await;
        if executed {
            return self.follower.fetch_map(None).await;
        }
        // The command may still be applied later. Supersede it with one that keeps the role here.
        loop {
            let map = self.env.shared.map();
            let entry = map.partition(partition).cloned().unwrap_or_default();
            if entry.config != config || entry.primary != self.env.shared.node.0 {
                return;
            }
            if self.reconfigure(NewReplicas { entry, ..change.clone() }).await {
                self.follower.fetch_map(None).await;
            }
            self.env.rt.sleep(super::RETRY_DELAY).await;
        }
    }

    /// Proposes the change, and returns whether it was applied.
    async fn reconfigure(&self, change: NewReplicas) -> bool {
        let partition = change.partition;
        let executed =
            self.proposer.propose(Change::Reconfigure(Reconfigure { changes: vec![change] })).await;
        executed.rejection.is_empty() && !executed.not_changed.contains(&partition)
    }
}
