//! Closing, duplicating, locking and mapping, and syscall(2).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bb_interpose::sys::{self, call};
use bb_interpose::{Text, export, finish, next_address};
use bb_spool::Event;
use bb_spool::Operation::{self, Lock, Map, Stat};
use libc::{c_int, c_long, c_uint, c_void, off_t};

use crate::descriptors::{Descriptor, forget_range};
use crate::observe::{self, duplicated, on_path, on_range};
use crate::{mappings, settings};

type Mmap = unsafe extern "C" fn(usize, usize, c_int, c_int, c_int, off_t) -> *mut c_void;
type Syscall =
    unsafe extern "C-unwind" fn(c_long, usize, usize, usize, usize, usize, usize) -> c_long;

/// An allocator calls these two while it starts, and dlsym(3) may allocate. They go straight to the
/// kernel until [`find_early`] has run.
static NEXT_MMAP: AtomicUsize = AtomicUsize::new(0);
static NEXT_SYSCALL: AtomicUsize = AtomicUsize::new(0);

wrap! {
    fn close | __close(fd: c_int) -> c_int = |next| observe::close(fd, next);
    fn close_range(first: c_uint, last: c_uint, flags: c_uint) -> c_int =
        |next| closed_range([first, last, flags], next());
    fn closefrom(first: c_int) -> () = |next| {
        next();
        closed_range([first.max(0).cast_unsigned(), u32::MAX, 0], 0);
    };
    fn dup(old: c_int) -> c_int = |next| duplicated(old, next());
    fn dup2 | __dup2(old: c_int, new: c_int) -> c_int = |next| duplicated(old, next());
    fn dup3(old: c_int, new: c_int, flags: c_int) -> c_int = |next| duplicated(old, next());
    fn fcntl | fcntl64(fd: c_int, command: c_int, argument: usize) -> c_int = |next| match command {
        libc::F_DUPFD | libc::F_DUPFD_CLOEXEC => duplicated(fd, next()),
        libc::F_SETLK | libc::F_SETLKW | libc::F_OFD_SETLK | libc::F_OFD_SETLKW => {
            on_range(Lock, fd, (0, 0), next)
        }
        _ => next(),
    };
    fn flock(fd: c_int, operation: c_int) -> c_int = |next| on_range(Lock, fd, (0, 0), next);
    fn lockf | lockf64(fd: c_int, command: c_int, len: off_t) -> c_int =
        |next| on_range(Lock, fd, (0, 0), next);
    fn msync(address: usize, len: usize, flags: c_int) -> c_int =
        |next| match mappings::find(address).filter(|_| settings::is_tracing()) {
            None => next(),
            Some(_) => observe::timed(Operation::Sync, next, |spool, event, _| {
                // A forked child has forgotten its parent's mappings by now.
                if let Some((file, offset)) = mappings::find(address) {
                    spool.push(Event { file, offset, requested: len as u64, ..event }, b"");
                }
            }),
        };
    fn lio_listio | lio_listio64(mode: c_int, list: usize, count: c_int, event: usize) -> c_int = |next| {
        note_unseen(b"lio_listio");
        next()
    };
}

export! {
    fn mmap | mmap64(
        address: usize, len: usize, protection: c_int, flags: c_int, fd: c_int, offset: off_t
    ) -> *mut c_void {
        let next = || match NEXT_MMAP.load(Relaxed) {
            0 => call!(SYS_mmap, address, len, protection, flags, fd, offset)
                .inspect_err(|errno| bb_interpose::set_errno(errno.0))
                .map_or(libc::MAP_FAILED, std::ptr::with_exposed_provenance_mut),
            next => std::mem::transmute::<usize, Mmap>(next)(address, len, protection, flags, fd, offset),
        };
        if flags & libc::MAP_ANONYMOUS != 0 {
            return next();
        }
        let Some(descriptor) = Descriptor::traced(fd) else { return next() };
        observe::timed(Map, next, |spool, event, start| {
            let event = Event { offset: offset.cast_unsigned(), requested: len as u64, ..event };
            if flags & libc::MAP_SHARED != 0 && event.errno == 0 {
                mappings::record(spool, descriptor, event, (start.addr(), len));
            } else {
                descriptor.record(spool, event);
            }
        })
    }
    fn syscall(
        number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize
    ) -> c_long {
        let next = || match NEXT_SYSCALL.load(Relaxed) {
            0 => {
                let result = sys::decode(sys::raw(number, [a, b, c, d, e, f]));
                finish(result.map(|value| value as c_long))
            }
            next => std::mem::transmute::<usize, Syscall>(next)(number, a, b, c, d, e, f),
        };
        let status = || c_int::try_from(next()).unwrap_or(-1);
        match number {
            libc::SYS_close => observe::close(sys::int_argument(a), status).into(),
            libc::SYS_close_range => {
                let range = [a, b, c].map(|argument| sys::int_argument(argument).cast_unsigned());
                closed_range(range, status()).into()
            }
            libc::SYS_statx => on_path(Stat, sys::int_argument(a), Text::from_ptr(b as *const _), next),
            libc::SYS_io_setup | libc::SYS_io_uring_setup => {
                note_unseen(if number == libc::SYS_io_setup { b"libaio" } else { b"io_uring" });
                next()
            }
            _ => next(),
        }
    }
}

pub fn find_early() {
    NEXT_MMAP.store(next_address!(mmap64), Relaxed);
    NEXT_SYSCALL.store(next_address!(syscall), Relaxed);
}

fn closed_range([first, last, flags]: [c_uint; 3], status: c_int) -> c_int {
    if status == 0 && flags & libc::CLOSE_RANGE_CLOEXEC == 0 {
        let errno = bb_interpose::errno();
        forget_range(first, last);
        bb_interpose::set_errno(errno);
    }
    status
}

pub(super) fn note_unseen(interface: &[u8]) {
    static IS_NOTED: AtomicBool = AtomicBool::new(false);
    if settings::is_tracing() && !IS_NOTED.swap(true, Relaxed) {
        observe::tell_collector(
            Event { operation: Operation::Unseen, ..Event::default() },
            interface,
        );
    }
}
