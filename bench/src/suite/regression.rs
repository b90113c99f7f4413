//! Writes the baseline of instruction counts, and compares new counts with it.

use std::fmt::Write;

use serde_json::{Map, Value, json};

/// The relative change from the baseline that counts as noise.
const TOLERANCE: f64 = 0.05;

/// One instruction count.
#[derive(Clone, Debug, PartialEq)]
pub struct Figure {
    /// The counted operation.
    pub name: String,
    /// Instructions per operation.
    pub instructions: f64,
}

/// Returns the contents of the baseline file.
pub fn json(figures: &[Figure], valgrind: &str) -> String {
    let baseline: Map<String, Value> = figures
        .iter()
        .map(|figure| (figure.name.clone(), json!(figure.instructions.round())))
        .collect();
    format!("{:#}\n", json!({ "instructions": baseline, "valgrind": valgrind }))
}

/// Compares the figures with the baseline. Returns a table, and an error if a figure is too high or
/// has no baseline.
///
/// # Errors
/// Fails if the baseline is not valid JSON.
pub fn compare(
    figures: &[Figure],
    baseline: &str,
    valgrind: &str,
) -> Result<(String, Result<(), String>), String> {
    let baseline: Value = serde_json::from_str(baseline)
        .map_err(|error| format!("cannot parse the baseline: {error}"))?;
    let mut text = format!("{:<30} {:>12} {:>12} {:>8}\n", "instructions", "now", "baseline", "");
    let mut failures = Vec::new();
    for Figure { name, instructions } in figures {
        let Some(before) = baseline["instructions"][name].as_f64().filter(|before| *before > 0.0)
        else {
            failures.push(format!("{name}: not in the baseline"));
            continue;
        };
        let change = instructions / before - 1.0;
        let verdict = if change > TOLERANCE {
            failures.push(format!(
                "{name}: {:.1} % more instructions than the baseline",
                change * 100.0
            ));
            "TOO MANY"
        } else if change < -TOLERANCE {
            "fewer; save with --update-baseline"
        } else {
            ""
        };
        let _ = writeln!(
            text,
            "{name:<30} {instructions:>12.0} {before:>12.0} {:>+7.1}%  {verdict}",
            change * 100.0
        );
    }
    if baseline["valgrind"] != valgrind {
        let _ = writeln!(
            text,
            "note: the baseline is from {}, but this is {valgrind}; other emulated CPU features \
             can make programs take other code paths",
            baseline["valgrind"]
        );
    }
    let outcome = if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) };
    Ok((text, outcome))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now(instructions: f64) -> (String, Result<(), String>) {
        let of = |instructions| [Figure { name: "a write".to_owned(), instructions }];
        compare(&of(instructions), &json(&of(1000.0), "v"), "v").unwrap()
    }

    #[test]
    fn rise_over_five_percent_fails_and_drop_is_reported() {
        assert!(now(1049.0).1.is_ok());
        let (text, outcome) = now(1051.0);
        assert!(text.contains("TOO MANY"), "{text}");
        assert!(outcome.unwrap_err().contains("5.1 % more"));
        assert!(!now(951.0).0.contains("--update-baseline"));
        let (text, outcome) = now(949.0);
        assert!(text.contains("--update-baseline") && outcome.is_ok(), "{text}");
    }

    #[test]
    fn missing_or_invalid_baseline_is_an_error() {
        let figure = Figure { name: "a read".to_owned(), instructions: 1.0 };
        assert!(compare(std::slice::from_ref(&figure), "{}", "v").unwrap().1.is_err());
        assert!(compare(&[figure], "nothing", "v").is_err());
    }
}
