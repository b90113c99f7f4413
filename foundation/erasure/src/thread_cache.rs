//! Per-thread caches that stay usable during thread exit.

use std::cell::RefCell;
use std::thread::LocalKey;

/// Runs `work` with this thread's cached value for `key`.
///
/// An exiting thread may call this after its thread-locals are destroyed: `exit` destroys those of
/// the main thread before it runs the program's handlers, which may close files. `work` then gets a
/// default value.
pub(crate) fn with_thread_cache<T: Default, R>(
    key: &'static LocalKey<RefCell<T>>,
    work: impl FnOnce(&mut T) -> R,
) -> R {
    let mut cached = key.try_with(RefCell::take).unwrap_or_default();
    let result = work(&mut cached);
    let _ = key.try_with(|cell| cell.replace(cached));
    result
}
