//! When many ranks reach a new region at once, one request registers the region or fetches the
//! file's truncate state, and the others wait for it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::{Fid, PartitionId};
use bb_runtime::sync::Notify;

type Key = (PartitionId, Fid);

/// The fetches in flight.
#[derive(Default)]
pub struct SingleFlight(RefCell<BTreeMap<Key, Vec<Rc<Notify>>>>);

/// Marks a fetch as in flight until it is dropped.
pub struct FetchGuard<'a> {
    flights: &'a SingleFlight,
    key: Key,
    ended: Rc<Notify>,
}

impl SingleFlight {
    /// Waits for the fetch in flight for `key`. Returns false at once if there is none.
    pub async fn wait(&self, key: Key) -> bool {
        let in_flight = self.0.borrow().get(&key).and_then(|fetches| fetches.last().cloned());
        let Some(in_flight) = in_flight else { return false };
        in_flight.notified().await;
        true
    }

    /// True if any fetch for `key` is in flight.
    pub(crate) fn is_in_flight(&self, key: Key) -> bool {
        self.0.borrow().contains_key(&key)
    }

    /// Registers the caller's fetch. A caller that has waited too often may start one alongside
    /// another.
    pub fn start(&self, key: Key) -> FetchGuard<'_> {
        let ended = Rc::new(Notify::new());
        self.0.borrow_mut().entry(key).or_default().push(ended.clone());
        FetchGuard { flights: self, key, ended }
    }
}

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.flights.0.borrow_mut();
        if let Some(fetches) = in_flight.get_mut(&self.key) {
            fetches.retain(|ended| !Rc::ptr_eq(ended, &self.ended));
            if fetches.is_empty() {
                in_flight.remove(&self.key);
            }
        }
        drop(in_flight);
        self.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::time::Duration;

    use bb_runtime::Executor;

    #[test]
    fn waiters_resume_when_their_own_fetch_ends() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let flights = Rc::new(SingleFlight::default());
            let (this, other) = ((PartitionId(1), Fid(1)), (PartitionId(1), Fid(2)));
            assert!(!flights.wait(this).await, "no fetch is in flight");
            let guard = flights.start(this);
            let ended = Rc::new(Cell::new(0));
            for _ in 0..3 {
                let (flights, ended) = (flights.clone(), ended.clone());
                drop(rt.spawn(async move {
                    assert!(flights.wait(this).await);
                    ended.set(ended.get() + 1);
                }));
            }
            rt.sleep(Duration::from_secs(1)).await;
            assert!(!flights.wait(other).await);
            assert_eq!(ended.get(), 0);
            let second = flights.start(this);
            drop(guard);
            rt.sleep(Duration::from_secs(1)).await;
            assert_eq!(ended.get(), 3);
            assert!(flights.0.borrow().contains_key(&this), "the second fetch is still in flight");
            drop(second);
            assert!(flights.0.borrow().is_empty());
        });
    }
}
