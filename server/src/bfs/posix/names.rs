//! Operations by path, run with the caller's credentials.

use std::collections::BinaryHeap;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};

use bb_proto::meta::{Attributes, Credentials, DirEntry};
use rustix::fs::{
    AtFlags, FileType, Gid, RawDir, RenameFlags, Uid, chmod, chownat, fchmod, mkdirat,
    renameat_with, unlinkat,
};
use rustix::io::Errno;

use super::credentials::as_caller;
use super::root::{Root, is_private};
use super::{Inner, sys};
use crate::bfs::{BfsError, DirPage, FoundFile, PRIVATE_DIRECTORY, Times};

/// Size of the buffer for getdents64(2). glibc's readdir(3) uses this size by default.
const DIRENT_BUFFER_BYTES: usize = 32 << 10;

/// A path, split before its last component.
struct SplitPath {
    /// Relative to the root; "." for the root itself.
    whole: CString,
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
            let joined = if parts.is_empty() { b".".to_vec() } else { parts.join(&b'/') };
            CString::new(joined).map_err(|_| BfsError::Errno(libc::EINVAL))
        };
        let (last, parents) = match parts.split_last() {
            Some((last, parents)) => (Some(text(&[last])?), parents),
            None => (None, parts.as_slice()),
        };
        Ok(Self { whole: text(&parts)?, parent: text(parents)?, last })
    }
}

const NO_SUCH_FILE: BfsError = BfsError::Errno(libc::ENOENT);

impl Inner {
    /// Opens a path with `O_PATH`.
    fn resolve(
        &self,
        root: &Root,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> Result<OwnedFd, BfsError> {
        let flags = libc::O_PATH | if no_follow { libc::O_NOFOLLOW } else { 0 };
        self.open_existing(root, caller, &SplitPath::parse(path)?.whole, flags)
    }

    /// Opens an existing file. Only a symbolic link can reach the private directory under another
    /// name, so a path without links needs no further check.
    fn open_existing(
        &self,
        root: &Root,
        caller: &Credentials,
        path: &CStr,
        flags: i32,
    ) -> Result<OwnedFd, BfsError> {
        if !may_be_private(path) {
            let plain = as_caller(&self.credentials, caller, || {
                sys::open_without_links(root.fd.as_fd(), path, flags, 0)
            });
            if !matches!(plain, Err(BfsError::Errno(libc::ELOOP))) {
                return plain;
            }
        }
        let fd = as_caller(&self.credentials, caller, || {
            sys::open_beneath(root.fd.as_fd(), path, flags, 0)
        })?;
        self.reject_private(root, caller, &fd)?;
        Ok(fd)
    }

    /// Fails with `ENOENT` for the private directory and its contents, which are hidden from
    /// callers.
    fn reject_private(
        &self,
        root: &Root,
        caller: &Credentials,
        fd: &OwnedFd,
    ) -> Result<(), BfsError> {
        let inode = sys::status(fd.as_fd(), c"")?.attributes.inode;
        if is_private(root, fd, inode, caller.uid == 0) { Err(NO_SUCH_FILE) } else { Ok(()) }
    }

    /// Opens the parent directory of `path` and returns it with the last component. For the root
    /// itself, fails with the errno `root_errno`.
    fn parent(
        &self,
        root: &Root,
        caller: &Credentials,
        path: &[u8],
        root_errno: i32,
    ) -> Result<(OwnedFd, CString), BfsError> {
        let name = SplitPath::parse(path)?;
        let Some(last) = name.last else { return Err(BfsError::Errno(root_errno)) };
        let flags = libc::O_PATH | libc::O_DIRECTORY;
        let fd = self.open_existing(root, caller, &name.parent, flags)?;
        if last.as_bytes() == PRIVATE_DIRECTORY.as_bytes()
            && sys::status(fd.as_fd(), c"")?.attributes.inode == root.inode
        {
            // Only an attempt to create or replace the private directory reveals that it exists.
            return Err(BfsError::Errno(libc::EACCES));
        }
        Ok((fd, last))
    }

    fn found(&self, fd: &OwnedFd, created: bool) -> Result<FoundFile, BfsError> {
        let attributes = sys::status(fd.as_fd(), c"")?.attributes;
        Ok(FoundFile { attributes, bfs_handle: self.bfs_handle(fd)?, created })
    }

    pub(super) fn lookup(
        &self,
        caller: &Credentials,
        path: &[u8],
        no_follow: bool,
    ) -> Result<FoundFile, BfsError> {
        let root = self.root();
        let fd = self.resolve(&root, caller, path, no_follow)?;
        self.found(&fd, false)
    }

    /// Creates a file exclusively.
    fn create(
        &self,
        root: &Root,
        caller: &Credentials,
        path: &[u8],
        flags: i32,
        mode: u32,
    ) -> Result<OwnedFd, BfsError> {
        let flags = flags | libc::O_EXCL | libc::O_NOFOLLOW;
        let name = SplitPath::parse(path)?;
        if name.last.is_some() && !may_be_private(&name.whole) {
            let result = as_caller(&self.credentials, caller, || {
                sys::open_without_links(root.fd.as_fd(), &name.whole, flags, mode)
            });
            if !matches!(result, Err(BfsError::Errno(libc::ELOOP))) {
                return result;
            }
        }
        // This rejects the private directory before anything is created in it.
        let (dir, last) = self.parent(root, caller, path, libc::EISDIR)?;
        as_caller(&self.credentials, caller, || sys::open_beneath(dir.as_fd(), &last, flags, mode))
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
        if passed & libc::O_CREAT != 0 {
            match self.create(&root, caller, path, open_flags, mode) {
                Err(BfsError::Errno(libc::EEXIST)) if passed & libc::O_EXCL == 0 => {}
                result => return self.found(&result?, true),
            }
        }
        let name = SplitPath::parse(path)?;
        let existing = open_flags & !(libc::O_CREAT | libc::O_EXCL);
        let (fd, created) = match self.open_existing(&root, caller, &name.whole, existing) {
            Err(NO_SUCH_FILE) if passed & libc::O_CREAT != 0 => {
                // The name is a dangling symbolic link or was just removed. Let the kernel handle
                // it.
                let fd = as_caller(&self.credentials, caller, || {
                    sys::open_beneath(root.fd.as_fd(), &name.whole, open_flags, mode)
                })?;
                self.reject_private(&root, caller, &fd)?;
                (fd, true)
            }
            opened => (opened?, false),
        };
        let status = sys::status(fd.as_fd(), c"")?;
        if !status.is(libc::S_IFREG) && !status.is(libc::S_IFDIR) {
            return Err(BfsError::Errno(libc::ENXIO));
        }
        let mut attributes = status.attributes;
        if open_flags & libc::O_ACCMODE != libc::O_RDONLY && caller.uid != 0 {
            attributes.mode = clear_setid_bits(&fd, attributes.mode)?;
        }
        Ok(FoundFile { attributes, bfs_handle: self.bfs_handle(&fd)?, created })
    }

    pub(super) fn mkdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        mode: u32,
    ) -> Result<FoundFile, BfsError> {
        let root = self.root();
        let (dir, name) = self.parent(&root, caller, path, libc::EEXIST)?;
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
    ) -> Result<Option<u64>, BfsError> {
        let root = self.root();
        let root_errno = if flags & libc::AT_REMOVEDIR != 0 { libc::EBUSY } else { libc::EISDIR };
        let (dir, name) = self.parent(&root, caller, path, root_errno)?;
        let victim = sys::status(dir.as_fd(), &name).ok();
        as_caller(&self.credentials, caller, || {
            Ok(unlinkat(&dir, &name, AtFlags::from_bits_retain(flags.cast_unsigned()))?)
        })?;
        Ok(victim.and_then(|victim| after_removal(&root, &victim.attributes)))
    }

