//! A one-shot result with many waiters.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::error::LogError;

/// Set once, awaited by any number of [`Durable`]s.
#[derive(Clone, Default)]
pub(crate) struct DurabilityEvent {
    state: Rc<RefCell<State>>,
}

#[derive(Default)]
struct State {
    result: Option<Result<(), LogError>>,
    wakers: Vec<Option<Waker>>,
}

impl DurabilityEvent {
    pub(crate) fn resolve(&self, result: Result<(), LogError>) {
        let wakers = {
            let mut state = self.state.borrow_mut();
            if state.result.is_some() {
                return;
            }
            state.result = Some(result);
            std::mem::take(&mut state.wakers)
        };
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }

    pub(crate) fn wait(&self) -> Durable {
        Durable { completion: self.clone(), waker_index: None }
    }
}

/// Resolves when a record and all earlier records are durable. Dropping it does not cancel the
/// write.
#[must_use = "the record may be lost until this future resolves"]
pub struct Durable {
    completion: DurabilityEvent,
    waker_index: Option<usize>,
}

impl Durable {
    /// Returns the result if it is ready.
    pub fn peek(&self) -> Option<Result<(), LogError>> {
        self.completion.state.borrow().result.clone()
    }
}

impl Future for Durable {
    type Output = Result<(), LogError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let completion = self.completion.clone();
        let mut state = completion.state.borrow_mut();
        if let Some(result) = &state.result {
            return Poll::Ready(result.clone());
        }
        let waker = Some(cx.waker().clone());
        match self.waker_index {
            Some(place) => state.wakers[place] = waker,
            None => {
                self.waker_index = Some(state.wakers.len());
                state.wakers.push(waker);
            }
        }
        Poll::Pending
    }
}

impl Drop for Durable {
    fn drop(&mut self) {
        if let Some(place) = self.waker_index
            && let Some(waker) = self.completion.state.borrow_mut().wakers.get_mut(place)
        {
            *waker = None;
        }
    }
}
