//! Batches the lookups of a program that lists a directory and then examines its entries, as
//! `ls -l` and `find` do.
//!
//! When a reader looks up a name that it has listed, the following names are fetched too. An entry
//! then answers only that reader, for a second from the start of its request, and until the client
//! changes the file or its directory. The cache sends no requests and reads no clock itself.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bb_proto::meta::LOOKUP_NAMES_MAX;
use bb_runtime::Instant;

use crate::namespace::place::Entry;

/// How long a fetched entry is used.
const ENTRY_TTL: Duration = Duration::from_secs(1);
/// The size of a listing's first batch.
const BATCH_FIRST: usize = 16;
const BATCH_MIN: usize = 4;
/// The factor by which a batch exceeds the previous one, if the reader has used that one.
const BATCH_GROWTH: usize = 4;
/// Limits, beyond which the oldest are dropped: readers, listings and entries per reader, and names
/// over all readers.
const READERS_MAX: usize = 32;
const LISTINGS_MAX: usize = 32;
const ENTRIES_MAX: usize = 2 * LOOKUP_NAMES_MAX;
const NAMES_MAX: usize = 128 << 10;

/// The start of a lookup.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Stamp {
    at: Instant,
    changes: u64,
}

impl Stamp {
    /// `changes` is a logical time that each of the client's own changes advances.
    pub const fn new(at: Instant, changes: u64) -> Self {
        Self { at, changes }
    }

    /// Reads the host's clock, for a caller that has no runtime.
    pub fn now(changes: u64) -> Self {
        let mut at = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `at` is valid for writing.
        unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut at) };
        let ns = at.tv_sec.cast_unsigned() * 1_000_000_000 + at.tv_nsec.cast_unsigned();
        Self::new(Instant::from_nanos(ns), changes)
    }

    fn has_expired(self, now: Self) -> bool {
        now.at.since(self.at) >= ENTRY_TTL
    }
}

/// How many lookups an entry answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reuse {
    /// One, so that a program that polls a file sees its current state.
    Once,
    /// Any number. The kernel looks a name up for every call on its path.
    UntilExpiry,
}

/// How to serve a lookup.
#[derive(Debug)]
#[non_exhaustive]
pub enum Plan {
    /// With this entry.
    Cached(Entry),
    /// By fetching these names for [`AttributeCache::fill`]. The first is the requested one.
    Batch(Vec<Vec<u8>>),
    /// With a request of its own.
    Single,
}

struct Fetched {
    entry: Entry,
    stamp: Stamp,
    is_used: bool,
}

impl Fetched {
    fn is_valid(&self, now: Stamp, has_changed: impl Fn(Option<&Entry>, u64) -> bool) -> bool {
        !self.stamp.has_expired(now)
            && !has_changed(None, self.stamp.changes)
            && !has_changed(Some(&self.entry), self.stamp.changes)
    }
}

/// The names that a reader has read from one directory.
struct Listing<D> {
    directory: D,
    /// In byte order, each with the last round that has fetched it, or 0.
    names: VecDeque<(Vec<u8>, u64)>,
    /// A round fetches each name at most once. An expiry or a change starts the next round.
    round: u64,
    batch_len: usize,
    /// The last batch, or the last lookup that found the directory changed.
    planned: Option<Stamp>,
    /// How many more listed names the reader must look up before the first batch.
    names_before_batch: usize,
    /// The index of the last of those names.
    last_missed: Option<usize>,
    /// Whether an entry has answered a lookup since `planned`.
    has_hit: bool,
}

