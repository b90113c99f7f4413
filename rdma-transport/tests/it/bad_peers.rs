//! Peers that violate the protocol or use an incompatible version.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::common::{Echo, EchoSpec, identity, pool};
use bb_proto::meta::Hello;
use bb_proto::{FLAG_ERROR, FLAG_REPLY, Failure, Header, Kind, ServiceClass, meta};
use bb_runtime::{Executor, Rt};
use bb_transport::auth::{
    AuthError, Choice, Exchange, Method, Mode, NoAuth, Received, Step, StepFuture,
};
use bb_transport::link::{Frame, Limits, Link, LinkError};
use bb_transport::sim::{SimNet, SimNetConfig};
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, Role, Server, ServerConfig, VERSION_MAX,
    VERSION_MIN,
};

const SECOND: Duration = Duration::from_secs(1);

fn simulate<F: Future>(test: impl FnOnce(Rt, SimNet) -> F) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    let net = SimNet::new(&rt, SimNetConfig::fault_free());
    executor.block_on(test(rt, net));
}

async fn serve(rt: &Rt, net: &SimNet, config: ServerConfig) -> Server {
    let listener = net.host(rt, "server").listen(&"server".into()).await.expect("free");
    let echo = Echo::new(rt, &config.pool);
    Server::start(rt, listener, echo, config)
}

fn server_config() -> ServerConfig {
    ServerConfig::new(identity(Role::Server, "server"), pool(64))
}

fn hello(change: impl FnOnce(&mut Hello)) -> Frame {
    let mut hello = Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        role: 1,
        cluster: vec![1; 16],
        host: "tester".into(),
        auth_method: "none".into(),
        auth: Vec::new(),
        credit_bytes: 0,
        ..Hello::default()
    };
    change(&mut hello);
    let header = Header::request(Kind::Hello, ServiceClass::Client);
    Frame::new(header, meta::encode(&hello), Vec::new()).expect("fits")
}

async fn raw(rt: &Rt, net: &SimNet) -> Link {
    net.host(rt, "raw").connect(&"server".into()).await.expect("listens")
}

async fn handshaken(rt: &Rt, net: &SimNet) -> (Link, Hello) {
    let mut link = raw(rt, net).await;
    link.send.send(vec![hello(|_| {})]).await.expect("open");
    let (header, body) = link.recv.head(Limits::HANDSHAKE).await.expect("a reply");
    assert_eq!(header.flags, FLAG_REPLY);
    (link, meta::decode(&body).expect("a Hello"))
}

#[test]
fn handshake_picks_newest_common_version_or_rejects() {
    simulate(|rt, net| async move {
        let server = serve(&rt, &net, server_config()).await;
        let mut link = raw(&rt, &net).await;
        link.send.send(vec![hello(|h| h.version_max = 99)]).await.unwrap();
        let (_, body) = link.recv.head(Limits::HANDSHAKE).await.unwrap();
        assert_eq!(meta::decode::<Hello>(&body).unwrap().version_max, VERSION_MAX);
        // Role 1 is a client, and role 2 a server.
        for role in [1, 2] {
            let offer =
                |min, max| hello(|h| (h.role, h.version_min, h.version_max) = (role, min, max));
            let mut link = raw(&rt, &net).await;
            link.send.send(vec![offer(3, 21)]).await.unwrap();
            let (header, body) = link.recv.head(Limits::HANDSHAKE).await.unwrap();
            assert_eq!(header.flags, FLAG_REPLY);
            assert_eq!(meta::decode::<Hello>(&body).unwrap().version_max, 21);
            for (min, max) in [(3, 20), (VERSION_MAX + 1, 99)] {
                let mut link = raw(&rt, &net).await;
                link.send.send(vec![offer(min, max)]).await.unwrap();
                let (header, body) = link.recv.head(Limits::HANDSHAKE).await.unwrap();
                assert_eq!(header.flags, FLAG_REPLY | FLAG_ERROR);
                let failure: Failure = meta::decode(&body).unwrap();
                assert!(failure.detail.contains("release 0.5 or later"), "{failure}");
                assert!(matches!(link.recv.head(Limits::HANDSHAKE).await, Err(LinkError::Closed)));
            }
        }
        assert_eq!(server.stats().bad_peers, 4);
    });
}

