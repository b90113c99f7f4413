//! Batches the lookups of a thread that lists a directory and then examines its entries, as `ls -l`
//! and `find` do.
//!
//! When such a thread looks up a name that it has listed, the mount fetches the following names
//! too. For a second, it then answers that thread's lookups of those names, and of the directories
//! on their path. Other threads never get these answers, and an open or a change never relies on
//! one: see [`StatAhead::end`].

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bb_client::Entry;
use bb_proto::meta::{Credentials, LOOKUP_NAMES_MAX};

use crate::caller::Caller;
use crate::nodes::Name;

/// How long a fetched entry is used.
const ENTRY_TTL: Duration = Duration::from_secs(1);
/// The size of a listing's first batch. Each further one is four times as large, or half as large
/// if the last one expired.
const FIRST_BATCH: usize = 32;
/// Limits, beyond which the oldest are dropped: threads, listings and entries per thread, and names
/// over all threads.
const THREADS_MAX: usize = 32;
const LISTINGS_MAX: usize = 32;
const ENTRIES_MAX: usize = 2 * LOOKUP_NAMES_MAX;
const NAMES_MAX: usize = 128 << 10;

/// The names that a thread has read from one directory.
struct Listing {
    directory: u64,
    /// In byte order, each with whether it has been fetched.
    names: VecDeque<(Vec<u8>, bool)>,
    /// The size of the last batch.
    batch: usize,
}

/// An entry, and when its request was sent.
#[derive(Clone)]
pub struct Fetched {
    pub entry: Entry,
    pub at: Instant,
    /// See [`crate::nodes::Nodes::clock`].
    pub clock: u64,
}

struct Reader {
    pid: u32,
    credentials: Credentials,
    /// The most recent is last.
    listings: VecDeque<Listing>,
    entries: BTreeMap<Name, Fetched>,
    last_batch_at: Option<Instant>,
    has_used_entries: bool,
}

/// How to serve a lookup.
pub enum Plan {
    /// With this entry.
    Cached(Fetched),
    /// By fetching these names. The first is the one that was asked for.
    Batch(Vec<Vec<u8>>),
    /// On its own.
    Single,
}

/// The threads that have recently listed a directory. The most recent is last.
#[derive(Default)]
pub struct StatAhead(VecDeque<Reader>);

impl StatAhead {
    fn position(&self, caller: &Caller) -> Option<usize> {
        let ids = |of: &Credentials| (of.uid, of.gid);
        self.0.iter().position(|reader| {
            reader.pid == caller.pid && ids(&reader.credentials) == ids(&caller.credentials)
        })
    }

    fn reader(&mut self, caller: &Caller) -> Option<&mut Reader> {
        self.position(caller).map(|at| &mut self.0[at])
    }

    /// Records a page of a listing. The first page replaces an earlier listing of the directory.
    pub fn listed(&mut self, caller: &Caller, directory: u64, names: Vec<Vec<u8>>, is_first: bool) {
        if caller.pid == 0 {
            return;
        }
        let known = self.position(caller).and_then(|at| self.0.remove(at));
        let mut reader = known.unwrap_or_else(|| Reader {
            pid: caller.pid,
            credentials: caller.credentials.clone(),
            listings: VecDeque::new(),
            entries: BTreeMap::new(),
            last_batch_at: None,
            has_used_entries: false,
        });
        let at = reader.listings.iter().position(|listing| listing.directory == directory);
        let earlier = at.and_then(|at| reader.listings.remove(at)).filter(|_| !is_first);
        let mut listing = earlier.unwrap_or_else(|| {
            reader.entries.retain(|(parent, _), _| *parent != directory);
            Listing { directory, names: VecDeque::new(), batch: 0 }
        });
        listing.names.extend(names.into_iter().map(|name| (name, false)));
        reader.listings.push_back(listing);
        reader.listings.drain(..reader.listings.len().saturating_sub(LISTINGS_MAX));
        self.0.push_back(reader);
        self.0.drain(..self.0.len().saturating_sub(THREADS_MAX));
        let mut room = NAMES_MAX;
        for listing in self.0.iter_mut().rev().flat_map(|reader| reader.listings.iter_mut().rev()) {
            if listing.names.len() > room {
                listing.names.drain(..listing.names.len() - room);
                listing.names.shrink_to(2 * room);
            }
            room -= listing.names.len();
        }
    }

