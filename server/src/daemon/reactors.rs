//! The secondary reactors of a process.
//!
//! The first reactor owns the devices, the log, the partitions and cluster membership. It accepts
//! all connections and keeps those of the control and metadata lanes. Each secondary reactor owns
//! client connections: handshake, authentication, receiving into pool buffers, decoding and
//! sending. It relays requests to the first reactor and gets the replies back
//! ([`bb_transport::relay`]).

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Mutex;
use std::task::Poll;
use std::time::Duration;

use bb_runtime::reactor::{self, ReactorOptions, Reactors};
use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt};
use bb_transport::relay::{self, Relay, RelayEnd, RelayHost};
use bb_transport::verbs::{ConnectRequest, Verbs};
use bb_transport::{
    Address, BudgetShare, HandoverReceiver, HandoverSender, Identity, LogLimiter, Role, Server,
    ServerConfig, ServerStats, Service, Tcp, hand_over,
};
use futures_channel::oneshot;
use futures_util::{FutureExt, future};

use super::DaemonError;
use super::auth::Auth;

/// Extra time to wait for a reactor, beyond the stop timeout of its server.
const EXIT_GRACE: Duration = Duration::from_secs(1);

/// Settings shared by the servers of all reactors.
#[derive(Clone)]
pub(super) struct ReactorSettings {
    /// Number of reactors.
    pub reactors: u32,
    /// The listen address.
    pub address: String,
    /// The host name to present in the handshake.
    pub host: String,
    /// UUID of the cluster.
    pub cluster: Vec<u8>,
    /// Incarnation of the process.
    pub incarnation: u64,
    /// Authentication settings.
    pub auth: Auth,
    /// The buffer pool.
    pub pool: BufPool,
    /// Rate limiter for log messages about peers.
    pub log_limiter: LogLimiter,
}

impl ReactorSettings {
    /// Returns the server configuration for a reactor. Reactor 0 is the first.
    pub fn server(&self, reactor: u32) -> ServerConfig {
        let identity = Identity {
            role: Role::Server,
            host: self.host.as_str().into(),
            cluster: self.cluster.clone(),
            incarnation: self.incarnation,
            auth: self.auth.method(),
        };
        let others = u64::from(self.reactors - 1);
        let budget_part = match reactor {
            _ if others == 0 => BudgetShare::Whole,
            0 => BudgetShare::First { others },
            _ => BudgetShare::Other { others },
        };
        let log_limiter = self.log_limiter.clone();
        ServerConfig {
            budget_share: budget_part,
            log_limiter,
            ..ServerConfig::new(identity, self.pool.clone())
        }
    }
}

/// Channels through which listeners pass connections to the secondary reactors.
#[derive(Default)]
pub(super) struct ConnectionSenders {
    pub tcp: Vec<HandoverSender>,
    pub verbs: Vec<HandoverSender<ConnectRequest>>,
}

/// The start arguments of a secondary reactor.
struct ReactorArgs {
    number: u32,
    relay: RelayEnd,
    handed: HandoverReceiver,
    verbs: HandoverReceiver<ConnectRequest>,
    stop: oneshot::Receiver<Duration>,
    ended: oneshot::Sender<ServerStats>,
}

/// The secondary reactors, which run until they are stopped.
pub(super) struct SecondaryReactors {
    threads: Reactors<()>,
    hosts: Vec<RelayHost>,
    stops: Vec<oneshot::Sender<Duration>>,
    ended: RefCell<Vec<oneshot::Receiver<ServerStats>>>,
    all_ended: bool,
}

impl SecondaryReactors {
    /// Starts the reactors, which relay their requests to `service`. Also returns the channels for
    /// passing connections to them.
    pub fn start(
        rt: &Rt,
        service: &Rc<dyn Service>,
        settings: &ReactorSettings,
    ) -> Result<(Self, ConnectionSenders), DaemonError> {
        let (mut all_args, mut senders) = (Vec::new(), ConnectionSenders::default());
        let (mut hosts, mut stops, mut ended) = (Vec::new(), Vec::new(), Vec::new());
        for number in 1..settings.reactors {
            let (relay, host) = relay::pair();
            let (taker, handed) = hand_over();
            let (verbs_taker, verbs) = hand_over();
            let (stop, at_stop) = oneshot::channel();
            let (end, at_end) = oneshot::channel();
            hosts.push(RelayHost::start(rt, service.clone(), host));
            senders.tcp.push(taker);
            senders.verbs.push(verbs_taker);
            stops.push(stop);
            ended.push(at_end);
            all_args.push(Some(ReactorArgs {
                number,
                relay,
                handed,
                verbs,
                stop: at_stop,
                ended: end,
            }));
        }
        let options = ReactorOptions { cores_before: 1, ..ReactorOptions::new(all_args.len()) };
        let (all_args, settings) = (Mutex::new(all_args), settings.clone());
        let threads = reactor::start(&options, move |index, rt, uring| {
            let args = all_args.lock().ok().and_then(|mut all_args| all_args[index].take());
            let settings = settings.clone();
            async move {
                if let Some(args) = args {
                    serve(&rt, &uring, args, &settings).await;
                }
            }
        })?;
        let ended = RefCell::new(ended);
        Ok((Self { threads, hosts, stops, ended, all_ended: false }, senders))
    }

    /// Resolves when a reactor exits without being stopped, which means that it panicked.
    pub async fn any_exited(&self) {
        future::poll_fn(|cx| {
            let mut ended = self.ended.borrow_mut();
            if ended.iter_mut().any(|one| one.poll_unpin(cx).is_ready()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Lets each reactor finish its requests for at most `limit`, then cancels the rest.
    pub async fn stop(&mut self, rt: &Rt, limit: Duration) {
        for stop in self.stops.drain(..) {
            // The send fails if the reactor has panicked.
            let _ = stop.send(limit);
        }
        let ended = future::join_all(self.ended.take());
        match rt.timeout(limit + EXIT_GRACE, ended).await {
            Ok(ended) => {
                self.all_ended = ended.iter().all(Result::is_ok);
                for (stats, number) in ended.into_iter().flatten().zip(1_u32..) {
                    log_stopped(number, stats);
                }
            }
            Err(_) => tracing::warn!("a reactor did not stop in time"),
        }
        self.hosts.iter().for_each(RelayHost::stop);
    }

    /// Joins the threads. Call `stop` first.
    pub fn join(self) {
        if self.all_ended {
            // All reactors have reported their exit. A later panic has already printed its message.
            drop(self.threads.join());
        }
    }
}

/// Logs the totals of a stopped reactor. Reactor 0 is the first.
pub(super) fn log_stopped(reactor: u32, stats: ServerStats) {
    let (connections, requests) = (stats.accepted, stats.requests);
    tracing::info!(reactor, connections, requests, "reactor stopped");
}

/// The main task of a secondary reactor.
async fn serve(rt: &Rt, uring: &Uring, args: ReactorArgs, settings: &ReactorSettings) {
    let listener = Tcp::listen_to(uring, args.handed, Address::from(settings.address.as_str()));
    let relay = Relay::start(rt, args.relay);
    let server = Server::start(rt, listener, relay, settings.server(args.number));
    let verbs = Verbs::new(rt, uring, &settings.pool);
    server.add_listener(verbs.listen_to(args.verbs, server.address().clone()));
    // If the first reactor is gone, no request can complete, so stop at once.
    let limit = args.stop.await.unwrap_or_default();
    server.stop(limit).await;
    // The send fails if the first reactor has stopped waiting.
    let _ = args.ended.send(server.stats());
}
