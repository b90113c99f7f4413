//! Logs when a node loses and regains its lease. Its partitions serve no request in between.

use bb_proto::{Code, Failure, NodeId};
use bb_runtime::Instant;

/// The state of the lease, as last logged.
#[derive(Default)]
pub(super) struct LeaseLog {
    is_held: bool,
    lost_at: Option<Instant>,
    /// Why the first renewal since the last grant has failed. Later failures often only follow from it.
    cause: Option<String>,
}

impl LeaseLog {
    pub(super) fn renewal_failed(&mut self, leader: Option<NodeId>, failure: &Failure) {
        self.cause.get_or_insert_with(|| match (failure.kind(), leader) {
            (Code::Denied, _) => "the Raft leader is marking this node down".to_owned(),
            (Code::NotLeader, _) | (_, None) => {
                "there is no Raft leader; voters are unreachable, or their commit logs are slow"
                    .to_owned()
            }
            (_, Some(NodeId(leader))) => format!(
                "no reply from the Raft leader, node {leader} ({}); it is unreachable, or the \
                 voters' commit logs are slow",
                failure.detail
            ),
        });
    }

    /// Call this whenever the lease is found invalid.
    pub(super) fn expired(&mut self, now: Instant) {
        if std::mem::take(&mut self.is_held) {
            self.lost_at = Some(now);
            tracing::warn!(
                cause = self.cause(),
                "lost the lease; this node's partitions are not served"
            );
        }
    }

    /// Call this whenever a grant has taken effect.
    pub(super) fn renewed(&mut self, now: Instant) {
        if let Some(lost_at) = self.lost_at {
            tracing::info!(after = ?now.since(lost_at), cause = self.cause(), "regained the lease");
        }
        *self = Self { is_held: true, ..Self::default() };
    }

    fn cause(&self) -> &str {
        self.cause.as_deref().unwrap_or("this process was paused or overloaded")
    }
}