impl<D> Listing<D> {
    /// The names to fetch after a miss. `fetched` is the stamp of the name's unusable entry.
    fn next_batch(
        &mut self,
        name: &[u8],
        fetched: Option<Stamp>,
        now: Stamp,
        has_changed: impl Fn(u64) -> bool,
    ) -> Option<Vec<Vec<u8>>> {
        let first = self.names.binary_search_by(|(listed, _)| listed[..].cmp(name)).ok()?;
        if self.names_before_batch > 0 {
            self.names_before_batch -= usize::from(self.last_missed.replace(first) != Some(first));
            if self.names_before_batch > 0 {
                return None;
            }
        }
        if self.planned.is_some_and(|last| has_changed(last.changes)) {
            // A program such as `rm -r` would invalidate every batch.
            self.round += 1;
            (self.batch_len, self.planned, self.has_hit) = (BATCH_MIN, Some(now), false);
            return None;
        }
        if self.names[first].1 == self.round {
            if !fetched.or(self.planned).is_some_and(|stamp| stamp.has_expired(now)) {
                return None;
            }
            // The reader or the server is too slow for a batch of this size.
            self.round += 1;
            self.batch_len = (self.batch_len / 2).max(BATCH_MIN);
        } else if self.has_hit {
            self.batch_len = (self.batch_len * BATCH_GROWTH).min(LOOKUP_NAMES_MAX);
        }
        (self.planned, self.has_hit) = (Some(now), false);
        let following = self.names.range_mut(first..).take(self.batch_len);
        let batch = following.filter_map(|(name, round)| {
            (std::mem::replace(round, self.round) != self.round).then(|| name.clone())
        });
        Some(batch.collect())
    }
}

struct Reader<R, D> {
    id: R,
    /// The most recently used is last.
    listings: VecDeque<Listing<D>>,
    entries: BTreeMap<(D, Vec<u8>), Fetched>,
    last_batch: Option<Stamp>,
    has_hit: bool,
}

impl<R, D: Ord> Reader<R, D> {
    fn take_listing(&mut self, directory: &D) -> Option<Listing<D>> {
        let at = self.listings.iter().rposition(|listing| listing.directory == *directory)?;
        self.listings.remove(at)
    }

    fn evict_entries(&mut self) {
        if let Some(last) = self.entries.len().checked_sub(ENTRIES_MAX + 1) {
            let mut times: Vec<Instant> = self.entries.values().map(|of| of.stamp.at).collect();
            let newest_dropped = *times.select_nth_unstable(last).1;
            self.entries.retain(|_, fetched| fetched.stamp.at > newest_dropped);
        }
    }
}

/// The entries that were fetched ahead. `R` identifies a reader, such as a thread, and `D` a
/// directory.
#[non_exhaustive]
pub struct AttributeCache<R, D> {
    reuse: Reuse,
    first_batch_at: usize,
    /// The reader with the most recent listing is last.
    readers: VecDeque<Reader<R, D>>,
}

impl<R: PartialEq, D: Ord + Clone> AttributeCache<R, D> {
    /// An empty cache.
    pub const fn new(reuse: Reuse) -> Self {
        Self { reuse, first_batch_at: 1, readers: VecDeque::new() }
    }

    /// Starts a listing's batches only when its reader looks up the `nth` of its names. Python lists
    /// a directory in order to open a single file.
    #[must_use]
    pub const fn with_first_batch_at(mut self, nth: usize) -> Self {
        self.first_batch_at = nth;
        self
    }

    fn reader(&mut self, id: &R) -> Option<&mut Reader<R, D>> {
        self.readers.iter_mut().find(|reader| reader.id == *id)
    }

    /// Records a page of a listing. The first page replaces an earlier listing of the directory.
    pub fn listed(&mut self, reader: R, directory: D, names: Vec<Vec<u8>>, is_first: bool) {
        let at = self.readers.iter().position(|known| known.id == reader);
        let mut reader = at.and_then(|at| self.readers.remove(at)).unwrap_or_else(|| Reader {
            id: reader,
            listings: VecDeque::new(),
            entries: BTreeMap::new(),
            last_batch: None,
            has_hit: false,
        });
        let earlier = reader.take_listing(&directory).filter(|_| !is_first);
        let mut listing = earlier.unwrap_or_else(|| {
            reader.entries.retain(|(parent, _), _| *parent != directory);
            let (names, batch_len) = (VecDeque::new(), BATCH_FIRST);
            Listing {
                directory,
                names,
                round: 1,
                batch_len,
                planned: None,
                names_before_batch: self.first_batch_at,
                last_missed: None,
                has_hit: false,
            }
        });
        listing.names.extend(names.into_iter().map(|name| (name, 0)));
        reader.listings.push_back(listing);
        reader.listings.drain(..reader.listings.len().saturating_sub(LISTINGS_MAX));
        self.readers.push_back(reader);
        self.readers.drain(..self.readers.len().saturating_sub(READERS_MAX));
        let mut room = NAMES_MAX;
        for listing in self.readers.iter_mut().flat_map(|reader| &mut reader.listings).rev() {
            if listing.names.len() > room {
                listing.names.drain(..listing.names.len() - room);
                listing.names.shrink_to(2 * room);
            }
            room -= listing.names.len();
        }
    }

