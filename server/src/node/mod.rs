//! A shard: assembles the parts of a server. A node has one or more, which [`shards`] connects.
//!
//! | module | responsibility |
//! |---|---|
//! | `format` | formats a new node |
//! | `logged` | reads what a stopped node's log says about it |
//! | `start`, `admission` | recovers a shard from its log and devices, in a safe order; checks the node |
//! | `start_progress` | reports how far a start has got |
//! | `shards` | joins the shards into a node: mailboxes, request routing, merged replies |
//! | `supervision` | ends the process if a shard fails |
//! | `replay` | dispatches log records to the owners of their streams |
//! | `serve`, `commit_batch`, `request_stats` | routes requests; unpacks batches; counts requests |
//! | `admin_commands` | authorizes and logs the administrators' commands |
//! | `status`, `space` | the node's status; its space, for automatic sync and purge |
//! | `activity` | latencies, load and their history, for the status page and `bbadm top` |
//! | `stores`, `devices` | the set of block stores; adds, drains and retires devices |
//! | `additions` | queues the administrators' requests to add a device |
//! | `qos` | admits requests under the QoS rules |
//! | `trees` | the barrier between the states of a tree |
//! | `keeps` | the figures of kept directories |
//! | `failed_devices` | gives up a stopped device if that is safe, and keeps its block table |
//! | `old_copy`, `block_check` | refuse an old copy of the log; find the blocks that the devices lack |
//! | `checkpoint` | keeps the log short |
//! | `unmap` | unmaps the commit log, and serves the administrator's unmap request |
//! | `bfs_probe` | probes the backing file system for status requests |
//! | `mount_monitor`, `log_monitor` | measure the backing mount and the commit log for the Raft leader |
//! | `inspect`, `record_names` | read-only inspection of a log |

mod activity;
mod additions;
mod admin_commands;
mod admission;
mod bfs_probe;
mod block_check;
mod checkpoint;
pub(crate) mod commit_batch;
mod devices;
mod failed_devices;
mod format;
mod inspect;
mod keeps;
mod log_monitor;
mod logged;
mod mount_monitor;
mod old_copy;
mod qos;
mod rebuild_report;
mod record_names;
mod replay;
pub(crate) mod request_stats;
mod serve;
pub mod shards;
mod space;
mod start;
mod start_progress;
mod status;
mod stores;
mod supervision;
mod trees;
mod unmap;
mod write_probe;

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::BfsError;
use bb_blockstore::{BlockStore, OpenError};
use bb_commitlog::LogError;
use bb_context::Context;
use bb_context::shard_id::ShardId;
use bb_files::lost::LostService;
use bb_files::{FileService, StrandedService};
use bb_membership::{Membership, VoterError};
use bb_namespace::leases::LeaseService;
use bb_namespace::{NamespaceService, SessionService};
use bb_partition::scrub::Scrubber;
use bb_partition::{Partition, PartitionHost};
use bb_proto::rebalance::RebalanceStatus;
use bb_proto::{DeviceId, PgId};
use bb_residency::ResidencyService;

use crate::rebalance::Rebalancer;
use shards::{DeviceTable, Links};

pub(crate) use additions::Addition;
pub use admission::{Admission, check_bfs};
pub use devices::DeviceChangeError;
pub use format::{
    FormatPlan, JoinPlan, LOG_BYTES_MIN, PARTITIONS_MAX, Progress, check_capacity, format, join,
    withdraw,
};
pub use inspect::{
    LogInspection, RecordLine, RecordTotals, ReplayVerdict, StreamOwner, inspect_log,
};
pub use logged::{LoggedNode, read_kept_table, read_logged_node};
pub use start::{NodeResources, SESSION_LEASE};
pub use start_progress::StartTracker;
pub(crate) use status::{BlockTables, Figures};

