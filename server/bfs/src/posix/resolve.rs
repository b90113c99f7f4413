//! Resolves paths beneath the BFS root.
//!
//! The kernel cannot follow symbolic links for the server. It would either leave the root, or treat
//! the root as "/" and reach an unrelated file. A path with links is therefore first rewritten to
//! one without. Every open then starts at the root descriptor and refuses links, so a concurrent
//! rename can neither lead it out of the root nor to an internal name.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use bb_proto::meta::Credentials;
use rustix::fs::{Mode, OFlags, openat, readlinkat};

use super::credentials::as_caller;
use super::root::Root;
use super::{Inner, sys};
pub(super) use crate::is_reserved as is_internal;
use crate::{BfsError, anchor};

/// Number of attempts if a component is replaced by a link between the rewrite and the open.
const ATTEMPTS_MAX: u32 = 8;

const LEAVES_ROOT: BfsError = BfsError::Errno(libc::EXDEV);
const HAS_LINK: BfsError = BfsError::Errno(libc::ELOOP);

type Components = Vec<Vec<u8>>;

impl Inner {
    /// Opens `path`, which is relative to the root, as `caller` or else as the server. Fails with
    /// `EXDEV` if the path leaves the BFS. An internal name gives `ENOENT`, or `EACCES` if the call
    /// would create it.
    pub(super) fn open_path(
        &self,
        root: &Root,
        caller: Option<&Credentials>,
        path: &CStr,
        flags: i32,
        mode: u32,
    ) -> Result<OwnedFd, BfsError> {
        let run = |call: &dyn Fn() -> Result<OwnedFd, BfsError>| match caller {
            Some(caller) => as_caller(&self.credentials, caller, call),
            None => call(),
        };
        let open = |path: &CStr| sys::open_without_links(root.fd.as_fd(), path, flags, mode);
        if !may_be_internal(path) {
            match run(&|| open(path)) {
                Err(HAS_LINK) => {}
                result => return result,
            }
        }
        // Runs as the server, because the caller may lack access to the root's ancestors here.
        let location = RootLocation::of(&self.path)?;
        run(&|| {
            for _ in 0..ATTEMPTS_MAX {
                match open(&Walk::new(root, &location, path).run(flags)?) {
                    Err(HAS_LINK) => {}
                    result => return result,
                }
            }
            Err(HAS_LINK)
        })
    }

    /// See `Bfs::may_have_links`.
    pub(super) fn may_have_links(&self, path: &[u8]) -> Result<bool, BfsError> {
        let path = c_path(&[b"./", path].concat())?;
        Ok(matches!(
            sys::open_without_links(self.root().fd.as_fd(), &path, libc::O_PATH, 0),
            Err(HAS_LINK)
        ))
    }

    /// Opens a directory as the server, with `O_PATH`. It skips the stat of a cached directory, which
    /// costs a request after each change in it, so the directory may have been removed.
    pub(super) fn find_directory(
        &self,
        root: &Root,
        path: &[u8],
    ) -> Result<Arc<OwnedFd>, BfsError> {
        if let Some((base, _)) = anchor::split(path)? {
            let cached = root.directories().get(&base, false);
            return cached.map_or_else(|| self.open_base(root, &base), Ok);
        }
        self.open_path(root, None, &c_path(&[b"./", path, b"/."].concat())?, libc::O_PATH, 0)
            .map(Arc::new)
    }

    /// Opens a directory as the server, for an fsync.
    pub(super) fn open_directory(&self, root: &Root, path: &[u8]) -> Result<OwnedFd, BfsError> {
        let flags = libc::O_RDONLY | libc::O_DIRECTORY;
        if let Some((base, _)) = anchor::split(path)? {
            return super::files::reopen(&*self.open_base(root, &base)?, flags);
        }
        self.open_path(root, None, &c_path(&[b"./", path, b"/."].concat())?, flags, 0)
    }
}

/// Like [`is_internal`], for a name after a handle.
pub(super) fn is_refused(name: &[u8], in_root: bool) -> bool {
    is_internal(name, in_root) && !crate::is_for_servers(name)
}

/// True if a path without symbolic links may contain an internal name.
fn may_be_internal(path: &CStr) -> bool {
    path.to_bytes().split(|byte| *byte == b'/').any(|name| is_internal(name, true))
}

pub(super) fn c_path(bytes: &[u8]) -> Result<CString, BfsError> {
    CString::new(bytes).map_err(|_| BfsError::Errno(libc::EINVAL))
}

/// Splits a path. A trailing slash becomes ".", because it also requires a directory.
fn components(path: &[u8]) -> Components {
    let names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    names.chain(path.ends_with(b"/").then_some(&b"."[..])).map(<[u8]>::to_vec).collect()
}

/// The absolute paths under which a link may name the root.
struct RootLocation {
    canonical: Components,
    configured: Option<Components>,
}

impl RootLocation {
    fn of(configured: &Path) -> Result<Self, BfsError> {
        let split = |path: &Path| {
            let mut names = components(path.as_os_str().as_bytes());
            names.retain(|name| name != b".");
            names
        };
        let canonical = std::fs::canonicalize(configured)
            .map_err(|error| BfsError::Errno(error.raw_os_error().unwrap_or(libc::EIO)))?;
        let configured = configured.is_absolute().then(|| split(configured));
        Ok(Self { canonical: split(&canonical), configured })
    }