    pub(super) fn rename(
        &self,
        caller: &Credentials,
        from: &[u8],
        to: &[u8],
        flags: u32,
    ) -> Result<Option<u64>, BfsError> {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return Err(BfsError::Errno(libc::EINVAL));
        }
        let root = self.root();
        let (from_dir, from_name) = self.parent(&root, caller, from, libc::EBUSY)?;
        let (to_dir, to_name) = self.parent(&root, caller, to, libc::EBUSY)?;
        let victim = sys::status(to_dir.as_fd(), &to_name).ok();
        as_caller(&self.credentials, caller, || {
            let flags = RenameFlags::from_bits_retain(flags);
            Ok(renameat_with(&from_dir, &from_name, &to_dir, &to_name, flags)?)
        })?;
        Ok(victim.and_then(|victim| after_removal(&root, &victim.attributes)))
    }

    pub(super) fn readdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<DirPage, BfsError> {
        let root = self.root();
        let name = SplitPath::parse(path)?;
        let flags = libc::O_RDONLY | libc::O_DIRECTORY;
        let fd = self.open_existing(&root, caller, &name.whole, flags)?;
        let is_root = sys::status(fd.as_fd(), c"")?.attributes.inode == root.inode;
        // The kernel returns entries in arbitrary order. Select the `limit` smallest names after
        // `after` in one pass with bounded memory. Each call therefore reads the whole directory.
        let mut smallest: BinaryHeap<(Vec<u8>, u64, u32)> = BinaryHeap::new();
        let mut last = true;
        for_each_entry(fd, |name, inode, kind| {
            if name <= after || (is_root && name == PRIVATE_DIRECTORY.as_bytes()) {
                return;
            }
            if smallest.len() < limit {
                return smallest.push((name.to_vec(), inode, kind));
            }
            last = false;
            if let Some(mut largest) = smallest.peek_mut().filter(|largest| name < &largest.0[..]) {
                *largest = (name.to_vec(), inode, kind);
            }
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

/// Closes the cached descriptors of a file that has lost a link. Returns its inode number if the
/// attributes, which were read immediately before the removal, show no other link.
fn after_removal(root: &Root, victim: &Attributes) -> Option<u64> {
    root.files().evict_inode(victim.inode);
    (victim.links == 1).then_some(victim.inode)
}

/// Clears the setuid and setgid bits, as the kernel does when an unprivileged user writes to a
/// file. The kernel cannot do it here: the server writes the data later, during sync, and by then
/// the owner may have set the bits again. They are therefore cleared when the file is opened for
/// writing.
fn clear_setid_bits(fd: &OwnedFd, mode: u32) -> Result<u32, BfsError> {
    let mut taken = libc::S_ISUID;
    if mode & libc::S_IXGRP != 0 {
        taken |= libc::S_ISGID;
    }
    if mode & libc::S_IFMT != libc::S_IFREG || mode & taken == 0 {
        return Ok(mode);
    }
    fchmod(fd, sys::permissions(mode & !taken))?;
    Ok(mode & !taken)
}

/// True if a path without symbolic links may lead to the private directory.
fn may_be_private(path: &CStr) -> bool {
    let own = PRIVATE_DIRECTORY.as_bytes();
    path.to_bytes().get(..own.len()).is_some_and(|first| first.eq_ignore_ascii_case(own))
}

/// Calls `each` with name, inode number and type of every entry but "." and "..".
fn for_each_entry(fd: OwnedFd, mut each: impl FnMut(&[u8], u64, u32)) -> Result<(), BfsError> {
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
        if name != b"." && name != b".." {
            each(name, entry.ino(), kind);
        }
    }
    Ok(())
}
