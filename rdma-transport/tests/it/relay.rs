//! The guarantees of a call when one reactor owns the connections and another runs the service. Two
//! tasks of one executor stand in for the reactors.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crate::common::{Echo, EchoSpec, identity, matches_pattern, pool, relayed};
use bb_proto::{Kind, Tick};
use bb_runtime::{BufPool, Executor, Order, Rt, VirtualTime};
use bb_transport::link::Lane;
use bb_transport::relay::{self, Relay, RelayHost};
use bb_transport::sim::{SimNet, SimNetConfig};
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, HandleFuture, Incoming, LoadReport, Peer,
    Response, Role, Server, ServerConfig, Service,
};

const SECOND: Duration = Duration::from_secs(1);

struct World {
    server: Server,
    server_pool: BufPool,
    client: Client,
    pool: BufPool,
    address: Address,
}

impl World {
    async fn new(rt: &Rt, service: Rc<dyn Service>, server_pool: BufPool) -> Self {
        let net = SimNet::new(rt, SimNetConfig::fault_free());
        let address = Address::from("server");
        let listener = net.host(rt, "server").listen(&address).await.expect("free");
        let config = ServerConfig::new(identity(Role::Server, "server"), server_pool.clone());
        let server = Server::start(rt, listener, service, config);
        let pool = pool(32);
        let config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
        let client = Client::new(rt, net.host(rt, "client"), config);
        Self { server, server_pool, client, pool, address }
    }

    async fn call(&self, spec: EchoSpec, deadline: Duration) -> Result<(), CallError> {
        let request = spec.request(&self.pool, deadline).expect("free buffers").to(3, 4);
        let reply = self.client.call(&self.address, request).await?;
        assert_eq!(reply.body, spec.body());
        assert!(matches_pattern(reply.payload.as_deref().unwrap_or(&[]), !spec.id));
        let load = reply.vitals;
        assert_eq!((load.tick, load.load, load.free_mib), (Tick(7), 3, 9));
        Ok(())
    }
}

async fn echo_world(rt: &Rt) -> (World, Rc<Echo>, RelayHost) {
    let server_pool = pool(64);
    let echo = Echo::new(rt, &server_pool);
    let (relay, host) = relayed(rt, echo.clone());
    (World::new(rt, relay, server_pool).await, echo, host)
}

#[test]
fn relayed_reply_carries_body_payload_and_load_report() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let (w, echo, host) = echo_world(&rt).await;
        let spec = EchoSpec { put_len: 300_000, get_len: 70_000, ..EchoSpec::new(5) };
        w.call(spec, SECOND).await.expect("a reply");
        let refused = EchoSpec { reject: true, ..EchoSpec::new(6) };
        match w.call(refused, SECOND).await {
            Err(CallError::Refused(_, load)) => assert_eq!(load.free_mib, 9),
            other => panic!("{other:?}"),
        }
        assert_eq!(&*echo.peers.borrow()[0].host, "client");
        let connections: Vec<u64> = echo.peers.borrow().iter().map(|p| p.connection).collect();
        assert_eq!(connections[0], connections[1], "the peer stays the same one");
        // Buffers, credit and request slots have all been released.
        assert_eq!(w.client.credit(&w.address, Lane::Bulk).expect("connected").0, 0);
        assert_eq!((w.pool.stats().used_bytes, w.server_pool.stats().used_bytes), (0, 0));
        assert_eq!((host.stats().requests, host.stats().running), (2, 0));
        assert_eq!(w.server.stats().running, 0);
    });
}

/// Records the order in which requests start and finish. Every third request is delayed briefly.
struct OrderRecorder {
    rt: Rt,
    begun: RefCell<Vec<u64>>,
    ended: RefCell<Vec<u64>>,
}

impl Service for OrderRecorder {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        Box::pin(async move {
            let id = EchoSpec::parse(&request.body).id;
            self.begun.borrow_mut().push(id);
            if id.is_multiple_of(3) {
                self.rt.sleep(Duration::from_millis(id % 7)).await;
            }
            self.ended.borrow_mut().push(id);
            Ok(Response::body(request.body))
        })
    }

    fn load_report(&self, _kind: Kind, target: u32) -> LoadReport {
        LoadReport { tick: Tick(7), load: target, free_mib: 9 }
    }
}

#[test]
fn relay_preserves_request_and_completion_order() {
    // Real reactors run tasks in FIFO order.
    let executor = Executor::new(VirtualTime::new(), Order::Fifo, 1);
    let rt = executor.rt();
    executor.block_on(async {
        let (begun, ended) = (RefCell::default(), RefCell::default());
        let service = Rc::new(OrderRecorder { rt: rt.clone(), begun, ended });
        let (relay, host) = relayed(&rt, service.clone());
        let w = Rc::new(World::new(&rt, relay, pool(64)).await);
        w.call(EchoSpec::new(0), SECOND).await.expect("connects");
        let completed = Rc::new(RefCell::new(vec![0]));
        let mut calls = Vec::new();
        for id in 1..300 {
            let (w, completed) = (w.clone(), completed.clone());
            calls.push(rt.spawn(async move {
                w.call(EchoSpec::new(id), SECOND).await.expect("a reply");
                completed.borrow_mut().push(id);
            }));
        }
        for call in calls {
            call.await.expect("ends");
        }
        assert_eq!(*service.begun.borrow(), (0..300).collect::<Vec<u64>>());
        assert_eq!(*service.ended.borrow(), *completed.borrow());
        assert_ne!(
            *service.begun.borrow(),
            *completed.borrow(),
            "slow requests must not block others"
        );
        assert_eq!(host.stats().requests, 300);
    });
}

