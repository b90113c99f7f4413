//! An in-memory backing file system with fault injection. Writes and truncates run as their own
//! tasks, so they can complete after their process has died.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::process_id::ProcessId;
use bb_bfs::{Bfs, BfsError, BfsFuture, DirPage, FoundFile, Times};
use bb_proto::meta::{Attributes, BfsHandle, Credentials, Space};
use bb_runtime::sync::Notify;
use bb_runtime::{Buf, BufMut, Rt};
use futures_channel::oneshot;

#[derive(Clone, Default)]
pub struct Contents {
    pub bytes: Vec<u8>,
    /// The contents that survive a power cut.
    pub durable: Vec<u8>,
    pub mtime_ns: i64,
    pub durable_mtime_ns: i64,
}

pub struct FakeBfs {
    rt: Rt,
    pub files: RefCell<BTreeMap<Vec<u8>, Contents>>,
    pub unmounted: Cell<bool>,
    pub no_space: Cell<bool>,
    pub file_size_max: Cell<u64>,
    /// Every fsync fails with `EIO`.
    pub fsync_fails: Cell<bool>,
    /// The next fsync fails with `EIO` and loses the unsynced data, like a kernel after a writeback
    /// error.
    pub writeback_fails: Cell<bool>,
    /// Processes that hold their locks.
    pub alive: RefCell<BTreeSet<ProcessId>>,
    /// While this is set, reads, writes and lookups block at the gate.
    pub gate_closed: Cell<bool>,
    pub opened: Notify,
    /// The next truncate also blocks until the gate opens.
    pub resize_hangs: Cell<bool>,
    /// The next `set_times` takes effect and then fails with `EIO`.
    pub times_fail: Cell<bool>,
    /// The next stat blocks until the gate opens.
    pub stat_hangs: Cell<bool>,
    pub writes: Cell<u32>,
    pub fsyncs: Cell<u32>,
    clock: Cell<i64>,
}

type BfsResult<T> = Result<T, BfsError>;

impl FakeBfs {
    pub fn new(rt: &Rt) -> Rc<Self> {
        Rc::new(Self {
            rt: rt.clone(),
            files: RefCell::default(),
            unmounted: Cell::new(false),
            no_space: Cell::new(false),
            file_size_max: Cell::new(u64::MAX),
            fsync_fails: Cell::new(false),
            writeback_fails: Cell::new(false),
            alive: RefCell::default(),
            gate_closed: Cell::new(false),
            opened: Notify::new(),
            resize_hangs: Cell::new(false),
            times_fail: Cell::new(false),
            stat_hangs: Cell::new(false),
            writes: Cell::new(0),
            fsyncs: Cell::new(0),
            clock: Cell::new(1_000),
        })
    }

    pub fn open_gate(&self) {
        self.gate_closed.set(false);
        self.opened.notify_all();
    }

    async fn wait_at_gate(&self) {
        loop {
            let opened = self.opened.notified();
            if !self.gate_closed.get() {
                return;
            }
            opened.await;
        }
    }

    pub fn now(&self) -> i64 {
        self.clock.set(self.clock.get() + 1);
        self.clock.get()
    }

    /// Replaces a file's contents out of band.
    pub fn put(&self, handle: &[u8], bytes: &[u8]) {
        let (bytes, durable, mtime_ns) = (bytes.to_vec(), bytes.to_vec(), self.now());
        let file = Contents { bytes, durable, mtime_ns, durable_mtime_ns: mtime_ns };
        self.files.borrow_mut().insert(handle.to_vec(), file);
    }

    /// Simulates a power cut, which loses unsynced changes.
    pub fn lose_power(&self) {
        for file in self.files.borrow_mut().values_mut() {
            file.bytes.clone_from(&file.durable);
            file.mtime_ns = file.durable_mtime_ns;
        }
    }

    pub fn get(&self, handle: &[u8]) -> Contents {
        self.files.borrow().get(handle).cloned().unwrap_or_default()
    }

    fn change<T>(
        &self,
        bfs_handle: &BfsHandle,
        change: impl FnOnce(&mut Contents) -> T,
    ) -> BfsResult<T> {
        let mut files = self.files.borrow_mut();
        let file = files.get_mut(&bfs_handle.handle).ok_or(BfsError::Errno(libc::ESTALE))?;
        Ok(change(file))
    }
}

/// The file system as one process sees it.
pub struct Mounted(pub Rc<FakeBfs>);

impl Mounted {
    fn call<T: 'static>(
        &self,
        call: impl FnOnce(&FakeBfs) -> BfsResult<T> + 'static,
    ) -> BfsFuture<T> {
        let (bfs, rt) = (self.0.clone(), self.0.rt.clone());
        Box::pin(async move {
            rt.yield_now().await;
            call(&bfs)
        })
    }

    fn unused<T: 'static>() -> BfsFuture<T> {
        Box::pin(std::future::ready(Err(BfsError::Errno(libc::ENOSYS))))
    }
}

