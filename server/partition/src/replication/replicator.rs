//! Sends the records of many partitions to one peer, in order, with several frames in flight.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_proto::cluster::{
    REPLICATE_ENTRY_BYTES, ReplicateAck, ReplicateEntry, ReplicateReply, ReplicateVerdict,
    put_replicate,
};
use bb_proto::meta::decode;
use bb_proto::{ConfigNumber, Kind, NodeId, PartitionId, ServiceClass, Writer};
use bb_runtime::Rt;
use bb_runtime::sync::Notify;
use bb_transport::Outgoing;

use super::primary::{GapResolution, OutgoingEntry};
use crate::host::PartitionHost;

/// Approximate maximum bytes of records per frame.
const FRAME_BYTES: usize = 256 << 10;
/// Maximum number of frames in flight to one node.
const FRAMES_MAX: u32 = 4;
/// Deadline of one frame.
const DEADLINE: Duration = Duration::from_secs(2);
/// Initial and maximum backoff after a failed frame.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// How long a commit point update waits to be piggybacked on a record.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(50);
/// How long an unawaited record waits to be batched with others.
const LINGER: Duration = Duration::from_millis(5);

/// The replication stream to one node.
pub(crate) struct Replicator {
    rt: Rt,
    node: NodeId,
    ready: RefCell<BTreeSet<PartitionId>>,
    /// Partitions with unsent records that no caller waits for.
    unawaited: RefCell<BTreeSet<PartitionId>>,
    notices: RefCell<BTreeSet<PartitionId>>,
    /// A timer is pending that will send the unawaited records.
    is_lingering: Cell<bool>,
    /// Notified when there are records to send or a frame has completed.
    wake: Notify,
    /// Notified when there is a commit point to send.
    noticed: Notify,
    in_flight: Cell<u32>,
    backoff: Cell<Duration>,
    stopped: Cell<bool>,
}

/// An encoded frame and the partitions in it.
struct ReplicateFrame {
    body: Vec<u8>,
    partitions: Vec<PartitionId>,
}

impl Replicator {
    /// Starts the replicator's tasks.
    pub(crate) fn start(host: &Rc<PartitionHost>, node: NodeId) -> Rc<Self> {
        let replicator = Rc::new(Self {
            rt: host.env.rt.clone(),
            node,
            ready: RefCell::default(),
            unawaited: RefCell::default(),
            is_lingering: Cell::new(false),
            notices: RefCell::default(),
            wake: Notify::new(),
            noticed: Notify::new(),
            in_flight: Cell::new(0),
            backoff: Cell::new(Duration::ZERO),
            stopped: Cell::new(false),
        });
        let (this, weak) = (replicator.clone(), Rc::downgrade(host));
        host.env.rt.spawn(async move { this.run(weak).await });
        let (this, weak) = (replicator.clone(), Rc::downgrade(host));
        host.env.rt.spawn(async move { this.run_notices(weak).await });
        replicator
    }

    /// Marks a partition as having records that can wait for a batch.
    pub(crate) fn mark_unawaited(self: &Rc<Self>, partition: PartitionId) {
        self.unawaited.borrow_mut().insert(partition);
        if self.is_lingering.replace(true) {
            return;
        }
        let this = self.clone();
        self.rt.spawn_detached(|| async move {
            this.rt.sleep(LINGER).await;
            this.is_lingering.set(false);
            this.ready.borrow_mut().append(&mut this.unawaited.borrow_mut());
            this.wake.notify_all();
        });
    }

    /// Marks a partition as having records to send now.
    pub(crate) fn mark(&self, partition: PartitionId) {
        if self.ready.borrow_mut().insert(partition) {
            self.wake.notify_all();
        }
    }

    /// Marks a partition's commit point as changed.
    pub(crate) fn mark_committed(&self, partition: PartitionId) {
        if self.notices.borrow_mut().insert(partition) {
            self.noticed.notify_all();
        }
    }

    /// Stops the replicator.
    pub(crate) fn stop(&self) {
        self.stopped.set(true);
        self.wake.notify_all();
        self.noticed.notify_all();
    }

    async fn run(self: Rc<Self>, host: Weak<PartitionHost>) {
        while !self.stopped.get() {
            let woken = self.wake.notified();
            let Some(strong) = host.upgrade() else { return };
            let rt = strong.env.rt.clone();
            let may_send = || self.in_flight.get() < FRAMES_MAX && self.backoff.get().is_zero();
            if may_send() && !self.ready.borrow().is_empty() {
                // Yield, so that records submitted in the same burst share a frame.
                rt.until_idle().await;
            }
            let frame = if may_send() { self.build_frame(&strong) } else { None };
            if let Some(frame) = frame {
                self.in_flight.set(self.in_flight.get() + 1);
                let this = self.clone();
                rt.spawn_detached(|| async move { this.send(&strong, frame).await });
                continue;
            }
            drop(strong);
            woken.await;
        }
    }

    /// Sends the commit points that no record has carried in time.
    async fn run_notices(self: Rc<Self>, host: Weak<PartitionHost>) {
        while !self.stopped.get() {
            let noticed = self.noticed.notified();
            if self.notices.borrow().is_empty() {
                noticed.await;
                continue;
            }
            let Some(rt) = host.upgrade().map(|host| host.env.rt.clone()) else { return };
            rt.sleep(COMMIT_NOTICE_DELAY).await;
            let Some(strong) = host.upgrade() else { return };
            let moved = std::mem::take(&mut *self.notices.borrow_mut());
            let mut frame = ReplicateFrame { body: Vec::new(), partitions: Vec::new() };
            let mut body = Writer::default();
            for id in moved {
                let Some(partition) = strong.replica(id) else { continue };
                if let Some(entry) = partition.commit_entry(self.node) {
                    put(&mut body, id, partition.config(), &entry);
                    frame.partitions.push(id);
                }
            }
            frame.body = body.finish();
            if !frame.partitions.is_empty() {
                self.in_flight.set(self.in_flight.get() + 1);
                self.clone().send(&strong, frame).await;
            }
        }
    }

