//! A simulated backing file system (BFS). It outlives the servers that use it and fails as real
//! ones do.
//!
//! Each call runs in a task of the file system, not of the caller. It therefore continues, and can
//! complete late, after the caller has timed out or was killed; see invariant 10 (fencing). Tests
//! inject faults and out-of-band changes, and inspect the fault counts and the final contents.

mod external;
mod hosts;
mod locks;
mod personality;
mod tree;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::{Attributes, BfsHandle, Credentials, Space};
use bb_proto::{Fid, NodeId};
use bb_runtime::sync::Notify;
use bb_runtime::{Buf, BufMut, Instant, Rt};
use bb_server::bfs::ownership::NodeRecord;
use bb_server::bfs::{
    Bfs, BfsCalls, BfsError, BfsFuture, BfsProperties, DirPage, FoundFile, LockStatus, NewEntry,
    Times, XattrCall,
};
use bb_server::files::context::fid_of;
use bb_server::process_id::ProcessId;
use futures_channel::oneshot;

pub(crate) use self::external::Listed;
use self::hosts::Host;
use self::locks::Locks;
pub use self::personality::{EVICTION_TIME, HandleShape, Personality};
use self::tree::Tree;
pub(crate) use self::tree::history::{History, Object, Snapshot};

/// Fault rates, in parts per million of calls, and latencies.
#[derive(Clone, Copy, Debug, Default)]
pub struct BfsFaults {
    /// EIO. Half of these errors are returned after the call has taken effect.
    pub io_error_ppm: u64,
    /// ENOENT for an existing entry, as when a lookup loses a race inside the file system.
    pub race_ppm: u64,
    /// ESTALE from a call by handle for an existing file, as when Linux cannot decode the handle.
    pub stale_ppm: u64,
    /// The call hangs for up to `hang_max` and then executes.
    pub hang_ppm: u64,
    /// The longest hang.
    pub hang_max: Duration,
    /// The longest latency of an ordinary call.
    pub latency_max: Duration,
}

/// How often each fault occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BfsFaultCounts {
    /// Total calls.
    pub calls: u64,
    /// EIO before the call took effect.
    pub io_errors: u64,
    /// EIO after the call took effect.
    pub io_errors_late: u64,
    /// ENOENT for an existing entry.
    pub races: u64,
    /// Calls that hung.
    pub hung: u64,
    /// Calls that took effect after their process was killed.
    pub completed_after_kill: u64,
    /// Calls that failed with ENOSPC.
    pub no_space: u64,
    /// Calls made while the file system was unmounted.
    pub unmounted: u64,
    /// Files that lost unflushed data, or their last size or time change, in a power cut.
    pub lost_at_power_cut: u64,
    /// Changes of directory entries that a power cut undid.
    pub names_lost_at_power_cut: u64,
    /// Injected ESTALE errors.
    pub stale: u64,
    /// Metadata barriers, which replace the ineffective directory fsyncs.
    pub barriers: u64,
    /// Files that a direct rename made unreachable by handle.
    pub handles_invalidated: u64,
    /// Replacements of the file system by a copy.
    pub replaced: u64,
    /// Mounts with node-local locks.
    pub local_lock_mounts: u64,
    /// Evictions of running hosts.
    pub evictions: u64,
    /// Locks that outlasted a power loss.
    pub lingering_locks: u64,
    /// Direct rewrites that kept the mtime, or fell into the same second as the last change.
    pub disguised_rewrites: u64,
    /// Hidden links that could not be made in the private directory.
    pub cross_project_links: u64,
}

/// An event that can explain an error seen by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BfsFault {
    /// A call failed with EIO.
    IoError,
    /// A lookup missed an existing entry.
    Race,
    /// A call by handle failed with ESTALE, although the file may exist.
    Stale,
    /// A call failed with ENOSPC.
    NoSpace,
    /// A call reached the bare mount point instead of the file system.
    Unmounted,
    /// The file system was mounted again.
    Remounted,
}

/// Which faults can affect a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    /// It can miss an existing entry.
    Lookup,
    /// It can fail with ESTALE.
    ByHandle,
    /// As `ByHandle`, and it writes file data.
    Write,
    /// It works on a replaced file system.
    Lock,
    /// It succeeds on a replaced file system, with a wrong result.
    Unchecked,
    Other,
}

/// Gives a restored file an identity that no original file has.
const RESTORED_BIRTH_NS: i64 = -1;

