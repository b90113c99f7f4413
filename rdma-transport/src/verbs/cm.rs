//! librdmacm: addresses, connection identifiers and their events.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::{c_int, c_uint};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bb_runtime::Rt;
use bb_runtime::sync::Notify;
use bb_runtime::uring::Uring;

use super::descriptors::Descriptors;
use super::library::{Library, Owned, check, last_error, string, without_fork};
use super::{readiness, sys};
use crate::link::Lane;
use crate::socket_address::{self, RawAddress};

/// Time for resolving an address, and again for its route. Both fit into one connection attempt.
const RESOLVE_TIMEOUT_MS: c_int = 1200;
/// Connection requests that the kernel queues for a listener: a large job starts all at once.
const BACKLOG: c_int = 1024;
/// Retransmissions before a connection breaks; the largest value that the protocol allows.
const RETRIES: u8 = 7;
/// Starts the private data of a connection request: a name and the version of the RDMA protocol.
/// The lane follows, so that the server can choose a reactor before it creates the queue pair.
const GREETING: [u8; 4] = *b"BBR1";

/// An event channel. Identifiers that are being handed to another reactor also keep it alive.
struct RawChannel {
    library: &'static Library,
    pointer: *mut sys::EventChannel,
    descriptors: Descriptors,
}

// SAFETY: an event channel is a descriptor, and librdmacm is thread-safe.
unsafe impl Send for RawChannel {}
// SAFETY: as above.
unsafe impl Sync for RawChannel {}

impl Drop for RawChannel {
    fn drop(&mut self) {
        if self.descriptors.check().is_ok() {
            // SAFETY: all identifiers of the channel are gone.
            unsafe { (self.library.rdma_destroy_event_channel)(self.pointer) };
        }
    }
}

/// The event channel of one reactor.
pub(super) struct EventChannel {
    raw: Arc<RawChannel>,
    /// By the address of the identifier.
    inboxes: RefCell<BTreeMap<usize, Weak<Inbox>>>,
}

#[derive(Default)]
struct Inbox {
    events: RefCell<VecDeque<Event>>,
    changed: Notify,
}

/// An event, copied and acknowledged.
pub(super) struct Event {
    pub(super) kind: c_uint,
    status: c_int,
    /// RDMA READs in flight that both sides support.
    pub(super) read_depth: u8,
    pub(super) request: Option<ConnectRequest>,
}

/// A connection that has not been accepted yet. It can move to another reactor. Dropping it rejects
/// the connection.
pub struct ConnectRequest {
    id: Owned<sys::CmId>,
    channel: Arc<RawChannel>,
    /// `None` if the peer does not use this version of the RDMA protocol.
    pub(super) lane: Option<Lane>,
    pub(super) read_depth: u8,
}

// SAFETY: librdmacm is thread-safe, and the request is the identifier's only user.
unsafe impl Send for ConnectRequest {}

impl EventChannel {
    pub(super) fn open(library: &'static Library, rt: &Rt, uring: &Uring) -> io::Result<Rc<Self>> {
        // SAFETY: takes no arguments.
        let pointer = without_fork(|| match unsafe { (library.rdma_create_event_channel)() } {
            pointer if pointer.is_null() => Err(last_error("rdma_create_event_channel")),
            pointer => Ok(pointer),
        })?;
        let raw = Arc::new(RawChannel { library, pointer, descriptors: Descriptors::default() });
        // SAFETY: the channel is valid, and has no other user yet.
        unsafe { raw.descriptors.relocate(uring, &raw mut (*pointer).fd) }?;
        let channel = Rc::new(Self { raw, inboxes: RefCell::default() });
        let watched = channel.clone();
        // SAFETY: the channel is valid.
        readiness::watch(rt, uring, unsafe { (*pointer).fd }, move || watched.take_event())?;
        Ok(channel)
    }

