//! Finds the shards of a formatted node, and creates the mailboxes between them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_blockstore::Superblock;
use bb_commitlog::{Layout, LogError, LogIdentity};
use bb_context::ProcessWide;
use bb_context::shard_id::ShardId;
use bb_mutants::Mutant;
use bb_nvme::DeviceRef;
use bb_proto::DeviceId;
use bb_runtime::Rt;
use bb_runtime::mailbox::{self, Receiver, Sender};
use bb_transport::relay;

use super::startup::Startup;
use super::{Message, Routes};
use crate::node::{StartError, StartTracker};

/// The shard of each data device that this process has seen. An entry never changes.
#[derive(Clone, Default)]
pub(crate) struct DeviceTable(Arc<Mutex<BTreeMap<DeviceId, u32>>>);

impl DeviceTable {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<DeviceId, u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, device: DeviceId) -> Option<u32> {
        self.lock().get(&device).copied()
    }

    pub(crate) fn insert(&self, device: DeviceId, shard: u32) {
        self.lock().insert(device, shard);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }
}

/// The shards of a formatted node. The default has one.
#[derive(Clone, Default)]
pub struct NodeLayout {
    log: Option<Layout>,
    devices: DeviceTable,
}

/// The mailboxes of one reactor.
pub struct ReactorWiring {
    /// Its shards.
    pub shards: Vec<ShardWiring>,
    /// Its connections to the shards of the other reactors.
    pub routes: Routes,
}

/// The mailboxes of one shard, and what it shares with the others.
pub struct ShardWiring {
    pub(crate) id: ShardId,
    pub(crate) ring: Option<LogIdentity>,
    pub(crate) inbox: Receiver<Message>,
    pub(crate) inboxes: Vec<Sender<Message>>,
    pub(crate) devices: DeviceTable,
    pub(crate) process_wide: ProcessWide,
    pub(crate) startup: Startup,
    pub(crate) tracker: StartTracker,
}

impl NodeLayout {
    /// A node whose log has this layout. Each ring is one shard.
    pub fn new(log: Layout) -> Self {
        Self { log: Some(log), devices: DeviceTable::default() }
    }

    /// The number of shards.
    pub fn shards(&self) -> u32 {
        self.log.map_or(1, |log| log.rings())
    }

    /// Notes a data device and returns its shard, or `None` if it was formatted with another log.
    pub fn add_device(&self, found: &Superblock) -> Option<u32> {
        let log = self.log.filter(|log| log.identity(0).cluster.0 == found.cluster.0)?;
        let shard = log.ring_of(found.nonce)?;
        self.devices.insert(found.device, shard);
        Some(shard)
    }

    /// The part of the log device that belongs to a shard.
    ///
    /// # Errors
    /// [`LogError::DeviceTooSmall`].
    pub fn ring(&self, rt: &Rt, log: &DeviceRef, shard: u32) -> Result<DeviceRef, LogError> {
        self.log.map_or_else(|| Ok(log.clone()), |layout| layout.device(rt, log, shard))
    }

    /// Creates the mailboxes of one process. Shard `n` runs on reactor `n % reactors`.
    pub fn wire(&self, reactors: u32) -> Vec<ReactorWiring> {
        let (count, reactors) = (self.shards(), reactors.max(1));
        let mut all: Vec<ReactorWiring> = (0..reactors)
            .map(|_| ReactorWiring { shards: Vec::new(), routes: Routes::new(&self.devices) })
            .collect();
        let (inboxes, receivers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| mailbox::unbounded()).unzip();
        let tracker = StartTracker::new(count);
        let mut process_wide = ProcessWide::default();
        for ((index, inbox), startup) in (0..).zip(receivers).zip(Startup::for_node(count)) {
            let own = (index % reactors) as usize;
            for other in (0..all.len()).filter(|other| *other != own) {
                let (relay, host) = relay::pair();
                all[other].routes.relays.push((index, relay));
                all[own].routes.hosts.push((index, host));
            }
            if Mutant::FsyncErrorsPerShard.is_active() {
                process_wide.writers = Default::default();
            }
            all[own].shards.push(ShardWiring {
                id: ShardId { index, count },
                ring: self.log.filter(|_| count > 1).map(|log| log.identity(index)),
                inbox,
                inboxes: inboxes.clone(),
                devices: self.devices.clone(),
                process_wide: process_wide.clone(),
                startup,
                tracker: tracker.for_shard(index),
            });
        }
        all
    }
}

impl ShardWiring {
    /// The shard.
    pub const fn id(&self) -> ShardId {
        self.id
    }

    /// The progress of the node's start.
    pub fn tracker(&self) -> StartTracker {
        self.tracker.clone()
    }

    /// Passes the shard's incoming messages through `relay`, which must keep their order. The
    /// simulator delays them there.
    #[must_use]
    pub fn intercept(self, relay: impl FnOnce(Receiver<Message>) -> Receiver<Message>) -> Self {
        Self { inbox: relay(self.inbox), ..self }
    }

    /// Fails the node's start, because this shard's resources cannot be opened.
    pub fn fail(self, error: StartError) -> StartError {
        match self.id.index {
            0 => error,
            shard => self.startup.fail(StartError::InShard { shard, error: Box::new(error) }),
        }
    }
}
