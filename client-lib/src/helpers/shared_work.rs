//! One piece of work by several threads. It completes within the call, so no task sees a part of it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use super::threads::Threads;
use crate::file::copy::copy;

/// A part takes a few microseconds, and the caller may have to wait for one.
const COPY_PART_BYTES: usize = 32 << 10;
/// The caller spins for about as long before it sleeps.
const SPINS_MAX: u32 = 200;

type Work<'a> = &'a (dyn Fn(usize) + Sync);

struct SharedWork {
    /// The address of the caller's [`Work`].
    work: usize,
    parts: usize,
    /// The first part that no thread has claimed.
    next: AtomicUsize,
    /// A thread holds this for reading while it claims and runs parts.
    in_progress: RwLock<()>,
    has_panicked: AtomicBool,
}

impl SharedWork {
    fn take_part(&self) {
        let _in_progress = self.in_progress.read();
        loop {
            let part = self.next.fetch_add(1, Ordering::Relaxed);
            if part >= self.parts {
                return;
            }
            // SAFETY: `run` borrows the work until all parts are claimed and it has held
            // `in_progress` for writing. A panic does not end it earlier, because it is caught here.
            let work = unsafe { *std::ptr::with_exposed_provenance::<Work<'_>>(self.work) };
            if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(part))).is_err() {
                self.has_panicked.store(true, Ordering::Relaxed);
            }
        }
    }

    fn wait(&self) {
        for _ in 0..SPINS_MAX {
            if self.in_progress.try_write().is_ok() {
                return;
            }
            std::hint::spin_loop();
        }
        drop(self.in_progress.write());
    }
}

/// Calls `work` once for each number below `parts`, with the threads that are idle. The caller runs
/// the parts for which they come too late.
pub(super) fn run(threads: &Threads, parts: usize, work: Work<'_>) {
    let own = Arc::new(SharedWork {
        work: std::ptr::from_ref(&work).expose_provenance(),
        parts,
        next: AtomicUsize::new(0),
        in_progress: RwLock::new(()),
        has_panicked: AtomicBool::new(false),
    });
    let shared = own.clone();
    threads.share(parts.saturating_sub(1), &move || shared.take_part());
    super::parallel_part(|| own.take_part());
    own.wait();
    assert!(!own.has_panicked.load(Ordering::Relaxed), "a part of the work has panicked");
}

/// Copies with the threads that are idle.
pub(super) fn run_copy(threads: &Threads, to: &mut [u8], from: &[u8]) {
    assert_eq!(to.len(), from.len());
    let destination = to.as_mut_ptr().expose_provenance();
    run(threads, from.len().div_ceil(COPY_PART_BYTES), &|part| {
        let start = part * COPY_PART_BYTES;
        let source = &from[start..from.len().min(start + COPY_PART_BYTES)];
        let to = std::ptr::with_exposed_provenance_mut(destination + start);
        // SAFETY: only this thread has the part, and `to` is borrowed until `run` returns.
        copy(unsafe { std::slice::from_raw_parts_mut(to, source.len()) }, source);
    });
}
