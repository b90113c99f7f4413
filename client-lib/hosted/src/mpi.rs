//! Tells whether the process is a rank of an MPI job. ROMIO's IME driver ignores errors, and a cache
//! in one rank would hide its writes from the others.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// A launcher sets one of these in each rank.
const RANK_VARIABLES: [&str; 7] = [
    "PMI_RANK",
    "PMI_ID",
    "PMIX_RANK",
    "OMPI_COMM_WORLD_RANK",
    "MV2_COMM_WORLD_RANK",
    "PALS_RANKID",
    "ALPS_APP_PE",
];

/// True if a launcher has started the process as a rank.
pub fn has_launcher() -> bool {
    RANK_VARIABLES.iter().any(|name| std::env::var_os(name).is_some())
}

/// False for the tasks of a launcher, except for the first.
pub fn is_first_task() -> bool {
    let mut names = RANK_VARIABLES.iter().chain(&["SLURM_PROCID"]);
    names.find_map(std::env::var_os).is_none_or(|rank| rank == "0")
}

/// True if the process has a launcher, or has an MPI library at the first call. A single rank needs
/// no launcher.
pub fn is_rank() -> bool {
    const UNKNOWN: u8 = u8::MAX;
    /// The result is kept without a lock, which a fork could leave held.
    static IS_RANK: AtomicU8 = AtomicU8::new(UNKNOWN);
    if IS_RANK.load(Relaxed) == UNKNOWN {
        IS_RANK.store(u8::from(has_launcher() || has_library()), Relaxed);
    }
    IS_RANK.load(Relaxed) == 1
}

/// True if the program is linked with an MPI library.
pub fn has_library() -> bool {
    // The tracer defines `MPI_Init`, but not this name.
    // SAFETY: the name is a C string.
    let is_missing = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"PMPI_Init".as_ptr()) }.is_null();
    if is_missing {
        // SAFETY: this has no preconditions. It clears the error, which is not the program's.
        unsafe { libc::dlerror() };
    }
    !is_missing
}
