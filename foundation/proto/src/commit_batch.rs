//! Several commits for the partitions of one node, in one request.

use prost::Message;

use crate::Failure;

/// The most commits in a batch.
pub const COMMITS_MAX: usize = 256;

/// Commits without payload. The node handles each as if it were a request of its own.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommitBatch {
    /// The commits.
    #[prost(message, repeated, tag = "1")]
    pub commits: Vec<BatchedCommit>,
}

/// One commit, with the fields that its own header would have.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BatchedCommit {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The partition's expected configuration number.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// An encoded [`Commit`](crate::Commit).
    #[prost(bytes = "vec", tag = "3")]
    pub body: Vec<u8>,
}

/// The reply to [`CommitBatch`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommitBatchReply {
    /// One result for each commit, in their order.
    #[prost(message, repeated, tag = "1")]
    pub results: Vec<CommitResult>,
}

/// The reply to one commit of a batch.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommitResult {
    /// Absent if the commit succeeded.
    #[prost(message, optional, tag = "1")]
    pub failure: Option<Failure>,
    /// The body of a successful reply.
    #[prost(bytes = "vec", tag = "2")]
    pub body: Vec<u8>,
}
