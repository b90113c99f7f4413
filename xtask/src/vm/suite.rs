//! The host's side of the guest's tests: lists them, and boots guests until each has a result.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::build::TestTarget;
use super::{Guest, Length, Lustre, Machine, at};
use crate::Outcome;
use crate::cargo::{output, root};

/// File in the shared directory: the tests to run, as a JSON array.
pub const PLAN: &str = "tests.json";
/// File in the shared directory: the verdicts so far, as a JSON array.
pub const VERDICTS: &str = "verdicts.json";

/// QEMU 7.2 itself occasionally crashes when an NVMe controller is removed under load. That says
/// nothing about the test, so the test runs again. The limit lets a repeatable crash fail the run.
const EMULATOR_CRASHES_MAX: u32 = 5;

/// One test function.
#[derive(Serialize, Deserialize)]
pub struct Test {
    /// Package directory and test name, for people.
    pub title: String,
    /// The name that selects it.
    pub name: String,
    /// The test binary.
    pub executable: PathBuf,
    /// The working directory.
    pub directory: PathBuf,
    /// The test fails if it takes longer.
    pub limit: Duration,
    /// Its output appears as it runs. Otherwise it appears only after a failure.
    pub shows_output: bool,
}

/// The result of one test.
#[derive(Serialize, Deserialize)]
pub struct Verdict {
    /// Why it failed, if it did.
    pub failure: Option<String>,
}

/// Runs the ignored tests of `targets` whose title contains `filter`.
pub fn run(
    targets: &[TestTarget],
    length: Length,
    filter: &str,
    lustre: Option<&Lustre>,
) -> Outcome {
    let mut tests = Vec::new();
    for target in targets {
        let mut list = Command::new(&target.executable);
        let listing = output(list.args(["--list", "--ignored", "--format=terse"]))?;
        tests.extend(select(target, &listing, length));
    }
    tests
        .retain(|test| test.title.contains(filter) && needs_lustre(&test.name) == lustre.is_some());
    if tests.is_empty() {
        return Err("no guest test was selected".to_owned());
    }
    let verdicts = collect(tests.len(), |first| boot(&tests[first..], lustre))?;
    let failures: Vec<String> = std::iter::zip(&tests, verdicts)
        .filter_map(|(test, verdict)| Some(format!("{}: {}", test.title, verdict.failure?)))
        .collect();
    println!("\nguest tests: {} passed, {} failed", tests.len() - failures.len(), failures.len());
    if failures.is_empty() {
        return Ok(());
    }
    Err(format!("guest tests failed:\n  {}", failures.join("\n  ")))
}

fn needs_lustre(name: &str) -> bool {
    name.starts_with("lustre::")
}

fn select(target: &TestTarget, listing: &str, length: Length) -> Vec<Test> {
    let package = target.directory.strip_prefix(root()).unwrap_or(&target.directory).display();
    let names = listing.lines().filter_map(|line| line.strip_suffix(": test"));
    let tests = names.filter_map(|name| {
        let short = name.rsplit("::").next().is_some_and(|last| last.starts_with("short_"));
        (short || length == Length::Full).then(|| Test {
            title: format!("{package} {name}"),
            name: name.to_owned(),
            executable: target.executable.clone(),
            directory: target.directory.clone(),
            limit: Duration::from_secs(if short {
                300
            } else if needs_lustre(name) {
                3600
            } else {
                900
            }),
            shows_output: needs_lustre(name),
        })
    });
    tests.collect()
}

/// The outcome of one boot.
struct Boot {
    /// The results of the tests that finished, in order.
    verdicts: Vec<Verdict>,
    /// Why the guest stopped early, if it did.
    problem: Option<String>,
    emulator_crashed: bool,
}

/// Boots guests until each of `count` tests has a result. `boot` gets the index of the first test
/// to run.
fn collect(
    count: usize,
    mut boot: impl FnMut(usize) -> Result<Boot, String>,
) -> Result<Vec<Verdict>, String> {
    let mut verdicts = Vec::new();
    let mut crashes = 0;
    while verdicts.len() < count {
        let run = boot(verdicts.len())?;
        let made_progress = !run.verdicts.is_empty();
        verdicts.extend(run.verdicts);
        match run.problem {
            Some(_) if run.emulator_crashed && crashes < EMULATOR_CRASHES_MAX => {
                crashes += 1;
                eprintln!("x: QEMU crashed; the unfinished tests continue in a new guest");
            }
            Some(problem) if verdicts.len() == count => return Err(problem),
            // The guest crashed during the next test.
            Some(problem) => verdicts.push(Verdict { failure: Some(problem) }),
            None if made_progress => {}
            None => return Err("the guest started no test".to_owned()),
        }
    }
    Ok(verdicts)
}

/// Runs `tests` in one guest until they finish or the guest stops.
fn boot(tests: &[Test], lustre: Option<&Lustre>) -> Result<Boot, String> {
    let guest = Guest::with_lustre(Machine::default(), lustre.cloned())?;
    let plan = guest.share().join(PLAN);
    let text = serde_json::to_string(tests).map_err(|error| error.to_string())?;
    std::fs::write(&plan, text).map_err(at(&plan))?;
    let limit = tests.iter().map(|test| test.limit).sum::<Duration>() + Duration::from_secs(60);
    let problem = guest.run_task(&["tests"], limit).err();
    crate::clock::check().map_err(|how| format!("interrupted {how}"))?;
    let emulator_crashed = guest.emulator_crashed();
    let verdicts = match std::fs::read_to_string(guest.share().join(VERDICTS)) {
        Ok(text) => serde_json::from_str(&text).map_err(|error| format!("{VERDICTS}: {error}"))?,
        Err(_) if emulator_crashed => Vec::new(),
        Err(_) => return Err(problem.unwrap_or("the guest started no test".to_owned())),
    };
    Ok(Boot { verdicts, problem, emulator_crashed })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs two tests. The first `stops` boots end during the second test.
    fn failures(mut stops: u32, emulator_crashed: bool) -> Vec<bool> {
        let boot = |first| {
            let stopped = stops > 0;
            stops = stops.saturating_sub(1);
            let end = if stopped { 1 } else { 2 };
            Ok(Boot {
                verdicts: (first..end).map(|_| Verdict { failure: None }).collect(),
                problem: stopped.then(|| "stopped".to_owned()),
                emulator_crashed: stopped && emulator_crashed,
            })
        };
        collect(2, boot).unwrap().iter().map(|verdict| verdict.failure.is_some()).collect()
    }

    #[test]
    fn only_occasional_crashes_of_the_emulator_repeat_a_test() {
        assert_eq!(failures(EMULATOR_CRASHES_MAX, true), [false, false]);
        assert_eq!(failures(EMULATOR_CRASHES_MAX + 1, true), [false, true]);
        assert_eq!(failures(1, false), [false, true]);
    }

    #[test]
    fn the_short_run_selects_by_the_function_name() {
        let target = TestTarget { executable: "guest".into(), directory: root().join("nvme") };
        let listing =
            "short_a: test\nreset::short_b: test\nshort_c::long: test\nnot_short_d: test\n";
        let titles = |length| -> Vec<String> {
            select(&target, listing, length).into_iter().map(|test| test.title).collect()
        };
        assert_eq!(titles(Length::Short), ["nvme short_a", "nvme reset::short_b"]);
        assert_eq!(titles(Length::Full).len(), 4);
    }
}
