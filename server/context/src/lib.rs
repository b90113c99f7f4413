//! State shared by all parts of a server, and the ids of commit log streams.

pub mod auth;
pub mod authorize;
pub mod event_queue;
pub mod expiry_queue;
pub mod generations;
pub mod handovers;
pub mod lease;
pub mod observations;
pub mod pacing;
pub mod payer;
pub mod shard_id;
pub mod single_node;
pub mod tree_counters;
pub mod unmap;
pub mod usage_table;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bb_bfs::fencing::{Fencing, Waiter};
use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, BfsError, Writers};
use bb_cluster::{Annex, ClusterMap, Domains, Event, IndexedAnnex};
use bb_commitlog::{Log, StreamId};
use bb_pgio::{Primary, View, partition_lost};
use bb_proto::qos::Stamp;
use bb_proto::{DeviceId, Incarnation, NodeId, PartitionId, Rail, Tick};
use bb_qos::Rules;
use bb_runtime::{BufPool, Instant, Rt};
use bb_transport::{Address, CallError, CallReply, Caller, LoadReport, Outgoing};
use futures_util::future::{Either, select};

use crate::auth::signer::{Security, SecurityConfig};
use crate::event_queue::{EventQueue, unix_ms};
use crate::handovers::IncomingHandovers;
use crate::lease::Lease;
use crate::observations::OwnObservations;
use crate::pacing::Pacing;
use crate::shard_id::ShardId;
use crate::tree_counters::TreeCounters;

/// How often a call to a primary checks the map for a change of primary.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long background work yields after a client's request.
const CLIENT_ACTIVITY: Duration = Duration::from_secs(1);
/// The shards of a node note a client's request at most this often, because they share the note.
const CLIENT_NOTE_INTERVAL: Duration = Duration::from_millis(10);

/// The owner of a log stream. The encoding is part of the on-disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Stream {
    /// The Raft log of the cluster map, if this node is a voter.
    Map,
    /// A page of a device's block table.
    Blocks {
        /// The device.
        device: DeviceId,
        /// The page number. Each page covers a fixed range of the device.
        page: u32,
    },
    /// A partition.
    Partition(PartitionId),
    /// The node's local state.
    Node,
}

impl Stream {
    /// Encodes the stream id. Bits 56 to 63 hold the kind. A block table has the device in bits 24
    /// to 55 and the page in bits 0 to 23. A partition has its id in bits 0 to 31.
    pub fn id(self) -> StreamId {
        StreamId(match self {
            Self::Map => 1 << 56,
            Self::Blocks { device, page } => {
                assert!(page < 1 << 24, "a device has fewer than 2^24 pages");
                2 << 56 | u64::from(device.0) << 24 | u64::from(page)
            }
            Self::Partition(partition) => 3 << 56 | u64::from(partition.0),
            Self::Node => 4 << 56,
        })
    }

    /// Decodes a stream id. Returns `None` for a kind from a newer version.
    #[expect(clippy::cast_possible_truncation, reason = "the fields are cut out of the number")]
    pub const fn from_id(id: StreamId) -> Option<Self> {
        Some(match id.0 >> 56 {
            1 => Self::Map,
            2 => Self::Blocks {
                device: DeviceId((id.0 >> 24) as u32),
                page: (id.0 & 0xFF_FFFF) as u32,
            },
            3 => Self::Partition(PartitionId(id.0 as u32)),
            4 => Self::Node,
            _ => return None,
        })
    }
}

/// The resources that every part of a server uses. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// The runtime: clock, randomness and tasks.
    pub rt: Rt,
    /// The buffer pool.
    pub pool: BufPool,
    /// The commit log.
    pub log: Rc<Log>,
    /// Sends requests to any node, including this one.
    pub caller: Rc<dyn Caller>,
    /// The backing file system.
    pub bfs: Rc<dyn Bfs>,
    /// The node's mutable view of the cluster.
    pub shared: Rc<Shared>,
}

/// The state that all shards of a process share. No block or commit waits for it.
#[derive(Clone, Default)]
pub struct ProcessWide {
    /// The files that are being written on the backing file system.
    pub writers: Writers,
    /// What this server knows about the locks of the others.
    pub fencing: Arc<Fencing>,
    /// What this server reports to the Raft leader.
    pub observations: Arc<OwnObservations>,
    /// The events that await their report to the Raft leader.
    pub events: Arc<EventQueue>,
    /// The counters of cached and write-back trees.
    pub trees: Arc<TreeCounters>,
    /// The partitions that other primaries are handing over to this process.
    pub handovers: Arc<IncomingHandovers>,
    pacing: Arc<Pacing>,
    /// Until when background work yields to clients, in nanoseconds on the clock of the runtime.
    clients_until_ns: Arc<AtomicU64>,
}