struct Shared {
    rt: Rt,
    busy_hosts_max: Cell<usize>,
    uuid: [u8; 16],
    tree: RefCell<Tree>,
    /// The directory tree under the mount point, visible while the file system is unmounted.
    mount_point: RefCell<Tree>,
    mounted: Cell<bool>,
    faults: Cell<BfsFaults>,
    /// The number of one call, and its delay.
    delayed: Cell<(u64, Duration)>,
    counts: Cell<BfsFaultCounts>,
    replaced: Cell<bool>,
    locks: RefCell<Locks>,
    hosts: RefCell<BTreeMap<usize, Rc<Host>>>,
    node_records: RefCell<BTreeMap<u32, NodeRecord>>,
    notes: RefCell<BTreeMap<String, Vec<u8>>>,
    /// The source of choices that must not disturb the run's main random sequence.
    random: RefCell<fastrand::Rng>,
    /// When each fault last affected a call.
    last: RefCell<BTreeMap<BfsFault, Instant>>,
}

/// A server process as the file system sees it. It is alive until it was killed and its last call
/// has completed.
#[derive(Default)]
struct ProcessState {
    host: usize,
    /// If its host has lost power: when the file system releases its lock.
    evicted_at: Cell<Option<Instant>>,
    killed: Cell<bool>,
    /// When each call in flight began, by its number.
    calls: RefCell<BTreeMap<u64, Instant>>,
    calls_begun: Cell<u64>,
    /// The total duration of the completed calls.
    took: Cell<Duration>,
    call_ended: Notify,
    /// Each change in flight holds a reference.
    changes: Rc<()>,
    is_retired: Cell<bool>,
    passed_check: Cell<bool>,
}

/// The simulated file system. Clones share its state, which survives server restarts.
#[derive(Clone)]
pub struct SimBfs {
    shared: Rc<Shared>,
}

impl SimBfs {
    /// Stores the record of a server that has started.
    pub(crate) fn write_node_record(&self, record: NodeRecord) {
        self.shared.node_records.borrow_mut().insert(record.node, record);
    }

    /// Removes a node's record, as an operator does to let it start from an old copy of its disks.
    pub fn remove_node_record(&self, node: u32) {
        self.shared.node_records.borrow_mut().remove(&node);
    }

    /// The names of the servers' notes.
    pub fn note_names(&self) -> Vec<String> {
        self.shared.notes.borrow().keys().cloned().collect()
    }

    /// Creates an empty file system. Its calls run in their own task domain.
    pub fn new(rt: &Rt, uuid: [u8; 16]) -> Self {
        Self {
            shared: Rc::new(Shared {
                rt: rt.new_domain(),
                busy_hosts_max: Cell::new(0),
                uuid,
                tree: RefCell::new(Tree::new(uuid)),
                mount_point: RefCell::new(Tree::new([0; 16])),
                mounted: Cell::new(true),
                faults: Cell::default(),
                delayed: Cell::default(),
                counts: Cell::default(),
                replaced: Cell::new(false),
                locks: RefCell::default(),
                hosts: RefCell::default(),
                node_records: RefCell::default(),
                notes: RefCell::default(),
                random: RefCell::new(fastrand::Rng::with_seed(0)),
                last: RefCell::default(),
            }),
        }
    }

    /// Starts to record the servers' changes of names and permissions.
    pub(crate) fn keep_history(&self) -> Rc<RefCell<History>> {
        let mut tree = self.shared.tree.borrow_mut();
        let history = tree.history.insert(Rc::default()).clone();
        tree.record();
        history
    }

    /// Creates the handle for one server process on the first host. Dropping it or calling
    /// [`SimProcess::kill`] ends that process.
    pub fn process(&self) -> Rc<SimProcess> {
        self.process_on(0)
    }

    /// Like [`SimBfs::process`], on any host.
    pub fn process_on(&self, host: usize) -> Rc<SimProcess> {
        let process_state = Rc::new(ProcessState { host, ..ProcessState::default() });
        Rc::new(SimProcess { shared: self.shared.clone(), process_state })
    }

    /// Seeds the file system's own random sequence, and draws its personality from it.
    pub fn draw_personality(&self, seed: u64) {
        // The executor's generator is of the same kind and has the same seed.
        let mut random = fastrand::Rng::with_seed(!seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        self.set_personality(Personality::draw(&mut random));
        self.shared.random.replace(random);
    }

    /// Sets the personality. Existing files keep their handles.
    pub fn set_personality(&self, personality: Personality) {
        self.shared.tree.borrow_mut().personality = personality;
    }

    /// The personality.
    pub fn personality(&self) -> Personality {
        self.shared.personality()
    }

    /// A number below `bound` from the file system's own random sequence.
    pub fn draw(&self, bound: u64) -> u64 {
        self.shared.random.borrow_mut().u64(..bound)
    }

    /// Whether a host that has lost power still holds a lock.
    pub fn has_lingering_lock(&self) -> bool {
        self.shared.locks.borrow().has_lingering_lock(self.shared.rt.now())
    }

    /// Releases the locks of hosts that have lost power, now and in future.
    pub fn evict_dead_hosts(&self) {
        self.set_personality(Personality { evicts_slowly: false, ..self.personality() });
        self.shared.locks.borrow().evict_dead_hosts();
    }

    /// Sets the fault rates for future calls.
    pub fn set_faults(&self, faults: BfsFaults) {
        self.shared.faults.set(faults);
    }

    /// Delays the call that follows the next `skipped` ones.
    pub fn delay_call(&self, skipped: u64, delay: Duration) {
        self.shared.delayed.set((self.counts().calls + skipped + 1, delay));
    }

    /// How often each fault occurred.
    pub fn counts(&self) -> BfsFaultCounts {
        self.shared.counts.get()
    }

    /// Whether `fault` has affected a call at or after `since`.
    pub fn has_occurred(&self, fault: BfsFault, since: Instant) -> bool {
        self.shared.last.borrow().get(&fault).is_some_and(|last| *last >= since)
    }

    /// Whether the file system is mounted.
    pub fn is_mounted(&self) -> bool {
        self.shared.mounted.get()
    }

    /// Mounts or unmounts the file system.
    pub fn set_mounted(&self, mounted: bool) {
        if mounted && !self.shared.mounted.replace(mounted) {
            self.shared.record_fault(BfsFault::Remounted);
        }
        self.shared.mounted.set(mounted);
    }

    /// Sets the total capacity for file data, in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.shared.tree.borrow_mut().capacity_bytes = bytes;
    }

