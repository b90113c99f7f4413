//! Checks adapter behaviour that the RDMA protocol relies on but never exercises, because a correct
//! server never reuses a key. Tests call it; it panics on a violation.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use bb_runtime::sync::Notify;
use futures_util::future::join;

pub use super::library::{SETUP_HOOK, SetupCall};
use super::queue_pair::Endpoint;
use super::{Verbs, sys};
use crate::link::{Lane, LinkError};
use crate::rdma::{Access, Events, HeldBuffers, LocalRange, QueuePair};

#[derive(Default)]
struct Observed {
    completed: Cell<u64>,
    failed: Cell<bool>,
    changed: Notify,
}

impl Events for Observed {
    fn received(&self, _message: &[u8]) {}

    fn completed(&self, operation: u64) {
        self.completed.set(operation);
        self.changed.notify_all();
    }

    fn failed(&self, _error: LinkError) {
        self.failed.set(true);
        self.changed.notify_all();
    }
}

struct End(Rc<dyn QueuePair>, Rc<Observed>);

impl End {
    fn start(verbs: &Verbs, endpoint: Endpoint) -> Self {
        let end = Self(endpoint.into_queue_pair(&verbs.inner.rt), Rc::default());
        let events: Rc<dyn Events> = end.1.clone();
        end.0.clone().start(Rc::downgrade(&events));
        end
    }

    /// Submits the queued operations. True if they all succeeded.
    async fn run(&self) -> bool {
        let last = self.0.submit().expect("submit");
        while self.1.completed.get() < last && !self.1.failed.get() {
            self.1.changed.notified().await;
        }
        self.1.completed.get() >= last
    }
}

async fn connect(verbs: &Verbs, at: SocketAddr) -> Result<[Endpoint; 2], LinkError> {
    let listener = verbs.bind(at)?;
    let caller =
        verbs.connect_endpoint(None, listener.raw.local_address().unwrap_or(at), Lane::Bulk);
    let server = async {
        let event = listener.expect(sys::RDMA_CM_EVENT_CONNECT_REQUEST).await?;
        verbs.accept_endpoint(event.request.expect("a request"), None).await
    };
    let (caller, server) = join(caller, server).await;
    Ok([caller?, server?.ok_or(LinkError::Closed)?])
}

/// Connects `verbs` to itself at the local address `at`. Shows that the kernel gives both ends this
/// traffic class, and whether it has accepted relaxed ordering.
pub async fn check_settings(verbs: &Verbs, at: SocketAddr, traffic_class: u8, is_relaxed: bool) {
    for end in &connect(verbs, at).await.expect("a connection") {
        let (attributes, _) = end.id.raw.qp_attributes(sys::IBV_QPS_RTR).expect("a path");
        assert_eq!(attributes.traffic_class, traffic_class);
        let adapter = verbs.adapter(&end.id.raw).await.expect("an adapter");
        assert_eq!(adapter.device.relaxed_ordering.is_on(), is_relaxed);
    }
}

/// Connects `verbs` to itself at the local address `at`. Shows that a probe and a write with a
/// valid key succeed, and that a write with a revoked key fails and changes nothing, although the
/// same memory is exposed again under a new key.
pub async fn check_revoked_key(verbs: &Verbs, at: SocketAddr) {
    let pool = &verbs.inner.pool;
    let (mut sink, mut source) = (pool.alloc(8192).await, pool.alloc(8192).await);
    let ends = connect(verbs, at).await.expect("a connection");
    let [caller, server] = ends.map(|end| End::start(verbs, end));
    server.0.probe();
    assert!(server.run().await, "a probe succeeds");
    let (into, from) = (LocalRange::of_mut(&mut sink), LocalRange::of_mut(&mut source));
    // SAFETY: both buffers outlive the queue pairs, and are touched only between operations.
    unsafe {
        let first = caller.0.expose(&into, Access::Write).expect("expose");
        assert!(caller.run().await);
        source.fill(1);
        server.0.write(&from, first).expect("write");
        assert!(server.run().await && sink.iter().all(|byte| *byte == 1), "a valid key works");
        caller.0.revoke(first.key).expect("revoke");
        assert!(caller.run().await);
        let second = caller.0.expose(&into, Access::Write).expect("expose");
        assert!(caller.run().await && second.key != first.key, "each request has a new key");
        source.fill(2);
        server.0.write(&from, first).expect("write");
        assert!(!server.run().await, "a revoked key is rejected");
    }
    assert!(sink.iter().all(|byte| *byte == 1), "a late write changes nothing");
    for end in [caller, server] {
        let destroyed = end.0.destroy(HeldBuffers::default()).await;
        assert!(destroyed.is_some(), "the queue pair can be destroyed");
    }
}
