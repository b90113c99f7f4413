//! Operations by BFS handle, run with the credentials of the server or of the file's owner.

use std::ffi::{CStr, CString};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};

use bb_proto::meta::{Attributes, BfsHandle};
use bb_runtime::{Buf, BufMut};
use rustix::fs::{Advice, Mode, OFlags, SeekFrom, fadvise, fsync, ftruncate, seek, syncfs};
use rustix::io::Errno;

use super::identity::method::{Method, Tagging};
use super::identity::{UNREACHABLE, search};
use super::lustre::stripes::with_any_lock;
use super::root::Root;
use super::single_user::{despite_mode, is_single_user, lock_modes};
use super::{Inner, sys};
use crate::{BfsError, Times};

/// A contiguous write of at least this size starts writeback immediately, so that it overlaps with
/// fetching the next data.
const WRITEBACK_BYTES_MIN: usize = 1 << 20;

impl Inner {
    /// Returns an open descriptor for a file, and its attributes. Fails with `ESTALE` if the file
    /// has no links left or cannot be reached. With `writable`, the size and times may be outdated.
    pub(super) fn cached_fd(
        &self,
        bfs_handle: &BfsHandle,
        writable: bool,
    ) -> Result<(Arc<OwnedFd>, Attributes), BfsError> {
        let root = self.root();
        if let Some(cached) = self.still_cached(&root, bfs_handle, writable) {
            return Ok(cached);
        }
        let flags = if writable { libc::O_RDWR } else { libc::O_RDONLY };
        let (fd, attributes) = self.open_by_handle(&root, bfs_handle, flags)?;
        Ok((root.keep_open(bfs_handle, writable, fd, attributes.inode), attributes))
    }

    /// Returns a cached descriptor, unless it no longer shows the file. A network file system can
    /// invalidate a descriptor for good, and a FUSE server may resolve it by an outdated path.
    fn still_cached(
        &self,
        root: &Root,
        bfs_handle: &BfsHandle,
        writable: bool,
    ) -> Option<(Arc<OwnedFd>, Attributes)> {
        let fd = root.files().get(bfs_handle, writable).filter(|_| bfs_handle.bfs == self.uuid)?;
        let inode = root.identity.verdict.scheme().ok()?.inode_of(bfs_handle);
        match status_for(root, &fd, writable).map(|status| status.attributes) {
            Ok(found) if found.links > 0 && inode.is_none_or(|inode| inode == found.inode) => {
                Some((fd, found))
            }
            _ => {
                root.files().evict_descriptor(&fd);
                None
            }
        }
    }

    /// Opens the file that `bfs_handle` names, and verifies that it is that file.
    pub(super) fn open_by_handle(
        &self,
        root: &Root,
        bfs_handle: &BfsHandle,
        flags: i32,
    ) -> Result<(OwnedFd, Attributes), BfsError> {
        let scheme = root.identity.verdict.scheme()?;
        if bfs_handle.bfs != self.uuid || !scheme.may_have_issued(bfs_handle) {
            return Err(UNREACHABLE);
        }
        if !scheme.method.uses_kernel_handles() {
            let (fd, attributes) = root.identity.locator.open(root, scheme, bfs_handle, flags)?;
            return if attributes.links == 0 { Err(UNREACHABLE) } else { Ok((fd, attributes)) };
        }
        let BfsHandle { handle_type, handle, .. } = bfs_handle;
        let fd = sys::open_handle(root.fd.as_fd(), *handle_type, handle, flags)
            .map_err(stale_if_missing)?;
        let status = status_for(root, &fd, flags & libc::O_RDWR != 0).map_err(stale_if_missing)?;
        let is_verified =
            root.identity.mount.verifies_generations() && scheme.relies_on_generation(bfs_handle);
        if status.attributes.links == 0
            || !(is_verified || scheme.matches(fd.as_fd(), &status, bfs_handle)?)
        {
            return Err(UNREACHABLE);
        }
        Ok((fd, status.attributes))
    }

