//! Bytes of parity groups kept for reading. Groups never change, so nothing here is ever out of
//! date; what a file's bytes are is for its fragment map to say. Bytes of the backing file system are
//! kept under the page of that map which they were read for.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bb_pgio::Piece;
use bb_proto::PgId;
use bb_runtime::BufPool;
use bb_runtime::sync::Notify;
use rustc_hash::FxHashMap;

/// Size of the pieces that are kept, in bytes.
pub(crate) const SEGMENT_BYTES: usize = 256 << 10;

/// Pieces of which it is remembered, at the most, that they were read: more than one turn of read-ahead
/// fetches.
const READ_REMEMBERED: u64 = 128;

/// So few stamps are never looked through for those that count no more.
const STAMPS_MIN: usize = 256;

/// What a piece is of.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Whole {
    Group(PgId),
    /// A file from `offset` on, under the page of its map with this number.
    Backing {
        page: u64,
        offset: u64,
    },
}

/// A piece.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Key {
    of: Whole,
    from: u32,
    len: u32,
}

impl Key {
    /// `len` bytes from `from` of the group's data. No group is as large as a `u32` can say.
    pub fn new(pg: PgId, from: usize, len: usize) -> Self {
        let small = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
        Self { of: Whole::Group(pg), from: small(from), len: small(len) }
    }

    /// A range of a file on the backing file system, for a page of its map.
    pub fn backing(page: u64, range: &Range<u64>) -> Self {
        let len = u32::try_from(range.end - range.start).unwrap_or(u32::MAX);
        Self { of: Whole::Backing { page, offset: range.start }, from: 0, len }
    }

    /// The segment that `at` lies in, of a group with `data_bytes`.
    pub fn segment(pg: PgId, at: usize, data_bytes: usize) -> Self {
        let from = at - at % SEGMENT_BYTES;
        Self::new(pg, from, SEGMENT_BYTES.min(data_bytes.saturating_sub(from)))
    }

    /// True for a whole one.
    pub const fn is_segment(&self) -> bool {
        self.len() == SEGMENT_BYTES && self.from().is_multiple_of(SEGMENT_BYTES)
    }

    /// Where in the group's data, in bytes.
    pub const fn from(&self) -> usize {
        self.from as usize
    }

    /// Bytes.
    pub const fn len(&self) -> usize {
        self.len as usize
    }

    /// The same as a range.
    pub const fn range(&self) -> Range<usize> {
        self.from()..self.from() + self.len()
    }
}

enum Entry {
    Here {
        pieces: Rc<Vec<Piece>>,
        bytes: u64,
        stamp: u64,
        taken: usize,
    },
    Coming(Notify),
    /// Of a stream: all of it was read, and it went.
    Read,
}

/// Pieces, least recently used first out.
pub(crate) struct PgCache {
    pool: BufPool,
    /// Limit of the memory that they take, which is more than what is in them.
    limit_bytes: u64,
    used_bytes: Cell<u64>,
    used_bytes_max: Cell<u64>,
    stamp: Cell<u64>,
    page: Cell<u64>,
    entries: RefCell<FxHashMap<Key, Entry>>,
    /// By stamp, also those that have got a later one, or are gone.
    order: RefCell<VecDeque<(u64, Key)>>,
    /// Those of which it is remembered that they were read, the latest last.
    read: RefCell<VecDeque<Key>>,
}

/// Somebody fetches a piece. Dropped without [`Fetching::done`], others fetch it themselves.
pub(crate) struct Fetching {
    cache: Rc<PgCache>,
    key: Key,
}

impl PgCache {
    /// Pieces in buffers of `pool`.
    pub fn new(pool: BufPool, limit_bytes: u64) -> Rc<Self> {
        Rc::new(Self {
            pool,
            limit_bytes,
            used_bytes: Cell::new(0),
            used_bytes_max: Cell::new(0),
            stamp: Cell::new(0),
            page: Cell::new(0),
            entries: RefCell::default(),
            order: RefCell::default(),
            read: RefCell::default(),
        })
    }

    /// A number that no page of a map has had.
    pub fn next_page(&self) -> u64 {
        self.page.replace(self.page.get() + 1)
    }