    fn take_event(&self) -> io::Result<()> {
        self.raw.descriptors.check()?;
        let library = self.raw.library;
        let mut raw = std::ptr::null_mut();
        // SAFETY: the event is read before it is acknowledged. The connection parameters are valid
        // in a request and in a response; librdmacm zeroes them otherwise.
        let (target, new_id, lane, mut event) = without_fork(|| unsafe {
            if (library.rdma_get_cm_event)(self.raw.pointer, &raw mut raw) != 0 {
                return Err(io::Error::last_os_error());
            }
            let sys::CmEvent { id, listen_id, event: kind, status, ref conn } = *raw;
            let read_depth = conn.initiator_depth.min(conn.responder_resources);
            let event = Event { kind, status, read_depth, request: None };
            let copied = match kind {
                sys::RDMA_CM_EVENT_CONNECT_REQUEST => (listen_id, Some(id), lane_of(conn), event),
                _ => (id, None, None, event),
            };
            (library.rdma_ack_cm_event)(raw);
            Ok(copied)
        })?;
        if let Some(id) = new_id {
            // SAFETY: the identifier of a request belongs to its receiver, which keeps the channel.
            let id = unsafe { Owned::create("rdma_get_cm_event", || id, library.rdma_destroy_id) }?;
            let (channel, read_depth) = (self.raw.clone(), event.read_depth);
            event.request = Some(ConnectRequest { id, channel, lane, read_depth });
        }
        let inbox = self.inboxes.borrow().get(&target.addr()).and_then(Weak::upgrade);
        if let Some(inbox) = inbox {
            inbox.events.borrow_mut().push_back(event);
            inbox.changed.notify_all();
        }
        Ok(())
    }

    pub(super) fn create_id(self: &Rc<Self>) -> io::Result<CmId> {
        self.raw.descriptors.check()?;
        let library = self.raw.library;
        // SAFETY: the channel is valid, and the identifier keeps it. On failure `id` stays null.
        let id = unsafe {
            let create = || {
                let (mut id, context) = (std::ptr::null_mut(), std::ptr::null_mut());
                (library.rdma_create_id)(self.raw.pointer, &raw mut id, context, sys::RDMA_PS_TCP);
                id
            };
            Owned::create("rdma_create_id", create, library.rdma_destroy_id)?
        };
        Ok(self.adopt(id))
    }

    /// Takes over the identifier of a request, which another reactor may have received.
    pub(super) fn take_over(self: &Rc<Self>, request: ConnectRequest) -> io::Result<CmId> {
        if !Arc::ptr_eq(&request.channel, &self.raw) {
            let migrate = self.raw.library.rdma_migrate_id;
            // SAFETY: both are valid, and all events of the identifier are acknowledged.
            without_fork(|| unsafe {
                check("rdma_migrate_id", migrate(request.id.as_ptr(), self.raw.pointer))
            })?;
        }
        Ok(self.adopt(request.id))
    }

    fn adopt(self: &Rc<Self>, id: Owned<sys::CmId>) -> CmId {
        let inbox = Rc::new(Inbox::default());
        self.inboxes.borrow_mut().insert(id.as_ptr().addr(), Rc::downgrade(&inbox));
        CmId { inbox, id, channel: self.clone() }
    }
}

/// # Safety
/// The private data of `conn` is null or readable for its length.
unsafe fn lane_of(conn: &sys::ConnParam) -> Option<Lane> {
    if conn.private_data.is_null() {
        return None;
    }
    // SAFETY: the caller's guarantee.
    let data: &[u8] = unsafe {
        std::slice::from_raw_parts(conn.private_data.cast(), conn.private_data_len.into())
    };
    let lane = *data.strip_prefix(&GREETING)?.first()?;
    [Lane::Control, Lane::Metadata, Lane::Bulk].into_iter().find(|one| *one as u8 == lane)
}

/// A listener or one end of a connection.
pub(super) struct CmId {
    inbox: Rc<Inbox>,
    id: Owned<sys::CmId>,
    channel: Rc<EventChannel>,
}

/// Calls a function of librdmacm on an identifier.
macro_rules! call {
    ($id:expr, $function:ident $(, $argument:expr)*) => {{
        let (function, id) = ($id.channel.raw.library.$function, $id.id.as_ptr());
        without_fork(|| {
            $id.channel.raw.descriptors.check()?;
            // SAFETY: the identifier is valid, and each pointer argument outlives the call.
            check(stringify!($function), unsafe { function(id $(, $argument)*) })
        })
    }};
}

impl CmId {
    /// Notified for each event.
    pub(super) fn changed(&self) -> Notify {
        self.inbox.changed.clone()
    }

    pub(super) fn take_event(&self) -> Option<Event> {
        self.inbox.events.borrow_mut().pop_front()
    }

    /// The next event. One of another kind is an error.
    pub(super) async fn expect(&self, kind: c_uint) -> io::Result<Event> {
        loop {
            match self.take_event() {
                Some(event) if event.kind == kind => return Ok(event),
                Some(event) => return Err(self.error_of(&event)),
                None => self.inbox.changed.notified().await,
            }
        }
    }

