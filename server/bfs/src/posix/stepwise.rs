//! Opens a path beneath a directory without `openat2`, which Linux has only since 5.6.
//!
//! The results are those of `RESOLVE_BENEATH | RESOLVE_NO_XDEV`. The kernel looks up one name at a
//! time, in a directory that the walk holds open, and never follows a link or "..". A concurrent
//! rename can therefore only move a held directory, which the walk detects at its end.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, fstatvfs, openat, readlinkat};
use rustix::io::Errno;

use super::credentials::as_server;
use super::sys;
use crate::BfsError;

/// `PATH_MAX`, which counts the final zero.
const PATH_BYTES_MAX: usize = 4096;
/// Limits the descriptors of one walk. Only links can lead deeper.
const DEPTH_MAX: usize = PATH_BYTES_MAX / 2;
/// The flag of statvfs(3) for the mount option `nosymfollow`.
const ST_NOSYMFOLLOW: u64 = 0x2000;

const ONLY_PATH: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens `path` beneath `root`. Fails with `EAGAIN` after a race with a rename.
pub(super) fn open(
    root: BorrowedFd<'_>,
    path: &CStr,
    flags: OFlags,
    mode: Mode,
    follows_links: bool,
) -> Result<OwnedFd, BfsError> {
    if path.count_bytes() >= PATH_BYTES_MAX {
        return Err(Errno::NAMETOOLONG.into());
    }
    let mount = sys::mount_id(root)?;
    let attempt = || {
        let (held, remaining) = (Vec::new(), Vec::new());
        let mut walk =
            Walk { root, mount, follows_links, held, remaining, ends_in_slash: false, links: 0 };
        walk.prepend(path.to_bytes())?;
        walk.run(flags, mode)
    };
    match attempt() {
        // Another node has replaced a directory. The kernel also repeats its lookup once.
        Err(BfsError::Errno(libc::ESTALE)) => attempt(),
        result => result,
    }
}

struct Walk<'a> {
    root: BorrowedFd<'a>,
    mount: u64,
    follows_links: bool,
    /// The directories from below the root down to the current one.
    held: Vec<OwnedFd>,
    /// The names still to resolve, in reverse order.
    remaining: Vec<Vec<u8>>,
    ends_in_slash: bool,
    links: u32,
}

