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
use bb_transport::relay::{self, Host, Relay, RelayEnd};
use bb_transport::verbs::{ConnectRequest, Verbs};
use bb_transport::{
    Address, Complaints, Handed, Identity, Part, Role, Server, ServerConfig, ServerStats, Service,
    Taker, Tcp, hand_over,
};
use futures_channel::oneshot;
use futures_util::{FutureExt, future};

use super::DaemonError;
use super::auth::Auth;

/// Extra time to wait for a reactor, beyond the stop timeout of its server.
const END_LIMIT: Duration = Duration::from_secs(1);

/// Settings shared by the servers of all reactors.
#[derive(Clone)]
pub(super) struct Terms {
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
    pub complaints: Complaints,
}

impl Terms {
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
            _ if others == 0 => Part::Whole,
            0 => Part::First { others },
            _ => Part::Other { others },
        };
        let complaints = self.complaints.clone();
        ServerConfig { budget_part, complaints, ..ServerConfig::new(identity, self.pool.clone()) }
    }
}

/// Channels through which listeners pass connections to the secondary reactors.
#[derive(Default)]
pub(super) struct Takers {
    pub tcp: Vec<Taker>,
    pub verbs: Vec<Taker<ConnectRequest>>,
}

/// The start arguments of a secondary reactor.
struct Seat {
    number: u32,
    relay: RelayEnd,
    handed: Handed,
    verbs: Handed<ConnectRequest>,
    stop: oneshot::Receiver<Duration>,
    ended: oneshot::Sender<ServerStats>,
}

/// The secondary reactors, which run until they are stopped.
pub(super) struct Others {
    threads: Reactors<()>,
    hosts: Vec<Host>,
    stops: Vec<oneshot::Sender<Duration>>,
    ended: RefCell<Vec<oneshot::Receiver<ServerStats>>>,
    all_ended: bool,
}

impl Others {
    /// Starts the reactors, which relay their requests to `service`. Also returns the channels for
    /// passing connections to them.
    pub fn start(
        rt: &Rt,
        service: &Rc<dyn Service>,
        terms: &Terms,
    ) -> Result<(Self, Takers), DaemonError> {
        let (mut seats, mut takers) = (Vec::new(), Takers::default());
        let (mut hosts, mut stops, mut ended) = (Vec::new(), Vec::new(), Vec::new());
        for number in 1..terms.reactors {
            let (relay, host) = relay::pair();
            let (taker, handed) = hand_over();
            let (verbs_taker, verbs) = hand_over();
            let (stop, at_stop) = oneshot::channel();
            let (end, at_end) = oneshot::channel();
            hosts.push(Host::start(rt, service.clone(), host));
            takers.tcp.push(taker);
            takers.verbs.push(verbs_taker);
            stops.push(stop);
            ended.push(at_end);
            seats.push(Some(Seat { number, relay, handed, verbs, stop: at_stop, ended: end }));
        }
        let options = ReactorOptions { cores_before: 1, ..ReactorOptions::new(seats.len()) };
        let (seats, terms) = (Mutex::new(seats), terms.clone());
        let threads = reactor::start(&options, move |index, rt, uring| {
            let seat = seats.lock().ok().and_then(|mut seats| seats[index].take());
            let terms = terms.clone();
            async move {
                if let Some(seat) = seat {
                    serve(&rt, &uring, seat, &terms).await;
                }
            }
        })?;
        let ended = RefCell::new(ended);
        Ok((Self { threads, hosts, stops, ended, all_ended: false }, takers))
    }

    /// Resolves when a reactor exits without being stopped, which means that it panicked.
    pub async fn one_ended(&self) {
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
        match rt.timeout(limit + END_LIMIT, ended).await {
            Ok(ended) => {
                self.all_ended = ended.iter().all(Result::is_ok);
                for (stats, number) in ended.into_iter().flatten().zip(1_u32..) {
                    log_stopped(number, stats);
                }
            }
            Err(_) => tracing::warn!("a reactor did not stop in time"),
        }
        self.hosts.iter().for_each(Host::stop);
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
async fn serve(rt: &Rt, uring: &Uring, seat: Seat, terms: &Terms) {
    let listener = Tcp::listen_to(uring, seat.handed, Address::from(terms.address.as_str()));
    let relay = Relay::start(rt, seat.relay);
    let server = Server::start(rt, listener, relay, terms.server(seat.number));
    let verbs = Verbs::new(rt, uring, &terms.pool);
    server.add_listener(verbs.listen_to(seat.verbs, server.address().clone()));
    // If the first reactor is gone, no request can complete, so stop at once.
    let limit = seat.stop.await.unwrap_or_default();
    server.stop(limit).await;
    // The send fails if the first reactor has stopped waiting.
    let _ = seat.ended.send(server.stats());
}
