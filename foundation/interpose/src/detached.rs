//! Starts a program without the host program's knowledge: no fork handler runs, no `SIGCHLD`
//! arrives, and wait(2) finds no new child.

use std::ffi::{CStr, CString};
use std::io;
use std::sync::atomic::{AtomicI32, Ordering};

use libc::{c_char, c_int, c_void};

use crate::sys::{self, call};

const STACK_WORDS: usize = 4_096;

/// The state that a program starts with.
#[derive(Clone, Copy)]
pub enum Inherited<'a> {
    /// These descriptors besides the usual ones. Its signals are blocked.
    Descriptors(&'a [c_int]),
    /// These descriptors, all above 2, as its standard streams. Its signals have their defaults.
    Streams([c_int; 3]),
}

/// What the two children read. They share this process's memory.
struct Plan<'a> {
    program: &'a CStr,
    arguments: Vec<*const c_char>,
    environment: Vec<*const c_char>,
    inherited: Inherited<'a>,
    second_stack: *mut c_void,
    /// The children's results: the program's process id, and the errno of a failed start.
    pid: AtomicI32,
    errno: AtomicI32,
}

fn pointers<T: AsRef<CStr>>(strings: &[T]) -> Vec<*const c_char> {
    strings.iter().map(|text| text.as_ref().as_ptr()).chain([std::ptr::null()]).collect()
}

/// Starts `program` in a session of its own, and returns its process id. Under valgrind, whose
/// children share no memory, that is 0 and a failed exec is not reported.
pub fn start(
    program: &CStr,
    arguments: &[&CStr],
    environment: &[CString],
    inherited: Inherited<'_>,
) -> io::Result<libc::pid_t> {
    let mut stacks = [(); 2].map(|()| vec![0_u128; STACK_WORDS]);
    let [first_stack, second_stack] = stacks.each_mut().map(|it| it.as_mut_ptr_range().end.cast());
    let (arguments, environment) = (pointers(arguments), pointers(environment));
    let (pid, errno) = Default::default();
    let mut plan = Plan { program, arguments, environment, inherited, second_stack, pid, errno };
    // SAFETY: each child has its own stack, and its parent is suspended until it exits or has called
    // exec. The children make only system calls.
    sys::without_signals(|| unsafe {
        let flags = libc::CLONE_VM | libc::CLONE_VFORK;
        match libc::clone(start_orphan, first_stack, flags, (&raw mut plan).cast()) {
            -1 => Err(io::Error::last_os_error()),
            child => {
                libc::waitpid(child, std::ptr::null_mut(), libc::__WCLONE);
                Ok(())
            }
        }
    })?;
    match plan.errno.into_inner() {
        0 => Ok(plan.pid.into_inner()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

extern "C" fn start_orphan(argument: *mut c_void) -> c_int {
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: see `start`.
    unsafe {
        let plan = &*argument.cast::<Plan<'_>>();
        match libc::clone(exec, plan.second_stack, flags, argument) {
            -1 => plan.errno.store(crate::errno(), Ordering::Relaxed),
            pid => plan.pid.store(pid, Ordering::Relaxed),
        }
    }
    0
}

extern "C" fn exec(plan: *mut c_void) -> c_int {
    // SAFETY: see `start`. Both lists end with a null pointer.
    unsafe {
        let Plan { program, arguments, environment, inherited, errno, .. } =
            &*plan.cast::<Plan<'_>>();
        libc::syscall(libc::SYS_setsid);
        match inherited {
            Inherited::Descriptors(passed) => {
                passed.iter().for_each(|fd| _ = sys::fcntl(*fd, libc::F_SETFD, 0));
            }
            Inherited::Streams(streams) => start_afresh(*streams),
        }
        libc::syscall(libc::SYS_execve, program.as_ptr(), arguments.as_ptr(), environment.as_ptr());
        errno.store(crate::errno(), Ordering::Relaxed);
    }
    1
}

/// An ignored `SIGCHLD` would break the program's own waits, and an inherited pipe would keep its
/// reader waiting.
fn start_afresh(streams: [c_int; 3]) {
    for (fd, standard) in streams.into_iter().zip(0_i32..) {
        let _ = call!(SYS_dup3, fd, standard, 0);
    }
    // The kernel's `struct sigaction` for `SIG_DFL`, and an empty set.
    let (zeros, none) = ([0_u64; 4], std::ptr::null_mut::<c_void>());
    // SAFETY: the calls only read `zeros`. No handler of the host program remains when the signals
    // are unblocked.
    unsafe {
        // Before Linux 5.11 this fails, and the descriptors stay.
        libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC);
        for signal in 1..=64 {
            libc::syscall(libc::SYS_rt_sigaction, signal, zeros.as_ptr(), none, 8_usize);
        }
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, zeros.as_ptr(), none, 8_usize);
    }
}
