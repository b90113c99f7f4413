//! `./x test`: the checks, in three tiers. CONTRIBUTING.md says what belongs in each.

pub mod lists;
mod nextest;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use crate::cargo::{cargo, command, root, run as start, target_directory};
use crate::checks::{self, guarantees, installation, links, monitoring, packages, tidy};
use crate::sim::{self, Seeds};
use crate::step::{self, Step};
use crate::vm::{self, Length, Provider};
use crate::{Outcome, ansible, releases};
use nextest::{LeftOut, Tier, install_seaweedfs};

/// The default steps, cheapest first. A step's function returns an error message if it fails.
/// `needs_of_step` in `./x` lists the tools of each step.
const STEPS: &[Step] = &[
    Step { name: "fmt", about: "the code is formatted", run: fmt },
    Step { name: "tidy", about: "crate layering, file sizes, READMEs", run: tidy::check },
    Step { name: "links", about: "relative links in *.md resolve", run: links::check },
    Step { name: "guarantees", about: "the tests that pages name exist", run: guarantees::check },
    Step { name: "build", about: "the programs and the tests build", run: build },
    Step { name: "seaweedfs", about: "the tests' S3 server is installed", run: install_seaweedfs },
    Step { name: "tests", about: "unit tests, and a real test of each feature", run: tests },
    Step { name: "seeds", about: "12 simulated clusters", run: first_seeds },
];

/// The steps of `--rest`, which CI runs after the default steps.
const REST_STEPS: &[Step] = &[
    Step { name: "licences", about: "dependencies comply with deny.toml", run: licences },
    Step { name: "shell", about: "shellcheck passes on every script", run: shell },
    Step { name: "lua", about: "luacheck, and the hooks for Slurm", run: lua },
    Step { name: "monitoring", about: "alerts, dashboard, status page", run: monitoring::check },
    Step { name: "clippy", about: "no warnings in any target", run: clippy },
    Step { name: "packages", about: "contents and units of the debug packages", run: packaged },
    Step { name: "ansible", about: "the collection's linters and tests", run: collection },
    Step { name: "python", about: "ruff and mypy pass on the package", run: crate::python::check },
    Step { name: "pure-codec", about: "the codec tests pass without ISA-L", run: pure_codec },
    Step { name: "doc-tests", about: "examples in the documentation", run: doc_tests },
    Step { name: "more-tests", about: "the remaining quick tests", run: more_tests },
    Step { name: "guest", about: "short tests and demo on NVMe and verbs in QEMU", run: guest },
    Step { name: "sim", about: "more simulated clusters, 13 of them rotating", run: more_seeds },
];

/// Steps that only `--long` or `--only` run.
const LONG_STEPS: &[Step] = &[
    Step { name: "pure-rust", about: "the programs build without ISA-L", run: pure_rust },
    Step { name: "long-tests", about: "the slow tests", run: long_tests },
    Step { name: "vm", about: "all tests and the whole demo in QEMU", run: whole_guest },
    Step { name: "long-sim", about: "240 fixed seeds, with every fault", run: long_sim },
    Step { name: "spdk", about: "no warnings in SPDK's unit and guest tests", run: spdk },
    Step {
        name: "install",
        about: "an installation works with glibc 2.28",
        run: installation::release,
    },
    Step { name: "upgrade", about: "a rolling upgrade from the last release", run: upgrade },
    Step { name: "dist", about: "the release packages pass lintian", run: packages::release },
    Step { name: "wheel", about: "the wheel installs, and works with PyTorch", run: wheel },
    Step { name: "trainer", about: "AI tools work in an ad hoc instance", run: trainer },
    // These replace programs in target/debug, so they follow all steps that use those.
    Step { name: "portable", about: "a portable client, native servers", run: portable },
    Step { name: "mutants", about: "every injected bug is detected", run: mutants },
];

/// Each step that is left out if the other, which includes it, runs too.
const INCLUDED: [(&str, &str); 4] =
    [("pure-codec", "pure-rust"), ("guest", "vm"), ("seeds", "long-sim"), ("sim", "long-sim")];

