//! The partition host: owns this node's replicas and their shared state, and dispatches requests to
//! them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::PartitionEntry;
use bb_context::{Context, Shared};
use bb_mutants::Mutant;
use bb_proto::meta::encode;
use bb_proto::{
    Code, ConfigNumber, Failure, Fid, Header, Kind, NodeId, PartitionId, PgId, RegionIndex,
    ServiceClass, Tick, partition_of,
};
use bb_runtime::sync::Semaphore;
use bb_runtime::{BufPool, Rt, boxed};
use bb_transport::{Address, CallError, CallReply, Caller, Incoming, Outgoing, Response};
use futures_util::future::{LocalBoxFuture, join_all};

use super::allowances::Allowances;
use super::handlers::set_id::CheckedEpochs;
use super::handlers::single_flight::SingleFlight;
use super::mutation::Mutation;
use super::pg::mutation::PgMutation;
use super::pieces::PieceLimits;
use super::rebuild::Rebuild;
use super::region::fragment_map::FragmentCounts;
use super::replay::Replica;
use super::replication::backfill::SNAPSHOTS_MAX;
use super::replication::engine::{MemoryMeter, Partition, ReplicationOutbox, not_primary};
use super::replication::journal::Journal;
use super::replication::role::Phase;
use super::replication::senders::{MembershipHooks, NoMembership, Replicators};
use super::replication::serve_replica::IncomingSnapshots;

/// How long to wait for a horizon record to commit.
const HORIZON_WAIT: Duration = Duration::from_millis(100);

/// Settings of the partitions of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostConfig {
    /// Memory budget for metadata. See invariant 16 (metadata budget).
    pub metadata_bytes_max: u64,
    /// The largest file that the backing file system accepts, in bytes.
    pub bfs_file_size_max: u64,
    /// Inline bytes above which inline groups are packed into blocks. It is capped at half of the
    /// inline budget.
    pub pack_above_bytes: u64,
    /// The minimum number of inline groups in a region that is worth packing; never less than 2.
    /// Packing costs one block per member and a commit.
    pub pack_groups_min: usize,
    /// Deadline of a request to another server.
    pub call_deadline: Duration,
    /// Retry interval of background work.
    pub work_interval: Duration,
    /// Interval for querying silent participants, polling unfinished truncates and expiring
    /// tombstones.
    pub query_interval: Duration,
    /// For unit tests: serve partitions without backups at once, without a takeover.
    pub serve_at_once: bool,
    /// How snapshots are divided, so that a large partition does not stall the reactor.
    pub snapshot_pieces: PieceLimits,
    /// For the simulator, whose files are small: combine commits whatever their share of a group.
    pub combines_all_commits: bool,
    /// A directory of a write-back tree splits at this many entries. All of them must fit into one
    /// log record.
    pub split_entries: u32,
    /// Such a directory is not lent for this long after a change, so that a series of changes needs only
    /// one recall.
    pub loan_pause: Duration,
}

impl HostConfig {
    /// The budget for inline data: half of the metadata budget.
    pub const fn inline_bytes_max(&self) -> u64 {
        self.metadata_bytes_max / 2
    }
}

impl Default for HostConfig {
    fn default() -> Self {
        Self {
            metadata_bytes_max: 1 << 30,
            bfs_file_size_max: u64::MAX,
            pack_above_bytes: u64::MAX,
            pack_groups_min: 32,
            call_deadline: Duration::from_secs(10),
            work_interval: Duration::from_secs(1),
            query_interval: Duration::from_secs(10),
            serve_at_once: true,
            snapshot_pieces: PieceLimits::default(),
            combines_all_commits: false,
            split_entries: 512,
            loan_pause: Duration::from_secs(1),
        }
    }
}

/// The server resources that partitions use.
#[derive(Clone)]
pub struct HostEnv {
    /// The runtime.
    pub rt: Rt,
    /// Buffers, for the bytes of inline groups.
    pub pool: BufPool,
    /// Sends requests to partitions and block stores, including this node's.
    pub caller: Rc<dyn Caller>,
    /// The map, the tick and this node's identity.
    pub shared: Rc<Shared>,
}

impl From<&Context> for HostEnv {
    fn from(ctx: &Context) -> Self {
        Self {
            rt: ctx.rt.clone(),
            pool: ctx.pool.clone(),
            caller: ctx.caller.clone(),
            shared: ctx.shared.clone(),
        }
    }
}

/// A hook that runs when this node starts to serve a partition.
pub type OnServe = Box<dyn Fn(&Rc<Partition>)>;

