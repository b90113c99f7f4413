//! Lets another thread report the success of writes before the client has them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_proto::RangeSet;

/// Issues passes for the bytes that the client claims exclusively. A recall takes its bytes from the
/// gate, and then waits until their passes are dropped.
#[derive(Clone, Default)]
pub struct WriteGate(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_open: bool,
    /// A copy of the holder's usable claims.
    usable: RangeSet,
    /// The bytes of each pass, oldest first.
    passes: VecDeque<Range<u64>>,
}

/// Keeps bytes claimed for a write that is on its way to the client. Drop it when that write has
/// returned.
pub struct WritePass {
    gate: WriteGate,
    range: Range<u64>,
}

impl WriteGate {
    /// A closed gate for these claims.
    pub(super) fn new(usable: RangeSet) -> Self {
        Self(Arc::new(Mutex::new(State { usable, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a pass for a write of `range`, unless it has to wait for its own claim.
    pub fn pass(&self, range: &Range<u64>) -> Option<WritePass> {
        let mut state = self.state();
        if !state.is_open || range.is_empty() || !state.usable.contains(range) {
            return None;
        }
        state.passes.push_back(range.clone());
        Some(WritePass { gate: self.clone(), range: range.clone() })
    }

    /// Like [`Self::pass`], even if the gate is closed or lacks the bytes.
    pub(super) fn force_pass(&self, range: &Range<u64>) -> WritePass {
        self.state().passes.push_back(range.clone());
        WritePass { gate: self.clone(), range: range.clone() }
    }

    pub(super) fn set_open(&self, is_open: bool) {
        self.state().is_open = is_open;
    }

    pub(super) fn add(&self, range: Range<u64>) {
        self.state().usable.insert(range);
    }

    pub(super) fn withdraw(&self, range: &Range<u64>) {
        self.state().usable.remove(range);
    }

    /// True if the bytes of any pass satisfy `condition`.
    pub(super) fn has_pass(&self, condition: impl FnMut(&Range<u64>) -> bool) -> bool {
        self.state().passes.iter().any(condition)
    }

    /// Closes the gate, and adds the bytes of its passes to `protected`.
    pub(super) fn close_into(&self, protected: &mut RangeSet) {
        let mut state = self.state();
        state.is_open = false;
        protected.extend(state.passes.iter().cloned());
    }
}

impl Drop for WritePass {
    fn drop(&mut self) {
        let passes = &mut self.gate.state().passes;
        if let Some(at) = passes.iter().position(|range| *range == self.range) {
            passes.remove(at);
        }
    }
}
