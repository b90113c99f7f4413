//! The guest's two rails, its counters, and servers and clients on them.

use std::rc::Rc;
use std::time::Duration;

use bb_runtime::uring::{Uring, UringOptions, executor};
use bb_runtime::{BufPool, Rt};
use bb_transport::link::Network;
use bb_transport::verbs::{KeyScope, Verbs};
use bb_transport::{Address, CallError, Caller, Client, ClientConfig, Role, Server, ServerConfig};

use crate::common::{Echo, EchoSpec, identity, matches_pattern, pool};

pub const RAILS: [&str; 2] = ["10.71.0.1", "10.72.0.1"];
/// A deadline that only a hang reaches.
pub const LONG: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Reactor {
    pub rt: Rt,
    pub uring: Uring,
}

pub fn run<F: Future>(test: impl FnOnce(Reactor) -> F) {
    let (executor, uring) = executor(&UringOptions::for_reactor()).expect("io_uring");
    executor.block_on(test(Reactor { rt: executor.rt(), uring }));
}

impl Reactor {
    /// An echo server on the first rail. Port 0 chooses one.
    pub async fn serve(&self, port: u16) -> (Server, Rc<Echo>) {
        let config = ServerConfig::new(identity(Role::Server, "server"), pool(32));
        let at = Address::from(format!("{}:{port}", RAILS[0]).as_str());
        let listener = Verbs::new(&self.rt, &self.uring, &config.pool).listen(&at).await;
        let echo = Echo::new(&self.rt, &config.pool);
        (Server::start(&self.rt, listener.expect("a free port"), echo.clone(), config), echo)
    }

    /// A client that has only verbs.
    pub fn client(&self, pool: &BufPool, keys: KeyScope) -> Client {
        let mut config = ClientConfig::new(identity(Role::Client, "client"), pool.clone());
        config.connect_limit = LONG;
        let verbs = Verbs::with_key_scope(&self.rt, &self.uring, pool, keys);
        Client::new(&self.rt, Rc::new(verbs), config)
    }

    pub async fn until(&self, what: &str, is_true: impl Fn() -> bool) {
        let end = self.rt.now() + LONG;
        while !is_true() {
            assert!(self.rt.now() < end, "timed out waiting until {what}");
            self.rt.sleep(Duration::from_millis(10)).await;
        }
    }
}

/// One call whose reply is verified.
pub async fn echo(
    client: &Client,
    to: &Address,
    pool: &BufPool,
    spec: EchoSpec,
) -> Result<(), CallError> {
    let reply = client.call(to, spec.request(pool, LONG).expect("buffers")).await?;
    let payload = reply.payload.as_deref().unwrap_or(&[]);
    assert_eq!((reply.body, payload.len()), (spec.body(), spec.get_len as usize));
    assert!(matches_pattern(payload, !spec.id));
    Ok(())
}

/// Packets that the adapter of a rail has sent.
pub fn packets(rail: usize) -> u64 {
    let path = format!("/sys/class/infiniband/rxe{rail}/ports/1/hw_counters");
    // The kernel otherwise caches the counters for 10 ms.
    std::fs::write(format!("{path}/lifespan"), "0").expect("a Soft-RoCE adapter");
    let text = std::fs::read_to_string(format!("{path}/sent_pkts")).expect("a counter");
    text.trim().parse().expect("a number")
}

/// TCP segments that this machine has sent.
pub fn tcp_segments() -> u64 {
    let text = std::fs::read_to_string("/proc/net/snmp").expect("counters");
    let mut lines = text.lines().filter(|line| line.starts_with("Tcp:")).map(|l| l.split(' '));
    let (names, values) = (lines.next().expect("names"), lines.next().expect("values"));
    let (_, value) = names.zip(values).find(|(name, _)| *name == "OutSegs").expect("OutSegs");
    value.parse().expect("a number")
}
