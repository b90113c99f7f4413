//! What a thread keeps from one call to the next, to save work.

use std::cell::RefCell;
use std::thread::LocalKey;

/// Runs `work` with what this thread keeps under `key`.
///
/// A thread that is ending has lost it already, and may still call: `exit` destroys the main thread's
/// locals before it runs the program's own handlers, which close files. Then `work` begins with nothing.
pub(crate) fn with_kept<T: Default, R>(
    key: &'static LocalKey<RefCell<T>>,
    work: impl FnOnce(&mut T) -> R,
) -> R {
    let mut kept = key.try_with(RefCell::take).unwrap_or_default();
    let result = work(&mut kept);
    let _ = key.try_with(|place| place.replace(kept));
    result
}
