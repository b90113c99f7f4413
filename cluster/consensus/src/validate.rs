//! Validates a message against this voter's state. raft-rs trusts its peers' logs and panics on
//! some invalid messages, so they are filtered out first.

use raft::RawNode;
use raft::eraftpb::{Message, MessageType};

use crate::log::RaftLog;

/// The action to take for a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    Accept,
    /// No correct voter sends this message. It is dropped.
    Invalid(&'static str),
    /// This voter no longer has entries that it acknowledged to the leader.
    LogLost {
        commit: u64,
        last: u64,
    },
    /// Defer the message until the raft-rs state is durable and applied. A vote could make this
    /// node the leader at once, and raft-rs assumes that a leader's log is durable. It also refuses
    /// to campaign while a committed configuration change is unapplied.
    Defer,
}

pub(crate) fn classify(node: &RawNode<RaftLog>, message: &Message) -> Disposition {
    let raft = &node.raft;
    let last = raft.raft_log.last_index();
    match message.get_msg_type() {
        // raft-rs ignores older terms.
        MessageType::MsgHeartbeat if message.term >= raft.term && message.commit > last => {
            Disposition::LogLost { commit: message.commit, last }
        }
        MessageType::MsgAppendResponse
            if message.term == raft.term && !message.reject && message.index > last =>
        {
            Disposition::Invalid("acknowledges entries past the end of the log")
        }
        MessageType::MsgAppendResponse if message.term == raft.term && message.commit > last => {
            Disposition::Invalid("reports a commit index past the end of the log")
        }
        MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow
            if raft.raft_log.applied < raft.raft_log.committed
                || !raft.raft_log.unstable_entries().is_empty()
                || raft.raft_log.unstable_snapshot().is_some() =>
        {
            // Otherwise the deferred message would block the inbox forever.
            assert!(node.has_ready(), "a message is deferred, but no pending work will unblock it");
            Disposition::Defer
        }
        _ => Disposition::Accept,
    }
}
