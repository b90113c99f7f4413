//! A one-shot latch that cancels the futures waiting on it.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A latch that is set once. Every request of a server waits on one, so a finished waiter must
/// leave no state behind. Each waiter occupies a slot and frees it when dropped.
#[derive(Clone, Default)]
pub(crate) struct Latch {
    state: Rc<State>,
}

#[derive(Default)]
struct State {
    is_set: Cell<bool>,
    slots: RefCell<Vec<Option<Waker>>>,
    free: RefCell<Vec<usize>>,
}

impl Latch {
    pub(crate) fn set(&self) {
        if self.state.is_set.replace(true) {
            return;
        }
        // Wake in place: the waiters free their own slots.
        let count = self.state.slots.borrow().len();
        for slot in 0..count {
            let waker = self.state.slots.borrow_mut()[slot].take();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.state.is_set.get()
    }

    /// Runs `future` until it completes or the latch is set. In the latter case, drops it and
    /// returns `None`.
    pub(crate) fn or<F: Future>(&self, future: F) -> Or<'_, F> {
        Or { future: Some(future), slot: None, state: &self.state }
    }
}

/// See [`Latch::or`].
#[must_use = "futures do nothing unless polled"]
pub(crate) struct Or<'a, F> {
    future: Option<F>,
    slot: Option<usize>,
    state: &'a State,
}

impl<F: Future> Future for Or<'_, F> {
    type Output = Option<F::Output>;
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // SAFETY: `future` is never moved. It is polled and dropped in place.
        let (mut future, slot, state) = unsafe {
            let this = self.get_unchecked_mut();
            (Pin::new_unchecked(&mut this.future), &mut this.slot, this.state)
        };
        if state.is_set.get() {
            future.set(None);
            return Poll::Ready(None);
        }
        let running = future.as_mut().as_pin_mut().expect("not polled after completion");
        let Poll::Ready(output) = running.poll(cx) else {
            // Polling the future may have set the latch.
            if state.is_set.get() {
                cx.waker().wake_by_ref();
            }
            state.wait(slot, cx.waker());
            return Poll::Pending;
        };
        future.set(None);
        Poll::Ready(Some(output))
    }
}

impl<F> Drop for Or<'_, F> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.state.release(slot);
        }
    }
}

impl State {
    fn wait(&self, slot: &mut Option<usize>, waker: &Waker) {
        let mut slots = self.slots.borrow_mut();
        let at = *slot.get_or_insert_with(|| {
            self.free.borrow_mut().pop().unwrap_or_else(|| {
                slots.push(None);
                slots.len() - 1
            })
        });
        match &mut slots[at] {
            Some(known) => known.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
    }

    fn release(&self, slot: usize) {
        let waker = self.slots.borrow_mut()[slot].take();
        self.free.borrow_mut().push(slot);
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bb_runtime::Executor;

    use super::*;

    #[test]
    fn set_latch_cancels_current_and_future_waiters() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let latch = Latch::default();
            let waiting = (0..3).map(|_| {
                let latch = latch.clone();
                rt.spawn(async move { latch.or(std::future::pending::<()>()).await })
            });
            let waiting: Vec<_> = waiting.collect();
            assert_eq!(latch.or(rt.sleep(Duration::from_secs(1))).await, Some(()));
            latch.set();
            for task in waiting {
                assert_eq!(task.await, Ok(None));
            }
            assert_eq!(latch.or(async { 1 }).await, None);
            // The future itself may set the latch.
            let latch = Latch::default();
            let sets = async {
                latch.set();
                std::future::pending::<()>().await;
            };
            assert_eq!(latch.or(sets).await, None);
        });
    }

    #[test]
    fn finished_waiters_free_their_slots() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        executor.block_on(async {
            let latch = Latch::default();
            for _ in 0..100 {
                let tasks: Vec<_> = (0..100_u64)
                    .map(|i| {
                        let (latch, rt2) = (latch.clone(), rt.clone());
                        rt.spawn(async move {
                            latch.or(rt2.sleep(Duration::from_millis(i % 7))).await;
                        })
                    })
                    .collect();
                for task in tasks {
                    task.await.expect("runs");
                }
            }
            assert!(latch.state.slots.borrow().len() <= 100);
            assert!(latch.state.slots.borrow().iter().all(Option::is_none));
        });
    }
}
