//! A POSIX directory as the backing file system.
//!
//! Paths are resolved beneath a held root descriptor with the caller's credentials. A probe of the
//! file system decides how files are identified. Blocking calls run on two thread pools, one for
//! namespace operations and one for data, so that a long writeback does not delay a create. This
//! module makes no decisions about Burstbay's own state.

mod access;
mod anchored;
#[cfg(test)]
mod call_count_tests;
mod changes;
mod credentials;
mod dir_fsync_batch;
mod fd_cache;
mod files;
mod hidden;
mod identity;
mod links;
mod lock_files;
mod lustre;
mod marker;
mod mount;
mod names;
mod node_record;
mod notes;
mod owner;
mod ownership_files;
mod probe;
mod recheck;
mod resolve;
mod root;
mod silly_renames;
mod single_user;
mod stepwise;
mod sys;
#[cfg(test)]
mod tests;
mod traffic;
#[cfg(test)]
mod user_tests;
mod write_once;
mod write_probe;
mod xattrs;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bb_commitlog::ClusterUuid;
use bb_proto::NodeId;
use bb_proto::meta::{Attributes, BfsHandle, Credentials, Space};
use bb_proto::traffic::BfsTraffic;
use bb_runtime::{Buf, BufMut, ThreadPool};

use self::credentials::ServerCredentials;
pub use self::identity::adopt::{
    Adoption, adopt, create_identity, drop_birth_time, remove_identity,
};
pub use self::identity::method::Method;
use self::identity::tracking::Victim;
use self::identity::verify::RootIdentity;
use self::lustre::barrier::Barrier;
pub use self::lustre::stripes::{STRIPE_BYTES, STRIPE_COUNT_DEFAULT, STRIPE_COUNT_MAX};
use self::lustre::written::WrittenObjects;
pub use self::marker::MarkerError;
pub use self::ownership_files::{LockedMarker, OwnershipFiles};
pub use self::probe::{AclKind, Features, Findings, Refusal, check_before_format, probe};
use self::root::{Root, display_path};
pub use self::root::{SetupError, check_not_covered, format};
pub use self::single_user::serve_single_user;
pub use self::sys::has_openat2;
use super::{
    Bfs, BfsCalls, BfsError, BfsFuture, BfsProperties, Destination, DirPage, FoundFile, NewEntry,
    ReaderLookup, Times, Touched, XattrCall,
};
use crate::anchor::{is_anchored, is_handle};
use crate::process_id::ProcessId;

/// Resource limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Threads for calls by path. Each blocks for a round trip to the file system's servers.
    pub name_threads: usize,
    /// Threads for calls by handle.
    pub data_threads: usize,
    /// Maximum number of queued calls per thread pool.
    pub waiting_max: usize,
    /// Capacity of the descriptor cache for files. That for directories has a quarter of it.
    pub files_max: usize,
    /// The most stripes of a large file whose directory has no layout. With 0, Lustre chooses.
    pub stripe_count: u16,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            name_threads: 16,
            data_threads: 8,
            waiting_max: 4096,
            files_max: 256,
            stripe_count: STRIPE_COUNT_DEFAULT,
        }
    }
}

/// A POSIX directory. Clones share the descriptors and the threads.
#[derive(Clone)]
pub struct PosixBfs {
    inner: Arc<Inner>,
    names: ThreadPool,
    data: ThreadPool,
    /// Waits for metadata barriers, so that the other threads can make the changes that share them.
    barriers: ThreadPool,
    /// Runs the calls before an exit, when hung reads may occupy the other threads.
    exit: ThreadPool,
    probes: ThreadPool,
    /// One thread, so that an older version of a note never replaces a newer one.
    notes: ThreadPool,
}

