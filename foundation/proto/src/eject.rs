//! Messages of node ejection.

use prost::Message;

use crate::rebuild::RiskReply;

/// Ejects a node, or previews that. Any node accepts the request, and the Raft leader decides. The
/// request is idempotent, and can take a minute. The reply is an [`EjectReply`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Eject {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Accept the loss of parity groups and partitions. The quorum is never given up.
    #[prost(bool, tag = "2")]
    pub force: bool,
    /// Only decide, and change nothing.
    #[prost(bool, tag = "3")]
    pub preview: bool,
    /// No administrator asked for the ejection. It is refused unless the remaining nodes can
    /// restore the redundancy, and `force` is ignored.
    #[prost(bool, tag = "4")]
    pub automatic: bool,
}

/// The decision about an [`Eject`], and what it was based on.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EjectReply {
    /// The node is ejected, by this request or an earlier one.
    #[prost(bool, tag = "1")]
    pub ejected: bool,
    /// Why the ejection is refused. Empty if it is done or, in a preview, would be.
    #[prost(string, tag = "2")]
    pub refusal: String,
    /// The epoch of the leader's map. If `ejected` is set, that map shows the ejection.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The groups with a block on the node. The list of partitions is empty.
    #[prost(message, required, tag = "4")]
    pub risk: RiskReply,
    /// Partitions whose groups are missing from `risk`.
    #[prost(uint32, tag = "5")]
    pub unknown_partitions: u32,
    /// Partitions whose last replica is on the node.
    #[prost(uint32, tag = "6")]
    pub last_replicas: u32,
    /// Those of `last_replicas` that continue from an outdated replica. The others start empty.
    #[prost(uint32, tag = "7")]
    pub rolled_back: u32,
    /// They lose no change from before this Unix time, in milliseconds.
    #[prost(uint64, optional, tag = "8")]
    pub complete_until_ms: Option<u64>,
}

/// A node that is overdue for automatic ejection, and that the leader keeps.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeferredEjection {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Why the ejection is refused.
    #[prost(string, tag = "2")]
    pub reason: String,
}
