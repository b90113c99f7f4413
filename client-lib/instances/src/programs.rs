//! Finds programs, and the libraries of this installation.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_hosted::preloading::{self, LAYERS_ONLY, LIBRARY, TRANSLATOR};
use bb_staging::error::Error;

/// The variables that make the library serve the buffer, also within `bbctl trace`.
pub fn library_variables() -> Result<Vec<(&'static str, OsString)>, Error> {
    let is_replaced =
        |path: &OsStr| preloading::is_library(path) || preloading::is_translator(path);
    let reset = std::env::var_os(LAYERS_ONLY).map(|_| (LAYERS_ONLY, OsString::new()));
    Ok([("LD_PRELOAD", preload_list(&library()?, is_replaced))].into_iter().chain(reset).collect())
}

/// The variables that load the path translator. The layers of `bbctl trace` stay above it.
pub fn translator_variables() -> Result<Vec<(&'static str, OsString)>, Error> {
    let list = preload_list(&find_library(TRANSLATOR)?, preloading::is_translator);
    let layers = has_only_layers().then(|| (LAYERS_ONLY, list.clone()));
    Ok([("LD_PRELOAD", list)].into_iter().chain(layers).collect())
}

fn has_only_layers() -> bool {
    std::env::var_os(LAYERS_ONLY).is_some_and(|list| Some(list) == std::env::var_os("LD_PRELOAD"))
}

/// True if the preload library serves the buffer in this process.
pub fn has_library() -> bool {
    let list = std::env::var_os("LD_PRELOAD").unwrap_or_default();
    preloading::entries(list.as_bytes()).any(preloading::is_library) && !has_only_layers()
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
    let missing = format!("cannot find the library {}", installed.display());
    let found = [installed, beside.join(name)].into_iter().find(|path| path.is_file());
    let found = found.ok_or_else(|| Error::new(libc::ENOENT, missing))?;
    if found.as_os_str().as_bytes().iter().any(|byte| b" :".contains(byte)) {
        let message =
            format!("cannot preload {}: the path has a space or a colon", found.display());
        return Err(Error::new(libc::EINVAL, message));
    }
    Ok(found)
}

/// Appends the library to `LD_PRELOAD`, so that a tracer before it still sees the calls.
fn preload_list(library: &Path, is_replaced: impl Fn(&OsStr) -> bool) -> OsString {
    let present = std::env::var_os("LD_PRELOAD").unwrap_or_default();
    let others = preloading::entries(present.as_bytes()).filter(|path| !is_replaced(path));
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
