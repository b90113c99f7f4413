//! The run's settings for this program.

use std::ffi::{CStr, OsString};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bb_icf::{Run, Section};
use libc::c_int;

/// The libraries that a program may have loaded privately, as Python does.
const MPI_LIBRARIES: [&CStr; 4] =
    [c"libmpi.so.12", c"libmpi.so.40", c"libmpich.so.12", c"libmpi.so"];

pub struct Settings {
    pub run: Run,
    /// `None` if no file of this program is traced.
    pub section: Option<Section>,
    pub program: Vec<u8>,
    pub rank: Option<u32>,
    /// The variables at the program's start.
    pub environment: Vec<(OsString, OsString)>,
}

static SETTINGS: OnceLock<Settings> = OnceLock::new();
static IS_TRACING: AtomicBool = AtomicBool::new(false);
static WAITS_FOR_MPI: AtomicBool = AtomicBool::new(false);
/// The address of `PMPI_Initialized`, or 0.
static MPI_INITIALIZED: AtomicUsize = AtomicUsize::new(0);

/// Returns false outside a run.
pub fn load() -> bool {
    // SAFETY: the kernel passes a C string for `AT_EXECFN`.
    let (is_privileged, started_as) = unsafe {
        let name = libc::getauxval(libc::AT_EXECFN) as *const libc::c_char;
        (libc::getauxval(libc::AT_SECURE) != 0, bb_interpose::Text::from_ptr(name))
    };
    let Some(run) = Run::current().filter(|_| !is_privileged) else { return false };
    let Ok(icf) = run.icf() else { return false };
    let (section, program) = Run::section(&icf, started_as.get().unwrap_or_default());
    let section =
        section.filter(|section| section.rules.iter().any(|rule| rule.is_traced)).cloned();
    let (is_traced, rank, environment) =
        (section.is_some(), run.rank(), std::env::vars_os().collect());
    let is_first = SETTINGS.set(Settings { run, section, program, rank, environment }).is_ok();
    WAITS_FOR_MPI.store(is_traced && icf.waits_for_mpi, Relaxed);
    look_for_mpi();
    is_first
}

/// Starts to record calls, unless they wait for MPI.
pub fn begin() {
    IS_TRACING.store(
        get().is_some_and(|settings| settings.section.is_some()) && !WAITS_FOR_MPI.load(Relaxed),
        Relaxed,
    );
}

pub fn get() -> Option<&'static Settings> {
    SETTINGS.get()
}

/// Whether calls on this absolute path are recorded.
pub fn selects(path: &[u8]) -> bool {
    get()
        .and_then(|settings| settings.section.as_ref()?.rule(path))
        .is_some_and(|rule| rule.is_traced)
}

#[inline]
pub fn is_tracing() -> bool {
    IS_TRACING.load(Relaxed) || WAITS_FOR_MPI.load(Relaxed) && has_mpi_started()
}

/// Looks for an MPI library that the program has loaded since the last call.
pub fn look_for_mpi() {
    if !WAITS_FOR_MPI.load(Relaxed) || MPI_INITIALIZED.load(Relaxed) != 0 {
        return;
    }
    let errno = bb_interpose::errno();
    // SAFETY: the names are C strings, and `RTLD_NOLOAD` loads nothing.
    unsafe {
        let loaded = MPI_LIBRARIES
            .iter()
            .map(|name| libc::dlopen(name.as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD));
        let places =
            [libc::RTLD_DEFAULT].into_iter().chain(loaded.filter(|handle| !handle.is_null()));
        let mut found =
            places.map(|handle| libc::dlsym(handle, c"PMPI_Initialized".as_ptr()) as usize);
        MPI_INITIALIZED.store(found.find(|address| *address != 0).unwrap_or(0), Relaxed);
        libc::dlerror();
    }
    bb_interpose::set_errno(errno);
}

/// Replacing `MPI_Init` instead would miss Fortran, and make every program seem to have MPI.
#[cold]
fn has_mpi_started() -> bool {
    let (address, mut flag) = (MPI_INITIALIZED.load(Relaxed), 0);
    if address != 0 {
        // SAFETY: this is the function's type, and any thread may call it at any time.
        unsafe {
            std::mem::transmute::<usize, extern "C" fn(&mut c_int) -> c_int>(address)(&mut flag)
        };
    }
    if flag != 0 {
        IS_TRACING.store(true, Relaxed);
        WAITS_FOR_MPI.store(false, Relaxed);
    }
    flag != 0
}