    /// Simulates a power cut: each file with unflushed changes may lose them, at random.
    pub fn power_cut(&self) {
        let rt = &self.shared.rt;
        let affected = self.shared.tree.borrow_mut().power_cut(|| rt.random_below(4) > 0);
        self.shared.count(|counts| counts.lost_at_power_cut += affected);
    }

    /// Completes a power cut by undoing the namespace changes that are not durable. A random run
    /// omits this, because its oracle expects every acknowledged mkdir, rename and unlink to last.
    /// It checks [`SimBfs::has_unflushed_name`] after each close instead.
    pub fn lose_unflushed_names(&self) {
        let lost = self.shared.current_tree().roll_back();
        self.shared.count(|counts| counts.names_lost_at_power_cut += lost);
    }

    /// Whether any file has unflushed changes that a power cut could lose.
    pub fn has_unflushed_data(&self) -> bool {
        self.shared.tree.borrow().has_unflushed_data()
    }

    /// Whether the file has a directory entry that is not durable yet.
    pub fn has_unflushed_name(&self, file: Fid) -> bool {
        self.shared.tree.borrow().has_unflushed_name(|handle| fid_of(handle) == file)
    }

    /// Whether a power cut could undo an unlink of the file.
    pub fn has_unflushed_unlink(&self, file: Fid) -> bool {
        self.shared.tree.borrow().has_unflushed_unlink(|handle| fid_of(handle) == file)
    }

    /// The path and contents of every file.
    pub fn files(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.shared.tree.borrow().files()
    }

    /// The silly-rename entries in the servers' private directory.
    pub fn hidden_names(&self) -> Vec<String> {
        self.shared.tree.borrow().hidden_names()
    }

    /// Replaces the contents of a file out of band, creating it if needed.
    ///
    /// # Errors
    /// The errors of open, truncate, write and fsync.
    pub fn external_write(&self, path: &[u8], bytes: &[u8]) -> Result<(), BfsError> {
        let flags = libc::O_CREAT | libc::O_WRONLY;
        let mut tree = self.shared.current_tree();
        let found = tree.open(&Credentials::default(), path, flags, 0o666)?;
        tree.truncate(&found.bfs_handle, 0)?;
        // Sync even after ENOSPC: a power cut must not undo an out-of-band change that clients have
        // seen.
        let written = tree.write(&found.bfs_handle, 0, bytes);
        tree.fsync(&found.bfs_handle, true)?;
        let (before, after) = (found.attributes, tree.stat(&found.bfs_handle)?);
        if !found.created && (before.size, before.mtime_ns) == (after.size, after.mtime_ns) {
            self.shared.count(|counts| counts.disguised_rewrites += 1);
        }
        written
    }

    /// Removes a file out of band.
    ///
    /// # Errors
    /// The errors of unlink.
    pub fn external_remove(&self, path: &[u8]) -> Result<(), BfsError> {
        let mut tree = self.shared.current_tree();
        tree.remove(&Credentials::default(), path, false)?;
        tree.fsync_removals(None);
        Ok(())
    }
}

