//! An open file of the buffer: the bottom of its stack of layers.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bb_client::{Consistency, Place, blocking};
use bb_hosted::credentials;
use bb_intercept::{Errno, File, KernelFile, Lock, LockKind, LockOwner, Result};
use bb_proto::Fid;
use bb_proto::meta::Residency;
use libc::c_int;

use crate::connection::{Connection, connection, errno, is_in_use, lock};
use crate::mount::Mount;
use crate::position::stat_of;
use crate::{listed, mapped, token};

/// Maximum size of one client read. A read's plan takes memory in proportion to its size.
const READ_BYTES_MAX: usize = 64 << 20;

pub struct BufferFile {
    mount: &'static Mount,
    token: Vec<u8>,
    flags: c_int,
    /// The absolute path at the time of the open.
    path: Vec<u8>,
    /// `None` until an inherited file is first used.
    open: Mutex<Option<Arc<Open>>>,
    inode: u64,
    /// Set once the transfers go through the kernel's mount.
    mapped: OnceLock<mapped::User>,
    /// The latest [`mapped::version`] at which reads, and writes, did not need the mount.
    unmapped_at: [AtomicU64; 2],
    /// True if the file must stay open for other processes.
    is_kept: AtomicBool,
    /// True if the client may hold writes that the servers lack.
    is_dirty: AtomicBool,
    /// True if the backing directory may lack writes of this file.
    is_unsynced: AtomicBool,
    has_locked: AtomicBool,
    /// True if a client has failed while it may have held such writes, or locks.
    has_lost: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// The file in one connection.
pub struct Open {
    file: blocking::File,
    /// The `O_APPEND` setting of `file`. A write holds the lock.
    appends: RwLock<bool>,
    connection: Arc<Connection>,
    /// Set once the open counts among the connection's written files.
    written: OnceLock<Fid>,
}

impl Open {
    /// `file` was opened without `O_APPEND`.
    pub fn new(file: blocking::File, connection: Arc<Connection>) -> Self {
        connection.files.fetch_add(1, Ordering::AcqRel);
        Self { file, appends: RwLock::new(false), connection, written: OnceLock::new() }
    }

    fn note_write(&self, file: &BufferFile) -> Result<()> {
        if self.written.get().is_none() {
            let fid = token::handle(&file.token)?.fid();
            let mut all = lock(&self.connection.written);
            if self.written.set(fid).is_ok() {
                all.entry(fid).or_insert_with(|| (file.path.clone(), 0)).1 += 1;
            }
        }
        Ok(())
    }

    fn write_at(&self, buffers: &[&[u8]], offset: u64) -> bb_client::Result<usize> {
        let appends = self.appends.read().unwrap_or_else(PoisonError::into_inner);
        if !*appends {
            return self.file.pwritev(buffers, offset);
        }
        drop(appends);
        self.write_alone(buffers, Some(offset)).map(|(len, _)| len)
    }

    /// Writes at `offset`, or else at the end. Also returns the size afterwards.
    fn write_alone(
        &self,
        buffers: &[&[u8]],
        offset: Option<u64>,
    ) -> bb_client::Result<(usize, u64)> {
        let mut appends = self.appends.write().unwrap_or_else(PoisonError::into_inner);
        if *appends != offset.is_none() {
            self.file.set_append(offset.is_none())?;
            *appends = offset.is_none();
        }
        Ok((self.file.pwritev(buffers, offset.unwrap_or(0))?, self.file.size_hint()?))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.connection.files.fetch_sub(1, Ordering::AcqRel);
        if let Some(fid) = self.written.get() {
            let mut all = lock(&self.connection.written);
            if let Some((path, opens @ 2..)) = all.remove(fid) {
                all.insert(*fid, (path, opens - 1));
            }
        }
    }
}

impl BufferFile {
    pub fn new(
        mount: &'static Mount,
        token: Vec<u8>,
        flags: c_int,
        path: Vec<u8>,
        inode: u64,
        open: Option<Open>,
    ) -> Self {
        Self {
            mount,
            token,
            flags: flags & !libc::O_APPEND,
            path,
            open: Mutex::new(open.map(Arc::new)),
            inode,
            mapped: OnceLock::new(),
            unmapped_at: Default::default(),
            is_kept: AtomicBool::new(false),
            is_dirty: AtomicBool::new(false),
            is_unsynced: AtomicBool::new(false),
            has_locked: AtomicBool::new(false),
            has_lost: AtomicBool::new(false),
        }
    }

