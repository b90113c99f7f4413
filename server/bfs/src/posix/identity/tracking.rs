//! Connects calls by path with file identity: hands out handles, and follows renames and removals.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use bb_proto::meta::{BfsHandle, Credentials};

use super::locator::Locator;
use super::method::{Scheme, Tagging};
use crate::posix::root::{Root, private_name};
use crate::posix::{Inner, sys};
use crate::{BfsError, FoundFile, PRIVATE_DIRECTORY, anchor};

/// The file that a removal takes a name from.
pub(in crate::posix) struct Victim {
    pub bfs_handle: BfsHandle,
    pub inode: u64,
}

/// Returns the scheme if files are reached through the locator.
fn located_scheme(root: &Root) -> Option<Scheme> {
    root.identity.verdict.scheme().ok().filter(|scheme| !scheme.method.uses_kernel_handles())
}

impl Inner {
    /// Returns the BFS handle of an open file.
    pub(in crate::posix) fn bfs_handle(&self, fd: &OwnedFd) -> Result<BfsHandle, BfsError> {
        self.bfs_handle_at(fd.as_fd(), c"", None, Tagging::Assign)
    }

    /// Returns the BFS handle of `name` in the directory `fd`, or of `fd` itself if `name` is
    /// empty. `status` saves a call if the caller has it.
    pub(in crate::posix) fn bfs_handle_at(
        &self,
        fd: BorrowedFd<'_>,
        name: &CStr,
        status: Option<&sys::FileStatus>,
        tagging: Tagging,
    ) -> Result<BfsHandle, BfsError> {
        let root = self.root();
        let scheme = root.identity.verdict.scheme()?;
        let own = if scheme.method.uses_kernel_handles() {
            scheme.identify(fd, name, status, tagging)?
        } else if name.is_empty() {
            let status = match status {
                Some(status) => status,
                None => &sys::cached_status(fd, c"")?,
            };
            // Inode numbers are unique only within a device, and device numbers are not stable.
            if status.dev != root.dev {
                return Err(BfsError::Errno(libc::EXDEV));
            }
            root.identity.locator.remember(&root, fd, status.attributes.inode);
            scheme.identify(fd, c"", Some(status), tagging)?
        } else {
            let flags = libc::O_PATH | libc::O_NOFOLLOW;
            return self.bfs_handle(&sys::open_without_links(fd, name, flags, 0)?);
        };
        Ok(BfsHandle { bfs: self.uuid.to_vec(), ..own })
    }

    /// Makes a file that was just opened reachable from the other nodes.
    pub(in crate::posix) fn publish(&self, found: &FoundFile) {
        let root = self.root();
        if found.attributes.mode & libc::S_IFMT == libc::S_IFREG && located_scheme(&root).is_some()
        {
            root.identity.locator.publish(&root, found.attributes.inode);
        }
    }

    /// Runs `call`, which removes the name `path` or renames another file over it, and returns the
    /// inode number of a file that has lost its last name. The `expected` file saves a lookup.
    pub(in crate::posix) fn track_removal(
        &self,
        caller: &Credentials,
        path: &[u8],
        expected: Option<Victim>,
        call: impl FnOnce() -> Result<Option<u64>, BfsError>,
    ) -> Result<Option<u64>, BfsError> {
        let root = self.root();
        let is_located = located_scheme(&root).is_some();
        if !is_located && !root.identity.mount.may_silly_rename() {
            return call();
        }
        let look_up = || {
            let found = self.lookup(caller, path, true).ok()?;
            Some(Victim { bfs_handle: found.bfs_handle, inode: found.attributes.inode })
        };
        let Some(victim) = expected.or_else(look_up) else { return call() };
        // With a descriptor open, the file would stay in its directory under a temporary name.
        root.files().evict(&victim.bfs_handle);
        let last_link_of = call()?;
        if is_located && last_link_of == Some(victim.inode) {
            root.identity.locator.note_removal(&root, victim.inode, victim.bfs_handle.birth_ns);
        }
        Ok(last_link_of)
    }