impl Shared {
    fn current_tree(&self) -> std::cell::RefMut<'_, Tree> {
        let tree = if self.mounted.get() { &self.tree } else { &self.mount_point };
        let mut tree = tree.borrow_mut();
        tree.now_ns = tree.personality.round(self.rt.wall().0);
        tree
    }

    fn personality(&self) -> Personality {
        self.tree.borrow().personality
    }

    fn unavailable(&self) -> Result<(), BfsError> {
        if self.mounted.get() {
            return Ok(());
        }
        Err(BfsError::Unavailable("not mounted".to_owned()))
    }

    fn count(&self, change: impl FnOnce(&mut BfsFaultCounts)) {
        let mut counts = self.counts.get();
        change(&mut counts);
        self.counts.set(counts);
    }

    fn record_fault(&self, fault: BfsFault) {
        tracing::debug!(?fault, "fault in the backing file system");
        self.last.borrow_mut().insert(fault, self.rt.now());
    }

    fn hits(&self, ppm: u64) -> bool {
        ppm > 0 && self.rt.random_below(1_000_000) < ppm
    }

    async fn wait_up_to(&self, longest: Duration) {
        let ns = u64::try_from(longest.as_nanos()).unwrap_or(u64::MAX);
        if ns > 0 {
            self.rt.sleep(Duration::from_nanos(self.rt.random_below(ns) + 1)).await;
        }
    }

    /// Executes one call, with injected latency and faults.
    async fn execute<T>(
        &self,
        process_state: &ProcessState,
        kind: CallKind,
        call: impl FnOnce(&mut Tree) -> Result<T, BfsError>,
        lose: impl FnOnce(&mut Tree),
    ) -> Result<T, BfsError> {
        let faults = self.faults.get();
        self.count(|counts| counts.calls += 1);
        let (delayed_call, delay) = self.delayed.get();
        if delayed_call == self.counts.get().calls {
            self.rt.sleep(delay).await;
        }
        self.wait_up_to(faults.latency_max).await;
        if self.hits(faults.hang_ppm) {
            self.count(|counts| counts.hung += 1);
            self.wait_up_to(faults.hang_max).await;
        }
        self.host(process_state.host).pass(kind).await?;
        if !self.mounted.get() {
            self.count(|counts| counts.unmounted += 1);
            self.record_fault(BfsFault::Unmounted);
        }
        if self.replaced.get() && !matches!(kind, CallKind::Lock | CallKind::Unchecked) {
            return Err(BfsError::Replaced("its files have new identities".to_owned()));
        }
        if matches!(kind, CallKind::ByHandle | CallKind::Write)
            && self.random.borrow_mut().u64(..1_000_000) < faults.stale_ppm
        {
            self.count(|counts| counts.stale += 1);
            self.record_fault(BfsFault::Stale);
            return Err(BfsError::Errno(libc::ESTALE));
        }
        if kind == CallKind::Lookup && self.hits(faults.race_ppm) {
            self.count(|counts| counts.races += 1);
            self.record_fault(BfsFault::Race);
            return Err(BfsError::Errno(libc::ENOENT));
        }
        let fails = self.hits(faults.io_error_ppm);
        if fails && self.rt.random_below(2) == 0 {
            self.count(|counts| counts.io_errors += 1);
            self.record_fault(BfsFault::IoError);
            lose(&mut self.current_tree());
            return Err(BfsError::Errno(libc::EIO));
        }
        if process_state.killed.get() {
            self.count(|counts| counts.completed_after_kill += 1);
        }
        let result = call(&mut self.current_tree());
        if matches!(result, Err(BfsError::Errno(libc::ENOSPC))) {
            self.count(|counts| counts.no_space += 1);
            self.record_fault(BfsFault::NoSpace);
        }
        if fails {
            self.count(|counts| counts.io_errors_late += 1);
            self.record_fault(BfsFault::IoError);
            return Err(BfsError::Errno(libc::EIO));
        }
        result
    }
}

/// The file system as one server process sees it.
pub struct SimProcess {
    shared: Rc<Shared>,
    process_state: Rc<ProcessState>,
}

impl SimProcess {
    /// Marks the process as killed. Its calls in flight continue, and its lock is held until the
    /// last one completes.
    pub fn kill(&self) {
        self.process_state.killed.set(true);
    }

    /// Cuts the power of the process's host. See [`Personality::evicts_slowly`].
    pub fn lose_power(&self) {
        let shared = &self.shared;
        self.host().lose_power();
        if std::mem::take(&mut shared.tree.borrow_mut().personality.evicts_slowly) {
            self.process_state.evicted_at.set(Some(shared.rt.now() + EVICTION_TIME));
            shared.count(|counts| counts.lingering_locks += 1);
        }
    }

    fn host(&self) -> Rc<Host> {
        self.shared.host(self.process_state.host)
    }

