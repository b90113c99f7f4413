//! Checks the crate's own consistency. It runs inside other programs, so only a build with debug
//! assertions panics.

use crate::error::{Error, Result};

/// Fails with `EIO` unless `is_true`.
///
/// No reply, timeout or concurrent change of a file may be able to make the condition false.
#[track_caller]
pub fn check(is_true: bool, invariant: &'static str) -> Result<()> {
    debug_assert!(is_true, "broken invariant: {invariant}");
    if is_true {
        return Ok(());
    }
    Err(Error::new(libc::EIO, format!("internal error: expected that {invariant}")))
}
