//! The limit on open file descriptors.

/// Raises the soft `RLIMIT_NOFILE` to the hard limit. The default soft limit is meant for programs
/// that use select(2), and is lower than a server's number of clients.
pub fn allow_many_open_files() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is writable.
    let known = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: `limit` is readable.
    if known != 0 || unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } != 0 {
        tracing::warn!(
            error = %std::io::Error::last_os_error(),
            "cannot raise the limit on open files (RLIMIT_NOFILE)"
        );
    }
}
