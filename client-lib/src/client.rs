//! The client: the state that all its files share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_erasure::Geometry;
use bb_pgio::{Limits, PgIo, PgStats};
use bb_proto::meta::Credentials;
use bb_proto::{Code, NodeId, SessionId};
use bb_runtime::sync::{Notify, Semaphore};
use bb_runtime::{BufPool, Instant, Rt};
use bb_transport::{Address, Caller};

use crate::accounting::counters::Counters;
use crate::accounting::throttle::Throttle;
use crate::accounting::usage::Meter;
use crate::buffers::Buffers;
use crate::claims::Holders;
use crate::connection::open_reclaim::reclaim_opens;
use crate::connection::rpc::Rpc;
use crate::connection::session::{Session, SessionEnd};
use crate::error::{Error, Result};
use crate::file::inode::Inode;
use crate::file::table::InodeTable;
use crate::locks::Locks;
use crate::namespace::ReplyDetail;
use crate::namespace::name_hints::NameHints;
use crate::namespace::reopen::Opens;
use crate::namespace::sender::NamespaceSender;
use crate::options::ClientOptions;
use crate::pace::{BaseLatency, Pace};
use crate::read::cache::PgCache;
use crate::read::cache_share::Readers;
use crate::read::read_through::BackingReader;
use crate::read::readahead::ReadAhead;
use crate::tree_cache::CacheUser;

/// Maximum number of sessions to try while reopening files after a session was lost.
const RECOVERY_ATTEMPTS: u32 = 4;
/// For this long after a reopen, a `StaleFile` reply may belong to a request that preceded it.
const REOPEN_GRACE: Duration = Duration::from_secs(1);

/// A client of a cluster. Cheap to clone: clones share the session, open files and memory.
///
/// Memory use is bounded as follows:
///
/// - Unacknowledged writes stay within `write_back_bytes`. Parity comes on top, from the pool, and
///   is at most K/N of the data being sealed.
/// - The read cache stays within `read_cache_bytes`.
/// - Reads in flight stay within a quarter of the pool, plus an eighth for readahead from the
///   backing file system.
/// - Fragment maps stay within 64 pages of 4 MiB per file.
/// - Writes that another thread has filled in advance take up to an eighth of the pool.
/// - Cached trees stay within the size of the [`TreeCache`](crate::TreeCache), outside the pool.
///
/// A pool of at least 32 MiB and at least four times `write_back_bytes` therefore cannot deadlock.
/// With configured network settings, the write buffer, the read-ahead and the pool can grow
/// together.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Rc<Inner>,
    pub(crate) credentials: Rc<Credentials>,
    /// What the operations that return an entry ask for.
    pub(crate) detail: ReplyDetail,
    pub(crate) meter: Meter,
    /// The handle registers a local open, so its operations do not wait for such opens.
    pub(crate) registers: bool,
}

pub(crate) struct Inner {
    pub rpc: Rpc,
    pub session: Rc<Session>,
    pub io: PgIo,
    pub options: Rc<ClientOptions>,
    /// How long a write waits for space, if that is less than the command timeout.
    pub space_timeout: Cell<Option<Duration>>,
    /// True for an instance whose backing file system holds only names.
    pub is_scratch: Cell<bool>,
    /// True if new opens are strict.
    pub is_strict: Cell<bool>,
    pub recovering: Semaphore,
    /// Nodes that have no space for inline groups, and when that information expires.
    pub full_nodes: RefCell<BTreeMap<NodeId, Instant>>,
    pub name_hints: NameHints,
    pub locks: Locks,
    pub holders: Holders,
    pub trees: CacheUser,
    /// When a residency operation of this client last moved data or ended.
    pub operation_progressed_at: Cell<Instant>,
    /// The time to fetch a segment.
    pub read_latency: BaseLatency,
    /// The time to store and commit a large group, and the rate of such groups.
    pub write_latency: BaseLatency,
    pub write_pace: RefCell<Pace>,
    /// The memory of all [`crate::FilledBuffers`].
    pub filled_bytes: std::sync::Arc<std::sync::atomic::AtomicUsize>,
    pub cache: Rc<PgCache>,
    pub readers: Readers<RefCell<ReadAhead>>,
    /// Wakes tasks that wait for memory when a group becomes sealable.
    pub sealable: Notify,
    /// The state of the background write-back.
    pub cuts: crate::write::background::Cuts,
    /// Number of background closes of read-only opens in flight.
    pub background_closes: Cell<u32>,
    /// True once the warning about a reduced N for new groups has been logged.
    pub warned_reduced_geometry: Cell<bool>,
    pub throttle: Rc<Throttle>,
    pub buffers: Rc<Buffers>,
    pub inodes: Rc<InodeTable>,
    pub namespace: Rc<NamespaceSender>,
    pub backing: BackingReader,
}

