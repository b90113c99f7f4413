//! Descriptors that a library keeps inside another program's process.
//!
//! The program does not know about them. It may `dup2` onto any number, or close all descriptors
//! and then reuse the numbers. Three measures protect both sides:
//!
//! - A private descriptor has a high number, which programs rarely choose.
//! - Its open file description carries a mark, which the holder checks before each use. Inode
//!   numbers cannot serve as the mark, because all epoll instances and eventfds share one.
//! - Its number stays reserved until the holder is dropped, even if the program has closed it. A
//!   marked descriptor at that number therefore never belongs to another holder.
//!
//! A check and the use that follows are two system calls, so a thread that replaces the descriptor
//! between them goes unnoticed once.
//!
//! The functions here take no lock, so they work in a forked child. They bypass the C library,
//! whose functions a preloaded shim may route back into the client.

use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};

use libc::{c_int, c_long};
use rustix::process::{Resource, getrlimit};

/// Linux's commands for the signal that `O_ASYNC` sends. The `libc` crate lacks them.
const F_SETSIG: c_int = 10;
const F_GETSIG: c_int = 11;
/// The mark is this signal number. The C library reserves it, so no program selects it. It is never
/// sent, because the descriptors have neither `O_ASYNC` nor an owner.
const MARK: c_int = 32;

/// The lowest number that is not a standard stream.
const NUMBER_MIN: RawFd = 3;
/// The first number that select(2) cannot use. A higher start would only enlarge the kernel's
/// descriptor table, which every fork copies.
const PREFERRED_NUMBER: RawFd = 1024;

/// One bit for each reserved number. Numbers beyond the table rely on the mark alone.
static RESERVED: [AtomicU64; 1024] = [const { AtomicU64::new(0) }; 1024];

fn reservation_bit(fd: RawFd) -> Option<(&'static AtomicU64, u64)> {
    let number = usize::try_from(fd).ok()?;
    Some((RESERVED.get(number / 64)?, 1 << (number % 64)))
}

fn fcntl(fd: RawFd, command: c_int, argument: c_int) -> io::Result<c_int> {
    let [fd, command, argument] = [fd, command, argument].map(c_long::from);
    // SAFETY: the commands that this module uses take no pointers.
    match c_int::try_from(unsafe { libc::syscall(libc::SYS_fcntl, fd, command, argument) }) {
        Ok(result) if result >= 0 => Ok(result),
        _ => Err(io::Error::last_os_error()),
    }
}

/// # Safety
/// The caller owns `fd`.
unsafe fn close(fd: RawFd) {
    // SAFETY: takes no pointers.
    unsafe { libc::syscall(libc::SYS_close, c_long::from(fd)) };
}

/// Where the search for a free number starts. A low limit leaves its last quarter.
fn first_number(limit: Option<u64>) -> RawFd {
    let limit = limit.and_then(|limit| RawFd::try_from(limit).ok()).unwrap_or(RawFd::MAX);
    (limit - limit / 4).clamp(NUMBER_MIN, PREFERRED_NUMBER)
}

/// A reserved descriptor number. Dropping it does not close the descriptor.
#[derive(Debug)]
pub struct Reservation(RawFd);

impl Reservation {
    fn new(fd: RawFd) -> Option<Self> {
        let is_taken = reservation_bit(fd)
            .is_some_and(|(word, bit)| word.fetch_or(bit, Ordering::AcqRel) & bit != 0);
        (!is_taken).then(|| Self(fd))
    }

    /// Duplicates `fd` to the first free and unreserved number from `lowest` on.
    fn duplicate(fd: RawFd, mut lowest: RawFd) -> io::Result<Self> {
        loop {
            let copy = fcntl(fd, libc::F_DUPFD_CLOEXEC, lowest)?;
            if let Some(reservation) = Self::new(copy) {
                return Ok(reservation);
            }
            // SAFETY: the descriptor is new and has no other owner.
            unsafe { close(copy) };
            lowest = copy + 1;
        }
    }

    /// Marks `fd`, moves it to a high number if one is free, and returns that number. The caller
    /// must use the new number from now on, and remains responsible for closing it.
    ///
    /// # Errors
    /// `EMFILE` if no number above the standard streams is free, or `ENOMEM`. `fd` stays open.
    ///
    /// # Safety
    /// The caller owns `fd`.
    pub unsafe fn relocate(fd: RawFd) -> io::Result<Self> {
        fcntl(fd, F_SETSIG, MARK)?;
        let mut lowest = first_number(getrlimit(Resource::Nofile).current);
        loop {
            if fd >= lowest
                && let Some(reservation) = Self::new(fd)
            {
                return Ok(reservation);
            }
            match Self::duplicate(fd, lowest) {
                Ok(reservation) => {
                    // SAFETY: the caller's guarantee.
                    unsafe { close(fd) };
                    return Ok(reservation);
                }
                Err(_) if lowest > NUMBER_MIN => lowest = (lowest / 2).max(NUMBER_MIN),
                Err(_) => return Err(io::Error::from_raw_os_error(libc::EMFILE)),
            }
        }
    }

    /// The descriptor's number.
    pub const fn number(&self) -> RawFd {
        self.0
    }

