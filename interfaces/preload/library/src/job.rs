//! The library's part in a job: entering its mount, and storing the writes when it aborts.

use std::ffi::{CStr, c_int, c_void};
use std::path::Path;

use bb_client::config::{Config, Overrides};
use bb_hosted::job_mount::message::cluster_key;
use bb_hosted::job_mount::{Request, VARIABLE};
use bb_hosted::{log, mpi};
use bb_interpose::{export, next, next_address};

use crate::mount::refuse;

/// An MPI library that Python has loaded is not in the global scope.
const MPI_LIBRARIES: [&CStr; 4] =
    [c"libmpi.so.12", c"libmpi.so.40", c"libmpich.so.12", c"libmpi.so"];

/// Enters the job's mount on this host. A task that a launcher has started lacks it, even if the
/// launcher had it. This runs before the program and before the interception.
pub fn enter_mount() {
    let Ok(wanted) = std::env::var(VARIABLE) else { return };
    let config = Config::load(&Overrides::new());
    let settings = config.valid_settings();
    let point = Path::new(&settings.fuse_mount_point);
    if cluster_key(&config, point) != wanted {
        return;
    }
    let request = Request { config: &config, host_mount: None, warn: &log::error };
    // SAFETY: constructors run before the program starts its threads.
    if let Err(message) = unsafe { request.enter_or_warn() } {
        refuse(&message);
    }
}

/// A script around the program has the launcher's variables too, but its commands may fail freely.
pub fn note_rank() {
    if mpi::has_launcher() && mpi::has_library() {
        bb_intercept::note_rank();
    }
}

/// Stores this process's writes, because the launcher is about to kill it. `next` is the address of
/// the function `name` in the next library, or 0.
///
/// # Safety
/// The arguments are those of that function. A communicator is an integer or a pointer.
unsafe fn abort(name: &CStr, next: usize, communicator: usize, code: c_int) -> c_int {
    bb_intercept::prepare_for_kill();
    // SAFETY: the names are C strings, and `RTLD_NOLOAD` loads nothing.
    let in_library = |library: &&CStr| unsafe {
        let loaded = libc::dlopen(library.as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD);
        let found = (!loaded.is_null()).then(|| libc::dlsym(loaded, name.as_ptr()));
        found.filter(|address| !address.is_null()).map(<*mut c_void>::expose_provenance)
    };
    match Some(next).filter(|next| *next != 0).or_else(|| MPI_LIBRARIES.iter().find_map(in_library))
    {
        // SAFETY: this is the function's type.
        Some(address) => unsafe {
            std::mem::transmute::<usize, extern "C" fn(usize, c_int) -> c_int>(address)(
                communicator,
                code,
            )
        },
        // A launcher ends the job when a rank fails.
        None => std::process::exit(code),
    }
}

export! {
    fn MPI_Abort(communicator: usize, code: c_int) -> c_int {
        abort(c"MPI_Abort", next_address!(MPI_Abort), communicator, code)
    }
    // The Fortran bindings call this one.
    fn PMPI_Abort(communicator: usize, code: c_int) -> c_int {
        abort(c"PMPI_Abort", next_address!(PMPI_Abort), communicator, code)
    }
    fn getgroups(capacity: c_int, groups: *mut libc::gid_t) -> c_int {
        let count: c_int = next!(getgroups(capacity, groups));
        bb_hosted::credentials::restore_groups(count, capacity, groups);
        count
    }
}
