//! The phases of a data device after an error (decision 69):
//!
//! | phase | in the map | ends when |
//! |---|---|---|
//! | stopped | active | the server restarts, or the device is given up |
//! | given up, with a kept block table | failed | no group names the device |
//! | forgotten | failed | |

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::{KeptTable, Uuid};
use bb_cluster::DeviceState;
use bb_context::Stream;
use bb_membership::DeviceLoss;
use bb_mutants::Mutant;
use bb_proto::meta::decode;
use bb_proto::salvage::KeptTablePiece;
use bb_proto::{Code, DeviceId, Failure};
use bb_runtime::Backoff;
use bb_transport::{Incoming, Response};

use super::Shard;

/// Other nodes notice a common fault within this time: a driver looks once a second, and a node
/// twice.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// After a common fault, the last devices get this long to follow those that have returned.
const RETURN_TIME: Duration = Duration::from_secs(60);
/// Each judgement scans all groups of the cluster.
const JUDGEMENT_INTERVAL_MAX: Duration = Duration::from_secs(30);
const TABLE_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(10);
const TABLE_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);
const PIECE_BYTES: usize = 256 << 10;

/// A shard's devices in the first two phases.
#[derive(Default)]
pub(super) struct FailedDevices {
    stopped: RefCell<BTreeSet<DeviceId>>,
    /// The stopped devices with which a start would succeed.
    returned: RefCell<BTreeSet<DeviceId>>,
    tables: RefCell<BTreeMap<DeviceId, KeptTable>>,
}

impl FailedDevices {
    pub(super) fn is_stopped(&self, device: DeviceId) -> bool {
        self.stopped.borrow().contains(&device)
    }

    pub(super) fn snapshot(&self, device: DeviceId, page: u32) -> Option<Vec<u8>> {
        self.tables.borrow().get(&device)?.pages.get(&page).cloned()
    }

    pub(super) fn table_bytes(&self) -> u64 {
        self.tables
            .borrow()
            .values()
            .flat_map(|table| table.pages.values())
            .map(|page| page.len() as u64)
            .sum()
    }

    pub(super) fn keep(&self, device: DeviceId, table: KeptTable) {
        if !table.pages.is_empty() {
            self.tables.borrow_mut().insert(device, table);
        }
    }
}

/// A device that does not serve, although the map lists it as active.
pub(crate) struct StoppedDevice {
    pub id: DeviceId,
    pub uuid: Uuid,
    pub name: String,
}

impl Shard {
    /// Gives a stopped device up as soon as all its blocks can be rebuilt.
    pub(super) fn give_up_when_safe(self: &Rc<Self>, id: DeviceId) {
        if !self.failed_devices.stopped.borrow_mut().insert(id) {
            return;
        }
        let this = self.clone();
        self.ctx.rt.spawn(async move {
            // The map from the log may lack a device that was added just before a crash.
            this.links.joined().await;
            if Mutant::GiveUpNeededDevice.is_active() || this.becomes_dispensable(id).await {
                this.links.mark_device_failed(id).await;
            }
            this.failed_devices.stopped.borrow_mut().remove(&id);
        });
    }

    /// Returns false if the device leaves the map's active devices first.
    async fn becomes_dispensable(&self, id: DeviceId) -> bool {
        let rt = &self.ctx.rt;
        let mut backoff = Backoff::new(SETTLE_TIME, JUDGEMENT_INTERVAL_MAX);
        let mut kept_until = rt.now();
        let mut has_warned = false;
        loop {
            rt.sleep(backoff.pause()).await;
            let state = self.ctx.shared.map().device(id).map(bb_cluster::DeviceEntry::state);
            if state != Some(DeviceState::Active) || self.stopping.get() {
                return false;
            }
            match self
                .links
                .call(0, async move |first| first.membership().judge_device_loss(id).await)
                .await
            {
                DeviceLoss::Harmless if rt.now() >= kept_until => return true,
                DeviceLoss::Harmless | DeviceLoss::Unknown => continue,
                DeviceLoss::Widespread => {
                    kept_until = rt.now() + JUDGEMENT_INTERVAL_MAX + RETURN_TIME;
                }
                DeviceLoss::Harmful => {}
            }
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(device = %id, "keeping a stopped device, because its blocks may be needed");
            }
        }
    }

    pub(crate) fn stopped_devices(&self) -> Vec<StoppedDevice> {
        let stopped = self.failed_devices.stopped.borrow();
        let describe = |id: &DeviceId| {
            let store = self.stores.get(id)?;
            Some(StoppedDevice {
                id: *id,
                uuid: store.superblock().uuid,
                name: store.status().name,
            })
        };
        stopped.iter().filter_map(describe).collect()
    }

    /// Records which stopped devices work again. Once that holds for all of the node's, the server
    /// restarts, and recovers them as after a power cut.
    pub(crate) async fn resume_devices(&self, returned: BTreeSet<DeviceId>) {
        let has_returned = !returned.is_empty();
        self.failed_devices.returned.replace(returned);
        let could_start = async |shard: Rc<Self>| {
            let devices = &shard.failed_devices;
            devices.stopped.borrow().is_subset(&devices.returned.borrow())
        };
        if has_returned && !self.links.call_all(could_start).await.contains(&false) {
            self.links.post(0, |first| {
                first
                    .membership()
                    .request_exit("its stopped devices are readable again".to_owned());
            });
        }
    }

    /// Drops each kept table once no group names its device. Runs until the node stops.
    pub(super) async fn drop_unneeded_tables(self: Rc<Self>) {
        let mut interval = TABLE_CHECK_INTERVAL_MIN;
        while !self.stopping.get() {
            self.ctx.rt.sleep(interval).await;
            let devices: Vec<DeviceId> =
                self.failed_devices.tables.borrow().keys().copied().collect();
            interval = if devices.is_empty() {
                TABLE_CHECK_INTERVAL_MIN
            } else {
                TABLE_CHECK_INTERVAL_MAX.min(2 * interval)
            };
            for device in devices {
                let risk = self.links.call(0, async move |first| {
                    first.membership().complete_risk(vec![device.0]).await
                });
                if risk.await.is_some_and(|risk| risk.blocks == 0) {
                    self.drop_table(device);
                }
            }
        }
    }

    fn drop_table(&self, device: DeviceId) {
        let table = self.failed_devices.tables.borrow_mut().remove(&device).unwrap_or_default();
        for page in table.pages.into_keys() {
            // After an error, the checkpointer retires the stream once it is the oldest.
            let _ = self.ctx.log.retire(Stream::Blocks { device, page }.id());
        }
        tracing::info!(%device, "no parity group needs the failed device any more");
    }

    pub(super) fn serve_kept_table(&self, request: &Incoming) -> Result<Response, Failure> {
        let KeptTablePiece { page, offset } = decode(&request.body)?;
        let device = DeviceId(request.header.target);
        if self.stores.get(&device).is_some() {
            return Err(Failure::new(Code::Busy, "the device has not been closed"));
        }
        let tables = self.failed_devices.tables.borrow();
        let snapshot = tables.get(&device).and_then(|table| table.pages.get(&page));
        let rest = snapshot
            .and_then(|bytes| bytes.get(usize::try_from(offset).ok()?..))
            .unwrap_or_default();
        Ok(Response::body(rest[..rest.len().min(PIECE_BYTES)].to_vec()))
    }
}
