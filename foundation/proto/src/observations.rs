//! What a node observes about itself and its links. The Raft leader derives impairments from it.

use prost::Message;

/// The most links in one report. A report must fit into a small packet, because the path to the
/// leader may drop large ones.
pub const BROKEN_LINKS_MAX: usize = 16;

/// A node's current observations. They accompany each lease request.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Observations {
    /// The peers that fail this node's probes.
    #[prost(message, repeated, tag = "1")]
    pub broken_links: Vec<BrokenLink>,
    /// How often this process was paused or starved of CPU time. A pause explains failed probes.
    #[prost(uint64, tag = "2")]
    pub pauses: u64,
    /// The processes for whose fencing work on this node waits.
    #[prost(message, repeated, tag = "20")]
    pub fencing_waits: Vec<crate::fencing::FencingWait>,
    /// The node's backing mount and commit log.
    #[prost(message, required, tag = "10")]
    pub local: crate::local_health::LocalHealth,
    /// The rebuild in the partitions that the node serves.
    #[prost(message, required, tag = "15")]
    pub rebuild: RebuildWork,
}

/// The counts of [`crate::rebuild::RebuildStatus`] that show when a rebuild starts and ends.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RebuildWork {
    /// The number of partitions that the counts cover.
    #[prost(uint64, tag = "1")]
    pub partitions: u64,
    /// Blocks that are due.
    #[prost(uint64, tag = "2")]
    pub pending_blocks: u64,
    /// Blocks that this process has completed.
    #[prost(uint64, tag = "3")]
    pub done_blocks: u64,
    /// Groups that are lost or cannot be placed.
    #[prost(uint64, tag = "4")]
    pub stuck_groups: u64,
}

/// A peer that has failed several recent probes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct BrokenLink {
    /// The peer.
    #[prost(uint32, tag = "1")]
    pub peer: u32,
    /// The failed probes so far. A change shows that the fault persists.
    #[prost(uint64, tag = "2")]
    pub failures: u64,
    /// How the probes fail.
    #[prost(enumeration = "LinkFault", tag = "3")]
    pub fault: i32,
}

/// How the probes of a link fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
#[non_exhaustive]
pub enum LinkFault {
    /// The peer cannot be reached.
    NoReply = 0,
    /// Small messages arrive, and large ones do not.
    LargeMessages = 1,
    /// The results vary.
    Intermittent = 2,
}

impl LinkFault {
    /// The wording in logs, events and status.
    pub const fn text(self) -> &'static str {
        match self {
            Self::NoReply => "no reply",
            Self::LargeMessages => "large packets are lost",
            Self::Intermittent => "intermittent packet loss",
        }
    }
}

/// The observations of a node that gets no lease. The reply is `Done`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    /// The observing node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Incarnation of its process.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Its observations.
    #[prost(message, required, tag = "3")]
    pub observations: Observations,
    /// A peer has forwarded the report. It is not forwarded again.
    #[prost(bool, tag = "4")]
    pub is_forwarded: bool,
}
