//! Hints about paths at which this client has found a file.

use std::cell::Cell;

use bb_erasure::crc32c;

const PLACES: usize = 1024;

/// A fixed 4 KiB table of recently seen paths. Hashes may collide, and a path that another client
/// removed stays in the table. A hint therefore only selects which request to try first.
pub(crate) struct KnownNames([Cell<u32>; PLACES]);

impl Default for KnownNames {
    fn default() -> Self {
        Self([const { Cell::new(0) }; PLACES])
    }
}

impl KnownNames {
    /// Records that a file exists at `path`.
    pub fn add(&self, path: &[u8]) {
        let (place, mark) = self.place(path);
        place.set(mark);
    }

    /// Records that `path` was removed.
    pub fn remove(&self, path: &[u8]) {
        let (place, mark) = self.place(path);
        if place.get() == mark {
            place.set(0);
        }
    }

    /// True if a file existed at `path` when this client last saw it.
    pub fn has(&self, path: &[u8]) -> bool {
        let (place, mark) = self.place(path);
        place.get() == mark
    }

    fn place(&self, path: &[u8]) -> (&Cell<u32>, u32) {
        let hash = crc32c(path);
        (&self.0[hash as usize % PLACES], hash | 1)
    }
}

#[cfg(test)]
mod tests {
    use super::KnownNames;

    #[test]
    fn names_are_known_until_they_are_removed_or_another_takes_their_place() {
        let known = KnownNames::default();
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
