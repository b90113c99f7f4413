//! The events that the shards of a process have reported, until the Raft leader has taken them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bb_cluster::Event;
use bb_runtime::Rt;

/// Bounds the memory while no leader is reachable. A full queue still fits one Raft entry.
const QUEUED_MAX: usize = 64;

/// A bounded queue that any thread may fill.
#[derive(Default)]
pub struct EventQueue(Mutex<Vec<Event>>);

impl EventQueue {
    fn lock(&self) -> MutexGuard<'_, Vec<Event>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event. A full queue drops the oldest of the same kind, or else the oldest.
    pub(crate) fn push(&self, event: Event) {
        let mut queue = self.lock();
        if queue.len() >= QUEUED_MAX {
            let oldest = queue.iter().position(|old| old.kind == event.kind);
            queue.remove(oldest.unwrap_or(0));
        }
        queue.push(event);
    }

    /// Removes the queued events, and returns them.
    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut *self.lock())
    }
}

/// The Unix time in milliseconds.
pub fn unix_ms(rt: &Rt) -> u64 {
    u64::try_from(rt.wall().0 / 1_000_000).unwrap_or(0)
}
