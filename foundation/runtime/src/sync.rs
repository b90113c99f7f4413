//! Synchronization between the tasks of one executor. It uses no locks and is not thread-safe.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Adds a waker unless it was added recently, as happens when a task waits with a timeout in a
/// loop. Only the last few entries are searched, which bounds the cost with thousands of waiters.
pub(crate) fn register_waker(wakers: &mut Vec<Waker>, waker: &Waker) {
    if !wakers.iter().rev().take(64).any(|known| known.will_wake(waker)) {
        wakers.push(waker.clone());
    }
}

/// A fair semaphore that counts bytes, slots or anything else.
#[derive(Clone)]
pub struct Semaphore {
    state: Rc<SemaphoreState>,
}

struct SemaphoreState {
    free: Cell<u64>,
    queue: RefCell<VecDeque<Rc<Waiter>>>,
}

struct Waiter {
    amount: u64,
    granted: Cell<bool>,
    cancelled: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

/// Returns its amount to the semaphore when dropped.
#[must_use]
pub struct Permit {
    state: Rc<SemaphoreState>,
    amount: u64,
}

impl Semaphore {
    /// Creates a semaphore with `amount` available.
    pub fn new(amount: u64) -> Self {
        Self {
            state: Rc::new(SemaphoreState {
                free: Cell::new(amount),
                queue: RefCell::new(VecDeque::new()),
            }),
        }
    }

    /// The amount currently available.
    pub fn free(&self) -> u64 {
        self.state.free.get()
    }

    /// Takes `amount` without waiting. Returns `None` if it is not available or other tasks are
    /// waiting.
    pub fn try_acquire(&self, amount: u64) -> Option<Permit> {
        if !self.state.queue.borrow().is_empty() || self.state.free.get() < amount {
            return None;
        }
        self.state.free.set(self.state.free.get() - amount);
        Some(Permit { state: self.state.clone(), amount })
    }

    /// Waits in FIFO order until `amount` is available, and takes it.
    pub async fn acquire(&self, amount: u64) -> Permit {
        if let Some(permit) = self.try_acquire(amount) {
            return permit;
        }
        let waiter = Rc::new(Waiter {
            amount,
            granted: Cell::new(false),
            cancelled: Cell::new(false),
            waker: RefCell::new(None),
        });
        self.state.queue.borrow_mut().push_back(waiter.clone());
        let mut guard = WaitGuard { state: self.state.clone(), waiter, taken: false };
        std::future::poll_fn(|cx| {
            if guard.waiter.granted.get() {
                return Poll::Ready(());
            }
            *guard.waiter.waker.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
        guard.taken = true;
        Permit { state: self.state.clone(), amount }
    }

    /// Adds `amount` to the semaphore.
    pub fn add(&self, amount: u64) {
        self.state.release(amount);
    }
}

impl SemaphoreState {
    fn release(&self, amount: u64) {
        self.free.set(self.free.get() + amount);
        loop {
            let next = {
                let mut queue = self.queue.borrow_mut();
                match queue.front() {
                    Some(waiter) if waiter.cancelled.get() => {
                        queue.pop_front();
                        continue;
                    }
                    Some(waiter) if waiter.amount <= self.free.get() => queue.pop_front(),
                    _ => None,
                }
            };
            let Some(waiter) = next else { return };
            self.free.set(self.free.get() - waiter.amount);
            waiter.granted.set(true);
            if let Some(waker) = waiter.waker.borrow_mut().take() {
                waker.wake();
            }
        }
    }
}

/// Cleans up after an `acquire` future that is dropped while queued, or between its grant and its
/// next poll.
struct WaitGuard {
    state: Rc<SemaphoreState>,
    waiter: Rc<Waiter>,
    taken: bool,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        if self.taken {
            return;
        }
        self.waiter.cancelled.set(true);
        // Later waiters may fit now that this one is gone.
        self.state.release(if self.waiter.granted.get() { self.waiter.amount } else { 0 });
    }
}

impl Permit {
    /// The amount held.
    pub fn amount(&self) -> u64 {
        self.amount
    }

    /// Drops the permit without returning its amount.
    pub fn forget(mut self) {
        self.amount = 0;
    }

    /// Merges another permit of the same semaphore into this one.
    pub fn merge(&mut self, mut other: Permit) {
        self.amount += std::mem::take(&mut other.amount);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.state.release(self.amount);
        }
    }
}

/// A semaphore for each key, which exists only while it is in use. In front of a FIFO queue, it
/// keeps one key from filling that queue.
pub struct KeyedSemaphore<K> {
    amount: u64,
    by_key: RefCell<std::collections::BTreeMap<K, std::rc::Weak<SemaphoreState>>>,
}

impl<K: Ord> KeyedSemaphore<K> {
    /// Each key has `amount` available.
    pub fn new(amount: u64) -> Self {
        Self { amount, by_key: RefCell::default() }
    }

