//! The optional SIGSEGV handler (`IM_CLIENT_CATCH_SIGSEGV`). It logs a backtrace and then lets the
//! program crash.

use std::sync::atomic::{AtomicBool, Ordering};

use libc::{c_int, c_void, siginfo_t};

use crate::log;
use crate::syscalls;

static CAUGHT: AtomicBool = AtomicBool::new(false);

/// Installs the handler once, unless the program has its own.
pub fn install() {
    if CAUGHT.swap(true, Ordering::AcqRel) {
        return;
    }
    // SAFETY: all-zero is valid for both structures, and the handler takes the three arguments that
    // SA_SIGINFO requires.
    unsafe {
        let mut old: libc::sigaction = std::mem::zeroed();
        let status = libc::sigaction(libc::SIGSEGV, std::ptr::null(), &raw mut old);
        if status != 0 || old.sa_sigaction != libc::SIG_DFL {
            return;
        }
        let mut new: libc::sigaction = std::mem::zeroed();
        let handler: extern "C" fn(c_int, *mut siginfo_t, *mut c_void) = crashed;
        new.sa_sigaction = handler as usize;
        new.sa_flags = libc::SA_SIGINFO | libc::SA_RESETHAND | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGSEGV, &raw const new, std::ptr::null_mut());
    }
}

/// Logs the fault and returns to the faulting instruction. The handler has been reset by then, so
/// the second fault terminates the process as usual.
extern "C" fn crashed(_: c_int, info: *mut siginfo_t, _: *mut c_void) {
    let mut text = *b"burstbay: SIGSEGV at address 0x0000000000000000; backtrace:\n";
    // SAFETY: the kernel passes a valid structure.
    let mut address = unsafe { (*info).si_addr() } as usize;
    for digit in text[31..47].iter_mut().rev() {
        *digit = b"0123456789abcdef"[address & 15];
        address >>= 4;
    }
    let fd = log::fd();
    syscalls::write_all(fd, &text);
    let mut frames: [*mut c_void; 64] = [std::ptr::null_mut(); 64];
    // SAFETY: the array holds 64 frames. Both functions write only to the memory and descriptor
    // given here.
    unsafe {
        let count = libc::backtrace(frames.as_mut_ptr(), 64);
        libc::backtrace_symbols_fd(frames.as_ptr(), count, fd);
    }
}