    /// Takes one step from the absolute path `at`, which lies above the root. Only the root's own
    /// paths can be followed there, because nothing outside the root is ever looked up.
    fn step(&self, at: &mut Components, name: Vec<u8>) -> Result<(), BfsError> {
        match name.as_slice() {
            b"." => {}
            // The configured path may contain links, which would give ".." another meaning.
            b".." if self.canonical.starts_with(at) => drop(at.pop()),
            _ => at.push(name),
        }
        if self.paths().any(|path| path.starts_with(at)) { Ok(()) } else { Err(LEAVES_ROOT) }
    }

    fn is_root(&self, at: &Components) -> bool {
        self.paths().any(|path| path == at)
    }

    fn paths(&self) -> impl Iterator<Item = &Components> {
        std::iter::once(&self.canonical).chain(&self.configured)
    }
}

/// The rewrite of one path to a path without symbolic links.
struct Walk<'a> {
    root: &'a Root,
    location: &'a RootLocation,
    /// The components still to resolve, in reverse order.
    remaining: Components,
    /// The components from the root to the current position.
    resolved: Components,
    /// The current position, unless it is the root.
    current: Option<OwnedFd>,
    links: u32,
}

impl<'a> Walk<'a> {
    fn new(root: &'a Root, location: &'a RootLocation, path: &CStr) -> Self {
        let mut remaining = components(path.to_bytes());
        remaining.reverse();
        Self { root, location, remaining, resolved: Vec::new(), current: None, links: 0 }
    }

    /// Returns the path to open with `flags`. Its last component need not exist.
    fn run(mut self, flags: i32) -> Result<CString, BfsError> {
        while let Some(name) = self.remaining.pop() {
            match name.as_slice() {
                b"." => self.current = Some(self.open_dots(".")?),
                b".." => self.ascend()?,
                _ => self.descend(name, flags)?,
            }
        }
        if self.resolved.is_empty() { c_path(b".") } else { c_path(&self.resolved.join(&b'/')) }
    }

    fn directory(&self) -> &OwnedFd {
        self.current.as_ref().unwrap_or(&self.root.fd)
    }

    /// Fails unless the current position is a directory that the caller may search.
    fn open_dots(&self, dots: &str) -> Result<OwnedFd, BfsError> {
        Ok(openat(self.directory(), dots, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
    }

    fn ascend(&mut self) -> Result<(), BfsError> {
        if self.resolved.pop().is_some() {
            self.current = Some(self.open_dots("..")?);
            return Ok(());
        }
        let mut at = self.location.canonical.clone();
        at.pop();
        self.return_to_root(at)
    }

    /// Consumes the components that lead from the absolute path `at` down to the root.
    fn return_to_root(&mut self, mut at: Components) -> Result<(), BfsError> {
        while !self.location.is_root(&at) {
            self.location.step(&mut at, self.remaining.pop().ok_or(LEAVES_ROOT)?)?;
        }
        self.resolved.clear();
        self.current = None;
        Ok(())
    }

    fn descend(&mut self, name: Vec<u8>, flags: i32) -> Result<(), BfsError> {
        let is_last = self.remaining.is_empty();
        if is_internal(&name, self.resolved.is_empty()) {
            let creates = is_last && flags & libc::O_CREAT != 0;
            return Err(BfsError::Errno(if creates { libc::EACCES } else { libc::ENOENT }));
        }
        if !is_last || flags & libc::O_NOFOLLOW == 0 {
            let (c_name, no_follow) = (c_path(&name)?, libc::O_PATH | libc::O_NOFOLLOW);
            match sys::open_without_links(self.directory().as_fd(), &c_name, no_follow, 0) {
                Ok(fd) if sys::cached_status(fd.as_fd(), c"")?.is(libc::S_IFLNK) => {
                    return self.follow(&fd, &c_name, is_last);
                }
                Ok(fd) => self.current = Some(fd),
                Err(BfsError::Errno(libc::ENOENT)) if is_last => {}
                Err(error) => return Err(error),
            }
        }
        self.resolved.push(name);
        Ok(())
    }

    fn follow(&mut self, link: &OwnedFd, name: &CStr, is_last: bool) -> Result<(), BfsError> {
        self.links += 1;
        if self.links > sys::LINKS_MAX {
            return Err(HAS_LINK);
        }
        // Let the kernel apply its own policies. It checks `fs.protected_symlinks`, which covers
        // only the last component, before it refuses a link.
        let (directory, denied) = (self.directory().as_fd(), BfsError::Errno(libc::EACCES));
        if is_last
            && sys::open_without_links(directory, name, libc::O_PATH, 0).is_err_and(|e| e == denied)
        {
            return Err(denied);
        }
        // This detects the `nosymfollow` mount option.
        if matches!(sys::open_beneath(directory, name, libc::O_PATH, 0), Err(HAS_LINK)) {
            return Err(HAS_LINK);
        }
        let target = readlinkat(link, c"", Vec::new())?;
        self.remaining.extend(components(target.as_bytes()).into_iter().rev());
        if target.as_bytes().starts_with(b"/") { self.return_to_root(Vec::new()) } else { Ok(()) }
    }
}