#[test]
fn request_outlives_its_connection_without_leaks() {
    for seed in 0..20 {
        let executor = Executor::simulated(seed);
        let rt = executor.rt();
        executor.block_on(async {
            let (w, echo, host) = echo_world(&rt).await;
            let slow =
                EchoSpec { put_len: 300_000, get_len: 5000, delay_ms: 300, ..EchoSpec::new(1) };
            let request = slow.request(&w.pool, SECOND).expect("free buffers");
            let call = rt.spawn(w.client.call(&w.address, request));
            rt.sleep(Duration::from_millis(100)).await;
            assert_eq!((echo.running.get(), host.stats().running), (1, 1));
            w.client.close();
            let call = call.await.expect("ends");
            assert!(matches!(call, Err(CallError::Disconnected { maybe_sent: true })), "{call:?}");
            rt.sleep(Duration::from_millis(100)).await;
            assert_eq!(echo.disconnected.get(), 1, "the service is notified immediately");
            assert_eq!(echo.running.get(), 1, "the request keeps running");
            rt.sleep(SECOND).await;
            assert_eq!((echo.running.get(), host.stats().running), (0, 0));
            assert_eq!((w.server.stats().running, w.server.stats().connections), (0, 0));
            assert_eq!((w.pool.stats().used_bytes, w.server_pool.stats().used_bytes), (0, 0));
        });
    }
}

#[test]
fn graceful_stop_replies_to_every_accepted_request() {
    for seed in 0..20 {
        let executor = Executor::simulated(seed);
        let rt = executor.rt();
        executor.block_on(async {
            let (w, echo, host) = echo_world(&rt).await;
            let mut calls = Vec::new();
            for id in 0..50 {
                let spec = EchoSpec { get_len: 9000, delay_ms: 300, ..EchoSpec::new(id) };
                let request = spec.request(&w.pool, SECOND).expect("free buffers");
                calls.push(rt.spawn(w.client.call(&w.address, request)));
            }
            while echo.seen.borrow().len() < 50 {
                rt.sleep(Duration::from_millis(1)).await;
            }
            assert!(w.server.stop(SECOND).await, "all ended within the limit");
            host.stop();
            for call in calls {
                call.await.expect("ends").expect("it was running");
            }
            let call = w.call(EchoSpec::new(50), SECOND).await;
            assert!(matches!(call, Err(CallError::Disconnected { .. })), "{call:?}");
            rt.yield_now().await;
            assert_eq!(w.server_pool.stats().used_bytes, 0);
        });
    }
}

#[test]
fn stop_cancels_requests_in_both_reactors() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let (w, echo, host) = echo_world(&rt).await;
        let slow = EchoSpec { put_len: 70_000, delay_ms: 60_000, ..EchoSpec::new(1) };
        let request = slow.request(&w.pool, 90 * SECOND).expect("free buffers");
        let call = rt.spawn(w.client.call(&w.address, request));
        rt.sleep(Duration::from_millis(100)).await;
        assert!(!w.server.stop(SECOND).await);
        let call = call.await.expect("ends");
        assert!(matches!(call, Err(CallError::Disconnected { maybe_sent: true })), "{call:?}");
        assert_eq!((w.server.stats().running, echo.running.get()), (0, 1));
        host.stop();
        rt.sleep(Duration::from_millis(1)).await;
        assert_eq!((echo.running.get(), host.stats().running), (0, 0));
        assert_eq!((w.pool.stats().used_bytes, w.server_pool.stats().used_bytes), (0, 0));
    });
}

#[test]
fn stopped_host_causes_timeouts_not_error_replies() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let (w, echo, host) = echo_world(&rt).await;
        let slow = EchoSpec { delay_ms: 500, ..EchoSpec::new(1) };
        let call = rt.spawn(w.client.call(&w.address, slow.request(&w.pool, SECOND).unwrap()));
        rt.sleep(Duration::from_millis(100)).await;
        host.stop();
        // The running request may have been executed, and the relay cannot tell for the new one
        // either.
        let after = w.call(EchoSpec::new(2), SECOND).await;
        assert!(matches!(after, Err(CallError::TimedOut)), "{after:?}");
        let call = call.await.expect("ends");
        assert!(matches!(call, Err(CallError::TimedOut)), "{call:?}");
        assert!(!echo.seen.borrow().contains_key(&2));
    });
}

#[test]
fn request_that_expired_in_the_mailbox_is_not_started() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let (relay, at_host) = relay::pair();
        let server_pool = pool(64);
        let echo = Echo::new(&rt, &server_pool);
        let w = World::new(&rt, Relay::start(&rt, relay), server_pool).await;
        let spec = EchoSpec { put_len: 5000, ..EchoSpec::new(1) };
        assert!(matches!(w.call(spec, SECOND).await, Err(CallError::TimedOut)));
        // Starting the host only now simulates a reactor that was busy for that long.
        let host = RelayHost::start(&rt, echo.clone(), at_host);
        w.call(EchoSpec::new(2), SECOND).await.expect("a reply");
        assert_eq!(host.stats().expired, 1);
        assert_eq!(echo.seen.borrow().keys().collect::<Vec<_>>(), [&2]);
        assert_eq!((w.pool.stats().used_bytes, w.server_pool.stats().used_bytes), (0, 0));
    });
}

#[test]
fn disconnect_is_relayed_for_connection_without_requests() {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let echo = Echo::new(&rt, &pool(2));
        let (relay, _host) = relayed(&rt, echo.clone());
        let peer = Peer::new(1, Role::Client, "x".into());
        relay.disconnected(&peer);
        rt.sleep(Duration::from_millis(1)).await;
        assert_eq!(echo.disconnected.get(), 1);
    });
}
