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
const CANCELLED_MIN: usize = 64;

/// A heap entry. Entries are ordered by deadline, then by insertion order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerEntry {
    at: Instant,
    number: u64,
    slot: usize,
}

/// A handle to a pending timer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    number: u64,
    slot: usize,
}

struct TimerSlot {
    number: u64,
    waker: Option<Waker>,
}

#[derive(Default)]
pub(super) struct Timers {
    due: BinaryHeap<Reverse<TimerEntry>>,
    /// The most recently added timer, while it is pending. It is not in the heap.
    newest: Option<TimerEntry>,
    slots: Vec<TimerSlot>,
    free: Vec<usize>,
    next: u64,
    /// Heap entries whose timer was cancelled.
    cancelled: usize,
    /// No timer is due before this time. Most iterations need to check nothing else.
    earliest: Instant,
}

impl Timers {
    /// Adds a timer. The caller of `take_due` wakes the waker.
    pub fn add(&mut self, at: Instant, waker: Waker) -> Timer {
        let number = self.next;
        self.next += 1;
        self.earliest = self.earliest.min(at);
        let new = TimerSlot { number, waker: Some(waker) };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot] = new;
                slot
            }
            None => {
                self.slots.push(new);
                self.slots.len() - 1
            }
        };
        if let Some(older) = self.newest.replace(TimerEntry { at, number, slot }) {
            self.due.push(Reverse(older));
        }
        Timer { number, slot }
    }

    /// The timer's waker, if it is still pending.
    pub fn waker(&mut self, timer: Timer) -> Option<&mut Waker> {
        let slot = &mut self.slots[timer.slot];
        slot.waker.as_mut().filter(|_| slot.number == timer.number)
    }

    /// Cancels a timer, if it is still pending.
    pub fn remove(&mut self, timer: Timer) -> Option<Waker> {
        let waker = self.take(timer.number, timer.slot)?;
        if self.newest.take_if(|newest| newest.number == timer.number).is_some() {
            return Some(waker);
        }
        self.cancelled += 1;
        if self.cancelled >= CANCELLED_MIN && self.cancelled > self.due.len() / 2 {
            let slots = &self.slots;
            self.due.retain(|Reverse(due)| is_pending(slots, due));
            self.cancelled = 0;
        }
        Some(waker)
    }

    /// The earliest deadline.
    pub fn next(&mut self) -> Option<Instant> {
        self.first().map(|first| first.at)
    }

    fn first(&mut self) -> Option<TimerEntry> {
        while let Some(&Reverse(top)) = self.due.peek() {
            if is_pending(&self.slots, &top) {
                return Some(self.newest.map_or(top, |newest| newest.min(top)));
            }
            self.due.pop();
            self.cancelled -= 1;
        }
        self.newest
    }

    /// Removes one due timer and returns its waker.
    #[inline]
    pub fn take_due(&mut self, now: Instant) -> Option<Waker> {
        if now < self.earliest { None } else { self.take_first_if_due(now) }
    }

    fn take_first_if_due(&mut self, now: Instant) -> Option<Waker> {
        let first = self.first()?;
        self.earliest = first.at;
        if now < first.at {
            return None;
        }
        if self.newest.take_if(|newest| *newest == first).is_none() {
            self.due.pop();
        }
        self.take(first.number, first.slot)
    }

    /// Drops all timers without waking them.
    pub fn clear(&mut self) {
        self.due.clear();
        self.newest = None;
        self.cancelled = 0;
        self.slots.iter_mut().for_each(|slot| slot.waker = None);
    }

    fn take(&mut self, number: u64, slot: usize) -> Option<Waker> {
        let at = &mut self.slots[slot];
        let waker = if at.number == number { at.waker.take() } else { None };
        if waker.is_some() {
            self.free.push(slot);
        }
        waker
    }
}

fn is_pending(slots: &[TimerSlot], due: &TimerEntry) -> bool {
    let slot = &slots[due.slot];
    slot.number == due.number && slot.waker.is_some()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn timers_match_a_sorted_model_under_cancellation() {
        let mut rng = fastrand::Rng::with_seed(1);
        let (mut timers, mut model) = (Timers::default(), BTreeMap::new());
        let (mut now, mut fired, mut most) = (0, 0, 0);
        for step in 0..200_000_u64 {
            match rng.u32(..10) {
                0..5 => {
                    let at = Instant::from_nanos(now + rng.u64(1..100));
                    let waker = Waker::noop().clone();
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
                timers.due.len() <= 2 * model.len() + 2 * CANCELLED_MIN,
                "cancelled entries accumulate"
            );
            most = most.max(model.len());
        }
        assert!(fired > 1_000 && most > 10, "{fired} {most}");
        assert!(timers.slots.len() <= most + 1);
    }
}
