//! Messages of `bbd salvage`.

use prost::Message;

use crate::meta::BlockName;

/// Asks for a piece of a page's snapshot. The reply's body is that piece, and is empty at the end of
/// the page.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KeptTablePiece {
    /// The page of the device.
    #[prost(uint32, tag = "1")]
    pub page: u32,
    /// The offset in its snapshot.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

/// Asks home to store the payload on a spare, in place of a failed member. It succeeds if the group
/// no longer has that member.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SalvageBlock {
    /// The block.
    #[prost(message, required, tag = "1")]
    pub block: BlockName,
    /// The failed member.
    #[prost(uint32, tag = "2")]
    pub device: u32,
}
