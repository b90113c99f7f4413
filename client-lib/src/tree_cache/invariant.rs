//! Checks the cache's own consistency. The cache runs inside other programs, so only a build with
//! debug assertions panics.

/// Returns `is_true`. If that is false, the caller must drop or bypass the affected state.
///
/// No reply, timeout or concurrent call may be able to make the condition false.
#[must_use]
#[track_caller]
pub fn holds(is_true: bool, invariant: &'static str) -> bool {
    debug_assert!(is_true, "broken invariant: {invariant}");
    if !is_true {
        tracing::error!(invariant, "internal error in the tree cache");
    }
    is_true
}
