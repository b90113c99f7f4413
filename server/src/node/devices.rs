//! Adds, drains and retires data devices while the node serves.
//!
//! An addition has three steps, and the node can start after a crash in any of them:
//!
//! 1. The cluster reserves an id. No other device will have it, so the id alone selects a device's
//!    log streams.
//! 2. The node formats the device and opens its store. A start opens that store too, because the
//!    node's own copy of the map may lack step 3. It closes the store if the current map lacks it.
//! 3. The cluster enters the device in the map, unless the node has restarted since.
//!
//! A device with the `draining` flag is being removed. The node retires it when it holds no block.
//! That includes uncommitted blocks, so a late commit cannot lose a member: its block is either
//! moved first, or freed as an orphan. See invariant 1 (orphan blocks).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::{BlockStore, BlockStoreConfig, OpenError, Recovery, Uuid};
use bb_cluster::{AddDevice, Change, DeviceEntry, DeviceIncarnation, DeviceState, NewDevice};
use bb_commitlog::StreamId;
use bb_context::Stream;
use bb_nvme::DeviceRef;
use bb_proto::meta::DeviceStatus;
use bb_proto::{DeviceId, Incarnation};
use bb_runtime::sync::Semaphore;

use super::Shard;
use super::format::uuid;

/// How often the devices are checked for removal, and compared with the map.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// Delay between two attempts to fetch a map that has a new device.
const MAP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a device was not added or retired.
#[derive(Debug, thiserror::Error)]
pub enum DeviceChangeError {
    /// The new device cannot be formatted or opened.
    #[error(transparent)]
    Device(#[from] OpenError),
    /// The new device failed while it was entered in the map.
    #[error("the new device has failed: {0}")]
    Failed(String),
    /// The map has no such device on this node.
    #[error("device {0} is not on this node")]
    NotHere(DeviceId),
    /// The cluster rejected the change of its map.
    #[error("the cluster rejected the change: {0}")]
    Rejected(String),
}

/// A node's state for changes of its devices.
pub(super) struct DeviceChanges {
    config: BlockStoreConfig,
    /// Held during an addition.
    turn: Semaphore,
    /// The device whose store is open, although the map may not have it yet.
    entering: Cell<Option<DeviceId>>,
    /// The last status of each device that this process has closed and that is not retired.
    closed: RefCell<BTreeMap<DeviceId, DeviceStatus>>,
}

impl DeviceChanges {
    pub(super) fn new(config: BlockStoreConfig) -> Self {
        Self {
            config,
            turn: Semaphore::new(1),
            entering: Cell::new(None),
            closed: RefCell::default(),
        }
    }
}

impl Shard {
    /// Formats `device` and puts it into service in this shard, under a new id. Its contents are lost,
    /// so the caller must have checked them. Waits while the cluster has no quorum.
    ///
    /// # Errors
    /// [`DeviceChangeError`]. The node's other devices are unaffected.
    pub async fn add_device(
        self: &Rc<Self>,
        device: DeviceRef,
    ) -> Result<DeviceId, DeviceChangeError> {
        let _turn = self.device_changes.turn.acquire(1).await;
        self.links.joined().await;
        let (shared, uuid) = (&self.ctx.shared, uuid(&self.ctx.rt));
        let command = |id| {
            Change::AddDevice(AddDevice {
                node: shared.node.0,
                incarnation: shared.incarnation.0,
                id,
                device: NewDevice {
                    uuid: uuid.to_vec(),
                    capacity_bytes: device.info().capacity_bytes,
                },
            })
        };
        let reserved = self.links.change_map(command(None)).await;
        let id =
            *reserved.devices.first().ok_or(DeviceChangeError::Rejected(reserved.rejection))?;
        let id = DeviceId(id);
        let store = self.format_store(&device, id, Uuid(uuid)).await?;
        self.device_changes.entering.set(Some(id));
        self.device_table.insert(id, self.id().index);
        self.stores.insert(store.clone());
        self.start_store(&store);
        let entered = self.links.change_map(command(Some(id.0))).await;
        while entered.rejection.is_empty() && shared.map().device(id).is_none() {
            self.ctx.rt.sleep(MAP_RETRY_DELAY).await;
            self.links.update_map().await;
        }
        self.device_changes.entering.set(None);
        if !entered.rejection.is_empty() {
            self.close_unused_stores().await;
            return Err(DeviceChangeError::Rejected(entered.rejection));
        }
        if let Some(why) = store.device_failure() {
            // The store may have reported its failure before the map had the device.
            self.links.mark_device_failed(id).await;
            return Err(DeviceChangeError::Failed(why));
        }
        tracing::info!(device = %id, name = device.info().name, "added a data device");
        Ok(id)
    }

    async fn format_store(
        &self,
        device: &DeviceRef,
        id: DeviceId,
        uuid: Uuid,
    ) -> Result<Rc<BlockStore>, OpenError> {
        let log = self.ctx.log.identity();
        let identity = bb_blockstore::DeviceIdentity {
            device: id,
            uuid,
            incarnation: Incarnation(1),
            cluster: Uuid(log.cluster.0),
            nonce: log.nonce,
        };
        let superblock =
            bb_blockstore::format_device(device, &self.ctx.pool, identity, false, |_| {}).await?;
        let (env, config) = ((&self.ctx).into(), self.device_changes.config.clone());
        Ok(Recovery::new(superblock).finish(env, device.clone(), config, |_| {}).await?.0)
    }

