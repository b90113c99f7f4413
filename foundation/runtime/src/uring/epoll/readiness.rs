//! What the epoll driver knows about one descriptor, and the operations that wait for it.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::Future;
use std::os::fd::RawFd;
use std::pin::Pin;
use std::rc::Weak;
use std::task::{Context, Poll, Waker};

use super::Poller;

/// Events that end every wait. They are reported once, possibly together with the last data, so a
/// short transfer does not clear them.
const FINAL_EVENTS: u32 = (libc::EPOLLERR | libc::EPOLLHUP | libc::EPOLLRDHUP).cast_unsigned();

/// The events of a descriptor that have not been used up.
#[derive(Default)]
pub(in crate::uring) struct Readiness {
    /// The driver that reports the events, and their token.
    registration: OnceCell<(Weak<Poller>, u64)>,
    /// Events that a system call has shown to be absent, and that were not reported since.
    absent: Cell<u32>,
    has_final_event: Cell<bool>,
    waiters: RefCell<Vec<Waiter>>,
    last_waiter: Cell<u64>,
}

struct Waiter {
    id: u64,
    events: u32,
    waker: Waker,
}

impl Readiness {
    pub(super) fn is_registered(&self) -> bool {
        self.registration.get().is_some()
    }

    pub(super) fn set_registered(&self, poller: Weak<Poller>, token: u64) {
        self.registration.get_or_init(|| (poller, token));
    }

    /// Call this before the descriptor, which has the number `fd`, is closed.
    pub(in crate::uring) fn unregister(&self, fd: RawFd) {
        if let Some((poller, token)) = self.registration.get()
            && let Some(poller) = poller.upgrade()
        {
            poller.unregister(fd, *token);
        }
    }

    /// False if a system call that needs one of `events` would certainly block.
    pub(super) fn may_have(&self, events: u32) -> bool {
        self.has_final_event.get() || self.absent.get() & events != events
    }

    /// Records that a short transfer has used up `events`. This saves the call that would block.
    pub(super) fn exhaust(&self, events: u32) {
        // Without a registration, no event would end the wait.
        if self.is_registered() {
            self.absent.set(self.absent.get() | events);
        }
    }

    /// Records that a system call would have blocked.
    pub(super) fn block(&self, events: u32) {
        self.exhaust(events);
        self.has_final_event.set(false);
    }

    /// Records events from epoll, and wakes the operations that wait for them.
    pub(super) fn report(&self, events: u32) {
        let is_final = events & FINAL_EVENTS != 0;
        self.absent.set(if is_final { 0 } else { self.absent.get() & !events });
        self.has_final_event.set(self.has_final_event.get() || is_final);
        let waiters = self.waiters.borrow();
        let woken = waiters.iter().filter(|waiter| self.may_have(waiter.events));
        woken.for_each(|waiter| waiter.waker.wake_by_ref());
    }

    /// Waits until [`Self::may_have`]. `waiting` counts the future for as long as it exists.
    pub(super) fn wait<'a>(&'a self, events: u32, waiting: &'a Cell<usize>) -> Wait<'a> {
        let id = self.last_waiter.get() + 1;
        self.last_waiter.set(id);
        waiting.set(waiting.get() + 1);
        Wait { readiness: self, id, events, waiting }
    }
}

/// The future of [`Readiness::wait`].
pub(super) struct Wait<'a> {
    readiness: &'a Readiness,
    id: u64,
    events: u32,
    waiting: &'a Cell<usize>,
}

impl Future for Wait<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { readiness, id, events, .. } = *self;
        if readiness.may_have(events) {
            return Poll::Ready(());
        }
        let mut waiters = readiness.waiters.borrow_mut();
        match waiters.iter_mut().find(|waiter| waiter.id == id) {
            Some(waiter) => waiter.waker.clone_from(cx.waker()),
            None => waiters.push(Waiter { id, events, waker: cx.waker().clone() }),
        }
        Poll::Pending
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.readiness.waiters.borrow_mut().retain(|waiter| waiter.id != self.id);
        self.waiting.set(self.waiting.get() - 1);
    }
}
