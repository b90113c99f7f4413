//! Polled sources, and the policy that decides when to poll them next.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use crate::driver::{Demand, Driver, PollSource};
use crate::time::Instant;

/// The first sleep after a source made progress. It doubles while no source does.
const SLEEP_MIN: Duration = Duration::from_micros(10);
/// The longest sleep, and so the most that polling adds to an event's latency.
const SLEEP_MAX: Duration = Duration::from_millis(1);
/// How long outstanding work is busy-polled without progress. An SSD completes a 1 MiB transfer
/// in about this time; a slower command is not worth a core.
const BUSY_POLL_MAX: Duration = Duration::from_micros(500);
/// Sleeps for outstanding work last this fraction of the time waited so far, which bounds the
/// relative latency that they add.
const SLEEP_DIVISOR: u32 = 8;

/// Identifies a source for [`Rt::remove_source`](super::Rt::remove_source).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceId(u64);

type SharedSource = Rc<RefCell<Box<dyn PollSource>>>;

#[derive(Default)]
pub(super) struct Sources {
    list: RefCell<Vec<(SourceId, SharedSource)>>,
    next_id: Cell<u64>,
    /// The last sleep for [`Demand::Occasional`]; zero after progress.
    last_sleep: Cell<Duration>,
    /// When outstanding work last started waiting without progress.
    waiting_since: Cell<Option<Instant>>,
}

impl Sources {
    pub(super) fn add(&self, source: Box<dyn PollSource>) -> SourceId {
        let id = SourceId(self.next_id.replace(self.next_id.get() + 1));
        self.list.borrow_mut().push((id, Rc::new(RefCell::new(source))));
        id
    }

    pub(super) fn remove(&self, id: SourceId) {
        let mut list = self.list.borrow_mut();
        let removed = list.iter().position(|entry| entry.0 == id).map(|at| list.remove(at));
        // The source's destructor may add or remove others.
        drop(list);
        drop(removed);
    }

    pub(super) fn clear(&self) {
        drop(self.list.take());
    }

    /// Polls every source. Returns true if another iteration must follow without a sleep.
    #[inline]
    pub(super) fn poll(&self) -> bool {
        !self.list.borrow().is_empty() && self.poll_each()
    }

    fn poll_each(&self) -> bool {
        let mut busy = false;
        // The list is not borrowed during a poll, so that a source may add or remove sources.
        for at in 0.. {
            let Some((id, source)) = self.list.borrow().get(at).cloned() else { break };
            busy |= source.borrow_mut().poll();
            // A removal has shifted the list, so this round may skip a source.
            busy |= self.list.borrow().get(at).is_none_or(|entry| entry.0 != id);
        }
        if busy {
            self.last_sleep.set(Duration::ZERO);
            self.waiting_since.set(None);
        }
        busy
    }

    fn demand(&self) -> Demand {
        let list = self.list.borrow();
        list.iter().map(|entry| entry.1.borrow().demand()).max().unwrap_or(Demand::Idle)
    }

    fn waited(&self, now: Instant) -> Duration {
        let since = self.waiting_since.get().unwrap_or(now);
        self.waiting_since.set(Some(since));
        now - since
    }

    /// True if a completion is expected too soon for a sleep.
    pub(super) fn wants_busy_poll(&self, now: Instant) -> bool {
        self.demand() == Demand::Outstanding && self.waited(now) < BUSY_POLL_MAX
    }

    /// When a sleeping executor must wake up to poll.
    pub(super) fn next_poll(&self, driver: &dyn Driver) -> Option<Instant> {
        match self.demand() {
            Demand::Idle => {
                self.waiting_since.set(None);
                None
            }
            Demand::Occasional => {
                self.waiting_since.set(None);
                self.last_sleep.set((self.last_sleep.get() * 2).clamp(SLEEP_MIN, SLEEP_MAX));
                Some(driver.now() + self.last_sleep.get())
            }
            Demand::Outstanding => {
                let now = driver.now();
                Some(now + (self.waited(now) / SLEEP_DIVISOR).clamp(SLEEP_MIN, SLEEP_MAX))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Executor, Rt};

    /// Records the time of each poll.
    struct Probe(Rt, Demand, Rc<RefCell<Vec<Instant>>>);

    impl PollSource for Probe {
        fn poll(&mut self) -> bool {
            self.2.borrow_mut().push(self.0.now());
            false
        }

        fn demand(&self) -> Demand {
            self.1
        }
    }

    fn polls_in_one_second(demand: Demand) -> Vec<Instant> {
        let executor = Executor::simulated(1);
        let (rt, polls) = (executor.rt(), Rc::default());
        rt.add_source(Box::new(Probe(rt.clone(), demand, Rc::clone(&polls))));
        executor.block_on(rt.sleep(Duration::from_secs(1)));
        polls.take()
    }

    #[test]
    fn an_idle_source_causes_no_wake_ups() {
        assert!(polls_in_one_second(Demand::Idle).len() <= 2);
    }

    #[test]
    fn outstanding_work_is_polled_with_bounded_delay_and_backs_off() {
        let polls = polls_in_one_second(Demand::Outstanding);
        for pair in polls.windows(2) {
            let bound = ((pair[0] - Instant::ZERO) / SLEEP_DIVISOR).clamp(SLEEP_MIN, SLEEP_MAX);
            assert!(pair[1] - pair[0] <= bound, "{pair:?}");
        }
        assert!((1000..1100).contains(&polls.len()), "{} polls", polls.len());
    }

    #[test]
    fn busy_polling_ends_when_there_is_no_progress() {
        let rt = Executor::simulated(1).rt();
        let sources = Sources::default();
        sources.add(Box::new(Probe(rt, Demand::Outstanding, Rc::default())));
        assert!(sources.wants_busy_poll(Instant::ZERO));
        assert!(!sources.wants_busy_poll(Instant::ZERO + BUSY_POLL_MAX));
    }

    #[test]
    fn a_source_can_remove_itself_while_it_is_polled() {
        struct Once(Rt, Rc<Cell<Option<SourceId>>>);
        impl PollSource for Once {
            fn poll(&mut self) -> bool {
                self.0.remove_source(self.1.take().expect("polled only once"));
                false
            }
        }
        let executor = Executor::simulated(1);
        let (rt, id, polls) = (executor.rt(), Rc::new(Cell::new(None)), Rc::default());
        id.set(Some(rt.add_source(Box::new(Once(rt.clone(), id.clone())))));
        rt.add_source(Box::new(Probe(rt.clone(), Demand::Idle, Rc::clone(&polls))));
        executor.block_on(rt.sleep(Duration::from_secs(1)));
        assert_eq!(Rc::strong_count(&id), 1, "the source was dropped");
        assert_eq!(polls.borrow()[0], Instant::ZERO, "its neighbour was not skipped");
    }
}
