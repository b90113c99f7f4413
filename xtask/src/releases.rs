//! Unpacks and builds the last release, which is the start of the rolling upgrade.

use std::path::PathBuf;

use crate::cargo::{cargo, command, run, target_directory};
use crate::vm::at;

/// The commit of release 0.5. Set it at each release.
const LAST_COMMIT: &str = "6d6c5373";

/// Cargo's arguments for a build that is used once.
const QUICK_BUILD: [&str; 3] = [
    "--config=profile.dev.opt-level=0",
    "--config=profile.dev.debug=false",
    "--config=profile.dev.incremental=false",
];

/// Returns the directory of its source. Unpacking needs the repository's history.
fn source() -> Result<PathBuf, String> {
    let directory = target_directory()?.join(format!("release-{LAST_COMMIT}"));
    let archive = directory.join("source.tar");
    if !directory.join("target").exists() {
        std::fs::create_dir_all(&directory).map_err(at(&directory))?;
        run(command("git").args(["archive", LAST_COMMIT, "--output"]).arg(&archive))?;
        run(command("tar").arg("-xf").arg(&archive).arg("-C").arg(&directory))?;
        std::fs::remove_file(&archive).map_err(at(&archive))?;
    }
    Ok(directory)
}

/// Returns the directory of its server, tools, mount and C library.
pub fn last_programs() -> Result<PathBuf, String> {
    let directory = source()?;
    let mut build = cargo();
    build.current_dir(&directory).args(["build", "--locked", "--target-dir=target"]);
    build.args(["cli", "fuse", "capi", "server"].map(|name| format!("--package=bb-{name}")));
    run(build.args(QUICK_BUILD))?;
    Ok(directory.join("target/debug"))
}