/// The replicas of this node.
pub struct PartitionHost {
    pub(super) env: HostEnv,
    pub(super) config: HostConfig,
    /// Measures the memory of the replicas.
    pub meter: Rc<MemoryMeter>,
    pub(super) journal: Rc<dyn Journal>,
    pub(super) replicas: RefCell<BTreeMap<PartitionId, Rc<Partition>>>,
    pub(super) outbox: Rc<Replicators>,
    pub(super) incoming: RefCell<IncomingSnapshots>,
    /// Snapshots being sent, by partition and target node.
    pub(super) backfills: RefCell<BTreeSet<(PartitionId, NodeId)>>,
    /// Partitions whose horizon is being moved.
    horizons: RefCell<BTreeSet<PartitionId>>,
    /// Limits the number of outgoing snapshots in memory.
    pub(super) snapshot_permits: Semaphore,
    pub(super) on_serve: RefCell<Option<OnServe>>,
    /// The incarnation of each node in the last processed map.
    pub(super) incarnations: RefCell<BTreeMap<NodeId, u64>>,
    membership: RefCell<Rc<dyn MembershipHooks>>,
    snapshots: Cell<u64>,
    /// The map epoch under which dead groups were parked.
    pub(super) parked_at: Cell<u64>,
    pub(super) rebuild: Rebuild,
    /// Partitions being recreated here, whose first snapshot is not yet durable.
    pub(super) recreating: RefCell<BTreeSet<PartitionId>>,
    /// The partitions whose backfill snapshot is not durable yet.
    pub(super) installing: RefCell<BTreeSet<PartitionId>>,
    /// Participants that confirmed holding fragments of a group, and so will report their release
    /// themselves. Losing this set in a restart only costs another query.
    pub(super) holders: RefCell<BTreeSet<(PgId, PartitionId)>>,
    /// Fetches of a file's truncate state that are in flight.
    pub(super) truncate_fetches: SingleFlight,
    pub(super) checked_epochs: CheckedEpochs,
    /// The data that commits may add to scratch directories.
    pub allowances: Allowances,
    pub(super) commits: super::commits_in_flight::CommitsInFlight,
}

impl PartitionHost {
    /// Creates the host from the replayed replicas. [`PartitionHost::follow_map`] assigns their
    /// roles. With `serve_at_once`, partitions without backups are served immediately, and missing
    /// ones are created.
    pub fn new(
        env: HostEnv,
        journal: &Rc<dyn Journal>,
        config: HostConfig,
        mut replicas: BTreeMap<PartitionId, Replica>,
    ) -> Rc<Self> {
        let map = env.shared.map();
        let outbox = Rc::new(Replicators::default());
        let host = Rc::new(Self {
            env,
            config,
            meter: Rc::new(MemoryMeter::new(
                config.pack_above_bytes.min(config.inline_bytes_max() / 2),
                config.pack_groups_min,
            )),
            journal: journal.clone(),
            replicas: RefCell::default(),
            outbox,
            incoming: RefCell::default(),
            backfills: RefCell::default(),
            horizons: RefCell::default(),
            snapshot_permits: Semaphore::new(SNAPSHOTS_MAX),
            on_serve: RefCell::default(),
            incarnations: RefCell::default(),
            membership: RefCell::new(Rc::new(NoMembership)),
            snapshots: Cell::new(0),
            parked_at: Cell::new(0),
            rebuild: Rebuild::default(),
            recreating: RefCell::default(),
            installing: RefCell::default(),
            holders: RefCell::default(),
            truncate_fetches: SingleFlight::default(),
            checked_epochs: CheckedEpochs::default(),
            allowances: Allowances::default(),
            commits: Default::default(),
        });
        host.outbox.set_host(&host);
        let me = host.env.shared.node.0;
        for (id, entry) in (0..).map(PartitionId).zip(&map.partitions) {
            let named = entry.primary == me && config.serve_at_once;
            let replica = match replicas.remove(&id) {
                Some(replica) => replica,
                None if named => Replica::empty(id),
                None => continue,
            };
            let alone = config.serve_at_once && entry.primary == me && entry.backups.is_empty();
            host.restore_replica(replica, entry, alone);
        }
        host
    }

    fn restore_replica(&self, mut replica: Replica, entry: &PartitionEntry, alone: bool) {
        let id = replica.state.id();
        if alone {
            replica.commit_all();
        }
        let partition = self.new_partition(replica);
        partition.set_config(ConfigNumber(entry.config));
        if alone {
            partition.begin_tenure(entry.since);
            partition.set_phase(Phase::Serving);
        }
        self.replicas.borrow_mut().insert(id, partition);
    }

    pub(super) fn new_partition(&self, replica: Replica) -> Rc<Partition> {
        let config = self.env.shared.map().config(replica.state.id());
        let (rt, journal) = (self.env.rt.clone(), self.journal.clone());
        let outbox: Rc<dyn ReplicationOutbox> = self.outbox.clone();
        Partition::new(replica, config, rt, journal, self.meter.clone(), outbox)
    }

