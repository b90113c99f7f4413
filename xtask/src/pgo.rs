//! Profile-guided optimization (PGO) of release builds. See decision 20.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cargo::{cargo, command, output, run as start, target_directory};
use crate::install::{self, Build, Parts};
use crate::portable::Toolkit;
use crate::vm::at;
use crate::{Outcome, bench};

/// The profile of `./x pgo`, below the target directory.
const PROFILE: &str = "pgo/burstbay.profdata";
/// Versions of LLVM's merge tool that read this toolchain's raw profiles, newest first.
const TOOLS: [&str; 5] = [
    "llvm-profdata-22",
    "llvm-profdata-21",
    "llvm-profdata-20",
    "llvm-profdata-19",
    "llvm-profdata",
];

/// What a release build does with a profile.
pub enum Pgo {
    /// Nothing.
    Off,
    /// Its programs write counts into `raw` below this directory, which also holds the build.
    Generate(PathBuf),
    /// It is optimised for this profile.
    Use(PathBuf),
}

impl Pgo {
    /// Uses the profile of `./x pgo` if there is one, and tells the user about it.
    pub fn find() -> Result<Self, String> {
        let profile = target_directory()?.join(PROFILE);
        if !profile.exists() {
            return Ok(Self::Off);
        }
        println!("using the PGO profile {}; delete it to build without PGO", profile.display());
        Ok(Self::Use(profile))
    }

    /// Returns a cargo command for the build.
    pub fn cargo(&self) -> Command {
        match self {
            Self::Off => cargo(),
            Self::Generate(directory) => {
                let raw = directory.join("raw");
                let mut cargo = pgo_cargo(&[&format!("-Cprofile-generate={}", raw.display())]);
                cargo.env("CARGO_TARGET_DIR", directory);
                cargo
            }
            // A function that has changed since profiling is compiled without profile data. That
            // costs only speed, so it does not deserve a warning.
            Self::Use(profile) => pgo_cargo(&[
                &format!("-Cprofile-use={}", profile.display()),
                "-Cllvm-args=-no-pgo-warn-mismatch",
            ]),
        }
    }
}

/// Returns a cargo command that passes `flags` to rustc after those in the environment.
fn pgo_cargo(flags: &[&str]) -> Command {
    const SEPARATOR: &str = "\u{1f}";
    // Cargo ignores RUSTFLAGS if CARGO_ENCODED_RUSTFLAGS is set.
    let inherited = std::env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_else(|_| {
        let plain = std::env::var("RUSTFLAGS").unwrap_or_default();
        plain.split_whitespace().collect::<Vec<_>>().join(SEPARATOR)
    });
    let inherited = inherited.split(SEPARATOR).filter(|flag| !flag.is_empty());
    let all: Vec<&str> = inherited.chain(flags.iter().copied()).collect();
    let mut cargo = cargo();
    cargo.env("CARGO_ENCODED_RUSTFLAGS", all.join(SEPARATOR));
    cargo
}

/// Runs `./x pgo`.
pub fn run() -> Outcome {
    let profile = target_directory()?.join(PROFILE);
    record(&profile, Some(&Toolkit::get()?))?;
    println!("wrote {}; `./x install` and `./x bench` use it from now on", profile.display());
    Ok(())
}

/// Builds instrumented programs, runs the benchmarks on them, and merges the counts into `profile`.
///
/// The profile names each function by its symbol, which depends on the toolkit and on the packages
/// that are built together. It therefore fits only a build of all parts with the same toolkit.
pub fn record(profile: &Path, toolkit: Option<&Toolkit>) -> Outcome {
    let tool = TOOLS.into_iter().find(|tool| output(command(tool).arg("--version")).is_ok());
    let tool = tool.ok_or("llvm-profdata not found; install the Debian package llvm-19")?;
    let directory = target_directory()?.join("pgo/instrumented");
    install::build_with(Parts::All, Build::Release, toolkit, &Pgo::Generate(directory.clone()))?;
    let mut bench = command(&bench::build_program(Build::Install, toolkit)?.to_string_lossy());
    // Empty the directory: build scripts and procedural macros also write counts to it.
    let raw = directory.join("raw");
    fs::create_dir_all(&raw).and_then(|()| fs::remove_dir_all(&raw)).map_err(at(&raw))?;
    bench.args(["--quick", "--rounds=1", "--systems=burstbay-1+0,burstbay-2+1,mount-2+1"]);
    start(bench.arg("--programs").arg(directory.join("release")))?;
    let files = fs::read_dir(&raw).map_err(at(&raw))?.flatten().map(|entry| entry.path());
    start(command(tool).args(["merge", "--sparse", "-o"]).arg(profile).args(files))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_build_gets_pgo_flags_only_with_a_profile() {
        assert!(Pgo::Off.cargo().get_envs().eq(cargo().get_envs()));
        let cargo = Pgo::Use("/a b/p.profdata".into()).cargo();
        let (_, flags) = cargo.get_envs().find(|(k, _)| *k == "CARGO_ENCODED_RUSTFLAGS").unwrap();
        let flags = flags.unwrap().to_string_lossy();
        assert!(flags.split('\u{1f}').any(|flag| flag == "-Cprofile-use=/a b/p.profdata"));
    }
}