impl Client {
    /// Connects to a cluster and opens a session. `addresses` must name at least one of its
    /// servers, and no server of another cluster. Retries until a server replies or the command
    /// timeout expires.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn connect(
        rt: Rt,
        pool: BufPool,
        caller: Rc<dyn Caller>,
        addresses: Vec<Address>,
        options: ClientOptions,
    ) -> Result<Self> {
        let mut options = options;
        let share = pool.stats().total_bytes / 4;
        options.write_back_bytes = options.write_back_bytes.clamp(2 << 20, share.max(2 << 20));
        options.read_cache_bytes = options.read_cache_bytes.min(share);
        // A single request must not outlast the call that it belongs to.
        options.request_timeout = options.request_timeout.min(options.command_timeout);
        let options = Rc::new(options);
        let rpc = Rpc::connect(rt.clone(), pool.clone(), caller, addresses, &options).await?;
        check_slice(&rpc.map(), &options)?;
        let cache = rpc.cache().clone();
        let session = Session::open(rpc.clone(), options.clone()).await?;
        let limits = Limits {
            operation_timeout: options.command_timeout,
            deterministic: options.deterministic,
            ..Limits::default()
        };
        let io = PgIo::new(rt, pool, rpc.payers().clone(), Rc::new(rpc.clone()), limits);
        let throttle = Rc::new(Throttle::new(&rpc, &session));
        let buffers = Rc::new(Buffers::new(&rpc, &io, &options, share.max(4 << 20)));
        let inodes = Rc::new(InodeTable::new(rpc.payers()));
        let namespace = Rc::new(NamespaceSender::new(&rpc, &session));
        let backing = BackingReader::new(&rpc, &options, &buffers);
        let inner = Inner {
            rpc,
            session,
            io,
            space_timeout: Cell::new(None),
            is_strict: Cell::new(false),
            is_scratch: Cell::new(false),
            recovering: Semaphore::new(1),
            full_nodes: RefCell::default(),
            name_hints: NameHints::default(),
            locks: Locks::default(),
            holders: Holders::default(),
            trees: CacheUser::new(),
            operation_progressed_at: Cell::new(Instant::ZERO),
            read_latency: BaseLatency::default(),
            write_latency: BaseLatency::default(),
            filled_bytes: std::sync::Arc::default(),
            write_pace: RefCell::default(),
            cache,
            readers: Readers::new(),
            sealable: Notify::new(),
            cuts: crate::write::background::Cuts::default(),
            background_closes: Cell::new(0),
            warned_reduced_geometry: Cell::new(false),
            throttle,
            buffers,
            inodes,
            namespace,
            backing,
            options: options.clone(),
        };
        let credentials = Rc::new(options.credentials.clone());
        let inner = Rc::new(inner);
        inner.rt().spawn(reclaim_opens(Rc::downgrade(&inner), inner.rt().clone()));
        let meter = inner.session.meter(credentials.uid, options.own_job().as_ref());
        Ok(Self { inner, credentials, detail: ReplyDetail::Entry, meter, registers: false })
    }

    /// Returns a handle to the same client that uses other credentials on the backing file system.
    #[must_use]
    pub fn acting_as(&self, credentials: Credentials) -> Self {
        let meter = self.meter.for_user(&self.inner.session, credentials.uid);
        let credentials = Rc::new(credentials);
        Self { inner: self.inner.clone(), credentials, meter, ..*self }
    }

    /// Describes the client's files and memory, for debugging.
    #[cfg(feature = "mutants")]
    pub fn describe(&self) -> String {
        let inner = &self.inner;
        let nodes = inner.inodes.borrow();
        let files: Vec<String> = nodes.values().map(|inode| inode.describe()).collect();
        format!(
            "{} of {} bytes for writes are free, {:?}, geometry {:?}; files: {}",
            inner.buffers.write_budget().free(),
            inner.buffers.write_buffer_bytes(),
            inner.rpc.pool().stats(),
            inner.geometry(),
            files.join("; "),
        )
    }

    /// Number of blocks reconstructed by degraded reads so far.
    pub fn reconstructed_blocks(&self) -> u64 {
        self.inner.io.stats().reconstructed
    }

    /// Statistics of parity group reads and writes so far.
    pub fn statistics(&self) -> PgStats {
        self.inner.io.stats()
    }

    /// The client's cumulative counters.
    pub fn counters(&self) -> Counters {
        let groups = self.inner.io.stats();
        Counters {
            gets: groups.gets + groups.hedge_gets,
            puts: groups.puts + groups.hedge_puts,
            kept_bytes_max: self.inner.cache.used_bytes_max(),
            ..self.inner.rpc.counters()
        }
    }

    /// Number of namespace operations so far, such as lookups, listings and opens.
    pub fn namespace_requests(&self) -> u64 {
        self.inner.namespace.requests()
    }

    /// The cluster map.
    pub fn map(&self) -> Rc<bb_cluster::ClusterMap> {
        self.inner.rpc.map()
    }

    /// Writes back the buffered data of all files.
    ///
    /// # Errors
    /// The first error that occurred.
    pub async fn flush(&self) -> Result<()> {
        self.inner.flush_all().await
    }

    /// Writes back everything and ends the session.
    ///
    /// # Errors
    /// The first error of an asynchronous write.
    pub async fn disconnect(self) -> Result<()> {
        let result = self.inner.flush_all().await;
        self.inner.end_session().await;
        result
    }
}