/// State shared with the pool threads.
struct Inner {
    path: PathBuf,
    uuid: [u8; 16],
    /// The cluster that the marker must name, once the server has read its log.
    cluster: OnceLock<ClusterUuid>,
    credentials: ServerCredentials,
    files_max: usize,
    current: Mutex<Arc<Root>>,
    /// Whether the last check of the marker succeeded.
    passed_check: AtomicBool,
    locks: lock_files::LockFiles,
    changes: changes::Changes,
    barrier: Barrier,
    written_objects: WrittenObjects,
    stripe_count: u16,
    /// Directory fsyncs in flight.
    directories: dir_fsync_batch::DirFsyncBatcher,
    pending_renames: hidden::PendingRenames,
    /// Determined at the first write-back.
    is_nfs: OnceLock<bool>,
    traffic: traffic::Traffic,
}

impl PosixBfs {
    /// Opens the formatted directory `path` and checks that this process can open its files.
    ///
    /// This succeeds even if the files have new identities, so that a server can start and its
    /// dirty data can be recovered. Calls then fail with [`BfsError::Replaced`].
    ///
    /// # Errors
    /// [`SetupError`].
    pub fn open(path: &Path, limits: Limits) -> Result<Self, SetupError> {
        let own = probe::require_root()?;
        let (mut root, uuid) = root::open_formatted(path, limits.files_max)?;
        identity::adopt::upgrade(path, &mut root)?;
        let inner = Inner {
            path: path.to_owned(),
            uuid,
            cluster: OnceLock::new(),
            credentials: own,
            files_max: limits.files_max,
            current: Mutex::new(Arc::new(root)),
            passed_check: AtomicBool::new(false),
            locks: lock_files::LockFiles::default(),
            changes: changes::Changes::default(),
            barrier: Barrier::default(),
            written_objects: WrittenObjects::default(),
            stripe_count: limits.stripe_count,
            directories: dir_fsync_batch::DirFsyncBatcher::default(),
            pending_renames: hidden::PendingRenames::default(),
            is_nfs: OnceLock::new(),
            traffic: traffic::Traffic::default(),
        };
        inner.test_handles()?;
        if inner.root().identity.has_unstable_births() {
            tracing::warn!("backing file system: {}", probe::UNSTABLE_BIRTHS);
        }
        Ok(Self {
            inner: Arc::new(inner),
            names: ThreadPool::new("bfs-name", limits.name_threads, limits.waiting_max),
            data: ThreadPool::new("bfs-data", limits.data_threads, limits.waiting_max),
            barriers: ThreadPool::new("bfs-barrier", limits.data_threads, limits.waiting_max),
            exit: ThreadPool::new("bfs-exit", 1, 1),
            probes: ThreadPool::new("bfs-probe", 3, 3),
            notes: ThreadPool::new("bfs-note", 1, limits.waiting_max),
        })
    }

    /// Makes all later checks fail if the marker names another cluster than `cluster`.
    pub fn bind(&self, cluster: ClusterUuid) {
        self.inner.cluster.get_or_init(|| cluster);
        self.inner.passed_check.store(false, Ordering::SeqCst);
    }

