//! Stores encoded answers up to a number of bytes, and evicts the least recently used.

use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::lease::Answer;
use bb_proto::meta::{decode, encode};

/// The memory of an entry in both maps and in the allocator, without its bytes.
const ENTRY_BYTES: usize = 256;

/// An answer and the payload of its reply.
pub(super) type Filled = (Answer, Rc<[u8]>);

struct Entry {
    answer: Box<[u8]>,
    contents: Rc<[u8]>,
    used: u64,
}

impl Entry {
    fn bytes(&self, query: &[u8]) -> u64 {
        (ENTRY_BYTES + query.len() + self.answer.len() + self.contents.len()) as u64
    }
}

#[derive(Default)]
pub(super) struct AnswerCache {
    entries: BTreeMap<Rc<[u8]>, Entry>,
    by_use: BTreeMap<u64, Rc<[u8]>>,
    clock: u64,
    bytes: u64,
    bytes_max: u64,
}

impl AnswerCache {
    pub fn new(bytes_max: u64) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn get(&mut self, query: &[u8]) -> Option<Filled> {
        let entry = self.entries.get_mut(query)?;
        let query = self.by_use.remove(&entry.used)?;
        self.clock += 1;
        entry.used = self.clock;
        self.by_use.insert(self.clock, query);
        Some((decode(&entry.answer).ok()?, entry.contents.clone()))
    }

    pub fn insert(&mut self, query: &[u8], (answer, contents): &Filled) {
        self.remove(query);
        self.clock += 1;
        let entry =
            Entry { answer: encode(answer).into(), contents: contents.clone(), used: self.clock };
        self.bytes += entry.bytes(query);
        let query: Rc<[u8]> = query.into();
        self.by_use.insert(self.clock, query.clone());
        self.entries.insert(query, entry);
        while self.bytes > self.bytes_max
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, query: &[u8]) {
        if let Some(entry) = self.entries.remove(query) {
            self.by_use.remove(&entry.used);
            self.bytes -= entry.bytes(query);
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
        assert_eq!(cache.entries.len(), cache.by_use.len());
    }
}