/// A shard's view of the cluster.
pub struct Shared {
    /// This node.
    pub node: NodeId,
    /// This shard.
    pub shard: ShardId,
    /// This node's listen address.
    pub address: Address,
    /// This node's additional endpoints, which it announces in the map.
    pub rails: Vec<Rail>,
    /// This node's configured slice, which it enters in the map.
    pub slice: String,
    /// This node's configured failure domain, or an empty string.
    pub domain: String,
    /// The chunk size of new parity groups.
    pub chunk: bb_pgio::ChunkSize,
    /// Incarnation of this process.
    pub incarnation: Incarnation,
    /// The lease that allows this node to serve as a primary.
    pub lease: Lease,
    /// The state that the other shards see too.
    pub process_wide: ProcessWide,
    security: OnceCell<Security>,
    map: RefCell<Rc<ClusterMap>>,
    annex: RefCell<Rc<IndexedAnnex>>,
    domains: RefCell<Rc<Domains>>,
    rules: RefCell<Rc<Rules>>,
    rules_stamp: Cell<Stamp>,
    /// Cache of node addresses. Replication frames go to the same few nodes.
    addresses: RefCell<BTreeMap<NodeId, Address>>,
    tick: Cell<Tick>,
}

impl Shared {
    /// Identifies this incarnation of this node.
    pub const fn process(&self) -> ProcessId {
        ProcessId { node: self.node, incarnation: self.incarnation }
    }

    /// Creates the view at start-up.
    pub fn new(
        rt: &Rt,
        node: NodeId,
        address: Address,
        incarnation: Incarnation,
        map: ClusterMap,
        tick: Tick,
    ) -> Self {
        Self {
            node,
            address,
            rails: Vec::new(),
            slice: String::new(),
            domain: String::new(),
            chunk: Default::default(),
            incarnation,
            lease: Lease::new(rt.clone()),
            shard: ShardId::ONLY,
            process_wide: ProcessWide::default(),
            security: OnceCell::new(),
            map: RefCell::new(Rc::new(map)),
            annex: RefCell::default(),
            domains: RefCell::default(),
            rules: RefCell::default(),
            rules_stamp: Cell::default(),
            addresses: RefCell::default(),
            tick: Cell::new(tick),
        }
    }

    /// Enables authentication. Unless this is called, clients are trusted.
    pub fn enable_auth(&self, secured: SecurityConfig) {
        let security = Security::new(secured, &self.map().cluster);
        assert!(self.security.set(security).is_ok(), "a server has one key");
    }

    /// The signer and group database for authorization, or `None` if clients are trusted.
    pub fn security(&self) -> Option<&Security> {
        self.security.get()
    }

    /// The current map.
    pub fn map(&self) -> Rc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Installs a newer map.
    pub fn set_map(&self, map: ClusterMap) {
        *self.map.borrow_mut() = Rc::new(map);
        self.addresses.borrow_mut().clear();
    }

    /// The annex of the map.
    pub fn annex(&self) -> Rc<IndexedAnnex> {
        self.annex.borrow().clone()
    }

    /// Installs a newer annex.
    pub fn set_annex(&self, annex: Annex) {
        if annex.rules().epoch != self.annex().rules().epoch {
            self.rules.replace(Rc::new(Rules::new(annex.rules())));
            self.rules_stamp.set(self.rules().stamp());
        }
        self.domains.replace(Rc::new(annex.domains().table()));
        *self.annex.borrow_mut() = Rc::new(annex.into());
    }

    /// The index of the annex's QoS rules.
    pub fn rules(&self) -> Rc<Rules> {
        self.rules.borrow().clone()
    }

    /// Their version.
    pub const fn rules_stamp(&self) -> Stamp {
        self.rules_stamp.get()
    }

    /// Queues an event for the cluster's log. It is lost if the process exits before it has reached
    /// the Raft leader.
    pub fn record_event(&self, rt: &Rt, event: Event) {
        self.process_wide.events.push(Event { time_ms: unix_ms(rt), ..event });
    }