impl Walk<'_> {
    fn directory(&self) -> BorrowedFd<'_> {
        self.held.last().map_or(self.root, |fd| fd.as_fd())
    }

    fn prepend(&mut self, path: &[u8]) -> Result<(), BfsError> {
        if path.starts_with(b"/") {
            return Err(Errno::XDEV.into());
        }
        self.ends_in_slash |= self.remaining.is_empty() && path.ends_with(b"/");
        let names = path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty());
        self.remaining.extend(names.map(<[u8]>::to_vec));
        Ok(())
    }

    fn run(&mut self, flags: OFlags, mode: Mode) -> Result<OwnedFd, BfsError> {
        while let Some(name) = self.remaining.pop() {
            match name.as_slice() {
                b".." => {
                    self.require_search()?;
                    self.held.pop().ok_or(Errno::XDEV)?;
                    self.remaining.push(b".".to_vec());
                }
                b"." if self.remaining.is_empty() => return self.open_entry(b".", flags, mode),
                b"." => {}
                name if self.remaining.is_empty() => {
                    if let Some(fd) = self.open_last(name, flags, mode)? {
                        return Ok(fd);
                    }
                }
                name => self.descend(name)?,
            }
        }
        Err(Errno::NOENT.into())
    }

    fn require_search(&self) -> Result<(), BfsError> {
        Ok(openat(self.directory(), c".", ONLY_PATH, Mode::empty()).map(drop)?)
    }

    /// Opens one name of the current directory, unless it is a mount point.
    fn step(&self, name: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd, BfsError> {
        let fd = openat(self.directory(), name, flags | OFlags::NOFOLLOW, mode)?;
        if sys::mount_id(fd.as_fd())? == self.mount { Ok(fd) } else { Err(Errno::XDEV.into()) }
    }

    fn descend(&mut self, name: &[u8]) -> Result<(), BfsError> {
        // `O_DIRECTORY` saves a stat, which is a request on a network file system.
        let fd = match self.step(name, ONLY_PATH | OFlags::DIRECTORY, Mode::empty()) {
            Err(BfsError::Errno(libc::ENOTDIR)) => {
                let fd = self.step(name, ONLY_PATH, Mode::empty())?;
                match kind(&fd)? {
                    libc::S_IFLNK => return self.follow(&fd),
                    libc::S_IFDIR => fd,
                    _ => return Err(Errno::NOTDIR.into()),
                }
            }
            result => result?,
        };
        self.held.push(fd);
        if self.held.len() > DEPTH_MAX { Err(Errno::NAMETOOLONG.into()) } else { Ok(()) }
    }

    /// Returns `None` if the name is a link, whose target the walk must resolve next.
    fn open_last(
        &mut self,
        name: &[u8],
        mut flags: OFlags,
        mode: Mode,
    ) -> Result<Option<OwnedFd>, BfsError> {
        if self.ends_in_slash {
            if flags.contains(OFlags::CREATE) {
                self.require_search()?;
                return Err(Errno::ISDIR.into());
            }
            flags = flags.difference(OFlags::NOFOLLOW) | OFlags::DIRECTORY;
        }
        let is_exclusive = flags.contains(OFlags::CREATE | OFlags::EXCL);
        let follows = !flags.contains(OFlags::NOFOLLOW) && !is_exclusive;
        // Look first, because opening a file of another mount may already have an effect.
        match self.step(name, ONLY_PATH, Mode::empty()) {
            Ok(fd) if follows && kind(&fd)? == libc::S_IFLNK => {
                return self.follow(&fd).map(|()| None);
            }
            Ok(fd) if flags.contains(OFlags::PATH) && !flags.contains(OFlags::DIRECTORY) => {
                return self.require_beneath(Some(&fd)).map(|()| Some(fd));
            }
            Err(BfsError::Errno(libc::ENOENT)) if !flags.contains(OFlags::PATH) => {}
            result => drop(result?),
        }
        match self.open_entry(name, flags, mode) {
            // A link has just replaced the file.
            Err(BfsError::Errno(libc::ELOOP)) if follows => Err(Errno::AGAIN.into()),
            result => result.map(Some),
        }
    }

    fn open_entry(&self, name: &[u8], flags: OFlags, mode: Mode) -> Result<OwnedFd, BfsError> {
        if flags.contains(OFlags::CREATE) {
            self.require_beneath(None)?;
        }
        let fd = self.step(name, flags, mode)?;
        // An exclusive create has found no existing file, and cannot be repeated.
        if !flags.contains(OFlags::CREATE | OFlags::EXCL) {
            self.require_beneath(Some(&fd))?;
        }
        Ok(fd)
    }

    /// Fails if a rename has taken `file`, or else the current directory, out of the root. The
    /// kernel reports a path as it was at one moment, and does not ask the file system for it.
    fn require_beneath(&self, file: Option<&OwnedFd>) -> Result<(), BfsError> {
        if self.held.is_empty() {
            return Ok(());
        }
        // The nearest ancestor stands in for a file whose absolute path is too long.
        let mut paths =
            file.into_iter().chain(self.held.iter().rev()).map(|fd| sys::path_of(fd.as_fd()));
        let too_long = Err(BfsError::Errno(libc::ENAMETOOLONG));
        let found = paths.find(|path| *path != too_long);
        let (path, root) = (found.unwrap_or(too_long)?, sys::path_of(self.root)?);
        // A network file system may drop the name of a directory that still exists.
        let root: &[u8] =
            root.strip_suffix(b" (deleted)").filter(|_| !path.starts_with(&root)).unwrap_or(&root);
        let is_beneath =
            path.strip_prefix(root).is_some_and(|rest| root == b"/" || rest.starts_with(b"/"));
        if is_beneath { Ok(()) } else { Err(Errno::AGAIN.into()) }
    }

    /// Continues with the target of `link`, after the kernel's checks in the kernel's order.
    fn follow(&mut self, link: &OwnedFd) -> Result<(), BfsError> {
        self.links += 1;
        if self.links > sys::LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        if self.remaining.is_empty() && self.is_protected(link)? {
            return Err(Errno::ACCESS.into());
        }
        if !self.follows_links || fstatvfs(self.root)?.f_flag.bits() & ST_NOSYMFOLLOW != 0 {
            return Err(Errno::LOOP.into());
        }
        self.prepend(readlinkat(link, c"", Vec::new())?.as_bytes())
    }

    /// True if `fs.protected_symlinks` forbids this thread to follow `link`.
    fn is_protected(&self, link: &OwnedFd) -> Result<bool, BfsError> {
        const SHARED: u32 = libc::S_ISVTX | libc::S_IWOTH;
        let owner = sys::cached_status(link.as_fd(), c"")?.attributes.uid;
        let directory = sys::cached_status(self.directory(), c"")?.attributes;
        let is_trusted = [directory.uid, rustix::process::geteuid().as_raw()].contains(&owner);
        if is_trusted || directory.mode & SHARED != SHARED {
            return Ok(false);
        }
        let setting = as_server(|| std::fs::read("/proc/sys/fs/protected_symlinks"))?;
        Ok(!setting.is_ok_and(|text| text.starts_with(b"0")))
    }
}

fn kind(fd: &OwnedFd) -> Result<libc::mode_t, BfsError> {
    Ok(sys::cached_status(fd.as_fd(), c"")?.attributes.mode & libc::S_IFMT)
}
