//! A map of bounded size that forgets the entries that are not used.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bb_runtime::Instant;

/// A generation ends early at this size.
const GENERATION_ENTRIES_MAX: usize = 16_384;

/// An entry lasts for one to two generations.
pub struct RecentMap<K, V> {
    generation: Duration,
    /// The start of the current generation, its entries, and those of the previous one.
    state: RefCell<(Instant, [BTreeMap<K, V>; 2])>,
}

impl<K: Ord, V: Clone> RecentMap<K, V> {
    /// Creates an empty map.
    pub fn new(generation: Duration) -> Self {
        Self { generation, state: RefCell::default() }
    }

    fn with<T>(&self, now: Instant, visit: impl FnOnce(&mut [BTreeMap<K, V>; 2]) -> T) -> T {
        let (began, maps) = &mut *self.state.borrow_mut();
        let age = now.since(*began);
        if age >= self.generation || maps[0].len() >= GENERATION_ENTRIES_MAX {
            (*began, maps[1]) = (now, std::mem::take(&mut maps[0]));
            if age >= 2 * self.generation {
                maps[1].clear();
            }
        }
        visit(maps)
    }

    /// Looks up an entry without prolonging it.
    pub fn get(&self, key: &K, now: Instant) -> Option<V> {
        self.with(now, |maps| maps.iter().find_map(|map| map.get(key)).cloned())
    }

    /// Looks up or creates an entry, and prolongs it.
    pub fn keep(&self, key: K, now: Instant, create: impl FnOnce() -> V) -> V {
        self.with(now, |[current, previous]| {
            let entry = current.entry(key);
            entry.or_insert_with_key(|key| previous.remove(key).unwrap_or_else(create)).clone()
        })
    }
}