    /// Like [`Self::submit`], but fails with [`BfsError::Replaced`] while files do not have their
    /// recorded identities.
    fn run<T: Send + 'static>(
        &self,
        pool: &ThreadPool,
        call: impl FnOnce(&Inner) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        self.submit(pool, move |inner| {
            let result = inner.identified_root().and_then(|_| call(inner));
            inner.changes.check_active().and(result)
        })
    }

    /// Like [`Self::run`], for a call on `path`.
    fn run_on_path<T: Send + 'static>(
        &self,
        path: &[u8],
        call: impl FnOnce(&Inner, &[u8]) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        let path = path.to_vec();
        self.run(&self.names, move |inner| {
            inner.refresh_names(&path);
            inner.traffic.by_path.count(call(inner, &path))
        })
    }

    /// Like [`Self::run_on_path`], for a lookup that leads to no removal or drop. A name that is
    /// missing from an anchored directory needs no check, because that directory had its identity.
    fn answer_lookup<T: Send + 'static>(
        &self,
        path: &[u8],
        lookup: impl FnOnce(&Inner, &[u8]) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        const MISSING: BfsError = BfsError::Errno(libc::ENOENT);
        let answer = self.run_on_path(path, move |inner, path| match lookup(inner, path) {
            Err(MISSING) if is_anchored(path) => Ok(None),
            found => found.map(Some),
        });
        Box::pin(async move { answer.await?.ok_or(MISSING) })
    }

    /// Runs a metadata barrier. `None` stands for all changes.
    fn commit(&self, touched: Option<Vec<Touched>>) -> BfsFuture<()> {
        let request = self.inner.barrier.ticket();
        self.run(&self.barriers, move |inner| inner.commit_metadata(request, touched.as_deref()))
    }

    fn is_lustre(&self) -> bool {
        self.inner.root().identity.mount.is_lustre()
    }

    /// Like [`Self::run`], for a call that changes a file or a name.
    fn change<T: Send + 'static>(
        &self,
        pool: &ThreadPool,
        call: impl FnOnce(&Inner) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        self.run(pool, move |inner| {
            let _change = inner.changes.begin()?;
            call(inner)
        })
    }

    /// Like [`Self::change`], for a call on `path`.
    fn change_on_path<T: Send + 'static>(
        &self,
        path: &[u8],
        call: impl FnOnce(&Inner, &[u8]) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        self.run_on_path(path, move |inner, path| {
            let _change = inner.changes.begin()?;
            call(inner, path)
        })
    }

    /// Submits `call` to `pool` immediately. The call runs even if the future is dropped.
    ///
    /// An errno is trusted only if the file system is still the BFS. See invariant 11 (BFS
    /// identity). The same thread runs that check, because a second round trip to the pool would
    /// cost more than the check.
    fn submit<T: Send + 'static>(
        &self,
        pool: &ThreadPool,
        call: impl FnOnce(&Inner) -> Result<T, BfsError> + Send + 'static,
    ) -> BfsFuture<T> {
        let inner = self.inner.clone();
        let completion = pool.run(move || {
            let root_before = inner.root();
            let result = call(&inner);
            if let Err(BfsError::Errno(errno)) = result {
                inner.confirm(errno, &root_before)?;
                inner.require_unchanged(&root_before)?;
            }
            result
        });
        Box::pin(async move {
            completion.await.unwrap_or_else(|error| Err(BfsError::Unavailable(error.to_string())))
        })
    }
}

impl Inner {
    fn root(&self) -> Arc<Root> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the root if its files have their recorded identities.
    fn identified_root(&self) -> Result<Arc<Root>, BfsError> {
        let root = self.root();
        if root.identity.verdict.scheme().is_ok() {
            return Ok(root);
        }
        // An administrator may have adopted the files, or mounted the original ones.
        self.check()?;
        let root = self.root();
        root.identity.verdict.scheme().map(|_| root)
    }

    /// Fails if `before` is no longer the root.
    fn require_unchanged(&self, before: &Arc<Root>) -> Result<(), BfsError> {
        let root = self.root();
        if Arc::ptr_eq(before, &root) {
            return Ok(());
        }
        root.identity.verdict.scheme()?;
        Err(BfsError::Unavailable("it was remounted during the operation".into()))
    }

    /// Runs a call whose success also leads to a conclusion about a file. After a restore in place,
    /// a lookup succeeds with a new handle, and the file would be served without its dirty data.
    fn verified<T>(&self, call: impl FnOnce() -> Result<T, BfsError>) -> Result<T, BfsError> {
        let root = self.root();
        let result = call()?;
        self.verify(&root).map(|()| result)
    }

    /// Fails if `root` was replaced, or its files no longer have their identities.
    fn verify(&self, root: &Arc<Root>) -> Result<(), BfsError> {
        if !root.identity.is_untouched() {
            self.check()?;
        }
        self.require_unchanged(root)
    }

