//! Console output that ignores write errors. `println!` would panic on a closed pipe (`./x bench |
//! head`) and end the run before it has cleaned up.

use std::io::Write;
use std::path::Path;

/// Prints a result line to standard output.
pub fn out(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints a progress line to standard error.
pub fn progress(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Writes a result file, and prints its name.
pub fn save(path: &Path, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))?;
    out(&format!("wrote {}", path.display()));
    Ok(())
}
