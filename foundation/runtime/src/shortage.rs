//! Recognises a local shortage of descriptors, memory or threads.

use std::io;

/// The errno of `error`, if it reports a shortage. `EAGAIN` is how thread creation reports one.
pub fn shortage_errno(error: &io::Error) -> Option<i32> {
    error.raw_os_error().filter(|errno| {
        matches!(*errno, libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS | libc::EAGAIN)
    })
}

/// Tries to create a socket, and returns the errno if a shortage prevents that. It explains the
/// failure of a library that does not report its errno, such as the resolver or libmunge.
pub fn probe_shortage() -> Option<i32> {
    shortage_errno(&std::os::unix::net::UnixDatagram::unbound().err()?)
}
