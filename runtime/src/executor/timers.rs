//! The timer queue, ordered by deadline.
//!
//! Most timers are timeouts that are cancelled long before they fire, so adding and cancelling must
//! be cheap. A cancelled timer stays in the heap until it reaches the top or half of all entries
//! are cancelled. A timer that is cancelled before the next one is added never enters the heap.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::Waker;

use crate::time::Instant;

/// Minimum number of cancelled entries that justifies compacting the heap.
const GONE_MIN: usize = 64;

/// A heap entry. Entries are ordered by deadline, then by insertion order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Instant,
    number: u64,
    place: usize,
}

/// A handle to a pending timer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    number: u64,
    place: usize,
}

struct Place {
    number: u64,
    waker: Option<Waker>,
}

#[derive(Default)]
pub(super) struct Timers {
    due: BinaryHeap<Reverse<Due>>,
    /// The most recently added timer, while it is pending. It is not in the heap.
    newest: Option<Due>,
    places: Vec<Place>,
    free: Vec<usize>,
    next: u64,
    /// Heap entries whose timer was cancelled.
    gone: usize,
}

impl Timers {
    /// Adds a timer. The caller of `take_due` wakes the waker.
    pub fn add(&mut self, at: Instant, waker: Waker) -> Timer {
        let number = self.next;
        self.next += 1;
        let new = Place { number, waker: Some(waker) };
        let place = match self.free.pop() {
            Some(place) => {
                self.places[place] = new;
                place
            }
            None => {
                self.places.push(new);
                self.places.len() - 1
            }
        };
        if let Some(older) = self.newest.replace(Due { at, number, place }) {
            self.due.push(Reverse(older));
        }
        Timer { number, place }
    }

    /// The timer's waker, if it is still pending.
    pub fn waker(&mut self, timer: Timer) -> Option<&mut Waker> {
        let place = &mut self.places[timer.place];
        place.waker.as_mut().filter(|_| place.number == timer.number)
    }

    /// Cancels a timer, if it is still pending.
    pub fn remove(&mut self, timer: Timer) -> Option<Waker> {
        let waker = self.take(timer.number, timer.place)?;
        if self.newest.take_if(|newest| newest.number == timer.number).is_some() {
            return Some(waker);
        }
        self.gone += 1;
        if self.gone >= GONE_MIN && self.gone > self.due.len() / 2 {
            let places = &self.places;
            self.due.retain(|Reverse(due)| waits(places, due));
            self.gone = 0;
        }
        Some(waker)
    }

    /// The earliest deadline.
    pub fn next(&mut self) -> Option<Instant> {
        self.first().map(|first| first.at)
    }

    fn first(&mut self) -> Option<Due> {
        while let Some(&Reverse(top)) = self.due.peek() {
            if waits(&self.places, &top) {
                return Some(self.newest.map_or(top, |newest| newest.min(top)));
            }
            self.due.pop();
            self.gone -= 1;
        }
        self.newest
    }

    /// Removes one due timer and returns its waker.
    pub fn take_due(&mut self, now: Instant) -> Option<Waker> {
        let first = self.first().filter(|first| first.at <= now)?;
        if self.newest.take_if(|newest| *newest == first).is_none() {
            self.due.pop();
        }
        self.take(first.number, first.place)
    }

    /// Drops all timers without waking them.
    pub fn clear(&mut self) {
        self.due.clear();
        self.newest = None;
        self.gone = 0;
        self.places.iter_mut().for_each(|place| place.waker = None);
    }

    fn take(&mut self, number: u64, place: usize) -> Option<Waker> {
        let at = &mut self.places[place];
        let waker = if at.number == number { at.waker.take() } else { None };
        if waker.is_some() {
            self.free.push(place);
        }
        waker
    }
}

fn waits(places: &[Place], due: &Due) -> bool {
    let place = &places[due.place];
    place.number == due.number && place.waker.is_some()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::task::Wake;

    use super::*;

    struct Nobody;

    impl Wake for Nobody {
        fn wake(self: Arc<Self>) {}
    }

    #[test]
    fn they_come_in_the_order_of_a_sorted_list_whatever_is_taken_back() {
        let mut rng = fastrand::Rng::with_seed(1);
        let (mut timers, mut model) = (Timers::default(), BTreeMap::new());
        let (mut now, mut fired, mut most) = (0, 0, 0);
        for step in 0..200_000_u64 {
            match rng.u32(..10) {
                0..5 => {
                    let at = Instant::from_nanos(now + rng.u64(1..100));
                    let waker = Waker::from(Arc::new(Nobody));
                    model.insert((at, step), timers.add(at, waker));
                }
                5..9 => {
                    let nth = rng.usize(..model.len().max(1));
                    if let Some(key) = model.keys().nth(nth).copied() {
                        let timer = model.remove(&key).expect("is there");
                        assert!(timers.waker(timer).is_some() && timers.remove(timer).is_some());
                        assert!(timers.waker(timer).is_none() && timers.remove(timer).is_none());
                    }
                }
                _ => now += rng.u64(..4),
            }
            let time = Instant::from_nanos(now);
            while let Some((&(at, _), &timer)) = model.first_key_value()
                && at <= time
            {
                assert_eq!(timers.next(), Some(at));
                assert!(timers.waker(timer).is_some());
                assert!(timers.take_due(time).is_some() && timers.waker(timer).is_none());
                model.pop_first();
                fired += 1;
            }
            assert!(timers.take_due(time).is_none());
            assert_eq!(timers.next(), model.first_key_value().map(|((at, _), _)| *at));
            assert!(
                timers.due.len() <= 2 * model.len() + 2 * GONE_MIN,
                "cancelled entries accumulate"
            );
            most = most.max(model.len());
        }
        assert!(fired > 1_000 && most > 10, "{fired} {most}");
        assert!(timers.places.len() <= most + 1);
    }
}
