//! Operations by path, run with the caller's credentials.

use std::collections::BinaryHeap;
use std::ffi::{CStr, CString};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bb_proto::meta::{Attributes, Credentials, DirEntry};
use rustix::fs::{
    AtFlags, FileType, Gid, RawDir, RenameFlags, Timespec, Timestamps, UTIME_NOW, Uid, chmod,
    chownat, mkdirat, renameat, renameat_with, unlinkat,
};
use rustix::io::Errno;

use super::anchored::visible_path;
use super::credentials::as_caller;
use super::hidden::move_local_names_out;
use super::identity::method::Tagging;
use super::identity::tracking::Victim;
use super::lustre::WITHOUT_LAYOUT;
use super::resolve::{c_path, is_internal, is_refused};
use super::root::Root;
use super::silly_renames::outwait_silly_renames;
use super::{Inner, PosixBfs, sys};
use crate::{BfsError, BfsFuture, DirPage, FoundFile, ReaderLookup, Times, anchor};

/// Size of the buffer for getdents64(2). glibc's readdir(3) uses this size by default.
const DIRENT_BUFFER_BYTES: usize = 32 << 10;

/// A path, split before its last component.
struct SplitPath {
    /// Relative to the root; "." for the root itself.
    whole: CString,
    /// Ends in ".", so that a link before it does not count as the last component.
    parent: CString,
    /// `None` for the root itself.
    last: Option<CString>,
}

impl SplitPath {
    fn parse(path: &[u8]) -> Result<Self, BfsError> {
        let parts: Vec<&[u8]> =
            path.split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".").collect();
        if parts.contains(&b"..".as_slice()) {
            return Err(BfsError::Errno(libc::EINVAL));
        }
        let text = |parts: &[&[u8]]| {
            if parts.is_empty() { c_path(b".") } else { c_path(&parts.join(&b'/')) }
        };
        let (last, parents) = match parts.split_last() {
            Some((last, parents)) => (Some(text(&[last])?), parents),
            None => (None, parts.as_slice()),
        };
        let parent = text(&[parents, &[b"."]].concat())?;
        Ok(Self { whole: text(&parts)?, parent, last })
    }
}

const NO_SUCH_FILE: BfsError = BfsError::Errno(libc::ENOENT);

impl PosixBfs {
    /// See [`crate::Bfs::remove_expected`] for `expected`.
    pub(super) fn run_unlink(
        &self,
        caller: &Credentials,
        path: &[u8],
        expected: Option<Victim>,
    ) -> BfsFuture<Option<u64>> {
        let caller = caller.clone();
        self.change_on_path(path, move |inner, path| {
            let inode = expected.as_ref().map(|victim| victim.inode);
            let remove = || inner.remove(&caller, path, 0, inode);
            inner.traffic.unlink.count(inner.track_removal(&caller, path, expected, remove))
        })
    }

    pub(super) fn run_rename(
        &self,
        caller: &Credentials,
        [from, to]: [&[u8]; 2],
        flags: u32,
        expected: Option<Victim>,
    ) -> BfsFuture<Option<u64>> {
        let caller = caller.clone();
        let to = to.to_vec();
        self.change_on_path(from, move |inner, from| {
            inner.refresh_names(&to);
            let inode = expected.as_ref().map(|victim| victim.inode);
            let rename = || inner.rename(&caller, from, &to, flags, inode);
            let last_link_of = if flags == 0 && from != to {
                inner.track_removal(&caller, &to, expected, rename)?
            } else {
                rename()?
            };
            inner.track_move(&caller, &to);
            if flags & libc::RENAME_EXCHANGE != 0 {
                inner.track_move(&caller, from);
            }
            Ok(last_link_of)
        })
    }
}

