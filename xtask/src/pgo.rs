//! Profile-guided optimization (PGO) of release builds. See decision 20.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::bench;
use crate::cargo::{cargo, command, output, run as start, target_directory};
use crate::vm::at;

/// The profile's path below the target directory.
const PROFILE: &str = "pgo/burstbay.profdata";
/// Versions of LLVM's merge tool that read this toolchain's raw profiles, newest first.
const TOOLS: [&str; 5] = [
    "llvm-profdata-22",
    "llvm-profdata-21",
    "llvm-profdata-20",
    "llvm-profdata-19",
    "llvm-profdata",
];

/// Returns the path of the profile if `./x pgo` has written one, and tells the user about it.
pub fn find_profile() -> Result<Option<PathBuf>, String> {
    let profile = target_directory()?.join(PROFILE);
    if !profile.exists() {
        return Ok(None);
    }
    println!("using the PGO profile {}; delete it to build without PGO", profile.display());
    Ok(Some(profile))
}

/// Returns a cargo command for a release build, which uses `profile` if there is one.
pub fn release_cargo(profile: Option<&Path>) -> Command {
    let Some(profile) = profile else { return cargo() };
    // A function that has changed since profiling is compiled without profile data. That costs only
    // speed, so it does not deserve a warning.
    let flag = format!("-Cprofile-use={}", profile.display());
    pgo_cargo(&[&flag, "-Cllvm-args=-no-pgo-warn-mismatch"])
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
    // The profile identifies a private function by its codegen unit. With several units, a small
    // change moves unrelated functions to another unit, and they lose their profile data.
    cargo.env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "1");
    cargo
}

/// Runs `./x pgo`: builds instrumented programs, runs the benchmarks on them, and merges the
/// counts.
pub fn run() -> Outcome {
    let tool = TOOLS.into_iter().find(|tool| output(command(tool).arg("--version")).is_ok());
    let tool = tool.ok_or("llvm-profdata not found; install the Debian package llvm-19")?;
    let target = target_directory()?;
    let (instrumented, raw) = (target.join("pgo/instrumented"), target.join("pgo/raw"));
    bench::build(|| {
        let mut cargo = pgo_cargo(&[&format!("-Cprofile-generate={}", raw.display())]);
        cargo.env("CARGO_TARGET_DIR", &instrumented);
        cargo
    })?;
    // Empty the directory: build scripts and procedural macros also write counts to it.
    fs::create_dir_all(&raw).and_then(|()| fs::remove_dir_all(&raw)).map_err(at(&raw))?;
    let program = instrumented.join("release/bench");
    let arguments = ["--quick", "--rounds=1", "--systems=burstbay-1+0,burstbay-2+1,mount-2+1"];
    start(command(&program.to_string_lossy()).args(arguments))?;
    let files = fs::read_dir(&raw).map_err(at(&raw))?.flatten().map(|entry| entry.path());
    let profile = target.join(PROFILE);
    start(command(tool).args(["merge", "--sparse", "-o"]).arg(&profile).args(files))?;
    println!("wrote {}; `./x install` and `./x bench` use it from now on", profile.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_build_gets_pgo_flags_only_with_a_profile() {
        assert_eq!(release_cargo(None).get_envs().count(), 0);
        let cargo = release_cargo(Some(Path::new("/a b/p.profdata")));
        let (_, flags) = cargo.get_envs().find(|(k, _)| *k == "CARGO_ENCODED_RUSTFLAGS").unwrap();
        let flags = flags.unwrap().to_string_lossy();
        assert!(flags.split('\u{1f}').any(|flag| flag == "-Cprofile-use=/a b/p.profdata"));
    }
}
