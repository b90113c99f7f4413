//! Advisory locks: fcntl(2), flock(2) and lockf(3).

use std::time::Duration;

use libc::{c_int, c_short, off_t, sigset_t};

use super::done;
use crate::boundary::{Errno, Result, errno, fail, unsigned};
use crate::description::Description;
use crate::layer::{Lock, LockKind, LockOwner};
use crate::table::{self, on_placeholder};

/// The interval at which a waiting call looks for signals.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The values of `l_type`.
const KINDS: [(c_short, LockKind); 3] =
    [(0, LockKind::Shared), (1, LockKind::Exclusive), (2, LockKind::Unlocked)];

export! {
    fn flock(fd: c_int, operation: c_int) -> c_int {
        table::around_lock(|| match table::is_placeholder_else_bypass(fd) {
            true => lock_whole(fd, operation),
            false => next!(flock(fd, operation)),
        })
    }
    fn lockf | lockf64(fd: c_int, command: c_int, len: off_t) -> c_int {
        table::around_lock(|| match table::is_placeholder_else_bypass(fd) {
            true => lock_section(fd, command, len),
            false => next!(lockf64(fd, command, len)),
        })
    }
}

pub const fn is_lock_command(command: c_int) -> bool {
    matches!(command, libc::F_GETLK..=libc::F_SETLKW | libc::F_OFD_GETLK..=libc::F_OFD_SETLKW)
}

/// Runs a lock command of fcntl(2) on a placeholder.
pub fn control(fd: c_int, command: c_int, request: Option<&mut libc::flock>) -> c_int {
    let Some(request) = request else { return fail(libc::EFAULT) };
    let owner = |open: &Description| match command {
        libc::F_OFD_GETLK.. => LockOwner::Description(open.lock_number()),
        _ => LockOwner::Process,
    };
    if !matches!(command, libc::F_GETLK | libc::F_OFD_GETLK) {
        let waits = matches!(command, libc::F_SETLKW | libc::F_OFD_SETLKW);
        return acquire(fd, waits, |open, patience| {
            open.set_lock(fd, owner(open), &requested(open, fd, request)?, patience)
        });
    }
    on_placeholder(
        fd,
        || fail(libc::EBADF),
        |open| {
            let wanted = requested(open, fd, request)?;
            if wanted.kind == LockKind::Unlocked {
                return Err(Errno(libc::EINVAL));
            }
            let conflict = open.file()?.test_lock(fd, owner(open), &wanted)?;
            request.l_type =
                type_of(conflict.as_ref().map_or(LockKind::Unlocked, |lock| lock.kind));
            if let Some(Lock { range, pid, .. }) = conflict {
                let len = if range.end == u64::MAX { 0 } else { range.end - range.start };
                (request.l_whence, request.l_pid) = (0, pid.cast_signed());
                (request.l_start, request.l_len) = (range.start.cast_signed(), len.cast_signed());
            }
            Ok(0)
        },
    )
}

fn type_of(kind: LockKind) -> c_short {
    KINDS.iter().find(|(_, other)| *other == kind).map_or(0, |(number, _)| *number)
}

fn requested(open: &Description, fd: c_int, request: &libc::flock) -> Result<Lock> {
    let (_, kind) =
        *KINDS.iter().find(|(number, _)| *number == request.l_type).ok_or(Errno(libc::EINVAL))?;
    let add = |a: i64, b| a.checked_add(b).ok_or(Errno(libc::EOVERFLOW));
    let start = add(open.origin(fd, request.l_whence.into())?, request.l_start)?;
    let range = match request.l_len {
        0 => unsigned(start)?..u64::MAX,
        len @ 1.. => unsigned(start)?..unsigned(add(start, len - 1)?)? + 1,
        len => unsigned(add(start, len)?)?..unsigned(start)?,
    };
    Ok(Lock { kind, range, pid: std::process::id() })
}