impl Inner {
    pub fn rt(&self) -> &Rt {
        self.rpc.rt()
    }

    /// When a write with this deadline stops waiting for space.
    pub fn space_deadline(&self, deadline: Instant) -> Instant {
        let deadline = self.rpc.extended(deadline);
        let Some(timeout) = self.space_timeout.get() else { return deadline };
        let earlier = self.options.command_timeout.saturating_sub(timeout);
        Instant::ZERO + deadline.since(Instant::ZERO).saturating_sub(earlier)
    }

    /// The geometry for new groups: the user's or the cluster's setting, reduced if too few active
    /// nodes accept blocks.
    pub fn geometry(&self) -> Option<Geometry> {
        let map = self.rpc.map();
        let small = |n: u32| u8::try_from(n).unwrap_or(0);
        let wanted = self
            .options
            .geometry
            .or_else(|| Geometry::new(small(map.data), small(map.parity)).ok())?;
        let usable = self.io.usable_geometry(wanted)?;
        let smaller = usable.data() < wanted.data();
        if smaller && !self.warned_reduced_geometry.replace(smaller) {
            tracing::warn!(
                "too few nodes or devices are available for {wanted}; new parity groups use \
                 {usable}"
            );
        } else if !smaller && self.warned_reduced_geometry.replace(false) {
            tracing::info!("new parity groups use {usable} again");
        }
        Some(usable)
    }

    /// Replaces the session `lost`, which a server no longer accepts, and reopens all files. If
    /// another task has started the recovery, waits for it to finish.
    async fn recover(self: &Rc<Self>, lost: SessionId, end: SessionEnd) -> Result<()> {
        let _one = self.recovering.acquire(1).await;
        let mut lost = lost;
        let mut end = end;
        for _ in 0..RECOVERY_ATTEMPTS {
            if !self.session.replace(lost, end).await? {
                return Ok(());
            }
            lost = self.session.id();
            if self.reopen_all().await {
                return Ok(());
            }
            end = SessionEnd::Expired;
        }
        Err(Error::errno_of(
            libc::EIO,
            "session recovery failed: every new session was lost immediately",
        ))
    }

    /// Reopens a file, and retries while the backing file system is unavailable. A transient outage
    /// must not lose buffered writes.
    async fn reopen_with_retry(
        self: &Rc<Self>,
        inode: &Rc<Inode>,
        which: Opens,
        deadline: Instant,
    ) -> Result<()> {
        let mut attempt = 0;
        loop {
            match self.reopen(inode, which).await {
                Err(error) if error.is(Code::BfsUnavailable) && !self.rpc.is_overdue(deadline) => {
                    let cause = crate::waiting::Cause::Failed(&error);
                    self.rpc.waiting(self.rpc.wait_until(deadline), cause);
                    self.rpc.back_off(attempt).await;
                    attempt += 1;
                }
                result => return result,
            }
        }
    }

    /// Reopens all files. Returns false if the new session was lost meanwhile.
    async fn reopen_all(self: &Rc<Self>) -> bool {
        let nodes: Vec<Rc<Inode>> = self.inodes.borrow().values().cloned().collect();
        let deadline = self.rpc.deadline();
        for inode in nodes {
            match self.reopen_with_retry(&inode, Opens::Outdated, deadline).await {
                Ok(()) => {}
                Err(error) if error.is(Code::NoSession) => return false,
                Err(error) => inode.fail(error),
            }
        }
        true
    }

