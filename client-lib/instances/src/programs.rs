//! Finds programs, and the libraries of this installation.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_hosted::preloading::{self, LAYERS_ONLY, LIBRARY};
use bb_staging::error::Error;

/// The variables that make the library serve the buffer, also within `bbctl trace`.
pub fn loading_variables() -> Result<Vec<(&'static str, OsString)>, Error> {
    let reset = std::env::var_os(LAYERS_ONLY).map(|_| (LAYERS_ONLY, OsString::new()));
    Ok([("LD_PRELOAD", preload_list(&library()?))].into_iter().chain(reset).collect())
}

/// The preload library.
pub fn library() -> Result<PathBuf, Error> {
    find_library(LIBRARY)
}

/// A library of this installation, or of this build directory.
pub fn find_library(name: &str) -> Result<PathBuf, Error> {
    let program = std::env::current_exe().unwrap_or_default();
    let beside = program.parent().unwrap_or(Path::new("/"));
    let installed = beside.parent().unwrap_or(beside).join("lib").join(name);
    let missing = format!("cannot find the preload library {}", installed.display());
    let found = [installed, beside.join(name)].into_iter().find(|path| path.is_file());
    let found = found.ok_or_else(|| Error::new(libc::ENOENT, missing))?;
    if found.as_os_str().as_bytes().iter().any(|byte| b" :".contains(byte)) {
        let message =
            format!("cannot preload {}: the path has a space or a colon", found.display());
        return Err(Error::new(libc::EINVAL, message));
    }
    Ok(found)
}

/// Appends the library to `LD_PRELOAD`, so that a tracer before it still sees the calls. A second
/// copy of the library is left out.
fn preload_list(library: &Path) -> OsString {
    let present = std::env::var_os("LD_PRELOAD").unwrap_or_default();
    let others =
        preloading::entries(present.as_bytes()).filter(|path| !preloading::is_library(path));
    others.chain([library.as_os_str()]).collect::<Vec<_>>().join(OsStr::new(":"))
}

/// The file that execvp(3) would run.
pub fn find(program: &OsStr) -> Option<PathBuf> {
    if program.as_bytes().contains(&b'/') {
        return Some(program.into());
    }
    let is_program =
        |path: &PathBuf| path.metadata().is_ok_and(|of| of.is_file() && of.mode() & 0o111 != 0);
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|directory| directory.join(program))
        .find(is_program)
}
