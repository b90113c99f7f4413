//! The RPC layer: caches the cluster map and the tick, and retries requests until they get a reply.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{ClusterMap, Domains, MapDelta};
use bb_pgio::{ChunkSize, Obstacle, Primary, partition_lost, while_current};
use bb_proto::meta::{self, GetMap, GetMapReply};
use bb_proto::{
    Code, Fid, Incarnation, Kind, NodeId, PartitionId, RegionIndex, ServiceClass, Tick,
    partition_of,
};
use bb_runtime::sync::Notify;
use bb_runtime::{Backoff, Buf, BufMut, BufPool, Rt};
use bb_transport::server_list::{self, FirstMap};
use bb_transport::{Address, CallError, CallFuture, CallReply, Caller, LoadReport, Outgoing};

use super::suspension::Suspensions;
use crate::accounting::counters::Counters;
use crate::accounting::payers::{Payers, payer_of};
use crate::error::{Error, Result};
use crate::helpers::Helpers;
use crate::options::ClientOptions;
use crate::read::cache::PgCache;
use crate::waiting::{Cause, Notices, Wait};
use crate::write::commit_batcher::CommitBatcher;

/// Timeout for fetching the map from one server.
const MAP_TIMEOUT: Duration = Duration::from_secs(2);
const BACK_OFF_MIN: Duration = Duration::from_millis(5);
const BACK_OFF_MAX: Duration = Duration::from_secs(1);
/// A longer command timeout would saturate deadlines, from which a call's start is derived.
const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The client's connection to the cluster. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Rpc(Rc<Inner>);

struct Inner {
    rt: Rt,
    pool: BufPool,
    /// Evicted from when the pool is empty.
    cache: Rc<PgCache>,
    helpers: Rc<Helpers>,
    caller: Rc<dyn Caller>,
    payers: Rc<Payers>,
    batcher: Rc<CommitBatcher>,
    seeds: Vec<Address>,
    map: RefCell<Rc<ClusterMap>>,
    chunk_size: Cell<ChunkSize>,
    domains: RefCell<Rc<Domains>>,
    tick: Cell<Tick>,
    refreshing: Cell<bool>,
    refreshed: Notify,
    /// The server that last supplied a newer map.
    preferred_server: RefCell<Option<Address>>,
    request_timeout: Duration,
    command_timeout: Duration,
    slice: Option<Rc<str>>,
    counters: Cell<Counters>,
    notices: Notices,
    suspensions: Rc<Suspensions>,
}

/// A request to a partition.
#[derive(Clone)]
pub(crate) struct Request {
    pub kind: Kind,
    pub body: Vec<u8>,
    pub payload: Vec<Buf>,
    /// Size of the buffer for the reply's payload.
    pub sink_bytes: usize,
    /// Extra time that the server may take to reply, on top of the request timeout.
    pub server_wait: Duration,
    /// For a commit without payload: it may share a request with others for the same node.
    pub is_batched: bool,
}

impl Request {
    pub fn new(kind: Kind, body: Vec<u8>) -> Self {
        let server_wait = Duration::ZERO;
        Self { kind, body, payload: Vec::new(), sink_bytes: 0, server_wait, is_batched: false }
    }

    /// The part of a call's wait in which the application is kept waiting for this request.
    fn wait(&self, call: Wait) -> Wait {
        match self.kind {
            Kind::SessionRenew | Kind::ClaimWatch | Kind::ReadersWatch => call.in_background(),
            _ => call.excluding(self.server_wait),
        }
    }
}

