//! One copy by several threads. It completes within the call, so no task sees a part of it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use super::threads::Threads;
use crate::file::copy::copy;

/// A part takes a few microseconds, and the caller may have to wait for one.
const PART_BYTES: usize = 32 << 10;
/// The caller spins for about as long before it sleeps.
const SPINS_MAX: u32 = 200;

struct SharedCopy {
    to: usize,
    from: usize,
    len: usize,
    /// The offset of the first part that no thread has claimed.
    next: AtomicUsize,
    /// A thread holds this for reading while it claims and copies parts.
    in_progress: RwLock<()>,
}

impl SharedCopy {
    fn take_part(&self) {
        let _in_progress = self.in_progress.read();
        loop {
            let at = self.next.fetch_add(PART_BYTES, Ordering::Relaxed);
            if at >= self.len {
                return;
            }
            let len = PART_BYTES.min(self.len - at);
            let to = std::ptr::with_exposed_provenance_mut(self.to + at);
            let from = std::ptr::with_exposed_provenance(self.from + at);
            // SAFETY: only this thread has the part. `run` borrows both slices until all parts are
            // claimed and it has held `in_progress` for writing.
            unsafe {
                copy(
                    std::slice::from_raw_parts_mut(to, len),
                    std::slice::from_raw_parts(from, len),
                );
            };
        }
    }
}

/// Copies with the threads that are idle. The caller copies the parts for which they come too late.
pub(super) fn run(threads: &Threads, to: &mut [u8], from: &[u8]) {
    assert_eq!(to.len(), from.len());
    let work = Arc::new(SharedCopy {
        to: to.as_mut_ptr().expose_provenance(),
        from: from.as_ptr().expose_provenance(),
        len: from.len(),
        next: AtomicUsize::new(0),
        in_progress: RwLock::new(()),
    });
    let shared = work.clone();
    threads.share(from.len() / PART_BYTES - 1, &move || shared.take_part());
    super::parallel_part(|| work.take_part());
    for _ in 0..SPINS_MAX {
        if work.in_progress.try_write().is_ok() {
            return;
        }
        std::hint::spin_loop();
    }
    drop(work.in_progress.write());
}
