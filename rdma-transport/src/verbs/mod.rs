//! RDMA verbs on InfiniBand and RoCE: reliable connected queue pairs through librdmacm.
//!
//! This module only drives the adapter. The protocol and the ownership of buffers are in `rdma`.

mod adapter;
mod cm;
#[doc(hidden)]
pub mod conformance;
mod descriptors;
#[cfg(test)]
mod layout_tests;
mod library;
mod listener;
mod queue_pair;
mod readiness;
mod send_queue;
mod sys;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt};

pub use cm::ConnectRequest;

use crate::Address;
use crate::link::{Lane, Link, LinkError, Listener, LocalFuture, Network};
use crate::rails::Route;
use adapter::Adapter;
use cm::{CmId, EventChannel};
use library::{library, without_fork};
use queue_pair::Endpoint;

/// How a caller limits a remote key to one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyScope {
    /// It binds a type 2 memory window, and invalidates it after the reply.
    Window,
    /// It registers the buffer, and deregisters it after the reply. This costs two system calls,
    /// and is used on adapters that have no windows.
    Registration,
}

/// The verbs provider of one reactor. Cheap to clone.
#[derive(Clone)]
pub struct Verbs {
    inner: Rc<Inner>,
}

struct Inner {
    rt: Rt,
    uring: Uring,
    pool: BufPool,
    key_scope: KeyScope,
    events: OnceCell<Rc<EventChannel>>,
    /// By the address of the device, which an open adapter keeps from being reused.
    adapters: RefCell<BTreeMap<usize, Rc<Adapter>>>,
}

impl Verbs {
    /// A provider whose tasks run in `rt`. `pool` is registered with each adapter on first use, and
    /// from then on is absent in forked children.
    pub fn new(rt: &Rt, uring: &Uring, pool: &BufPool) -> Self {
        Self::with_key_scope(rt, uring, pool, KeyScope::Window)
    }

    /// As [`Verbs::new`], with the preferred kind of remote keys.
    pub fn with_key_scope(rt: &Rt, uring: &Uring, pool: &BufPool, key_scope: KeyScope) -> Self {
        let (rt, uring, pool) = (rt.clone(), uring.clone(), pool.clone());
        let (events, adapters) = Default::default();
        Self { inner: Rc::new(Inner { rt, uring, pool, key_scope, events, adapters }) }
    }

    fn check(&self) -> io::Result<()> {
        let library = library()?;
        let mut count = 0;
        // SAFETY: the list is freed once. A kernel without RDMA yields null, not an empty list.
        without_fork(|| unsafe {
            let list = (library.ibv_get_device_list)(&raw mut count);
            if !list.is_null() {
                (library.ibv_free_device_list)(list);
            }
        });
        if count == 0 {
            return Err(io::Error::other("this machine has no RDMA adapter"));
        }
        self.event_channel().map(drop)
    }

    fn event_channel(&self) -> io::Result<&Rc<EventChannel>> {
        let Inner { rt, uring, events, .. } = &*self.inner;
        if let Some(events) = events.get() {
            return Ok(events);
        }
        let opened = EventChannel::open(library()?, rt, uring)?;
        Ok(events.get_or_init(|| opened))
    }

    /// The adapter that an identifier is bound to, with the pool registered.
    fn adapter(&self, id: &CmId) -> io::Result<Rc<Adapter>> {
        let Inner { rt, uring, pool, key_scope, adapters, .. } = &*self.inner;
        let device = id.device()?;
        if let Some(adapter) = adapters.borrow().get(&device.addr()) {
            return adapter.descriptors.check().map(|()| adapter.clone());
        }
        // SAFETY: the device is valid while `id` is.
        let adapter = unsafe { Adapter::open(library()?, device, *key_scope) }?;
        adapter.register(pool)?;
        adapter.watch(rt, uring)?;
        tracing::debug!(adapter = adapter.name, keys = ?adapter.key_scope, "opened an RDMA adapter");
        adapters.borrow_mut().insert(device.addr(), adapter.clone());
        Ok(adapter)
    }
}

async fn resolve(address: &Address) -> io::Result<SocketAddr> {
    let found = crate::tcp::resolve(&address.0).await?;
    found.first().copied().ok_or_else(|| io::ErrorKind::NotFound.into())
}

impl Network for Verbs {
    fn connect(&self, to: &Address) -> LocalFuture<'static, Result<Link, LinkError>> {
        self.connect_route(&Route::main(to), Lane::Bulk)
    }

    /// Uses verbs whatever the route's protocol is.
    fn connect_route(
        &self,
        route: &Route,
        lane: Lane,
    ) -> LocalFuture<'static, Result<Link, LinkError>> {
        let (verbs, route) = (self.clone(), route.clone());
        Box::pin(async move {
            let id = verbs.event_channel()?.create_id()?;
            id.resolve(route.source, resolve(&route.address).await?).await?;
            let endpoint = Endpoint::connect(verbs.adapter(&id)?, id, lane).await?;
            Ok(endpoint.into_link(&verbs.inner.rt))
        })
    }

    fn check_verbs(&self) -> Result<(), String> {
        self.check().map_err(|error| error.to_string())
    }

    fn listen(&self, at: &Address) -> LocalFuture<'static, Result<Box<dyn Listener>, LinkError>> {
        let (verbs, at) = (self.clone(), at.clone());
        Box::pin(async move { Ok(verbs.listen_and_share(resolve(&at).await?, Vec::new())?) })
    }
}