    fn call<T: 'static>(
        &self,
        kind: CallKind,
        call: impl FnOnce(&mut Tree) -> Result<T, BfsError> + 'static,
    ) -> BfsFuture<T> {
        self.call_or(kind, call, |_| ())
    }

    /// Like `call`, for a change of a file or a name.
    fn change<T: 'static>(
        &self,
        kind: CallKind,
        call: impl FnOnce(&mut Tree) -> Result<T, BfsError> + 'static,
    ) -> BfsFuture<T> {
        if let Err(error) = self.process_state.check_active() {
            return Box::pin(std::future::ready(Err(error)));
        }
        let in_flight = self.process_state.changes.clone();
        self.call(kind, move |tree| {
            drop(in_flight);
            let result = call(tree);
            tree.record();
            result
        })
    }

    fn on_locks<T: 'static>(&self, call: impl FnOnce(&mut Locks) -> T + 'static) -> BfsFuture<T> {
        let shared = self.shared.clone();
        self.call(CallKind::Lock, move |_| {
            shared.unavailable()?;
            Ok(call(&mut shared.locks.borrow_mut()))
        })
    }

    /// Like `call`, but runs `lose` if an injected I/O error prevents the call.
    fn call_or<T: 'static>(
        &self,
        kind: CallKind,
        call: impl FnOnce(&mut Tree) -> Result<T, BfsError> + 'static,
        lose: impl FnOnce(&mut Tree) + 'static,
    ) -> BfsFuture<T> {
        let (sender, receiver) = oneshot::channel();
        let (shared, process_state) = (self.shared.clone(), self.process_state.clone());
        let (number, began) = (process_state.calls_begun.get(), shared.rt.now());
        process_state.calls_begun.set(number + 1);
        process_state.calls.borrow_mut().insert(number, began);
        drop(self.shared.rt.spawn(async move {
            let result = match shared.host(process_state.host).take_thread().await {
                Ok(()) => shared.execute(&process_state, kind, call, lose).await,
                Err(error) => Err(error),
            };
            process_state.calls.borrow_mut().remove(&number);
            process_state.took.update(|took| took + shared.rt.now().since(began));
            process_state.call_ended.notify_all();
            let result = match kind {
                CallKind::Lock => result,
                _ => process_state.check_active().and(result),
            };
            // The caller may be gone.
            let _ = sender.send(result);
        }));
        Box::pin(async move { receiver.await.unwrap_or(Err(BfsError::Errno(libc::EIO))) })
    }
}

impl Drop for SimProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Bfs for SimProcess {
    fn check(&self) -> BfsFuture<()> {
        let shared = self.shared.clone();
        let was_there = shared.mounted.get();
        if !was_there {
            shared.record_fault(BfsFault::Unmounted);
        }
        let call = self.call(CallKind::Other, move |_| {
            if was_there && shared.mounted.get() {
                Ok(())
            } else {
                Err(BfsError::Unavailable("not mounted".to_owned()))
            }
        });
        let process_state = self.process_state.clone();
        Box::pin(async move {
            let result = call.await;
            process_state.passed_check.set(result.is_ok());
            result
        })
    }

    fn passed_last_check(&self) -> bool {
        self.process_state.passed_check.get()
    }

    fn uuid(&self) -> [u8; 16] {
        self.shared.uuid
    }

    fn properties(&self) -> BfsProperties {
        let personality = self.shared.personality();
        let has_local_locks = self.shared.locks.borrow().has_local_locks(self.process_state.host);
        BfsProperties {
            timestamp_granularity_ns: personality.granularity_ns(),
            fsyncs_directories: !personality.ignores_directory_fsync,
            // Only some mounts reveal it. BeeGFS has the setting in a configuration file.
            locks_are_shared: !has_local_locks || personality.handles == HandleShape::Opaque,
            has_user_xattrs: !personality.lacks_user_xattrs,
            has_layouts: personality.ignores_directory_fsync,
            ..BfsProperties::default()
        }
    }

    fn hold_lock(&self, process: ProcessId) -> BfsFuture<()> {
        let (shared, owner) = (self.shared.clone(), self.process_state.clone());
        let host = self.host();
        self.call(CallKind::Lock, move |_| {
            shared.unavailable()?;
            host.create_file()?;
            shared.locks.borrow_mut().hold(process, &owner, shared.rt.now())
        })
    }

    fn inspect_lock(&self, process: ProcessId) -> BfsFuture<LockStatus> {
        let (shared, host) = (self.shared.clone(), self.process_state.host);
        self.call(CallKind::Lock, move |_| {
            shared.unavailable()?;
            Ok(shared.locks.borrow().inspect(process, host, shared.rt.now()))
        })
    }

    fn remove_lock(&self, process: ProcessId) -> BfsFuture<()> {
        self.on_locks(move |locks| locks.remove(process))
    }

    fn post_down_notice(&self, process: ProcessId) -> BfsFuture<()> {
        self.on_locks(move |locks| {
            locks.down_notices.insert(process);
        })
    }

    fn has_down_notice(&self, process: ProcessId) -> BfsFuture<bool> {
        self.on_locks(move |locks| locks.down_notices.contains(&process))
    }

    fn probe(&self) -> BfsFuture<()> {
        let (shared, state) = (self.shared.clone(), self.process_state.clone());
        Box::pin(async move {
            shared.execute(&state, CallKind::Other, |_| shared.unavailable(), |_| ()).await
        })
    }

