//! The line format in which workers report runs to the parent process, and the parent's totals.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::run::RunOutcome;
use crate::scenario::profile::Scenario;

/// Encodes one run as a line of tab-separated fields.
pub fn encode(seed: u64, scenario: Scenario, outcome: &RunOutcome) -> String {
    let mut line = format!(
        "END\t{seed}\t{scenario}\t{}\t{}\t{}",
        outcome.trace, outcome.operations, outcome.seconds
    );
    let clean = |text: &str| text.replace(['\t', '\n'], " ");
    for (name, count) in &outcome.faults {
        let _ = write!(line, "\tF{count} {}", clean(name));
    }
    for (name, count) in &outcome.outcomes {
        let _ = write!(line, "\tO{count} {}", clean(name));
    }
    for text in &outcome.violations {
        let _ = write!(line, "\tV{}", clean(text));
    }
    if !outcome.violations.is_empty() {
        for text in &outcome.log {
            let _ = write!(line, "\tL{}", clean(text));
        }
    }
    line
}

/// Decodes a line from [`encode`] into seed, scenario and outcome.
pub fn decode(line: &str) -> Option<(u64, Scenario, RunOutcome)> {
    let mut fields = line.split('\t');
    if fields.next()? != "END" {
        return None;
    }
    let seed = fields.next()?.parse().ok()?;
    let scenario = fields.next()?.parse().ok()?;
    let mut outcome = RunOutcome {
        trace: fields.next()?.parse().ok()?,
        operations: fields.next()?.parse().ok()?,
        seconds: fields.next()?.parse().ok()?,
        ..RunOutcome::default()
    };
    for field in fields {
        let (kind, rest) = field.split_at_checked(1)?;
        match kind {
            "F" | "O" => {
                let (count, name) = rest.split_once(' ')?;
                let counts = if kind == "F" { &mut outcome.faults } else { &mut outcome.outcomes };
                counts.insert(name.to_owned(), count.parse().ok()?);
            }
            "V" => outcome.violations.push(rest.to_owned()),
            "L" => outcome.log.push(rest.to_owned()),
            _ => return None,
        }
    }
    Some((seed, scenario, outcome))
}

/// Totals over many runs.
#[derive(Default)]
pub struct Totals {
    /// The number of runs.
    pub runs: u64,
    /// The number of completed operations.
    pub operations: u64,
    /// The fewest operations that any run completed.
    pub operations_min: Option<u64>,
    /// Fault counts by name.
    pub faults: BTreeMap<String, u64>,
    /// Operation counts by kind and result.
    pub outcomes: BTreeMap<String, u64>,
    /// Run counts by scenario.
    pub scenarios: BTreeMap<Scenario, u64>,
}

impl Totals {
    /// Adds a run.
    pub fn add(&mut self, scenario: Scenario, outcome: &RunOutcome) {
        self.runs += 1;
        self.operations += outcome.operations;
        let least = self.operations_min.unwrap_or(u64::MAX).min(outcome.operations);
        self.operations_min = Some(least);
        *self.scenarios.entry(scenario).or_default() += 1;
        for (name, count) in &outcome.faults {
            *self.faults.entry(name.clone()).or_default() += count;
        }
        for (name, count) in &outcome.outcomes {
            *self.outcomes.entry(name.clone()).or_default() += count;
        }
    }

    /// Prints the fault and operation counts.
    pub fn print(&self) {
        println!("\nfaults injected in {} runs with {} operations:", self.runs, self.operations);
        for (name, count) in &self.faults {
            println!("  {count:>10}  {name}");
        }
        println!("client operations:");
        for (name, count) in &self.outcomes {
            println!("  {count:>10}  {name}");
        }
    }

    /// The faults that never occurred. Enough runs over all scenarios should leave none.
    pub fn missing(&self) -> Vec<&str> {
        self.faults
            .iter()
            .filter(|(_, count)| **count == 0)
            .map(|(name, _)| name.as_str())
            .collect()
    }
}
