//! Checks that every test named in docs/internals/failure-model.md exists. A simulator scenario
//! counts as a test, and is named by the command that runs it. The lists of the test tiers are
//! checked too.

use std::collections::BTreeSet;

use super::{files, report};
use crate::Outcome;
use crate::cargo::root;
use crate::test::lists;

const PAGE: &str = "docs/internals/failure-model.md";
/// The prefix of a command that runs a scenario.
const COMMAND: &str = "./x sim --scenario ";
/// Where the families are.
const SCENARIOS: &str = "testing/sim/src/scenario/profile.rs";

/// Looks up every named test, scenario and file.
pub fn check() -> Outcome {
    let read = |path: &str| {
        std::fs::read_to_string(root().join(path)).map_err(|error| format!("{path}: {error}"))
    };
    let mut sources = String::new();
    for path in files()?.iter().filter(|path| path.ends_with(".rs")) {
        sources.push_str(&read(path)?);
    }
    let functions: BTreeSet<&str> =
        sources.split("fn ").filter_map(|rest| Some(rest.split_once('(')?.0)).collect();
    let page = read(PAGE)?;
    let named = named(&page);
    println!("checked {} named tests and files", named.len());
    let scenarios = read(SCENARIOS)?;
    let exists = |name: &str| match scenario_name(name) {
        Some(scenario) => is_scenario(&scenarios, scenario),
        None if name.contains('/') => root().join(name).exists(),
        None => functions.contains(name),
    };
    let missing = named.into_iter().filter(|name| !exists(name));
    let mut problems: Vec<_> =
        missing.map(|name| format!("{PAGE}: `{name}` does not exist")).collect();
    let of_features = lists::features()?.into_iter().flat_map(|feature| feature.tests).collect();
    for (list, tests) in [(lists::FEATURES, of_features), (lists::SLOW_TESTS, lists::slow_tests()?)]
    {
        for test in tests {
            if !functions.contains(test.rsplit("::").next().unwrap_or_default()) {
                problems.push(format!("{list}: `{test}` does not exist"));
            }
        }
    }
    report(&problems)
}

/// Returns the scenario that `command` runs, if it is a simulator command.
fn scenario_name(command: &str) -> Option<&str> {
    command.strip_prefix(COMMAND)
}

/// Returns true if the scenario source defines this name.
fn is_scenario(source: &str, name: &str) -> bool {
    source.contains(&format!("=> \"{name}\","))
}

/// Returns the backticked names in the second column of the page's tables.
fn named(page: &str) -> Vec<&str> {
    let rows = page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').nth(1));
    rows.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_taken_from_the_second_column_only() {
        let page = "`a`\n| b `c` | `d` in `e/f.rs`, `g` |\n| h | - |\n";
        assert_eq!(named(page), ["d", "e/f.rs", "g"]);
    }

    #[test]
    fn scenario_names_match_exactly() {
        let source = "match self {\n    Self::Power => \"power\",\n}";
        assert!(is_scenario(source, "power"));
        assert!(!is_scenario(source, "pow") && !is_scenario(source, "Power"));
    }
}
