//! Counts the requests that servers receive. The tap sits between the network and the unmodified
//! server.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::{HEADER_BYTES, Kind};
use bb_transport::{HandleFuture, Incoming, LoadReport, Peer, Role, Service};

/// Counters for one class of requests.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Tally {
    /// The number of requests.
    pub requests: u64,
    /// The number of those that were rejected.
    pub rejected: u64,
    /// Bytes of requests and replies, with headers.
    pub bytes: u64,
}

impl Tally {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.rejected += other.rejected;
        self.bytes += other.bytes;
    }

    const fn since(&self, before: &Self) -> Self {
        Self {
            requests: self.requests - before.requests,
            rejected: self.rejected - before.rejected,
            bytes: self.bytes - before.bytes,
        }
    }
}

/// The sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Origin {
    /// A client.
    Client,
    /// Another server.
    Server,
    /// The server itself, without using the network.
    Itself,
}

/// The key by which requests are counted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RequestClass {
    /// The index of the receiving server.
    pub server: usize,
    /// The sender.
    pub from: Origin,
    /// The request kind.
    pub kind: Kind,
    /// The target partition or device.
    pub target: u32,
}

/// Counters for all requests.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Traffic {
    tallies: BTreeMap<RequestClass, Tally>,
    /// Rejections by request kind and error code.
    rejections: BTreeMap<(Kind, String), u64>,
}

impl Traffic {
    /// The increase since `before`.
    pub fn since(&self, before: &Self) -> Self {
        let tally = |(class, tally): (&RequestClass, &Tally)| {
            let before = before.tallies.get(class).copied().unwrap_or_default();
            (*class, tally.since(&before))
        };
        let refusal = |(what, count): (&(Kind, String), &u64)| {
            (what.clone(), count - before.rejections.get(what).copied().unwrap_or(0))
        };
        Self {
            tallies: self.tallies.iter().map(tally).filter(|(_, t)| t.requests > 0).collect(),
            rejections: self
                .rejections
                .iter()
                .map(refusal)
                .filter(|(_, count)| *count > 0)
                .collect(),
        }
    }

    /// Rejections by request kind and error code.
    pub fn rejections(&self) -> impl Iterator<Item = (Kind, &str, u64)> {
        self.rejections.iter().map(|((kind, why), count)| (*kind, why.as_str(), *count))
    }

    /// Sums the classes that `wanted` selects.
    pub fn sum(&self, wanted: impl Fn(&RequestClass) -> bool) -> Tally {
        let mut sum = Tally::default();
        self.tallies
            .iter()
            .filter(|(class, _)| wanted(class))
            .for_each(|(_, tally)| sum.add(tally));
        sum
    }

    /// Sums the classes by `key`, skipping those for which it returns `None`.
    pub fn by<K: Ord>(&self, key: impl Fn(&RequestClass) -> Option<K>) -> BTreeMap<K, Tally> {
        let mut sums: BTreeMap<K, Tally> = BTreeMap::new();
        for (class, tally) in &self.tallies {
            if let Some(key) = key(class) {
                sums.entry(key).or_default().add(tally);
            }
        }
        sums
    }
}

/// Wraps a server and counts its requests.
pub struct Tap {
    /// The server.
    pub service: Rc<dyn Service>,
    /// The server's index.
    pub server: usize,
    /// Whether this tap receives the server's calls to itself.
    pub local: bool,
    /// The shared counters.
    pub traffic: Rc<RefCell<Traffic>>,
}

fn len(bytes: usize) -> u64 {
    bytes as u64
}

impl Service for Tap {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        let from = match (self.local, request.peer.role) {
            (true, _) => Origin::Itself,
            (false, Role::Client) => Origin::Client,
            (false, Role::Server) => Origin::Server,
        };
        let header = &request.header;
        let class =
            RequestClass { server: self.server, from, kind: header.kind, target: header.target };
        let request_bytes = len(2 * HEADER_BYTES) + u64::from(header.body_len + header.payload_len);
        let reply = self.service.clone().handle(request);
        let traffic = self.traffic.clone();
        Box::pin(async move {
            let reply = reply.await;
            let mut tally = Tally { requests: 1, rejected: 0, bytes: request_bytes };
            match &reply {
                Ok(response) => {
                    let payload: usize = response.payload.iter().map(|part| part.len()).sum();
                    tally.bytes += len(response.body.len() + payload);
                }
                Err(failure) => {
                    tally.rejected = 1;
                    let why = (class.kind, format!("{:?}", failure.kind()));
                    *traffic.borrow_mut().rejections.entry(why).or_default() += 1;
                }
            }
            traffic.borrow_mut().tallies.entry(class).or_default().add(&tally);
            reply
        })
    }

    fn load_report(&self, kind: Kind, target: u32) -> LoadReport {
        self.service.load_report(kind, target)
    }

    fn disconnected(&self, peer: &Peer) {
        self.service.disconnected(peer);
    }
}
