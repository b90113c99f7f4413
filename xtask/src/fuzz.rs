//! `./x fuzz`: runs the fuzz tests of all decoders for a given time. See fuzz/README.md.

use crate::Outcome;
use crate::cargo::{cargo, output, run as start};

/// The crates that have fuzz tests.
const PACKAGES: [&str; 6] =
    ["bb-fuzz", "bb-proto", "bb-cluster", "bb-transport", "bb-commitlog", "bb-server"];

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

/// Runs each target for its share of the time, starting from a random seed.
pub fn run(arguments: &Arguments) -> Outcome {
    let mut test = cargo();
    let packages = PACKAGES.iter().flat_map(|package| ["--package", *package]);
    let cargo_arguments: Vec<&str> = ["test", "--locked", "--no-fail-fast", "--lib", "--tests"]
        .into_iter()
        .chain(packages)
        .chain(["--", "--test-threads=1", &arguments.target])
        .collect();
    let listed = output(cargo().args(&cargo_arguments).arg("--list"))?;
    let targets = listed.lines().filter(|line| line.ends_with(": test")).count();
    if targets == 0 {
        return Err(format!("no fuzz target has '{}' in its name", arguments.target));
    }
    test.args(&cargo_arguments).arg("--nocapture");
    if arguments.write_corpus {
        return start(test.env("BB_FUZZ_WRITE_CORPUS", "1"));
    }
    let seconds = (arguments.minutes * 60).div_ceil(targets as u64);
    let seed = fastrand::u32(..);
    println!("{targets} targets, {seconds} s each, from BB_FUZZ_SEED={seed}");
    start(test.env("BB_FUZZ_SECONDS", seconds.to_string()).env("BB_FUZZ_SEED", seed.to_string()))
}