    pub(super) fn error_of(&self, event: &Event) -> io::Error {
        if event.kind == sys::RDMA_CM_EVENT_REJECTED {
            return io::ErrorKind::ConnectionRefused.into();
        }
        // SAFETY: returns a static string for any number.
        let name = unsafe { string((self.channel.raw.library.rdma_event_str)(event.kind)) };
        io::Error::other(match event.status.checked_neg() {
            Some(errno @ 1..) => format!("{name}: {}", io::Error::from_raw_os_error(errno)),
            _ => name,
        })
    }

    pub(super) fn listen(&self, at: SocketAddr) -> io::Result<()> {
        let at = RawAddress::new(at);
        call!(self, rdma_bind_addr, at.as_ptr())?;
        call!(self, rdma_listen, BACKLOG)
    }

    /// Finds the adapter and the path that lead to `to`.
    pub(super) async fn resolve(&self, source: Option<IpAddr>, to: SocketAddr) -> io::Result<()> {
        let (source, to) = (source.map(|ip| RawAddress::new((ip, 0).into())), RawAddress::new(to));
        let source = source.as_ref().map_or(std::ptr::null(), RawAddress::as_ptr);
        call!(self, rdma_resolve_addr, source, to.as_ptr(), RESOLVE_TIMEOUT_MS)?;
        self.expect(sys::RDMA_CM_EVENT_ADDR_RESOLVED).await?;
        call!(self, rdma_resolve_route, RESOLVE_TIMEOUT_MS)?;
        self.expect(sys::RDMA_CM_EVENT_ROUTE_RESOLVED).await.map(drop)
    }

    /// The adapter, once an address is bound or resolved. It is valid while this identifier is.
    pub(super) fn device(&self) -> io::Result<*mut sys::Device> {
        // SAFETY: the identifier is valid, and its context is null or valid.
        let context = unsafe { (*self.id.as_ptr()).verbs.as_ref() };
        context.map(|context| context.device).ok_or_else(|| io::Error::other("no RDMA adapter"))
    }

    pub(super) fn local_address(&self) -> Option<SocketAddr> {
        // SAFETY: the identifier is valid, and the storage holds any family.
        unsafe { socket_address::from_raw((&raw const (*self.id.as_ptr()).src_storage).cast()) }
    }

    pub(super) fn peer_address(&self) -> Option<SocketAddr> {
        // SAFETY: as in `local_address`.
        unsafe { socket_address::from_raw((&raw const (*self.id.as_ptr()).dst_storage).cast()) }
    }

    /// The attributes, and their mask, that move this connection's queue pair to `qp_state`.
    pub(super) fn qp_attributes(&self, qp_state: c_uint) -> io::Result<(sys::QpAttr, c_int)> {
        let (mut attr, mut mask) = (sys::QpAttr::default(), 0);
        attr.qp_state = qp_state;
        call!(self, rdma_init_qp_attr, &raw mut attr, &raw mut mask)?;
        Ok((attr, mask))
    }

    pub(super) fn connect(&self, qp_num: u32, read_depth: u8, lane: Lane) -> io::Result<()> {
        let greeting = [&GREETING[..], &[lane as u8]].concat();
        let mut parameters = parameters(qp_num, read_depth);
        parameters.private_data = greeting.as_ptr().cast();
        parameters.private_data_len = greeting.len().try_into().expect("a few bytes");
        call!(self, rdma_connect, &raw mut parameters)
    }

    pub(super) fn establish(&self) -> io::Result<()> {
        call!(self, rdma_establish)
    }

    pub(super) fn accept(&self, qp_num: u32, read_depth: u8) -> io::Result<()> {
        let mut parameters = parameters(qp_num, read_depth);
        call!(self, rdma_accept, &raw mut parameters)
    }

    /// Notifies the peer that the connection has ended. Fails if it was never established.
    pub(super) fn disconnect(&self) -> io::Result<()> {
        call!(self, rdma_disconnect)
    }
}

impl Drop for CmId {
    fn drop(&mut self) {
        self.channel.inboxes.borrow_mut().remove(&self.id.as_ptr().addr());
        if self.channel.raw.descriptors.check().is_err() {
            self.id.leak();
        }
    }
}

fn parameters(qp_num: u32, read_depth: u8) -> sys::ConnParam {
    let mut parameters = sys::ConnParam::default();
    parameters.qp_num = qp_num;
    (parameters.responder_resources, parameters.initiator_depth) = (read_depth, read_depth);
    // Message credits prevent "receiver not ready". Should it happen anyway, the sender retries a
    // few times; 7 would mean forever.
    (parameters.retry_count, parameters.rnr_retry_count) = (RETRIES, RETRIES - 1);
    parameters
}