impl Bfs for Mounted {
    fn check(&self) -> BfsFuture<()> {
        self.call(|bfs| match bfs.unmounted.get() {
            true => Err(BfsError::Unavailable("not mounted".into())),
            false => Ok(()),
        })
    }
    fn properties(&self) -> bb_bfs::BfsProperties {
        bb_bfs::BfsProperties { file_size_max: self.0.file_size_max.get(), ..Default::default() }
    }
    fn uuid(&self) -> [u8; 16] {
        [2; 16]
    }
    fn hold_lock(&self, process: ProcessId) -> BfsFuture<()> {
        self.0.alive.borrow_mut().insert(process);
        self.call(|_| Ok(()))
    }
    fn inspect_lock(&self, process: ProcessId) -> BfsFuture<bb_bfs::LockStatus> {
        self.call(move |bfs| {
            let is_held = bfs.alive.borrow().contains(&process);
            Ok(bb_bfs::LockStatus { is_held, origin: bb_bfs::LockOrigin::Local, mount: 0 })
        })
    }
    /// Waits for the gate, then fails with `ENOENT`.
    fn lookup(&self, _: &Credentials, _: &[u8], _: bool) -> BfsFuture<FoundFile> {
        let bfs = self.0.clone();
        Box::pin(async move {
            bfs.wait_at_gate().await;
            Err(BfsError::Errno(libc::ENOENT))
        })
    }
    fn open(&self, _: &Credentials, _: &[u8], _: i32, _: u32) -> BfsFuture<FoundFile> {
        Self::unused()
    }
    fn mkdir(&self, _: &Credentials, _: &[u8], _: u32) -> BfsFuture<FoundFile> {
        Self::unused()
    }
    fn make(&self, _: &Credentials, _: &[u8], _: bb_bfs::NewEntry) -> BfsFuture<FoundFile> {
        Self::unused()
    }
    fn readlink(&self, _: &Credentials, _: &[u8]) -> BfsFuture<Vec<u8>> {
        Self::unused()
    }
    fn xattr(
        &self,
        _: &Credentials,
        _: &[u8],
        _: bool,
        _: bb_bfs::XattrCall,
    ) -> BfsFuture<Vec<u8>> {
        Self::unused()
    }
    fn touch(&self, _: &Credentials, _: &[u8]) -> BfsFuture<()> {
        Self::unused()
    }
    fn path_of(&self, _: &BfsHandle) -> BfsFuture<Option<Vec<u8>>> {
        Self::unused()
    }
    fn next_data(&self, _: &BfsHandle, _: u64) -> BfsFuture<Option<std::ops::Range<u64>>> {
        Self::unused()
    }
    fn rmdir(&self, _: &Credentials, _: &[u8]) -> BfsFuture<()> {
        Self::unused()
    }
    fn unlink(&self, _: &Credentials, _: &[u8]) -> BfsFuture<Option<u64>> {
        Self::unused()
    }
    fn remove_expected(
        &self,
        _: &Credentials,
        _: Option<&[u8]>,
        _: &[u8],
        _: &BfsHandle,
        _: u64,
    ) -> BfsFuture<Option<u64>> {
        Self::unused()
    }
    fn rename(&self, _: &Credentials, _: &[u8], _: &[u8], _: u32) -> BfsFuture<Option<u64>> {
        Self::unused()
    }
    fn readdir(&self, _: &Credentials, _: &[u8], _: &[u8], _: usize) -> BfsFuture<DirPage> {
        Self::unused()
    }
    fn chmod(&self, _: &Credentials, _: &[u8], _: u32) -> BfsFuture<()> {
        Self::unused()
    }
    fn chown(&self, _: &Credentials, _: &[u8], _: Option<u32>, _: Option<u32>) -> BfsFuture<()> {
        Self::unused()
    }
    fn utimens(&self, _: &Credentials, _: &[u8], _: Times) -> BfsFuture<()> {
        Self::unused()
    }
    fn access(&self, _: &Credentials, _: &[u8], _: u32) -> BfsFuture<()> {
        Self::unused()
    }
    fn clear_set_id(&self, _: &BfsHandle) -> BfsFuture<Attributes> {
        Self::unused()
    }
    fn statvfs(&self) -> BfsFuture<Space> {
        Self::unused()
    }
    fn hidden_file(&self, _: &str) -> BfsFuture<Option<Attributes>> {
        Self::unused()
    }
    fn link_hidden(&self, _: &BfsHandle, _: &str, _: &[u8]) -> BfsFuture<()> {
        Self::unused()
    }
    fn remove_hidden(&self, _: &str) -> BfsFuture<()> {
        Self::unused()
    }
    fn stat(&self, bfs_handle: &BfsHandle) -> BfsFuture<Attributes> {
        let (bfs, bfs_handle) = (self.0.clone(), bfs_handle.clone());
        Box::pin(async move {
            let opened = bfs.opened.notified();
            bfs.rt.yield_now().await;
            if bfs.stat_hangs.replace(false) {
                opened.await;
            }
            bfs.change(&bfs_handle, |file| Attributes {
                size: file.bytes.len() as u64,
                mtime_ns: file.mtime_ns,
                ..Attributes::default()
            })
        })
    }
    fn read(
        &self,
        bfs_handle: &BfsHandle,
        offset: u64,
        mut buf: BufMut,
    ) -> BfsFuture<(BufMut, usize)> {
        let (bfs, bfs_handle) = (self.0.clone(), bfs_handle.clone());
        Box::pin(async move {
            bfs.rt.yield_now().await;
            bfs.wait_at_gate().await;
            bfs.change(&bfs_handle, |file| {
                let from = usize::try_from(offset).unwrap().min(file.bytes.len());
                let got = buf.len().min(file.bytes.len() - from);
                buf[..got].copy_from_slice(&file.bytes[from..from + got]);
                (buf, got)
            })
        })
    }
    fn write(&self, bfs_handle: &BfsHandle, writes: Vec<(u64, Buf)>) -> BfsFuture<()> {
        let (bfs, bfs_handle) = (self.0.clone(), bfs_handle.clone());
        let (sender, receiver) = oneshot::channel();
        drop(self.0.rt.spawn(async move {
            bfs.rt.yield_now().await;
            bfs.wait_at_gate().await;
            let result = if bfs.no_space.get() {
                Err(BfsError::Errno(libc::ENOSPC))
            } else {
                bfs.writes.set(bfs.writes.get() + 1);
                let now = bfs.now();
                bfs.change(&bfs_handle, |file| {
                    for (offset, bytes) in &writes {
                        let from = usize::try_from(*offset).unwrap();
                        let end = from + bytes.len();
                        file.bytes.resize(file.bytes.len().max(end), 0);
                        file.bytes[from..end].copy_from_slice(bytes);
                    }
                    file.mtime_ns = now;
                })
            };
            let _ = sender.send(result);
        }));
        Box::pin(async move { receiver.await.unwrap_or(Err(BfsError::Errno(libc::EIO))) })
    }
    fn fsync(&self, bfs_handle: &BfsHandle) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        // Give other tasks time to write meanwhile.
        let takes = Duration::from_millis(if self.0.writeback_fails.get() { 20 } else { 0 });
        let done = self.call(move |bfs| {
            bfs.fsyncs.update(|count| count + 1);
            if bfs.fsync_fails.get() {
                return Err(BfsError::Errno(libc::EIO));
            }
            if bfs.writeback_fails.replace(false) {
                // Unsynced data is lost, and only this caller gets the error.
                bfs.change(&bfs_handle, |file| {
                    file.durable.resize(file.bytes.len(), 0);
                    file.bytes.clone_from(&file.durable);
                })?;
                return Err(BfsError::Errno(libc::EIO));
            }
            bfs.change(&bfs_handle, |file| {
                file.durable.clone_from(&file.bytes);
                file.durable_mtime_ns = file.mtime_ns;
            })
        });
        let rt = self.0.rt.clone();
        Box::pin(async move {
            rt.sleep(takes).await;
            done.await
        })
    }
    fn release(&self, _: &BfsHandle) -> BfsFuture<()> {
        self.call(|_| Ok(()))
    }
    fn fsync_removals(&self, _: Option<&[u8]>) -> BfsFuture<bool> {
        self.call(|_| Ok(true))
    }
    fn fsync_name(&self, _: &BfsHandle) -> BfsFuture<()> {
        self.call(|_| Ok(()))
    }
    fn fsync_names(&self, _: &[u8], _: Vec<(Vec<u8>, BfsHandle)>) -> BfsFuture<Vec<bool>> {
        Self::unused()
    }
    fn truncate(&self, bfs_handle: &BfsHandle, size: u64) -> BfsFuture<()> {
        let (bfs, bfs_handle) = (self.0.clone(), bfs_handle.clone());
        let (sender, receiver) = oneshot::channel();
        let hangs = bfs.resize_hangs.replace(false);
        drop(self.0.rt.spawn(async move {
            let opened = bfs.opened.notified();
            if hangs {
                opened.await;
            }
            let now = bfs.now();
            let _ = sender.send(bfs.change(&bfs_handle, |file| {
                file.bytes.resize(usize::try_from(size).unwrap(), 0);
                file.mtime_ns = now;
            }));
        }));
        Box::pin(async move { receiver.await.unwrap_or(Err(BfsError::Errno(libc::EIO))) })
    }
    fn set_times(&self, bfs_handle: &BfsHandle, times: Times) -> BfsFuture<()> {
        let bfs_handle = bfs_handle.clone();
        self.call(move |bfs| {
            let mtime_ns = |file: &Contents| times.mtime_ns.unwrap_or(file.mtime_ns);
            bfs.change(&bfs_handle, |file| file.mtime_ns = mtime_ns(file))?;
            if bfs.times_fail.replace(false) { Err(BfsError::Errno(libc::EIO)) } else { Ok(()) }
        })
    }
}
