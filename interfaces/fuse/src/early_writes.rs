//! Answers a write on the FUSE thread, before its worker has taken the data (decision 34).
//!
//! The kernel lets only one write at a time extend a file. The writers of a shared file would
//! otherwise stand still whenever the worker encodes and sends a group.
//!
//! A worker starts its jobs in order. An early write that has to wait for memory holds its file's
//! [`Turns`], for which all later requests that depend on it wait too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use bb_client::{WriteBuffers, WriteGate, WritePass};
use bb_runtime::sync::{Permit, Semaphore};

/// The most bytes that wait for a worker: two parity groups per file, and a limit for the mount.
const FILE_BYTES_MAX: u64 = 4 << 20;
const ALL_BYTES_MAX: u64 = 64 << 20;
/// The memory of a write's job.
const JOB_BYTES: u64 = 4 << 10;

/// The early writes that are queued, and the opens that may have more.
#[derive(Default)]
pub struct EarlyWrites {
    /// By handle, as of the last write.
    limits: BTreeMap<u64, Limit>,
    /// For those of the opens that have made a large write.
    pub buffers: BTreeMap<u64, WriteBuffers>,
    queued: BTreeMap<u64, Queued>,
    bytes: u64,
}

struct Limit {
    /// [`bb_client::File::acknowledgeable_end`].
    end: u64,
    /// [`bb_client::File::write_gate`].
    gate: Option<WriteGate>,
}

/// Keeps the claim of a queued write, if its open is coherent.
pub struct Admission {
    _pass: Option<WritePass>,
}

#[derive(Clone, Copy, Default)]
struct Queued {
    bytes: u64,
    end: u64,
}

const fn cost(range: &Range<u64>) -> u64 {
    range.end - range.start + JOB_BYTES
}

impl EarlyWrites {
    /// Permits an open's early writes up to the offset `end`, while they get a pass from `gate`.
    pub fn set_limit(&mut self, handle: u64, end: u64, gate: Option<WriteGate>) {
        if end == 0 {
            self.limits.remove(&handle);
            self.buffers.remove(&handle);
        } else {
            self.limits.insert(handle, Limit { end, gate });
        }
    }

    /// Counts a write as queued, unless it must take the ordinary path.
    pub fn begin(&mut self, node: u64, handle: u64, range: &Range<u64>) -> Option<Admission> {
        let Queued { bytes, end } = self.queued.get(&node).copied().unwrap_or_default();
        let has_room = bytes < FILE_BYTES_MAX && self.bytes < ALL_BYTES_MAX;
        let limit = self.limits.get(&handle).filter(|limit| has_room && range.end <= limit.end)?;
        let pass = match &limit.gate {
            Some(gate) => Some(gate.pass(range)?),
            None => None,
        };
        self.bytes += cost(range);
        self.queued.insert(node, Queued { bytes: bytes + cost(range), end: end.max(range.end) });
        Some(Admission { _pass: pass })
    }

    /// Records that the client has a write.
    pub fn finish(&mut self, node: u64, range: &Range<u64>) {
        let queued = self.queued.get_mut(&node).expect("the write was begun");
        self.bytes -= cost(range);
        queued.bytes -= cost(range);
        if queued.bytes == 0 {
            self.queued.remove(&node);
        }
    }

    /// The size of a file with its queued writes. A stat thus need not wait for a full buffer.
    pub fn size(&self, node: u64, in_client: u64) -> u64 {
        self.queued.get(&node).map_or(in_client, |queued| queued.end.max(in_client))
    }
}

/// The order of a worker's requests for the files that have an early write in progress.
#[derive(Default)]
pub struct Turns(RefCell<BTreeMap<u64, Semaphore>>);

impl Turns {
    /// Runs an early write after the earlier ones of its file.
    pub async fn run(&self, node: u64, write: impl Future<Output = ()>) {
        let turns = self.0.borrow_mut().entry(node).or_insert_with(|| Semaphore::new(1)).clone();
        let turn = turns.acquire(1).await;
        write.await;
        self.pass(node, &turns, turn);
    }

    /// Waits until the client has all writes to the file that were answered so far.
    pub async fn wait(&self, node: u64) {
        let Some(turns) = self.0.borrow().get(&node).cloned() else { return };
        self.pass(node, &turns, turns.acquire(1).await);
    }

    fn pass(&self, node: u64, turns: &Semaphore, turn: Permit) {
        drop(turn);
        if turns.free() > 0 {
            self.0.borrow_mut().remove(&node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_bounded_and_counts_toward_the_size() {
        let (mut early, write) = (EarlyWrites::default(), 100..100 + (1 << 20));
        assert!(early.begin(1, 7, &write).is_none(), "the first write obtains the right");
        early.set_limit(7, write.end - 1, None);
        assert!(early.begin(1, 7, &write).is_none(), "the program must get EFBIG");
        early.set_limit(7, write.end, None);
        assert_eq!((0..9).filter(|_| early.begin(1, 7, &write).is_some()).count(), 4);
        assert_eq!((2..99).filter(|node| early.begin(*node, 7, &write).is_some()).count(), 60);
        assert_eq!(early.size(1, 5), write.end);
        (0..4).for_each(|_| early.finish(1, &write));
        assert_eq!(early.size(1, 5), 5);
        early.set_limit(7, 0, None);
        assert!(early.begin(1, 7, &write).is_none(), "the file has an error");
    }
}
