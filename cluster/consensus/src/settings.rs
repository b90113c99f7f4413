//! Tunables and the constraints between them.

use crate::wire::{APPEND_OVERHEAD_BYTES, CHUNK_OVERHEAD_BYTES};

/// Timeouts and size limits. All voters of a group should use the same values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Length of a Raft tick, the unit of all `*_ticks` settings.
    pub tick_ms: u64,
    /// Heartbeat interval. An idle group of V voters sends 2 (V - 1) messages per interval.
    pub heartbeat_ticks: u32,
    /// Minimum election timeout. A leader that has no contact with a quorum for this long steps
    /// down.
    pub election_ticks_min: u32,
    /// Maximum election timeout.
    pub election_ticks_max: u32,
    /// The largest message that `Net` accepts.
    pub message_bytes_max: usize,
    /// Approximate size of an append message. Heartbeats queue behind appends.
    pub append_bytes_max: usize,
    /// The largest proposal. Its entry is a single record, so the store must accept this size plus
    /// 128 bytes.
    pub proposal_bytes_max: usize,
    /// The largest snapshot accepted from a peer.
    pub snapshot_bytes_max: u64,
    /// Number of entries that triggers a checkpoint.
    pub checkpoint_entries: u64,
    /// Total size of entries that triggers a checkpoint.
    pub checkpoint_bytes: u64,
    /// Entries retained before a checkpoint for followers that lag slightly. A follower that is
    /// further behind gets a snapshot.
    pub keep_entries: u64,
    /// How long a caller waits for a voter change. New voters must catch up within this time.
    pub change_timeout_ms: u64,
    /// Maximum number of messages queued while the store is slow. Beyond it the oldest are dropped,
    /// as a network might drop them.
    pub inbox_messages_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            tick_ms: 100,
            heartbeat_ticks: 2,
            election_ticks_min: 10,
            election_ticks_max: 20,
            message_bytes_max: 512 << 10,
            append_bytes_max: 128 << 10,
            proposal_bytes_max: 252 << 10,
            snapshot_bytes_max: 256 << 20,
            checkpoint_entries: 4096,
            checkpoint_bytes: 4 << 20,
            keep_entries: 512,
            change_timeout_ms: 60_000,
            inbox_messages_max: 4096,
        }
    }
}

impl Settings {
    /// Returns the first violated constraint, if any.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let rules = [
            (self.tick_ms > 0, "tick_ms must not be 0"),
            (self.heartbeat_ticks > 0, "heartbeat_ticks must not be 0"),
            (
                self.election_ticks_min > self.heartbeat_ticks,
                "election_ticks_min must be greater than heartbeat_ticks",
            ),
            (
                self.election_ticks_max > self.election_ticks_min,
                "election_ticks_max must be greater than election_ticks_min: voters with \
                 identical timeouts split the vote forever",
            ),
            (
                self.message_bytes_max > CHUNK_OVERHEAD_BYTES,
                "message_bytes_max must hold a snapshot chunk",
            ),
            (
                self.append_bytes_max.max(self.proposal_bytes_max) + APPEND_OVERHEAD_BYTES
                    <= self.message_bytes_max,
                "message_bytes_max must hold append_bytes_max and proposal_bytes_max",
            ),
            (self.proposal_bytes_max > 0, "proposal_bytes_max must not be 0"),
            (self.checkpoint_entries > 0, "checkpoint_entries must not be 0"),
            (self.change_timeout_ms > 0, "change_timeout_ms must not be 0"),
            (self.inbox_messages_max > 0, "inbox_messages_max must not be 0"),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, what)| Err(*what))
    }
}
