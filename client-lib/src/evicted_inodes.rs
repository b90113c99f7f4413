//! Detects inodes that were evicted from the client's table while a stat or open was in flight.
//!
//! A reply shows the file as the server had it at some time after the request was sent. The client
//! adds its own buffered writes from the file's [`Inode`](crate::inode::Inode). If the file was
//! written back, closed and evicted before the reply arrived, that state is gone, and the reply may
//! predate the writes. The caller must then query the server again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bb_proto::Fid;
use bb_runtime::Instant;

/// Inodes evicted since the oldest request in flight was sent.
#[derive(Default)]
pub(crate) struct EvictedInodes(RefCell<EvictionTable>);

#[derive(Default)]
struct EvictionTable {
    /// Number of requests in flight, by send time.
    in_flight: BTreeMap<Instant, u32>,
    at: BTreeMap<Fid, Instant>,
    by_time: BTreeSet<(Instant, Fid)>,
}

impl EvictedInodes {
    /// Registers a request sent at `now`. Evictions are recorded until the guard is dropped.
    pub fn begin_request(&self, now: Instant) -> RequestGuard<'_> {
        *self.0.borrow_mut().in_flight.entry(now).or_default() += 1;
        RequestGuard { table: &self.0, sent_at: now }
    }

    /// Records that an inode was evicted at `now`.
    pub fn record(&self, fid: Fid, now: Instant) {
        let mut table = self.0.borrow_mut();
        if table.in_flight.is_empty() {
            return;
        }
        if let Some(before) = table.at.insert(fid, now) {
            table.by_time.remove(&(before, fid));
        }
        table.by_time.insert((now, fid));
    }
}

/// A request in flight.
pub(crate) struct RequestGuard<'a> {
    table: &'a RefCell<EvictionTable>,
    sent_at: Instant,
}

impl RequestGuard<'_> {
    /// True if the inode was evicted at or after the time the request was sent.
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
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn request_sees_only_evictions_since_it_was_sent() {
        let (old, new) = (Fid(1), Fid(2));
        let evicted = EvictedInodes::default();
        let first = evicted.begin_request(at(1));
        evicted.record(old, at(2));
        let second = evicted.begin_request(at(3));
        evicted.record(new, at(3));
        assert!(first.was_evicted(old) && first.was_evicted(new));
        assert!(!second.was_evicted(old) && second.was_evicted(new));
        // The latest eviction counts.
        evicted.record(old, at(4));
        assert!(second.was_evicted(old));
    }

    #[test]
    fn evictions_older_than_all_requests_are_dropped() {
        let evicted = EvictedInodes::default();
        evicted.record(Fid(1), at(0));
        assert!(evicted.0.borrow().at.is_empty());
        let mut last = evicted.begin_request(at(1));
        // Requests overlap continuously, as in a busy program.
        for second in 2..100 {
            evicted.record(Fid(second.into()), at(second));
            last = evicted.begin_request(at(second));
            assert!(evicted.0.borrow().at.len() <= 2);
        }
        drop(last);
        let table = evicted.0.borrow();
        assert!(table.at.is_empty() && table.by_time.is_empty() && table.in_flight.is_empty());
    }
}
