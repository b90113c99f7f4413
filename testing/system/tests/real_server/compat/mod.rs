//! Runs today's code against stored clusters and the programs of the last release
//! (testing/compat/README.md).

mod state;
mod transfers;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::single;
use crate::support::mount::bbfs;
use crate::support::programs::{Programs, preload_library, translator_library};
use crate::support::{TestCluster, bbd};
use bb_testkit::tie_to_parent;
use tempfile::TempDir;

/// The stored format versions.
const FORMATS: RangeInclusive<u32> = 1..=24;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../compat").join(name)
}

fn temporary_directory() -> TempDir {
    TempDir::with_prefix_in("compat-", env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

#[track_caller]
fn run(command: &mut Command) {
    let output = tie_to_parent(command).output().expect("the command starts");
    let [out, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{command:?}: {}\n{out}{errors}", output.status);
}

/// A rename across the repository would also edit the programs, and hide the break.
#[test]
fn fixtures_are_unchanged() {
    let formats = FORMATS.map(|format| format!("format-{format}"));
    for directory in formats.chain(["release-0.5".to_owned()]) {
        run(Command::new("sha256sum")
            .args(["--check", "--quiet", "SHA256SUMS"])
            .current_dir(fixture(&directory)));
    }
}

/// Compiles a test program of the C API with the last release's headers, and runs it.
pub fn run_with_released_headers(programs: &Programs, program: &str, directory: &str) {
    let source = fixture(&format!("../../client-lib/c-api/tests/{program}.c"));
    let binary = programs.compile("cc", &source, &fixture("release-0.5/include"));
    let mut command = Command::new(binary);
    programs.prepare(&mut command);
    run(command.arg(programs.create_directory(directory).0));
}

#[test]
fn real_c_programs_work_with_the_headers_of_the_last_release() {
    let cluster = TestCluster::started(single(64));
    let programs = Programs::new(&cluster, 60);
    for program in ["functions", "ring"] {
        run_with_released_headers(&programs, program, program);
    }
}

#[test]
fn real_manual_examples_of_the_last_release_work() {
    let cluster = TestCluster::started(single(64));
    let directory = temporary_directory();
    // `bbctl run` finds these beside itself.
    let _built = (bbfs(), preload_library(), translator_library());
    let path = format!("{}:/usr/bin:/bin", bbd().parent().expect("a directory").display());
    let mut script = Command::new(fixture("release-0.5/manual.sh"));
    script.env("PATH", path).env("USER", "alice").env("BFS", cluster.bfs());
    run(script.env("BB_SERVERS", cluster.address()).current_dir(directory.path()));
}