    pub(super) fn stat(&self, bfs_handle: &BfsHandle) -> Result<Attributes, BfsError> {
        let root = self.root();
        if let Some((_, attributes)) = self.still_cached(&root, bfs_handle, false) {
            return Ok(attributes);
        }
        // Use `O_PATH`, because the handle may refer to a symbolic link or a device.
        Ok(self.open_by_handle(&root, bfs_handle, libc::O_PATH | libc::O_NOFOLLOW)?.1)
    }

    pub(super) fn read(
        &self,
        bfs_handle: &BfsHandle,
        offset: u64,
        mut buf: BufMut,
    ) -> Result<(BufMut, usize), BfsError> {
        let (fd, attributes) = self.cached_fd(bfs_handle, false)?;
        let (root, version) = (self.root(), (attributes.ctime_ns, attributes.size));
        // FUSE may drop cached pages only at an open, even if another node has changed the file.
        if root.identity.mount.is_fuse() && root.files().note_read(&fd, version) {
            fadvise(&fd, 0, None, Advice::DontNeed)?;
            // Prestage and the clients read ahead themselves, in parallel. The kernel's read-ahead
            // reorders these reads, which made MooseFS take 1.6 times as long.
            fadvise(&fd, 0, None, Advice::Random)?;
        }
        let read = || sys::read_all(fd.as_fd(), offset, &mut buf);
        let len = with_any_lock(&root, fd.as_fd(), read).map_err(stale_if_missing)?;
        Ok((buf, len))
    }

    /// See `Bfs::next_data`. Reads and writes do not use the descriptor's position.
    pub(super) fn next_data(
        &self,
        bfs_handle: &BfsHandle,
        offset: u64,
    ) -> Result<Option<Range<u64>>, BfsError> {
        let (fd, attributes) = self.cached_fd(bfs_handle, false)?;
        if offset >= attributes.size {
            return Ok(None);
        }
        let found = seek(&fd, SeekFrom::Data(offset))
            .and_then(|start| Ok(start..seek(&fd, SeekFrom::Hole(start))?));
        match found {
            Ok(range) => Ok(Some(range)),
            Err(Errno::NXIO) => Ok(None),
            // The file system does not report holes.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(Some(offset..attributes.size)),
            Err(errno) => Err(errno.into()),
        }
    }

    pub(super) fn write(
        &self,
        bfs_handle: &BfsHandle,
        extents: &[(u64, Buf)],
    ) -> Result<(), BfsError> {
        let (fd, file) = self.fd_for_change(bfs_handle, true)?;
        let root = self.root();
        let mut written = self.change_as_owner(&fd, &file, |fd| {
            for run in extents.chunk_by(|(at, bytes), (next, _)| at + bytes.len() as u64 == *next) {
                let (offset, bufs) = (run[0].0, run.iter().map(|(_, bytes)| bytes));
                let len = bufs.clone().map(|bytes| bytes.len()).sum();
                with_any_lock(&root, fd, || sys::write_all(fd, offset, bufs.clone()))?;
                if len >= WRITEBACK_BYTES_MIN {
                    sys::start_writeback(fd, offset, len)?;
                }
            }
            Ok(())
        });
        if written.is_ok() && root.identity.mount.is_lustre() {
            written = self.written_objects.note(bfs_handle, &fd);
        }
        self.changes.note_write(root, bfs_handle, &fd);
        written.map_err(stale_if_missing)
    }

    pub(super) fn release_deleted(&self) {
        let root = self.root();
        root.files().evict_idle();
        root.directories().evict_idle();
        let cached = root.files().all();
        for fd in cached.iter().filter_map(Weak::upgrade) {
            if !sys::status(fd.as_fd(), c"").is_ok_and(|status| status.attributes.links > 0) {
                root.files().evict_descriptor(&fd);
            }
        }
    }

    pub(super) fn fsync(&self, bfs_handle: &BfsHandle) -> Result<(), BfsError> {
        let (fd, file) = self.cached_fd(bfs_handle, true)?;
        self.changes
            .track_fsync(bfs_handle, || self.fsync_as_owner(&fd, &file))
            .map_err(stale_if_missing)
    }

