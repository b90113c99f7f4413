//! Profile-guided builds: what users run is optimised for what the bench has seen it do.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::Outcome;
use crate::bench;
use crate::cargo::{cargo, command, output, root, run as start, target_directory};

/// What the programs did, by function and branch, in the form of rustc's `-C profile-use`. Of code
/// that has changed since then it says nothing, which costs only speed: `./x guide` renews it.
const PROFILE: &str = "bench/guide.profdata";
/// What is done often lies together, on few pages (docs/decisions/0020): the blocks that make 99 % of
/// the profile's counts are taken apart from the others, and the linker keeps them so.
const LAYOUT: [&str; 2] = [
    "-Cllvm-args=-split-machine-functions -mfs-psi-cutoff=990000 -enable-ext-tsp-block-placement",
    "-Clink-arg=-Wl,-z,keep-text-section-prefix",
];
/// LLVM's own tool reads what programs of this toolchain write, if it is not much older.
const TOOLS: [&str; 5] = [
    "llvm-profdata-22",
    "llvm-profdata-21",
    "llvm-profdata-20",
    "llvm-profdata-19",
    "llvm-profdata",
];

/// cargo for release builds, guided by the profile.
pub fn release() -> Command {
    let used = format!("-Cprofile-use={}", root().join(PROFILE).display());
    let mut cargo = cargo();
    // What has changed since is known to have: nobody needs a warning for each function.
    let guided = [used.as_str(), "-Cllvm-args=-no-pgo-warn-mismatch"];
    add_flags(&mut cargo, &[&guided[..], &LAYOUT].concat());
    cargo
}

/// Adds to what the environment says already. (Cargo takes the first of the two that is there.)
fn add_flags(cargo: &mut Command, flags: &[&str]) {
    const SEPARATOR: &str = "\u{1f}";
    let encoded = std::env::var("CARGO_ENCODED_RUSTFLAGS").ok();
    let plain = || std::env::var("RUSTFLAGS").unwrap_or_default();
    let before =
        encoded.unwrap_or_else(|| plain().split_whitespace().collect::<Vec<_>>().join(SEPARATOR));
    let all: Vec<&str> = before
        .split(SEPARATOR)
        .filter(|flag| !flag.is_empty())
        .chain(flags.iter().copied())
        .collect();
    cargo.env("CARGO_ENCODED_RUSTFLAGS", all.join(SEPARATOR));
}

/// `./x guide`: builds programs that count, lets the bench use them, keeps what they counted.
pub fn renew() -> Outcome {
    let tool = TOOLS.into_iter().find(|tool| output(command(tool).arg("--version")).is_ok());
    let tool = tool.ok_or("llvm-profdata is missing: install Debian's package llvm-19")?;
    let target = target_directory()?.join("guide");
    let counted = target.join("counted");
    bench::build(|| {
        let mut cargo = cargo();
        add_flags(&mut cargo, &[&format!("-Cprofile-generate={}", counted.display())]);
        cargo.env("CARGO_TARGET_DIR", &target);
        cargo
    })?;
    // Build scripts and macros have counted, too, and programs of the last time.
    let emptied = fs::create_dir_all(&counted).and_then(|()| fs::remove_dir_all(&counted));
    emptied.map_err(|error| format!("{}: {error}", counted.display()))?;
    let program = target.join("release/bench");
    let words = ["--quick", "--rounds", "1", "--systems", "burstbay-1+0", "burstbay-2+1"];
    start(command(&program.to_string_lossy()).args(words))?;
    let raw = fs::read_dir(&counted).map_err(|e| format!("{}: {e}", counted.display()))?;
    let raw: Vec<PathBuf> = raw.filter_map(|entry| Some(entry.ok()?.path())).collect();
    start(command(tool).args(["merge", "--sparse", "-o", PROFILE]).args(raw))?;
    println!("{PROFILE} is new: `./x install`, `./x demo` and `./x bench` build by it");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_toolchain_reads_the_profile() {
        let folder = std::env::temp_dir().join(format!("burstbay-guide-{}", std::process::id()));
        fs::create_dir_all(&folder).expect("a folder");
        let source = folder.join("lib.rs");
        fs::write(&source, "#[no_mangle] pub extern \"C\" fn one() -> i32 { 1 }").expect("written");
        // rustc goes on without a profile that it cannot read, with a warning.
        let complaints = |profile: PathBuf| {
            let used = format!("-Cprofile-use={}", profile.display());
            let mut rustc = command("rustc");
            rustc.args(LAYOUT);
            rustc.args(["--crate-type=lib", "--emit=obj", "-O", &used, "--out-dir"]);
            let outcome = rustc.arg(&folder).arg(&source).output().expect("rustc starts");
            assert!(outcome.status.success(), "{outcome:?}");
            String::from_utf8_lossy(&outcome.stderr).into_owned()
        };
        let read = complaints(root().join(PROFILE));
        // The test can fail.
        let refused = complaints(source.clone());
        fs::remove_dir_all(&folder).expect("removed");
        assert_eq!(read, "", "`./x guide` makes another one");
        assert_ne!(refused, "", "a source file is no profile");
    }
}
