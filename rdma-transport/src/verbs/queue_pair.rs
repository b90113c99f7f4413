//! A reliable connected queue pair: setup, completions and teardown.

use std::cell::RefCell;
use std::ffi::c_uint;
use std::io;
use std::rc::{Rc, Weak};

use bb_runtime::sync::Notify;
use bb_runtime::{BufMut, Rt};

use super::adapter::{Adapter, CompletionQueue};
use super::cm::CmId;
use super::library::{Owned, check, string};
use super::send_queue::SendQueue;
use super::sys;
use crate::handover::ConnectionCount;
use crate::link::{Lane, Link, LinkError};
use crate::rdma::wire::{MESSAGE_BYTES, RECEIVE_BUFFERS};
use crate::rdma::{self, Access, Events, LocalRange, QueuePair, RemoteRange, Side};

/// The sender retransmits after 4.096 us * 2^16 = 268 ms, so a dead link breaks a connection in
/// about two seconds.
const ACK_TIMEOUT_LOG2: u8 = 16;
/// Marks the completion of a receive. The rest of its id is the buffer's index.
const RECEIVE: u64 = 1 << 63;
const POLL_BATCH: usize = 16;

/// The objects of a connection. They drop in this order: the queue pair before its memory.
pub(super) struct Endpoint {
    qp: Owned<sys::Qp>,
    cq: CompletionQueue,
    sends: SendQueue,
    receives: Vec<BufMut>,
    id: CmId,
    adapter: Rc<Adapter>,
    side: Side,
    _counted: Option<ConnectionCount>,
}

impl Endpoint {
    /// Connects an identifier whose route is resolved.
    pub(super) async fn connect(adapter: Rc<Adapter>, id: CmId, lane: Lane) -> io::Result<Self> {
        let endpoint = Self::create(adapter, id, Side::Caller)?;
        let read_depth = endpoint.adapter.read_depth;
        endpoint.id.connect(endpoint.number(), read_depth, lane)?;
        let response = endpoint.id.expect(sys::RDMA_CM_EVENT_CONNECT_RESPONSE).await?;
        endpoint.activate(read_depth.min(response.read_depth))?;
        endpoint.id.establish()?;
        Ok(endpoint)
    }

    /// Accepts a request. The handshake's time limit covers a peer that never completes it.
    pub(super) fn accept(
        adapter: Rc<Adapter>,
        id: CmId,
        read_depth: u8,
        counted: Option<ConnectionCount>,
    ) -> io::Result<Self> {
        let read_depth = read_depth.min(adapter.read_depth);
        let endpoint = Self { _counted: counted, ..Self::create(adapter, id, Side::Server)? };
        endpoint.activate(read_depth)?;
        endpoint.id.accept(endpoint.number(), read_depth)?;
        Ok(endpoint)
    }

    fn create(adapter: Rc<Adapter>, id: CmId, side: Side) -> io::Result<Self> {
        let receive_depth = u32::try_from(RECEIVE_BUFFERS).expect("a small constant");
        let cq = adapter.create_cq(adapter.send_depth + receive_depth, id.changed())?;
        let mut attr = sys::QpInitAttr::default();
        (attr.send_cq, attr.recv_cq, attr.qp_type) = (cq.as_ptr(), cq.as_ptr(), sys::IBV_QPT_RC);
        (attr.max_send_wr, attr.max_recv_wr) = (adapter.send_depth, receive_depth);
        (attr.max_send_sge, attr.max_recv_sge) = (1, 1);
        let receives = (0..RECEIVE_BUFFERS).map(|_| adapter.message_buffer(MESSAGE_BYTES));
        let receives = receives.collect::<io::Result<_>>()?;
        // SAFETY: the protection domain and the completion queue are valid, and drop later.
        let qp = unsafe {
            let create = || (adapter.library.ibv_create_qp)(adapter.pd(), &raw mut attr);
            Owned::create("ibv_create_qp", create, adapter.library.ibv_destroy_qp)?
        };
        let sends = SendQueue::new(adapter.clone());
        let mut endpoint = Self { qp, cq, sends, receives, id, adapter, side, _counted: None };
        endpoint.transition(sys::IBV_QPS_INIT, 0)?;
        (0..RECEIVE_BUFFERS).try_for_each(|index| endpoint.post_receive(index))?;
        Ok(endpoint)
    }

    fn number(&self) -> u32 {
        // SAFETY: the queue pair is valid.
        unsafe { (*self.qp.as_ptr()).qp_num }
    }