    /// The latest stamp from now on is this piece's.
    fn stamp(&self, key: Key) -> u64 {
        self.stamp.set(self.stamp.get() + 1);
        self.order.borrow_mut().push_back((self.stamp.get(), key));
        self.stamp.get()
    }

    /// Forgets stamps that count no more, once they are most of all.
    fn tidy(&self, entries: &FxHashMap<Key, Entry>) {
        let mut order = self.order.borrow_mut();
        if order.len() > STAMPS_MIN.max(2 * entries.len()) {
            order.retain(|(stamp, key)| has_stamp(entries, *key, *stamp));
        }
    }

    /// The piece, if it is here.
    pub fn peek(&self, key: Key) -> Option<Rc<Vec<Piece>>> {
        let mut entries = self.entries.borrow_mut();
        let Some(Entry::Here { pieces, stamp, .. }) = entries.get_mut(&key) else { return None };
        *stamp = self.stamp(key);
        let pieces = pieces.clone();
        self.tidy(&entries);
        Some(pieces)
    }

    /// True if the piece is here or on its way.
    pub fn knows(&self, key: Key) -> bool {
        matches!(self.entries.borrow().get(&key), Some(Entry::Here { .. } | Entry::Coming(_)))
    }

    /// Who fetches the piece, if it is on its way.
    pub fn coming(&self, key: Key) -> Option<Notify> {
        match self.entries.borrow().get(&key)? {
            Entry::Coming(notify) => Some(notify.clone()),
            Entry::Here { .. } | Entry::Read => None,
        }
    }

    /// The caller fetches the piece, unless it is here or on its way.
    pub fn claim(self: &Rc<Self>, key: Key) -> Option<Fetching> {
        (self.peek(key).is_none() && !self.knows(key)).then(|| self.begin(key))
    }

    /// The piece, once it has come; where nobody brings it, the caller does.
    pub async fn get_or_claim(self: &Rc<Self>, key: Key) -> Result<Rc<Vec<Piece>>, Fetching> {
        while let Some(coming) = self.coming(key) {
            coming.notified().await;
        }
        self.peek(key).ok_or_else(|| self.begin(key))
    }

    fn begin(self: &Rc<Self>, key: Key) -> Fetching {
        self.entries.borrow_mut().insert(key, Entry::Coming(Notify::new()));
        Fetching { cache: self.clone(), key }
    }

    /// True for what is read through rather than kept: of so much, nothing would be here any more when it
    /// is read again.
    pub const fn is_stream(&self, file_bytes: u64) -> bool {
        file_bytes > self.limit_bytes
    }

    /// So many bytes of a piece of a stream were read. It goes with the last of them: its memory, which
    /// the processor still has at hand, takes what is fetched next.
    pub fn took(&self, key: Key, len: usize) {
        let mut entries = self.entries.borrow_mut();
        let Some(entry) = entries.get_mut(&key) else { return };
        let Entry::Here { taken, bytes, .. } = entry else { return };
        *taken += len;
        if *taken < key.len() {
            return;
        }
        self.used_bytes.set(self.used_bytes.get() - *bytes);
        *entry = Entry::Read;
        let mut read = self.read.borrow_mut();
        read.push_back(key);
        // No more than the shortest stream has: who begins anew is not too late.
        if read.len() as u64 > READ_REMEMBERED.min(self.limit_bytes / SEGMENT_BYTES as u64)
            && let Some(old) = read.pop_front()
            && matches!(entries.get(&old), Some(Entry::Read))
        {
            entries.remove(&old);
        }
    }

    /// True if all of a piece was read just now: who wanted it ahead of that has come too late.
    pub fn was_read(&self, key: Key) -> bool {
        matches!(self.entries.borrow().get(&key), Some(Entry::Read))
    }

    /// The most that was kept.
    pub fn used_bytes_max(&self) -> u64 {
        self.used_bytes_max.get()
    }

    /// Gives up the least recently used piece. False if there is none.
    pub fn evict(&self) -> bool {
        let (mut entries, mut order) = (self.entries.borrow_mut(), self.order.borrow_mut());
        while let Some((stamp, key)) = order.pop_front() {
            if has_stamp(&entries, key, stamp)
                && let Some(Entry::Here { bytes, .. }) = entries.remove(&key)
            {
                self.used_bytes.set(self.used_bytes.get() - bytes);
                return true;
            }
        }
        false
    }
}