    /// Retires one of this shard's devices at once, and closes it. The blocks that it still holds
    /// are lost, as after a failure. To move them first, propose [`Change::Drain`] for the device
    /// instead: the node then retires it when it is empty. Waits while the cluster has no quorum.
    ///
    /// # Errors
    /// [`DeviceChangeError`]. Nothing was changed.
    pub async fn retire_device(&self, id: DeviceId) -> Result<(), DeviceChangeError> {
        let entry = self.own_devices().into_iter().find(|entry| entry.id == id.0);
        let incarnation = entry.ok_or(DeviceChangeError::NotHere(id))?.incarnation;
        let name = DeviceIncarnation { device: id.0, incarnation };
        let executed = self.links.change_map(Change::RetireDevice(name)).await;
        if !executed.rejection.is_empty() {
            return Err(DeviceChangeError::Rejected(executed.rejection));
        }
        tracing::info!(device = %id, "retired a data device");
        self.close_unused_stores().await;
        Ok(())
    }

    /// The id, UUID and name of each device that is in service.
    pub(crate) fn serving_devices(&self) -> Vec<(DeviceId, Uuid, String)> {
        let serving = self.stores.values().filter(|store| store.problem().is_none());
        serving.map(|s| (s.superblock().device, s.superblock().uuid, s.status().name)).collect()
    }

    /// This shard's entries in the map, except the retired ones.
    pub(super) fn listed_devices(&self) -> impl Iterator<Item = DeviceEntry> + use<> {
        self.own_devices().into_iter().filter(|entry| !entry.retired)
    }

    /// The first shard answers for the devices that this process has never seen.
    fn own_devices(&self) -> Vec<DeviceEntry> {
        let (map, node) = (self.ctx.shared.map(), self.ctx.shared.node.0);
        let shard = |entry: &DeviceEntry| self.device_table.get(DeviceId(entry.id)).unwrap_or(0);
        let is_own = |entry: &&DeviceEntry| entry.node == node && shard(entry) == self.id().index;
        map.devices.iter().filter(is_own).cloned().collect()
    }

    /// The status of a device without a store. It names the device if this process has closed it.
    pub(super) fn closed_status(&self, entry: &DeviceEntry) -> DeviceStatus {
        let last = self.device_changes.closed.borrow().get(&DeviceId(entry.id)).cloned();
        DeviceStatus {
            device: entry.id,
            capacity_bytes: entry.capacity_bytes,
            ..last.unwrap_or_default()
        }
    }

    /// Keeps the stores and the map in step until the node stops.
    pub(super) async fn watch_devices(self: Rc<Self>) {
        self.links.joined().await;
        while !self.stopping.get() {
            self.check_devices().await;
            self.ctx.rt.sleep(WATCH_INTERVAL).await;
        }
    }

    /// Compares the devices with the map once. The node must have joined, so that its map has all
    /// changes that an earlier incarnation proposed.
    async fn check_devices(self: &Rc<Self>) {
        self.stores.values().for_each(|store| store.check_device());
        self.close_unused_stores().await;
        self.divide_block_table_budget();
        for entry in self.listed_devices() {
            let id = DeviceId(entry.id);
            let store = self.stores.get(&id);
            if entry.draining && store.as_ref().is_none_or(|store| store.stop_if_empty()) {
                drop(store);
                if let Err(error) = self.retire_device(id).await {
                    tracing::warn!(device = %id, %error, "cannot retire a drained device");
                }
            } else if entry.state() == DeviceState::Active
                && store.is_none()
                && !self.failed_devices.is_stopped(id)
            {
                // The start did not miss the device, because its copy of the map was older.
                tracing::error!(device = %id, "data device is missing");
                self.give_up_when_safe(id);
            }
        }
    }

    /// Closes the stores that the map lists as failed, or does not list. A failed device must not
    /// stay open, because its successor may need the same path or controller.
    async fn close_unused_stores(&self) {
        for store in self.stores.values() {
            let id = store.superblock().device;
            let is_used = match self.ctx.shared.map().device(id) {
                Some(entry) => entry.state() == DeviceState::Active,
                None => self.device_changes.entering.get() == Some(id),
            };
            if is_used {
                continue;
            }
            let DeviceStatus { name, problem, provider, health, .. } = store.status();
            tracing::info!(device = %id, name, "closing a data device that is out of service");
            self.device_changes
                .closed
                .borrow_mut()
                .insert(id, DeviceStatus { name, problem, provider, health, ..Default::default() });
            self.failed_devices.keep(id, store.close().await);
            self.stores.remove(id);
        }
        let map = self.ctx.shared.map();
        self.device_changes
            .closed
            .borrow_mut()
            .retain(|id, _| map.device(*id).is_some_and(|entry| !entry.retired));
        // The log has room for few durability marks, so those of former devices must go.
        self.ctx.log.retain_external_marks(|tag| match Stream::from_id(StreamId(tag)) {
            Some(Stream::Blocks { device, .. }) => self.stores.get(&device).is_some(),
            _ => false,
        });
    }
}
