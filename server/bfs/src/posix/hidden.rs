//! Hidden names, which keep a file alive that is unlinked or renamed over while it is open.
//!
//! | the file system | hidden name |
//! |---|---|
//! | links the file into the private directory | `.burstbay/NAME` |
//! | links only within a project or directory | the *local name* `.burstbay-hidden.NAME` beside the file |
//! | has no hard links | the local name, to which the removal renames the file |
//!
//! Every node must find a local name, even after its directory was renamed. `.burstbay/NAME` is
//! then a *pointer*: a symbolic link that is never followed, with the text `INODE:TYPE:HANDLE:PATH`.
//! The last three fields describe the directory. The file's inode number guards against another
//! file that a user has given the local name.
//!
//! A pointer is created before its local name and removed after it. It is never changed, so nodes
//! need no lock: each further directory gets another pointer, `NAME.1`, `NAME.2` and so on.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bb_proto::meta::{Attributes, BfsHandle};
use rustix::fs::{AtFlags, CWD, chmod, linkat, readlinkat, renameat, symlinkat, unlinkat};
use rustix::io::Errno;

use super::names::for_each_entry;
use super::resolve::c_path;
use super::root::{Root, private_name};
use super::single_user::is_single_user;
use super::{Inner, sys};
use crate::{BfsError, HIDDEN_PREFIX};

/// The longest target of a symbolic link on XFS, which has the lowest limit.
const POINTER_BYTES_MAX: usize = 1023;

const NO_SUCH_FILE: BfsError = BfsError::Errno(libc::ENOENT);

/// Hidden names that could not be linked, by inode number. The removal that follows on this node
/// renames the file instead. An entry is valid only while the name has a pointer.
#[derive(Default)]
pub(super) struct PendingRenames(Mutex<BTreeMap<u64, String>>);

impl PendingRenames {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn local_name(name: &str) -> Result<CString, BfsError> {
    private_name(&format!("{HIDDEN_PREFIX}{name}"))
}

/// Gives an open file another name. `AT_EMPTY_PATH` needs a capability.
fn link(file: &OwnedFd, directory: &OwnedFd, name: &CStr) -> Result<(), Errno> {
    if is_single_user() {
        linkat(CWD, sys::proc_name(file.as_fd()), directory, name, AtFlags::SYMLINK_FOLLOW)
    } else {
        linkat(file, c"", directory, name, AtFlags::EMPTY_PATH)
    }
}

/// True if a link failed because of where it was to be made, or because links are not supported.
fn is_link_refused(errno: Errno) -> bool {
    use Errno as E;
    [E::XDEV, E::PERM, E::OPNOTSUPP, E::NOSYS, E::MLINK, E::DQUOT, E::NOSPC].contains(&errno)
}

impl Inner {
    /// See `Bfs::link_hidden`.
    pub(super) fn link_hidden(
        &self,
        bfs_handle: &BfsHandle,
        name: &str,
        path: &[u8],
    ) -> Result<(), BfsError> {
        let (file, attributes) = self.cached_fd(bfs_handle, false)?;
        let (root, inode) = (self.root(), attributes.inode);
        match link(&file, &root.private, &private_name(name)?) {
            Ok(()) => return Ok(()),
            Err(errno) if errno == Errno::EXIST || is_link_refused(errno) => {}
            Err(errno) => return Err(errno.into()),
        }
        // The name may be left over from an earlier attempt, or it may refer to another file.
        let check = |there| if there == inode { Ok(()) } else { Err(Errno::EXIST.into()) };
        if let Some(there) = hidden_file(&root, name)? {
            return check(there.inode);
        }
        // The caller's permission to remove `path` is not checked yet. Link only into a directory
        // that has the file already, so that the link gives no user more access.
        let directory = match self.parent(&root, None, path, libc::EISDIR) {
            Ok((directory, last)) if entry_of(&directory, &last, inode)?.is_some() => directory,
            Ok(_) | Err(NO_SUCH_FILE) => return Ok(()),
            Err(error) => return Err(error),
        };
        add_pointer(&root, name, &directory, inode)?;
        let local = local_name(name)?;
        match link(&file, &directory, &local) {
            Ok(()) => Ok(()),
            Err(Errno::EXIST) => check(sys::status(directory.as_fd(), &local)?.attributes.inode),
            Err(errno) if is_link_refused(errno) => {
                self.prune_pending_renames(&root);
                self.pending_renames.lock().insert(inode, name.to_owned());
                Ok(())
            }
            Err(errno) => Err(errno.into()),
        }
    }

    /// Forgets the entries of files that have had their last close.
    fn prune_pending_renames(&self, root: &Root) {
        let pending = self.pending_renames.lock().clone();
        for (inode, name) in pending {
            if pointer(root, &name, 0) == Ok(None) {
                self.pending_renames.lock().remove(&inode);
            }
        }
    }