    /// Decides how to serve a lookup. `is_current` tells whether this mount has left an entry
    /// unchanged.
    pub fn plan(
        &mut self,
        caller: &Caller,
        name: &Name,
        now: Instant,
        is_current: impl Fn(&Fetched) -> bool,
    ) -> Plan {
        let Some(reader) = self.reader(caller) else { return Plan::Single };
        let cached = reader.entries.get(name);
        if let Some(fetched) =
            cached.filter(|fetched| now < fetched.at + ENTRY_TTL && is_current(fetched))
        {
            reader.has_used_entries = true;
            return Plan::Cached(fetched.clone());
        }
        let listing = reader.listings.iter_mut().find(|listing| listing.directory == name.0);
        let Some(listing) = listing else { return Plan::Single };
        // A slow thread has not got through its last batch in time, so it gets a smaller one.
        let has_expired = cached.is_some_and(|fetched| now >= fetched.at + ENTRY_TTL);
        let first = match listing.names.binary_search_by(|(listed, _)| listed[..].cmp(&name.1)) {
            Ok(first) if has_expired || !listing.names[first].1 => first,
            _ => return Plan::Single,
        };
        listing.batch = match listing.batch {
            0 => FIRST_BATCH,
            last if has_expired => last.div_ceil(2),
            last => (last * 4).min(LOOKUP_NAMES_MAX),
        };
        let following = listing.names.range_mut(first..).take(listing.batch);
        let batch = following.filter_map(|(name, fetched)| {
            (!std::mem::replace(fetched, true) || has_expired).then(|| name.clone())
        });
        let batch = batch.collect();
        reader.last_batch_at = Some(now);
        Plan::Batch(batch)
    }

    /// Keeps entries for a thread that has recently fetched a batch.
    pub fn keep(
        &mut self,
        caller: &Caller,
        entries: impl Iterator<Item = (Name, Fetched)>,
        now: Instant,
    ) {
        let is_active =
            |reader: &&mut Reader| reader.last_batch_at.is_some_and(|at| now < at + ENTRY_TTL);
        let Some(reader) = self.reader(caller).filter(is_active) else { return };
        reader.entries.extend(entries);
        if reader.entries.len() > ENTRIES_MAX {
            let mut times: Vec<Instant> =
                reader.entries.values().map(|fetched| fetched.at).collect();
            let newest_dropped =
                *times.select_nth_unstable(reader.entries.len() - ENTRIES_MAX - 1).1;
            reader.entries.retain(|_, fetched| fetched.at > newest_dropped);
        }
    }

    /// Drops the state of a thread that opens or changes a file. Returns true if the kernel may
    /// have resolved the path with a cached entry. The request must then fail with `ESTALE`, upon
    /// which the kernel resolves the path again.
    pub fn end(&mut self, pid: u32) -> bool {
        let was_used = self.0.iter().any(|reader| reader.pid == pid && reader.has_used_entries);
        self.0.retain(|reader| reader.pid != pid);
        was_used
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mount::now;

    fn caller(pid: u32) -> Caller {
        Caller { credentials: Credentials::default(), pid, job: None }
    }

    fn names(range: std::ops::Range<u32>) -> Vec<Vec<u8>> {
        range.map(|number| number.to_be_bytes().to_vec()).collect()
    }

    fn batch(ahead: &mut StatAhead, pid: u32, number: u32) -> usize {
        match ahead.plan(&caller(pid), &(9, number.to_be_bytes().into()), now(), |_| true) {
            Plan::Batch(names) => names.len(),
            _ => 0,
        }
    }

    #[test]
    fn batches_grow_and_fetch_each_name_once() {
        let mut ahead = StatAhead::default();
        ahead.listed(&caller(1), 9, names(0..3_000), true);
        assert_eq!(batch(&mut ahead, 2, 0), 0, "another thread");
        assert_eq!(
            [0, 0, 32, 160, 672, 5_000].map(|at| batch(&mut ahead, 1, at)),
            [32, 0, 128, 512, 1_000, 0]
        );
        assert!(!ahead.end(1));
        assert_eq!(batch(&mut ahead, 1, 2_000), 0);
    }

    #[test]
    fn memory_is_bounded() {
        let mut ahead = StatAhead::default();
        for page in 0..400 {
            ahead.listed(&caller(1 + page % 50), 9, names(page * 1_000..(page + 1) * 1_000), false);
            ahead.listed(&caller(100), 9, names(page * 1_000..(page + 1) * 1_000), false);
        }
        let listings = ahead.0.iter().flat_map(|reader| &reader.listings);
        assert_eq!(listings.map(|listing| listing.names.len()).sum::<usize>(), NAMES_MAX);
        assert!(ahead.0.len() <= THREADS_MAX);
    }
}
