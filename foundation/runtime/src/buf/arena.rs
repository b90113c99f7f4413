//! A range of a pool's pages, and the slabs in them.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bitvec::array::BitArray;

use super::{SLAB_BYTES_MAX, SLAB_BYTES_MIN, class_bytes};

const CLASSES: usize = 9;
/// Ends the list of returned slabs.
const END: usize = usize::MAX;

/// In a divided pool, one reactor allocates from an arena and any thread frees to it. A freed slab
/// therefore goes onto a lock-free list, which the next allocation empties.
#[repr(align(128))]
pub(super) struct Arena {
    /// Byte offsets in the pool's region.
    range: Range<usize>,
    state: Mutex<State>,
    /// The most recently returned slab, in units of the smallest slab from the arena's start.
    returned: AtomicUsize,
    /// For each slab in that list, the next one. Empty if the pool has one arena.
    links: Box<[AtomicUsize]>,
}

struct State {
    pages: Vec<Page>,
    free_pages: Vec<usize>,
    /// Pages of each class with at least one free slab.
    partial: [Vec<usize>; CLASSES],
    used_bytes: u64,
    used_bytes_max: u64,
}

#[derive(Clone, Default)]
struct Page {
    class: usize,
    free_slabs: usize,
    /// A set bit is a free slab.
    free: BitArray<[u64; 4]>,
}

impl Arena {
    pub(super) fn new(range: Range<usize>, has_siblings: bool) -> Self {
        let count = range.len() / SLAB_BYTES_MAX;
        let state = State {
            pages: vec![Page::default(); count],
            free_pages: (0..count).rev().collect(),
            partial: Default::default(),
            used_bytes: 0,
            used_bytes_max: 0,
        };
        let slabs = if has_siblings { range.len() / SLAB_BYTES_MIN } else { 0 };
        let links = (0..slabs).map(|_| AtomicUsize::new(END)).collect();
        Self { range, state: Mutex::new(state), returned: AtomicUsize::new(END), links }
    }

    pub(super) fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Allocates a slab, and returns its offset in the region.
    pub(super) fn take(&self, class: usize) -> Option<usize> {
        Some(self.range.start + self.lock().take(class)?)
    }

    /// Frees the slab at `offset` in the region.
    pub(super) fn release(&self, offset: usize) {
        let offset = offset - self.range.start;
        if self.links.is_empty() {
            return self.lock().release(offset);
        }
        let slab = offset / SLAB_BYTES_MIN;
        self.returned.update(Ordering::SeqCst, Ordering::Relaxed, |first| {
            self.links[slab].store(first, Ordering::Relaxed);
            slab
        });
    }

    /// The bytes in allocated slabs, now and at most.
    pub(super) fn used_bytes(&self) -> (u64, u64) {
        let state = self.lock();
        (state.used_bytes, state.used_bytes_max)
    }

    /// Locks the state, and frees the returned slabs.
    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if self.returned.load(Ordering::SeqCst) != END {
            let mut slab = self.returned.swap(END, Ordering::SeqCst);
            while slab != END {
                state.release(slab * SLAB_BYTES_MIN);
                slab = self.links[slab].load(Ordering::Relaxed);
            }
        }
        state
    }
}

impl State {
    fn take(&mut self, class: usize) -> Option<usize> {
        if self.partial[class].is_empty() {
            let page = self.free_pages.pop()?;
            let slabs = SLAB_BYTES_MAX / class_bytes(class);
            let entry = &mut self.pages[page];
            (entry.class, entry.free_slabs) = (class, slabs);
            for (word, bits) in entry.free.data.iter_mut().enumerate() {
                let left = slabs.saturating_sub(word * 64).min(64);
                *bits = if left == 64 { u64::MAX } else { (1_u64 << left) - 1 };
            }
            self.partial[class].push(page);
        }
        let page = *self.partial[class].last()?;
        let entry = &mut self.pages[page];
        // Searches and fills use whole words. Those of `bitvec` take a third more instructions.
        let word = entry.free.data.iter().position(|bits| *bits != 0)?;
        let slab = word * 64 + entry.free.data[word].trailing_zeros() as usize;
        entry.free.set(slab, false);
        entry.free_slabs -= 1;
        if entry.free_slabs == 0 {
            self.partial[class].pop();
        }
        self.used_bytes += class_bytes(class) as u64;
        self.used_bytes_max = self.used_bytes_max.max(self.used_bytes);
        Some(page * SLAB_BYTES_MAX + slab * class_bytes(class))
    }

    fn release(&mut self, offset: usize) {
        let page = offset / SLAB_BYTES_MAX;
        let entry = &mut self.pages[page];
        let (class, bytes) = (entry.class, class_bytes(entry.class));
        let slab = offset % SLAB_BYTES_MAX / bytes;
        let was_free = entry.free.replace(slab, true);
        assert!(!was_free, "double free of a slab");
        entry.free_slabs += 1;
        if entry.free_slabs == SLAB_BYTES_MAX / bytes {
            self.partial[class].retain(|other| *other != page);
            self.free_pages.push(page);
        } else if entry.free_slabs == 1 {
            self.partial[class].push(page);
        }
        self.used_bytes -= bytes as u64;
    }
}
