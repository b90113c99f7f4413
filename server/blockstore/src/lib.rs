//! The block store of one data device.
//!
//! | request | steps | module |
//! |---|---|---|
//! | put | verify, allocate, write data and log record in parallel, flush, acknowledge | `put` |
//! | get | look up, pin, read whole chunks | `get`, `read_coalescing` |
//! | rebuild | read the other members, decode, put or rewrite | `rebuild`, `rebalance` |
//! | free | log, wait for durability and for readers, release the space | `free` |
//! | verify | read, compare with the checksums, report a corrupt block | `verify`, `corruption` |
//!
//! A block is identified by its parity group and index, never by its address. See invariant 4
//! (block identity). The device holds only a superblock and block data. The mapping is in the
//! commit log ([`record`]) and in memory ([`table`] and the allocator). [`recovery`] rebuilds it at
//! startup, [`orphans`] frees blocks that were never committed, and [`unmap`] discards free space.
//!
//! Two terms have a second meaning here:
//!
//! - A *chunk* of a block is the range that one CRC covers. A *chunk* of the device is the
//!   allocator's unit of 1 MiB.
//! - A *page* of a chunk is 4 KiB. A *page* of the device is a fixed range of its chunks, with its
//!   own log stream.
//!
//! Everything runs on the reactor that owns the device. There are no locks, and no borrow is held
//! across an await.

mod allocator;
mod audit;
mod bitmap;
mod budget;
mod checkpoint;
mod close;
mod corruption;
mod error;
mod flush;
mod free;
#[cfg(test)]
mod fuzz_tests;
mod get;
mod kept_table;
mod orphans;
mod page_crcs;
mod prefill;
mod put;
mod read_coalescing;
mod read_retries;
mod rebalance;
mod rebuild;
mod record;
mod recovery;
mod serve;
mod status;
mod superblock;
mod table;
mod unmap;
mod verify;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_commitlog::{Class, Log, LogError, LogErrorKind, Lsn, Reservation};
use bb_context::unmap::Unmapper;
use bb_context::{Context, Shared, Stream};
use bb_nvme::{DeviceError, DeviceRef};
use bb_proto::{Code, Failure, Incarnation, ServiceClass, Tick};
use bb_runtime::sync::Notify;
use bb_runtime::{BufPool, Rt};
use bb_transport::Caller;

pub use allocator::CHUNK_BYTES;
pub use budget::TableCost;
pub use error::{OpenError, ReplayFault};
pub use kept_table::{KeptTable, LocatedBlock};
pub use rebalance::StoredBlock;
pub use record::{DEVICE_PAGE, kind_name};
pub use recovery::{Recovery, RecoveryProgress, RecoveryReport};
pub use status::{device_health, device_traffic};
pub use superblock::{
    DeviceIdentity, Expected, Superblock, Uuid, VERSION, format_device, peek_superblock,
    read_superblock,
};
pub use table::BlockKey;

use allocator::BlockAllocator;
use flush::Flusher;
use read_coalescing::ReadCoalescer;
use table::{BlockTable, EntryId};

/// The server resources that a block store uses.
#[derive(Clone)]
pub struct Env {
    /// Clock, random numbers and tasks.
    pub rt: Rt,
    /// Buffers.
    pub pool: BufPool,
    /// The commit log.
    pub log: Rc<Log>,
    /// Sends requests to home partitions.
    pub caller: Rc<dyn Caller>,
    /// Map and tick.
    pub shared: Rc<Shared>,
}

impl From<&Context> for Env {
    fn from(context: &Context) -> Self {
        Self {
            rt: context.rt.clone(),
            pool: context.pool.clone(),
            log: context.log.clone(),
            caller: context.caller.clone(),
            shared: context.shared.clone(),
        }
    }
}

/// Block store settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockStoreConfig {
    /// The share of the device, in thousandths, that only reconstructed blocks and
    /// [`ServiceClass::Reclaim`] may use. Without it a full cluster could not rebuild anything. See
    /// invariant 15 (space reclamation).
    pub reserve_permille: u32,
    /// How long a request may wait for log space or a buffer before it fails with `Busy`.
    pub wait_max: Duration,
    /// Interval between scans for orphan blocks.
    pub orphan_interval: Duration,
    /// Interval between scans for chunks to unmap.
    pub unmap_interval: Duration,
    /// Whether automatic unmap punches holes if the device is a file.
    pub punch_holes: bool,
    /// Number of reads in flight while recovery verifies blocks.
    pub recovery_reads: usize,
}

