//! Moves blocks from the fuller devices of a slice to the emptier ones. `docs/internals/rebuild.md`
//! describes the design. All state is in memory, and follows from the devices' use.
//!
//! | module | responsibility |
//! |---|---|
//! | `coordinator` | polls the use of all devices, and gives the nodes their turns |
//! | `sender` | asks the homes to move the blocks of one device |
//! | `lap` | chooses the blocks to offer |

mod coordinator;
mod lap;
mod sender;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::BlockStore;
use bb_partition::PartitionHost;
use bb_partition::host::HostEnv;
use bb_proto::meta::{decode, encode};
use bb_proto::rebalance::{RebalancePoll, RebalanceReport, RebalanceStatus, SendOrder};
use bb_proto::{DeviceId, Failure, Kind};
use bb_runtime::Instant;
use bb_transport::{Incoming, Response};

use sender::Sender;

/// An order or a status expires after this time without a poll.
const POLL_LIFETIME: Duration = Duration::from_secs(15);

/// One shard's part in rebalancing.
pub(crate) struct Rebalancer {
    env: HostEnv,
    partitions: Rc<PartitionHost>,
    expires: Cell<Instant>,
    generation: Cell<u64>,
    order: RefCell<Option<Rc<SendOrder>>>,
    status: RefCell<Option<RebalanceStatus>>,
    senders: RefCell<BTreeMap<DeviceId, Rc<Sender>>>,
    moved_bytes: Cell<u64>,
}

impl Rebalancer {
    pub(crate) fn new(env: HostEnv, partitions: Rc<PartitionHost>) -> Rc<Self> {
        Rc::new(Self {
            expires: Cell::new(env.rt.now()),
            env,
            partitions,
            generation: Cell::new(0),
            order: RefCell::default(),
            status: RefCell::default(),
            senders: RefCell::default(),
            moved_bytes: Cell::new(0),
        })
    }

    /// Starts the task that coordinates whenever it is this node's duty.
    pub(crate) fn start(self: &Rc<Self>) {
        if self.env.shared.shard.is_first() {
            self.env.rt.spawn(coordinator::run(Rc::downgrade(self), self.env.rt.clone()));
        }
    }

    /// The state of the cluster, unless no coordinator has reported it lately.
    pub(crate) fn status(&self) -> Option<RebalanceStatus> {
        self.status.borrow().clone().filter(|_| self.env.rt.now() < self.expires.get())
    }

    fn order(&self) -> Option<Rc<SendOrder>> {
        let is_valid =
            self.env.rt.now() < self.expires.get() && self.env.shared.annex().settings.rebalance();
        self.order.borrow().clone().filter(|_| is_valid)
    }

    /// Handles a request. `stores` are the shard's open devices.
    pub(crate) async fn handle(
        self: &Rc<Self>,
        request: &Incoming,
        stores: impl Iterator<Item = Rc<BlockStore>>,
    ) -> Result<Response, Failure> {
        Ok(Response::body(match request.header.kind {
            Kind::RebalancePoll => encode(&self.serve_poll(decode(&request.body)?, stores)),
            Kind::RebalanceStatus => encode(&self.status().unwrap_or_default()),
            Kind::RebuildDemand => {
                encode(&self.partitions.rebuild_demand(&decode(&request.body)?).await)
            }
            kind => return Err(Failure::unhandled(kind)),
        }))
    }

    fn serve_poll(
        self: &Rc<Self>,
        poll: RebalancePoll,
        stores: impl Iterator<Item = Rc<BlockStore>>,
    ) -> RebalanceReport {
        self.expires.set(self.env.rt.now() + POLL_LIFETIME);
        self.generation.set(poll.generation);
        *self.order.borrow_mut() = poll.order.map(Rc::new);
        *self.status.borrow_mut() = poll.status;
        let (mut known, mut devices) = (self.senders.take(), Vec::new());
        for store in stores.filter(|store| store.problem().is_none()) {
            let device = store.superblock().device;
            let sender = known.remove(&device).unwrap_or_default();
            sender.resume(self, &store);
            devices.push(sender.device_use(self, &store));
            self.senders.borrow_mut().insert(device, sender);
        }
        let rebuilding = self.partitions.is_rebuilding();
        let spread = self.partitions.domain_spread();
        RebalanceReport { devices, rebuilding, spread, moved_bytes: self.moved_bytes.get() }
    }
}