    /// Runs `call`, which removes the directory at `path`. This node then flushes the removals of its
    /// files, and must not search for it. Its hint stays, because other nodes do not write that again
    /// for a new directory with the same path and inode number.
    pub(in crate::posix) fn track_rmdir(
        &self,
        caller: &Credentials,
        path: &[u8],
        call: impl FnOnce() -> Result<(), BfsError>,
    ) -> Result<(), BfsError> {
        let root = self.root();
        let directory = located_scheme(&root).and_then(|_| self.lookup(caller, path, true).ok());
        call()?;
        if let Some(FoundFile { attributes, bfs_handle, .. }) = directory {
            root.identity.locator.note_missing(attributes.inode, bfs_handle.birth_ns);
        }
        Ok(())
    }

    /// Runs `call`, which closes the file that has `name` in the private directory, and removes it.
    pub(in crate::posix) fn track_hidden_removal(
        &self,
        name: &str,
        call: impl FnOnce() -> Result<(), BfsError>,
    ) -> Result<(), BfsError> {
        let root = self.root();
        if located_scheme(&root).is_none() {
            return call();
        }
        let name = private_name(name)?;
        let status = sys::status(root.private.as_fd(), &name);
        let bfs_handle = self.bfs_handle_at(root.private.as_fd(), &name, None, Tagging::Assign);
        call()?;
        if let (Ok(status), Ok(bfs_handle)) = (status, bfs_handle)
            && status.attributes.links <= 1
        {
            root.identity.locator.note_removal(&root, status.attributes.inode, bfs_handle.birth_ns);
        }
        Ok(())
    }

    /// Updates the hint of the file that a rename has put at `path`.
    pub(in crate::posix) fn track_move(&self, caller: &Credentials, path: &[u8]) {
        let root = self.root();
        if located_scheme(&root).is_some()
            && let Ok(found) = self.lookup(caller, path, true)
        {
            root.identity.locator.update(&root, found.attributes.inode);
        }
    }

    /// See `Bfs::location_of`.
    pub(in crate::posix) fn location_of(&self, bfs_handle: &BfsHandle) -> Option<Vec<u8>> {
        let root = self.root();
        root.identity.locator.known_path(located_scheme(&root)?.inode_of(bfs_handle)?)
    }

    /// See `Bfs::suggest_location`.
    pub(in crate::posix) fn suggest_location(&self, bfs_handle: &BfsHandle, path: &[u8]) {
        let root = self.root();
        if let Some(inode) = located_scheme(&root).and_then(|scheme| scheme.inode_of(bfs_handle)) {
            root.identity.locator.suggest(inode, path);
        }
    }

    /// See `Bfs::forget`.
    pub(in crate::posix) fn forget(&self, bfs_handle: &BfsHandle) -> Result<(), BfsError> {
        let root = self.root();
        root.files().evict(bfs_handle);
        match located_scheme(&root).and_then(|scheme| scheme.inode_of(bfs_handle)) {
            Some(inode) => Locator::forget(&root, inode),
            None => Ok(()),
        }
    }

    /// The periodic work of the locator.
    pub(in crate::posix) fn maintain_locator(&self) {
        let root = self.root();
        if located_scheme(&root).is_some() {
            root.identity.locator.maintain(&root);
        }
    }

    /// Like [`Self::refresh_names`], for the private directory.
    pub(in crate::posix) fn refresh_hidden_names(&self) {
        self.refresh_names(format!("/{PRIVATE_DIRECTORY}/").as_bytes());
    }

    /// Makes `path` resolve as it does on the file system's server. An NFS client trusts a cached
    /// name, or its absence, for up to a minute unless the parent directory is revalidated. Without
    /// this, a file created through one node would be missing on another.
    pub(in crate::posix) fn refresh_names(&self, path: &[u8]) {
        let root = self.root();
        // Opening a handle revalidates its directory.
        if !root.identity.mount.caches_names() || anchor::is_anchored(path) {
            return;
        }
        let ends = path.iter().enumerate().filter(|(at, byte)| **byte == b'/' && *at > 0);
        for end in std::iter::once(0).chain(ends.map(|(at, _)| at)) {
            let Ok(parent) = CString::new([b"./", &path[..end]].concat()) else { return };
            let flags = libc::O_PATH | libc::O_DIRECTORY;
            let refreshed = sys::open_beneath(root.fd.as_fd(), &parent, flags, 0)
                .and_then(|fd| sys::status(fd.as_fd(), c""));
            // The call itself reports the error, with the caller's credentials.
            if refreshed.is_err() {
                return;
            }
        }
    }
}
