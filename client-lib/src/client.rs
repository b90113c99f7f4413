//! The client, and the parts that all its files share.

use std::cell::Cell;
use std::rc::Rc;

use bb_pgio::{Limits, PgIo, PgStats};
use bb_proto::meta::Credentials;
use bb_runtime::{BufPool, Instant, Rt};
use bb_transport::{Address, Caller};

use crate::accounting::counters::Counters;
use crate::accounting::throttle::Throttle;
use crate::accounting::usage::Meter;
use crate::buffers::Buffers;
use crate::claims::Holders;
use crate::connection::rpc::Rpc;
use crate::connection::session::Session;
use crate::error::{Error, Result};
use crate::file::inode::Inode;
use crate::file::table::InodeTable;
use crate::locks::Locks;
use crate::namespace::ReplyDetail;
use crate::namespace::name_hints::NameHints;
use crate::namespace::sender::NamespaceSender;
use crate::open_files::{OpenFiles, reclaim_opens};
use crate::options::ClientOptions;
use crate::read::Reader;
use crate::tree_cache::TreeClient;
use crate::write::Writer;
use crate::write::store::GroupStore;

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

/// Holds the parts of a client, and coordinates the calls that concern all files.
pub(crate) struct Inner {
    pub rpc: Rpc,
    pub session: Rc<Session>,
    pub io: PgIo,
    pub options: Rc<ClientOptions>,
    /// True for an instance whose backing file system holds only names.
    pub is_scratch: Cell<bool>,
    /// True if new opens are strict.
    pub is_strict: Cell<bool>,
    pub name_hints: NameHints,
    /// When a residency operation of this client last moved data or ended.
    pub operation_progressed_at: Cell<Instant>,
    pub throttle: Rc<Throttle>,
    pub buffers: Rc<Buffers>,
    pub inodes: Rc<InodeTable>,
    pub namespace: Rc<NamespaceSender>,
    pub files: Rc<OpenFiles>,
    pub groups: Rc<GroupStore>,
    pub writer: Rc<Writer>,
    pub holders: Rc<Holders>,
    pub locks: Rc<Locks>,
    pub trees: Rc<TreeClient>,
    pub reader: Rc<Reader>,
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
        // A reopen and a commit call the holders, which in turn write files back.
        let mut write_path = None;
        let holders = Rc::new_cyclic(|holders| {
            let files = Rc::new(OpenFiles::new(
                &rpc,
                &session,
                &options,
                &inodes,
                &namespace,
                holders.clone(),
            ));
            let groups =
                Rc::new(GroupStore::new(&rpc, &session, &io, &options, &files, holders.clone()));
            let writer = Rc::new(Writer::new(
                &rpc, &session, &io, &options, &inodes, &buffers, &files, &groups,
            ));
            let (files, _, writer) = write_path.insert((files, groups, writer));
            Holders::new(&rpc, &inodes, files, writer)
        });
        let (files, groups, writer) = write_path.expect("set by the closure");
        let locks = Rc::new(Locks::new(&rpc, &session, &files));
        let trees =
            Rc::new(TreeClient::new(&rpc, &session, &options, &buffers, &namespace, &files));
        let reader =
            Rc::new(Reader::new(&rpc, &session, &io, &options, &throttle, &buffers, &files));
        let inner = Inner {
            rpc,
            session,
            io,
            is_strict: Cell::new(false),
            is_scratch: Cell::new(false),
            name_hints: NameHints::default(),
            operation_progressed_at: Cell::new(Instant::ZERO),
            throttle,
            buffers,
            inodes,
            namespace,
            files,
            groups,
            writer,
            holders,
            locks,
            trees,
            reader,
            options: options.clone(),
        };
        let credentials = Rc::new(options.credentials.clone());
        let inner = Rc::new(inner);
        inner.rt().spawn(reclaim_opens(Rc::downgrade(&inner.files), inner.rt().clone()));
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
            inner.groups.geometry(),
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
            kept_bytes_max: self.inner.rpc.cache().used_bytes_max(),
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

    /// Returns the claims and leases, and closes the session, which ends all opens.
    pub async fn end_session(&self) {
        Box::pin(self.holders.release_claims()).await;
        self.trees.forget_local_opens();
        self.trees.return_leases().await;
        self.session.close().await;
    }

    /// Writes back every file.
    pub async fn flush_all(&self) -> Result<()> {
        let uncreated = Box::pin(self.trees.register_local_writers()).await;
        let mut result = uncreated.into_iter().next().map_or(Ok(()), |(_, error)| Err(error));
        let nodes: Vec<Rc<Inode>> = self.inodes.borrow().values().cloned().collect();
        for inode in &nodes {
            self.writer.seal(inode);
        }
        for inode in nodes {
            result = result.and(self.writer.flush(&inode).await);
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