    /// Tests that this process can open a file by its handle.
    fn test_handles(&self) -> Result<(), SetupError> {
        let root = self.root();
        if root.identity.verdict.scheme().is_err() {
            return Ok(());
        }
        let opened = root
            .open_private(identity::record::NAME, libc::O_PATH)
            .and_then(|fd| self.bfs_handle(&fd))
            .and_then(|bfs_handle| self.open_by_handle(&root, &bfs_handle, libc::O_RDONLY));
        opened.map(drop).map_err(|error| match error {
            BfsError::Errno(libc::EPERM) => {
                SetupError::Privileges { missing: "open_by_handle_at is not permitted".into() }
            }
            error => SetupError::Open { path: display_path(&self.path), error },
        })
    }

    /// Checks that `errno` came from the BFS. A missing name, attribute or file is the common case, and
    /// needs only the evidence that `root` is still mounted and has not been restored.
    fn confirm(&self, errno: i32, root: &Root) -> Result<(), BfsError> {
        if !matches!(errno, libc::ENOENT | libc::ENODATA | libc::ESTALE) {
            return self.recheck();
        }
        if self.is_still_mounted(root) { Ok(()) } else { self.check() }
    }

    fn is_still_mounted(&self, root: &Root) -> bool {
        self.passed_check.load(Ordering::SeqCst) && root.identity.is_current_at(root, &self.path)
    }

    /// Like [`Self::check`], but takes two calls if neither the marker nor the identity file has changed.
    fn recheck(&self) -> Result<(), BfsError> {
        let root = self.root();
        if root.last_check.still_holds() && self.is_still_mounted(&root) {
            return Ok(());
        }
        self.check()
    }

    /// Checks invariant 11: the path must lead to the held root, and the root must have this
    /// cluster's marker. If the file system was remounted or the verdict on its identities has
    /// changed, a new root replaces the old one. A negative verdict is not an error here, because
    /// lock files must work regardless.
    fn check(&self) -> Result<(), BfsError> {
        let result = self.check_marker();
        self.passed_check.store(result.is_ok(), Ordering::SeqCst);
        result
    }

    fn check_marker(&self) -> Result<(), BfsError> {
        let lost =
            |why: String| BfsError::Unavailable(format!("{}: {why}", display_path(&self.path)));
        let held = self.root();
        let there = Root::open(&self.path, self.files_max);
        let mut there = there.map_err(|error| {
            lost(format!("cannot open .burstbay there, so it may be unmounted: {error}"))
        })?;
        let use_other = !held.same_as(&there);
        let checked = if use_other { &there } else { &*held };
        let unreadable_marker = |error| lost(format!("cannot read the marker file: {error}"));
        let marker_state = checked.last_check.observe(checked).map_err(unreadable_marker)?;
        let bytes = checked.marker().map_err(unreadable_marker)?;
        let uuid = marker::decode(&bytes)
            .map_err(|error| lost(format!("invalid marker file: {error}")))?;
        if uuid != self.uuid {
            return Err(lost("another cluster's file system is mounted here".into()));
        }
        if let (Some(ours), Ok(marker)) = (self.cluster.get(), marker::decode_marker(&bytes))
            && marker.owner.admit(*ours).is_err()
        {
            return Err(lost("another cluster has taken it over".into()));
        }
        let unreadable = |error| match error {
            BfsError::Unavailable(why) => lost(why),
            error => lost(format!("cannot read the identity file: {error}")),
        };
        if !use_other
            && (held.identity.is_current(&held)
                || held.identity.still_holds(&held).map_err(unreadable)?)
        {
            held.last_check.record(marker_state);
            return Ok(());
        }
        there.identity = RootIdentity::of(&there).map_err(unreadable)?;
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have installed a root meanwhile.
        if Arc::ptr_eq(&current, &held) {
            match (held.identity.verdict.scheme(), there.identity.verdict.scheme()) {
                (Ok(_), Err(error)) => tracing::error!(%error, "refusing to serve files"),
                (Err(_), Ok(_)) => tracing::info!("file identities are valid again"),
                _ => {}
            }
            *current = Arc::new(there);
        }
        Ok(())
    }