impl Rpc {
    /// Requests the cluster map from the servers at `seeds` until one replies, and binds the
    /// client to that server's cluster. Fails if another seed belongs to another cluster.
    pub async fn connect(
        rt: Rt,
        pool: BufPool,
        caller: Rc<dyn Caller>,
        seeds: Vec<Address>,
        options: &ClientOptions,
    ) -> Result<Self> {
        let own = payer_of(options.credentials.uid, options.own_job().as_ref());
        let payers = Rc::new(Payers::new(caller.clone(), own));
        let command_timeout = options.command_timeout.min(COMMAND_TIMEOUT_MAX);
        let helpers = Rc::new(Helpers::new(rt.clone()));
        caller.set_workers(Rc::<Helpers>::downgrade(&helpers));
        let rpc = Self(Rc::new(Inner {
            suspensions: Suspensions::watch(&rt, command_timeout),
            notices: Notices::new(rt.clone(), caller.clone()),
            batcher: CommitBatcher::new(rt.clone(), payers.clone()),
            payers,
            helpers,
            rt,
            cache: PgCache::new(pool.clone(), options.read_cache_bytes),
            pool,
            caller,
            seeds,
            map: RefCell::new(Rc::new(ClusterMap::default())),
            chunk_size: Cell::default(),
            domains: RefCell::default(),
            tick: Cell::new(Tick(0)),
            refreshing: Cell::new(false),
            refreshed: Notify::new(),
            preferred_server: RefCell::default(),
            request_timeout: options.request_timeout,
            command_timeout,
            slice: options.slice.as_deref().map(Rc::from),
            counters: Cell::default(),
        }));
        let limit = options.connect_timeout.unwrap_or(options.command_timeout);
        let wait = Wait::new(rpc.rt().now(), limit);
        let retry_deadline = wait.deadline;
        for attempt in 0.. {
            rpc.0.notices.awaits_map(wait);
            match rpc.fetch_map().await {
                Ok((source, latency)) => {
                    rpc.pin_cluster(&source, latency).await?;
                    break;
                }
                Err(error @ (Error::Rejected(_) | Error::Errno { .. })) => return Err(error),
                Err(Error::TimedOut { .. }) if rpc.0.rt.now() >= retry_deadline => {
                    rpc.0.notices.connect_timed_out();
                    return Err(Error::TimedOut { seconds: limit.as_secs() });
                }
                Err(error) if rpc.0.rt.now() >= retry_deadline => return Err(error),
                Err(error) => {
                    // After a timeout, the fetch has reported the servers that it tried.
                    if !matches!(error, Error::TimedOut { .. }) {
                        rpc.waiting(wait, Cause::Failed(&error));
                    }
                    rpc.back_off(attempt).await;
                }
            }
        }
        Ok(rpc)
    }

    /// Binds the client to the cluster of its first map, which `source` supplied within `latency`.
    async fn pin_cluster(&self, source: &Address, latency: Duration) -> Result<()> {
        let map = self.map();
        self.0.caller.set_cluster(map.cluster.clone());
        let nodes = map.nodes.iter().map(|node| (node.address.as_str(), node.is_active()));
        let first = FirstMap { source, latency, nodes: nodes.collect() };
        let checked = server_list::check(self.rt(), &*self.0.caller, &self.0.seeds, first).await;
        checked.map_err(|mixed| Error::Rejected(mixed.to_string()))
    }

    pub fn rt(&self) -> &Rt {
        &self.0.rt
    }

    /// The connections to the servers.
    pub fn caller(&self) -> Rc<dyn Caller> {
        self.0.caller.clone()
    }

    #[inline]
    pub fn payers(&self) -> &Rc<Payers> {
        &self.0.payers
    }

    pub fn batcher(&self) -> &CommitBatcher {
        &self.0.batcher
    }

    /// Updates the counters.
    pub fn count(&self, change: impl FnOnce(&mut Counters)) {
        let mut counters = self.0.counters.get();
        change(&mut counters);
        self.0.counters.set(counters);
    }

    /// The current counters.
    pub fn counters(&self) -> Counters {
        self.0.counters.get()
    }

    pub fn helpers(&self) -> &Helpers {
        &self.0.helpers
    }

    /// The read cache.
    pub fn cache(&self) -> &Rc<PgCache> {
        &self.0.cache
    }

    /// Allocates a buffer without waiting, evicting from the read cache if necessary.
    pub fn try_buffer(&self, bytes: usize) -> Option<BufMut> {
        loop {
            match self.0.pool.try_alloc(bytes) {
                None if self.0.cache.evict() => {}
                found => return found,
            }
        }
    }

    pub fn pool(&self) -> &BufPool {
        &self.0.pool
    }

    pub fn tick(&self) -> Tick {
        self.0.tick.get()
    }

    /// Advances the cached tick.
    pub fn observe_tick(&self, tick: Tick) {
        self.0.tick.set(self.0.tick.get().max(tick));
    }

    pub fn map(&self) -> Rc<ClusterMap> {
        self.0.map.borrow().clone()
    }

    /// The chunk size that came with the last map.
    pub fn chunk_size(&self) -> ChunkSize {
        self.0.chunk_size.get()
    }

    /// The deadline of a call that starts now.
    pub fn deadline(&self) -> bb_runtime::Instant {
        self.0.rt.now() + self.0.command_timeout
    }