#[test]
fn a_peer_that_overruns_its_window_is_closed() {
    simulate(|rt, net| async move {
        let mut config = server_config();
        config.window_bytes_max = 1 << 20;
        let server = serve(&rt, &net, config).await;
        let (mut link, hello) = handshaken(&rt, &net).await;
        assert_eq!(hello.credit_bytes, 1 << 20);
        let pool = pool(8);
        let put = |id: u64, len: usize| {
            let spec = EchoSpec {
                put_len: u32::try_from(len).unwrap(),
                delay_ms: 1000,
                ..EchoSpec::new(id)
            };
            let mut buf = pool.try_alloc(len).unwrap();
            crate::common::fill(&mut buf, id);
            let mut header = Header::request(Kind::PutBlock, ServiceClass::Client);
            header.request = id;
            Frame::new(header, spec.body(), vec![buf.freeze()]).unwrap()
        };
        link.send.send(vec![put(1, 600_000), put(2, 400_000)]).await.unwrap();
        rt.sleep(SECOND / 2).await;
        assert_eq!((server.stats().bad_peers, server.stats().running), (0, 2));
        link.send.send(vec![put(3, 60_000)]).await.unwrap();
        assert!(matches!(link.recv.head(Limits::ESTABLISHED).await, Err(LinkError::Closed)));
        assert_eq!(server.stats().bad_peers, 1);
        rt.sleep(SECOND).await;
        assert_eq!(server.stats().running, 0, "requests that had started run to completion");
    });
}

#[test]
fn stalled_reader_cannot_starve_other_clients_of_memory() {
    simulate(|rt, net| async move {
        let mut config = server_config();
        config.pool = pool(32);
        config.budget_bytes = 16 << 20;
        let server = serve(&rt, &net, config).await;
        let (link, _) = handshaken(&rt, &net).await;
        let get = |id: u64| {
            let mut header = Header::request(Kind::GetBlock, ServiceClass::Client);
            header.request = id;
            Frame::new(
                header,
                EchoSpec { get_len: 1 << 20, ..EchoSpec::new(id) }.body(),
                Vec::new(),
            )
            .unwrap()
        };
        link.send.send((1..=64).map(get).collect()).await.unwrap();
        rt.sleep(SECOND).await;
        let pool = pool(4);
        let config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
        let client = Client::new(&rt, net.host(&rt, "client"), config);
        let put = EchoSpec { put_len: 1 << 20, ..EchoSpec::new(100) }.request(&pool, 10 * SECOND);
        client.call(server.address(), put.expect("free buffers")).await.expect("memory comes back");
        assert_eq!(server.stats().connections, 1);
    });
}

#[test]
fn server_closes_on_reply_or_handshake_frame_after_handshake() {
    simulate(|rt, net| async move {
        let server = serve(&rt, &net, server_config()).await;
        for (kind, flags) in [(Kind::Ping, FLAG_REPLY), (Kind::Hello, 0), (Kind::Auth, 0)] {
            let (mut link, _) = handshaken(&rt, &net).await;
            let mut header = Header::request(kind, ServiceClass::Client);
            header.flags = flags;
            let frame = Frame::new(header, Vec::new(), Vec::new()).unwrap();
            link.send.send(vec![frame]).await.unwrap();
            assert!(matches!(link.recv.head(Limits::ESTABLISHED).await, Err(LinkError::Closed)));
        }
        assert_eq!((server.stats().bad_peers, server.stats().requests), (3, 0));
    });
}

/// A server that completes the handshake, replies to the first request with the result of
/// `make_reply`, and disconnects.
async fn misbehaving_server(
    rt: &Rt,
    net: &SimNet,
    make_reply: impl Fn(Header) -> (Header, Vec<u8>, usize) + 'static,
) {
    let mut listener = net.host(rt, "odd").listen(&"odd".into()).await.expect("free");
    let rt2 = rt.clone();
    rt.spawn(async move {
        let pool = pool(4);
        while let Ok(mut link) = listener.accept().await {
            link.recv.head(Limits::HANDSHAKE).await.expect("Hello");
            let mut greeting = Header::request(Kind::Hello, ServiceClass::Client);
            greeting.flags = FLAG_REPLY;
            let body = meta::encode(&Hello {
                version_min: VERSION_MIN,
                version_max: VERSION_MAX,
                role: 2,
                cluster: vec![1; 16],
                host: "odd".into(),
                auth_method: "none".into(),
                auth: Vec::new(),
                credit_bytes: 1 << 20,
                incarnation: 1,
                ..Hello::default()
            });
            let greeting = Frame::new(greeting, body, Vec::new()).expect("fits");
            link.send.send(vec![greeting]).await.expect("open");
            if let Ok((request, _)) = link.recv.head(Limits::ESTABLISHED).await {
                link.recv.skip_payload().await.expect("simulated");
                let (header, body, payload) = make_reply(request);
                let payload = vec![pool.alloc(payload).await.freeze()];
                let frame = Frame::new(header, body, payload).expect("fits");
                // The client may close first.
                let _ = link.send.send(vec![frame]).await;
            }
            rt2.sleep(SECOND).await;
        }
    });
}

