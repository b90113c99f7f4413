//! The stack of layers behind an open file.
//!
//! The bottom of a stack is a file of the [`FileSystem`](crate::FileSystem) or of the kernel. Each
//! [`Layer`] may put a [`File`] of its own on top. Offsets and access modes are handled above the
//! stack, so a layer sees only positioned transfers that the descriptor permits.

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::Duration;

use libc::c_int;

use crate::boundary::{Errno, Result};

/// The file that a layer is offered.
#[derive(Clone, Copy, Debug)]
pub struct Opening<'a> {
    /// The absolute path at the time of the open.
    pub path: &'a [u8],
    /// The flags of open(2).
    pub flags: c_int,
    /// True for a file of the kernel, and false for one of the installed file system.
    pub is_kernel_file: bool,
}

/// Wraps regular files, for example to cache their I/O.
pub trait Layer: Send + Sync {
    /// Whether to wrap this file. A kernel file that no layer wants costs nothing after its open.
    fn wants(&self, opening: &Opening<'_>) -> bool;

    /// Puts this layer on top of `below`. A forked child builds new stacks, and never uses or drops
    /// those of its parent.
    fn attach(&self, opening: &Opening<'_>, below: Box<dyn File>) -> Box<dyn File>;

    /// Called before and after a call that may examine or change any wrapped file without its stack,
    /// such as `stat` or `rename`. An error stays with its file.
    fn settle(&self) {}

    /// True if the layer itself uses `fd`. The program is not allowed to close it.
    fn owns_descriptor(&self, _fd: c_int) -> bool {
        false
    }

    /// Called in a forked child, before any other method.
    fn reset_after_fork(&self) {}
}

/// The owner of an advisory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockOwner {
    /// This process, for the traditional locks of fcntl(2).
    Process,
    /// The open file description with this number, for `F_OFD_SETLK`.
    Description(u64),
    /// The open file description with this number, for flock(2).
    Flock(u64),
}

/// What a lock request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// A read lock.
    Shared,
    /// A write lock.
    Exclusive,
    /// No lock.
    Unlocked,
}

/// An advisory lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The kind.
    pub kind: LockKind,
    /// The bytes. An end of `u64::MAX` includes all later bytes.
    pub range: Range<u64>,
    /// The holder's process id.
    pub pid: u32,
}

/// Defines methods that pass the call to the file below, and have the given result at the bottom.
macro_rules! forwarding {
    ($(
        $(#[$doc:meta])*
        fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty = $bottom:expr;
    )*) => {$(
        $(#[$doc])*
        ///
        /// # Errors
        /// The errno for the program.
        fn $name(&self, fd: c_int, $($argument: $type),*) -> Result<$result> {
            self.below().map_or($bottom, |below| below.$name(fd, $($argument),*))
        }
    )*};
}

const UNSUPPORTED: Errno = Errno(libc::EOPNOTSUPP);

/// An open file, at one level of its stack. Any thread may call it.
///
/// `fd` is the descriptor on which the program made the call. A layer implements [`Self::below`]
/// and the methods that interest it. On a kernel file, `stat` and seeks go to the kernel.
pub trait File: Send + Sync {
    /// The next file down the stack.
    fn below(&self) -> Option<&dyn File>;

    forwarding! {
        /// Fills the buffers from `offset` on. The result is short only at the end of the file.
        fn read_at(buffers: &mut [&mut [u8]], offset: u64) -> usize = Err(UNSUPPORTED);
        /// Writes the buffers at `offset`.
        fn write_at(buffers: &[&[u8]], offset: u64) -> usize = Err(UNSUPPORTED);
        /// Writes the buffers at the end of the file. Returns their length and the new end.
        fn append(buffers: &[&[u8]]) -> (usize, u64) = Err(UNSUPPORTED);
        /// The current size.
        fn size() -> u64 = Err(UNSUPPORTED);
        /// fstat(2).
        fn stat() -> libc::stat = Err(UNSUPPORTED);
        /// ftruncate(2).
        fn truncate(size: u64) -> () = Err(UNSUPPORTED);
        /// fallocate(2).
        fn allocate(mode: c_int, offset: u64, len: u64) -> () = Err(UNSUPPORTED);
        /// The start of the next data, or of the next hole, at or after `offset`.
        fn find_extent(offset: u64, is_hole: bool) -> u64 = Err(UNSUPPORTED);
        /// fsync(2).
        fn sync() -> () = Ok(());
        /// Makes this process's writes visible to others. It is called when a descriptor is closed,
        /// and before fork, exec and exit.
        fn write_back() -> () = Ok(());
        /// Drops cached data, because another process has written through this description.
        fn invalidate() -> () = Ok(());
        /// Makes all later transfers in this file reach the bottom at once, because the program is
        /// about to use it in a way that bypasses the stack. A mapping outlasts the file's close.
        /// An error stays with the file.
        fn bypass(is_mapped: bool) -> () = Ok(());
        /// Takes or releases a lock. Fails with `EAGAIN` if a conflict outlasts `patience`.
        fn set_lock(owner: LockOwner, lock: &Lock, patience: Duration) -> ()
            = Err(Errno(libc::ENOLCK));
        /// Returns another owner's lock that conflicts with `lock`.
        fn test_lock(owner: LockOwner, lock: &Lock) -> Option<Lock> = Err(Errno(libc::ENOLCK));
        /// Calls `mmap` with a descriptor of this file on the kernel's mount, and returns the mapped
        /// address. All the process's transfers in the file must agree with a shared mapping.
        fn map(is_shared: bool, mmap: &dyn Fn(c_int) -> Result<usize>) -> usize
            = Err(Errno(libc::ENODEV));
        /// Called before the process that has opened the file leaves it to other processes. They
        /// must be able to restore it until flock(2) succeeds on `probe`.
        fn keep_for_heirs(probe: OwnedFd) -> () = Ok(());
        /// Called once, when the process closes its last descriptor of the file.
        fn close() -> () = Ok(());
    }
}
