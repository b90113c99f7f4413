//! A running server as the checks see it, and the slow mailboxes between its shards.

use std::cell::Cell;
use std::ops::{Deref, Range};
use std::rc::Rc;
use std::time::Duration;

use bb_proto::{DeviceId, Kind, PgId};
use bb_runtime::Rt;
use bb_runtime::mailbox::{self, Receiver};
use bb_server::node::Shard;
use bb_server::node::shards::Message;
use bb_server::partition::Partition;
use bb_transport::{HandleFuture, Incoming, LoadReport, Peer, Service};

use super::Site;

/// The shards of a server process. It dereferences to the first, which speaks for the node.
pub struct Node {
    /// The shards, in order.
    pub shards: Vec<Rc<Shard>>,
}

impl Deref for Node {
    type Target = Rc<Shard>;
    fn deref(&self) -> &Rc<Shard> {
        &self.shards[0]
    }
}

impl Node {
    /// The partitions that the node serves.
    pub fn partitions(&self) -> impl Iterator<Item = Rc<Partition>> + use<> {
        self.shards.clone().into_iter().flat_map(|shard| shard.partitions())
    }

    /// The partitions that the node serves in a shard with a valid lease.
    pub fn leased_partitions(&self) -> impl Iterator<Item = Rc<Partition>> + use<> {
        let leased = self.shards.clone().into_iter().filter(|shard| shard.has_lease());
        leased.flat_map(|shard| shard.partitions())
    }

    /// All replicas, whatever their role.
    pub fn replicas(&self) -> Vec<Rc<Partition>> {
        self.shards.iter().flat_map(|shard| shard.replicas()).collect()
    }

    /// Whether any shard may reply as a primary.
    pub fn has_lease(&self) -> bool {
        self.shards.iter().any(|shard| shard.has_lease())
    }

    /// The byte range that the written part of a block occupies on one of the node's devices.
    pub fn block_range(&self, device: DeviceId, pg: PgId, index: u8) -> Option<Range<u64>> {
        self.shards.iter().find_map(|shard| shard.block_range(device, pg, index))
    }
}

/// The delays of a machine's mailboxes, as if its reactors were busy or descheduled.
pub struct Mailboxes {
    site: Rc<Site>,
    /// While set, this shard gets no message from the others.
    pub stalled: Cell<Option<u32>>,
}

impl Mailboxes {
    pub(super) fn new(site: &Rc<Site>) -> Rc<Self> {
        Rc::new(Self { site: site.clone(), stalled: Cell::default() })
    }

    async fn delay(&self) {
        let longest = match self.site.draw(4096) {
            0 => Duration::from_millis(200),
            1..128 => Duration::from_millis(2),
            _ => return,
        };
        self.site.tally.borrow_mut().mailbox_delays += 1;
        self.site.sleep_up_to(longest).await;
    }

    /// Passes a shard's messages on in order, some of them late.
    pub(super) fn delayed(
        self: &Rc<Self>,
        rt: &Rt,
        shard: u32,
        mut inbox: Receiver<Message>,
    ) -> Receiver<Message> {
        let (this, (sender, delayed)) = (self.clone(), mailbox::unbounded());
        rt.spawn(async move {
            while let Some(message) = inbox.recv().await {
                this.delay().await;
                while this.stalled.get() == Some(shard) {
                    this.site.rt.sleep(Duration::from_millis(10)).await;
                }
                drop(sender.try_send(message));
            }
        });
        delayed
    }
}

/// A shard whose requests and replies are sometimes late.
pub(super) struct DelayedShard {
    pub shard: Rc<Shard>,
    pub mailboxes: Rc<Mailboxes>,
}

impl Service for DelayedShard {
    fn handle(self: Rc<Self>, request: Incoming) -> HandleFuture {
        Box::pin(async move {
            self.mailboxes.delay().await;
            let reply = self.shard.clone().handle(request).await;
            self.mailboxes.delay().await;
            reply
        })
    }

    fn load_report(&self, kind: Kind, target: u32) -> LoadReport {
        self.shard.load_report(kind, target)
    }

    fn disconnected(&self, peer: &Peer) {
        self.shard.disconnected(peer);
    }
}