    /// Returns the local name to which a removal from `directory` must rename the file `inode`, if
    /// the file must survive and could not be linked.
    pub(super) fn rename_target(
        &self,
        root: &Root,
        directory: &OwnedFd,
        inode: u64,
    ) -> Result<Option<CString>, BfsError> {
        let name = self.pending_renames.lock().get(&inode).cloned();
        let Some(name) = name else { return Ok(None) };
        if pointer(root, &name, 0)?.is_none() || hidden_file(root, &name)?.is_some() {
            return Ok(None);
        }
        add_pointer(root, &name, directory, inode)?;
        local_name(&name).map(Some)
    }

    /// False if the private directory has neither the link nor its first pointer, which is the
    /// last entry to be removed.
    pub(super) fn may_have_hidden(&self, name: &str) -> Result<bool, BfsError> {
        match sys::status(self.root().private.as_fd(), &private_name(name)?) {
            Err(NO_SUCH_FILE) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// See `Bfs::remove_hidden`.
    pub(super) fn remove_hidden(&self, name: &str) -> Result<(), BfsError> {
        let (root, local) = (self.root(), local_name(name)?);
        // Read each pointer only after the previous directory is done, so that a name cannot be
        // missed while `move_local_names_out` moves it.
        let mut count = 0;
        while let Some(text) = pointer(&root, name, count)? {
            if let Some((directory, _)) = find_local(&root, &text, &local)? {
                unlink_if_present(&root, &directory, &local)?;
            }
            count += 1;
        }
        // Without pointers, the first name is the hard link itself.
        for index in (0..count.max(1)).rev() {
            unlink_if_present(&root, &root.private, &pointer_name(name, index)?)?;
        }
        Ok(())
    }
}

/// Moves the local names out of the directory `name` into `parent`, so that it can be removed.
/// Returns false if the directory has other entries.
///
/// # Errors
/// `EBUSY` if `parent` cannot take a file, for example because it is in another project.
pub(super) fn move_local_names_out(
    root: &Root,
    parent: &OwnedFd,
    name: &CStr,
) -> Result<bool, BfsError> {
    let flags = libc::O_RDONLY | libc::O_DIRECTORY;
    let Ok(directory) = sys::open_without_links(parent.as_fd(), name, flags, 0) else {
        return Ok(false);
    };
    let mut names = Vec::new();
    let scan = for_each_entry(&directory, |entry, _, _| {
        match str::from_utf8(entry).ok().and_then(|entry| entry.strip_prefix(HIDDEN_PREFIX)) {
            Some(name) => names.push(name.to_owned()),
            None => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    })?;
    if scan.is_break() {
        return Ok(false);
    }
    for name in names {
        match move_local_name(root, &name, &directory, parent) {
            // The last close has removed the name meanwhile.
            Ok(()) | Err(NO_SUCH_FILE) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

fn move_local_name(root: &Root, name: &str, from: &OwnedFd, to: &OwnedFd) -> Result<(), BfsError> {
    let local = local_name(name)?;
    let file = sys::open_without_links(from.as_fd(), &local, libc::O_PATH | libc::O_NOFOLLOW, 0)?;
    let Attributes { inode, links, mode, .. } = sys::status(file.as_fd(), c"")?.attributes;
    if hidden_file(root, name)?.is_none_or(|hidden| hidden.inode != inode) {
        // A user created this name directly on the BFS. The server must not move it.
        return Ok(());
    }
    if sys::status(from.as_fd(), c"")?.attributes.mode & 0o011 != 0o011 {
        // The directory kept other users away from the file, so its mode must do that now.
        if links > 1 {
            return Err(Errno::BUSY.into());
        }
        chmod(sys::proc_name(file.as_fd()), sys::permissions(mode & 0o700))?;
    }
    let added = add_pointer(root, name, to, inode)?;
    let Err(errno) = renameat(from, &local, to, &local) else { return Ok(()) };
    if let (Some(added), Errno::NOENT, Ok(None)) = (added, errno, entry_of(to, &local, inode)) {
        unlink_if_present(root, &root.private, &added)?;
    }
    Err(if errno == Errno::XDEV { Errno::BUSY } else { errno }.into())
}

/// The attributes of the file that has the hidden name `name`, in either place.
pub(super) fn hidden_file(root: &Root, name: &str) -> Result<Option<Attributes>, BfsError> {
    match sys::status(root.private.as_fd(), &private_name(name)?) {
        Ok(status) if status.is(libc::S_IFLNK) => {}
        Ok(status) => return Ok(Some(status.attributes)),
        Err(NO_SUCH_FILE) => return Ok(None),
        Err(error) => return Err(error),
    }
    let (local, mut index) = (local_name(name)?, 0);
    while let Some(text) = pointer(root, name, index)? {
        if let Some((_, file)) = find_local(root, &text, &local)? {
            return Ok(Some(file));
        }
        index += 1;
    }
    Ok(None)
}

/// The attributes of `name` in `directory`, if that is the file `inode`.
fn entry_of(directory: &OwnedFd, name: &CStr, inode: u64) -> Result<Option<Attributes>, BfsError> {
    match sys::status(directory.as_fd(), name) {
        Err(NO_SUCH_FILE) => Ok(None),
        status => Ok(Some(status?.attributes).filter(|file| file.inode == inode)),
    }
}

fn unlink_if_present(root: &Root, directory: &OwnedFd, name: &CStr) -> Result<(), BfsError> {
    // Close the file first. NFS and FUSE would otherwise keep it under a visible name of their own.
    if let Ok(victim) = sys::status(directory.as_fd(), name) {
        root.files().evict_inode(victim.attributes.inode);
    }
    match unlinkat(directory, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn pointer_name(name: &str, index: u32) -> Result<CString, BfsError> {
    if index == 0 { private_name(name) } else { private_name(&format!("{name}.{index}")) }
}

/// The text of a pointer, or `None` if there is no symbolic link of that name.
fn pointer(root: &Root, name: &str, index: u32) -> Result<Option<Vec<u8>>, BfsError> {
    match readlinkat(&root.private, pointer_name(name, index)?, Vec::new()) {
        Ok(text) => Ok(Some(text.into_bytes())),
        Err(Errno::NOENT | Errno::INVAL) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Ensures that `name` has a pointer to `directory`. Returns the pointer's name if it is new.
fn add_pointer(
    root: &Root,
    name: &str,
    directory: &OwnedFd,
    inode: u64,
) -> Result<Option<CString>, BfsError> {
    let (text, mut index) = (describe(root, directory, inode)?, 0);
    loop {
        let link = pointer_name(name, index)?;
        match symlinkat(text.as_slice(), &root.private, &link) {
            Ok(()) => return Ok(Some(link)),
            Err(Errno::EXIST) if pointer(root, name, index)?.as_ref() == Some(&text) => {
                return Ok(None);
            }
            Err(Errno::EXIST) => index += 1,
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// The text of a pointer to `directory`. The handle survives a rename. The path serves file systems
/// whose handles are missing or valid for one mount only.
fn describe(root: &Root, directory: &OwnedFd, inode: u64) -> Result<Vec<u8>, BfsError> {
    let (kind, handle) = match sys::handle_of(directory.as_fd(), c"") {
        Err(BfsError::Errno(libc::EOPNOTSUPP)) => (0, Vec::new()),
        handle => handle?,
    };
    let handle: Vec<String> = handle.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut text = format!("{inode}:{kind}:{}:", handle.concat()).into_bytes();
    let path = root.relative_path(directory.as_fd()).unwrap_or_default();
    if text.len() + path.len() <= POINTER_BYTES_MAX {
        text.extend_from_slice(&path);
    }
    Ok(text)
}

fn parse(text: &[u8]) -> Option<(u64, i32, Vec<u8>, &[u8])> {
    let mut fields = text.splitn(4, |byte| *byte == b':');
    let inode = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let kind = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    let handle = fields.next()?.chunks(2).map(byte).collect::<Option<_>>()?;
    Some((inode, kind, handle, fields.next()?))
}

/// Opens the directory that a pointer describes, if it contains the file under the name `local`.
/// Also returns the file's attributes.
fn find_local(
    root: &Root,
    text: &[u8],
    local: &CStr,
) -> Result<Option<(OwnedFd, Attributes)>, BfsError> {
    let Some((inode, kind, handle, path)) = parse(text) else { return Ok(None) };
    let (top, flags) = (root.fd.as_fd(), libc::O_PATH | libc::O_DIRECTORY);
    let by_handle = || sys::open_handle(top, kind, &handle, flags);
    let by_path = || sys::open_without_links(top, &c_path(&[b"./", path].concat())?, flags, 0);
    let ways = [&by_handle as &dyn Fn() -> Result<OwnedFd, BfsError>, &by_path];
    for open in &ways[usize::from(is_single_user())..] {
        let find =
            |directory| Ok(entry_of(&directory, local, inode)?.map(|file| (directory, file)));
        match open().and_then(find) {
            Ok(None)
            | Err(BfsError::Errno(
                libc::ESTALE | libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EOPNOTSUPP,
            )) => {}
            found => return found,
        }
    }
    Ok(None)
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    bb_fuzz::parser!(fuzz_hidden_pointers, ["12:1:00ff:/a/b"], |bytes: bytes| {
        parse(bytes).is_some()
    });
}