    /// Connects the host to the membership service, and sets the hook for newly served partitions.
    pub fn attach_membership(&self, membership: Rc<dyn MembershipHooks>, on_serve: OnServe) {
        *self.membership.borrow_mut() = membership;
        *self.on_serve.borrow_mut() = Some(on_serve);
    }

    pub(super) fn membership(&self) -> Rc<dyn MembershipHooks> {
        self.membership.borrow().clone()
    }

    pub(super) fn next_snapshot(&self) -> u64 {
        self.snapshots.set(self.snapshots.get() + 1);
        self.snapshots.get()
    }

    /// A replica of this node, whatever its role.
    pub fn replica(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.replicas.borrow().get(&id).cloned()
    }

    /// All replicas of this node, in order.
    pub fn replicas(&self) -> Vec<Rc<Partition>> {
        self.replicas.borrow().values().cloned().collect()
    }

    /// The partition's replicas other than this node.
    pub(super) fn peer_replicas(&self, id: PartitionId) -> Vec<NodeId> {
        let map = self.env.shared.map();
        let Some(entry) = map.partition(id) else { return Vec::new() };
        let all = std::iter::once(entry.primary).chain(entry.backups.iter().copied());
        all.map(NodeId).filter(|node| *node != self.env.shared.node).collect()
    }

    /// A partition that this node serves.
    pub fn partition(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.replica(id).filter(|partition| partition.serves())
    }

    /// All partitions that this node serves, in order.
    pub fn partitions(&self) -> impl Iterator<Item = Rc<Partition>> + use<> {
        self.replicas().into_iter().filter(|partition| partition.serves())
    }

    /// Accounted metadata memory, in bytes.
    pub fn metadata_bytes(&self) -> u64 {
        self.meter.memory_bytes()
    }

    /// Bytes by state, over all partitions of this node. No sync waits for the data of scratch
    /// directories, so it does not count as dirty.
    pub fn counts(&self) -> FragmentCounts {
        let mut sum = FragmentCounts::default();
        for partition in self.partitions() {
            sum.replace(&FragmentCounts::default(), &partition.state().regions.totals());
            let scratch_bytes = partition.state().regions.scratch_bytes(&self.env.shared.annex());
            sum.dirty = sum.dirty.saturating_sub(scratch_bytes);
        }
        sum
    }

    /// Returns the partition that a request addresses.
    ///
    /// # Errors
    /// [`Code::Fenced`] if this node is not its primary, or the request carries another
    /// configuration number. [`Code::Busy`] during a takeover or handover, except for the requests
    /// that a drain waits for.
    pub fn addressed(&self, header: &Header) -> Result<Rc<Partition>, Failure> {
        let id = PartitionId(header.target);
        if header.fence > self.env.shared.map().config(id).0 {
            // The newer map may make this node the primary. Fetch it now rather than with the next
            // lease.
            self.membership().refresh_map(None);
        }
        let partition = self.replica(id).ok_or_else(|| not_primary(id))?;
        // A drain waits for the truncates, removals and syncs that send these requests.
        let continues_work = matches!(
            header.kind,
            Kind::RegionTruncate
                | Kind::RegionDrop
                | Kind::RegionMark
                | Kind::RegionStat
                | Kind::FileStat
                | Kind::FileDrop
        );
        match partition.phase() {
            Some(Phase::Serving) => {}
            Some(Phase::Draining) if continues_work => {}
            Some(_) => {
                return Err(Failure::new(Code::Busy, "the partition is changing its primary"));
            }
            None => return Err(not_primary(id)),
        }
        let ignores = Mutant::IgnoreConfiguration.is_active();
        if header.fence != partition.config().0 && !ignores {
            let detail = format!("partition {id} is at configuration {}", partition.config());
            return Err(Failure::new(Code::Fenced, detail));
        }
        Ok(partition)
    }

