//! The host's side of the guest's tests: lists them, and boots guests until each has a result.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::build::TestTarget;
use super::{Guest, Length, Machine, at};
use crate::Outcome;
use crate::cargo::{output, root};

/// File in the shared directory: the tests to run, as a JSON array.
pub const PLAN: &str = "tests.json";
/// File in the shared directory: the verdicts so far, as a JSON array.
pub const VERDICTS: &str = "verdicts.json";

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
}

/// The result of one test.
#[derive(Serialize, Deserialize)]
pub struct Verdict {
    /// Why it failed, if it did.
    pub failure: Option<String>,
}

/// Runs the ignored tests of `targets` whose title contains `filter`.
pub fn run(targets: &[TestTarget], length: Length, filter: &str) -> Outcome {
    let mut tests = Vec::new();
    for target in targets {
        let mut list = Command::new(&target.executable);
        let listing = output(list.args(["--list", "--ignored", "--format=terse"]))?;
        tests.extend(select(target, &listing, length));
    }
    tests.retain(|test| test.title.contains(filter));
    if tests.is_empty() {
        return Err("no guest test was selected".to_owned());
    }
    let mut verdicts = Vec::new();
    while verdicts.len() < tests.len() {
        verdicts.extend(boot(&tests[verdicts.len()..])?);
    }
    let failures: Vec<String> = std::iter::zip(&tests, verdicts)
        .filter_map(|(test, verdict)| Some(format!("{}: {}", test.title, verdict.failure?)))
        .collect();
    println!("\nguest tests: {} passed, {} failed", tests.len() - failures.len(), failures.len());
    if failures.is_empty() {
        return Ok(());
    }
    Err(format!("guest tests failed:\n  {}", failures.join("\n  ")))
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
            limit: Duration::from_secs(if short { 300 } else { 900 }),
        })
    });
    tests.collect()
}

/// Runs a prefix of `tests` in one guest, and returns at least one verdict.
fn boot(tests: &[Test]) -> Result<Vec<Verdict>, String> {
    let guest = Guest::new(Machine::default())?;
    let plan = guest.share().join(PLAN);
    let text = serde_json::to_string(tests).map_err(|error| error.to_string())?;
    std::fs::write(&plan, text).map_err(at(&plan))?;
    let limit = tests.iter().map(|test| test.limit).sum::<Duration>() + Duration::from_secs(60);
    let outcome = guest.run_task(&["tests"], limit);
    crate::clock::check().map_err(|how| format!("interrupted {how}"))?;
    let Ok(text) = std::fs::read_to_string(guest.share().join(VERDICTS)) else {
        return Err(outcome.err().unwrap_or("the guest started no test".to_owned()));
    };
    let mut verdicts: Vec<Verdict> =
        serde_json::from_str(&text).map_err(|error| format!("{VERDICTS}: {error}"))?;
    match outcome {
        Ok(()) => {}
        Err(problem) if verdicts.len() == tests.len() => return Err(problem),
        // The guest crashed during the next test.
        Err(problem) => verdicts.push(Verdict { failure: Some(problem) }),
    }
    Ok(verdicts)
}

#[cfg(test)]
mod tests {
    use super::*;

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