    fn node_record(&self, node: NodeId) -> BfsFuture<Option<NodeRecord>> {
        let record = self.shared.node_records.borrow().get(&node.0).cloned();
        Box::pin(std::future::ready(self.shared.unavailable().map(|()| record)))
    }

    fn write_note(&self, name: &str, bytes: Vec<u8>) -> BfsFuture<()> {
        let write = |()| drop(self.shared.notes.borrow_mut().insert(name.to_owned(), bytes));
        Box::pin(std::future::ready(self.shared.unavailable().map(write)))
    }

    fn read_note(&self, name: &str) -> BfsFuture<Option<Vec<u8>>> {
        let read = |()| self.shared.notes.borrow().get(name).cloned();
        Box::pin(std::future::ready(self.shared.unavailable().map(read)))
    }

    fn remove_note(&self, name: &str) -> BfsFuture<bool> {
        let remove = |()| self.shared.notes.borrow_mut().remove(name).is_some();
        Box::pin(std::future::ready(self.shared.unavailable().map(remove)))
    }

    fn retire(&self) {
        self.process_state.is_retired.set(true);
    }

    fn drain_changes(&self) -> BfsFuture<()> {
        let state = self.process_state.clone();
        Box::pin(async move {
            while Rc::strong_count(&state.changes) > 1 {
                state.call_ended.notified().await;
            }
            Ok(())
        })
    }

    fn flush_writes(&self) -> BfsFuture<()> {
        // A failed writeback has ended too.
        let _ = self.host().write_back(&mut self.shared.current_tree(), None);
        Box::pin(async { Ok(()) })
    }

    fn calls(&self) -> BfsCalls {
        let (state, now) = (&self.process_state, self.shared.rt.now());
        let calls = state.calls.borrow();
        BfsCalls {
            count: state.calls_begun.get() - calls.len() as u64,
            took_us: u64::try_from(state.took.get().as_micros()).unwrap_or(u64::MAX),
            in_flight: calls.len() as u64,
            oldest: calls.values().next().map_or(Duration::ZERO, |began| now.since(*began)),
            blocked: self.host().pool_blocked_at.get().map_or(Duration::ZERO, |at| now.since(at)),
        }
    }

