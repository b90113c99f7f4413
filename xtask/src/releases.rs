//! Unpacks and builds the releases with which this version must be compatible.

use std::path::PathBuf;

use crate::cargo::{cargo, command, run, target_directory};
use crate::vm::at;

/// An earlier release.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Release {
    /// Its name in the manual.
    pub name: &'static str,
    commit: &'static str,
}

/// The start of the rolling upgrade. Set it at each release.
pub const LAST: Release = Release { name: "0.5", commit: "6d6c5373" };
/// The releases whose clients and Rust API must still work.
pub const SUPPORTED: [Release; 3] = [
    Release { name: "0.3", commit: "5d8bb0a2" },
    Release { name: "0.4", commit: "a87d4d8e" },
    LAST,
];

/// Cargo's arguments for a build that is used once.
pub const QUICK_BUILD: [&str; 3] = [
    "--config=profile.dev.opt-level=0",
    "--config=profile.dev.debug=false",
    "--config=profile.dev.incremental=false",
];

impl Release {
    /// Returns the directory of its source. Unpacking needs the repository's history.
    pub fn source(self) -> Result<PathBuf, String> {
        let directory = target_directory()?.join(format!("release-{}", self.commit));
        let archive = directory.join("source.tar");
        if !directory.join("target").exists() {
            std::fs::create_dir_all(&directory).map_err(at(&directory))?;
            run(command("git").args(["archive", self.commit, "--output"]).arg(&archive))?;
            run(command("tar").arg("-xf").arg(&archive).arg("-C").arg(&directory))?;
            std::fs::remove_file(&archive).map_err(at(&archive))?;
        }
        Ok(directory)
    }

    /// Returns the directory of its tools, mount and C library. That of [`LAST`] has the server too.
    pub fn programs(self) -> Result<PathBuf, String> {
        let directory = self.source()?;
        let mut build = cargo();
        build.current_dir(&directory).args(["build", "--locked", "--target-dir=target"]);
        build.args(["cli", "fuse", "capi"].map(|name| format!("--package=bb-{name}")));
        if self == LAST {
            build.arg("--package=bb-server");
        }
        run(build.args(QUICK_BUILD))?;
        Ok(directory.join("target/debug"))
    }
}