    /// Counts a file that the calling thread has just opened, if the client has made it strict.
    pub fn count_if_strict(&self) {
        if let Some(open) = self.current().filter(|_| self.mount.consistency == Consistency::Strict)
        {
            open.connection.strict_opens.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The file, if it is open in a usable connection.
    fn current(&self) -> Option<Arc<Open>> {
        let mut slot = lock(&self.open);
        if slot.take_if(|open| !open.connection.is_usable()).is_some() {
            let had_state =
                [&self.is_dirty, &self.has_locked].iter().any(|flag| flag.load(Ordering::Acquire));
            self.has_lost.fetch_or(had_state, Ordering::AcqRel);
        }
        slot.clone()
    }

    /// The file, which is opened again if necessary.
    fn open(&self) -> Result<Arc<Open>> {
        if let Some(open) = self.current() {
            return Ok(open);
        }
        let connection = connection(self.mount)?;
        let client = connection.client.acting_as(credentials::current());
        let file = client.reopen(&token::identity(&self.token)?, self.flags).map_err(errno)?;
        Ok(lock(&self.open).get_or_insert_with(|| Arc::new(Open::new(file, connection))).clone())
    }

    fn modify<T>(&self, call: impl FnOnce(&Open) -> bb_client::Result<T>) -> Result<T> {
        let open = self.open()?;
        open.note_write(self)?;
        let result = call(&open).map_err(errno);
        self.is_dirty.store(true, Ordering::Release);
        self.is_unsynced.store(true, Ordering::Release);
        listed::note_change();
        result
    }

    /// Runs a call that sends the buffered writes, unless the file is not open in this process.
    fn flush(&self, call: impl FnOnce(&blocking::File) -> bb_client::Result<()>) -> Result<()> {
        if let Some(open) = self.current() {
            self.is_dirty.store(false, Ordering::Release);
            call(&open.file)
                .map_err(errno)
                .inspect_err(|_| self.is_dirty.store(true, Ordering::Release))?;
        }
        if self.has_lost.load(Ordering::Acquire) { Err(Errno(libc::EIO)) } else { Ok(()) }
    }

    /// Has a proxy write the file to its directory, if this file has changed it or `is_forced`.
    fn publish(&self, is_forced: bool) -> Result<()> {
        if !self.mount.is_proxy() || !(self.is_unsynced.swap(false, Ordering::AcqRel) | is_forced) {
            return Ok(());
        }
        let sync = |file: &blocking::File| {
            file.fsync()?;
            match file.start(Residency::Sync, 0, 0, 0).and_then(|sync| sync.wait(|_| ())) {
                // The file has no name any more.
                Err(error) if matches!(error.errno(), libc::ESTALE | libc::ENOENT) => Ok(()),
                synced => synced.map(drop),
            }
        };
        self.open()
            .and_then(|_| self.flush(sync))
            .inspect_err(|_| self.is_unsynced.store(true, Ordering::Release))
    }

    /// The file on the mount, if this access has to use it to agree with a shared mapping.
    fn mapped_for(&self, access: Access) -> Result<Option<&mapped::User>> {
        let (version, checked) = (mapped::version(self.inode), &self.unmapped_at[access as usize]);
        if self.mapped.get().is_some() || version == checked.load(Ordering::Acquire) {
            return Ok(self.mapped.get());
        }
        if let Some(file) = mapped::join(self.inode) {
            return Ok(Some(self.mapped.get_or_init(|| file)));
        }
        if access == Access::Write && mapped::is_mapped(self.inode)? {
            return self.use_mount().map(Some);
        }
        // A mapping that is gone by now may have changed the file.
        self.invalidate(-1)?;
        checked.store(version, Ordering::Release);
        Ok(None)
    }

    /// Sends the process's I/O in this file through the mount from now on.
    fn use_mount(&self) -> Result<&mapped::User> {
        let file = match mapped::join(self.inode) {
            Some(file) => file.refresh().map(|()| file)?,
            None => mapped::add(self.inode, &self.path, self.open_on_mount(libc::O_RDWR)?)?,
        };
        Ok(self.mapped.get_or_init(|| file))
    }

    /// Opens the same file on the kernel's mount. Fails with `ENODEV` if it is not there.
    fn open_on_mount(&self, access: c_int) -> Result<OwnedFd> {
        // An inode number is not reused while the file is open.
        let _open = self.open()?;
        let is_same = |fd: &OwnedFd| {
            KernelFile.stat(fd.as_raw_fd()).is_ok_and(|stat| stat.st_ino == self.inode)
        };
        let paths = [self.path.clone(), mapped::path_of(&token::handle(&self.token)?)];
        let mut opened = paths.into_iter().filter_map(|path| mapped::open(path, access).ok());
        opened.find(is_same).ok_or(Errno(libc::ENODEV))
    }

    fn flush_mount(&self) -> Result<()> {
        let file =
            mapped::find(self.inode).filter(|_| self.flags & libc::O_ACCMODE != libc::O_RDONLY);
        file.map_or(Ok(()), |file| file.write_back())
    }
}

fn client_lock(owner: LockOwner, lock: &Lock) -> bb_client::Lock {
    let owner = match owner {
        LockOwner::Process => bb_client::LockOwner::Fcntl(0),
        LockOwner::Description(number) => bb_client::LockOwner::Fcntl(number),
        LockOwner::Flock(number) => bb_client::LockOwner::Flock(number),
    };
    let exclusive = lock.kind == LockKind::Exclusive;
    bb_client::Lock { owner, range: lock.range.clone(), exclusive, pid: lock.pid }
}

/// Makes the call on the mount and returns, if the transfers have to use it.
macro_rules! prefer_mount {
    ($access:ident, $self:ident.$name:ident($($argument:expr),*)) => {
        if let Some(file) = $self.mapped_for(Access::$access)? {
            return KernelFile.$name(file.fd()?, $($argument),*);
        }
    };
}

impl File for BufferFile {
    fn below(&self) -> Option<&dyn File> {
        None
    }

    fn read_at(&self, _: c_int, buffers: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        prefer_mount!(Read, self.read_at(buffers, offset));
        let open = self.open()?;
        let [out] = buffers else { return open.file.preadv(buffers, offset).map_err(errno) };
        let mut done = 0;
        for chunk in out.chunks_mut(READ_BYTES_MAX) {
            let len = open.file.pread(chunk, offset + done as u64).map_err(errno)?;
            done += len;
            if len < chunk.len() {
                break;
            }
        }
        Ok(done)
    }

    fn write_at(&self, _: c_int, buffers: &[&[u8]], offset: u64) -> Result<usize> {
        prefer_mount!(Write, self.write_at(buffers, offset));
        self.modify(|open| open.write_at(buffers, offset))
    }

    fn append(&self, _: c_int, buffers: &[&[u8]]) -> Result<(usize, u64)> {
        let directly = || self.modify(|open| open.write_alone(buffers, None));
        let Some(file) = self.mapped_for(Access::Write)? else { return directly() };
        if let Ok(appending) = file.open_for_append() {
            return KernelFile.append(std::os::fd::AsRawFd::as_raw_fd(&appending), buffers);
        }
        // The file's mode or the process's user has changed, or no descriptor is free.
        file.write_back()?;
        let appended = directly()?;
        self.flush(blocking::File::write_back).and_then(|()| file.refresh()).map(|()| appended)
    }

    fn size(&self, _: c_int) -> Result<u64> {
        prefer_mount!(Read, self.size());
        self.open()?.file.size().map_err(errno)
    }

    fn stat(&self, _: c_int) -> Result<libc::stat> {
        let open = self.open()?;
        let client = open.connection.client.acting_as(credentials::current());
        if self.flags & libc::O_ACCMODE != libc::O_RDONLY {
            open.file.await_size().map_err(errno)?;
        }
        let mut attributes = match client.lookup(Place::Handle(&token::handle(&self.token)?)) {
            Ok(entry) => entry.attributes,
            // The file has no name any more, or the backing file system is down.
            Err(error) => {
                let mut attributes = open.file.fstat().map_err(errno)?;
                attributes.blocks = attributes.blocks.max(attributes.size.div_ceil(512));
                if error.errno() == libc::ESTALE {
                    attributes.links = 0;
                }
                attributes
            }
        };
        if open.file.size_hint().map_err(errno)? != attributes.size {
            // Later reads must agree with this size.
            attributes.size = open.file.size().map_err(errno)?;
        }
        stat_of(self.mount, &client, &attributes)
    }

    fn truncate(&self, _: c_int, size: u64) -> Result<()> {
        prefer_mount!(Write, self.truncate(size));
        self.modify(|open| open.file.truncate(size))
    }

    fn allocate(&self, _: c_int, mode: c_int, offset: u64, len: u64) -> Result<()> {
        prefer_mount!(Write, self.allocate(mode, offset, len));
        self.modify(|open| open.file.allocate(mode, offset, len))
    }

    fn find_extent(&self, _: c_int, offset: u64, is_hole: bool) -> Result<u64> {
        prefer_mount!(Read, self.find_extent(offset, is_hole));
        let file = &self.open()?.file;
        if is_hole { file.seek_hole(offset) } else { file.seek_data(offset) }.map_err(errno)
    }

    fn sync(&self, _: c_int) -> Result<()> {
        prefer_mount!(Read, self.sync());
        if is_in_use() {
            // The process may have written the file through another descriptor.
            self.open()?;
        }
        self.flush(blocking::File::fsync)?;
        self.publish(self.flags & libc::O_ACCMODE != libc::O_RDONLY)
    }

    fn write_back(&self, _: c_int) -> Result<()> {
        self.flush_mount()
            .and(self.flush(blocking::File::write_back))
            .and_then(|()| self.publish(false))
    }

    fn invalidate(&self, _: c_int) -> Result<()> {
        mapped::find(self.inode).map_or(Ok(()), |file| file.refresh())?;
        self.current().map_or(Ok(()), |open| open.file.discard_cached_state().map_err(errno))
    }

    fn set_lock(&self, _: c_int, owner: LockOwner, lock: &Lock, patience: Duration) -> Result<()> {
        let wanted = client_lock(owner, lock);
        if lock.kind == LockKind::Unlocked {
            // Another descriptor of the file may have taken the process's locks.
            let open = if owner == LockOwner::Process && is_in_use() {
                Some(self.open()?)
            } else {
                self.current()
            };
            return open.map_or(Ok(()), |open| {
                open.file.unlock(wanted.owner, wanted.range).map_err(errno)
            });
        }
        let open = self.open()?;
        open.connection.is_irreplaceable.store(true, Ordering::Release);
        self.has_locked.store(true, Ordering::Release);
        listed::note_change();
        open.file.lock(&wanted, Some(patience)).map_err(errno)
    }

    fn test_lock(&self, _: c_int, owner: LockOwner, lock: &Lock) -> Result<Option<Lock>> {
        let conflict = self.open()?.file.test_lock(&client_lock(owner, lock)).map_err(errno)?;
        Ok(conflict.map(|held| {
            let kind = if held.exclusive { LockKind::Exclusive } else { LockKind::Shared };
            Lock { kind, range: held.range, pid: held.pid }
        }))
    }

    fn map(
        &self,
        _: c_int,
        is_shared: bool,
        mmap: &dyn Fn(c_int) -> Result<usize>,
    ) -> Result<usize> {
        let address = if is_shared && self.flags & libc::O_ACCMODE == libc::O_RDWR {
            mmap(self.use_mount()?.fd()?)?
        } else {
            match self.open_on_mount(libc::O_RDONLY) {
                Ok(descriptor) => mmap(descriptor.as_raw_fd())?,
                // A copy would miss the stores to the process's other mappings.
                Err(error) => mmap(mapped::find(self.inode).ok_or(error)?.fd()?)?,
            }
        };
        if is_shared {
            mapped::note_mapping(self.inode);
        }
        Ok(address)
    }

    fn keep_for_heirs(&self, _: c_int, probe: OwnedFd) -> Result<()> {
        let (open, file) = (self.open()?, (token::identity(&self.token)?, self.flags));
        open.connection.kept().add(&self.mount.config, file, probe, open.clone()).map_err(errno)?;
        self.is_kept.store(true, Ordering::Release);
        Ok(())
    }

    fn close(&self, fd: c_int) -> Result<()> {
        if self.is_kept.load(Ordering::Acquire) {
            return self.write_back(fd);
        }
        self.flush_mount().and(self.publish(false)).and(self.flush(blocking::File::close_shared))
    }
}
