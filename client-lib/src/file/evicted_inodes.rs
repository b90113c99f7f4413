//! Detects inodes that were evicted from the client's table while a stat or open was in flight.
//!
//! A reply shows the file as the server had it at some time after the request was sent. The client
//! adds its own buffered writes from the file's [`Inode`](super::inode::Inode). If the file was
//! written back, closed and evicted before the reply arrived, that state is gone, and the reply may
//! predate the writes. The caller must then query the server again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bb_proto::Fid;

/// Inodes evicted since the oldest request in flight was sent.
#[derive(Default)]
pub(crate) struct EvictedInodes(RefCell<EvictionTable>);

#[derive(Default)]
struct EvictionTable {
    /// Counts the evictions. With real time, a retry that a cache answers within the same instant
    /// would find the same eviction again.
    clock: u64,
    /// Number of requests in flight, by the clock when they were sent.
    in_flight: BTreeMap<u64, u32>,
    at: BTreeMap<Fid, u64>,
    by_time: BTreeSet<(u64, Fid)>,
}

impl EvictedInodes {
    /// Registers a request. Evictions are recorded until the guard is dropped.
    pub fn begin_request(&self) -> RequestGuard<'_> {
        let now = self.0.borrow().clock;
        *self.0.borrow_mut().in_flight.entry(now).or_default() += 1;
        RequestGuard { table: &self.0, sent_at: now }
    }

    /// Records that an inode was evicted.
    pub fn record(&self, fid: Fid) {
        let mut table = self.0.borrow_mut();
        if table.in_flight.is_empty() {
            return;
        }
        let now = table.clock;
        table.clock += 1;
        if let Some(before) = table.at.insert(fid, now) {
            table.by_time.remove(&(before, fid));
        }
        table.by_time.insert((now, fid));
    }
}

/// A request in flight.
pub(crate) struct RequestGuard<'a> {
    table: &'a RefCell<EvictionTable>,
    sent_at: u64,
}

impl RequestGuard<'_> {
    /// True if the inode was evicted after the request was sent.
    pub fn was_evicted(&self, fid: Fid) -> bool {
        self.table.borrow().at.get(&fid).is_some_and(|at| *at >= self.sent_at)
    }
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let table = &mut *self.table.borrow_mut();
        let others =
            table.in_flight.get_mut(&self.sent_at).expect("counted when the request began");
        *others -= 1;
        if *others > 0 {
            return;
        }
        table.in_flight.remove(&self.sent_at);
        let oldest = table.in_flight.keys().next().copied();
        while let Some((at, fid)) = table.by_time.first().copied()
            && oldest.is_none_or(|oldest| at < oldest)
        {
            table.by_time.pop_first();
            table.at.remove(&fid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_sees_only_evictions_since_it_was_sent() {
        let (old, new) = (Fid(1), Fid(2));
        let evicted = EvictedInodes::default();
        let first = evicted.begin_request();
        evicted.record(old);
        let second = evicted.begin_request();
        evicted.record(new);
        assert!(first.was_evicted(old) && first.was_evicted(new));
        assert!(!second.was_evicted(old) && second.was_evicted(new));
        // The latest eviction counts.
        evicted.record(old);
        assert!(second.was_evicted(old));
        assert!(!evicted.begin_request().was_evicted(old), "an immediate retry");
    }

    #[test]
    fn evictions_older_than_all_requests_are_dropped() {
        let evicted = EvictedInodes::default();
        evicted.record(Fid(1));
        assert!(evicted.0.borrow().at.is_empty());
        let mut last = evicted.begin_request();
        // Requests overlap continuously, as in a busy program.
        for number in 2..100 {
            evicted.record(Fid(number));
            last = evicted.begin_request();
            assert!(evicted.0.borrow().at.len() <= 2);
        }
        drop(last);
        let table = evicted.0.borrow();
        assert!(table.at.is_empty() && table.by_time.is_empty() && table.in_flight.is_empty());
    }
}