    /// A later time than `deadline` if the process has been suspended since the call began.
    pub fn extended(&self, deadline: bb_runtime::Instant) -> bb_runtime::Instant {
        self.0.suspensions.extend(deadline)
    }

    /// True if a call with this deadline must give up.
    pub fn is_overdue(&self, deadline: bb_runtime::Instant) -> bool {
        self.0.rt.now() >= self.extended(deadline)
    }

    /// Runs `work`, unless the call with this deadline must give up first.
    pub async fn within<T>(
        &self,
        deadline: bb_runtime::Instant,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            let left = self.extended(deadline).since(self.0.rt.now());
            match self.0.rt.timeout(left, &mut work).await {
                Ok(output) => return Ok(output),
                Err(_) if self.is_overdue(deadline) => return Err(self.timed_out()),
                Err(_) => {}
            }
        }
    }

    /// The wait of a call that fails at `deadline`, which came from [`Self::deadline`].
    pub fn wait_until(&self, deadline: bb_runtime::Instant) -> Wait {
        Wait::until(deadline, self.0.command_timeout)
    }

    /// Reports why a call is still waiting. Every retry loop calls this before it retries.
    pub fn waiting(&self, wait: Wait, cause: Cause<'_>) {
        self.0.notices.waiting(&self.map(), wait, cause);
    }

    /// Reports that a call which fails at `deadline` waits for enough devices to write to.
    pub fn waiting_for_devices(&self, deadline: bb_runtime::Instant, options: &ClientOptions) {
        let parity = options.geometry.map_or(self.map().parity as usize, |g| g.parity());
        let cause = Cause::TooFewDevices { parity, slice: self.0.slice.as_deref() };
        self.waiting(self.wait_until(deadline), cause);
    }

    pub fn timed_out(&self) -> Error {
        Error::TimedOut { seconds: self.0.command_timeout.as_secs() }
    }

    /// Sleeps before retry number `attempt`. Half of the delay is random jitter, so that clients
    /// that lost the same server do not retry in lockstep.
    pub async fn back_off(&self, attempt: u32) {
        let wait = Backoff::new(BACK_OFF_MIN, BACK_OFF_MAX).after(attempt);
        let nanos = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX);
        let jitter = self.0.rt.random_below(nanos / 2 + 1);
        self.0.rt.sleep(Duration::from_nanos(nanos / 2 + jitter)).await;
    }

    /// Sends a request to a partition and retries until it succeeds, fails permanently, or the
    /// command timeout expires.
    ///
    /// Every client request is safe to retry. Commits are deduplicated by group id, and namespace
    /// operations by session and sequence number. All other requests are read-only or idempotent.
    pub async fn call(
        &self,
        partition: PartitionId,
        partition_request: &Request,
    ) -> Result<CallReply> {
        self.call_with(partition, |_| partition_request.clone()).await
    }

    /// Like [`Self::call`], but builds the request for each attempt. The argument tells whether a
    /// server may have started an earlier attempt.
    pub async fn call_with(
        &self,
        partition: PartitionId,
        mut partition_request: impl FnMut(bool) -> Request,
    ) -> Result<CallReply> {
        let mut wait = self.wait_until(self.deadline());
        let mut is_retry = false;
        for attempt in 0.. {
            let result = {
                let request = partition_request(is_retry);
                if attempt == 0 {
                    wait = request.wait(wait);
                }
                self.attempt(partition, request, wait)
            }
            .await;
            is_retry |= !matches!(result, Err(CallError::Disconnected { maybe_sent: false }));
            if let Err(error) = &result
                && is_transient(error)
            {
                wait = wait.failed_at(self.0.rt.now());
                self.waiting(wait, Cause::Partition(partition, error));
            }
            match result {
                Ok(reply) => return Ok(reply),
                Err(CallError::Refused(failure, _)) => match failure.kind() {
                    Code::Busy => {}
                    Code::Fenced => self.refresh_map_for(wait).await,
                    _ => return Err(failure.into()),
                },
                Err(CallError::Rejected(text)) => return Err(Error::Rejected(text)),
                Err(CallError::TimedOut | CallError::Disconnected { .. }) => {
                    self.count(|counters| counters.repeated += 1);
                    self.refresh_map_for(wait).await;
                }
            }
            if self.is_overdue(wait.deadline) {
                break;
            }
            self.back_off(attempt).await;
        }
        Err(self.timed_out())
    }

    /// Sends a request once, in the background.
    pub fn call_once(
        &self,
        partition: PartitionId,
        partition_request: Request,
    ) -> impl Future<Output = std::result::Result<CallReply, CallError>> {
        self.attempt(partition, partition_request, Wait::BACKGROUND)
    }

    /// Sends a request once, for a call that the application waits for.
    pub async fn attempt(
        &self,
        partition: PartitionId,
        partition_request: Request,
        wait: Wait,
    ) -> std::result::Result<CallReply, CallError> {
        let sink = match partition_request.sink_bytes {
            0 => None,
            bytes => Some(match self.try_buffer(bytes) {
                Some(sink) => sink,
                None => self.0.pool.alloc(bytes).await,
            }),
        };
        let primary = Primary::of(&self.map(), partition);
        let call = self.begin(&primary, partition, partition_request, sink)?;
        let view = InFlight { rpc: self, wait: &wait, target: (&primary, partition) };
        let result = while_current(&self.0.rt, &view, call, || view.is_current()).await;
        match &result {
            Ok(reply) => self.observe_tick(reply.vitals.tick),
            Err(CallError::Refused(_, load_report)) => self.observe_tick(load_report.tick),
            Err(_) => {}
        }
        result
    }

    /// Starts a request.
    fn begin(
        &self,
        primary: &Primary,
        partition: PartitionId,
        partition_request: Request,
        sink: Option<BufMut>,
    ) -> std::result::Result<CallFuture, CallError> {
        let (address, fence) = match primary {
            Primary::At { address, config, .. } => (address, *config),
            // The partition has no primary. The caller backs off and refreshes the map.
            Primary::Down => return Err(CallError::Disconnected { maybe_sent: false }),
            Primary::Lost => {
                return Err(CallError::Refused(partition_lost(partition), LoadReport::default()));
            }
        };
        let deadline = self.0.request_timeout + partition_request.server_wait;
        let mut request = Outgoing::new(
            partition_request.kind,
            ServiceClass::Client,
            deadline,
            partition_request.body,
        )
        .to(partition.0, fence)
        .with_payload(partition_request.payload);
        request.sink = sink;
        if partition_request.is_batched {
            return Ok(self.0.batcher.call(address, request));
        }
        Ok(self.0.payers.call(address, request))
    }

    /// Sends a request that has no specific target to any server. The body is rebuilt for each
    /// attempt.
    pub async fn call_any(&self, kind: Kind, body: impl Fn() -> Vec<u8>) -> Result<CallReply> {
        let wait = self.wait_until(self.deadline());
        for attempt in 0.. {
            let mut last = None;
            for address in self.servers() {
                let request =
                    Outgoing::new(kind, ServiceClass::Client, self.0.request_timeout, body());
                let call = self.0.caller.call(&address, request);
                let view = InFlight { rpc: self, wait: &wait, target: &address };
                let result = while_current(&self.0.rt, &view, call, || view.is_current()).await;
                if let Err(error) = &result
                    && is_transient(error)
                {
                    self.waiting(wait, Cause::Server(&address, error));
                }
                match result {
                    Ok(reply) => {
                        self.observe_tick(reply.vitals.tick);
                        return Ok(reply);
                    }
                    Err(CallError::Refused(failure, _)) => match failure.kind() {
                        Code::Busy | Code::Fenced => {}
                        _ => last = Some(Error::from(failure)),
                    },
                    Err(CallError::Rejected(text)) => last = Some(Error::Rejected(text)),
                    Err(CallError::TimedOut | CallError::Disconnected { .. }) => {
                        self.count(|counters| counters.repeated += 1);
                    }
                }
            }
            if let Some(error) = last {
                return Err(error);
            }
            if self.is_overdue(wait.deadline) {
                break;
            }
            self.back_off(attempt).await;
        }
        Err(self.timed_out())
    }

    /// Sends one request to the node at `address`.
    pub async fn call_node(&self, address: &str, kind: Kind, body: Vec<u8>) -> Result<CallReply> {
        let timeout = self.0.request_timeout;
        let request = Outgoing::new(kind, ServiceClass::Control, timeout, body);
        match self.0.caller.call(&Address::from(address), request).await {
            Ok(reply) => Ok(reply),
            Err(CallError::Refused(failure, _)) => Err(failure.into()),
            Err(CallError::Rejected(text)) => Err(Error::Rejected(text)),
            Err(CallError::TimedOut) => Err(Error::TimedOut { seconds: timeout.as_secs() }),
            Err(CallError::Disconnected { .. }) => {
                Err(Error::not_connected(self.0.caller.connect_error(&address.into()).as_deref()))
            }
        }
    }

    fn servers(&self) -> Vec<Address> {
        let map = self.map();
        let active = map.nodes.iter().filter(|node| node.is_active());
        let mut all: Vec<Address> = active.map(|n| Address::from(n.address.as_str())).collect();
        // Start with the preferred server, then go in random order. A dead server then costs some
        // clients a timeout, not all of them every time.
        let first = self.0.preferred_server.borrow().clone();
        for at in (1..all.len()).rev() {
            let other = self.0.rt.random_below(at as u64 + 1);
            all.swap(at, usize::try_from(other).unwrap_or(0));
        }
        if let Some(at) = first.and_then(|first| all.iter().position(|other| *other == first)) {
            all.swap(0, at);
        }
        // Seeds that the map shows as down or does not list come last: the map may be stale.
        let more: Vec<Address> =
            self.0.seeds.iter().filter(|seed| !all.contains(seed)).cloned().collect();
        all.extend(more);
        all
    }

    /// The partition that holds the file's record.
    pub fn record_partition(&self, fid: Fid) -> PartitionId {
        partition_of(fid, RegionIndex(0), self.map().partition_count())
    }

    /// The server process that is primary for a partition, according to the map.
    pub fn process_of(&self, partition: PartitionId) -> Option<(NodeId, Incarnation)> {
        let map = self.map();
        let primary = NodeId(map.partition(partition)?.primary);
        let node = map.node(primary).filter(|node| node.is_active())?;
        Some((primary, Incarnation(node.incarnation)))
    }

    /// True unless the map shows the node at `address` as inactive. A replaced node keeps its
    /// address in the map, beside its successor.
    fn may_serve(&self, address: &Address) -> bool {
        let map = self.map();
        let nodes = map.nodes.iter().filter(|node| *node.address == *address.0);
        nodes.map(bb_cluster::NodeEntry::is_active).max().unwrap_or(true)
    }

    /// Fetches the map once for all concurrent callers. The fetch runs in its own task, because the
    /// first caller may be cancelled or blocked, and that must not stall the others.
    pub async fn refresh_map(&self) {
        let refreshed = self.0.refreshed.notified();
        if !self.0.refreshing.replace(true) {
            let done = RefreshGuard(self.clone());
            self.0.rt.spawn(async move {
                // The callers retry anyway.
                let _ = done.0.fetch_map().await;
                drop(done);
            });
        }
        refreshed.await;
    }

    /// Like [`Self::refresh_map`], for a call that the application waits for.
    pub fn refresh_map_for(&self, wait: Wait) -> impl Future<Output = ()> {
        self.0.notices.awaits_map(wait);
        self.refresh_map()
    }

    /// Returns the server that replied, and how long it took.
    async fn fetch_map(&self) -> Result<(Address, Duration)> {
        let mut rejected = None;
        for address in self.servers() {
            let body =
                meta::encode(&GetMap { epoch: self.map().epoch, deltas: true, annex_epoch: None });
            let request = Outgoing::new(Kind::GetMap, ServiceClass::Control, MAP_TIMEOUT, body);
            let sent_at = self.rt().now();
            let reply = match self.0.caller.call(&address, request).await {
                Ok(reply) => reply,
                Err(CallError::Rejected(text)) => {
                    rejected = Some(Error::Rejected(text));
                    continue;
                }
                // A local shortage of descriptors or memory.
                Err(CallError::Refused(failure, _)) if failure.kind() == Code::Errno => {
                    rejected = Some(failure.into());
                    continue;
                }
                Err(error) => {
                    self.0.preferred_server.borrow_mut().take();
                    self.0.notices.map_request_failed(&self.map(), &address, error);
                    continue;
                }
            };
            self.0.notices.map_fetch_ended(true);
            self.observe_tick(reply.vitals.tick);
            let before = self.map().epoch;
            let taken = self.apply_map_update(&meta::decode(&reply.body)?);
            // Prefer a server that had a newer map. One that did not may be partitioned from the
            // rest, so the next request goes to a random server.
            let knows_more = self.map().epoch > before;
            *self.0.preferred_server.borrow_mut() = knows_more.then(|| address.clone());
            return taken.map(|()| (address, self.rt().now().since(sent_at)));
        }
        self.0.notices.map_fetch_ended(false);
        Err(rejected.unwrap_or_else(|| self.timed_out()))
    }

    fn apply_map_update(&self, reply: &GetMapReply) -> Result<()> {
        self.0.chunk_size.set(ChunkSize::decode(reply.chunk_log2));
        let rejected = |error: bb_cluster::MapError| Error::Rejected(error.to_string());
        let map = if !reply.delta.is_empty() {
            let delta = MapDelta::decode_delta(&reply.delta).map_err(rejected)?;
            match delta.apply(&self.map()) {
                Ok(map) => map,
                // The map changed meanwhile. The caller will retry.
                Err(_) => return Ok(()),
            }
        } else if !reply.map.is_empty() {
            ClusterMap::decode_map(&reply.map).map_err(rejected)?
        } else {
            return Ok(());
        };
        if map.epoch >= self.map().epoch {
            self.0.caller.set_rails(&map.rails());
            self.0.domains.replace(Rc::new(Domains { by_node: reply.domains.clone() }));
            *self.0.map.borrow_mut() = Rc::new(map);
        }
        Ok(())
    }
}