    fn lookup(&self, caller: &Credentials, path: &[u8], no_follow: bool) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.call(CallKind::Lookup, move |tree| tree.lookup(&caller, &path, !no_follow))
    }

    /// Unlike a real server, this one never notices a restore here.
    fn lookup_with_xattrs(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> BfsFuture<(FoundFile, Option<Vec<u8>>)> {
        let is_replaced = self.shared.replaced.get();
        let kind = if is_replaced { CallKind::Unchecked } else { CallKind::Lookup };
        let caller = caller.clone();
        let path = path.to_vec();
        self.call(kind, move |tree| {
            let mut found = tree.lookup(&caller, &path, !no_follow)?;
            if is_replaced {
                found.bfs_handle.birth_ns = RESTORED_BIRTH_NS;
            }
            Ok((found, None))
        })
    }

    fn open(
        &self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        let open = move |tree: &mut Tree| tree.open(&caller, &path, flags, mode);
        match flags & libc::O_CREAT {
            0 => self.call(CallKind::Lookup, open),
            _ => self.change(CallKind::Other, open),
        }
    }

    fn mkdir(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.mkdir(&caller, &path, mode))
    }

    fn make(&self, caller: &Credentials, path: &[u8], entry: NewEntry) -> BfsFuture<FoundFile> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.make(&caller, &path, entry))
    }

    fn readlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Vec<u8>> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.call(CallKind::Lookup, move |tree| tree.readlink(&caller, &path))
    }

    fn xattr(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
        call: XattrCall,
    ) -> BfsFuture<Vec<u8>> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| {
            let is_user =
                matches!(&call, XattrCall::Set { name, .. } if name.starts_with(b"user."));
            if is_user && tree.personality.lacks_user_xattrs {
                return Err(BfsError::Errno(libc::EOPNOTSUPP));
            }
            tree.xattr(&caller, &path, !no_follow, call)
        })
    }

    fn touch(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.set_times_to_now(&caller, &path))
    }

    fn path_of(&self, handle: &BfsHandle) -> BfsFuture<Option<Vec<u8>>> {
        let handle = handle.clone();
        self.call(CallKind::ByHandle, move |tree| tree.path_of(&handle))
    }

    fn next_data(&self, handle: &BfsHandle, offset: u64) -> BfsFuture<Option<Range<u64>>> {
        let handle = handle.clone();
        self.call(CallKind::ByHandle, move |tree| {
            Ok(Some(offset..tree.stat(&handle)?.size).filter(|data| !data.is_empty()))
        })
    }

    fn rmdir(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.remove(&caller, &path, true).map(drop))
    }

    fn unlink(&self, caller: &Credentials, path: &[u8]) -> BfsFuture<Option<u64>> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.remove(&caller, &path, false))
    }

    fn rename(
        &self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
    ) -> BfsFuture<Option<u64>> {
        let (caller, from, to) = (caller.clone(), from.to_vec(), to.to_vec());
        self.change(CallKind::Other, move |tree| {
            if flags == 0 || !tree.personality.lacks_rename_flags {
                return tree.rename(&caller, &from, &to, flags);
            }
            // The kernel looks up both names before it asks the file system.
            tree.lookup(&caller, &from, false)?;
            let is_taken =
                flags == libc::RENAME_NOREPLACE && tree.lookup(&caller, &to, false).is_ok();
            Err(BfsError::Errno(if is_taken { libc::EEXIST } else { libc::EINVAL }))
        })
    }

    fn remove_expected(
        &self,
        caller: &Credentials,
        from: Option<&[u8]>,
        path: &[u8],
        _: &BfsHandle,
        inode: u64,
    ) -> BfsFuture<Option<u64>> {
        let caller = caller.clone();
        let from = from.map(<[u8]>::to_vec);
        let path = path.to_vec();
        self.change(CallKind::Other, move |tree| {
            let found = tree.lookup(&Credentials::default(), &path, false);
            if found.is_ok_and(|found| found.attributes.inode != inode) {
                return Err(BfsError::Errno(libc::EAGAIN));
            }
            match &from {
                Some(from) => tree.rename(&caller, from, &path, 0),
                None => tree.remove(&caller, &path, false),
            }
        })
    }

    fn move_by_link(&self, from: &[u8], to: &[u8]) -> BfsFuture<()> {
        let from = from.to_vec();
        let to = to.to_vec();
        let shared = self.shared.clone();
        let process_state = self.process_state.clone();
        self.change(CallKind::Other, move |tree| {
            let server = &Credentials::default();
            if !process_state.killed.get() && !shared.hits(shared.faults.get().io_error_ppm) {
                return tree.rename(server, &from, &to, libc::RENAME_NOREPLACE).map(drop);
            }
            // The old name stays.
            let file = tree.lookup(server, &from, false)?.bfs_handle;
            tree.make(server, &to, NewEntry::HardLink { file })?;
            shared.record_fault(BfsFault::IoError);
            Err(BfsError::Errno(libc::EIO))
        })
    }

    fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> BfsFuture<DirPage> {
        let (caller, path, after) = (caller.clone(), path.to_vec(), after.to_vec());
        self.call(CallKind::Lookup, move |tree| tree.readdir(&caller, &path, &after, limit))
    }

    fn chmod(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.chmod(&caller, &path, mode))
    }

    fn chown(
        &self,
        caller: &Credentials,
        path: &[u8],
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.chown(&caller, &path, uid, gid))
    }

    fn utimens(&self, caller: &Credentials, path: &[u8], times: Times) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.change(CallKind::Other, move |tree| tree.utimens(&caller, &path, times))
    }

    fn access(&self, caller: &Credentials, path: &[u8], mode: u32) -> BfsFuture<()> {
        let (caller, path) = (caller.clone(), path.to_vec());
        self.call(CallKind::Lookup, move |tree| tree.access(&caller, &path, mode))
    }

    fn clear_set_id(&self, handle: &BfsHandle) -> BfsFuture<Attributes> {
        let handle = handle.clone();
        self.change(CallKind::ByHandle, move |tree| tree.clear_set_id(&handle))
    }

    fn statvfs(&self) -> BfsFuture<Space> {
        self.call(CallKind::Other, |tree| {
            let block_bytes = 4096;
            let blocks = tree.capacity_bytes / block_bytes;
            let free = tree.capacity_bytes.saturating_sub(tree.used_bytes()) / block_bytes;
            let files = 1 << 32;
            Ok(Space {
                block_bytes,
                blocks,
                free,
                files,
                files_free: files,
                name_max: 255,
                reserved: 0,
            })
        })
    }

    fn link_hidden(&self, handle: &BfsHandle, name: &str, path: &[u8]) -> BfsFuture<()> {
        let (handle, name, path) = (handle.clone(), name.to_owned(), path.to_vec());
        let shared = self.shared.clone();
        self.change(CallKind::ByHandle, move |tree| {
            if tree.personality.has_projects && tree.hidden_file(&name).is_none() {
                // The link into the private directory fails with EXDEV. The fallback, a hidden name
                // beside `path`, is made only while `path` still names the file.
                tree.stat(&handle)?;
                shared.count(|counts| counts.cross_project_links += 1);
                let there = tree.lookup(&Credentials::default(), &path, false);
                if !there.is_ok_and(|there| there.bfs_handle == handle) {
                    return Ok(());
                }
            }
            tree.link_hidden(&handle, &name)
        })
    }

    fn hidden_file(&self, name: &str) -> BfsFuture<Option<Attributes>> {
        let name = name.to_owned();
        self.call(CallKind::Other, move |tree| Ok(tree.hidden_file(&name)))
    }

    fn remove_hidden(&self, name: &str) -> BfsFuture<()> {
        let (name, shared) = (name.to_owned(), self.shared.clone());
        self.change(CallKind::Other, move |tree| {
            // A server uses its open private directory, so it never reaches the bare mount point.
            shared.unavailable()?;
            tree.remove_hidden(&name);
            Ok(())
        })
    }

    fn stat(&self, handle: &BfsHandle) -> BfsFuture<Attributes> {
        let handle = handle.clone();
        let lag_ns = i64::from(self.host().has_stale_cache.get());
        self.call(CallKind::ByHandle, move |tree| {
            let found = tree.stat(&handle)?;
            Ok(Attributes { ctime_ns: found.ctime_ns - lag_ns, ..found })
        })
    }

    fn read(&self, handle: &BfsHandle, offset: u64, mut buf: BufMut) -> BfsFuture<(BufMut, usize)> {
        let handle = handle.clone();
        let transfer = self.shared.begin_transfer(self.process_state.host);
        let is_stale = self.host().has_stale_cache.get();
        self.call(CallKind::ByHandle, move |tree| {
            drop(transfer);
            let len = tree.read(&handle, offset, &mut buf)?;
            if is_stale {
                buf.fill(0xEE);
            }
            Ok((buf, len))
        })
    }

    fn write(&self, handle: &BfsHandle, ranges: Vec<(u64, Buf)>) -> BfsFuture<()> {
        let (handle, host) = (handle.clone(), self.host());
        let transfer = self.shared.begin_transfer(self.process_state.host);
        self.change(CallKind::Write, move |tree| {
            drop(transfer);
            ranges.iter().try_for_each(|(at, bytes)| host.write(tree, &handle, *at, bytes))
        })
    }

    fn fsync(&self, handle: &BfsHandle) -> BfsFuture<()> {
        let (handle, lost, host) = (handle.clone(), handle.clone(), self.host());
        self.call_or(
            CallKind::ByHandle,
            move |tree| {
                host.write_back(tree, Some(&handle)).and_then(|()| tree.fsync(&handle, false))
            },
            move |tree| tree.fail_writeback(&lost),
        )
    }

    fn release(&self, _: &BfsHandle) -> BfsFuture<()> {
        self.call(CallKind::Other, |_| Ok(()))
    }

    fn fsync_removals(&self, directory: Option<&[u8]>) -> BfsFuture<bool> {
        let directory = directory.map(<[u8]>::to_vec);
        self.call(CallKind::Other, move |tree| {
            let is_ignored = tree.personality.ignores_directory_fsync;
            Ok(is_ignored || tree.fsync_removals(directory.as_deref()))
        })
    }

    fn commit_metadata(&self) -> BfsFuture<()> {
        let shared = self.shared.clone();
        self.call(CallKind::Other, move |tree| {
            shared.unavailable()?;
            shared.count(|counts| counts.barriers += 1);
            tree.commit_metadata();
            Ok(())
        })
    }

    fn fsync_name(&self, handle: &BfsHandle) -> BfsFuture<()> {
        let handle = handle.clone();
        self.call(CallKind::ByHandle, move |tree| match tree.personality.ignores_directory_fsync {
            true => tree.stat(&handle).map(drop),
            false => tree.fsync(&handle, true),
        })
    }

    fn fsync_names(
        &self,
        directory: &[u8],
        files: Vec<(Vec<u8>, BfsHandle)>,
    ) -> BfsFuture<Vec<bool>> {
        let directory = directory.to_vec();
        self.call(CallKind::Other, move |tree| {
            let mut found = Vec::new();
            for (name, handle) in files {
                let path = [&directory[..], b"/", &name].concat();
                let there = tree.lookup(&Credentials::default(), &path, false);
                let is_there = there.is_ok_and(|there| there.bfs_handle == handle);
                if is_there && !tree.personality.ignores_directory_fsync {
                    tree.fsync(&handle, true)?;
                }
                found.push(is_there);
            }
            Ok(found)
        })
    }

    fn truncate(&self, handle: &BfsHandle, size: u64) -> BfsFuture<()> {
        let handle = handle.clone();
        self.change(CallKind::ByHandle, move |tree| tree.truncate(&handle, size))
    }

    fn set_times(&self, handle: &BfsHandle, times: Times) -> BfsFuture<()> {
        let handle = handle.clone();
        self.change(CallKind::ByHandle, move |tree| tree.set_times(&handle, times))
    }
}

impl ProcessState {
    fn check_active(&self) -> Result<(), BfsError> {
        if self.is_retired.get() {
            return Err(BfsError::Unavailable("the server has retired".to_owned()));
        }
        Ok(())
    }

    fn is_alive(&self) -> bool {
        !self.killed.get() || !self.calls.borrow().is_empty()
    }
}