    fn activate(&self, read_depth: u8) -> io::Result<()> {
        let states = [sys::IBV_QPS_INIT, sys::IBV_QPS_RTR, sys::IBV_QPS_RTS];
        states.into_iter().try_for_each(|state| self.transition(state, read_depth))
    }

    fn transition(&self, state: c_uint, read_depth: u8) -> io::Result<()> {
        let (mut attr, mask) = self.id.qp_attributes(state)?;
        // The mask selects which of these apply to the state.
        attr.qp_access_flags = match self.side {
            Side::Caller => sys::IBV_ACCESS_REMOTE_READ | sys::IBV_ACCESS_REMOTE_WRITE,
            Side::Server => 0,
        };
        (attr.max_rd_atomic, attr.max_dest_rd_atomic) = (read_depth, read_depth);
        attr.timeout = ACK_TIMEOUT_LOG2;
        self.modify(attr, mask)
    }

    fn modify(&self, mut attr: sys::QpAttr, mask: i32) -> io::Result<()> {
        let modify = self.adapter.library.ibv_modify_qp;
        // SAFETY: the queue pair is valid.
        check("ibv_modify_qp", unsafe { modify(self.qp.as_ptr(), &raw mut attr, mask) })
    }

    fn post_receive(&mut self, index: usize) -> io::Result<()> {
        let mut sge = self.adapter.sge(&LocalRange::of_mut(&mut self.receives[index]))?;
        let (wr_id, mut failed) = (RECEIVE | index as u64, std::ptr::null_mut());
        let mut request =
            sys::RecvWr { wr_id, next: std::ptr::null_mut(), sg_list: &raw mut sge, num_sge: 1 };
        // SAFETY: the buffer outlives the queue pair, and is read only after its completion.
        check("ibv_post_recv", unsafe {
            (self.adapter.ops().post_recv)(self.qp.as_ptr(), &raw mut request, &raw mut failed)
        })
    }

    fn post(&mut self) -> io::Result<u64> {
        // SAFETY: the queue pair is valid.
        unsafe { self.sends.post(self.qp.as_ptr()) }
    }

    /// Takes a batch of completions. Those before a failure are still reported.
    fn poll(&mut self, progress: &mut Progress) -> Result<(), LinkError> {
        let mut entries: [sys::Wc; POLL_BATCH] = Default::default();
        for entry in self.cq.poll(&mut entries)? {
            match entry.status {
                sys::IBV_WC_SUCCESS => {}
                sys::IBV_WC_WR_FLUSH_ERR => return Err(LinkError::Closed),
                status => {
                    // SAFETY: returns a static string for any number.
                    let why = unsafe { string((self.adapter.library.ibv_wc_status_str)(status)) };
                    return Err(io::Error::other(format!("{}: {why}", self.adapter.name)).into());
                }
            }
            if entry.wr_id & RECEIVE == 0 {
                self.sends.complete(entry.wr_id);
                progress.completed = Some(entry.wr_id);
            } else {
                let index = usize::try_from(entry.wr_id & !RECEIVE).expect("our own index");
                progress.messages.push(self.receives[index][..entry.byte_len as usize].to_vec());
                self.post_receive(index)?;
            }
        }
        if progress.completed.is_some() {
            self.post()?;
        }
        Ok(())
    }

    /// Why the connection manager considers the connection ended, if it does.
    fn end(&self) -> Option<LinkError> {
        let mut events = std::iter::from_fn(|| self.id.take_event());
        let event = events.find(|event| event.kind != sys::RDMA_CM_EVENT_ESTABLISHED)?;
        Some(match event.kind {
            sys::RDMA_CM_EVENT_DISCONNECTED => LinkError::Closed,
            _ => self.id.error_of(&event).into(),
        })
    }

    fn destroy(mut self) -> bool {
        if let Err(error) = self.adapter.descriptors.check() {
            tracing::error!(%error, "cannot destroy a queue pair; its buffers stay reserved");
            Box::leak(Box::new(self));
            return false;
        }
        let mut attr = sys::QpAttr::default();
        attr.qp_state = sys::IBV_QPS_ERR;
        // Both fail if the connection or the adapter is gone already.
        let _ = self.modify(attr, sys::IBV_QP_STATE);
        let _ = self.id.disconnect();
        self.sends.free_keys();
        let Err(error) = self.qp.destroy("ibv_destroy_qp") else { return true };
        tracing::error!(%error, "cannot destroy a queue pair; its buffers stay reserved");
        Box::leak(Box::new((self.cq, self.sends, self.receives)));
        false
    }

