//! A limit on the work in flight that several reactors share.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_channel::oneshot;

use super::WaitMeter;
use crate::Rt;

/// A fixed number of slots, granted in FIFO order. It takes a mutex, so the tasks of a single
/// executor should use [`crate::sync::Semaphore`].
#[derive(Clone)]
pub struct Slots {
    state: Arc<Mutex<State>>,
    meter: WaitMeter,
}

struct State {
    /// It is 0 while there are waiters.
    free: usize,
    waiters: VecDeque<oneshot::Sender<Slot>>,
}

/// Passes to the next waiter when it is dropped.
#[must_use]
pub struct Slot(Option<Arc<Mutex<State>>>);

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Slots {
    /// Creates `count` free slots.
    pub fn new(count: usize, meter: WaitMeter) -> Self {
        Self { state: Arc::new(Mutex::new(State { free: count, waiters: VecDeque::new() })), meter }
    }

    /// Waits for a slot. It does not yield if one is free.
    pub async fn acquire(&self, rt: &Rt) -> Slot {
        let granted = {
            let mut state = lock(&self.state);
            if state.free > 0 {
                state.free -= 1;
                return Slot(Some(self.state.clone()));
            }
            let (grant, granted) = oneshot::channel();
            state.waiters.push_back(grant);
            granted
        };
        let _wait = self.meter.begin(rt);
        granted.await.expect("a waiter leaves the queue only with a slot")
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        while let Some(shared) = self.0.take() {
            let mut state = lock(&shared);
            let Some(waiter) = state.waiters.pop_front() else {
                state.free += 1;
                return;
            };
            drop(state);
            // Dropping the refused slot would recurse once for each cancelled waiter.
            if let Err(mut refused) = waiter.send(Self(Some(shared))) {
                self.0 = refused.0.take();
            }
        }
    }
}
