//! The regions of a partition that automatic sync and purge may choose, in the order of choice.
//!
//! A region's priority is its age times the square root of its volume. Old data has usually stopped
//! changing and is least likely to be read, and a large region frees more space per operation.
//! Priorities change with time, but not within a class of similar volume. Each class is therefore
//! sorted by age, and a choice compares only the oldest region of each class.
//!
//! Clean data that is *in use* has a queue of its own, in the order of its last reads. A region is
//! in use from its prestage or its second read, until it has not been read for an hour.
//!
//! The queues are derived from the region table. They are neither logged nor replicated.

use std::collections::{BTreeMap, BTreeSet};

use bb_proto::engine::Volume;
use bb_proto::meta::FragmentState;
use bb_proto::{Fid, RegionIndex, Tick};

use super::Region;
use super::mutation::RegionId;

/// A fragment adds this many bytes to a region's volume, for the metadata that it takes.
const FRAGMENT_WEIGHT: u64 = 16 << 10;
/// A region stays in use for this long after its last read: about an hour.
pub const IN_USE_TICKS: u64 = 3_600;
/// The lookups of a region's start within this time belong to one read, such as that of many ranks.
const ONE_READ_TICKS: u32 = 2;
/// A file's access time is refreshed after about twelve hours, so `relatime` advances it daily.
const ACCESS_TIME_TICKS: u32 = 43_200;

/// The kinds of automatic work.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Work {
    /// Write dirty data to the backing file system.
    Sync,
    /// Drop clean data.
    Purge,
}

impl Work {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Sync, Self::Purge];

    /// The work that data in `state` needs next.
    pub const fn of(state: FragmentState) -> Self {
        match state {
            FragmentState::Dirty | FragmentState::Pending => Self::Sync,
            _ => Self::Purge,
        }
    }
}

/// The queues of regions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Queue {
    /// Regions with dirty data.
    Dirty,
    /// Regions with clean data that is not in use.
    Idle,
    /// Regions with clean data that is in use.
    InUse,
}

impl Queue {
    /// All queues. Idle data is purged before data in use.
    pub const ALL: [Self; 3] = [Self::Dirty, Self::Idle, Self::InUse];

    /// The work that the queue's regions wait for.
    pub const fn work(self) -> Work {
        match self {
            Self::Dirty => Work::Sync,
            Self::Idle | Self::InUse => Work::Purge,
        }
    }
}

/// A part of a queue that a choice can skip. The engine sorts regions by where their blocks are. A
/// region returns to the default shelf when it gains data for that queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Shelf(u16);

impl Shelf {
    /// The next shelf other than the default one.
    #[must_use]
    pub const fn successor(self) -> Self {
        Self(self.0 % u16::MAX + 1)
    }
}

/// The part of a region that only the queues use.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct QueueState {
    /// The tick of the last write or prestage.
    written: u32,
    /// The tick of the last read, write or prestage.
    used: u32,
    /// The tick of the first read since the last write, or 0.
    first_read: u32,
    /// The tick of the last read that has refreshed the access time, or 0.
    accessed: u32,
    /// Whether the region was prestaged or read twice since the last write.
    is_reused: bool,
    is_in_use: bool,
    /// Whether the region is kept from each kind of work.
    pub exempt: [bool; 2],
    pub shelves: [Shelf; 2],
}

impl QueueState {
    /// New contents have not been read yet.
    pub const fn forget_reads(&mut self) {
        self.first_read = 0;
        self.accessed = 0;
        self.is_reused = false;
        self.is_in_use = false;
    }

    pub const fn begin_use(&mut self) {
        self.is_reused = true;
        self.is_in_use = true;
    }

    pub const fn end_use(&mut self) {
        self.is_in_use = false;
    }

    /// Notes a read. A scan looks a region up many times, but its start only once.
    pub fn note_read(&mut self, now: Tick, is_at_start: bool) {
        let now = short(now).max(1);
        if self.first_read == 0 {
            self.first_read = now;
        }
        if self.is_reused || is_at_start && now.saturating_sub(self.first_read) >= ONE_READ_TICKS {
            self.begin_use();
        }
        self.used = self.used.max(now);
    }

