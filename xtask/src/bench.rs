//! `./x bench`: makes a release build and runs the benchmark program.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::cargo::{command, run as start, target_directory};
use crate::portable::cached;
use crate::vm::at;
use crate::{debian, pgo};

/// The peers of `--metadata`. They are only unpacked, because an installation would add users and
/// start services.
const PEER_PACKAGES: &[&str] = &[
    "ceph-base",
    "ceph-common",
    "ceph-fuse",
    "ceph-mds",
    "ceph-mon",
    "ceph-osd",
    "python3-ceph-argparse",
    "python3-ceph-common",
    "python3-prettytable",
    "python3-rados",
    "python3-wcwidth",
    "moosefs-chunkserver",
    "moosefs-client",
    "moosefs-master",
];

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
    let has = |option| arguments.iter().any(|argument| argument.split('=').next() == Some(option));
    let mut peer_arguments = Vec::new();
    if has("--metadata") && !["--calls", "--peers", "--help", "-h"].into_iter().any(has) {
        match peers() {
            Ok(directory) => peer_arguments = vec!["--peers".into(), directory],
            Err(error) => eprintln!("x: cannot download Ceph and MooseFS: {error}"),
        }
    }
    // Instruction counts are compared with a committed baseline, so they must not depend on a local
    // PGO profile.
    let profile = if has("--instructions") { None } else { pgo::find_profile()? };
    build(|| pgo::release_cargo(profile.as_deref()))?;
    let program = target_directory()?.join("release/bench");
    // Exec the program, so that Ctrl-C reaches only the process that cleans up.
    let error = command(&program.to_string_lossy()).args(arguments).args(peer_arguments).exec();
    Err(format!("{}: {error}", program.display()))
}

/// Returns the directory of the unpacked peers, which it downloads once.
fn peers() -> Result<PathBuf, String> {
    cached(&target_directory()?.join("tools"), "ceph-moosefs", |into: &Path| {
        debian::retry_after_update(|| {
            let _ = std::fs::remove_dir_all(into);
            std::fs::create_dir_all(into).map_err(at(into))?;
            debian::unpack_with_libraries(PEER_PACKAGES, into)
        })
    })
}
