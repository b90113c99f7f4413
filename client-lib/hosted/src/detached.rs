//! Starts a program without the host program's knowledge: no fork handler runs, no `SIGCHLD`
//! arrives, and wait(2) finds no new child.

use std::ffi::{CStr, CString};
use std::io;

use libc::{c_char, c_int, c_void};

use crate::syscalls;

const STACK_WORDS: usize = 4_096;

/// What the two children read. They share this process's memory.
struct Plan<'a> {
    program: &'a CStr,
    arguments: Vec<*const c_char>,
    environment: Vec<*const c_char>,
    passed: &'a [c_int],
    second_stack: *mut c_void,
}

fn pointers<T: AsRef<CStr>>(strings: &[T]) -> Vec<*const c_char> {
    strings.iter().map(|text| text.as_ref().as_ptr()).chain([std::ptr::null()]).collect()
}

/// Starts `program` in a session of its own, with its signals blocked. It also inherits the
/// descriptors `passed`. A failed exec is not reported.
pub fn start(
    program: &CStr,
    arguments: &[&CStr],
    environment: &[CString],
    passed: &[c_int],
) -> io::Result<()> {
    let mut stacks = [(); 2].map(|()| vec![0_u128; STACK_WORDS]);
    let [first_stack, second_stack] = stacks.each_mut().map(|it| it.as_mut_ptr_range().end.cast());
    let (arguments, environment) = (pointers(arguments), pointers(environment));
    let mut plan = Plan { program, arguments, environment, passed, second_stack };
    // SAFETY: each child has its own stack, and its parent is suspended until it exits or has called
    // exec. The children make only system calls.
    bb_client::without_signals(|| unsafe {
        let flags = libc::CLONE_VM | libc::CLONE_VFORK;
        match libc::clone(start_orphan, first_stack, flags, (&raw mut plan).cast()) {
            -1 => Err(io::Error::last_os_error()),
            child => {
                libc::waitpid(child, std::ptr::null_mut(), libc::__WCLONE);
                Ok(())
            }
        }
    })
}

extern "C" fn start_orphan(plan: *mut c_void) -> c_int {
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: see `start`.
    unsafe { libc::clone(exec, (*plan.cast::<Plan<'_>>()).second_stack, flags, plan) };
    0
}

extern "C" fn exec(plan: *mut c_void) -> c_int {
    // SAFETY: see `start`. Both lists end with a null pointer.
    unsafe {
        let Plan { program, arguments, environment, passed, .. } = &*plan.cast::<Plan<'_>>();
        passed.iter().for_each(|fd| _ = syscalls::fcntl(*fd, libc::F_SETFD, 0));
        libc::syscall(libc::SYS_setsid);
        libc::syscall(libc::SYS_execve, program.as_ptr(), arguments.as_ptr(), environment.as_ptr());
    }
    1
}
