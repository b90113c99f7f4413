//! A map that counts its bytes, and evicts by the CLOCK algorithm.
//!
//! The hand moves in the order of the keys. Unlike LRU, that keeps part of a data set which is too
//! large and is read in cycles.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::invariant::holds;

struct Slot<V> {
    value: V,
    bytes: usize,
    was_used: bool,
}

pub struct ClockMap<K, V> {
    slots: BTreeMap<K, Slot<V>>,
    hand: Bound<K>,
    bytes: usize,
}

impl<K, V> Default for ClockMap<K, V> {
    fn default() -> Self {
        Self { slots: BTreeMap::new(), hand: Bound::Unbounded, bytes: 0 }
    }
}

impl<K: Ord + Clone, V> ClockMap<K, V> {
    /// The map's own bytes per entry. The nodes of a B-tree may be half empty.
    pub const SLOT_BYTES: usize = 2 * size_of::<(K, Slot<V>)>();

    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn get(&mut self, key: &K) -> Option<&V> {
        let slot = self.slots.get_mut(key)?;
        slot.was_used = true;
        Some(&slot.value)
    }

    /// The entries with smaller keys, in descending order.
    pub fn before(&self, key: &K) -> impl Iterator<Item = (&K, &V)> {
        self.slots.range(..key).rev().map(|(key, slot)| (key, &slot.value))
    }

    pub fn insert(&mut self, key: K, value: V, bytes: usize) {
        let replaced = self.slots.insert(key, Slot { value, bytes, was_used: true });
        self.bytes += bytes;
        if let Some(slot) = replaced {
            self.subtract(slot.bytes);
        }
    }

    pub fn remove(&mut self, key: &K) {
        if let Some(slot) = self.slots.remove(key) {
            self.subtract(slot.bytes);
        }
    }

    /// Accounts for an entry that has left the map.
    fn subtract(&mut self, bytes: usize) {
        let is_counted = holds(bytes <= self.bytes, "a map counts the bytes of each entry");
        self.bytes = self.bytes.saturating_sub(bytes);
        let has_no_leak = !self.slots.is_empty() || self.bytes == 0;
        if !is_counted || !holds(has_no_leak, "an empty map counts no bytes") {
            *self = Self::default();
        }
    }

    /// Evicts one entry. Returns false if all are pinned.
    pub fn evict(&mut self, is_pinned: impl Fn(&V) -> bool) -> bool {
        // The rest of this turn, one turn that clears the marks, and one that finds a victim.
        for _ in 0..3 {
            let start = std::mem::replace(&mut self.hand, Bound::Unbounded);
            let victim = self.slots.range_mut((start, Bound::Unbounded)).find_map(|(key, slot)| {
                let stays = std::mem::take(&mut slot.was_used) || is_pinned(&slot.value);
                (!stays).then(|| key.clone())
            });
            if let Some(key) = victim {
                self.remove(&key);
                self.hand = Bound::Excluded(key);
                return true;
            }
        }
        false
    }
}
