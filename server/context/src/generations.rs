//! A table that forgets its oldest entries.

use std::collections::BTreeMap;

/// Keeps at least the last `capacity` entries that were inserted, and at most twice as many.
pub struct Generations<K, V> {
    young: BTreeMap<K, V>,
    old: BTreeMap<K, V>,
}

impl<K, V> Default for Generations<K, V> {
    fn default() -> Self {
        Self { young: BTreeMap::new(), old: BTreeMap::new() }
    }
}

impl<K: Ord, V> Generations<K, V> {
    /// The value of `key`, unless it has been forgotten.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    /// Inserts or replaces an entry, which becomes the newest one.
    pub fn insert(&mut self, key: K, value: V, capacity: usize) {
        self.old.remove(&key);
        self.young.insert(key, value);
        if self.young.len() >= capacity {
            self.old = std::mem::take(&mut self.young);
        }
    }

    /// Forgets an entry.
    pub fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_entries_stay_and_the_size_is_bounded() {
        let mut table = Generations::default();
        for key in 0..100 {
            table.insert(key, (), 8);
            assert!((key.max(7) - 7..=key).all(|recent| table.get(&recent).is_some()));
            assert!(table.young.len() + table.old.len() < 16);
        }
    }
}