/// flock(2) on a placeholder.
fn lock_whole(fd: c_int, operation: c_int) -> c_int {
    let kind = match operation & !libc::LOCK_NB {
        libc::LOCK_SH => LockKind::Shared,
        libc::LOCK_EX => LockKind::Exclusive,
        libc::LOCK_UN => LockKind::Unlocked,
        _ => return fail(libc::EINVAL),
    };
    let lock = Lock { kind, range: 0..u64::MAX, pid: std::process::id() };
    acquire(fd, operation & libc::LOCK_NB == 0, |open, patience| {
        open.set_lock(fd, LockOwner::Flock(open.lock_number()), &lock, patience)
    })
}

/// lockf(3) on a placeholder.
fn lock_section(fd: c_int, command: c_int, l_len: off_t) -> c_int {
    const FROM_OFFSET: c_short = 1;
    let (command, kind) = match command {
        libc::F_LOCK => (libc::F_SETLKW, LockKind::Exclusive),
        libc::F_TLOCK => (libc::F_SETLK, LockKind::Exclusive),
        libc::F_ULOCK => (libc::F_SETLK, LockKind::Unlocked),
        libc::F_TEST => (libc::F_GETLK, LockKind::Shared),
        _ => return fail(libc::EINVAL),
    };
    let mut request =
        libc::flock { l_type: type_of(kind), l_whence: FROM_OFFSET, l_start: 0, l_len, l_pid: 0 };
    match control(fd, command, Some(&mut request)) {
        0 if command == libc::F_GETLK && request.l_type != type_of(LockKind::Unlocked) => {
            fail(libc::EACCES)
        }
        status => status,
    }
}

/// Calls `attempt` with a patience. If the call `waits`, repeats that until it does not fail with
/// `EAGAIN`, or a signal interrupts it.
fn acquire(
    fd: c_int,
    waits: bool,
    attempt: impl Fn(&Description, Duration) -> Result<()>,
) -> c_int {
    let attempt = |patience| {
        on_placeholder(fd, || fail(libc::EBADF), |open| attempt(open, patience).map(done))
    };
    let must_wait = |status| waits && status != 0 && errno() == libc::EAGAIN;
    let mut status = attempt(Duration::ZERO);
    if !must_wait(status) {
        return status;
    }
    let signals = HeldSignals::begin();
    loop {
        status =
            if signals.has_pending() { fail(libc::EINTR) } else { attempt(SIGNAL_CHECK_INTERVAL) };
        if !must_wait(status) {
            break;
        }
    }
    let errno = errno();
    drop(signals);
    if status == 0 { 0 } else { fail(errno) }
}

/// Blocks the signals that would interrupt a system call, so that they can be seen as pending.
/// Their handlers run when this is dropped.
struct HeldSignals {
    held: Vec<c_int>,
    mask_before: sigset_t,
}

impl HeldSignals {
    fn begin() -> Self {
        // SAFETY: zeros are a valid set and a valid action, and all pointers are to such values.
        unsafe {
            let (mut mask_before, mut added): (sigset_t, sigset_t) = std::mem::zeroed();
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const added, &raw mut mask_before);
            let interrupts = |signal: &c_int| {
                let mut action: libc::sigaction = std::mem::zeroed();
                libc::sigaction(*signal, std::ptr::null(), &raw mut action) == 0
                    && ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction)
                    && action.sa_flags & libc::SA_RESTART == 0
                    && libc::sigismember(&raw const mask_before, *signal) == 0
            };
            let held: Vec<c_int> = (1..=libc::SIGRTMAX()).filter(interrupts).collect();
            for signal in &held {
                libc::sigaddset(&raw mut added, *signal);
            }
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const added, std::ptr::null_mut());
            Self { held, mask_before }
        }
    }

    fn has_pending(&self) -> bool {
        // SAFETY: as in `begin`.
        unsafe {
            let mut pending: sigset_t = std::mem::zeroed();
            libc::sigpending(&raw mut pending);
            self.held.iter().any(|signal| libc::sigismember(&raw const pending, *signal) == 1)
        }
    }
}

impl Drop for HeldSignals {
    fn drop(&mut self) {
        let mask = &raw const self.mask_before;
        // SAFETY: as in `begin`.
        unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, mask, std::ptr::null_mut()) };
    }
}
