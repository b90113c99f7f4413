//! The regions of a partition that automatic sync and purge may choose, in the order of choice.
//!
//! A region's priority is its age times the square root of its volume. Old data has usually stopped
//! changing and is least likely to be read, and a large region frees more space per operation.
//! Priorities change with time, but not within a class of similar volume. Each class is therefore
//! sorted by age, and a choice compares only the oldest region of each class.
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
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct QueueState {
    /// The tick of the last write or prestage.
    written: u32,
    /// Whether a prestage added the newest data.
    pub is_staged: bool,
    /// Whether the region is kept out of each queue.
    pub exempt: [bool; 2],
    pub shelves: [Shelf; 2],
}

/// A position in a queue. The id is split so that an entry takes 32 bytes instead of 48.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct Entry {
    class: u8,
    written: u32,
    fid: [u8; 16],
    region: u32,
}

/// A region's contribution to the queues.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Standing {
    written: u32,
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
        }
    }

    /// Whether `work` may start. A purge would drop the placeholders of a prestage.
    pub fn is_eligible(&self, work: Work) -> bool {
        !self.queue.exempt[work as usize] && (work == Work::Sync || self.stages.is_empty())
    }

    /// The tick of the last prestage, unless the region has been written since.
    pub fn staged_at(&self) -> Option<Tick> {
        self.queue.is_staged.then_some(Tick(self.queue.written.into()))
    }

    /// Notes that a group which was sealed at `tick` added data.
    pub fn note_written(&mut self, tick: Tick) {
        self.queue.written = self.queue.written.max(u32::try_from(tick.0).unwrap_or(u32::MAX));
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
            shelves: self.queue.shelves,
            eligible: Work::ALL.map(eligible),
            unsynced: self.volume_of(counts.dirty + counts.pending),
        }
    }
}

impl Standing {
    /// The class is the base-4 logarithm of the volume, so `1 << class` is about its square root.
    fn entry(&self, id: RegionId, at: usize) -> Option<Entry> {
        let Volume { bytes, fragments } = self.eligible[at];
        let log2 = (bytes + fragments * FRAGMENT_WEIGHT).checked_ilog2()?;
        Some(Entry {
            class: u8::try_from(log2 / 2).unwrap_or(u8::MAX),
            written: self.written,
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

/// One queue for each kind of work, and running totals.
#[derive(Default, Debug)]
pub struct Queues {
    shelves: [BTreeMap<Shelf, Shelved>; 2],
    unsynced: Volume,
}

impl Queues {
    /// Accounts for a change of one region.
    pub(super) fn update(&mut self, id: RegionId, before: &Standing, after: &Standing) {
        self.unsynced = self.unsynced.minus(before.unsynced).plus(after.unsynced);
        for (at, shelves) in self.shelves.iter_mut().enumerate() {
            let (old, new) = (before.entry(id, at), after.entry(id, at));
            let (from, to) = (before.shelves[at], after.shelves[at]);
            let moves = (old, from) != (new, to);
            if let Some(new) = new {
                let shelf = shelves.entry(to).or_default();
                shelf.volume = shelf.volume.plus(after.eligible[at]);
                shelf.entries.extend(moves.then_some(new));
            }
            if let Some(old) = old
                && let Some(shelf) = shelves.get_mut(&from)
            {
                shelf.volume = shelf.volume.minus(before.eligible[at]);
                if moves && shelf.entries.remove(&old) && shelf.entries.is_empty() {
                    shelves.remove(&from);
                }
            }
        }
    }

    /// The data on the `wanted` shelves of the queue of `work`.
    pub fn eligible(&self, work: Work, wanted: impl Fn(Shelf) -> bool) -> Volume {
        let shelves = self.shelves[work as usize].iter().filter(|(shelf, _)| wanted(**shelf));
        shelves.fold(Volume::default(), |sum, (_, shelved)| sum.plus(shelved.volume))
    }

    /// All dirty and pending data, whether it is queued or exempt.
    pub const fn unsynced(&self) -> Volume {
        self.unsynced
    }

    /// The region with the highest priority on the `wanted` shelves. The cost is logarithmic in the
    /// length of each.
    pub fn next(&self, work: Work, now: Tick, wanted: impl Fn(Shelf) -> bool) -> Option<Choice> {
        let shelves = self.shelves[work as usize].iter().filter(|(shelf, _)| wanted(**shelf));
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
            priority: (now.0.saturating_sub(entry.written.into()) + 1) << entry.class,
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
