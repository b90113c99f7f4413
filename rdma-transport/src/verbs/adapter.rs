//! An open adapter: its protection domain, registered pools and completion events.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::c_uint;
use std::io;
use std::rc::Rc;

use bb_runtime::sync::Notify;
use bb_runtime::uring::Uring;
use bb_runtime::{BufMut, BufPool, Rt};

use super::descriptors::Descriptors;
use super::library::{Library, Owned, check, string};
use super::{KeyScope, readiness, sys};
use crate::rdma::LocalRange;

/// Message buffers come from pools of this size, added as connections need them.
const MESSAGE_POOL_BYTES: usize = 2 << 20;
/// RDMA READs that one connection has on the wire at once. Current adapters allow 16.
const READ_DEPTH_MAX: u8 = 16;
/// Work requests in a send queue. Further ones wait in memory.
const SEND_DEPTH_MAX: u32 = 128;

/// Fields drop in this order: dependent objects first.
pub(super) struct Adapter {
    /// The pool outlives its registration.
    registered: RefCell<Vec<(Owned<sys::Mr>, BufPool)>>,
    message_pools: RefCell<Vec<BufPool>>,
    channel: Owned<sys::CompChannel>,
    pd: Owned<sys::Pd>,
    context: Owned<sys::Context>,
    pub(super) descriptors: Descriptors,
    /// The task to wake for each completion queue, by address.
    waiters: RefCell<BTreeMap<usize, Notify>>,
    pub(super) library: &'static Library,
    pub(super) name: String,
    pub(super) key_scope: KeyScope,
    pub(super) read_depth: u8,
    pub(super) send_depth: u32,
}

impl Adapter {
    /// Opens a private context. The context that librdmacm keeps for a device is inherited across
    /// fork, and the child cannot use it.
    ///
    /// # Safety
    /// `device` is valid.
    pub(super) unsafe fn open(
        library: &'static Library,
        device: *mut sys::Device,
        key_scope: KeyScope,
    ) -> io::Result<Rc<Self>> {
        let mut attr = sys::DeviceAttr::default();
        // SAFETY: each object is created from valid ones, and drops before them.
        let (name, context, pd, channel) = unsafe {
            let open = || (library.ibv_open_device)(device);
            let context = Owned::create("ibv_open_device", open, library.ibv_close_device)?;
            check("ibv_query_device", (library.ibv_query_device)(context.as_ptr(), &raw mut attr))?;
            let create = || (library.ibv_alloc_pd)(context.as_ptr());
            let pd = Owned::create("ibv_alloc_pd", create, library.ibv_dealloc_pd)?;
            let create = || (library.ibv_create_comp_channel)(context.as_ptr());
            let destroy = library.ibv_destroy_comp_channel;
            let channel = Owned::create("ibv_create_comp_channel", create, destroy)?;
            (string((library.ibv_get_device_name)(device)), context, pd, channel)
        };
        let type_2 = sys::IBV_DEVICE_MEM_WINDOW_TYPE_2A | sys::IBV_DEVICE_MEM_WINDOW_TYPE_2B;
        let has_windows = attr.device_cap_flags & type_2 != 0;
        let read_depth = attr.max_qp_rd_atom.min(attr.max_qp_init_rd_atom);
        Ok(Rc::new(Self {
            registered: RefCell::default(),
            message_pools: RefCell::default(),
            channel,
            pd,
            context,
            descriptors: Descriptors::default(),
            waiters: RefCell::default(),
            library,
            name,
            key_scope: if has_windows { key_scope } else { KeyScope::Registration },
            read_depth: u8::try_from(read_depth).unwrap_or(u8::MAX).min(READ_DEPTH_MAX),
            send_depth: attr.max_qp_wr.cast_unsigned().min(SEND_DEPTH_MAX),
        }))
    }

    /// Starts the task that wakes connections when their completion queues have entries.
    pub(super) fn watch(self: &Rc<Self>, rt: &Rt, uring: &Uring) -> io::Result<()> {
        let adapter = self.clone();
        let (context, channel) = (self.context.as_ptr(), self.channel.as_ptr());
        // SAFETY: the context and the channel are valid, and belong to this adapter alone.
        let fd = unsafe {
            self.descriptors.relocate(uring, &raw mut (*context).cmd_fd)?;
            self.descriptors.relocate(uring, &raw mut (*context).async_fd)?;
            self.descriptors.relocate(uring, &raw mut (*channel).fd)?;
            (*channel).fd
        };
        readiness::watch(rt, uring, fd, move || adapter.take_event())
    }

    fn take_event(&self) -> io::Result<()> {
        self.descriptors.check()?;
        let (mut cq, mut unused) = (std::ptr::null_mut(), std::ptr::null_mut());
        // SAFETY: the channel is valid, and an event names a queue that has not been destroyed.
        unsafe {
            if (self.library.ibv_get_cq_event)(self.channel.as_ptr(), &raw mut cq, &raw mut unused)
                != 0
            {
                return Err(io::Error::last_os_error());
            }
            (self.library.ibv_ack_cq_events)(cq, 1);
        }
        if let Some(waiter) = self.waiters.borrow().get(&cq.addr()) {
            waiter.notify_all();
        }
        Ok(())
    }

    pub(super) fn ops(&self) -> &sys::ContextOps {
        // SAFETY: the context is valid, and its table does not change.
        unsafe { &(*self.context.as_ptr()).ops }
    }

    pub(super) const fn pd(&self) -> *mut sys::Pd {
        self.pd.as_ptr()
    }

