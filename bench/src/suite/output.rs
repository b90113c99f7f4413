//! Console output that ignores write errors. `println!` would panic on a closed pipe (`./x bench |
//! head`) and end the run before it has cleaned up.

use std::io::Write;

/// Prints a result line to standard output.
pub fn out(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints a progress line to standard error.
pub fn progress(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