fn reply(request: Header) -> Header {
    Header {
        flags: FLAG_REPLY,
        request: request.request,
        ..Header::request(request.kind, request.class)
    }
}

#[test]
fn invalid_reply_closes_connection_without_leaks() {
    type Odd = fn(Header) -> (Header, Vec<u8>, usize);
    let odd: [Odd; 4] = [
        |request| (Header { kind: Kind::Commit, ..reply(request) }, Vec::new(), 0),
        |request| (Header { flags: 0, ..reply(request) }, Vec::new(), 0),
        |request| (reply(request), Vec::new(), 5001),
        |request| (Header { flags: FLAG_REPLY | FLAG_ERROR, ..reply(request) }, vec![0xFF; 9], 0),
    ];
    for odd in odd {
        simulate(|rt, net| async move {
            misbehaving_server(&rt, &net, odd).await;
            let pool = pool(8);
            let config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
            let client = Client::new(&rt, net.host(&rt, "client"), config);
            let spec = EchoSpec { get_len: 5000, ..EchoSpec::new(1) };
            let call = client.call(&"odd".into(), spec.request(&pool, SECOND).unwrap()).await;
            assert!(matches!(call, Err(CallError::Disconnected { maybe_sent: true })), "{call:?}");
            rt.sleep(SECOND).await;
            assert_eq!(pool.stats().used_bytes, 0);
        });
    }
}

/// Both sides count down from `rounds`; `secret` must match.
struct Countdown {
    rounds: u8,
    secret: u8,
}

impl Method for Countdown {
    fn name(&self) -> &'static str {
        "countdown"
    }
    fn initiate(&self) -> Box<dyn Exchange> {
        Box::new(CountdownExchange { left: self.rounds, secret: self.secret, initiates: true })
    }
    fn respond(&self) -> Box<dyn Exchange> {
        Box::new(CountdownExchange { left: self.rounds, secret: self.secret, initiates: false })
    }
}

struct CountdownExchange {
    left: u8,
    secret: u8,
    initiates: bool,
}

impl Exchange for CountdownExchange {
    fn step<'a>(&'a mut self, received: Received<'a>) -> StepFuture<'a> {
        Box::pin(async move {
            if !received.bytes.is_empty() && received.bytes != [self.secret] {
                return Err(AuthError::Refused("wrong secret".into()));
            }
            if self.left == 0 {
                return Ok(Step::Done(if self.initiates { Vec::new() } else { vec![self.secret] }));
            }
            self.left -= 1;
            Ok(Step::Continue(vec![self.secret]))
        })
    }
}

async fn call_with_auth(
    rt: &Rt,
    net: &SimNet,
    to: &Address,
    secret: u8,
    rounds: u8,
) -> Result<(), CallError> {
    let pool = pool(4);
    let mut identity = identity(Role::Client, "client");
    identity.auth = Rc::new(Countdown { rounds, secret });
    let config = ClientConfig::new(identity, pool.clone());
    let client = Client::new(rt, net.host(rt, "client"), config);
    client
        .call(to, EchoSpec::new(1).request(&pool, 5 * SECOND).expect("free buffers"))
        .await
        .map(|_| ())
}

#[test]
fn authentication_can_take_several_steps_and_fail() {
    simulate(|rt, net| async move {
        let mut config = server_config();
        config.identity.auth = Rc::new(Countdown { rounds: 3, secret: 7 });
        let server = serve(&rt, &net, config).await;
        let to = server.address().clone();
        // The initiator goes first, so it takes one more step.
        call_with_auth(&rt, &net, &to, 7, 4).await.expect("the right secret");
        for (secret, rounds) in [(8, 4), (7, 9)] {
            let outcome = call_with_auth(&rt, &net, &to, secret, rounds).await;
            assert!(matches!(outcome, Err(CallError::Rejected(_))), "{outcome:?}");
        }
        let pool = pool(4);
        let config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
        let client = Client::new(&rt, net.host(&rt, "client"), config);
        match client.call(&to, EchoSpec::new(1).request(&pool, SECOND).unwrap()).await {
            Err(CallError::Rejected(why)) => assert!(why.contains("countdown"), "{why}"),
            other => panic!("{other:?}"),
        }
    });
}