    /// Handles a request about parity groups or regions.
    ///
    /// # Errors
    /// The handler's failure.
    #[inline(never)]
    pub fn handle(
        self: Rc<Self>,
        request: Incoming,
    ) -> LocalBoxFuture<'static, Result<Response, Failure>> {
        boxed(|| async move {
            let partition = self.addressed(&request.header)?;
            match request.header.kind {
                Kind::Commit => self.serve_commit(&partition, &request).await,
                Kind::CancelCommit => self.serve_cancel(&partition, &request).await,
                Kind::PgStatus => self.serve_pg_status(&partition, &request).await,
                Kind::PgRelease => self.serve_pg_release(&partition, &request).await,
                Kind::PgHolds => self.serve_pg_holds(&partition, &request).await,
                Kind::UpdateStubs => self.serve_update_stubs(&partition, &request).await,
                Kind::MoveBlock => self.serve_move_block(&partition, &request).await,
                Kind::SalvageBlock => self.serve_salvage_block(partition, &request).await,
                Kind::ReportCorrupt => self.serve_report_corrupt(&partition, &request).await,
                Kind::ExpectedBlocks => self.serve_expected_blocks(&partition, &request).await,
                Kind::Lookup => self.serve_lookup(&partition, &request),
                Kind::GetInline => self.serve_inline(&partition, &request),
                Kind::RegionTruncate => self.serve_truncate(&partition, &request).await,
                Kind::RegionEvict => self.serve_evict(&partition, &request).await,
                Kind::RegionDrop => self.serve_drop(&partition, &request).await,
                Kind::RegionMark => self.serve_mark(&partition, &request).await,
                Kind::RegionSlices => self.serve_region_slices(&partition, &request),
                Kind::RegionStat => self.serve_region_stat(&partition, &request),
                kind => Err(Failure::unhandled(kind)),
            }
        })
    }

    /// Advances the partition's horizon past the slots older than the window W, then writes a
    /// checkpoint. See invariant 1 (orphan blocks). Called for the stream that pins the log's tail.
    ///
    /// # Errors
    /// [`Code::Fenced`] if this node has no replica, or the log's failure.
    #[inline(never)]
    pub fn checkpoint(self: &Rc<Self>, id: PartitionId) -> LocalBoxFuture<'_, Result<(), Failure>> {
        boxed(|| async move {
            let partition = self.replica(id).ok_or_else(|| {
                Failure::new(Code::Fenced, "this node has no replica of the partition")
            })?;
            self.move_horizon(&partition).await;
            partition.checkpoint(self.config.snapshot_pieces).await
        })
    }

    /// Advances the horizon of each partition with tombstones older than the window W. See
    /// invariant 3 (idempotent commits). Checkpoints alone are not enough: tombstones count against
    /// the budget, and a log that accepts no commits is never checkpointed.
    pub(super) async fn expire_tombstones(self: &Rc<Self>) {
        let slot = self.last_old_slot();
        let due =
            self.partitions().filter(|partition| partition.state().has_tombstones_through(slot));
        join_all(due.map(|partition| async move { self.move_horizon(&partition).await })).await;
    }

    /// Advances the horizon, which shrinks the state. The wait is bounded: if the log is full here
    /// or on a backup, only a checkpoint can free the space that this record needs. See invariant
    /// 14 (no deadlock when full).
    async fn move_horizon(self: &Rc<Self>, partition: &Rc<Partition>) {
        let slot = self.last_old_slot();
        let is_old = partition.serves() && slot > partition.state().horizon();
        if !is_old || !self.horizons.borrow_mut().insert(partition.id()) {
            return;
        }
        let (this, partition) = (self.clone(), partition.clone());
        let moved = self.env.rt.spawn(async move {
            let horizon = Mutation::Pg(PgMutation::Horizon { slot });
            if let Err(failure) = partition.submit(ServiceClass::Control, horizon).await {
                tracing::debug!(partition = partition.id().0, %failure, "failed to advance the horizon");
            }
            this.horizons.borrow_mut().remove(&partition.id());
        });
        let _ = self.env.rt.timeout(HORIZON_WAIT, moved).await;
    }

    /// Slots below this one are older than the window W. They may be queried, and horizons may pass
    /// them.
    pub(super) fn old_slots_end(&self) -> u64 {
        let window = u64::from(self.env.shared.map().window_ticks);
        self.env.shared.tick().0.saturating_sub(window)
    }

    fn last_old_slot(&self) -> Tick {
        Tick(self.old_slots_end().saturating_sub(1))
    }

    /// The partition of a region.
    pub(super) fn partition_of(&self, fid: Fid, region: RegionIndex) -> PartitionId {
        partition_of(fid, region, self.env.shared.map().partition_count())
    }

    /// Calls the primary of another partition, which may be this node.
    pub(super) async fn call_partition<M: prost::Message>(
        &self,
        kind: Kind,
        class: ServiceClass,
        to: PartitionId,
        message: &M,
    ) -> Result<CallReply, CallError> {
        let request = Outgoing::new(kind, class, self.config.call_deadline, encode(message));
        let env = &self.env;
        env.shared.call_primary(&env.rt, &*env.caller, to, request).await
    }

    pub(super) async fn call<M: prost::Message>(
        &self,
        address: &Address,
        kind: Kind,
        class: ServiceClass,
        (target, fence): (u32, u64),
        message: &M,
    ) -> Result<CallReply, CallError> {
        let request = Outgoing::new(kind, class, self.config.call_deadline, encode(message));
        self.env.caller.call(address, request.to(target, fence)).await
    }
}

#[cfg(test)]
#[path = "host_tests.rs"]
mod tests;
