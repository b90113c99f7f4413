//! The role of a replica, and a primary's view of its followers.

use std::collections::BTreeMap;

use bb_mutants::Mutant;
use bb_proto::{ConfigNumber, NodeId};

/// The role of this node's replica.
#[derive(Debug)]
pub(crate) enum ReplicaRole {
    /// A backup, which follows the primary.
    Backup(MatchedPosition),
    /// A backfill target. It receives all records, but is not yet a replica in the map.
    Backfilling(MatchedPosition),
    /// The primary, which numbers mutations.
    Primary(Primary),
    /// The replica is discarded or not trusted.
    Absent,
}

/// How far a follower's log is known to match the sender's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct MatchedPosition {
    /// The sender's configuration.
    pub config: ConfigNumber,
    /// Sequence of the last matching record.
    pub end: u64,
}

/// The phase of a primary's tenure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Querying the replicas' logs. Nothing is served or newly committed.
    Querying,
    /// Replicating the chosen tail to all replicas.
    ReplicatingTail,
    /// Serving requests.
    Serving,
    /// Preparing a handover: new operations are rejected while those in flight finish.
    Draining,
    /// Drained and waiting for the handover. The next primary will have the same state.
    HandingOver,
}

/// The state of a primary.
#[derive(Debug)]
pub(crate) struct Primary {
    /// The configuration number at which this tenure began.
    pub since: u64,
    pub phase: Phase,
    pub followers: BTreeMap<NodeId, Follower>,
    /// The last sequence in each snapshot that is being sent.
    pub snapshots: BTreeMap<NodeId, u64>,
}

/// A primary's view of a backup or backfill target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Follower {
    /// The next record to be sent.
    pub next: u64,
    /// The follower has logged all records up to this sequence.
    pub acked: u64,
    /// Commits wait for this follower.
    pub required: bool,
    /// The follower is a backfill target.
    pub backfilling: bool,
    /// The follower has acknowledged under this configuration, so it was not removed and re-added
    /// unnoticed.
    pub acked_in_config: bool,
    /// The sequence that a backfill target must reach before its promotion is requested.
    pub target: Option<u64>,
}

impl Follower {
    /// A backup that has all records up to `acked`.
    pub const fn backup(acked: u64) -> Self {
        let next = acked + 1;
        Self {
            next,
            acked,
            required: true,
            backfilling: false,
            acked_in_config: false,
            target: None,
        }
    }

    /// A backfill target that has all records up to `acked`.
    pub const fn backfill_target(acked: u64) -> Self {
        Self { required: false, backfilling: true, ..Self::backup(acked) }
    }
}

impl ReplicaRole {
    /// A backup that has matched no record yet.
    pub fn backup() -> Self {
        Self::Backup(MatchedPosition::default())
    }

    /// The phase of a primary.
    pub const fn phase(&self) -> Option<Phase> {
        match self {
            Self::Primary(primary) => Some(primary.phase),
            _ => None,
        }
    }

    /// Returns the commit point, given the locally `durable` sequence and the commit point
    /// `reported` by other replicas.
    pub fn commit_point(&self, reported: u64, durable: u64) -> u64 {
        match self {
            Self::Backup(matched) | Self::Backfilling(matched) => reported.min(matched.end),
            Self::Primary(primary) if primary.phase == Phase::Querying => reported,
            Self::Primary(primary) => {
                if Mutant::AckWithoutBackup.is_active() {
                    return durable.max(reported);
                }
                let needed = primary.followers.values().filter(|follower| follower.required);
                let acked = needed.map(|follower| follower.acked).min().unwrap_or(u64::MAX);
                durable.min(acked).max(reported)
            }
            Self::Absent => 0,
        }
    }
}