    /// Opens the file again, because the kernel does not recheck a cached descriptor.
    pub(super) fn check_writable(&self, bfs_handle: &BfsHandle) -> Result<(), BfsError> {
        self.prepare_layout(bfs_handle)?;
        self.open_by_handle(&self.root(), bfs_handle, libc::O_RDWR).map(drop)
    }

    pub(super) fn truncate(&self, bfs_handle: &BfsHandle, size: u64) -> Result<(), BfsError> {
        if size > sys::OFFSET_MAX {
            return Err(BfsError::Errno(libc::EFBIG));
        }
        self.prepare_layout(bfs_handle)?;
        let (fd, file) = self.cached_fd(bfs_handle, true)?;
        self.change_as_owner(&fd, &file, |fd| Ok(ftruncate(fd, size)?)).map_err(stale_if_missing)
    }

    pub(super) fn set_times(&self, bfs_handle: &BfsHandle, times: Times) -> Result<(), BfsError> {
        let (fd, attributes) = self.fd_for_change(bfs_handle, false)?;
        // A server built on libfuse 2 may silently ignore an mtime that comes without an atime.
        let current_ns = self.root().identity.mount.is_fuse().then_some(attributes.atime_ns);
        let is_foreign = || attributes.uid != rustix::process::geteuid().as_raw();
        match sys::set_times(fd.as_fd(), Times { atime_ns: times.atime_ns.or(current_ns), ..times })
        {
            // Only the owner may choose a time, so a colleague's file keeps that of the sync.
            Err(BfsError::Errno(libc::EPERM)) if is_single_user() && is_foreign() => Ok(()),
            result => result.map_err(stale_if_missing),
        }
    }

    /// A directory entry and its inode become durable atomically (decision 12), so all new files in
    /// a directory can share one fsync of that directory.
    pub(super) fn fsync_name(&self, bfs_handle: &BfsHandle) -> Result<(), BfsError> {
        self.fsync_tag(bfs_handle)?;
        let (fd, _) = self.cached_fd(bfs_handle, false)?;
        match parent_of(&self.root(), &fd) {
            Some(parent) => self.fsync_directory(&parent),
            // The kernel no longer knows the file's path. This happens if the file is opened by
            // handle long after its name was last used. Sync the whole file system.
            None => Ok(syncfs(&fd)?),
        }
    }

    /// A tag is part of a file's identity, so it must be as durable as the name.
    fn fsync_tag(&self, bfs_handle: &BfsHandle) -> Result<(), BfsError> {
        let root = self.root();
        if root.identity.verdict.scheme()?.method == Method::InodeAndTag {
            fsync(self.open_by_handle(&root, bfs_handle, libc::O_RDONLY)?.0)?;
        }
        Ok(())
    }

    /// Fsyncs a directory. Concurrent callers for the same directory share one fsync.
    fn fsync_directory(&self, directory: &OwnedFd) -> Result<(), BfsError> {
        let status = sys::cached_status(directory.as_fd(), c"")?;
        let id = (status.dev, status.attributes.inode);
        self.directories.sync(id, || Ok(fsync(directory)?))
    }

