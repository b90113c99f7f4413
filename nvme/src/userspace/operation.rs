//! One call on a device, which may take several commands, and the namespace state that it updates.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bb_runtime::{Buf, BufMut, Instant};

use super::driver::{NamespaceInfo, Status};
use super::label::Label;
use crate::device::{DeviceError, DeviceInfo, DeviceStats, Durability};

/// The state of an open namespace.
pub(super) struct Namespace {
    /// The Identify data when it was opened.
    pub(super) identity: NamespaceInfo,
    pub(super) info: DeviceInfo,
    pub(super) stats: RefCell<DeviceStats>,
    pub(super) failure: RefCell<Option<String>>,
    pub(super) label: RefCell<Label>,
}

impl Namespace {
    pub(super) fn alive(&self) -> Result<(), DeviceError> {
        self.failure.borrow().clone().map_or(Ok(()), |why| Err(DeviceError::Failed(why)))
    }

    /// Fails all current and later operations. The first reason is kept.
    pub(super) fn fail(&self, why: &str) {
        self.failure.borrow_mut().get_or_insert_with(|| {
            tracing::error!(device = self.info.name, why, "device has failed");
            why.to_owned()
        });
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write(Durability),
    Flush,
    Unmap,
}

/// The memory that an operation keeps out of the pool.
#[derive(Default)]
pub(super) enum Buffer {
    #[default]
    None,
    Read(BufMut),
    Write(Buf),
}

/// Shared by the caller's future and the commands, so the buffer outlives an abandoned future.
pub(super) struct Operation {
    pub(super) namespace: Rc<Namespace>,
    pub(super) kind: Kind,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    /// The buffer's virtual address, until the first command has been submitted.
    pub(super) untraced_address: Cell<Option<usize>>,
    pub(super) buffer: RefCell<Buffer>,
    pub(super) started: Instant,
    /// Commands that have not ended.
    pub(super) remaining: Cell<usize>,
    pub(super) error: RefCell<Option<DeviceError>>,
    pub(super) waker: Cell<Option<Waker>>,
}

impl Operation {
    /// Reports the operation to tests that compare device and network adapter addresses, and
    /// to the power-cut test, which cannot see FUA in QEMU's recording.
    pub(super) fn trace_submission(&self) {
        if let Some(address) = self.untraced_address.take() {
            let op = if self.kind == Kind::Read { "read" } else { "write" };
            let (bytes, offset) = (self.bytes, self.offset);
            let device = self.namespace.info.name.as_str();
            let fua = self.kind == Kind::Write(Durability::Durable);
            tracing::trace!(target: "bb_nvme::dma", op, address, bytes, offset, device, fua);
        }
    }

    /// Applies the status of the command that starts at byte `offset` of the namespace.
    pub(super) fn apply(&self, status: Status, offset: u64) {
        let namespace = &self.namespace;
        match self.kind {
            _ if status.is_success() => {}
            _ if status.is_invalid_namespace() => namespace.fail("the namespace no longer exists"),
            Kind::Flush => namespace.fail(&format!("flush: {status}")),
            Kind::Write(Durability::Durable) => {
                namespace.fail(&format!("durable write at {offset}: {status}"));
            }
            Kind::Read | Kind::Write(Durability::Cached) | Kind::Unmap => {
                let device = &namespace.info.name;
                tracing::warn!(device, kind = ?self.kind, offset, %status, "command failed");
                self.error.borrow_mut().get_or_insert(DeviceError::Io { errno: libc::EIO, offset });
            }
        }
    }

    /// Counts one command as ended. The controller must have no more access to its memory.
    pub(super) fn end_command(&self, now: Instant) {
        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() == 0 {
            self.finish(now);
        }
    }

    /// Updates the statistics and wakes the caller.
    pub(super) fn finish(&self, now: Instant) {
        if let Err(error) = self.namespace.alive() {
            self.error.replace(Some(error));
        }
        let ok = self.error.borrow().is_none();
        if ok && self.offset == 0 {
            let mut label = self.namespace.label.borrow_mut();
            match (self.kind, &*self.buffer.borrow()) {
                (Kind::Read, Buffer::Read(bytes)) => label.note_read(bytes),
                (Kind::Write(Durability::Durable), Buffer::Write(bytes)) => {
                    label.note_durable(bytes);
                }
                _ => {}
            }
        }
        if !ok || self.kind != Kind::Read {
            self.buffer.take();
        }
        let mut stats = self.namespace.stats.borrow_mut();
        stats.durable_writes += u64::from(ok && self.kind == Kind::Write(Durability::Durable));
        let counts = match self.kind {
            Kind::Read => &mut stats.read,
            Kind::Write(_) => &mut stats.write,
            Kind::Flush => &mut stats.flush,
            Kind::Unmap => &mut stats.unmap,
        };
        counts.record(ok, self.bytes, now - self.started);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<Result<(), DeviceError>> {
        if self.remaining.get() > 0 {
            self.waker.set(Some(cx.waker().clone()));
            return Poll::Pending;
        }
        Poll::Ready(self.error.take().map_or(Ok(()), Err))
    }
}