/// An error from starting or formatting a node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A data device cannot be used.
    #[error(transparent)]
    Device(#[from] OpenError),
    /// Active devices of the cluster map were not found.
    #[error("{text}")]
    MissingDevices {
        /// The causes and the remedy.
        text: String,
        /// The names of the configured devices that cannot be used.
        unusable: Vec<String>,
    },
    /// The commit log cannot be used.
    #[error("commit log: {0}")]
    Log(#[from] LogError),
    /// The log contains no valid cluster map.
    #[error("commit log: {0}. If this node is new, run `bbd format` first")]
    Map(#[from] bb_cluster::MapError),
    /// The Raft voter cannot start.
    #[error(transparent)]
    Voter(#[from] VoterError),
    /// The backing file system cannot be used.
    #[error("backing file system: {0}")]
    Bfs(#[from] BfsError),
    /// The mounted backing file system is not the one that the cluster was formatted with.
    #[error(
        "the backing file system has UUID {found}, but the cluster was formatted with \
         {expected}; check `path` in [bfs] and that the right file system is mounted there"
    )]
    WrongBfs {
        /// UUID of the mounted file system.
        found: bb_blockstore::Uuid,
        /// UUID in the cluster map.
        expected: bb_blockstore::Uuid,
    },
    /// The node may not use the backing file system.
    #[error(transparent)]
    Ownership(#[from] bb_bfs::ownership::OwnershipError),
    /// Burstbay's files on the backing file system cannot be used.
    #[error("backing file system: {0}")]
    Setup(#[from] bb_bfs::posix::SetupError),
    /// The log's format was interrupted.
    #[error("commit log: its format did not finish; run `bbd format` again")]
    Unfinished,
    /// The locks of the backing file system cannot fence a failed server.
    #[error(transparent)]
    Locks(#[from] bb_bfs::fencing::LockError),
    /// The node cannot join the cluster.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The configured devices do not match the cluster map.
    #[error("{0}")]
    Devices(String),
    /// A shard other than the first could not start.
    #[error("shard {shard}: {error}")]
    InShard {
        /// Its number.
        shard: u32,
        /// The reason.
        error: Box<StartError>,
    },
    /// Another shard could not start. The first shard returns the reason, unless a reactor panicked.
    #[error("another shard could not start")]
    OtherShard,
}

/// How long a stopping server waits for its last notes on the backing file system.
const LAST_NOTES_TIMEOUT: Duration = Duration::from_secs(2);

/// A running shard: its ring of the commit log, its devices and its partitions. The first shard
/// also runs the membership service, and speaks for the node.
pub struct Shard {
    ctx: Context,
    links: Rc<Links>,
    device_table: DeviceTable,
    membership: OnceCell<Rc<Membership>>,
    supervision: supervision::Supervision,
    stores: stores::Stores,
    failed_devices: failed_devices::FailedDevices,
    device_changes: devices::DeviceChanges,
    additions: additions::Additions,
    partitions: Rc<PartitionHost>,
    files: Rc<FileService>,
    sessions: Rc<SessionService>,
    leases: Rc<LeaseService>,
    namespace: Rc<dyn NamespaceService>,
    residency: Rc<ResidencyService>,
    stranded: Rc<StrandedService>,
    scrubber: Rc<Scrubber>,
    rebalancer: Rc<Rebalancer>,
    lost: Rc<LostService>,
    transfers: Rc<crate::transfers::TransferService>,
    trees: Rc<bb_namespace::write_back::WriteBack>,
    names: Rc<bb_namespace::write_back::NameHost>,
    throttle: Rc<bb_files::throttle::Throttle>,
    /// Only that of the first shard is used.
    coordinator: crate::qos::Coordinator,
    /// Only the first shard has any.
    keep_runners: crate::keeps::Runners,
    /// See [`bb_proto::engine::RefuseWrites`].
    refuses_writes: std::cell::Cell<bool>,
    metadata_bytes_max: u64,
    /// The budget of the whole node's block tables.
    block_table_bytes_max: u64,
    bfs_probe: Rc<bfs_probe::BfsProbe>,
    write_probe: Rc<write_probe::WriteProbe>,
    mount_monitor: Rc<mount_monitor::MountMonitor>,
    log_unmapper: Rc<bb_context::unmap::Unmapper>,
    block_check: block_check::BlockCheck,
    stopping: Cell<bool>,
    history: activity::History,
    requests: RefCell<request_stats::RequestStats>,
}

impl Shard {
    /// The resources that the shard's parts share.
    pub const fn context(&self) -> &Context {
        &self.ctx
    }

    /// The shard's position in its node.
    pub fn id(&self) -> ShardId {
        self.ctx.shared.shard
    }

    /// The node's membership service.
    ///
    /// # Panics
    /// On any shard but the first.
    pub fn membership(&self) -> &Rc<Membership> {
        self.membership.get().expect("the first shard has the membership service")
    }

    pub(crate) const fn links(&self) -> &Rc<Links> {
        &self.links
    }

    /// The stores of the shard's open devices.
    pub fn block_stores(&self) -> impl Iterator<Item = Rc<BlockStore>> + use<> {
        self.stores.values()
    }

    /// The host of the shard's replicas.
    pub const fn host(&self) -> &Rc<PartitionHost> {
        &self.partitions
    }

    /// The requests served so far.
    pub(crate) fn request_stats(&self) -> request_stats::RequestStats {
        self.requests.borrow().clone()
    }

    /// The state of the cluster's rebalance, if this shard knows it.
    pub fn rebalance_status(&self) -> Option<RebalanceStatus> {
        self.rebalancer.status()
    }

    /// The shard's service for files.
    pub const fn files(&self) -> &Rc<FileService> {
        &self.files
    }

    /// The shard's scrubber.
    pub const fn scrubber(&self) -> &Rc<Scrubber> {
        &self.scrubber
    }

    /// The partitions that this shard serves, in order.
    pub fn partitions(&self) -> impl Iterator<Item = Rc<Partition>> + use<> {
        self.partitions.partitions()
    }

    /// All replicas of this shard, whatever their role.
    pub fn replicas(&self) -> Vec<Rc<Partition>> {
        self.partitions.replicas()
    }

    /// The byte range that the written part of a block occupies on one of this shard's devices.
    pub fn block_range(&self, device: DeviceId, pg: PgId, index: u8) -> Option<Range<u64>> {
        self.stores.get(&device)?.device_range_of(pg, index)
    }

    /// Whether this shard may reply as the primary of its partitions.
    pub fn has_lease(&self) -> bool {
        self.ctx.shared.lease.is_valid(self.ctx.shared.map().epoch)
    }

    /// Shuts all shards of the node down. Stop the transport first. Acknowledged data is already durable; a clean
    /// close only saves the next start from searching for a torn tail.
    ///
    /// # Errors
    /// If the log fails.
    pub async fn stop(&self) -> Result<(), LogError> {
        self.membership().stop();
        let inventories = self.links.call_all(async |shard| shard.lost.write_inventory().await);
        let notes = futures_util::future::join(self.mark_log(), inventories);
        // The backing file system may hang.
        let _ = self.ctx.rt.timeout(LAST_NOTES_TIMEOUT, notes).await;
        let stopped = self.links.call_all(async |shard| {
            shard.stopping.set(true);
            // Background work may still have mutations in flight to the log.
            shard.ctx.rt.sleep(Duration::from_millis(10)).await;
            shard.ctx.log.close().await
        });
        stopped.await.into_iter().collect()
    }
}
