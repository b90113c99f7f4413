//! The replicators of a node: one per peer, created on first use.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bb_cluster::Tenure;
use bb_commitlog::Pace;
use bb_proto::{ConfigNumber, NodeId, PartitionId};

use super::engine::ReplicationOutbox;
use super::replicator::Replicator;
use crate::host::PartitionHost;

/// All replicators of a node.
#[derive(Default)]
pub(crate) struct Replicators {
    host: RefCell<Weak<PartitionHost>>,
    replicators: RefCell<BTreeMap<NodeId, Rc<Replicator>>>,
}

impl Replicators {
    /// Sets the host whose records are sent.
    pub(crate) fn set_host(&self, host: &Rc<PartitionHost>) {
        *self.host.borrow_mut() = Rc::downgrade(host);
    }

    fn get_or_start(&self, node: NodeId) -> Option<Rc<Replicator>> {
        if let Some(known) = self.replicators.borrow().get(&node) {
            return Some(known.clone());
        }
        let host = self.host.borrow().upgrade()?;
        let new = Replicator::start(&host, node);
        self.replicators.borrow_mut().insert(node, new.clone());
        Some(new)
    }

    /// Signals that `partition` has records for `node`.
    pub(crate) fn ready_for(&self, partition: PartitionId, node: NodeId) {
        if let Some(replicator) = self.get_or_start(node) {
            replicator.mark(partition);
        }
    }

    /// Stops the replicators of all nodes that `wanted` rejects.
    pub(crate) fn retain(&self, wanted: impl Fn(NodeId) -> bool) {
        self.replicators.borrow_mut().retain(|node, replicator| {
            let wanted = wanted(*node);
            if !wanted {
                replicator.stop();
            }
            wanted
        });
    }
}

impl ReplicationOutbox for Replicators {
    fn ready(&self, partition: PartitionId, node: NodeId, pace: Pace) {
        if let Some(replicator) = self.get_or_start(node) {
            match pace {
                Pace::AtOnce => replicator.mark(partition),
                Pace::WithNext => replicator.mark_unawaited(partition),
            }
        }
    }

    fn committed(&self, partition: PartitionId, node: NodeId) {
        if let Some(replicator) = self.get_or_start(node) {
            replicator.mark_committed(partition);
        }
    }

    fn held_back(&self, tenure: Tenure) {
        if let Some(host) = self.host.borrow().upgrade() {
            host.membership().outdate_former_replicas(tenure);
        }
    }
}

/// The calls from replicas to the membership service.
pub trait MembershipHooks {
    /// Reports that a node's log has lost acknowledged records. See invariant 12 (log corruption).
    fn report_corrupt_log(&self, node: NodeId, why: &str);

    /// Requests the promotion of a backfill target that has caught up, and for which commits
    /// already wait. The caller repeats this until the partition's configuration changes.
    fn backfilled(&self, partition: PartitionId, config: ConfigNumber, node: NodeId);

    /// Requests a map without the partition's former replicas, so that its primary may commit.
    fn outdate_former_replicas(&self, tenure: Tenure);

    /// Requests a newer map, from `from` or from the leader.
    fn refresh_map(&self, from: Option<NodeId>);
}

/// Ignores all calls. It is used until a membership service is attached.
pub struct NoMembership;

impl MembershipHooks for NoMembership {
    fn report_corrupt_log(&self, _: NodeId, _: &str) {}
    fn backfilled(&self, _: PartitionId, _: ConfigNumber, _: NodeId) {}
    fn outdate_former_replicas(&self, _: Tenure) {}
    fn refresh_map(&self, _: Option<NodeId>) {}
}
