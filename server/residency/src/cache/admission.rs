//! Decides which regions enter the buffer. This module does no I/O.
//!
//! The rule is that of LIRS (Jiang and Zhang, 2002): data enters at its second read, and replaces
//! reused data only if that has not been read since its own first read. Up to the last four reads
//! count. A job does not read one file of shuffled epochs four times between two reads of another,
//! even if a restart cuts an epoch short. A set that is larger than the buffer therefore keeps the
//! same part of itself there.

use bb_context::generations::Generations;
use bb_partition::region::mutation::RegionId;
use bb_proto::Tick;

use crate::auto::Room;

/// The reads of a region from the backing file system.
#[derive(Clone, Copy, Default)]
struct Reads {
    /// The bytes of the current read. Random reads form one when they add up to the region's size.
    bytes: u64,
    /// The ticks at which the last four reads began, newest first, or 0.
    began: [u32; 4],
}

/// The regions that were recently read from the backing file system.
#[derive(Default)]
pub(super) struct Misses {
    /// By a hash of the region's id, which halves the memory. A collision costs one fill.
    regions: Generations<u64, Reads>,
    /// The number of regions to remember.
    pub capacity: usize,
}

fn key(id: RegionId) -> u64 {
    // A file id is a hash already.
    let of_file = u64::try_from(id.fid.0 >> 64).unwrap_or_default();
    of_file.wrapping_add(id.region.0.into())
}

impl Misses {
    /// Counts a read of `bytes` in a region that lacks `missing_bytes`. Once the region is half
    /// way through its second read, this returns the start of the oldest read that counts. Less
    /// could be a single scan whose read-ahead has fetched some data twice.
    pub fn note(
        &mut self,
        id: RegionId,
        bytes: u64,
        missing_bytes: u64,
        now: Tick,
    ) -> Option<Tick> {
        let mut reads = self.regions.get(&key(id)).copied().unwrap_or_default();
        if reads.began[0] == 0 || reads.bytes >= missing_bytes {
            reads.began.rotate_right(1);
            reads.began[0] = u32::try_from(now.0).unwrap_or(u32::MAX).max(1);
            reads.bytes = 0;
        }
        reads.bytes += bytes;
        self.regions.insert(key(id), reads, self.capacity);
        let oldest = reads.began[1..].iter().rev().find(|began| **began != 0)?;
        (2 * reads.bytes >= missing_bytes).then_some(Tick((*oldest).into()))
    }

    /// Makes a region wait for two more reads.
    pub fn forget(&mut self, id: RegionId) {
        self.regions.remove(&key(id));
    }
}

/// The last uses of the regions that a shard would purge next.
#[derive(Clone, Copy)]
pub(super) struct Victims {
    /// That of its next idle region, if that was reused. It may belong to epochs of many hours.
    pub reused_idle: Option<Tick>,
    /// That of its next region in use.
    pub in_use: Option<Tick>,
}

/// The bytes that regions may fill whose oldest read began at `since`.
pub(super) fn room_for(since: Tick, room: Room, victims: Victims) -> u64 {
    let is_older = |used_at: Tick| used_at < since;
    let bytes = if !victims.reused_idle.is_none_or(is_older) {
        room.free
    } else if victims.in_use.is_some_and(is_older) {
        u64::MAX
    } else {
        room.idle
    };
    bytes.min(room.limit)
}

#[cfg(test)]
mod tests {
    use bb_proto::{Fid, RegionIndex};

    use super::*;

    #[test]
    fn region_is_offered_from_the_middle_of_its_second_read() {
        let id = RegionId { fid: Fid(7), region: RegionIndex(0) };
        let mut misses = Misses { capacity: 8, ..Misses::default() };
        let offers = (1..=12).map(|tick| misses.note(id, 25, 100, Tick(tick)).map_or(0, |t| t.0));
        assert_eq!(Vec::from_iter(offers), [0, 0, 0, 0, 0, 1, 1, 1, 0, 1, 1, 1]);
        assert_eq!(misses.note(id, 100, 100, Tick(13)), Some(Tick(1)));
        assert_eq!(misses.note(id, 100, 100, Tick(14)), Some(Tick(5)));
        misses.forget(id);
        assert_eq!(misses.note(id, 100, 100, Tick(15)), None);
    }
}
