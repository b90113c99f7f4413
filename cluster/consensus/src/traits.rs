//! The traits that the embedding server implements.

use std::fmt;
use std::pin::Pin;

/// Identifies a voter and its log. A voter whose log was lost or corrupted rejoins under a new
/// number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VoterNumber(pub u64);

impl fmt::Debug for VoterNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.0)
    }
}

impl fmt::Display for VoterNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The store failed and may have lost the data it was given. The voter stops.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("Raft log storage failed: {reason}")]
pub struct StoreFailed {
    /// The store's error message.
    pub reason: String,
}

/// Resolves when the write is durable.
pub type Durable = Pin<Box<dyn Future<Output = Result<(), StoreFailed>>>>;

/// A durable log of records that starts with a checkpoint.
///
/// Calls take effect in call order, not in the order in which their futures are first polled. After
/// a crash, replay yields the last durable checkpoint and a prefix of the records appended after
/// that call. The prefix includes every record whose future resolved. Records may be appended while
/// a checkpoint is being written, and are ordered after it.
pub trait Store {
    /// Appends records, in order.
    fn append(&self, records: Vec<Vec<u8>>) -> Durable;

    /// Replaces everything appended before this call.
    fn checkpoint(&self, snapshot: Vec<u8>) -> Durable;
}

/// Carries messages to other voters. It may drop, duplicate, delay and reorder them, and must not
/// block.
pub trait Net {
    /// Sends messages of up to `Settings::message_bytes_max` each, fire and forget. They reach the
    /// peer's `Consensus::step` one by one.
    fn send(&self, to: VoterNumber, messages: Vec<Vec<u8>>);
}

/// The state machine cannot restore a snapshot, because it is corrupt or has a newer version.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot restore the Raft snapshot: {reason}")]
pub struct SnapshotRejected {
    /// The cause.
    pub reason: String,
}

/// The state machine cannot apply a committed command, because it is corrupt or has a newer version.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct CommandRejected {
    /// The cause.
    pub reason: String,
}

/// A command's position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// Index of its entry.
    pub index: u64,
    /// The term of the leader that proposed the command. A command that records the term it was
    /// intended for (`Consensus::term`) can be treated as a no-op in any other term.
    pub term: u64,
}

/// The replicated state machine. Calls are serialized, and each index is applied once, except that
/// a restart replays from a snapshot. A read is up to date right after `Consensus::read_barrier`.
/// No method may call back into `Consensus`.
pub trait StateMachine {
    /// Applies a command. The result must depend only on the state, the command and its position.
    /// An error stops the voter: it would diverge from the others if it skipped the command.
    fn apply(&mut self, position: Position, data: &[u8]) -> Result<Vec<u8>, CommandRejected>;

    /// Serializes the whole state.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the state with a snapshot.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), SnapshotRejected>;
}
