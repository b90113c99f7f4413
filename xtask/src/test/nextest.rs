//! Selects and runs the tests of each tier, and reports those that could not run.

use std::collections::BTreeSet;
use std::path::Path;

use bb_testkit::{NOT_RUN_VARIABLE, S3Server};

use super::lists::{self, Feature};
use crate::Outcome;
use crate::cargo::{cargo, run as start, target_directory};
use crate::portable::{cached, download};
use crate::vm::at;

/// The tests of whole programs and of simulated clusters. The first tier has only those that the
/// tables of features name.
const SYSTEM_TESTS: &str = "kind(test) & package(/^bb-(system-tests|bench|sim)$/)";
/// Tests with such names are also marked `#[ignore]`, so that plain cargo leaves them out.
const NAMED_LONG: &str = "test(/(^|::)real_long_/)";

/// The tests of single crates that act as several users on a backing file system.
const CRATE_TESTS_FOR_ROOT: &str = "(package(bb-bfs) & test(/^posix::(identity::tests|tests|user_tests)::/) \
                                    | package(xtask) & test(/^demo::restart::/))";

/// `./x` lists here the Debian packages that it could not install, because it does not run as root.
const MISSING_VARIABLE: &str = "BB_MISSING_PACKAGES";

/// A selection of tests. No test is in two of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    /// The tests of single crates, and one system test of each feature.
    First,
    /// The other system tests that are not slow.
    Rest,
    /// The tests named `real_long_*`, and those in the list of slow tests.
    Long,
}

/// The tests that this machine cannot run, for the summary.
pub struct LeftOut {
    lines: BTreeSet<String>,
}

impl LeftOut {
    /// Creates an empty list.
    pub const fn new() -> Self {
        Self { lines: BTreeSet::new() }
    }

    /// Prints the list, unless it is empty.
    pub fn print(&self) {
        if self.lines.is_empty() {
            return;
        }
        println!("\nThese tests were left out, wholly or in part:");
        self.lines.iter().for_each(|line| println!("  {line}"));
        if !rustix::process::geteuid().is_root() {
            println!("Run ./x test as root to include them.");
        }
    }
}

/// Runs the tests of `tier`, which must be built, as .config/nextest.toml describes. With
/// `is_long`, the random tests run all their cases.
pub fn run(tier: Tier, is_long: bool, left_out: &mut LeftOut) -> Outcome {
    let features = lists::features()?;
    let is_root = rustix::process::geteuid().is_root();
    if !is_root && tier != Tier::First {
        return Err("the tests of this tier need root".into());
    }
    let impossible = leave_out(&features, is_root, left_out);
    let mut test = cargo();
    test.args(["nextest", "run", "--locked", "--workspace", "--tests"]);
    match tier {
        Tier::First => test.arg("--profile=ci"),
        Tier::Rest => test.arg("--profile=rest"),
        Tier::Long => test.args(["--profile=long", "--run-ignored=all"]),
    };
    // The filters are long, so a file of their own keeps them off the screen.
    let configuration = target_directory()?.join("nextest-tiers.toml");
    let text = tier_profiles(&features, &lists::slow_tests()?, &impossible);
    std::fs::write(&configuration, text).map_err(at(&configuration))?;
    test.arg(format!("--tool-config-file=x:{}", configuration.display()));
    // Tests of real processes wait much of the time, so four run together even on fewer cores.
    if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        test.arg(format!("--test-threads={}", cores.max(4)));
    }
    if is_long {
        test.env("BB_TEST_LONG", "1");
    }
    let not_run = tempfile::NamedTempFile::new().map_err(at(&std::env::temp_dir()))?;
    let outcome = start(test.env("BB_TEST_BUILT", "1").env(NOT_RUN_VARIABLE, not_run.path()));
    let reported = std::fs::read_to_string(&not_run).map_err(at(not_run.path()))?;
    left_out.lines.extend(reported.lines().map(str::to_owned));
    outcome
}

/// Returns nextest's filter for the tests that this user cannot run, and notes them.
fn leave_out(features: &[Feature], is_root: bool, left_out: &mut LeftOut) -> String {
    let mut tests = Vec::new();
    for feature in features {
        let need = match feature.packages.iter().find(|package| is_missing(package)) {
            _ if feature.needs_root && !is_root => "root".to_owned(),
            Some(package) => format!("the package {package}"),
            None => continue,
        };
        left_out.lines.insert(format!("{}: needs {need}", feature.name));
        tests.extend(&feature.tests);
    }
    let of_features = lists::filter(tests);
    if is_root {
        return of_features;
    }
    left_out.lines.insert("the backing file system, and the demo's restart: need root".to_owned());
    format!("({of_features} | {CRATE_TESTS_FOR_ROOT})")
}

fn is_missing(package: &str) -> bool {
    let missing = std::env::var(MISSING_VARIABLE).unwrap_or_default();
    missing.split_whitespace().any(|name| name == package)
}

/// Returns nextest's configuration with the filter of each tier's profile.
fn tier_profiles(features: &[Feature], slow_tests: &[String], impossible: &str) -> String {
    let of_features = lists::filter(features.iter().flat_map(|feature| &feature.tests));
    let slow = lists::filter(slow_tests);
    format!(
        "[profile.ci]\n\
         default-filter = '(not ({SYSTEM_TESTS}) | {of_features}) - {slow} - {impossible}'\n\
         [profile.rest]\n\
         default-filter = '({SYSTEM_TESTS}) - {of_features} - {slow}'\n\
         [profile.long]\n\
         default-filter = '{NAMED_LONG} | {slow}'\n"
    )
}

/// Installs the S3 server and the Python packages that tests use, as far as this machine can.
pub fn install_tools() -> Outcome {
    install_seaweedfs()?;
    if is_missing("python3-venv") { Ok(()) } else { crate::python::install_test_packages() }
}

/// Debian has no S3 server. `S3Server` finds the program in this directory.
pub fn install_seaweedfs() -> Outcome {
    // `./x` asks for pip only if there is no micromamba.
    if is_missing("python3-pip") {
        return Ok(());
    }
    let version = S3Server::VERSION;
    let package = format!("seaweedfs=={version}");
    let fill = |into: &Path| download(&package, into, "the S3 tests need it");
    cached(&target_directory()?.join("tools"), &format!("seaweedfs-{version}"), fill).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprivileged_user_runs_the_trial_and_is_told_of_the_rest() {
        let mut left_out = LeftOut::new();
        let filter = leave_out(&lists::features().unwrap(), false, &mut left_out);
        assert!(filter.contains("real_kill_9_loses") && filter.contains("package(bb-bfs)"));
        assert!(!filter.contains("real_readme_and_first_job"));
        assert!(left_out.lines.contains("a crash: needs root"));
    }
}
