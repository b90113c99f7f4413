//! Messages of scrub.

use std::ops::AddAssign;

use prost::Message;

use crate::meta::{PFid, PPgId};

/// What a scrub has checked and found.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ScrubCounts {
    /// Parity groups visited, inline groups included.
    #[prost(uint64, tag = "1")]
    pub groups: u64,
    /// Blocks on which their member gave a verdict.
    #[prost(uint64, tag = "2")]
    pub blocks: u64,
    /// The size of those blocks and of the inline groups.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Blocks that were reported for repair: corrupt, unreadable, absent or wrong parity.
    #[prost(uint64, tag = "4")]
    pub corrupt_blocks: u64,
    /// The wrong parity blocks among `corrupt_blocks`.
    #[prost(uint64, tag = "5")]
    pub wrong_parity_blocks: u64,
    /// Blocks that had been reported earlier, and were not repaired yet.
    #[prost(uint64, tag = "6")]
    pub known_corrupt_blocks: u64,
    /// Blocks that could not be checked, mostly because their device was offline or had failed.
    #[prost(uint64, tag = "7")]
    pub unchecked_blocks: u64,
    /// Inline groups that do not match their checksum. They cannot be repaired.
    #[prost(uint64, tag = "8")]
    pub corrupt_inline_groups: u64,
}

impl AddAssign for ScrubCounts {
    fn add_assign(&mut self, other: Self) {
        self.groups += other.groups;
        self.blocks += other.blocks;
        self.bytes += other.bytes;
        self.corrupt_blocks += other.corrupt_blocks;
        self.wrong_parity_blocks += other.wrong_parity_blocks;
        self.known_corrupt_blocks += other.known_corrupt_blocks;
        self.unchecked_blocks += other.unchecked_blocks;
        self.corrupt_inline_groups += other.corrupt_inline_groups;
    }
}

/// The scrub of the groups whose home a node serves. It is reset when the server restarts.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ScrubStatus {
    /// Partitions that requested passes have yet to finish.
    #[prost(uint32, tag = "1")]
    pub pending_partitions: u32,
    /// The tick at which the last pass ended, whether requested or in the background.
    #[prost(uint64, optional, tag = "2")]
    pub last_pass_tick: Option<u64>,
    /// The result of that pass.
    #[prost(message, required, tag = "3")]
    pub last_pass: ScrubCounts,
}

/// Starts a pass, or adds partitions to it. The node ignores partitions that it does not serve, or
/// already has in this pass. The reply is a [`ScrubProgressReply`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StartScrub {
    /// Identifies the pass. The caller chooses it at random.
    #[prost(fixed64, tag = "1")]
    pub pass: u64,
    /// The partitions to check. If it is empty, the node checks all that it serves.
    #[prost(uint32, repeated, tag = "2")]
    pub partitions: Vec<u32>,
}

/// Asks for the progress of a pass. The reply is a [`ScrubProgressReply`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ScrubProgress {
    /// The pass.
    #[prost(fixed64, tag = "1")]
    pub pass: u64,
}

/// One partition of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PartitionScrub {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// All of its groups were visited, and the findings are logged.
    #[prost(bool, tag = "2")]
    pub done: bool,
    /// The size of its groups when the pass was requested.
    #[prost(uint64, tag = "3")]
    pub total_bytes: u64,
    /// The result so far.
    #[prost(message, required, tag = "4")]
    pub counts: ScrubCounts,
}

/// A node's part of a pass, and the repairs that are outstanding in the partitions that it serves.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ScrubProgressReply {
    /// The partitions of the pass. An unfinished one disappears if the node stops serving it, and
    /// all disappear in a restart. The caller then starts them again on their primary.
    #[prost(message, repeated, tag = "1")]
    pub partitions: Vec<PartitionScrub>,
    /// The partitions that the following counts cover.
    #[prost(uint32, repeated, tag = "2")]
    pub served: Vec<u32>,
    /// Corrupt blocks that wait for their repair.
    #[prost(uint64, tag = "3")]
    pub repairable_blocks: u64,
    /// Corrupt blocks of lost groups.
    #[prost(uint64, tag = "4")]
    pub lost_blocks: u64,
    /// The number of those groups.
    #[prost(uint64, tag = "5")]
    pub lost_groups: u64,
}

/// Tells a member to verify its copy of a block. The reply is a [`VerifyBlockReply`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct VerifyBlock {
    /// The group.
    #[prost(message, required, tag = "1")]
    pub pg: PPgId,
    /// Index of the block in the group.
    #[prost(uint32, tag = "2")]
    pub index: u32,
    /// The member checksum in home's record.
    #[prost(fixed32, tag = "3")]
    pub crc: u32,
    /// log2 of the block size in home's record, in bytes.
    #[prost(uint32, tag = "4")]
    pub block_log2: u32,
    /// log2 of the chunk size in home's record, in bytes.
    #[prost(uint32, tag = "5")]
    pub chunk_log2: u32,
    /// If the block is intact, the reply has it as its payload.
    #[prost(bool, tag = "6")]
    pub wants_payload: bool,
}

/// What is wrong with a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Defect {
    /// The data does not match the checksums that it was stored with.
    Checksum = 0,
    /// The device returns an error for it.
    Unreadable = 1,
    /// The member does not have it.
    Absent = 2,
    /// The member has other contents than home's record describes.
    Mismatch = 3,
    /// It is not the parity of the group's data blocks.
    WrongParity = 4,
}

impl Defect {
    /// The description in the server's log.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Checksum => "checksum mismatch",
            Self::Unreadable => "media error",
            Self::Absent => "missing from the device",
            Self::Mismatch => "differs from the parity group's record",
            Self::WrongParity => "wrong parity",
        }
    }
}

/// A member's verdict on a block.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct VerifyBlockReply {
    /// Absent if the block is intact.
    #[prost(enumeration = "Defect", optional, tag = "1")]
    pub defect: Option<i32>,
    /// The device has recently served other reads or writes.
    #[prost(bool, tag = "2")]
    pub busy: bool,
}

/// Tells a member that a scrub has confirmed a defect, so that the member logs and counts it. The
/// reply is `Done`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NoteDefect {
    /// The group.
    #[prost(message, required, tag = "1")]
    pub pg: PPgId,
    /// Index of the block in the group.
    #[prost(uint32, tag = "2")]
    pub index: u32,
    /// The file that the group belongs to.
    #[prost(message, required, tag = "3")]
    pub fid: PFid,
    /// The defect.
    #[prost(enumeration = "Defect", tag = "4")]
    pub defect: i32,
}

/// The reply to a `FilePath` request, whose body is a [`PFid`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FilePathReply {
    /// The last known path of the file in the backing file system. Empty if there is none.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
}
