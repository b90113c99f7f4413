//! The client's cache of names, attributes and small files. docs/internals/leases.md describes its
//! lease, and [`bb_proto::lease`] states the rules for a holder.
//!
//! A function that returns `None` has no answer, and its caller sends an ordinary request.

mod bursts;
mod busy;
mod clock_map;
mod contents;
mod deferred;
mod directories;
#[cfg(test)]
mod directory_tests;
mod discovery;
mod exclusive;
mod invariant;
mod kernel;
mod lease;
mod local_open;
mod own_changes;
mod own_log;
mod pages;
mod query;
mod resolve;
mod routes;
mod store;
#[cfg(test)]
mod tests;
mod watch;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_proto::Capability;
use bb_proto::lease::LEASE_ID_MASK;
use bb_runtime::{Instant, Rt};
use futures_channel::mpsc::UnboundedSender;
use futures_channel::oneshot;
use futures_util::future::join_all;

use self::directories::{Directories, NO_TREE};
use self::discovery::{Discovery, UsedScratch};
use self::invariant::holds;
use self::lease::{Lease, Leases};
use self::local_open::{LocalOpens, Sweep};
use self::routes::Tree;
use self::store::{Cached, Key, Store};
use crate::buffers::Buffers;
use crate::client::Client;
use crate::connection::rpc::Rpc;
use crate::connection::session::Session;
use crate::namespace::place::Place;
use crate::namespace::sender::NamespaceSender;
use crate::open_files::OpenFiles;
use crate::options::ClientOptions;

pub use self::kernel::KernelAnswer;
pub(crate) use self::local_open::LocalOpen;
pub use self::pages::PageFiller;

/// The size of a client's own cache.
pub(crate) const DEFAULT_MIB: u64 = 64;

/// A cache of leased answers. Clones share it, so several clients of one cluster and one
/// authenticated user can hold the same leases, from any thread.
#[derive(Clone)]
pub struct TreeCache(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Its id as a holder, once it has taken a lease.
    id: u64,
    trees: Vec<Tree>,
    scratch: UsedScratch,
    leases: Leases,
    store: Store,
    directories: Directories,
    /// Reaches each client that has made a local open.
    clients: Vec<UnboundedSender<Sweep>>,
    /// The kernel resolves paths one name at a time, so it needs the ancestors of roots too.
    serves_kernel: bool,
}

impl TreeCache {
    /// An empty cache that grows to at most `bytes_max`. With 0, it takes no lease.
    pub fn new(bytes_max: u64) -> Self {
        let store = Store::new(usize::try_from(bytes_max).unwrap_or(usize::MAX));
        Self(Arc::new(Mutex::new(State { store, ..State::default() })))
    }

    /// The bytes in use.
    pub fn used_bytes(&self) -> u64 {
        self.lock().store.used_bytes() as u64
    }

    /// True if `place` is known to be in a cached tree. A cache that ignores recalls must then keep
    /// nothing about it.
    pub fn covers(&self, place: Place<'_>) -> bool {
        let (base, path) = place.parts();
        self.lock().route(base, path).is_some()
    }

    /// Has all clients register their local opens that have become invalid, and waits for that.
    async fn sweep(&self) {
        let mut sweeps = Vec::new();
        self.lock().clients.retain(|client| {
            let (done, sweep) = oneshot::channel();
            sweeps.push(sweep);
            client.unbounded_send(Sweep { _done: done }).is_ok()
        });
        join_all(sweeps).await;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// The answer for `key`, if a call that is in progress at `now` may use it.
    fn valid_answer(&mut self, key: &Key, now: Instant) -> Option<Arc<Cached>> {
        let lease = self.leases.get_mut(key.tree).filter(|lease| now < lease.expires)?;
        // No recall would reach a lease without a watcher.
        if !holds(lease.holder.is_some(), "a valid lease has a holder") {
            lease.suspend();
            return None;
        }
        lease.answer(&mut self.store, key, now)
    }

    /// The lease of a tree, or that of the directories outside trees.
    fn lease(&mut self, tree: u64) -> &mut Lease {
        if tree == NO_TREE { &mut self.directories.lease } else { self.leases.of(tree) }
    }

    /// The cache's id as a holder.
    fn own_id(&mut self, rt: &Rt) -> u64 {
        while self.id == 0 {
            self.id = rt.random_u64() & !LEASE_ID_MASK;
        }
        self.id
    }
}

/// One client's use of a [`TreeCache`].
pub(crate) struct TreeClient {
    rpc: Rpc,
    session: Rc<Session>,
    options: Rc<ClientOptions>,
    buffers: Rc<Buffers>,
    namespace: Rc<NamespaceSender>,
    files: Rc<OpenFiles>,
    cache: RefCell<TreeCache>,
    discovery: Discovery,
    opens: LocalOpens,
    /// See [`bb_proto::write_back::TreeDetail::put_right`].
    put_right: Cell<Option<Capability>>,
}

impl TreeClient {
    pub fn new(
        rpc: &Rpc,
        session: &Rc<Session>,
        options: &Rc<ClientOptions>,
        buffers: &Rc<Buffers>,
        namespace: &Rc<NamespaceSender>,
        files: &Rc<OpenFiles>,
    ) -> Self {
        Self {
            rpc: rpc.clone(),
            session: session.clone(),
            options: options.clone(),
            buffers: buffers.clone(),
            namespace: namespace.clone(),
            files: files.clone(),
            cache: RefCell::new(TreeCache::new(DEFAULT_MIB << 20)),
            discovery: Discovery::default(),
            opens: LocalOpens::default(),
            put_right: Cell::new(None),
        }
    }

    fn cache(&self) -> TreeCache {
        self.cache.borrow().clone()
    }
}

impl Client {
    /// The client's cache for trees. The default has 64 MiB.
    pub fn tree_cache(&self) -> TreeCache {
        self.inner.trees.cache()
    }

    /// Replaces the cache for all handles of this client.
    pub fn set_tree_cache(&self, cache: TreeCache) {
        let user = &self.inner.trees;
        if cache.lock().serves_kernel {
            cache.lock().own_id(user.rpc.rt());
            user.namespace.report_changes_to(cache.clone());
        }
        user.cache.replace(cache);
        user.discovery.reset();
        user.opens.is_subscribed.set(false);
    }
}