    /// Returns whether the file's access time needs a refresh, which the caller then starts.
    pub fn take_refresh(&mut self, now: Tick) -> bool {
        let now = short(now).max(1);
        let is_due = self.accessed == 0 || now.saturating_sub(self.accessed) >= ACCESS_TIME_TICKS;
        if is_due {
            self.accessed = now;
        }
        is_due
    }
}

fn short(tick: Tick) -> u32 {
    u32::try_from(tick.0).unwrap_or(u32::MAX)
}

/// A position in a queue. The id is split so that an entry takes 32 bytes instead of 48.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct Entry {
    class: u8,
    since: u32,
    fid: [u8; 16],
    region: u32,
}

/// A region's contribution to the queues.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Standing {
    written: u32,
    used: u32,
    is_in_use: bool,
    shelves: [Shelf; 2],
    /// The data that each kind of work may process.
    eligible: [Volume; 2],
    unsynced: Volume,
}

/// The region that a queue offers next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Choice {
    /// Regions with a higher priority go first.
    pub priority: u64,
    /// The region.
    pub id: RegionId,
}

/// What a region counts against the quota of its file's group.
#[derive(Clone, Copy, Debug)]
pub struct Holding {
    /// Bytes that are dirty or being synced.
    pub dirty: u64,
    /// Clean bytes.
    pub clean: u64,
    /// The bytes that an automatic sync and purge could release now.
    pub evictable: u64,
    /// The tick of the last write or prestage.
    pub written: Tick,
    /// The tick of the last read, write or prestage.
    pub used: Tick,
}

impl Region {
    /// What the region counts against a quota.
    pub fn holding(&self) -> Holding {
        let counts = self.fragments.counts();
        let syncable = if self.is_eligible(Work::Sync) { counts.dirty } else { 0 };
        Holding {
            dirty: counts.dirty + counts.pending,
            clean: counts.clean,
            evictable: if self.is_eligible(Work::Purge) { syncable + counts.clean } else { 0 },
            written: Tick(self.queue.written.into()),
            used: self.used_at(),
        }
    }

    /// Whether `work` may start. A purge would drop the placeholders of a prestage.
    pub fn is_eligible(&self, work: Work) -> bool {
        !self.queue.exempt[work as usize] && (work == Work::Sync || self.stages.is_empty())
    }

    /// The tick of the last read, write or prestage.
    pub fn used_at(&self) -> Tick {
        Tick(self.queue.used.into())
    }

    /// Whether the region was prestaged or read twice since its last write.
    pub const fn is_reused(&self) -> bool {
        self.queue.is_reused
    }

    /// The queue in which the region waits for `work`.
    pub const fn queue_for(&self, work: Work) -> Queue {
        match work {
            Work::Sync => Queue::Dirty,
            Work::Purge if self.queue.is_in_use => Queue::InUse,
            Work::Purge => Queue::Idle,
        }
    }

    /// Notes that a group which was sealed at `tick` added data.
    pub fn note_written(&mut self, tick: Tick) {
        self.queue.written = self.queue.written.max(short(tick));
        self.queue.used = self.queue.used.max(short(tick));
    }

    /// The data that `work` would process.
    pub const fn volume(&self, work: Work) -> Volume {
        let counts = self.fragments.counts();
        self.volume_of(match work {
            Work::Sync => counts.dirty,
            Work::Purge => counts.clean + counts.deletable,
        })
    }

    const fn volume_of(&self, bytes: u64) -> Volume {
        Volume { bytes, fragments: if bytes == 0 { 0 } else { self.fragments.counts().fragments } }
    }

    pub(super) fn standing(&self) -> Standing {
        let counts = self.fragments.counts();
        let eligible =
            |work| if self.is_eligible(work) { self.volume(work) } else { Volume::default() };
        Standing {
            written: self.queue.written,
            used: self.queue.used,
            is_in_use: self.queue.is_in_use,
            shelves: self.queue.shelves,
            eligible: Work::ALL.map(eligible),
            unsynced: self.volume_of(counts.dirty + counts.pending),
        }
    }
}

