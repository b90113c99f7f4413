//! Stores encoded answers up to a number of bytes, and evicts the least recently used.

use std::rc::Rc;

use bb_proto::lease::Answer;
use bb_proto::meta::{decode, encode};
use lru::LruCache;

/// The memory of an entry in the table and in the allocator, without its bytes.
const ENTRY_BYTES: usize = 256;

/// An answer and the payload of its reply.
pub(super) type Filled = (Answer, Rc<[u8]>);

struct Entry {
    answer: Box<[u8]>,
    contents: Rc<[u8]>,
}

impl Entry {
    fn bytes(&self, query: &[u8]) -> u64 {
        (ENTRY_BYTES + query.len() + self.answer.len() + self.contents.len()) as u64
    }
}

pub(super) struct AnswerCache {
    entries: LruCache<Box<[u8]>, Entry>,
    bytes: u64,
    bytes_max: u64,
}

impl AnswerCache {
    pub fn new(bytes_max: u64) -> Self {
        Self { entries: LruCache::unbounded(), bytes: 0, bytes_max }
    }

    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn get(&mut self, query: &[u8]) -> Option<Filled> {
        let entry = self.entries.get(query)?;
        Some((decode(&entry.answer).ok()?, entry.contents.clone()))
    }

    pub fn insert(&mut self, query: &[u8], (answer, contents): &Filled) {
        let entry = Entry { answer: encode(answer).into(), contents: contents.clone() };
        self.bytes += entry.bytes(query);
        if let Some(replaced) = self.entries.put(query.into(), entry) {
            self.bytes -= replaced.bytes(query);
        }
        while self.bytes > self.bytes_max
            && let Some((query, oldest)) = self.entries.pop_lru()
        {
            self.bytes -= oldest.bytes(&query);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_cache_stays_bounded_and_keeps_the_answer_in_use() {
        let (mut cache, filled) = (AnswerCache::new(1 << 20), (Answer::default(), [7; 100].into()));
        cache.insert(b"hot", &filled);
        for name in 0..100_000_u32 {
            cache.insert(&(name / 2).to_le_bytes(), &filled);
            assert!(cache.bytes() <= 1 << 20 && cache.get(b"hot").is_some());
        }
        assert!(cache.get(&0_u32.to_le_bytes()).is_none());
        assert_eq!(cache.get(&48_000_u32.to_le_bytes()), Some(filled));
        let bytes: u64 = cache.entries.iter().map(|(query, entry)| entry.bytes(query)).sum();
        assert_eq!(cache.bytes(), bytes);
    }
}