    fn build_frame(&self, host: &PartitionHost) -> Option<ReplicateFrame> {
        let mut budget = FRAME_BYTES;
        let mut partitions = Vec::new();
        if !self.ready.borrow().is_empty() {
            self.ready.borrow_mut().append(&mut self.unawaited.borrow_mut());
        }
        let (mut all, mut bytes) = (Vec::new(), 0);
        while budget > 0 {
            let Some(id) = self.ready.borrow_mut().pop_first() else { break };
            let Some(partition) = host.replica(id) else { continue };
            let entries = partition.take_entries(self.node, &mut budget);
            if entries.is_empty() {
                continue;
            }
            self.notices.borrow_mut().remove(&id);
            budget = budget.saturating_sub(entries.len() * REPLICATE_ENTRY_BYTES);
            bytes += entries.iter().map(OutgoingEntry::bytes).sum::<usize>();
            all.push((id, partition.config(), entries));
            partitions.push(id);
            if partition.has_entries(self.node) {
                self.ready.borrow_mut().insert(id);
            }
        }
        if partitions.is_empty() {
            return None;
        }
        // Allocate once: a frame is up to 256 KiB, and growing it would copy.
        let mut body = Writer::with_capacity(bytes);
        for (id, config, entries) in all {
            entries.iter().for_each(|entry| put(&mut body, id, config, entry));
        }
        Some(ReplicateFrame { body: body.finish(), partitions })
    }

    async fn send(self: Rc<Self>, host: &Rc<PartitionHost>, frame: ReplicateFrame) {
        let response = self.call(host, frame.body).await;
        self.in_flight.set(self.in_flight.get() - 1);
        let backoff = match response {
            Ok(reply) => self.handle_acks(host, &reply.acks),
            Err(why) => {
                tracing::debug!(node = self.node.0, why, "replication frame failed; will resend");
                frame.partitions.iter().for_each(|id| self.resend(host, *id));
                true
            }
        };
        if backoff {
            self.back_off(host).await;
        } else {
            self.backoff.set(Duration::ZERO);
        }
        self.wake.notify_all();
    }

    /// Schedules the unacknowledged records and the commit point to be resent.
    fn resend(&self, host: &PartitionHost, id: PartitionId) {
        if let Some(partition) = host.replica(id) {
            partition.resend(self.node);
            self.ready.borrow_mut().insert(id);
            self.mark_committed(id);
        }
    }

    async fn back_off(&self, host: &PartitionHost) {
        let backoff = (self.backoff.get() * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.backoff.set(backoff);
        host.env.rt.sleep(backoff).await;
        // Another frame may have set a longer backoff, and will clear it itself.
        if self.backoff.get() == backoff {
            self.backoff.set(Duration::ZERO);
        }
    }

    async fn call(&self, host: &PartitionHost, body: Vec<u8>) -> Result<ReplicateReply, String> {
        let address =
            host.env.shared.address_of(self.node).ok_or("the node is not in the cluster map")?;
        let request = Outgoing::new(Kind::Replicate, ServiceClass::Replication, DEADLINE, body);
        match host.env.caller.call(&address, request.to(0, self.node.0.into())).await {
            Ok(response) => decode(&response.body).map_err(|failure| failure.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Handles a frame's acknowledgements. Returns true if the sender should back off.
    fn handle_acks(&self, host: &Rc<PartitionHost>, acks: &[ReplicateAck]) -> bool {
        let mut backoff = false;
        for ack in acks {
            let id = PartitionId(ack.partition);
            let Some(partition) = host.replica(id) else { continue };
            let config = ConfigNumber(ack.config);
            if config != partition.config() && ack.verdict() != ReplicateVerdict::Fenced {
                // Ignore a reply to an older configuration.
                continue;
            }
            match ack.verdict() {
                ReplicateVerdict::Logged => {
                    partition.handle_ack(self.node, config, ack.matched);
                    host.check_caught_up(&partition, self.node);
                }
                ReplicateVerdict::Gap => match partition.handle_gap(self.node, config, ack.matched)
                {
                    GapResolution::Resend => {
                        self.mark(id);
                        self.mark_committed(id);
                    }
                    GapResolution::NotRetained => host.restart_backfill(&partition, self.node),
                },
                ReplicateVerdict::Absent => host.restart_backfill(&partition, self.node),
                ReplicateVerdict::Fenced => host.membership().refresh_map(None),
                ReplicateVerdict::Behind | ReplicateVerdict::Busy => {
                    self.resend(host, id);
                    backoff = true;
                }
            }
        }
        backoff
    }
}

impl OutgoingEntry {
    /// The entry's encoded size.
    fn bytes(&self) -> usize {
        REPLICATE_ENTRY_BYTES + self.record.as_ref().map_or(0, |record| record.len())
    }
}

fn put(body: &mut Writer, partition: PartitionId, config: ConfigNumber, entry: &OutgoingEntry) {
    put_replicate(
        body,
        &ReplicateEntry {
            partition,
            config,
            committed: entry.committed,
            sequence: entry.sequence,
            previous: entry.previous,
            record: entry.record.as_ref().map_or(&[], |record| record.as_slice()),
        },
    );
}