/// True for the errors after which a request is retried.
fn is_transient(error: &CallError) -> bool {
    match error {
        CallError::Refused(failure, _) => matches!(failure.kind(), Code::Busy | Code::Fenced),
        CallError::TimedOut | CallError::Disconnected { .. } => true,
        CallError::Rejected(_) => false,
    }
}

/// The destination of a request.
trait Target {
    /// False if the map shows that the request will get no reply.
    fn is_current(&self, rpc: &Rpc) -> bool;
    fn no_reply(&self) -> Cause<'_>;
}

impl Target for (&Primary, PartitionId) {
    fn is_current(&self, rpc: &Rpc) -> bool {
        self.0.is_still(&rpc.map(), self.1)
    }

    fn no_reply(&self) -> Cause<'_> {
        Cause::Partition(self.1, &CallError::TimedOut)
    }
}

impl Target for &Address {
    fn is_current(&self, rpc: &Rpc) -> bool {
        rpc.may_serve(self)
    }

    fn no_reply(&self) -> Cause<'_> {
        Cause::Server(self, &CallError::TimedOut)
    }
}

/// The view of one request in flight. While its reply is late, [`while_current`] polls the map
/// through this view, and each poll reports the wait. A slow request thus needs no further timer.
struct InFlight<'a, T> {
    rpc: &'a Rpc,
    wait: &'a Wait,
    target: T,
}

