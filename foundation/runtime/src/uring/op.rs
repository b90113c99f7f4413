//! One ring operation: the resources that it owns, and its future.

use std::cell::RefMut;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::squeue::Entry;

use super::fd::RingFd;
use super::net::{KernelAddress, Message};
use super::ring::Ring;
use crate::buf::{Buf, BufMut};

/// Memory that the kernel uses during an operation.
#[expect(dead_code, reason = "some variants only keep memory alive for the kernel")]
pub(super) enum Payload {
    None,
    Buf(Buf),
    BufMut(BufMut),
    Bytes(Vec<u8>),
    Address(Box<KernelAddress>),
    Message(Box<Message>),
    Wakeup(Box<[u8; 8]>),
}

/// What to do if the kernel cancels a request because its submitting thread has exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rearm {
    /// The caller gets ECANCELED.
    Never,
    /// Resubmit at most this many times: a file system may itself keep returning ECANCELED.
    Times(u8),
    /// Always resubmit: this kind of request has no other source of ECANCELED.
    Always,
}

/// How an operation handles cancellation and drop.
#[derive(Clone, Copy)]
pub(super) struct CancelPolicy {
    pub(super) rearm: Rearm,
    /// The operation may wait forever, so cancel it when its future is dropped.
    pub(super) cancel_on_drop: bool,
    /// The result is a new descriptor, which must be closed if the future is dropped.
    pub(super) opens_fd: bool,
}

impl CancelPolicy {
    /// Reads, writes, flushes.
    pub(super) const STORAGE: Self =
        Self { rearm: Rearm::Times(16), cancel_on_drop: false, opens_fd: false };
    /// Receive, send, poll.
    pub(super) const WAITING: Self =
        Self { rearm: Rearm::Always, cancel_on_drop: true, opens_fd: false };
    pub(super) const ACCEPT: Self = Self { opens_fd: true, ..Self::WAITING };
    pub(super) const CONNECT: Self = Self { rearm: Rearm::Never, ..Self::WAITING };
    pub(super) const WAKEUP: Self = Self { cancel_on_drop: false, ..Self::WAITING };
}

pub(super) enum OpSlot {
    Free,
    Running(Running),
    Done { result: i32, payload: Payload, opens_fd: bool },
}

pub(super) struct Running {
    /// Kept for resubmission.
    pub(super) entry: Entry,
    pub(super) payload: Payload,
    pub(super) fd: Option<RingFd>,
    pub(super) policy: CancelPolicy,
    pub(super) waker: Option<Waker>,
    pub(super) abandoned: bool,
    pub(super) cancelled: bool,
}

/// The future of an operation. It yields the kernel's result and the operation's memory.
pub(super) struct Op {
    ring: Rc<Ring>,
    index: usize,
    finished: bool,
}

impl Op {
    pub(super) fn new(ring: Rc<Ring>, index: usize) -> Self {
        Self { ring, index, finished: false }
    }
}

impl Future for Op {
    type Output = (i32, Payload);
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        assert!(!self.finished, "an operation was polled after completion");
        let done = {
            let mut slots = self.ring.slots();
            match &mut slots[self.index] {
                OpSlot::Running(running) => {
                    match &mut running.waker {
                        Some(waker) => waker.clone_from(cx.waker()),
                        none => *none = Some(cx.waker().clone()),
                    }
                    return Poll::Pending;
                }
                slot => std::mem::replace(slot, OpSlot::Free),
            }
        };
        self.finished = true;
        self.ring.release(self.index);
        match done {
            OpSlot::Done { result, payload, .. } => Poll::Ready((result, payload)),
            OpSlot::Free | OpSlot::Running(_) => unreachable!("an operation's slot is its own"),
        }
    }
}

impl Drop for Op {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        match abandon(self.ring.slots(), self.index) {
            Abandoned::Waits => {}
            Abandoned::Cancel => self.ring.cancel(self.index),
            Abandoned::Ended(slot) => {
                self.ring.release(self.index);
                slot.discard();
            }
        }
    }
}

enum Abandoned {
    Waits,
    Cancel,
    Ended(OpSlot),
}

fn abandon(mut slots: RefMut<'_, Vec<OpSlot>>, index: usize) -> Abandoned {
    match &mut slots[index] {
        OpSlot::Running(running) => {
            running.abandoned = true;
            running.waker = None;
            if !running.policy.cancel_on_drop {
                return Abandoned::Waits;
            }
            running.cancelled = true;
            Abandoned::Cancel
        }
        slot => Abandoned::Ended(std::mem::replace(slot, OpSlot::Free)),
    }
}

impl OpSlot {
    /// Discards an unwanted result, and closes its descriptor if it has one.
    pub(super) fn discard(self) {
        if let OpSlot::Done { result, opens_fd: true, .. } = self
            && result >= 0
        {
            // SAFETY: the kernel created this descriptor for an accept whose future was dropped.
            unsafe { libc::close(result) };
        }
    }
}

/// Converts a completion result to a byte count or an error.
pub(super) fn count(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}
