//! The send queue of a connection: work requests, and the remote keys that they create and revoke.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_uint;
use std::io;
use std::rc::Rc;

use bb_runtime::BufMut;

use super::adapter::Adapter;
use super::library::{Owned, check};
use super::queues::Unfinished;
use super::{KeyScope, sys};
use crate::rdma::{Access, HeldBuffers, LocalRange, RemoteRange};

type Window = Owned<sys::Mw>;

/// The object that backs a remote key.
pub(super) enum Key {
    Window(Window),
    Registration(Owned<sys::Mr>),
}

/// A work request and the resources that it holds until it completes.
#[derive(Default)]
struct Operation {
    request: sys::SendWr,
    sge: sys::Sge,
    message: Option<BufMut>,
    /// The window that this operation invalidates.
    window: Option<Window>,
}

impl Operation {
    fn new(opcode: c_uint) -> Self {
        let mut operation = Self::default();
        operation.request.opcode = opcode;
        operation
    }
}

pub(super) struct SendQueue {
    /// Operations that have not completed, oldest first. The first `posted` are with the adapter.
    operations: VecDeque<Operation>,
    posted: usize,
    completed: u64,
    keys: BTreeMap<u32, Key>,
    /// Reused in FIFO order, because only eight bits of a window's key change.
    free_windows: VecDeque<Window>,
    adapter: Rc<Adapter>,
}

impl SendQueue {
    pub(super) fn new(adapter: Rc<Adapter>) -> Self {
        Self {
            operations: VecDeque::new(),
            posted: 0,
            completed: 0,
            keys: BTreeMap::new(),
            free_windows: VecDeque::new(),
            adapter,
        }
    }

    pub(super) fn send(&mut self, message: &[u8]) -> io::Result<()> {
        let mut buf = self.adapter.message_buffer(message.len())?;
        buf.copy_from_slice(message);
        let sge = self.adapter.sge(&LocalRange::of_mut(&mut buf))?;
        let send = Operation { sge, message: Some(buf), ..Operation::new(sys::IBV_WR_SEND) };
        self.operations.push_back(send);
        Ok(())
    }

    /// Queues an RDMA READ or WRITE.
    pub(super) fn transfer(
        &mut self,
        opcode: c_uint,
        local: &LocalRange,
        remote: RemoteRange,
    ) -> io::Result<()> {
        let mut operation = Operation { sge: self.adapter.sge(local)?, ..Operation::new(opcode) };
        (operation.request.remote_addr, operation.request.rkey) = (remote.address, remote.key);
        let op = if opcode == sys::IBV_WR_RDMA_READ { "read" } else { "write" };
        let (address, bytes) = (operation.sge.addr, operation.sge.length);
        tracing::trace!(target: "bb_transport::dma", op, address, bytes, key = remote.key);
        self.operations.push_back(operation);
        Ok(())
    }

    /// An RDMA WRITE of no bytes needs neither a key nor a receive buffer.
    pub(super) fn probe(&mut self) {
        self.operations.push_back(Operation::new(sys::IBV_WR_RDMA_WRITE));
    }

    /// # Safety
    /// As [`crate::rdma::QueuePair::expose`].
    pub(super) unsafe fn expose(
        &mut self,
        range: &LocalRange,
        access: Access,
    ) -> io::Result<RemoteRange> {
        let address = range.start.expose_provenance() as u64;
        let (key, owner) = match (self.adapter.device.key_scope, access) {
            (KeyScope::Window, Access::Read) => self.bind(range, sys::IBV_ACCESS_REMOTE_READ)?,
            (KeyScope::Window, Access::Write) => self.bind(range, sys::IBV_ACCESS_REMOTE_WRITE)?,
            (KeyScope::Registration, _) => {
                let access = match access {
                    Access::Read => sys::IBV_ACCESS_REMOTE_READ,
                    Access::Write => sys::IBV_ACCESS_REMOTE_WRITE | sys::IBV_ACCESS_LOCAL_WRITE,
                };
                // SAFETY: the caller keeps the range until the key is revoked.
                unsafe {
                    let mr = self.adapter.device.register_range(
                        range.start,
                        range.bytes as usize,
                        access,
                    )?;
                    ((*mr.as_ptr()).rkey, Key::Registration(mr))
                }
            }
        };
        self.keys.insert(key, owner);
        Ok(RemoteRange { address, key, bytes: range.bytes })
    }