impl Standing {
    const fn volume(&self, queue: Queue) -> Volume {
        match (queue, self.is_in_use) {
            (Queue::Idle, true) | (Queue::InUse, false) => Volume { bytes: 0, fragments: 0 },
            _ => self.eligible[queue.work() as usize],
        }
    }

    /// The class is the base-4 logarithm of the volume, so `1 << class` is about its square root.
    fn entry(&self, id: RegionId, queue: Queue) -> Option<Entry> {
        let Volume { bytes, fragments } = self.volume(queue);
        let log2 = (bytes + fragments * FRAGMENT_WEIGHT).checked_ilog2()?;
        let class = if queue == Queue::InUse { 0 } else { log2 / 2 };
        Some(Entry {
            class: u8::try_from(class).unwrap_or(u8::MAX),
            since: if queue == Queue::Dirty { self.written } else { self.used },
            fid: id.fid.0.to_be_bytes(),
            region: id.region.0,
        })
    }
}

/// The regions on one shelf, and their data.
#[derive(Default, Debug)]
struct Shelved {
    entries: BTreeSet<Entry>,
    volume: Volume,
}

/// The queues, and running totals.
#[derive(Default, Debug)]
pub struct Queues {
    shelves: [BTreeMap<Shelf, Shelved>; 3],
    unsynced: Volume,
}

impl Queues {
    /// Accounts for a change of one region.
    pub(super) fn update(&mut self, id: RegionId, before: &Standing, after: &Standing) {
        self.unsynced = self.unsynced.minus(before.unsynced).plus(after.unsynced);
        for (queue, shelves) in Queue::ALL.into_iter().zip(&mut self.shelves) {
            let old = before.entry(id, queue);
            let new = after.entry(id, queue);
            let at = queue.work() as usize;
            let (from, to) = (before.shelves[at], after.shelves[at]);
            let moves = (old, from) != (new, to);
            if let Some(new) = new {
                let shelf = shelves.entry(to).or_default();
                shelf.volume = shelf.volume.plus(after.volume(queue));
                shelf.entries.extend(moves.then_some(new));
            }
            if let Some(old) = old
                && let Some(shelf) = shelves.get_mut(&from)
            {
                shelf.volume = shelf.volume.minus(before.volume(queue));
                if moves && shelf.entries.remove(&old) && shelf.entries.is_empty() {
                    shelves.remove(&from);
                }
            }
        }
    }

    /// The data on the `wanted` shelves of a queue.
    pub fn eligible(&self, queue: Queue, wanted: impl Fn(Shelf) -> bool) -> Volume {
        let shelves = self.shelves[queue as usize].iter().filter(|(shelf, _)| wanted(**shelf));
        shelves.fold(Volume::default(), |sum, (_, shelved)| sum.plus(shelved.volume))
    }

    /// All dirty and pending data, whether it is queued or exempt.
    pub const fn unsynced(&self) -> Volume {
        self.unsynced
    }

    /// The region with the highest priority on the `wanted` shelves. The cost is logarithmic in the
    /// length of each.
    pub fn next(&self, queue: Queue, now: Tick, wanted: impl Fn(Shelf) -> bool) -> Option<Choice> {
        let shelves = self.shelves[queue as usize].iter().filter(|(shelf, _)| wanted(**shelf));
        shelves.filter_map(|(_, shelved)| shelved.next(now)).max()
    }
}

impl Shelved {
    fn next(&self, now: Tick) -> Option<Choice> {
        let entries = &self.entries;
        let next_class = |entry: &&Entry| {
            entries.range(Entry { class: entry.class + 1, ..Entry::default() }..).next()
        };
        let choice = |entry: &Entry| Choice {
            priority: (now.0.saturating_sub(entry.since.into()) + 1) << entry.class,
            id: RegionId {
                fid: Fid(u128::from_be_bytes(entry.fid)),
                region: RegionIndex(entry.region),
            },
        };
        std::iter::successors(entries.first(), next_class).map(choice).max()
    }
}

#[cfg(test)]
#[path = "queues_tests.rs"]
mod tests;