impl Inner {
    /// Opens an absolute or anchored path.
    fn open_as(
        &self,
        root: &Root,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> Result<OwnedFd, BfsError> {
        match anchor::split(path)? {
            Some((base, name)) => self.open_anchored(root, caller, (&base, name), flags, mode),
            None => self.open_path(root, Some(caller), &SplitPath::parse(path)?.whole, flags, mode),
        }
    }

    /// Opens a path with `O_PATH`.
    pub(super) fn resolve(
        &self,
        root: &Root,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> Result<OwnedFd, BfsError> {
        let flags = libc::O_PATH | if no_follow { libc::O_NOFOLLOW } else { 0 };
        self.open_as(root, caller, path, flags, 0)
    }

    /// Opens the parent directory of `path`, as `caller` or else as the server, and returns it with
    /// the last component. For the root itself, fails with the errno `root_errno`.
    pub(super) fn parent(
        &self,
        root: &Root,
        caller: Option<&Credentials>,
        path: &[u8],
        root_errno: i32,
    ) -> Result<(Arc<OwnedFd>, CString), BfsError> {
        let (fd, last) = match anchor::split(path)? {
            Some((_, b"")) => return Err(BfsError::Errno(root_errno)),
            Some((base, name)) => (self.open_base(root, &base)?, c_path(name)?),
            None => {
                let name = SplitPath::parse(path)?;
                let Some(last) = name.last else { return Err(BfsError::Errno(root_errno)) };
                let flags = libc::O_PATH | libc::O_DIRECTORY;
                (Arc::new(self.open_path(root, caller, &name.parent, flags, 0)?), last)
            }
        };
        let refuses = if anchor::is_anchored(path) { is_refused } else { is_internal };
        if refuses(last.as_bytes(), true) && is_internal(last.as_bytes(), is_root(root, &fd)?) {
            // Only an attempt to create or replace an internal name reveals that it is reserved.
            return Err(BfsError::Errno(libc::EACCES));
        }
        Ok((fd, last))
    }

    /// Like [`Self::parent`], for an anchored path that a server has chosen. A removed directory
    /// gives `ENOENT` in the call that follows.
    pub(super) fn own_parent(
        &self,
        root: &Root,
        path: &[u8],
    ) -> Result<(Arc<OwnedFd>, CString), BfsError> {
        match anchor::split(path)? {
            Some((_, name)) if !name.is_empty() && !is_internal(name, true) => {
                Ok((self.find_directory(root, path)?, c_path(name)?))
            }
            _ => self.parent(root, None, path, libc::EEXIST),
        }
    }

    pub(super) fn found(&self, fd: &OwnedFd, created: bool) -> Result<FoundFile, BfsError> {
        if created && self.root().identity.has_unstable_births() {
            // A committed create is never replayed, so its birth time is final.
            self.commit_metadata(self.barrier.ticket(), None)?;
        }
        let status = sys::status(fd.as_fd(), c"")?;
        let tagging = if created { Tagging::AssignNew } else { Tagging::Assign };
        let bfs_handle = self.bfs_handle_at(fd.as_fd(), c"", Some(&status), tagging)?;
        let attributes = visible(&self.root(), status.attributes);
        Ok(FoundFile { attributes, bfs_handle, created, birth_ns: status.birth_ns, path: None })
    }

    pub(super) fn lookup(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> Result<FoundFile, BfsError> {
        Ok(self.find(caller, path, no_follow)?.1)
    }

    /// Looks up a path, and also returns its `O_PATH` descriptor.
    pub(super) fn find(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> Result<(Arc<OwnedFd>, FoundFile), BfsError> {
        let root = self.root();
        if !path.contains(&b'/')
            && let Some((bfs_handle, _)) = anchor::split(path)?
        {
            let (fd, attributes) = self.open_anchor(&root, &bfs_handle)?;
            let attributes = visible(&root, attributes);
            return Ok((
                fd,
                FoundFile { attributes, bfs_handle, created: false, birth_ns: None, path: None },
            ));
        }
        let fd = self.resolve(&root, caller, path, no_follow)?;
        let found = self.found(&fd, false)?;
        Ok((Arc::new(fd), found))
    }

    /// See `Bfs::lookup_for_reader`.
    pub(super) fn lookup_for_reader(
        &self,
        caller: &Credentials,
        path: &[u8],
    ) -> Result<ReaderLookup, BfsError> {
        const FLAGS: i32 = libc::O_RDONLY | libc::O_NONBLOCK;
        let (fd, mut found) = self.find(caller, path, true)?;
        let xattr_names = self.xattr_names(caller, fd.as_fd(), &found);
        let was_opened = found.attributes.mode & libc::S_IFMT == libc::S_IFREG
            && as_caller(&self.credentials, caller, || super::files::reopen(&fd, FLAGS)).is_ok();
        if was_opened {
            found = self.traffic.count_open(FLAGS, Ok(found))?;
            self.publish(&found);
        }
        Ok(ReaderLookup { found, xattr_names, was_opened })
    }

    pub(super) fn open(
        &self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> Result<FoundFile, BfsError> {
        const PASSED_FLAGS: i32 = libc::O_ACCMODE
            | libc::O_CREAT
            | libc::O_EXCL
            | libc::O_DIRECTORY
            | libc::O_NOFOLLOW
            | libc::O_NOATIME;
        // `O_TMPFILE` includes the `O_DIRECTORY` bit, so test all of its bits.
        if flags & libc::O_TMPFILE == libc::O_TMPFILE {
            return Err(BfsError::Errno(libc::EOPNOTSUPP));
        }
        let mut passed = flags & PASSED_FLAGS;
        if flags & libc::O_TRUNC != 0 && passed & libc::O_ACCMODE == libc::O_RDONLY {
            // `O_TRUNC` requires write permission. It is masked out, so request write access
            // explicitly.
            passed |= libc::O_RDWR;
        }
        // A FIFO must not block the thread, and a terminal must not become the controlling
        // terminal.
        let open_flags = passed | libc::O_NONBLOCK | libc::O_NOCTTY;
        let root = self.root();
        let has_layouts = root.identity.properties.has_layouts;
        let open = |flags| self.open_as(&root, caller, path, flags, mode);
        if passed & libc::O_CREAT != 0 {
            if !anchor::is_anchored(path) && SplitPath::parse(path)?.last.is_none() {
                return Err(BfsError::Errno(libc::EISDIR));
            }
            // A new file permits any access. Only an open for writing would fix its layout.
            let new_flags = if has_layouts {
                (open_flags & !libc::O_ACCMODE) | WITHOUT_LAYOUT
            } else {
                open_flags
            };
            match open(new_flags | libc::O_EXCL | libc::O_NOFOLLOW) {
                Err(BfsError::Errno(libc::EEXIST)) if passed & libc::O_EXCL == 0 => {}
                result => {
                    let fd = result?;
                    let path =
                        anchor::is_anchored(path).then(|| visible_path(&root, &fd)).flatten();
                    return Ok(FoundFile { path, ..self.found(&fd, true)? });
                }
            }
        }
        if has_layouts && passed & libc::O_ACCMODE != libc::O_RDONLY {
            self.prepare_layout_at(&root, caller, path);
        }
        let (fd, created) = match open(open_flags & !(libc::O_CREAT | libc::O_EXCL)) {
            // The name is a dangling symbolic link or was just removed.
            Err(NO_SUCH_FILE) if passed & libc::O_CREAT != 0 => (open(open_flags)?, true),
            opened => (opened?, false),
        };
        let found = self.found(&fd, created)?;
        match found.attributes.mode & libc::S_IFMT {
            libc::S_IFREG | libc::S_IFDIR => Ok(found),
            _ => Err(BfsError::Errno(libc::ENXIO)),
        }
    }

    pub(super) fn mkdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
    ) -> Result<FoundFile, BfsError> {
        let root = self.root();
        let (dir, name) = self.parent(&root, Some(caller), path, libc::EEXIST)?;
        let fd = as_caller(&self.credentials, caller, || {
            mkdirat(&dir, &name, sys::permissions(mode))?;
            let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
            sys::open_beneath(dir.as_fd(), &name, flags, 0)
        })?;
        self.found(&fd, true)
    }

    /// Removes a directory entry. `flags` are those of unlinkat(2).
    pub(super) fn remove(
        &self,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        expected: Option<u64>,
    ) -> Result<Option<u64>, BfsError> {
        let root = self.root();
        let root_errno = if flags & libc::AT_REMOVEDIR != 0 { libc::EBUSY } else { libc::EISDIR };
        let (dir, name) = self.parent(&root, Some(caller), path, root_errno)?;
        let flags = AtFlags::from_bits_retain(flags.cast_unsigned());
        self.remove_entry(&root, &dir, &name, expected, |hidden| {
            as_caller(&self.credentials, caller, || match hidden.filter(|_| flags.is_empty()) {
                // A rename within the directory needs the same permissions as an unlink.
                Some(hidden) => Ok(renameat(&dir, &name, &dir, hidden)?),
                None => Ok(unlinkat(&dir, &name, flags)?),
            })
        })
    }

    /// Runs `remove`, which removes or replaces the entry `name` of `dir`. If the file must survive
    /// and could not be linked, `remove` gets the hidden name to rename it to.
    ///
    /// Returns the file's inode number if its attributes, read immediately before the removal, show
    /// no other link. Fails with `EAGAIN` if that number is not the `expected` one.
    fn remove_entry(
        &self,
        root: &Root,
        dir: &OwnedFd,
        name: &CStr,
        expected: Option<u64>,
        remove: impl Fn(Option<&CStr>) -> Result<(), BfsError>,
    ) -> Result<Option<u64>, BfsError> {
        let Ok(victim) = sys::status(dir.as_fd(), name).map(|status| status.attributes) else {
            return remove(None).map(|()| None);
        };
        if expected.is_some_and(|inode| inode != victim.inode) {
            return Err(BfsError::Errno(libc::EAGAIN));
        }
        let hidden = self.rename_target(root, dir, victim.inode)?;
        match outwait_silly_renames(root, dir, name, || remove(hidden.as_deref())) {
            // The kernel reports this only after it has checked the caller's permissions. XFS
            // reports `EEXIST` for a rename.
            Err(BfsError::Errno(libc::ENOTEMPTY | libc::EEXIST))
                if move_local_names_out(root, dir, name)? =>
            {
                remove(None)?;
            }
            result => result?,
        }
        root.files().evict_inode(victim.inode);
        root.directories().evict_inode(victim.inode);
        Ok((victim.links == 1 && hidden.is_none()).then_some(victim.inode))
    }

    pub(super) fn rename(
        &self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
        expected: Option<u64>,
    ) -> Result<Option<u64>, BfsError> {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return Err(BfsError::Errno(libc::EINVAL));
        }
        let root = self.root();
        let (from_dir, from_name) = self.parent(&root, Some(caller), from, libc::EBUSY)?;
        let (to_dir, to_name) = self.parent(&root, Some(caller), to, libc::EBUSY)?;
        let flags = RenameFlags::from_bits_retain(flags);
        let rename = || renameat_with(&from_dir, &from_name, &to_dir, &to_name, flags);
        if !flags.is_empty() {
            // These flags exclude replacing a file.
            return as_caller(&self.credentials, caller, || Ok(rename().map(|()| None)?));
        }
        self.remove_entry(&root, &to_dir, &to_name, expected, |hidden| {
            as_caller(&self.credentials, caller, || {
                let Some(hidden) = hidden else { return Ok(rename()?) };
                // Without hard links the target's name is absent for a moment, as on NFS.
                renameat(&to_dir, &to_name, &to_dir, hidden)?;
                let result = rename();
                if result.is_err() {
                    renameat(&to_dir, hidden, &to_dir, &to_name)?;
                }
                Ok(result?)
            })
        })
    }

    pub(super) fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<DirPage, BfsError> {
        let root = self.root();
        let fd = self.open_as(&root, caller, path, libc::O_RDONLY | libc::O_DIRECTORY, 0)?;
        let in_root = is_root(&root, &fd)?;
        // The kernel returns entries in arbitrary order. Select the `limit` smallest names after
        // `after` in one pass with bounded memory. Each call therefore reads the whole directory.
        let mut smallest: BinaryHeap<(Vec<u8>, u64, u32)> = BinaryHeap::new();
        let mut last = true;
        let _complete = for_each_entry(&fd, |name, inode, kind| {
            if name <= after || is_internal(name, in_root) {
                return ControlFlow::Continue(());
            }
            if smallest.len() < limit {
                smallest.push((name.to_vec(), inode, kind));
                return ControlFlow::Continue(());
            }
            last = false;
            if let Some(mut largest) = smallest.peek_mut().filter(|largest| name < &largest.0[..]) {
                *largest = (name.to_vec(), inode, kind);
            }
            ControlFlow::Continue(())
        })?;
        let entries = smallest
            .into_sorted_vec()
            .into_iter()
            .map(|(name, inode, kind)| DirEntry { name, inode, kind })
            .collect();
        Ok(DirPage { entries, last })
    }

    pub(super) fn chmod(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
    ) -> Result<(), BfsError> {
        let fd = self.resolve(&self.root(), caller, path, false)?;
        // fchmod rejects an `O_PATH` descriptor. The name under /proc refers to the same file.
        let name = sys::proc_name(fd.as_fd());
        let _lock = super::single_user::lock_modes(&self.root())?;
        as_caller(&self.credentials, caller, || Ok(chmod(&name, sys::permissions(mode))?))
    }

    pub(super) fn chown(
        &self,
        caller: &Credentials,
        path: &[u8],
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<(), BfsError> {
        let fd = self.resolve(&self.root(), caller, path, false)?;
        // An id of `u32::MAX` means "unchanged", like `None`.
        let uid = uid.filter(|uid| *uid != u32::MAX).map(Uid::from_raw);
        let gid = gid.filter(|gid| *gid != u32::MAX).map(Gid::from_raw);
        as_caller(&self.credentials, caller, || {
            Ok(chownat(&fd, c"", uid, gid, AtFlags::EMPTY_PATH)?)
        })
    }

    pub(super) fn utimens(
        &self,
        caller: &Credentials,
        path: &[u8],
        times: Times,
    ) -> Result<(), BfsError> {
        let fd = self.resolve(&self.root(), caller, path, false)?;
        as_caller(&self.credentials, caller, || sys::set_times(fd.as_fd(), times))
    }

    pub(super) fn touch(&self, caller: &Credentials, path: &[u8]) -> Result<(), BfsError> {
        let fd = self.resolve(&self.root(), caller, path, false)?;
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        as_caller(&self.credentials, caller, || sys::set_timestamps(fd.as_fd(), &times))
    }

    pub(super) fn access(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
    ) -> Result<(), BfsError> {
        let fd = self.resolve(&self.root(), caller, path, false)?;
        as_caller(&self.credentials, caller, || sys::access(fd.as_fd(), mode))
    }
}

/// Hides the private directory's "..", which is a link to the root.
const fn visible(root: &Root, mut attributes: Attributes) -> Attributes {
    // Some file systems always report 1.
    if attributes.links > 2 && attributes.inode == root.inode {
        attributes.links -= 1;
    }
    attributes
}

pub(super) fn is_root(root: &Root, directory: &OwnedFd) -> Result<bool, BfsError> {
    let status = sys::cached_status(directory.as_fd(), c"")?;
    Ok((status.dev, status.attributes.inode) == (root.dev, root.inode))
}

/// Calls `each` with name, inode number and type of every entry but "." and "..", until it breaks.
pub(super) fn for_each_entry(
    fd: &OwnedFd,
    mut each: impl FnMut(&[u8], u64, u32) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, BfsError> {
    let mut buffer = Vec::with_capacity(DIRENT_BUFFER_BYTES);
    let mut entries = RawDir::new(fd, buffer.spare_capacity_mut());
    while let Some(entry) = entries.next() {
        let entry = match entry {
            // The directory was removed. POSIX treats that as its end.
            Err(Errno::NOENT) => break,
            entry => entry?,
        };
        // A `DT_` value is the file type of `st_mode`, shifted right.
        let kind = match entry.file_type() {
            FileType::Unknown => u32::from(libc::DT_UNKNOWN),
            known => known.as_raw_mode() >> 12,
        };
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." && each(name, entry.ino(), kind).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}
