//! Repository checks that no standard tool covers.

mod cycles;
pub mod guarantees;
pub mod installation;
pub mod links;
pub mod monitoring;
pub mod packages;
mod programs_wheel;
pub mod tidy;

use crate::Outcome;
use crate::cargo::{command, output};

/// Lists the tracked and new files, relative to the workspace root.
pub fn files() -> Result<Vec<String>, String> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let listed = output(command("git").args(arguments))?;
    let exists = |path: &&str| !path.is_empty() && crate::cargo::root().join(path).exists();
    Ok(listed.split('\0').filter(exists).map(str::to_owned).collect())
}

/// Succeeds if there are no problems, and otherwise lists them one per line.
pub fn report(problems: &[String]) -> Outcome {
    match problems {
        [] => Ok(()),
        problems => Err(format!("{} problem(s):\n  {}", problems.len(), problems.join("\n  "))),
    }
}
