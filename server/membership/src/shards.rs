//! The calls from the membership service to the shards of its node. The service runs on the first
//! shard, and changes that shard's view itself. The others get each change as a message.

use std::time::Duration;

use bb_proto::quorum::ReplicaEnd;
use bb_proto::{ConfigNumber, NodeId, PartitionId};
use bb_runtime::Instant;
use futures_util::future::LocalBoxFuture;

/// A lease, as the leader has granted it.
#[derive(Clone, Copy)]
pub struct Grant {
    /// When this node asked for it.
    pub requested_at: Instant,
    /// How long it lasts from then.
    pub length: Duration,
    /// It is valid only with a map of at least this epoch.
    pub epoch: u64,
}

/// A change of the first shard's view. Each change also passes on the tick.
#[derive(Clone, Copy, Default)]
pub struct ViewChange {
    /// The map or its annex has changed.
    pub map: bool,
    /// A new lease.
    pub grant: Option<Grant>,
    /// The replicas must take the roles that the map gives them.
    pub moves_replicas: bool,
}

/// The shards of a node, the first one included.
pub trait LocalShards {
    /// Passes a change on. A shard applies each change as a whole, and all of them in order.
    fn publish(&self, change: ViewChange);

    /// Ends the lease of every shard, whether or not the result is awaited. It completes when all
    /// have confirmed.
    fn end_lease(&self) -> LocalBoxFuture<'static, ()>;

    /// Blocks new requests to a served partition, and waits for those in flight. Returns false, and
    /// resumes serving, if they do not end within `limit`. Otherwise it prepares `successor`.
    fn drain(
        &self,
        partition: PartitionId,
        config: ConfigNumber,
        successor: NodeId,
        limit: Duration,
    ) -> LocalBoxFuture<'static, bool>;

    /// The end of each replica's log, sorted by partition.
    fn replica_ends(&self) -> LocalBoxFuture<'static, Vec<ReplicaEnd>>;
}
