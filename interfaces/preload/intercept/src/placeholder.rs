//! The kernel object behind a descriptor of a file that the kernel does not know.
//!
//! It is a memfd that holds the state of the open file description: the offset, the status flags
//! and the file's identity. Every process that has the descriptor maps the memfd, so they share the
//! offset without a system call.
//!
//! The program's descriptor can only append, and the memfd cannot grow. A transfer that bypasses
//! this library therefore fails. The descriptor holds a flock(2) lock, which the kernel releases
//! when the last process closes it.

use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicI32, AtomicU64};

use libc::c_int;

use crate::boundary::{Errno, Result};
use crate::file_system::Opened;
use crate::sys::{self, Fd, call};

/// Includes the version of the layout.
const MAGIC: u64 = u64::from_le_bytes(*b"placehd1");
const SEALS: c_int = libc::F_SEAL_SEAL | libc::F_SEAL_SHRINK | libc::F_SEAL_GROW;
const ACCESS: c_int = libc::O_WRONLY | libc::O_APPEND;
/// The owner has no permissions, so that an open of `/dev/fd/N` that bypasses this library fails. A
/// child that has changed its user cannot change the mode, and needs them. Only a process that has
/// the descriptor, or may trace one that has it, can reach the memfd.
const MODE: u32 = 0o066;
/// Processes that adopt the same placeholder can take the permissions away from each other.
const ADOPT_ATTEMPTS: u32 = 1_000;

/// The start of the memfd. The path and the token follow.
#[repr(C)]
pub struct Header {
    magic: u64,
    /// The file type, as in `st_mode`.
    pub kind: u32,
    /// The flags of open(2), as `F_GETFL` returns them.
    pub flags: AtomicI32,
    pub inode: u64,
    pub offset: AtomicU64,
    /// Counts the writes and write-backs of all processes.
    pub changes: AtomicU64,
    path_len: usize,
    token_len: usize,
}

/// This process's mapping of a placeholder.
pub struct Placeholder {
    address: usize,
    len: usize,
    /// The device and inode numbers of the memfd.
    identity: (u64, u64),
}

impl Placeholder {
    /// Creates a placeholder at the lowest free number. A second descriptor is needed meanwhile.
    pub fn create(opened: &Opened, flags: c_int, path: &[u8]) -> Result<(Fd, Self)> {
        let (kind, inode, token) = (opened.kind, opened.inode, &opened.token[..]);
        let len = size_of::<Header>() + path.len() + token.len();
        let memfd = sys::memfd(c"placeholder")?;
        call!(SYS_ftruncate, memfd.0, len)?;
        sys::fcntl(memfd.0, libc::F_ADD_SEALS, SEALS)?;
        let placeholder = Self::map(&memfd, len)?;
        let creation = libc::O_CREAT | libc::O_EXCL | libc::O_NOCTTY | libc::O_TRUNC;
        let header = Header {
            magic: MAGIC,
            kind,
            inode,
            flags: AtomicI32::new(flags & !(creation | libc::O_CLOEXEC)),
            offset: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            path_len: path.len(),
            token_len: token.len(),
        };
        let (start, rest) = (placeholder.address as *mut Header, [path, token].concat());
        // SAFETY: the mapping is new, and has room for both.
        unsafe {
            start.write(header);
            start.add(1).cast::<u8>().copy_from(rest.as_ptr(), rest.len());
        }
        let inaccessible = sys::open(&sys::proc_path(memfd.0), ACCESS | libc::O_CLOEXEC, 0)
            // `ENOENT` means that /proc is not mounted, but would seem to concern the file.
            .map_err(
                |error| if error.0 == libc::ENOENT { Errno(libc::EOPNOTSUPP) } else { error },
            )?;
        call!(SYS_fchmod, memfd.0, MODE)?;
        call!(SYS_flock, inaccessible.0, libc::LOCK_EX)?;
        call!(SYS_dup3, inaccessible.0, memfd.0, flags & libc::O_CLOEXEC)?;
        Ok((memfd, placeholder))
    }

