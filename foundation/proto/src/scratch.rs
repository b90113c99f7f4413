//! Scratch directories: write-back trees with a size, whose files never reach the backing file
//! system. See decision 78.

use prost::Message;

use crate::meta::BfsHandle;
use crate::write_back::{synthetic_handle, synthetic_key};
use crate::{Failure, Fid};

/// The smallest size of a scratch directory.
pub const BYTES_MIN: u64 = 64 << 10;
/// The detail of the `EOPNOTSUPP` with which a sync is refused.
pub const SYNC_REFUSAL: &str =
    "the files of a scratch directory never reach the backing file system; copy them out";

/// The birth time in the handle of a scratch file. Other synthetic handles have 0.
const HANDLE_MARK: i64 = 1;
/// The top 24 bits of a scratch file's id. The tree follows in 40 bits, and the inode in 64.
const FID_MARK: u128 = 0x00B5_C4A7;
const TREE_BITS: u32 = 40;

/// The handle of an inode in a scratch directory. The layout is part of the format.
pub fn scratch_handle(bfs: &[u8], tree: u64, inode: u64) -> BfsHandle {
    BfsHandle { birth_ns: HANDLE_MARK, ..synthetic_handle(bfs, tree, inode) }
}

/// The id of a scratch file, from the parts of its handle. The layout is part of the format.
pub fn scratch_fid(handle_type: i32, handle: &[u8], birth_ns: i64) -> Option<Fid> {
    let (tree, inode) = synthetic_key(handle_type, handle).filter(|_| birth_ns == HANDLE_MARK)?;
    let high = FID_MARK << TREE_BITS | u128::from(tree) & ((1 << TREE_BITS) - 1);
    Some(Fid(high << 64 | u128::from(inode)))
}

impl Fid {
    /// The scratch directory that the id names. One in 17 million other ids has the mark by chance,
    /// so a decision about a file's data must also find that tree in the registry.
    pub fn scratch_tree(self) -> Option<u64> {
        if self.0 >> (64 + TREE_BITS) != FID_MARK {
            return None;
        }
        u64::try_from((self.0 >> 64) & ((1 << TREE_BITS) - 1)).ok()
    }
}

/// The refusal of a sync.
pub fn sync_refusal() -> Failure {
    Failure::errno(libc::EOPNOTSUPP, SYNC_REFUSAL)
}

/// The settings of a scratch directory.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Scratch {
    /// The most file data, without parity and holes.
    #[prost(uint64, tag = "1")]
    pub size_bytes: u64,
    /// Closed files are removed to make room, the least recently used first.
    #[prost(bool, tag = "2")]
    pub evicts: bool,
    /// With `evicts`: closed files are also removed once they have been unused for this long.
    #[prost(uint64, optional, tag = "3")]
    pub idle_seconds: Option<u64>,
}

/// See [`crate::tree::TreeAction::Scratch`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ScratchStart {
    /// The directory.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Its settings.
    #[prost(message, required, tag = "2")]
    pub settings: Scratch,
}

/// Orders the counts of one scratch directory. Each count ends the allowances of the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct CountId {
    /// The epoch of the owner's map. A later owner has a later one.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Counts the owner's counts.
    #[prost(uint64, tag = "2")]
    pub number: u64,
}

/// The body of `Kind::ScratchSpace`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SpaceRequest {
    /// The scratch directory.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// The least allowance that the shard needs. With 0, the owner only counts.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// The reply to [`SpaceRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SpaceReply {
    /// The latest count.
    #[prost(message, required, tag = "1")]
    pub count: CountId,
    /// The bytes that the shard may add until the next count.
    #[prost(uint64, tag = "2")]
    pub allowed_bytes: u64,
    /// The directory's data at that count.
    #[prost(uint64, tag = "3")]
    pub used_bytes: u64,
}

/// The body of `Kind::ScratchSurvey`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Survey {
    /// The scratch directory.
    #[prost(uint64, tag = "1")]
    pub tree: u64,
    /// `None` for an action of a later release.
    #[prost(oneof = "SurveyAction", tags = "2, 3, 4")]
    pub action: Option<SurveyAction>,
}

/// The actions of [`Survey`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub enum SurveyAction {
    /// Ends the shard's allowance, and returns its usage.
    #[prost(message, tag = "2")]
    Count(CountId),
    /// Returns the closed files that were used least recently.
    #[prost(message, tag = "3")]
    Oldest(()),
    /// Removes those of them whose last use is no later than this time.
    #[prost(int64, tag = "4")]
    Evict(i64),
}

/// A closed file that could be evicted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct IdleFile {
    /// The time of its last use.
    #[prost(sfixed64, tag = "1")]
    pub used_ns: i64,
    /// Its size.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// The reply to [`Survey`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SurveyReply {
    /// The number of partitions that were surveyed.
    #[prost(uint32, tag = "1")]
    pub partitions: u32,
    /// The data in their regions, and in the commits that are in flight. It leaves out the first
    /// regions of the removed files that no client is known to have open.
    #[prost(uint64, tag = "2")]
    pub held_bytes: u64,
    /// The size of those files beyond their first regions.
    #[prost(uint64, tag = "3")]
    pub leaving_bytes: u64,
    /// All closed files up to the last one listed, least recently used first.
    #[prost(message, repeated, tag = "4")]
    pub oldest: Vec<IdleFile>,
    /// The number of files that were evicted.
    #[prost(uint64, tag = "5")]
    pub evicted: u64,
}

impl SurveyReply {
    /// The most files in [`Self::oldest`], and the most that a shard evicts for one request.
    pub const OLDEST_MAX: usize = 4_096;

    /// Merges the replies of shards or nodes.
    pub fn sum(replies: Vec<Self>) -> Self {
        let mut sum = Self::default();
        for one in replies {
            sum.partitions = sum.partitions.saturating_add(one.partitions);
            sum.held_bytes = sum.held_bytes.saturating_add(one.held_bytes);
            sum.leaving_bytes = sum.leaving_bytes.saturating_add(one.leaving_bytes);
            sum.evicted = sum.evicted.saturating_add(one.evicted);
            sum.oldest.extend(one.oldest);
        }
        sum.oldest.sort_unstable();
        sum.oldest.truncate(Self::OLDEST_MAX);
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_a_scratch_file_names_its_tree_and_inode() {
        let fid_of =
            |handle: BfsHandle| scratch_fid(handle.handle_type, &handle.handle, handle.birth_ns);
        let fid = fid_of(scratch_handle(b"bfs", 0x1234, 0x8000_0000_0000_0007));
        assert_eq!(fid, Some(Fid(0xB5C4_A700_0000_1234_8000_0000_0000_0007)));
        assert_eq!(fid.and_then(Fid::scratch_tree), Some(0x1234));
        assert_eq!(fid_of(synthetic_handle(b"bfs", 0x1234, 7)), None);
        assert_eq!(Fid(0x1234 << 64).scratch_tree(), None);
    }
}