    /// The current tick.
    pub fn tick(&self) -> Tick {
        self.tick.get()
    }

    /// Advances the tick. It never goes backwards.
    pub fn set_tick(&self, tick: Tick) {
        self.tick.set(self.tick.get().max(tick));
    }

    /// The node's limits on background work.
    pub fn pacing(&self) -> &Pacing {
        &self.process_wide.pacing
    }

    /// Records that a client is reading or writing a block.
    pub fn note_client(&self, now: Instant) {
        let (noted, until) = (&self.process_wide.clients_until_ns, now + CLIENT_ACTIVITY);
        if Instant::from_nanos(noted.load(Ordering::Relaxed)) + CLIENT_NOTE_INTERVAL <= until {
            noted.store(until.as_nanos(), Ordering::Relaxed);
        }
    }

    /// Whether clients have used this node's devices recently, so that background work must yield.
    pub fn has_clients(&self, now: Instant) -> bool {
        now.as_nanos() < self.process_wide.clients_until_ns.load(Ordering::Relaxed)
    }

    /// Calls the primary of a partition. The call ends early if the primary changes, because a
    /// failed node never replies. The request must be safe to retry.
    ///
    /// # Errors
    /// The call's error, or [`CallError::Disconnected`] if the primary changed or the partition is
    /// down.
    pub async fn call_primary(
        &self,
        rt: &Rt,
        caller: &dyn Caller,
        partition: PartitionId,
        request: Outgoing,
    ) -> Result<CallReply, CallError> {
        let (address, config) = match Primary::of(&self.map(), partition) {
            Primary::At { address, config, .. } => (address, config),
            // Fail fast instead of waiting for the deadline. The caller retries.
            Primary::Down => return Err(CallError::Disconnected { maybe_sent: false }),
            Primary::Lost => {
                return Err(CallError::Refused(partition_lost(partition), LoadReport::default()));
            }
        };
        let still = || match Primary::of(&self.map(), partition) {
            Primary::At { address: now, .. } => now == address,
            Primary::Down | Primary::Lost => false,
        };
        let moved = async {
            while still() {
                rt.sleep(MAP_POLL_INTERVAL).await;
            }
        };
        let call = caller.call(&address, request.to(partition.0, config));
        match select(std::pin::pin!(call), std::pin::pin!(moved)).await {
            Either::Left((reply, _)) => reply,
            Either::Right(_) => Err(CallError::Disconnected { maybe_sent: true }),
        }
    }

    /// Returns true if none of the BFS calls of `process` can still complete. See invariant 10
    /// (fencing).
    ///
    /// # Errors
    /// The lock file cannot be inspected.
    pub async fn is_fenced(
        &self,
        rt: &Rt,
        bfs: &dyn Bfs,
        process: ProcessId,
    ) -> Result<bool, BfsError> {
        if self.annex().fencing.retired.contains(&process.into()) {
            self.process_wide.fencing.waits.end(rt.now(), process);
            return Ok(true);
        }
        self.process_wide.fencing.is_fenced(rt, bfs, &self.map(), self.node, process).await
    }

    /// Notes for the status that `waiter` has found `process` not fenced.
    pub fn note_waiter(&self, rt: &Rt, process: ProcessId, waiter: Waiter) {
        self.process_wide.fencing.waits.add(rt.now(), process, waiter);
    }

    /// Returns the listen address of a node.
    pub fn address_of(&self, node: NodeId) -> Option<Address> {
        if let Some(known) = self.addresses.borrow().get(&node) {
            return Some(known.clone());
        }
        let address = Address::from(self.map.borrow().node(node)?.address.as_str());
        self.addresses.borrow_mut().insert(node, address.clone());
        Some(address)
    }

    /// Returns the address of the node that owns `device`, and the device's incarnation for
    /// fencing.
    pub fn device_owner(&self, device: DeviceId) -> Option<(Address, u64)> {
        let map = self.map();
        let entry = map.device(device)?;
        let node = map.node(NodeId(entry.node))?;
        Some((Address::from(node.address.as_str()), entry.incarnation))
    }
}

/// A server follows the map by itself, so a refresh has nothing to do.
impl View for Shared {
    fn map(&self) -> Rc<ClusterMap> {
        Self::map(self)
    }

    fn domains(&self) -> Rc<Domains> {
        self.domains.borrow().clone()
    }

    fn observe_load(&self, _load: LoadReport) {}

    fn refresh(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(std::future::ready(()))
    }
}