    fn map(memfd: &Fd, len: usize) -> Result<Self> {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let identity = sys::fstat(memfd.0).map(|stat| (stat.st_dev, stat.st_ino))?;
        let address = call!(SYS_mmap, 0, len, protection, libc::MAP_SHARED, memfd.0, 0)?;
        Ok(Self { address, len, identity })
    }

    /// True if `fd` is a descriptor of this placeholder.
    pub fn is_behind(&self, fd: c_int) -> bool {
        sys::fstat(fd).is_ok_and(|stat| (stat.st_dev, stat.st_ino) == self.identity)
    }

    /// The inode number of `fd`, if it looks like a placeholder. This cannot block.
    pub fn inode_of(fd: c_int) -> Option<u64> {
        let access = sys::fcntl(fd, libc::F_GETFL, 0).ok()? & (libc::O_ACCMODE | libc::O_APPEND);
        let matches =
            access == ACCESS && sys::fcntl(fd, libc::F_GET_SEALS, 0).ok()? & SEALS == SEALS;
        matches.then(|| sys::fstat(fd).ok())?.map(|stat| stat.st_ino)
    }

    fn open_again(fd: c_int, flags: c_int) -> Result<Fd> {
        let open = |_| {
            let _ = call!(SYS_fchmod, fd, MODE | 0o600);
            let memfd = sys::open(&sys::proc_path(fd), flags | libc::O_CLOEXEC, 0);
            let _ = call!(SYS_fchmod, fd, MODE);
            memfd
        };
        let is_final = |memfd: &Result<Fd>| !matches!(memfd, Err(Errno(libc::EACCES)));
        (0..ADOPT_ATTEMPTS).map(open).find(is_final).unwrap_or(Err(Errno(libc::EACCES)))
    }

    /// Makes the descriptors `leaving` stop counting as holders of the placeholder behind `fd`. They
    /// remain usable. If there are other holders, returns a probe on which flock(2) succeeds once
    /// they are gone.
    pub fn withdraw(fd: c_int, leaving: &[c_int]) -> Result<Option<OwnedFd>> {
        let probe = Self::open_again(fd, ACCESS)?;
        for fd in leaving {
            let flags = if sys::survives_exec(*fd) { 0 } else { libc::O_CLOEXEC };
            call!(SYS_dup3, probe.0, *fd, flags)?;
        }
        if call!(SYS_flock, probe.0, libc::LOCK_EX | libc::LOCK_NB).is_ok() {
            return Ok(None);
        }
        // The file system may mark the probe as its own, which must not affect the descriptors.
        drop(probe);
        // SAFETY: the descriptor is new.
        Ok(Some(unsafe { OwnedFd::from_raw_fd(Self::open_again(fd, ACCESS)?.release()) }))
    }

    /// Maps an inherited placeholder.
    pub fn adopt(fd: c_int) -> Option<Self> {
        let memfd = Self::open_again(fd, libc::O_RDWR).ok()?;
        let len = usize::try_from(sys::fstat(memfd.0).ok()?.st_size).ok()?;
        let rest = len.checked_sub(size_of::<Header>())?;
        let placeholder = Self::map(&memfd, len).ok()?;
        let Header { magic, path_len, token_len, .. } = *placeholder.header();
        (magic == MAGIC && path_len.checked_add(token_len) == Some(rest)).then_some(placeholder)
    }

    pub fn header(&self) -> &Header {
        // SAFETY: the mapping is at least this long, and only its atomics change.
        unsafe { &*(self.address as *const Header) }
    }

    fn rest(&self) -> &[u8] {
        let start = (self.address + size_of::<Header>()) as *const u8;
        // SAFETY: this is the remainder of the mapping, which never changes.
        unsafe { std::slice::from_raw_parts(start, self.len - size_of::<Header>()) }
    }

    /// The path below the root at the time of the open.
    pub fn path(&self) -> &[u8] {
        &self.rest()[..self.header().path_len]
    }

    pub fn token(&self) -> &[u8] {
        &self.rest()[self.header().path_len..]
    }
}

impl Drop for Placeholder {
    fn drop(&mut self) {
        let _ = call!(SYS_munmap, self.address, self.len);
    }
}
