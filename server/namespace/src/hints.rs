//! A small table of facts that may be forgotten at any time.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// A cache of hints is emptied at this size.
const HINTS_MAX: usize = 16_384;

/// Remembers facts that a request can establish again.
pub(crate) struct Hints<K, V>(RefCell<BTreeMap<K, V>>);

impl<K, V> Default for Hints<K, V> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: Ord, V: Clone> Hints<K, V> {
    pub fn get(&self, key: &K) -> Option<V> {
        self.0.borrow().get(key).cloned()
    }

    pub fn set(&self, key: K, value: V) {
        let mut hints = self.0.borrow_mut();
        if hints.len() >= HINTS_MAX {
            hints.clear();
        }
        hints.insert(key, value);
    }

    pub fn remove(&self, key: &K) {
        self.0.borrow_mut().remove(key);
    }
}
