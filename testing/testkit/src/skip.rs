//! Tests that cannot run on this machine.

/// Reports that a test cannot run on this machine, and why. If the variable `CI` is set, as by
/// `.ci/run`, the test fails instead, so that CI cannot pass with tests skipped.
pub fn not_run(missing: &str) {
    let ci = std::env::var("CI").unwrap_or_default();
    assert!(matches!(ci.as_str(), "" | "0" | "false"), "CI must run this test: {missing}");
    println!("not run: {missing}");
}