impl Default for BlockStoreConfig {
    fn default() -> Self {
        Self {
            reserve_permille: 20,
            wait_max: Duration::from_secs(5),
            orphan_interval: Duration::from_secs(10),
            unmap_interval: Duration::from_secs(2),
            punch_holes: false,
            recovery_reads: 16,
        }
    }
}

/// The blocks of one device.
pub struct BlockStore {
    clients: bb_qos::FairQueue,
    env: Env,
    config: BlockStoreConfig,
    dev: DeviceRef,
    superblock: Superblock,
    state: RefCell<State>,
    table_bytes_max: Cell<u64>,
    flusher: Rc<Flusher>,
    rebuilder: rebuild::Rebuilder,
    /// Blocks that a query to their home or a rebuild is working on. The two exclude each other.
    locked: RefCell<BTreeSet<BlockKey>>,
    /// Signaled when a put or free completes, or the store fails.
    changed: Notify,
    /// Once set, every request fails with this error.
    failed: RefCell<Option<Failure>>,
    on_failure: RefCell<Option<FailureCallback>>,
    load: status::Load,
    corruption: corruption::Corruption,
    coalescer: Rc<ReadCoalescer>,
    unmapper: Rc<Unmapper>,
}

type FailureCallback = Box<dyn Fn(&str)>;

struct State {
    table: BlockTable,
    space: BlockAllocator,
    /// Blocks that their home partition has not confirmed, ordered by the slot of their group id.
    unconfirmed: BTreeSet<(Tick, EntryId)>,
    /// Every block with a slot up to this one is confirmed or marked `UnconfirmedLate`.
    confirmed_through: Tick,
    /// LSNs of puts whose data is not durable yet. See invariant 12 (log corruption).
    data_in_flight: BTreeSet<Lsn>,
    data_in_flight_max: Lsn,
    /// Unconfirmed blocks that recovery could not read, with the LSNs of their puts. They count as
    /// in flight, because the client may not have received a reply and may retry the put.
    unreadable: BTreeMap<BlockKey, Lsn>,
    /// The former addresses of freed blocks.
    #[cfg(feature = "mutants")]
    freed_addresses: BTreeMap<BlockKey, allocator::BlockAddress>,
}

impl State {
    /// Stops tracking an unreadable block whose put will not be retried, so that a restart need not
    /// verify it.
    fn clear_unreadable(&mut self, key: BlockKey) {
        if let Some(lsn) = self.unreadable.remove(&key) {
            self.data_in_flight.remove(&lsn);
        }
    }
}

impl BlockStore {
    fn new(
        env: Env,
        config: BlockStoreConfig,
        dev: DeviceRef,
        superblock: Superblock,
        state: State,
    ) -> Rc<Self> {
        let flusher = Flusher::new(env.rt.clone(), dev.clone());
        Rc::new(Self {
            clients: bb_qos::FairQueue::new(&env.rt, serve::WINDOW_BYTES),
            rebuilder: rebuild::Rebuilder::new(&env),
            locked: RefCell::default(),
            env,
            config,
            dev,
            superblock,
            state: RefCell::new(state),
            table_bytes_max: Cell::new(u64::MAX),
            flusher,
            changed: Notify::new(),
            failed: RefCell::new(None),
            on_failure: RefCell::new(None),
            load: status::Load::default(),
            corruption: corruption::Corruption::default(),
            coalescer: Rc::default(),
            unmapper: Rc::default(),
        })
    }

    /// The device's superblock.
    pub const fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Starts the background tasks. They run until the store is dropped.
    pub fn start(self: &Rc<Self>) {
        self.env.rt.spawn(corruption::run(Rc::downgrade(self), self.env.rt.clone()));
        self.env.rt.spawn(orphans::run(Rc::downgrade(self), self.env.rt.clone()));
        self.start_unmap();
    }