    /// False if the program has closed or replaced the descriptor. Costs one system call.
    pub fn is_intact(&self) -> bool {
        is_private(self.0)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((word, bit)) = reservation_bit(self.0) {
            word.fetch_and(!bit, Ordering::AcqRel);
        }
    }
}

/// True if `fd` is open and marked. This is async-signal-safe.
pub fn is_private(fd: RawFd) -> bool {
    matches!(fcntl(fd, F_GETSIG, 0), Ok(MARK))
}

/// An owned descriptor that may be private. A private one is closed on drop only if it is intact.
#[derive(Debug)]
pub struct GuardedFd {
    fd: ManuallyDrop<OwnedFd>,
    reservation: Option<Reservation>,
}

impl GuardedFd {
    /// Makes `fd` private.
    ///
    /// # Errors
    /// As for [`Reservation::relocate`].
    pub fn private(fd: OwnedFd) -> io::Result<Self> {
        let original = fd.into_raw_fd();
        // SAFETY: this function owns the descriptor, under either number.
        unsafe {
            let reservation = Reservation::relocate(original).inspect_err(|_| close(original))?;
            let fd = ManuallyDrop::new(OwnedFd::from_raw_fd(reservation.number()));
            Ok(Self { fd, reservation: Some(reservation) })
        }
    }

    /// Wraps `fd` unchanged, for a process that controls all its descriptors. Checks cost nothing.
    pub const fn plain(fd: OwnedFd) -> Self {
        Self { fd: ManuallyDrop::new(fd), reservation: None }
    }

    /// False if the program has closed or replaced the descriptor.
    pub fn is_intact(&self) -> bool {
        self.reservation.as_ref().is_none_or(Reservation::is_intact)
    }

    /// The descriptor's number, for immediate use.
    ///
    /// # Errors
    /// The program has closed or replaced the descriptor.
    pub fn checked(&self) -> io::Result<RawFd> {
        if self.is_intact() { Ok(self.as_raw_fd()) } else { Err(lost()) }
    }

    /// Gives up ownership. The number stays reserved until [`Self::from_private_raw`] takes it back.
    pub fn into_raw(self) -> RawFd {
        ManuallyDrop::new(self).as_raw_fd()
    }

    /// Takes back a private descriptor, which need not be intact.
    ///
    /// # Safety
    /// `fd` is the result of [`Self::into_raw`] on a private descriptor, and is taken back once.
    pub unsafe fn from_private_raw(fd: RawFd) -> Self {
        // SAFETY: the descriptor is closed only if it is intact.
        let owned = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(fd) });
        Self { fd: owned, reservation: Some(Reservation(fd)) }
    }
}

impl AsRawFd for GuardedFd {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl AsFd for GuardedFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Drop for GuardedFd {
    fn drop(&mut self) {
        if self.is_intact() {
            // SAFETY: the descriptor is still the one that this value owns.
            unsafe { close(self.as_raw_fd()) };
        }
    }
}

/// The error of an operation on a descriptor that is no longer intact.
pub fn lost() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the program closed the library's descriptor")
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Puts `file` at `number`, as a program does with dup2, and returns the program's descriptor.
    pub(crate) fn take_number(number: RawFd, file: &impl AsRawFd) -> OwnedFd {
        // SAFETY: the holder of `number` checks it before each use, and no longer closes it.
        unsafe {
            assert_eq!(libc::dup2(file.as_raw_fd(), number), number);
            OwnedFd::from_raw_fd(number)
        }
    }

    #[test]
    fn first_number_stays_below_the_limit() {
        let limits = [Some(0), Some(8), Some(256), Some(1024), Some(1 << 30), Some(1 << 40), None];
        assert_eq!(limits.map(first_number), [3, 6, 192, 768, 1024, 1024, 1024]);
    }

    #[test]
    fn private_descriptor_is_high_and_is_closed_on_drop() {
        let (near, mut far) = UnixStream::pair().expect("sockets");
        let fd = GuardedFd::private(near.into()).expect("a free number");
        assert!(fd.as_raw_fd() >= first_number(getrlimit(Resource::Nofile).current));
        assert!(fd.is_intact() && !is_private(far.as_raw_fd()));
        drop(fd);
        assert_eq!(far.read(&mut [0]).expect("the stream's end"), 0);
    }

    #[test]
    fn replaced_descriptor_is_not_used_or_closed() {
        let (near, mut far) = UnixStream::pair().expect("sockets");
        let fd = GuardedFd::private(std::io::pipe().expect("a pipe").0.into()).expect("a number");
        let mut programs = UnixStream::from(take_number(fd.as_raw_fd(), &near));
        fd.checked().expect_err("replaced");
        drop((fd, near));
        programs.write_all(b"x").expect("still open");
        assert_eq!(far.read(&mut [0]).expect("receives"), 1);
    }

    #[test]
    fn closed_number_is_not_reused_while_its_holder_lives() {
        let private = || GuardedFd::private(std::io::pipe().expect("a pipe").0.into());
        let first = private().expect("a free number");
        // SAFETY: the holder checks the number before each use.
        unsafe { close(first.as_raw_fd()) };
        assert_ne!(private().expect("a free number").as_raw_fd(), first.as_raw_fd());
        // Other tests pass through the number as they search for a free one.
        first.into_raw();
    }
}