    /// Recovers if `error` reports that the session `used` is lost. Returns true if a new session
    /// is open.
    pub async fn recover_session(self: &Rc<Self>, error: &Error, used: SessionId) -> bool {
        let end = if error.is_revoked() { SessionEnd::Revoked } else { SessionEnd::Expired };
        error.is(Code::NoSession) && Box::pin(self.recover(used, end)).await.is_ok()
    }

    /// Repeats the opens that a recovery has missed: those that were refused then, and those that
    /// were in flight in the former session.
    pub async fn reopen_outdated(self: &Rc<Self>, inode: &Rc<Inode>) -> Result<()> {
        let one = self.recovering.acquire(1).await;
        let session = self.session.id();
        let reopened = self.reopen_with_retry(inode, Opens::Outdated, self.rpc.deadline()).await;
        drop(one);
        match reopened {
            Err(error) if !self.recover_session(&error, session).await => Err(error),
            _ => Ok(()),
        }
    }

    /// Like [`Self::recover_session`], for a request that carried a capability of `used`. Returns
    /// true if the file now has a new capability.
    pub async fn renew_capability(
        self: &Rc<Self>,
        error: &Error,
        inode: &Rc<Inode>,
        used: SessionId,
    ) -> bool {
        if error.is(Code::StaleFile) {
            return Box::pin(self.reopen_after_restart(inode)).await;
        }
        if !self.recover_session(error, used).await {
            return false;
        }
        if inode.uses_session(used) && Box::pin(self.reopen_outdated(inode)).await.is_err() {
            return false;
        }
        !inode.uses_session(used)
    }

    /// Handles a `StaleFile` reply. A file record that holds nothing but an open is not durable
    /// immediately, so it can be lost when the server crashes. Reopening the file registers it with
    /// the new server process. Returns true if the file is open there now.
    pub async fn reopen_after_restart(self: &Rc<Self>, inode: &Rc<Inode>) -> bool {
        let one = self.recovering.acquire(1).await;
        let process = || self.rpc.process_of(self.rpc.record_partition(inode.fid));
        if let Some((server, when)) = inode.reopened_at.get()
            && Some(server) == process()
        {
            // Requests sent before the reopen may still fail this way. Later replies are
            // authoritative.
            return self.rt().now().since(when) < REOPEN_GRACE;
        }
        let session = self.session.id();
        match self.reopen_with_retry(inode, Opens::All, self.rpc.deadline()).await {
            Ok(()) => {
                inode.reopened_at.set(process().map(|process| (process, self.rt().now())));
                !inode.opens.borrow().is_empty()
            }
            Err(error) => {
                drop(one);
                self.recover_session(&error, session).await
            }
        }
    }

    /// Waits until the file is writable in the current session, and returns that session.
    pub async fn writable(self: &Rc<Self>, inode: &Inode) -> Result<SessionId> {
        let session = inode.write_capability.get().session;
        if session != self.session.id() {
            // The recovery that has replaced the session may still be reopening files.
            drop(Box::pin(self.recovering.acquire(1)).await);
        }
        let session = inode.write_capability.get().session;
        if session == self.session.id() {
            return Ok(session);
        }
        Err(Error::errno_of(libc::ESTALE, "cannot reopen the file after the session was lost"))
    }

    /// Writes back every file.
    pub async fn flush_all(self: &Rc<Self>) -> Result<()> {
        let uncreated = Box::pin(self.register_local_writers()).await;
        let mut result = uncreated.into_iter().next().map_or(Ok(()), |(_, error)| Err(error));
        let nodes: Vec<Rc<Inode>> = self.inodes.borrow().values().cloned().collect();
        for inode in &nodes {
            self.seal(inode);
        }
        for inode in nodes {
            result = result.and(self.flush(&inode).await);
        }
        result
    }
}

/// A misspelt slice would make every write wait until its timeout.
fn check_slice(map: &bb_cluster::ClusterMap, options: &ClientOptions) -> Result<()> {
    let slices = map.slices();
    let Some(slice) = options.slice.as_deref().filter(|name| !slices.contains(name)) else {
        return Ok(());
    };
    let (slice, known) = (crate::slice_label(slice), crate::slice_labels(slices).join(", "));
    let why =
        format!("no server belongs to the configured slice '{slice}'; the slices are {known}");
    Err(Error::Rejected(why))
}