    /// A completion queue whose events notify `waiter`.
    pub(super) fn create_cq(
        self: &Rc<Self>,
        entries: u32,
        waiter: Notify,
    ) -> io::Result<CompletionQueue> {
        let (context, channel) = (self.context.as_ptr(), self.channel.as_ptr());
        let (entries, unused) = (entries.cast_signed(), std::ptr::null_mut());
        // SAFETY: the context and the channel are valid, and the queue keeps the adapter.
        let cq = unsafe {
            let create = || (self.library.ibv_create_cq)(context, entries, unused, channel, 0);
            Owned::create("ibv_create_cq", create, self.library.ibv_destroy_cq)?
        };
        self.waiters.borrow_mut().insert(cq.as_ptr().addr(), waiter);
        Ok(CompletionQueue { cq, adapter: self.clone() })
    }

    /// The registration of a whole pool, made on first use. It grants no remote access.
    pub(super) fn register(&self, pool: &BufPool) -> io::Result<*mut sys::Mr> {
        let mut registered = self.registered.borrow_mut();
        if let Some((mr, _)) = registered.iter().find(|(_, known)| known.same_as(pool)) {
            return Ok(mr.as_ptr());
        }
        let (start, bytes) = pool.region();
        // SAFETY: the range is the pool's mapping. Without this advice a fork would copy the whole
        // pinned pool, or on kernels before 5.12 leave the adapter with the child's pages.
        check("madvise", unsafe { libc::madvise(start.cast(), bytes, libc::MADV_DONTFORK) })?;
        let access = match self.key_scope {
            KeyScope::Window => sys::IBV_ACCESS_LOCAL_WRITE | sys::IBV_ACCESS_MW_BIND,
            KeyScope::Registration => sys::IBV_ACCESS_LOCAL_WRITE,
        };
        // SAFETY: `registered` keeps the pool until the registration is gone.
        let mr = unsafe { self.register_range(start, bytes, access) }?;
        let pointer = mr.as_ptr();
        registered.push((mr, pool.clone()));
        Ok(pointer)
    }

    /// # Safety
    /// The range and this adapter outlive the registration.
    pub(super) unsafe fn register_range(
        &self,
        start: *mut u8,
        bytes: usize,
        access: c_uint,
    ) -> io::Result<Owned<sys::Mr>> {
        // SAFETY: the caller's guarantee.
        let registered = unsafe {
            let create = || (self.library.ibv_reg_mr)(self.pd(), start.cast(), bytes, access);
            Owned::create("ibv_reg_mr", create, self.library.ibv_dereg_mr)
        };
        registered.map_err(|error| match error.kind() {
            io::ErrorKind::OutOfMemory | io::ErrorKind::PermissionDenied => {
                io::Error::other(format!(
                    "cannot register {} MiB with {} ({error}); raise the limit on locked memory \
                 (ulimit -l)",
                    bytes.div_ceil(1 << 20),
                    self.name
                ))
            }
            _ => error,
        })
    }

    /// The scatter-gather entry for `range`.
    pub(super) fn sge(&self, range: &LocalRange) -> io::Result<sys::Sge> {
        let mr = self.register(&range.pool)?;
        // SAFETY: a registration lives as long as the adapter.
        let lkey = unsafe { (*mr).lkey };
        Ok(sys::Sge { addr: range.start.expose_provenance() as u64, length: range.bytes, lkey })
    }

    /// A buffer for one message. Messages do not use the payload pool: an exhausted pool must not
    /// stop the replies that free it.
    pub(super) fn message_buffer(&self, bytes: usize) -> io::Result<BufMut> {
        let mut pools = self.message_pools.borrow_mut();
        loop {
            if let Some(buf) = pools.iter().rev().find_map(|pool| pool.try_alloc(bytes)) {
                return Ok(buf);
            }
            pools.push(BufPool::new(MESSAGE_POOL_BYTES, false)?);
        }
    }
}

impl Drop for Adapter {
    fn drop(&mut self) {
        if self.descriptors.check().is_err() {
            self.registered.get_mut().iter_mut().for_each(|(mr, _)| mr.leak());
            self.channel.leak();
            self.pd.leak();
            self.context.leak();
        }
    }
}

/// The completion queue of one connection. A queue of its own cannot overflow, whatever the number
/// of connections.
pub(super) struct CompletionQueue {
    cq: Owned<sys::Cq>,
    adapter: Rc<Adapter>,
}

impl CompletionQueue {
    pub(super) const fn as_ptr(&self) -> *mut sys::Cq {
        self.cq.as_ptr()
    }

    /// Fills the start of `entries`, and returns that part.
    pub(super) fn poll<'a>(&self, entries: &'a mut [sys::Wc]) -> io::Result<&'a [sys::Wc]> {
        let capacity = i32::try_from(entries.len()).unwrap_or(i32::MAX);
        // SAFETY: the queue is valid, and `entries` holds at least `capacity` entries.
        let count =
            unsafe { (self.adapter.ops().poll_cq)(self.as_ptr(), capacity, entries.as_mut_ptr()) };
        let count = usize::try_from(count).map_err(|_| io::Error::other("ibv_poll_cq failed"))?;
        Ok(&entries[..count])
    }

    /// Requests an event for the next completion.
    pub(super) fn arm(&self) -> io::Result<()> {
        // SAFETY: the queue is valid.
        check("ibv_req_notify_cq", unsafe { (self.adapter.ops().req_notify_cq)(self.as_ptr(), 0) })
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        self.adapter.waiters.borrow_mut().remove(&self.as_ptr().addr());
        if self.adapter.descriptors.check().is_err() {
            self.cq.leak();
        }
    }
}