    /// Makes removals from a directory durable. See `Bfs::fsync_removals`.
    pub(super) fn fsync_removals(&self, directory: Option<&[u8]>) -> Result<bool, BfsError> {
        let root = self.root();
        let Some(path) = directory else {
            syncfs(&root.fd)?;
            return Ok(true);
        };
        match self.open_directory(&root, path) {
            Ok(there) => self.fsync_directory(&there).map(|()| true),
            Err(BfsError::Errno(
                libc::ENOENT
                | libc::ENOTDIR
                | libc::ELOOP
                | libc::EXDEV
                | libc::ESTALE
                | libc::EACCES,
            )) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes the entries of several files in a known directory durable. See `Bfs::fsync_names`.
    pub(super) fn fsync_names(
        &self,
        directory: &[u8],
        files: &[(Vec<u8>, BfsHandle)],
    ) -> Result<Vec<bool>, BfsError> {
        let root = self.root();
        // The directory was renamed or removed. The caller must locate each file individually.
        let Ok(parent) = self.open_directory(&root, directory) else {
            return Ok(vec![false; files.len()]);
        };
        let scheme = root.identity.verdict.scheme()?;
        let has_tags = scheme.method == Method::InodeAndTag;
        let is_there = |(name, bfs_handle): &(Vec<u8>, BfsHandle)| {
            let Ok(name) = CString::new(name.as_slice()) else { return false };
            if !has_tags {
                let there = self.bfs_handle_at(parent.as_fd(), &name, None, Tagging::Assign);
                return there.is_ok_and(|there| there == *bfs_handle);
            }
            let inode = scheme.inode_of(bfs_handle);
            inode.is_some_and(|inode| fsync_entry(&root, &parent, &name, inode) == Ok(true))
        };
        // Check before the fsync: only entries that exist when it starts are durable when it ends.
        let found: Vec<bool> = files.iter().map(is_there).collect();
        if found.contains(&true) {
            self.fsync_directory(&parent)?;
        }
        Ok(found)
    }
}

/// Fsyncs the entry `name`, and with it its tag. Returns false unless it has the number `inode`. The
/// tag needs no test: if another file has the number, the wanted one has no name left to keep.
fn fsync_entry(
    root: &Root,
    directory: &OwnedFd,
    name: &CStr,
    inode: u64,
) -> Result<bool, BfsError> {
    let fd = sys::open_without_links(directory.as_fd(), name, libc::O_PATH | libc::O_NOFOLLOW, 0)?;
    if !may_be_opened(&sys::local_status(fd.as_fd())?) {
        return Ok(false);
    }
    let file = despite_mode(fd.as_fd(), || lock_modes(root), || reopen(&fd, libc::O_RDONLY))?;
    // A FUSE server may have opened whichever file has the path by now.
    let status = sys::status(file.as_fd(), c"")?;
    fsync(file)?;
    Ok((status.dev, status.attributes.inode) == (root.dev, inode))
}

/// False for a file whose open can block or have an effect, such as a device.
pub(super) fn may_be_opened(status: &sys::FileStatus) -> bool {
    status.is(libc::S_IFREG) || status.is(libc::S_IFDIR)
}

/// Lustre opens a cached inode without a request. If another client has deleted the file, the next
/// call reports `ENOENT`.
pub(super) fn stale_if_missing(error: BfsError) -> BfsError {
    if error == BfsError::Errno(libc::ENOENT) { UNREACHABLE } else { error }
}

pub(super) fn status_for(
    root: &Root,
    fd: &OwnedFd,
    writable: bool,
) -> Result<sys::FileStatus, BfsError> {
    if writable && root.identity.mount.is_lustre() {
        sys::owner_status(fd.as_fd())
    } else {
        sys::status(fd.as_fd(), c"")
    }
}

/// Turns an `O_PATH` descriptor into one with `flags`. Opening the path with those flags at once
/// could open a device or a FIFO that has taken the file's place.
pub(super) fn reopen(fd: &OwnedFd, flags: i32) -> Result<OwnedFd, BfsError> {
    let flags = flags | libc::O_CLOEXEC | libc::O_NONBLOCK | libc::O_NOCTTY;
    let flags = OFlags::from_bits_retain(flags.cast_unsigned());
    match rustix::fs::open(sys::proc_name(fd.as_fd()), flags, Mode::empty()) {
        Err(Errno::NOENT) => Err(UNREACHABLE),
        opened => Ok(opened?),
    }
}

/// Opens the parent directory that the kernel reports for an open file, if the file is still in it.
pub(super) fn parent_of(root: &Root, fd: &OwnedFd) -> Option<OwnedFd> {
    let path = root.relative_path(fd.as_fd())?;
    let (parent, name) = search::split(&path);
    let parent = search::open_directory(root.fd.as_fd(), parent).ok()?;
    let there = sys::cached_status(parent.as_fd(), &CString::new(name).ok()?).ok()?;
    let own = sys::cached_status(fd.as_fd(), c"").ok()?;
    ((there.dev, there.attributes.inode) == (own.dev, own.attributes.inode)).then_some(parent)
}