/// The steps that wait for seeds, and the tests beside which those seeds run on the idle cores.
const BACKGROUND_SEEDS: [(&str, Seeds, Tier); 3] = [
    ("seeds", Seeds::First, Tier::First),
    ("sim", Seeds::Rest, Tier::Rest),
    ("long-sim", Seeds::Long, Tier::Rest),
];

/// The names of the steps of this run.
static CHOSEN: OnceLock<Vec<&str>> = OnceLock::new();

/// The tests that could not run so far.
static LEFT_OUT: Mutex<LeftOut> = Mutex::new(LeftOut::new());

/// True if the random tests run all their cases.
static IS_LONG: AtomicBool = AtomicBool::new(false);

/// Arguments of `./x test`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Run only these steps (see --list)
    #[arg(long, value_delimiter = ',', value_name = "STEP")]
    only: Vec<String>,
    /// Run what CI runs after the default steps: the linters, the remaining quick tests and the guest
    #[arg(long, conflicts_with_all = ["only", "long"])]
    rest: bool,
    /// Run all steps, including those that take too long for CI
    #[arg(long, conflicts_with = "only")]
    long: bool,
    /// Run the remaining steps after a failure
    #[arg(long)]
    keep_going: bool,
    /// List the steps and exit
    #[arg(long)]
    list: bool,
}

/// Runs the chosen steps.
pub fn run(arguments: &Arguments) -> Outcome {
    let all = || STEPS.iter().chain(REST_STEPS).chain(LONG_STEPS);
    if arguments.list {
        list();
        return Ok(());
    }
    if let Some(name) = arguments.only.iter().find(|&name| all().all(|s| s.name != name)) {
        return Err(format!("unknown step '{name}'; see ./x test --list"));
    }
    let mut chosen: Vec<&Step> = match arguments.only.as_slice() {
        [] if arguments.long => all().collect(),
        [] if arguments.rest => REST_STEPS.iter().collect(),
        [] => STEPS.iter().collect(),
        names => all().filter(|step| names.iter().any(|name| name == step.name)).collect(),
    };
    let names: Vec<&str> = chosen.iter().map(|step| step.name).collect();
    chosen.retain(|step| !names.iter().any(|&other| INCLUDED.contains(&(step.name, other))));
    CHOSEN.get_or_init(|| chosen.iter().map(|step| step.name).collect());
    IS_LONG.store(arguments.long, Ordering::Relaxed);
    let outcome = step::run(&chosen, arguments.keep_going);
    LEFT_OUT.lock().unwrap_or_else(PoisonError::into_inner).print();
    outcome
}

fn list() {
    let tiers = [("./x test", STEPS), ("--rest", REST_STEPS), ("only --long", LONG_STEPS)];
    for (title, steps) in tiers {
        println!("{title}:");
        steps.iter().for_each(|step| println!("  {:<12} {}", step.name, step.about));
    }
}

fn fmt() -> Outcome {
    start(cargo().args(["fmt", "--all", "--check"]))
}

fn lint(selection: &[&str]) -> Outcome {
    start(cargo().args(["clippy", "--locked"]).args(selection).args(["--", "-D", "warnings"]))
}

fn clippy() -> Outcome {
    lint(&["--workspace", "--all-targets"])?;
    // This type-checks the SPDK provider even if SPDK is not installed. Selecting only its package
    // would change the features of the dependencies, and check those again.
    lint(&["--workspace", "--features=bb-nvme/spdk", "--test=spdk_tcp"])
}

fn spdk() -> Outcome {
    lint(&["--package=bb-nvme", "--features=spdk", "--all-targets"])
}

/// `./x` installs cargo-deny. Advisories are not checked, because their database needs the network.
fn licences() -> Outcome {
    let checks = ["bans", "licenses", "sources"];
    start(command("cargo-deny").args(["--locked", "check"]).args(checks))
}

fn shell() -> Outcome {
    let mut scripts = checks::files()?;
    scripts.retain(|path| path.ends_with(".sh"));
    start(command("shellcheck").args(["x", ".ci/run"]).args(scripts))
}

