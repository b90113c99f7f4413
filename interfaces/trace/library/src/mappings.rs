//! The latest shared mappings of traced files, so that msync(2) has a file.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};

use bb_spool::{Event, Operation};

use crate::descriptors::Descriptor;
use crate::path::Path;
use crate::spool::Spool;

const MAPPINGS_MAX: usize = 256;

struct Mapping {
    /// The file's number in the spool, or 0. It outlives the descriptor.
    file: AtomicU32,
    start: AtomicUsize,
    len: AtomicUsize,
    offset: AtomicU64,
}

static MAPPINGS: [Mapping; MAPPINGS_MAX] = [const {
    Mapping {
        file: AtomicU32::new(0),
        start: AtomicUsize::new(0),
        len: AtomicUsize::new(0),
        offset: AtomicU64::new(0),
    }
}; MAPPINGS_MAX];
static COUNT: AtomicUsize = AtomicUsize::new(0);

/// A child's spool has seen no name yet.
pub fn forget_all() {
    MAPPINGS.iter().take(COUNT.swap(0, Relaxed)).for_each(|mapping| mapping.file.store(0, Relaxed));
}

/// Records the event of a new mapping, which replaces the oldest.
#[inline(never)]
pub fn record(spool: Spool, descriptor: Descriptor, event: Event, (start, len): (usize, usize)) {
    let (mut path, file) = (Path::new(), spool.new_file_number());
    if descriptor.copy_path(&mut path) && spool.push(Event { file, ..event }, path.bytes()) {
        let mapping = &MAPPINGS[COUNT.fetch_add(1, Relaxed) % MAPPINGS_MAX];
        if let file @ 1.. = mapping.file.swap(0, Relaxed) {
            spool.push(Event { operation: Operation::Forget, file, ..Event::default() }, b"");
        }
        mapping.start.store(start, Relaxed);
        mapping.len.store(len, Relaxed);
        mapping.offset.store(event.offset, Relaxed);
        mapping.file.store(file, Release);
    }
}

/// The file and the offset that are mapped at an address.
pub fn find(address: usize) -> Option<(u32, u64)> {
    (0..COUNT.load(Relaxed)).rev().take(MAPPINGS_MAX).find_map(|at| {
        let mapping = &MAPPINGS[at % MAPPINGS_MAX];
        let (file, distance) =
            (mapping.file.load(Acquire), address.checked_sub(mapping.start.load(Relaxed))?);
        (file != 0 && distance < mapping.len.load(Relaxed))
            .then(|| (file, mapping.offset.load(Relaxed) + distance as u64))
    })
}
