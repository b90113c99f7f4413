//! The guest's side of its tests: runs them one at a time, each on a machine in its initial state.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use super::suite::{PLAN, Test, VERDICTS, Verdict};
use super::{SHARE, at};
use crate::cargo::output;
use crate::{Outcome, clock};

const OUTPUT: &str = "/run/guest/test-output";
/// Created by `qmp`, which may have removed or throttled a device.
const MONITOR_LOCK: &str = "/run/guest/monitor.lock";

/// Runs the planned tests. Returns early if the machine cannot be restored after one of them; the
/// host then boots a new guest for the others.
pub fn run() -> Outcome {
    let (plan, results) = (Path::new(SHARE).join(PLAN), Path::new(SHARE).join(VERDICTS));
    let text = std::fs::read_to_string(&plan).map_err(at(&plan))?;
    let tests: Vec<Test> = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    let mut verdicts: Vec<Verdict> = Vec::new();
    std::fs::write(&results, "[]").map_err(at(&results))?;
    for test in &tests {
        if let Some(Err(reason)) = verdicts.last().map(restore_after) {
            println!("rebooting the guest: {}", reason.trim());
            break;
        }
        println!("  RUN {}", test.title);
        let started = clock::now();
        let failure = run_one(test).err();
        let word = if failure.is_some() { "FAIL" } else { "ok" };
        println!("{word:>5} {} ({:.1} s)", test.title, started.elapsed().as_secs_f64());
        if failure.is_some() {
            let printed = std::fs::read(OUTPUT).unwrap_or_default();
            let kernel = output(Command::new("sh").args(["-c", "dmesg | tail -n 20"]))?;
            println!(
                "{}\nThe kernel's log ends with:\n{kernel}",
                String::from_utf8_lossy(&printed)
            );
        }
        verdicts.push(Verdict { failure });
        let text = serde_json::to_string(&verdicts).map_err(|error| error.to_string())?;
        std::fs::write(&results, text).map_err(at(&results))?;
    }
    Ok(())
}

fn restore_after(previous: &Verdict) -> Outcome {
    if previous.failure.is_some() {
        return Err("a test failed".to_owned());
    }
    if Path::new(MONITOR_LOCK).exists() {
        return Err("a test used qmp".to_owned());
    }
    output(&mut Command::new("restore")).map(drop)
}

fn run_one(test: &Test) -> Outcome {
    let log = File::create(OUTPUT).map_err(at(Path::new(OUTPUT)))?;
    let errors = log.try_clone().map_err(at(Path::new(OUTPUT)))?;
    // The namespaces take the test's leftover processes and mounts with them. The shell keeps the
    // test from being process 1, which ignores most signals.
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--kill-child", "sh", "-c", r#""$@"; exit $?"#, "sh"]);
    command.arg(&test.executable).args(["--ignored", "--nocapture", "--exact", &test.name]);
    command.current_dir(&test.directory).env("CARGO_MANIFEST_DIR", &test.directory);
    // With CI set, a test fails instead of skipping itself. BB_TEST_BUILT keeps it from running
    // cargo.
    command.env("CI", "1").env("BB_TEST_BUILT", "1");
    command.stdin(Stdio::null());
    if !test.shows_output {
        command.stdout(log).stderr(errors);
    }
    let mut child = command.spawn().map_err(|error| format!("unshare: {error}"))?;
    let started = clock::now();
    while started.elapsed() < test.limit {
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(status.to_string()),
            None => clock::pause(50),
        }
    }
    let _ = child.kill();
    Err(format!("timed out after {} s", test.limit.as_secs()))
}