fn lua() -> Outcome {
    let directory = root().join("packaging/slurm");
    start(command("luacheck").args(["--quiet", "--no-color", "."]).current_dir(&directory))?;
    start(command("lua5.1").arg("tests/hooks.lua").current_dir(&directory))?;
    start(command("bash").arg("tests/load.sh").current_dir(&directory))
}

fn guest() -> Outcome {
    vm::tests_and_demo(Provider::Vfio, Length::Short)
}

fn whole_guest() -> Outcome {
    vm::tests_and_demo(Provider::Vfio, Length::Full)
}

/// Runs the tests that inject a mutant, then the simulator's search for those in its catalog.
fn mutants() -> Outcome {
    let packages = "blockstore client commitlog consensus partition residency server sim transport";
    let mut test = cargo();
    test.args(["test", "--locked", "--lib", "--features=mutants"]);
    test.args(packages.split(' ').map(|name| format!("--package=bb-{name}")));
    test.args(["--test=blockstore", "--test=it"]);
    // The step long-tests has these. Their clusters, after all others, exhaust one process's memory.
    let skipped = "--skip=invariant_32_rotations_with_many_seeds";
    start(test.args(["--", "mutant", "injected", "invariant_", skipped]))?;
    // Cargo has built the simulator for the tests of its package, with the mutants.
    let sim = target_directory()?.join("debug/sim");
    start(command(&sim.to_string_lossy()).arg("--mutants"))
}

fn build() -> Outcome {
    start(cargo().args(["build", "--locked", "--workspace", "--lib", "--bins", "--tests"]))
}

fn packaged() -> Outcome {
    build()?;
    packages::debug()
}

fn collection() -> Outcome {
    build()?;
    ansible::check()
}

fn wheel() -> Outcome {
    build()?;
    crate::python::check_wheel()
}

fn trainer() -> Outcome {
    build()?;
    crate::python::check_trainer()
}

fn portable() -> Outcome {
    build()?;
    installation::client()
}

fn tests() -> Outcome {
    run_tier(Tier::First)
}

fn more_tests() -> Outcome {
    run_tier(Tier::Rest)
}

fn long_tests() -> Outcome {
    run_tier(Tier::Long)
}

/// Upgrades the servers of the last release, under its clients.
fn upgrade() -> Outcome {
    let programs = releases::last_programs()?;
    build()?;
    let mut test = cargo();
    test.args(["test", "--locked", "--workspace", "--test=real_server", "--", "upgrade::"]);
    test.arg("--test-threads=1");
    start(test.env("BB_TEST_BUILT", "1").env("BB_PREVIOUS_PROGRAMS", programs))
}

fn pure_codec() -> Outcome {
    test_without_isal(&["--package=bb-erasure"])
}

fn pure_rust() -> Outcome {
    // With the examples, the dependencies have the features that the step `clippy` has checked.
    let programs = ["--workspace", "--bins", "--examples"];
    start(cargo().args(["check", "--locked", "--no-default-features"]).args(programs))?;
    test_without_isal(&["--package=bb-erasure", "--package=bb-pgio"])
}

fn test_without_isal(packages: &[&str]) -> Outcome {
    start(cargo().args(["test", "--locked", "--tests", "--no-default-features"]).args(packages))
}

fn run_tier(tier: Tier) -> Outcome {
    nextest::install_tools()?;
    build()?;
    for (step, seeds, beside) in BACKGROUND_SEEDS {
        if beside == tier && CHOSEN.get().is_some_and(|chosen| chosen.contains(&step)) {
            sim::start_test_seeds(seeds)?;
        }
    }
    let mut left_out = LEFT_OUT.lock().unwrap_or_else(PoisonError::into_inner);
    nextest::run(tier, IS_LONG.load(Ordering::Relaxed), &mut left_out)
}

fn first_seeds() -> Outcome {
    build()?;
    sim::finish_test_seeds(Seeds::First)
}

fn more_seeds() -> Outcome {
    build()?;
    sim::finish_test_seeds(Seeds::Rest)
}

fn long_sim() -> Outcome {
    build()?;
    sim::finish_test_seeds(Seeds::Long)
}

fn doc_tests() -> Outcome {
    start(cargo().args(["test", "--locked", "--workspace", "--doc"]))
}
