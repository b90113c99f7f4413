//! The kernel and the dynamic loader read programs without this library. If the file system hides
//! the kernel's files, those must be current first, or an older version of a program would run.

use std::ffi::CStr;
use std::os::unix::ffi::OsStrExt;

use crate::boundary::{Text, inside};
use crate::locate::{Named, on_path};
use crate::{process, sys};

/// The status of a shell that cannot run a program.
const NOT_STARTED: libc::c_int = 126;

fn is_needed() -> bool {
    process::is_usable() && process::file_system().is_ok_and(|system| system.hides_files())
}

/// Prepares the file at `path`. Returns false and sets `errno` if it must not be loaded.
pub fn prepare(path: Text<'_>) -> bool {
    let has_failed = std::cell::Cell::new(false);
    if is_needed() {
        on_path(
            Named::new(libc::AT_FDCWD, path, 0),
            |_, _| 0,
            |system, target| {
                let exposed = system.expose(target);
                has_failed.set(exposed.is_err_and(|error| error.0 != libc::EXDEV));
                exposed.map(|()| 0)
            },
        );
    }
    !has_failed.get()
}

/// Like [`prepare`], but a name without a slash is also sought in the directories of `variable`.
pub fn prepare_sought(name: Text<'_>, variable: &str) -> bool {
    let Some(bare) = name.bytes().ok().filter(|bytes| !bytes.contains(&b'/') && is_needed()) else {
        return prepare(name);
    };
    let candidates = inside(|| {
        let list = std::env::var_os(variable).unwrap_or_default();
        list.as_bytes()
            .split(|byte| *byte == b':')
            .map(|directory| sys::c_string([directory, b"/", bare].concat()))
            .collect::<Result<Vec<_>, _>>()
    });
    prepare(name) && candidates.iter().flatten().all(|path| prepare(path.as_c_str().into()))
}

/// For a function that cannot be made to fail. `name` is its first argument.
pub fn prepare_or_exit(name: usize, variable: &str) {
    if name == 0 || !is_needed() {
        return;
    }
    // SAFETY: the argument is a C string.
    let name = unsafe { CStr::from_ptr(name as *const libc::c_char) };
    if !prepare_sought(name.into(), variable) {
        // SAFETY: the call has no preconditions.
        unsafe { libc::_exit(NOT_STARTED) }
    }
}
