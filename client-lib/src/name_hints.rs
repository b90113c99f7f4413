//! Names that this client has found a file under.

use std::cell::Cell;

use bb_erasure::crc32c;

const PLACES: usize = 1024;

/// The newest names: 4 KiB, whatever their number. Two names may look the same, and one that was
/// removed by somebody else is still here: this says only which question to ask first.
pub(crate) struct KnownNames([Cell<u32>; PLACES]);

impl Default for KnownNames {
    fn default() -> Self {
        Self([const { Cell::new(0) }; PLACES])
    }
}

impl KnownNames {
    /// A file was there.
    pub fn add(&self, path: &[u8]) {
        let (place, mark) = self.place(path);
        place.set(mark);
    }

    /// The name was removed.
    pub fn remove(&self, path: &[u8]) {
        let (place, mark) = self.place(path);
        if place.get() == mark {
            place.set(0);
        }
    }

    /// True if a file was there when this client last heard of the name.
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