impl<T: Target> InFlight<'_, T> {
    fn is_current(&self) -> bool {
        self.target.is_current(self.rpc)
    }
}

impl<T: Target> bb_pgio::View for InFlight<'_, T> {
    fn map(&self) -> Rc<ClusterMap> {
        self.rpc.map()
    }

    fn observe_load(&self, load_report: LoadReport) {
        self.rpc.observe_tick(load_report.tick);
    }

    fn refresh(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        let (rpc, wait) = (self.rpc.clone(), *self.wait);
        rpc.waiting(wait, self.target.no_reply());
        Box::pin(async move { rpc.refresh_map_for(wait).await })
    }
}

/// Ends a refresh even if its task is dropped, so that waiters do not hang.
struct RefreshGuard(Rpc);

impl Drop for RefreshGuard {
    fn drop(&mut self) {
        self.0.0.refreshing.set(false);
        self.0.0.refreshed.notify_all();
    }
}

impl bb_pgio::View for Rpc {
    fn map(&self) -> Rc<ClusterMap> {
        self.map()
    }

    fn observe_load(&self, load_report: LoadReport) {
        self.observe_tick(load_report.tick);
    }

    fn refresh(&self) -> Pin<Box<dyn Future<Output = ()>>> {
        let rpc = self.clone();
        Box::pin(async move { rpc.refresh_map_for(rpc.wait_until(rpc.deadline())).await })
    }

    fn domains(&self) -> Rc<Domains> {
        self.0.domains.borrow().clone()
    }

    fn slice(&self) -> Option<Rc<str>> {
        self.0.slice.clone()
    }

    fn verify(
        &self,
        bytes: usize,
        check: Box<dyn FnOnce() -> bool + Send>,
    ) -> Pin<Box<dyn Future<Output = bool> + '_>> {
        Box::pin(self.0.helpers.run(bytes, check))
    }

    fn evict_cached(&self) -> bool {
        self.0.cache.evict()
    }

    fn obstructed(&self, deadline: bb_runtime::Instant, obstacle: Obstacle<'_>) {
        self.0.notices.obstructed(&self.map(), self.wait_until(deadline), obstacle);
    }
}