/// True if the piece is here, and was not used since it got this stamp.
fn has_stamp(entries: &FxHashMap<Key, Entry>, key: Key, wanted: u64) -> bool {
    matches!(entries.get(&key), Some(Entry::Here { stamp, .. }) if *stamp == wanted)
}

impl Fetching {
    /// It is here. It is not kept while somebody waits for memory, who has seen everything go that
    /// was kept before: nobody would give it up again for them.
    pub fn done(self, pieces: &Rc<Vec<Piece>>) {
        let bytes = pieces.iter().map(|p| p.bytes.slab_bytes() as u64).sum();
        self.done_with_share(pieces, bytes);
    }

    /// The same for pieces that take `bytes` of memory, as their share of what they lie in.
    pub fn done_with_share(self, pieces: &Rc<Vec<Piece>>, bytes: u64) {
        let cache = self.cache.clone();
        if cache.pool.is_waited_for() {
            return;
        }
        while cache.used_bytes.get() + bytes > cache.limit_bytes && cache.evict() {}
        if bytes > cache.limit_bytes {
            return;
        }
        let stamp = cache.stamp(self.key);
        let entry = Entry::Here { pieces: pieces.clone(), bytes, stamp, taken: 0 };
        let before = cache.entries.borrow_mut().insert(self.key, entry);
        cache.used_bytes.set(cache.used_bytes.get() + bytes);
        cache.used_bytes_max.set(cache.used_bytes_max.get().max(cache.used_bytes.get()));
        if let Some(Entry::Coming(notify)) = before {
            notify.notify_all();
        }
    }
}

impl Drop for Fetching {
    fn drop(&mut self) {
        let mut entries = self.cache.entries.borrow_mut();
        if matches!(entries.get(&self.key), Some(Entry::Coming(_)))
            && let Some(Entry::Coming(notify)) = entries.remove(&self.key)
        {
            drop(entries);
            notify.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(cache: &Rc<PgCache>, key: Key, bytes: u64) {
        let fetching = cache.claim(key).expect("not known");
        fetching.done_with_share(&Rc::default(), bytes);
    }

    fn key(number: usize) -> Key {
        Key::new(PgId::default(), number * 10, 10)
    }

    #[test]
    fn what_was_not_used_for_longest_goes_first_and_uses_take_no_memory() {
        let cache = PgCache::new(BufPool::new(2 << 20, false).expect("memory"), 100);
        (0..10).for_each(|number| put(&cache, key(number), 10));
        for _ in 0..10_000 {
            assert!(cache.peek(key(0)).is_some() && cache.peek(key(2)).is_some());
        }
        assert!(cache.order.borrow().len() <= STAMPS_MIN + 1);
        (10..13).for_each(|number| put(&cache, key(number), 10));
        let here: Vec<usize> = (0..13).filter(|number| cache.knows(key(*number))).collect();
        assert_eq!(here, [0, 2, 5, 6, 7, 8, 9, 10, 11, 12]);
        assert_eq!((cache.used_bytes.get(), cache.used_bytes_max()), (100, 100));
        assert_eq!((0..11).filter(|_| cache.evict()).count(), 10);
        assert_eq!(cache.used_bytes.get(), 0);
    }

    #[test]
    fn a_piece_of_a_stream_goes_when_all_of_it_was_read_and_can_come_again() {
        let limit = 3 * SEGMENT_BYTES as u64;
        let cache = PgCache::new(BufPool::new(2 << 20, false).expect("memory"), limit);
        let read = |number| {
            put(&cache, key(number), 10);
            cache.took(key(number), 4);
            assert!(cache.knows(key(number)) && !cache.was_read(key(number)));
            cache.took(key(number), 6);
            assert!(!cache.knows(key(number)) && cache.was_read(key(number)));
        };
        (0..5).for_each(read);
        let remembered: Vec<usize> = (0..5).filter(|number| cache.was_read(key(*number))).collect();
        assert_eq!(remembered, [2, 3, 4], "as many as the shortest stream has");
        assert_eq!((cache.entries.borrow().len(), cache.used_bytes.get()), (3, 0));
        put(&cache, key(3), 10);
        assert!(cache.knows(key(3)) && !cache.was_read(key(3)));
    }
}
