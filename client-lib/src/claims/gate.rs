//! Lets another thread report the success of writes before the client has them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The bit of the state that admits new passes. The others count the passes.
const OPEN: u64 = 1 << 63;

/// Issues passes while the client claims the whole file. A recall closes it, and then waits until
/// all passes are dropped.
#[derive(Clone, Default)]
pub struct WriteGate(Arc<AtomicU64>);

/// Keeps the whole file claimed for a write that is on its way to the client. Drop it when that
/// write has returned.
pub struct WritePass(WriteGate);

impl WriteGate {
    /// Returns a pass, unless the write has to wait for its own claim.
    pub fn pass(&self) -> Option<WritePass> {
        let admit = |state: u64| (state & OPEN != 0).then_some(state + 1);
        let admitted = self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, admit);
        admitted.is_ok().then(|| WritePass(self.clone()))
    }

    pub(super) fn open(&self) {
        self.0.fetch_or(OPEN, Ordering::AcqRel);
    }

    pub(super) fn close(&self) {
        self.0.fetch_and(!OPEN, Ordering::AcqRel);
    }

    pub(super) fn has_passes(&self) -> bool {
        self.0.load(Ordering::Acquire) & !OPEN != 0
    }
}

impl Drop for WritePass {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}
