//! Converts the client's errors to `OSError`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bb_client::Error;
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;

/// An error of a check in this crate.
pub fn errno(errno: i32, detail: &str) -> Error {
    Error::Errno { errno, detail: detail.to_owned() }
}

/// Python chooses the subclass by the errno.
pub fn os_error(error: &Error, path: &[u8]) -> PyErr {
    PyOSError::new_err((error.errno(), message(error), OsString::from_vec(path.to_vec())))
}

/// The text without the errno, which Python prints itself.
pub fn message(error: &Error) -> String {
    error.to_string().replace(&format!(" (os error {})", error.errno()), "")
}

/// Like [`os_error`], for an error that has its own path.
pub fn staging_error(error: &bb_staging::error::Error) -> PyErr {
    let path = OsString::from_vec(error.path().unwrap_or_default().to_vec());
    PyOSError::new_err((error.errno().unwrap_or(libc::EIO), error.to_string(), path))
}