    /// Registers a callback that is called once, with the reason, when the device fails.
    pub fn on_failure(&self, callback: impl Fn(&str) + 'static) {
        *self.on_failure.borrow_mut() = Some(Box::new(callback));
    }

    /// The capacity and the free space that clients can use, in bytes.
    pub fn client_space(&self) -> (u64, u64) {
        let space = &self.state.borrow().space;
        (space.client_capacity_bytes(), space.client_free_bytes())
    }

    /// The number of stored blocks.
    pub fn block_count(&self) -> u64 {
        self.state.borrow().table.len() as u64
    }

    /// The reason why the store has stopped serving, if the device or the commit log has failed.
    pub fn problem(&self) -> Option<String> {
        self.failed.borrow().as_ref().map(|failure| failure.detail.clone())
    }

    /// Rejects a request that is meant for another incarnation of the device.
    fn check_fence(&self, fence: u64) -> Result<(), Failure> {
        if Incarnation(fence) == self.superblock.incarnation {
            return Ok(());
        }
        let current = self.superblock.incarnation;
        Err(Failure::new(Code::Fenced, format!("the device has incarnation {current}")))
    }

    fn check_alive(&self) -> Result<(), Failure> {
        match &*self.failed.borrow() {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// Stops serving requests. Returns false if the store had already stopped.
    fn stop_serving(&self, failure: &Failure) -> bool {
        if self.failed.borrow().is_some() {
            return false;
        }
        *self.failed.borrow_mut() = Some(failure.clone());
        self.changed.notify_all();
        true
    }

    /// Stops serving because the device has failed. The node continues with its other devices.
    fn fail_device(&self, doing: &str, error: &DeviceError) -> Failure {
        let why = format!("{doing}: {error}");
        let failure =
            Failure::new(Code::DeviceFailed, why.as_str()).with_value(bb_pgio::DEVICE_STOPPED);
        if self.stop_serving(&failure) {
            tracing::error!(
                device = %self.dev.info().name, id = %self.superblock.device, why,
                "data device failed; see `bbadm cluster status`"
            );
            if let Some(callback) = &*self.on_failure.borrow() {
                callback(&why);
            }
        }
        failure
    }

    /// Stops serving because the log has failed, which ends the process. The device and its blocks
    /// are intact and must not be reported as failed, or all of the node's data would be abandoned.
    /// Clients see a restart.
    fn fail_log(&self, error: &LogError) -> Failure {
        let failure = Failure::new(Code::Busy, format!("commit log: {error}"));
        self.stop_serving(&failure);
        failure
    }

    /// Converts the error of a log append or reservation, which may be temporary or fatal.
    fn handle_log_error(&self, error: &LogError) -> Failure {
        match error.kind() {
            LogErrorKind::NoSpace | LogErrorKind::Caller => {
                Failure::new(Code::Busy, error.to_string())
            }
            _ => self.fail_log(error),
        }
    }

    fn offset_of(&self, address: allocator::BlockAddress, block_log2: u8) -> u64 {
        self.superblock.data_offset() + address.offset(block_log2)
    }

    fn stream(&self, page: u32) -> Stream {
        Stream::Blocks { device: self.superblock.device, page }
    }

    /// Reserves log space for records of these sizes, or fails with `Busy`. See invariant 14 (no
    /// deadlock when full).
    async fn admit(&self, class: Class, sizes: Vec<usize>) -> Result<Reservation, Failure> {
        let admitted = self.env.log.admit_all(class, sizes);
        match self.env.rt.timeout(self.config.wait_max, admitted).await {
            Ok(Ok(reservation)) => Ok(reservation),
            Ok(Err(error)) => Err(self.handle_log_error(&error)),
            Err(_) => Err(Failure::new(Code::Busy, "the commit log is full")),
        }
    }
}

/// The tag of the device's external durability mark in the log.
fn external_tag(superblock: &Superblock) -> u64 {
    Stream::Blocks { device: superblock.device, page: DEVICE_PAGE }.id().0
}

const fn log_class(class: ServiceClass) -> Class {
    match class {
        ServiceClass::Control => Class::Control,
        ServiceClass::Replication => Class::Replication,
        ServiceClass::Reclaim => Class::Reclaim,
        ServiceClass::Client => Class::Client,
        ServiceClass::Background => Class::Rebuild,
    }
}
