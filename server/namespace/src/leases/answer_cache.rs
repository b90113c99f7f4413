//! Stores encoded answers up to a number of bytes, and evicts the least recently used.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;

use bb_proto::lease::Answer;
use bb_proto::meta::{decode, encode};
use lru::LruCache;
use xxhash_rust::xxh3::xxh3_64;

/// The memory of an entry in both tables and in the allocator, without its bytes.
const ENTRY_BYTES: usize = 320;
/// The most names in a page. A client that needs only one of them gets about 15 KB in vain.
const PAGE_NAMES: usize = 64;

/// An answer and the payload of its reply.
pub(super) type Filled = (Answer, Rc<[u8]>);

/// The parts of a query that determine its answer.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    /// All parts but the name.
    scope: Box<[u8]>,
    hash: u64,
    pub name: Box<[u8]>,
}

impl Key {
    pub fn new(scope: Vec<u8>, name: &[u8]) -> Rc<Self> {
        Rc::new(Self { scope: scope.into(), hash: xxh3_64(name), name: name.into() })
    }

    /// A number that two keys rarely share.
    pub fn digest(&self) -> u128 {
        u128::from(xxh3_64(&self.scope)) << 64 | u128::from(self.hash)
    }
}

struct Entry {
    answer: Box<[u8]>,
    contents: Rc<[u8]>,
}

impl Entry {
    fn bytes(&self, key: &Key) -> u64 {
        let key_bytes = key.scope.len() + key.name.len();
        (ENTRY_BYTES + key_bytes + self.answer.len() + self.contents.len()) as u64
    }
}

pub(super) struct AnswerCache {
    entries: LruCache<Rc<Key>, Entry>,
    keys: BTreeSet<Rc<Key>>,
    bytes: u64,
    bytes_max: u64,
}

impl AnswerCache {
    pub fn new(bytes_max: u64) -> Self {
        Self { entries: LruCache::unbounded(), keys: BTreeSet::new(), bytes: 0, bytes_max }
    }

    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn get(&mut self, key: &Rc<Key>) -> Option<Filled> {
        let entry = self.entries.get(key)?;
        Some((decode(&entry.answer).ok()?, entry.contents.clone()))
    }

    pub fn insert(&mut self, key: &Rc<Key>, answer: &Answer, contents: Rc<[u8]>) {
        self.remove(key);
        let entry = Entry { answer: encode(answer).into(), contents };
        self.bytes += entry.bytes(key);
        self.entries.put(key.clone(), entry);
        self.keys.insert(key.clone());
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.entries.peek_lru().map(|(oldest, _)| oldest.clone())
        {
            self.remove(&oldest);
        }
        assert_eq!(self.entries.len(), self.keys.len(), "both tables have each key");
    }

    pub fn remove(&mut self, key: &Rc<Key>) {
        if let Some(entry) = self.entries.pop(key) {
            self.bytes -= entry.bytes(key);
            self.keys.remove(key);
        }
    }

    /// The other keys in the *page* of `key`: those of its scope whose hashes share a prefix, which
    /// is as short as possible. Pages do not overlap, so a client that misses names in random order
    /// gets each answer once.
    pub fn page_of(&self, key: &Rc<Key>) -> Vec<Rc<Key>> {
        let is_in_scope = |other: &&Rc<Key>| other.scope == key.scope;
        let before = self.keys.range::<Key, _>(..&**key).rev();
        let after = self.keys.range::<Key, _>((Excluded(&**key), Unbounded));
        let mut near: Vec<&Rc<Key>> = before.take_while(is_in_scope).take(PAGE_NAMES).collect();
        near.extend(after.take_while(is_in_scope).take(PAGE_NAMES));
        let mut prefix_bits = 0;
        while near.len() >= PAGE_NAMES {
            prefix_bits += 1;
            near.retain(|other| (other.hash ^ key.hash).leading_zeros() >= prefix_bits);
        }
        near.into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(scope: u8, name: u32) -> Rc<Key> {
        Key::new(vec![scope], &name.to_le_bytes())
    }

    #[test]
    fn answer_cache_stays_bounded_and_keeps_the_answer_in_use() {
        let (mut cache, filled): (_, Filled) =
            (AnswerCache::new(1 << 20), (Answer::default(), [7; 100].into()));
        let hot = key(1, 0);
        cache.insert(&hot, &filled.0, filled.1.clone());
        for name in 0..100_000_u32 {
            cache.insert(&key(0, name / 2), &filled.0, filled.1.clone());
            assert!(cache.bytes() <= 1 << 20 && cache.get(&hot).is_some());
        }
        assert!(cache.get(&key(0, 0)).is_none());
        assert_eq!(cache.get(&key(0, 48_000)), Some(filled));
        let bytes: u64 = cache.entries.iter().map(|(key, entry)| entry.bytes(key)).sum();
        assert_eq!(cache.bytes(), bytes);
    }

    #[test]
    fn pages_divide_a_scope_without_overlap() {
        for names in [1, 64, 65, 5_000] {
            let mut cache = AnswerCache::new(u64::MAX);
            for (scope, name) in (0..3).flat_map(|scope| (0..names).map(move |name| (scope, name)))
            {
                cache.insert(&key(scope, name), &Answer::default(), Rc::default());
            }
            let mut seen = BTreeSet::new();
            let mut pages = 0;
            for missed in (0..names).map(|name| key(1, name)) {
                if seen.insert(missed.clone()) {
                    let page = cache.page_of(&missed);
                    assert!(page.len() < PAGE_NAMES);
                    assert!(page.into_iter().all(|other| seen.insert(other)));
                    pages += 1;
                }
            }
            assert_eq!(seen.len(), names as usize);
            assert!(pages <= 1 + names / 32, "{pages} pages for {names} names");
        }
    }
}