    fn statvfs(&self) -> Result<Space, BfsError> {
        let raw = rustix::fs::fstatvfs(&self.root().fd)?;
        Ok(Space {
            block_bytes: raw.f_frsize,
            blocks: raw.f_blocks,
            free: raw.f_bavail,
            reserved: raw.f_bfree.saturating_sub(raw.f_bavail),
            files: raw.f_files,
            files_free: raw.f_favail,
            name_max: u32::try_from(raw.f_namemax).unwrap_or(255),
        })
    }
}

impl Bfs for PosixBfs {
    fn check(&self) -> BfsFuture<()> {
        self.submit(&self.data, |inner| {
            inner.recheck()?;
            inner.root().identity.verdict.scheme().map(drop)
        })
    }

    fn passed_last_check(&self) -> bool {
        self.inner.passed_check.load(Ordering::SeqCst)
    }

    fn checks_errors(&self) -> bool {
        true
    }

    fn uuid(&self) -> [u8; 16] {
        self.inner.uuid
    }

    fn mount_point(&self) -> Option<&str> {
        self.inner.path.to_str()
    }

    fn is_single_user(&self) -> bool {
        single_user::is_single_user()
    }

    fn server_uid(&self) -> u32 {
        rustix::process::geteuid().as_raw()
    }

    fn may_have_links(&self, path: &[u8]) -> BfsFuture<bool> {
        self.run_on_path(path, Inner::may_have_links)
    }

    fn properties(&self) -> BfsProperties {
        self.inner.root().identity.properties
    }

    fn calls(&self) -> BfsCalls {
        let pools = [&self.names, &self.data, &self.barriers];
        let of = pools.map(ThreadPool::stats);
        let took: Duration = of.iter().map(|pool| pool.worked).sum();
        BfsCalls {
            count: of.iter().map(|pool| pool.completed).sum(),
            took_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
            in_flight: of.iter().map(|pool| (pool.running + pool.queued) as u64).sum(),
            oldest: of.iter().filter_map(|pool| pool.oldest_running).max().unwrap_or_default(),
            blocked: pools
                .into_iter()
                .filter_map(ThreadPool::blocked_for)
                .max()
                .unwrap_or_default(),
        }
    }

    fn traffic(&self) -> BfsTraffic {
        BfsTraffic {
            path: self.inner.path.to_string_lossy().into_owned(),
            kind: self.inner.root().identity.mount.kind.clone(),
            in_flight: self.calls().in_flight,
            ..self.inner.traffic.counters()
        }
    }

    fn hold_lock(&self, process: ProcessId) -> BfsFuture<()> {
        self.submit(&self.data, move |inner| inner.hold_lock(process))
    }

    fn inspect_lock(&self, process: ProcessId) -> BfsFuture<super::LockStatus> {
        self.submit(&self.data, move |inner| inner.inspect_lock(process))
    }

    fn remove_lock(&self, process: ProcessId) -> BfsFuture<()> {
        self.submit(&self.names, move |inner| inner.remove_lock(process))
    }

    fn post_down_notice(&self, process: ProcessId) -> BfsFuture<()> {
        self.submit(&self.names, move |inner| inner.post_down_notice(process))
    }

    fn has_down_notice(&self, process: ProcessId) -> BfsFuture<bool> {
        self.submit(&self.names, move |inner| inner.has_down_notice(process))
    }

    fn probe(&self) -> BfsFuture<()> {
        self.submit(&self.probes, |inner| {
            inner.check()?;
            inner.root().identity.verdict.scheme()?;
            inner.statvfs().map(drop)
        })
    }

    fn probe_writes(&self, node: NodeId) -> BfsFuture<()> {
        self.submit(&self.probes, move |inner| inner.probe_writes(node))
    }

    fn node_record(&self, node: NodeId) -> BfsFuture<Option<crate::ownership::NodeRecord>> {
        self.submit(&self.names, move |inner| {
            let record = OwnershipFiles::new(&inner.path).record(node.0);
            record.map_err(|error| BfsError::Unavailable(error.to_string()))
        })
    }

    fn retire(&self) {
        self.inner.changes.retire();
    }

    fn drain_changes(&self) -> BfsFuture<()> {
        self.submit(&self.exit, |inner| {
            inner.changes.drain();
            Ok(())
        })
    }

