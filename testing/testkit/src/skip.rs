//! Tests that cannot run on this machine.

use std::io::Write;

/// Names a file to which [`not_run`] appends a line, for the summary of `./x test`.
pub const NOT_RUN_VARIABLE: &str = "BB_TEST_NOT_RUN";

/// Reports that a test cannot run on this machine, and why. If the variable `CI` is set, as by
/// `.ci/run`, the test fails instead, so that CI cannot pass with tests skipped.
pub fn not_run(missing: &str) {
    let ci = std::env::var("CI").unwrap_or_default();
    assert!(matches!(ci.as_str(), "" | "0" | "false"), "CI must run this test: {missing}");
    println!("not run: {missing}");
    if let Some(path) = std::env::var_os(NOT_RUN_VARIABLE) {
        let test = std::thread::current();
        let reason = missing.lines().next().unwrap_or_default();
        let line = format!("{}: {reason}\n", test.name().unwrap_or("a test"));
        let mut file = std::fs::File::options().append(true).open(path).expect("the list opens");
        file.write_all(line.as_bytes()).expect("the list takes a line");
    }
}