    fn bind(&mut self, range: &LocalRange, access: c_uint) -> io::Result<(u32, Key)> {
        let mr = match &range.lent {
            Some(memory) => {
                self.adapter.device.register_lent(memory).ok_or(io::ErrorKind::InvalidInput)?
            }
            None => self.adapter.register(&range.pool)?,
        };
        let window = self.free_windows.pop_front().map_or_else(|| self.create_window(), Ok)?;
        // SAFETY: the window is valid.
        let [tag, index @ ..] = unsafe { (*window.as_ptr()).rkey }.to_le_bytes();
        let key = u32::from_le_bytes([tag.wrapping_add(1), index[0], index[1], index[2]]);
        let mut operation = Operation::new(sys::IBV_WR_BIND_MW);
        let request = &mut operation.request;
        (request.bind_mw, request.bind_rkey, request.bind_mr) = (window.as_ptr(), key, mr);
        (request.bind_addr, request.bind_length) = (range.start.addr() as u64, range.bytes.into());
        request.bind_access = access;
        self.operations.push_back(operation);
        Ok((key, Key::Window(window)))
    }

    fn create_window(&self) -> io::Result<Window> {
        let ops = self.adapter.device.ops();
        let (create, destroy) =
            ops.alloc_mw.zip(ops.dealloc_mw).ok_or(io::ErrorKind::Unsupported)?;
        // SAFETY: the protection domain is valid, and this queue keeps the adapter.
        unsafe {
            Owned::create(
                "ibv_alloc_mw",
                || create(self.adapter.device.pd(), sys::IBV_MW_TYPE_2),
                destroy,
            )
        }
    }

    /// If this fails, the key may still be valid until the queue pair is destroyed.
    pub(super) fn revoke(&mut self, key: u32) -> io::Result<()> {
        match self.keys.remove(&key) {
            Some(Key::Window(window)) => {
                let mut operation = Operation::new(sys::IBV_WR_LOCAL_INV);
                operation.request.invalidate_rkey = key;
                self.operations.push_back(Operation { window: Some(window), ..operation });
                Ok(())
            }
            Some(Key::Registration(mr)) => mr.destroy("ibv_dereg_mr"),
            None => Err(io::Error::other("revoked an unknown key")),
        }
    }

    /// Posts as many waiting operations as the send queue holds, in one call. Returns the number of
    /// the last operation, posted or not.
    ///
    /// # Safety
    /// `qp` is the valid queue pair of this queue.
    pub(super) unsafe fn post(&mut self, qp: *mut sys::Qp) -> io::Result<u64> {
        let last = self.completed + self.operations.len() as u64;
        let end = self.operations.len().min(self.adapter.device.send_depth as usize);
        if self.posted == end {
            return Ok(last);
        }
        let (mut first, mut failed) = (std::ptr::null_mut::<sys::SendWr>(), std::ptr::null_mut());
        for (at, operation) in self.operations.range_mut(self.posted..end).enumerate().rev() {
            let request = &mut operation.request;
            request.wr_id = self.completed + (self.posted + at + 1) as u64;
            // Operations complete in order, so the last one's completion stands for all.
            request.send_flags = if first.is_null() { sys::IBV_SEND_SIGNALED } else { 0 };
            if operation.sge.length > 0 {
                (request.sg_list, request.num_sge) = (&raw mut operation.sge, 1);
            }
            request.next = first;
            first = request;
        }
        // SAFETY: the list stays in place during the call, and its memory until it completes.
        check("ibv_post_send", unsafe {
            (self.adapter.device.ops().post_send)(qp, first, &raw mut failed)
        })?;
        self.posted = end;
        Ok(last)
    }

    /// Releases the resources of the operations up to `operation`.
    pub(super) fn complete(&mut self, operation: u64) {
        while self.completed < operation && self.posted > 0 {
            let done = self.operations.pop_front().expect("a posted operation");
            (self.completed, self.posted) = (self.completed + 1, self.posted - 1);
            if let Some(window) = done.window {
                // SAFETY: the window is valid. rdma-core leaves it to the program to record the
                // key of a type 2 window, and needs it for the next bind.
                unsafe { (*window.as_ptr()).rkey = done.request.invalidate_rkey };
                self.free_windows.push_back(window);
            }
        }
    }

    /// Gives up all windows, registrations and messages, to be freed with the queue pair.
    pub(super) fn into_unfinished(self, buffers: HeldBuffers) -> Unfinished {
        let mut keys: Vec<Key> = self.keys.into_values().collect();
        keys.extend(self.free_windows.into_iter().map(Key::Window));
        let mut messages = Vec::new();
        for operation in self.operations {
            keys.extend(operation.window.map(Key::Window));
            messages.extend(operation.message);
        }
        Unfinished { keys, messages, buffers }
    }
}
