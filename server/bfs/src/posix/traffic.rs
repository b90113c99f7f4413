//! Counts calls and bytes for the node's status. The pool threads count, because a call still runs
//! after its future is dropped.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bb_proto::traffic::{BfsTraffic, CallCounters};

use crate::{BfsError, FoundFile};

/// The counters of one kind of call.
#[derive(Default)]
pub(super) struct Counter {
    count: AtomicU64,
    errors: AtomicU64,
    bytes: AtomicU64,
}

impl Counter {
    /// Counts a call, and passes on its result.
    pub(super) fn count<T>(&self, result: Result<T, BfsError>) -> Result<T, BfsError> {
        if result.is_ok() { &self.count } else { &self.errors }.fetch_add(1, Relaxed);
        result
    }

    /// Like [`Self::count`], and adds `bytes` if the call succeeded.
    pub(super) fn count_transfer<T>(
        &self,
        result: Result<T, BfsError>,
        bytes: impl FnOnce(&T) -> usize,
    ) -> Result<T, BfsError> {
        self.bytes.fetch_add(result.as_ref().map_or(0, bytes) as u64, Relaxed);
        self.count(result)
    }

    fn calls(&self) -> CallCounters {
        CallCounters { count: self.count.load(Relaxed), errors: self.errors.load(Relaxed) }
    }
}

/// The counters that [`BfsTraffic`] describes.
#[derive(Default)]
pub(super) struct Traffic {
    pub read: Counter,
    pub write: Counter,
    create: Counter,
    pub unlink: Counter,
    pub fsync: Counter,
    pub stat: Counter,
    pub truncate: Counter,
    pub by_path: Counter,
}

impl Traffic {
    /// Counts an open if it created its file or failed to, and passes on its result.
    pub(super) fn count_open(
        &self,
        flags: i32,
        result: Result<FoundFile, BfsError>,
    ) -> Result<FoundFile, BfsError> {
        let is_create = result.as_ref().map_or(flags & libc::O_CREAT != 0, |found| found.created);
        if is_create { self.create.count(result) } else { result }
    }

    /// The counters. The other fields have their defaults.
    pub(super) fn counters(&self) -> BfsTraffic {
        BfsTraffic {
            read_bytes: self.read.bytes.load(Relaxed),
            written_bytes: self.write.bytes.load(Relaxed),
            read: self.read.calls(),
            write: self.write.calls(),
            create: self.create.calls(),
            unlink: self.unlink.calls(),
            fsync: self.fsync.calls(),
            stat: self.stat.calls(),
            truncate: self.truncate.calls(),
            by_path: self.by_path.calls(),
            ..BfsTraffic::default()
        }
    }
}