    /// The directories that a reader has listed, the most recently used first.
    pub fn directories(&self, reader: &R) -> impl Iterator<Item = &D> {
        let reader = self.readers.iter().find(|known| known.id == *reader);
        reader.into_iter().flat_map(|reader| &reader.listings).rev().map(|of| &of.directory)
    }

    /// Decides how to serve a lookup. `has_changed` tells whether the client has changed a file, or
    /// for `None` the directory, after a logical time.
    pub fn plan(
        &mut self,
        reader: &R,
        (directory, name): (&D, &[u8]),
        now: Stamp,
        has_changed: impl Fn(Option<&Entry>, u64) -> bool,
    ) -> Plan {
        let reuses = self.reuse == Reuse::UntilExpiry;
        let Some(reader) = self.reader(reader) else { return Plan::Single };
        let listing = reader.take_listing(directory).and_then(|listing| {
            reader.listings.push_back(listing);
            reader.listings.back_mut()
        });
        let cached = reader.entries.get_mut(&(directory.clone(), name.to_vec()));
        let stamp = cached.as_ref().map(|fetched| fetched.stamp);
        if let Some(fetched) =
            cached.filter(|of| (reuses || !of.is_used) && of.is_valid(now, &has_changed))
        {
            if let Some(listing) = listing {
                listing.has_hit |= !fetched.is_used;
            }
            (fetched.is_used, reader.has_hit) = (true, true);
            return Plan::Cached(fetched.entry.clone());
        }
        let has_changed = |since| has_changed(None, since);
        let batch = listing.and_then(|listing| listing.next_batch(name, stamp, now, has_changed));
        batch.map_or(Plan::Single, |names| {
            reader.last_batch = Some(now);
            Plan::Batch(names)
        })
    }

    /// A valid entry, even one that has answered its lookup. The arguments are those of
    /// [`Self::plan`].
    pub fn peek(
        &mut self,
        reader: &R,
        (directory, name): (&D, &[u8]),
        now: Stamp,
        has_changed: impl Fn(Option<&Entry>, u64) -> bool,
    ) -> Option<&Entry> {
        let reader = self.reader(reader)?;
        let fetched = reader.entries.get(&(directory.clone(), name.to_vec()))?;
        let entry = fetched.is_valid(now, has_changed).then_some(&fetched.entry);
        reader.has_hit |= entry.is_some();
        entry
    }

    /// Stores the result of a request that started at `stamp`, if the reader is fetching batches.
    /// The first entry answers the current lookup, and is returned.
    pub fn fill(
        &mut self,
        reader: &R,
        directory: &D,
        names: Vec<Vec<u8>>,
        entries: Vec<Option<Entry>>,
        stamp: Stamp,
    ) -> Option<Entry> {
        let first = entries.first().cloned().flatten();
        if let Some(reader) = self.reader(reader)
            && reader.last_batch.is_some_and(|last| !last.has_expired(stamp))
        {
            for (index, (name, entry)) in names.into_iter().zip(entries).enumerate() {
                let (key, is_used) = ((directory.clone(), name), index == 0);
                match entry {
                    Some(entry) => reader.entries.insert(key, Fetched { entry, stamp, is_used }),
                    None => reader.entries.remove(&key),
                };
            }
            reader.evict_entries();
        }
        first
    }

    /// Drops a reader's listings and entries of the matching directories.
    pub fn forget_directories(&mut self, reader: &R, matches: impl Fn(&D) -> bool) {
        if let Some(reader) = self.reader(reader) {
            reader.listings.retain(|listing| !matches(&listing.directory));
            reader.entries.retain(|(directory, _), _| !matches(directory));
        }
    }

    /// Drops the matching readers. Returns true if the cache has answered any of them.
    pub fn forget_readers(&mut self, matches: impl Fn(&R) -> bool) -> bool {
        let has_hit = self.readers.iter().any(|reader| reader.has_hit && matches(&reader.id));
        self.readers.retain(|reader| !matches(&reader.id));
        has_hit
    }
}
