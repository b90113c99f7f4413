//! The text of `--version`.
//!
//! This is a macro, because a build script would make cargo compile the libraries of a package
//! again after every commit. Use it only in the crate of a program.

mod source;

use std::path::Path;

use proc_macro::TokenStream;

use source::Source;

/// Expands to a constant string with the release and its commit, such as `0.4.0 (5d8bb0a2)`.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let source = Source::at(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    let commit = source.commit.as_deref().unwrap_or("unknown commit");
    let text = format!("{} ({commit})", env!("CARGO_PKG_VERSION"));
    // Cargo compiles a crate again when a file that it includes has changed.
    let include = |path| format!("const _: &[u8] = include_bytes!({path:?});");
    let includes: String = source.watched.iter().map(include).collect();
    format!("{{ {includes} {text:?} }}").parse().expect("a block with a string")
}
