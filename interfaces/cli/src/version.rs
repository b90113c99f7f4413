//! The text of `--version`. Each program supplies it, so that a new commit does not compile this
//! library again.

use std::sync::OnceLock;

static TEXT: OnceLock<&str> = OnceLock::new();

/// Sets the release and its commit. Call it before the command line is parsed.
pub fn set(text: &'static str) {
    TEXT.get_or_init(|| text);
}

pub(crate) fn text() -> &'static str {
    TEXT.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}