    fn flush_writes(&self) -> BfsFuture<()> {
        self.submit(&self.exit, |inner| {
            inner.flush_writes();
            Ok(())
        })
    }

    fn create_private(&self, name: &str, writer: ProcessId, bytes: Vec<u8>) -> BfsFuture<()> {
        let name = name.to_owned();
        self.submit(&self.data, move |inner| inner.create_private(&name, writer, &bytes))
    }

    fn read_private(&self, name: &str) -> BfsFuture<Option<Vec<u8>>> {
        let name = name.to_owned();
        self.submit(&self.data, move |inner| inner.read_private(&name))
    }

    fn write_note(&self, name: &str, bytes: Vec<u8>) -> BfsFuture<()> {
        let name = name.to_owned();
        self.submit(&self.notes, move |inner| inner.write_note(&name, &bytes))
    }

    fn read_note(&self, name: &str) -> BfsFuture<Option<Vec<u8>>> {
        let name = name.to_owned();
        self.submit(&self.notes, move |inner| inner.read_note(&name))
    }

    fn remove_note(&self, name: &str) -> BfsFuture<bool> {
        let name = name.to_owned();
        self.submit(&self.notes, move |inner| inner.remove_note(&name))
    }

    fn commit_metadata(&self) -> BfsFuture<()> {
        self.commit(None)
    }

    fn commit_touched(&self, touched: Vec<Touched>) -> BfsFuture<()> {
        self.commit(Some(touched))
    }

    fn prepare_layout(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.change(&self.data, move |inner| inner.prepare_layout(&bfs_handle))
    }

