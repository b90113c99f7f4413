//! `./x bench`: makes a release build and runs the benchmark program.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::Outcome;
use crate::cargo::{command, run as start, target_directory};
use crate::pgo;

/// Builds the benchmark and the programs under test, with the command that `cargo` returns.
pub fn build(cargo: impl Fn() -> Command) -> Outcome {
    let packages =
        ["--package=bb-server", "--package=bb-cli", "--package=bb-fuse", "--package=bb-bench"];
    let programs = ["--bin=bbd", "--bin=bbctl", "--bin=bbadm", "--bin=bbfs", "--bin=bench"];
    start(cargo().args(["build", "--locked", "--release"]).args(packages).args(programs))?;
    // Build the libraries with the same cargo profile as `./x install`.
    let libraries = ["--package=bb-capi", "--package=bb-preload"];
    start(cargo().args(["build", "--locked", "--profile=library"]).args(libraries))
}

/// Builds, then passes all arguments to the benchmark program, including `--help`.
pub fn run(arguments: &[String]) -> Outcome {
    // Instruction counts are compared with a committed baseline, so they must not depend on a local
    // PGO profile.
    let counting = arguments.iter().any(|argument| argument == "--instructions");
    let profile = if counting { None } else { pgo::find_profile()? };
    build(|| pgo::release_cargo(profile.as_deref()))?;
    let program = target_directory()?.join("release/bench");
    // Exec the program, so that Ctrl-C reaches only the process that cleans up.
    let error = command(&program.to_string_lossy()).args(arguments).exec();
    Err(format!("{}: {error}", program.display()))
}
