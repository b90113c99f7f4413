//! `./x fuzz`: fuzzes all parsers with coverage guidance. See testing/fuzz/README.md.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::Outcome;
use crate::cargo::{cargo, command, output, run as start, target_directory};
use crate::checks::report;

/// The crates whose unit tests have fuzz targets, without their prefix.
const PACKAGES: &str = "bfs blockstore cli client commitlog consensus fuse hosted icf membership \
                        nvme partition s3 server trace-tools transport";
/// Further crates and the test programs of each build. An instrumented program links only if it
/// has a target, which brings libFuzzer.
const BUILDS: [(&str, &str); 2] =
    [("", "--lib --bin=bbfs --test=decoder"), ("cluster proto", "--test=fuzz")];
const INSTRUMENTATION: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Cdebuginfo=0";
/// A target that overruns its time by this much has found an input that never ends.
const HANG_SECONDS: u64 = 300;

/// Arguments of `./x fuzz`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Total duration, divided among the targets
    #[arg(long, default_value_t = 1, value_name = "M")]
    minutes: u64,
    /// Run only the targets whose name contains this text
    #[arg(long, default_value = "fuzz_")]
    target: String,
    /// Write the tests' generated inputs into the corpus instead of fuzzing
    #[arg(long)]
    write_corpus: bool,
}

fn cargo_test((packages, tests): (&str, &str)) -> Command {
    let mut test = cargo();
    test.args(["test", "--locked"]).args(tests.split(' '));
    let packages = PACKAGES.split(' ').chain(packages.split_whitespace());
    test.args(packages.map(|name| format!("--package=bb-{name}")));
    test
}

/// Builds the instrumented tests, and returns each target's program and name.
fn build(mut build: Command, filter: &str) -> Result<Vec<(String, String)>, String> {
    // With an explicit platform, build scripts are not instrumented.
    build.args(["--target=host-tuple", "--no-run", "--message-format=json-render-diagnostics"]);
    build.args(["--package=bb-fuzz", "--features=bb-fuzz/guided"]);
    build.env("RUSTFLAGS", INSTRUMENTATION).env("CARGO_INCREMENTAL", "0");
    let (messages, mut targets) =
        (output(build.stderr(std::process::Stdio::inherit()))?, Vec::new());
    for message in messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let Some(program) =
            message["executable"].as_str().filter(|_| message["profile"]["test"] == true)
        else {
            continue;
        };
        let listed = output(command(program).args(["--list", filter]))?;
        let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        let is_target =
            |name: &&str| name.rsplit("::").next().is_some_and(|it| it.starts_with("fuzz_"));
        targets.extend(names.filter(is_target).map(|name| (program.to_owned(), name.to_owned())));
    }
    targets.sort();
    Ok(targets)
}

/// Fuzzes one target, and returns libFuzzer's summary.
fn fuzz(
    (program, name): &(String, String),
    seconds: u64,
    directory: &Path,
) -> Result<String, String> {
    let path = directory.join(format!("{}.log", name.rsplit("::").next().unwrap_or(name)));
    let failed = |error| format!("{}: {error}", path.display());
    let log = File::create(&path).map_err(failed)?;
    let mut test = command("timeout");
    test.args([
        "--signal=ABRT",
        &(seconds + HANG_SECONDS).to_string(),
        program,
        "--exact",
        name,
        "--nocapture",
    ]);
    test.env("BB_FUZZ_SECONDS", seconds.to_string()).env("BB_FUZZ_DIRECTORY", directory);
    let status =
        test.stdout(log.try_clone().map_err(failed)?).stderr(log).status().map_err(failed)?;
    let text = String::from_utf8_lossy(&std::fs::read(&path).map_err(failed)?).into_owned();
    let summary = text.lines().rfind(|line| line.contains("DONE")).filter(|_| status.success());
    summary.map(str::to_owned).ok_or_else(|| format!("{name} failed; see {}", path.display()))
}

/// Runs each target for its share of the time.
pub fn run(arguments: &Arguments) -> Outcome {
    if arguments.write_corpus {
        return BUILDS.into_iter().map(cargo_test).try_for_each(|mut test| {
            start(test.args(["--", &arguments.target]).env("BB_FUZZ_WRITE_CORPUS", "1"))
        });
    }
    let (mut targets, directory) = (Vec::new(), target_directory()?.join("fuzz"));
    for test in BUILDS.map(cargo_test) {
        targets.extend(build(test, &arguments.target)?);
    }
    if targets.is_empty() {
        return Err(format!("no fuzz target has '{}' in its name", arguments.target));
    }
    std::fs::create_dir_all(&directory)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let (seconds, mut problems) =
        ((arguments.minutes * 60).div_ceil(targets.len() as u64).max(1), Vec::new());
    println!("{} targets, {seconds} s each", targets.len());
    for target in &targets {
        match fuzz(target, seconds, &directory) {
            Ok(summary) => println!("{}: {summary}", target.1),
            Err(problem) => {
                println!("{problem}");
                problems.push(problem);
            }
        }
    }
    report(&problems)
}