#[test]
fn only_a_client_that_allows_it_uses_a_server_without_authentication() {
    simulate(|rt, net| async move {
        let server = serve(&rt, &net, server_config()).await;
        let attempt = async |role, mode| {
            let pool = pool(4);
            let mut identity = identity(role, "peer");
            identity.auth = Choice { mode, ..Choice::default() }.method();
            let config = ClientConfig::new(identity, pool.clone());
            let client = Client::new(&rt, net.host(&rt, "peer"), config);
            let request = EchoSpec::new(1).request(&pool, 5 * SECOND).expect("free buffers");
            client.call(server.address(), request).await.map(|_| ())
        };
        attempt(Role::Client, Mode::None).await.expect("uses the method none");
        for (role, mode) in [(Role::Client, Mode::Auto), (Role::Server, Mode::None)] {
            let refused = attempt(role, mode).await;
            assert!(matches!(refused, Err(CallError::Rejected(_))), "{refused:?}");
        }
    });
}

/// A method whose accepting side is always temporarily unavailable.
struct BusyMethod;

impl Method for BusyMethod {
    fn name(&self) -> &'static str {
        "later"
    }
    fn initiate(&self) -> Box<dyn Exchange> {
        Box::new(CountdownExchange { left: 1, secret: 1, initiates: true })
    }
    fn respond(&self) -> Box<dyn Exchange> {
        Box::new(Self)
    }
}

impl Exchange for BusyMethod {
    fn step<'a>(&'a mut self, _received: Received<'a>) -> StepFuture<'a> {
        Box::pin(std::future::ready(Err(AuthError::NotNow("munged is being started".into()))))
    }
}

/// A client method that can be switched between available and unavailable.
struct IntermittentMethod(Cell<bool>);

impl Method for IntermittentMethod {
    fn name(&self) -> &'static str {
        "none"
    }
    fn initiate(&self) -> Box<dyn Exchange> {
        if self.0.get() { NoAuth.initiate() } else { Box::new(UnavailableExchange) }
    }
    fn respond(&self) -> Box<dyn Exchange> {
        unreachable!("only clients use this method")
    }
}

struct UnavailableExchange;

impl Exchange for UnavailableExchange {
    fn step<'a>(&'a mut self, _: Received<'a>) -> StepFuture<'a> {
        Box::pin(async { Err(AuthError::NotNow("munged is gone".into())) })
    }
}

#[test]
fn local_auth_outage_is_retryable_after_first_success() {
    simulate(|rt, net| async move {
        let method = Rc::new(IntermittentMethod(Cell::new(false)));
        let mut identity = identity(Role::Client, "client");
        identity.auth = method.clone();
        let pool = pool(4);
        let client =
            Client::new(&rt, net.host(&rt, "client"), ClientConfig::new(identity, pool.clone()));
        let call =
            || client.call(&"server".into(), EchoSpec::new(1).request(&pool, SECOND).unwrap());
        let server = serve(&rt, &net, server_config()).await;
        assert!(
            matches!(call().await, Err(CallError::Rejected(_))),
            "authentication has never worked"
        );
        method.0.set(true);
        call().await.expect("accepted");
        server.stop(Duration::ZERO).await;
        rt.sleep(SECOND / 10).await;
        method.0.set(false);
        let _again = serve(&rt, &net, server_config()).await;
        let outcome = call().await.map(|_| ());
        assert!(
            matches!(outcome, Err(CallError::Disconnected { maybe_sent: false })),
            "{outcome:?}"
        );
    });
}

#[test]
fn server_auth_outage_is_retryable() {
    simulate(|rt, net| async move {
        let mut config = server_config();
        config.identity.auth = Rc::new(BusyMethod);
        let server = serve(&rt, &net, config).await;
        let pool = pool(4);
        let mut identity = identity(Role::Client, "client");
        identity.auth = Rc::new(BusyMethod);
        let client =
            Client::new(&rt, net.host(&rt, "client"), ClientConfig::new(identity, pool.clone()));
        let request = EchoSpec::new(1).request(&pool, 5 * SECOND).expect("free buffers");
        let outcome = client.call(server.address(), request).await.map(|_| ());
        let again = matches!(outcome, Err(CallError::Disconnected { maybe_sent: false }));
        assert!(again, "{outcome:?}");
    });
}
