//! The start of a process.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use bb_hosted::job_mount::view::{ENTERING, STAMP, View};
use bb_hosted::{bbctl, log, preloading};
use bb_interpose::Text;

/// The exit status of `bbctl run` if it cannot prepare the program.
const NOT_PREPARED: i32 = 125;
/// These pass their environment into a container.
const CONTAINER_RUNTIMES: [&str; 6] =
    ["apptainer", "singularity", "bwrap", "ch-run", "enroot", "shifter"];

/// The job's view at the start of the program, which may later clear its environment.
pub static VIEW: LazyLock<Option<View>> = LazyLock::new(View::current);

/// A task that `srun` or `mpirun` has started has the job's variables, but not its mount. It then
/// starts again under `bbctl run`. Joining a namespace here would fail if the constructor of another
/// library has started a thread, as that of OpenBLAS does.
pub fn enter_mount() {
    if VIEW.is_some() || std::env::var_os(STAMP).is_some_and(|stamp| stamp == ENTERING) {
        return;
    }
    // Slurm's TaskEpilog has the task's variables, and must run even if the cluster is down. The value
    // for the TaskProlog stays in the task's own environment.
    if std::env::var_os("SLURM_SCRIPT_CONTEXT").is_some_and(|context| context == "epilog_task") {
        return;
    }
    // A sandbox without /proc can neither mount nor start the program again.
    let Ok(line) = std::fs::read("/proc/self/cmdline") else { return };
    let Err(error) = start_again(&line);
    log::error(&format!("cannot run bbctl, in order to mount the buffer: {error}"));
    std::process::exit(NOT_PREPARED);
}

fn start_again(line: &[u8]) -> io::Result<std::convert::Infallible> {
    let line = line.strip_suffix(b"\0").unwrap_or(line);
    let mut words = line.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let name = [b"--arg0=", words.next().unwrap_or_default().as_bytes()].concat();
    let mut command = Command::new(bbctl::program("bbctl")?);
    command.env(STAMP, ENTERING).arg("run").arg(OsStr::from_bytes(&name));
    Err(command.arg("--").arg(std::env::current_exe()?).args(words).exec())
}

/// Removes the library from `LD_PRELOAD` in a container runtime. In the image, the dynamic loader
/// would complain about the missing file, or fail because the image has another C library.
pub fn stay_out_of_containers() {
    // SAFETY: the kernel passes a C string for `AT_EXECFN`.
    let program = unsafe { Text::from_ptr(libc::getauxval(libc::AT_EXECFN) as *const _) };
    let name = Path::new(OsStr::from_bytes(program.bytes().unwrap_or_default())).file_name();
    if !CONTAINER_RUNTIMES.iter().any(|runtime| name == Some(runtime.as_ref())) {
        return;
    }
    // Go reads the environment from the initial stack, so the change must happen in place.
    // SAFETY: the variable's value is a writable C string, and the program has not started.
    let list = unsafe {
        let value = libc::getenv(c"LD_PRELOAD".as_ptr());
        if value.is_null() {
            return;
        }
        std::slice::from_raw_parts_mut(value.cast::<u8>(), libc::strlen(value))
    };
    for entry in list.split_mut(|byte| b" :".contains(byte)) {
        if preloading::is_translator(OsStr::from_bytes(entry)) {
            entry.fill(b' ');
        }
    }
}
