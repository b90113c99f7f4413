//! Handover of the primary role to a backup at the leader's request. It is the only way in which a
//! running process loses that role.

use std::rc::Rc;

use bb_cluster::{Change, NewReplicas, Reconfigure};
use bb_proto::cluster::HandOver;
use bb_proto::meta::decode;
use bb_proto::{Failure, PartitionId};

use crate::Membership;
use crate::env::Env;
use crate::follower::MapFollower;
use crate::process::Process;
use crate::propose::Proposer;

impl Membership {
    pub(super) fn handle_handover(self: &Rc<Self>, request: &HandOver) -> Result<(), Failure> {
        let wanted: Reconfigure = decode(&request.reconfigure)?;
        for change in wanted.changes {
            let handover = Handover {
                env: self.env.clone(),
                process: self.process.clone(),
                proposer: self.proposer.clone(),
                follower: self.follower.clone(),
            };
            self.env.rt.spawn(async move { handover.run(change).await });
        }
        Ok(())
    }
}

/// The handover of one partition.
struct Handover {
    env: Rc<Env>,
    process: Rc<Process>,
    proposer: Rc<Proposer>,
    follower: Rc<MapFollower>,
}

impl Handover {
    async fn run(&self, change: NewReplicas) {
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
