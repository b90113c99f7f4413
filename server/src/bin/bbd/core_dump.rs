//! Makes the kernel write a core dump into a chosen directory.
//!
//! The kernel writes a dump into the working directory, and none at all once a thread has acted for
//! another user. A handler of the fatal signals corrects both at the moment of the crash. Changing
//! the directory earlier would break relative paths after a restart.

use std::io;
use std::os::fd::IntoRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicI32, Ordering};

use rustix::fs::{Access, Mode, OFlags};
use rustix::process::{DumpableBehavior, Resource, Rlimit};

const FATAL_SIGNALS: [libc::c_int; 6] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGQUIT, libc::SIGSEGV];

/// The directory's descriptor.
static DIRECTORY: AtomicI32 = AtomicI32::new(-1);

/// Enables core dumps up to the hard limit of their size.
pub fn enable(directory: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let fd = rustix::fs::open(directory, flags, Mode::empty())?;
    rustix::fs::access(directory, Access::WRITE_OK)?;
    DIRECTORY.store(fd.into_raw_fd(), Ordering::Relaxed);
    let maximum = rustix::process::getrlimit(Resource::Core).maximum;
    rustix::process::setrlimit(Resource::Core, Rlimit { current: maximum, maximum })?;
    if maximum == Some(0) {
        tracing::warn!("the hard limit for the size of core dumps is 0; none will be written");
    }
    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap_or_default();
    if pattern.starts_with(['/', '|', '@']) {
        let pattern = pattern.trim_end();
        tracing::warn!(pattern, "kernel.core_pattern overrides the directory for core dumps");
    }
    for signal in FATAL_SIGNALS {
        // SAFETY: all-zero is a valid `sigaction`, and the handler makes only system calls.
        let result = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_fatal_signal as extern "C" fn(libc::c_int) as usize;
            action.sa_flags = libc::SA_RESETHAND | libc::SA_ONSTACK;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut())
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

extern "C" fn on_fatal_signal(signal: libc::c_int) {
    // The dump must not belong to a user for whom this thread was acting.
    if rustix::thread::set_thread_res_uid(None, rustix::process::getuid(), None).is_ok() {
        let _ = rustix::process::set_dumpable_behavior(DumpableBehavior::Dumpable);
    }
    // SAFETY: neither call takes a pointer. The signal has its default action again, and is
    // delivered when this handler returns.
    unsafe {
        libc::fchdir(DIRECTORY.load(Ordering::Relaxed));
        libc::raise(signal);
    }
}
