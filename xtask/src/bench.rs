//! `./x bench`: builds what is measured, without debugging aids, and hands over to the program.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::Outcome;
use crate::cargo::{command, run as start, target_directory};
use crate::pgo;

/// Builds the bench and what it measures, with whatever else `cargo` has been told.
pub fn build(cargo: impl Fn() -> Command) -> Outcome {
    let packages = ["--package=bb-server", "--package=bb-cli", "--package=bb-bench"];
    let programs = ["--bin=bbd", "--bin=bbctl", "--bin=bbadm", "--bin=bench"];
    start(cargo().args(["build", "--locked", "--release"]).args(packages).args(programs))?;
    // As users get it: see the profile.
    start(cargo().args(["build", "--locked", "--profile=library", "--package=bb-capi"]))
}

/// All arguments go to the program: `./x bench --help` is its help.
pub fn run(arguments: &[String]) -> Outcome {
    // Instruction counts are compared with a committed baseline, so they must not depend on a local
    // PGO profile.
    let counting = arguments.iter().any(|argument| argument == "--instructions");
    let profile = if counting { None } else { pgo::find_profile()? };
    build(|| pgo::release_cargo(profile.as_deref()))?;
    let program = target_directory()?.join("release/bench");
    // It becomes the program: Ctrl-C is one process's, which cleans up.
    let error = command(&program.to_string_lossy()).args(arguments).exec();
    Err(format!("{}: {error}", program.display()))
}