    fn create_for(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
        destination: Destination,
    ) -> BfsFuture<FoundFile> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| {
            let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL;
            let is_directory = mode & libc::S_IFMT == libc::S_IFDIR;
            let created = inner.verified(|| {
                if inner.root().identity.mount.is_lustre() {
                    inner.create_with_layout(&caller, path, mode, &destination)
                } else if is_directory {
                    inner.mkdir(&caller, path, mode)
                } else {
                    inner.open(&caller, path, flags, mode)
                }
            });
            if is_directory {
                return created;
            }
            inner.traffic.count_open(flags, created).inspect(|found| inner.publish(found))
        })
    }

    fn move_by_link(&self, from: &[u8], to: &[u8]) -> BfsFuture<()> {
        let to = to.to_vec();
        self.change_on_path(from, move |inner, from| {
            inner.move_by_link(from, &to)?;
            inner.track_move(&Credentials::default(), &to);
            Ok(())
        })
    }

    fn lookup(&self, caller: &Credentials, path: &[u8], no_follow: bool) -> BfsFuture<FoundFile> {
        let caller = caller.clone();
        self.run_on_path(path, move |inner, path| {
            let lookup = || inner.lookup(&caller, path, no_follow);
            // A restored file does not open by its old handle.
            if is_handle(path) { lookup() } else { inner.verified(lookup) }
        })
    }

    fn lookup_with_xattrs(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> BfsFuture<(FoundFile, Option<Vec<u8>>)> {
        let caller = caller.clone();
        self.answer_lookup(path, move |inner, path| {
            inner.lookup_with_xattrs(&caller, path, no_follow)
        })
    }

    fn lookup_for_reader(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<ReaderLookup> {
        let caller = caller.clone();
        self.answer_lookup(path, move |inner, path| {
            inner.verified(|| inner.lookup_for_reader(&caller, path))
        })
    }

    fn open(
        &self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> BfsFuture<FoundFile> {
        let caller = caller.clone();
        self.run_on_path(path, move |inner, path| {
            let _change =
                (flags & libc::O_CREAT != 0).then(|| inner.changes.begin()).transpose()?;
            let opened = inner.verified(|| inner.open(&caller, path, flags, mode));
            let found = inner.traffic.count_open(flags, opened)?;
            inner.publish(&found);
            Ok(found)
        })
    }

    fn mkdir(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<FoundFile> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| inner.mkdir(&caller, path, mode))
    }

    fn make(&self, caller: &Credentials, path: &[u8], entry: NewEntry) -> BfsFuture<FoundFile> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| inner.make(&caller, path, &entry))
    }

    fn readlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Vec<u8>> {
        let caller = caller.clone();
        self.run_on_path(path, move |inner, path| inner.readlink(&caller, path))
    }

    fn xattr(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
        call: XattrCall,
    ) -> BfsFuture<Vec<u8>> {
        let caller = caller.clone();
        self.run_on_path(path, move |inner, path| {
            let is_change = matches!(call, XattrCall::Set { .. } | XattrCall::Remove { .. });
            let _change = is_change.then(|| inner.changes.begin()).transpose()?;
            inner.xattr(&caller, path, no_follow, &call)
        })
    }

    fn rmdir(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| {
            let remove = || inner.remove(&caller, path, libc::AT_REMOVEDIR, None).map(drop);
            inner.track_rmdir(&caller, path, remove)
        })
    }

    fn unlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Option<u64>> {
        self.run_unlink(caller, path, None)
    }

    fn rename(
        &self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
    ) -> BfsFuture<Option<u64>> {
        self.run_rename(caller, [from, to], flags, None)
    }

    fn remove_expected(
        &self,
        caller: &Credentials,
        from: Option<&[u8]>,
        path: &[u8],
        file: &BfsHandle,
        inode: u64,
    ) -> BfsFuture<Option<u64>> {
        let expected = Some(Victim { bfs_handle: file.clone(), inode });
        match from {
            Some(from) => self.run_rename(caller, [from, path], 0, expected),
            None => self.run_unlink(caller, path, expected),
        }
    }

    fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> BfsFuture<DirPage> {
        let (caller, after) = (caller.clone(), after.to_vec());
        self.run_on_path(path, move |inner, path| inner.readdir(&caller, path, &after, limit))
    }

    fn chmod(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| inner.chmod(&caller, path, mode))
    }

    fn chown(
        &self,
        caller: &Credentials,
        path: &[u8],
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> BfsFuture<()> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| inner.chown(&caller, path, uid, gid))
    }

    fn utimens(&self, caller: &Credentials, path: &[u8], times: Times) -> BfsFuture<()> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| inner.utimens(&caller, path, times))
    }

    fn touch(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| inner.touch(&caller, path))
    }

    fn access(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let caller = caller.clone();
        self.run_on_path(path, move |inner, path| inner.access(&caller, path, mode))
    }

    fn clear_set_id(&self, bfs_handle: &BfsHandle) -> BfsFuture<Attributes> {
        let bfs_handle = bfs_handle.clone();
        self.change(&self.names, move |inner| inner.clear_set_id(&bfs_handle))
    }

    fn statvfs(&self) -> BfsFuture<Space> {
        self.run(&self.names, Inner::statvfs)
    }

    fn link_hidden(&self, bfs_handle: &BfsHandle, name: &str, path: &[u8]) -> BfsFuture<()> {
        let (bfs_handle, name, path) = (bfs_handle.clone(), name.to_owned(), path.to_vec());
        self.change(&self.names, move |inner| inner.link_hidden(&bfs_handle, &name, &path))
    }

    fn hidden_file(&self, name: &str) -> BfsFuture<Option<Attributes>> {
        let name = name.to_owned();
        self.run(&self.names, move |inner| {
            inner.refresh_hidden_names();
            let root = inner.root();
            let file = hidden::hidden_file(&root, &name)?;
            // Data is dropped only for a hidden link that exists, and most files have none.
            if file.is_some() {
                inner.verify(&root)?;
            }
            Ok(file)
        })
    }

    fn remove_hidden(&self, name: &str) -> BfsFuture<()> {
        let name = name.to_owned();
        self.change(&self.names, move |inner| {
            inner.refresh_hidden_names();
            if !inner.may_have_hidden(&name)? {
                return Ok(());
            }
            inner.track_hidden_removal(&name, || inner.remove_hidden(&name))
        })
    }

    fn stat(&self, bfs_handle: &BfsHandle) -> BfsFuture<Attributes> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.traffic.stat.count(inner.stat(&bfs_handle)))
    }

    fn path_of(&self, bfs_handle: &BfsHandle) -> BfsFuture<Option<Vec<u8>>> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.names, move |inner| inner.path_of(&bfs_handle))
    }

    fn location_of(&self, bfs_handle: &BfsHandle) -> Option<Vec<u8>> {
        self.inner.location_of(bfs_handle)
    }

    fn suggest_location(&self, bfs_handle: &BfsHandle, location: &[u8]) {
        self.inner.suggest_location(bfs_handle, location);
    }

    fn next_data(&self, bfs_handle: &BfsHandle, offset: u64) -> BfsFuture<Option<Range<u64>>> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.next_data(&bfs_handle, offset))
    }

    fn read(&self, bfs_handle: &BfsHandle, offset: u64, buf: BufMut) -> BfsFuture<(BufMut, usize)> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| {
            inner.traffic.read.count_transfer(inner.read(&bfs_handle, offset, buf), |(_, len)| *len)
        })
    }

    fn write(&self, bfs_handle: &BfsHandle, extents: Vec<(u64, Buf)>) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.change(&self.data, move |inner| {
            let bytes = extents.iter().map(|(_, buf)| buf.len()).sum();
            inner.traffic.write.count_transfer(inner.write(&bfs_handle, &extents), |()| bytes)
        })
    }

    fn fsync(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let file = bfs_handle.clone();
        let data = self.run(&self.data, move |inner| inner.traffic.fsync.count(inner.fsync(&file)));
        if !self.is_lustre() {
            return data;
        }
        // Lustre's fsync reaches the MDT at most once for each cached inode. A power cut could then
        // undo a later change of the layout, and with it the data in the new stripes.
        let file = bfs_handle.clone();
        let written = self.inner.written_objects.take(&file);
        let request = self.inner.barrier.ticket();
        let inode = self.run(&self.barriers, move |inner| {
            inner.commit_metadata(request, Some(&[Touched::File(file.clone())]))?;
            written.map_or(Ok(()), |written| inner.check_objects(&file, &written))
        });
        Box::pin(async move { data.await.and(inode.await) })
    }

    fn release(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.submit(&self.data, move |inner| {
            // The close can be a request, so it follows the release of the cache's lock.
            let evicted = inner.root().files().evict_writable(&bfs_handle);
            drop(evicted);
            Ok(())
        })
    }

    fn forget(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.submit(&self.data, move |inner| inner.forget(&bfs_handle))
    }

    fn release_deleted(&self) -> BfsFuture<()> {
        self.submit(&self.data, |inner| {
            inner.release_deleted();
            // Calls on a detached mount keep succeeding, so only this check notices a new one.
            inner.check()?;
            inner.maintain_locator();
            Ok(())
        })
    }

    fn fsync_name(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.fsync_name(&bfs_handle))
    }

    fn fsync_names(
        &self,
        directory: &[u8],
        files: Vec<(Vec<u8>, BfsHandle)>,
    ) -> BfsFuture<Vec<bool>> {
        let directory = directory.to_vec();
        self.run(&self.data, move |inner| inner.fsync_names(&directory, &files))
    }

    fn fsync_removals(&self, directory: Option<&[u8]>) -> BfsFuture<bool> {
        let directory = directory.map(<[u8]>::to_vec);
        self.run(&self.data, move |inner| {
            inner.verified(|| inner.fsync_removals(directory.as_deref()))
        })
    }

    fn check_writable(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.run(&self.data, move |inner| inner.check_writable(&bfs_handle))
    }

    fn truncate(&self, bfs_handle: &BfsHandle, size: u64) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.change(&self.data, move |inner| {
            inner.traffic.truncate.count(inner.truncate(&bfs_handle, size))
        })
    }

    fn set_times(&self, bfs_handle: &BfsHandle, times: Times) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.change(&self.data, move |inner| inner.set_times(&bfs_handle, times))
    }
}