    /// The semaphore of a key. A new key takes time in proportion to the keys in use.
    pub fn of(&self, key: K) -> Semaphore {
        let mut by_key = self.by_key.borrow_mut();
        if let Some(state) = by_key.get(&key).and_then(std::rc::Weak::upgrade) {
            return Semaphore { state };
        }
        let new = Semaphore::new(self.amount);
        by_key.retain(|_, state| state.strong_count() > 0);
        by_key.insert(key, Rc::downgrade(&new.state));
        new
    }
}

/// A recurring event, similar to a condition variable. Each notification wakes all current waiters.
#[derive(Clone, Default)]
pub struct Notify {
    state: Rc<NotifyState>,
}

#[derive(Default)]
struct NotifyState {
    count: Cell<u64>,
    wakers: RefCell<Vec<Waker>>,
}

impl Notify {
    /// Creates an event with no waiters.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wakes all waiters.
    pub fn notify_all(&self) {
        self.state.count.set(self.state.count.get() + 1);
        if self.state.wakers.borrow().is_empty() {
            return;
        }
        let mut wakers = std::mem::take(&mut *self.state.wakers.borrow_mut());
        for waker in wakers.drain(..) {
            waker.wake();
        }
        // Keep the allocation for the next round of waiters.
        let mut current = self.state.wakers.borrow_mut();
        if current.capacity() == 0 {
            *current = wakers;
        }
    }

    /// Waits for the first [`Notify::notify_all`] after this call (not after its first poll).
    pub fn notified(&self) -> impl Future<Output = ()> + use<> {
        let state = self.state.clone();
        let seen = state.count.get();
        std::future::poll_fn(move |cx| {
            if state.count.get() != seen {
                return Poll::Ready(());
            }
            let mut wakers = state.wakers.borrow_mut();
            register_waker(&mut wakers, cx.waker());
            Poll::Pending
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Executor;
    use std::time::Duration;

    #[test]
    fn a_large_request_is_not_starved_by_small_ones() {
        let executor = Executor::simulated(3);
        let rt = executor.rt();
        executor.block_on(async {
            let semaphore = Semaphore::new(4);
            let held = semaphore.acquire(3).await;
            let (s, order) = (semaphore.clone(), Rc::new(RefCell::new(Vec::new())));
            let o = order.clone();
            let large = rt.spawn(async move {
                let _permit = s.acquire(4).await;
                o.borrow_mut().push("large");
            });
            rt.sleep(Duration::from_millis(1)).await;
            assert!(semaphore.try_acquire(1).is_none(), "a waiter is ahead");
            let (s, o) = (semaphore.clone(), order.clone());
            let small = rt.spawn(async move {
                let _permit = s.acquire(1).await;
                o.borrow_mut().push("small");
            });
            rt.sleep(Duration::from_millis(1)).await;
            drop(held);
            large.await.expect("runs");
            small.await.expect("runs");
            assert_eq!(*order.borrow(), ["large", "small"]);
            assert_eq!(semaphore.free(), 4);
        });
    }

    #[test]
    fn cancelled_waiter_leaks_nothing() {
        let executor = Executor::simulated(3);
        let rt = executor.rt();
        executor.block_on(async {
            let semaphore = Semaphore::new(2);
            let held = semaphore.acquire(2).await;
            assert!(rt.timeout(Duration::from_secs(1), semaphore.acquire(2)).await.is_err());
            drop(held);
            assert_eq!(semaphore.free(), 2);
            assert_eq!(semaphore.acquire(2).await.amount(), 2);
        });
    }

    #[test]
    fn repeated_waits_register_one_waker() {
        let executor = Executor::simulated(3);
        let rt = executor.rt();
        let notify = Notify::new();
        executor.block_on(async {
            for _ in 0..100 {
                assert!(rt.timeout(Duration::from_secs(1), notify.notified()).await.is_err());
            }
        });
        assert_eq!(notify.state.wakers.borrow().len(), 1);
    }

    #[test]
    fn notified_counts_from_its_call() {
        let executor = Executor::simulated(3);
        executor.block_on(async {
            let notify = Notify::new();
            let next = notify.notified();
            notify.notify_all();
            next.await;
        });
    }
}