    /// Runs the RDMA protocol on this connection.
    pub(super) fn into_link(self, rt: &Rt) -> Link {
        let remote = self.id.peer_address().map(|peer| peer.ip().to_canonical().to_string());
        let side = self.side;
        rdma::link(rt, self.into_queue_pair(rt), side, remote.unwrap_or_default().into())
    }

    pub(super) fn into_queue_pair(self, rt: &Rt) -> Rc<dyn QueuePair> {
        let changed = self.id.changed();
        Rc::new(VerbsQueuePair { rt: rt.clone(), changed, endpoint: RefCell::new(Some(self)) })
    }
}

/// The results of one poll.
#[derive(Default)]
struct Progress {
    messages: Vec<Vec<u8>>,
    completed: Option<u64>,
}

struct VerbsQueuePair {
    rt: Rt,
    /// A completion or a connection event is waiting, or the queue pair was destroyed.
    changed: Notify,
    endpoint: RefCell<Option<Endpoint>>,
}

impl VerbsQueuePair {
    fn with<T, E: Into<LinkError>>(
        &self,
        action: impl FnOnce(&mut Endpoint) -> Result<T, E>,
    ) -> Result<T, LinkError> {
        action(self.endpoint.borrow_mut().as_mut().ok_or(LinkError::Closed)?).map_err(Into::into)
    }

    /// Reports a batch of completions. True if there were any.
    fn report(&self, events: &Weak<dyn Events>) -> Result<bool, LinkError> {
        let events = events.upgrade().ok_or(LinkError::Closed)?;
        let mut progress = Progress::default();
        let polled = self.with(|endpoint| endpoint.poll(&mut progress));
        progress.messages.iter().for_each(|message| events.received(message));
        progress.completed.inspect(|operation| events.completed(*operation));
        polled.map(|()| progress.completed.is_some() || !progress.messages.is_empty())
    }

    /// Polls once per reactor iteration while completions keep arriving, and sleeps on the
    /// completion channel otherwise.
    async fn run(&self, events: &Weak<dyn Events>) -> Result<std::convert::Infallible, LinkError> {
        loop {
            while self.report(events)? {
                self.rt.yield_now().await;
            }
            let changed = self.changed.notified();
            self.with(|endpoint| endpoint.cq.arm())?;
            // A completion that came before the queue was armed raises no event.
            if !self.report(events)? {
                self.with(|endpoint| endpoint.end().map_or(Ok(()), Err))?;
                changed.await;
            }
        }
    }
}

impl QueuePair for VerbsQueuePair {
    fn start(self: Rc<Self>, events: Weak<dyn Events>) {
        self.rt.clone().spawn(async move {
            let Err(error) = self.run(&events).await;
            if let Some(events) = events.upgrade() {
                events.failed(error);
            }
        });
    }

    fn send(&self, message: &[u8]) -> Result<(), LinkError> {
        self.with(|endpoint| endpoint.sends.send(message))
    }

    unsafe fn read(&self, into: &LocalRange, from: RemoteRange) -> Result<(), LinkError> {
        self.with(|endpoint| endpoint.sends.transfer(sys::IBV_WR_RDMA_READ, into, from))
    }

    unsafe fn write(&self, from: &LocalRange, to: RemoteRange) -> Result<(), LinkError> {
        self.with(|endpoint| endpoint.sends.transfer(sys::IBV_WR_RDMA_WRITE, from, to))
    }

    fn probe(&self) {
        if let Some(endpoint) = self.endpoint.borrow_mut().as_mut() {
            endpoint.sends.probe();
        }
    }

    unsafe fn expose(&self, range: &LocalRange, access: Access) -> Result<RemoteRange, LinkError> {
        // SAFETY: the caller's guarantee.
        self.with(|endpoint| unsafe { endpoint.sends.expose(range, access) })
    }

    fn revoke(&self, key: u32) -> Result<(), LinkError> {
        self.with(|endpoint| endpoint.sends.revoke(key))
    }

    fn submit(&self) -> Result<u64, LinkError> {
        self.with(Endpoint::post)
    }

    fn destroy(&self) -> bool {
        self.changed.notify_all();
        self.endpoint.take().is_none_or(Endpoint::destroy)
    }
}
