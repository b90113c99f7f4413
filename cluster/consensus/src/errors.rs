//! Error types, grouped by how a caller can react.

use std::collections::BTreeSet;

use crate::encoding::VOTERS_MAX;
use crate::envelope::DecodeError;
use crate::{RecoverError, SnapshotRejected, StoreFailed, VoterNumber};

/// Another voter may be the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not the Raft leader (leader hint: {hint:?})")]
pub struct NotLeader {
    /// The leader, if known.
    pub hint: Option<VoterNumber>,
}

/// Why a proposal returned no result.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was not proposed.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// Leadership was lost while the proposal was in flight. It may be applied now, later or never.
    #[error("Raft leadership was lost; the proposal may or may not be applied")]
    Lost,
    /// Empty, or larger than `Settings::proposal_bytes_max`.
    #[error("invalid proposal size {bytes}: must be 1 to {max} bytes")]
    Size {
        /// Size of the proposal.
        bytes: usize,
        /// The size limit.
        max: usize,
    },
}

/// Why the voters were not changed, or may not have been.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader can change the voters. A change that it started may continue under the next
    /// leader.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// The change exceeded `Settings::change_timeout_ms`. The current step continues, but no
    /// further step starts.
    #[error(
        "voter change timed out after {timeout_ms} ms; learners still catching up: {learners:?}"
    )]
    Timeout {
        /// The timeout.
        timeout_ms: u64,
        /// New voters that have not caught up.
        learners: BTreeSet<VoterNumber>,
    },
    /// The set is empty, is too large or contains number 0.
    #[error("invalid set of {count} voters: need 1 to {VOTERS_MAX}, none with number 0")]
    InvalidVoters {
        /// Size of the requested set.
        count: usize,
    },
}

/// Why a message was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StepError {
    /// The message cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The sender named in the message is not the authenticated peer.
    #[error("message from voter {from} claims to be from voter {claimed}")]
    WrongSender {
        /// The authenticated peer.
        from: VoterNumber,
        /// The sender named in the message.
        claimed: VoterNumber,
    },
    /// The message is for another voter, possibly an earlier identity of this node.
    #[error("message for voter {to} was delivered to voter {me}")]
    WrongRecipient {
        /// The addressee.
        to: VoterNumber,
        /// This voter.
        me: VoterNumber,
    },
    /// This voter has stopped.
    #[error("the voter has stopped: {0}")]
    Stopped(StopReason),
}

/// Why a voter stopped permanently. It no longer replies to anything. The process must restart it,
/// under a new number if its log is corrupt.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StopReason {
    /// [`crate::Consensus::shutdown`] was called.
    #[error("this node is shutting down")]
    Shutdown,
    /// The store failed, so the durable state is unknown.
    #[error(transparent)]
    Store(#[from] StoreFailed),
    /// The state machine cannot restore the leader's snapshot.
    #[error(transparent)]
    Machine(#[from] SnapshotRejected),
    /// This voter no longer has entries that it acknowledged to the leader. It must rejoin under a
    /// new number.
    #[error(
        "the Raft log is corrupt: it ends at index {last}, but this voter acknowledged entries \
         up to at least {commit}"
    )]
    LogLost {
        /// The index up to which the leader knows that the voter had entries.
        commit: u64,
        /// The last index in the voter's log.
        last: u64,
    },
    /// A log entry cannot be applied.
    #[error("cannot apply a Raft log entry: {what}")]
    Log {
        /// The cause.
        what: String,
    },
}

/// Why a voter did not start.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be recovered.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// The state machine cannot restore the snapshot in the log.
    #[error(transparent)]
    Machine(#[from] SnapshotRejected),
    /// The settings are invalid.
    #[error("{0}")]
    Settings(&'static str),
    /// Voter number 0 is reserved for "no voter".
    #[error("voter number 0 is reserved")]
    Number,
    /// raft-rs rejected the log.
    #[error("cannot recover the Raft log: {0}")]
    Library(String),
}

/// Why a group was not created.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CreateError {
    /// The set is empty, is too large, contains number 0 or lacks this voter.
    #[error(
        "invalid set of {count} voters: need 1 to {VOTERS_MAX}, including this one, none with \
         number 0"
    )]
    InvalidVoters {
        /// Size of the set.
        count: usize,
    },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreFailed),
}
