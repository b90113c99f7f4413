//! Fits a mount into a limit on virtual memory, such as a batch system's `ulimit -v`. An allocation
//! beyond the limit would abort the mount while programs use it.

use rustix::process::{Resource, getrlimit};

use crate::options::Options;

/// With its defaults, a mount on a large host maps up to about half of this.
const AMPLE_BYTES: u64 = 16 << 30;
/// A small mount maps about half of this at its start. The rest is for its table of files.
const BYTES_MIN: u64 = 384 << 20;
/// Buffers of a given size do not grow.
const SMALL_SETTINGS: [(&str, &str); 4] =
    [("rd_buffers", "32"), ("wr_buffers", "32"), ("tree_cache", "16"), ("helper_threads", "0")];

fn tight_limit() -> Option<u64> {
    getrlimit(Resource::As).current.filter(|bytes| *bytes < AMPLE_BYTES)
}

/// Replaces the defaults with small ones, if the limit is tight.
pub fn shrink(options: &mut Options) {
    if tight_limit().is_none() {
        return;
    }
    options.clients = 1;
    options.threads = 2;
    for (name, value) in SMALL_SETTINGS {
        let outcome = options.settings.set(name, Some(value));
        assert!(outcome.is_ok(), "{name} is a client setting");
    }
}

/// Fails if even a small mount does not fit. Call this before starting any thread.
pub fn prepare() -> Result<(), String> {
    let Some(bytes) = tight_limit() else { return Ok(()) };
    if bytes < BYTES_MIN {
        return Err(format!(
            "a mount needs {} MiB of virtual memory, but ulimit -v allows {}",
            BYTES_MIN >> 20,
            bytes >> 20
        ));
    }
    // The C library would reserve 64 MiB for each thread.
    // SAFETY: the call takes no pointers.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    Ok(())
}
