//! Hints about paths at which this client has found a file.

use std::cell::Cell;

use bb_erasure::crc32c;

const SLOTS: usize = 1024;

/// A fixed 4 KiB table of recently seen paths. Hashes may collide, and a path that another client
/// removed stays in the table. A hint therefore only selects which request to try first.
pub(crate) struct NameHints([Cell<u32>; SLOTS]);

impl Default for NameHints {
    fn default() -> Self {
        Self([const { Cell::new(0) }; SLOTS])
    }
}

impl NameHints {
    /// Records that a file exists at `path`.
    pub fn add(&self, path: &[u8]) {
        let (slot, mark) = self.slot(path);
        slot.set(mark);
    }

    /// Records that `path` was removed.
    pub fn remove(&self, path: &[u8]) {
        let (slot, mark) = self.slot(path);
        if slot.get() == mark {
            slot.set(0);
        }
    }

    /// True if a file existed at `path` when this client last saw it.
    pub fn has(&self, path: &[u8]) -> bool {
        let (slot, mark) = self.slot(path);
        slot.get() == mark
    }

    fn slot(&self, path: &[u8]) -> (&Cell<u32>, u32) {
        let hash = crc32c(path);
        (&self.0[hash as usize % SLOTS], hash | 1)
    }
}

#[cfg(test)]
mod tests {
    use super::NameHints;

    #[test]
    fn hints_last_until_removed_or_displaced() {
        let known = NameHints::default();
        assert!(!known.has(b"/a"));
        known.add(b"/a");
        assert!(known.has(b"/a") && !known.has(b"/b"));
        known.remove(b"/b");
        assert!(known.has(b"/a"));
        known.remove(b"/a");
        assert!(!known.has(b"/a"));
        for name in 0..100_000_u32 {
            known.add(&name.to_le_bytes());
        }
        assert!((0..100_000_u32).filter(|name| known.has(&name.to_le_bytes())).count() <= 1100);
    }
}
