//! The limit on open file descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft `RLIMIT_NOFILE` to the hard limit. The default soft limit is meant for programs
/// that use select(2), and is lower than a server's number of clients.
pub fn allow_many_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(
            %error,
            "cannot raise the limit on open files (RLIMIT_NOFILE)"
        );
    }
}
