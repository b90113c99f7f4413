//! Runs today's code against the state and the programs of an earlier version (testing/compat/README.md).

#[expect(deprecated, reason = "the program uses the names of its release")]
#[path = "../../../../compat/c3f7d93/client.rs"]
mod client;
mod state;
mod transfers;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::cluster::single;
use crate::support::programs::Programs;
use crate::support::{TestCluster, bbd};
use bb_testkit::{free_addresses, tie_to_parent};
use tempfile::TempDir;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../compat/c3f7d93").join(name)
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

/// A rename across the workspace also edits `client.rs`, which would hide the break.
#[test]
fn fixtures_are_unchanged() {
    for directory in [
        "",
        "../format-2",
        "../format-3",
        "../format-4",
        "../format-5",
        "../format-6",
        "../format-7",
        "../format-8",
        "../format-9",
        "../format-10",
        "../format-11",
        "../format-12",
        "../format-13",
        "../format-14",
        "../format-15",
        "../format-16",
        "../format-17",
        "../format-18",
        "../format-19",
        "../format-20",
        "../format-21",
        "../format-22",
    ]
    .map(fixture)
    {
        run(Command::new("sha256sum")
            .args(["--check", "--quiet", "SHA256SUMS"])
            .current_dir(directory));
    }
}

#[test]
fn real_c_program_of_c3f7d93_works() {
    let cluster = TestCluster::started(single(64));
    let programs = Programs::new(&cluster, 60);
    let mut command =
        Command::new(programs.compile("cc", &fixture("client.c"), &fixture("include")));
    programs.prepare(&mut command);
    run(command.arg(programs.create_directory("client").0));
}

#[test]
fn real_rust_program_of_c3f7d93_works() {
    let cluster = TestCluster::started(single(64));
    client::run(cluster.address()).expect("no call fails");
}

#[test]
fn real_shell_script_of_c3f7d93_works() {
    let (bbd, directory) = (bbd(), temporary_directory());
    // Its cluster has no authentication, so it takes the upgrade step of CHANGELOG.md for that.
    let original = std::fs::read_to_string(fixture("commands.sh")).expect("reads");
    let upgraded = directory.path().join("commands.sh");
    let text = original.replace("printf '[bfs]", r#"printf '[auth]\nmethod = "none"\n[bfs]"#);
    std::fs::write(&upgraded, text).expect("writes");
    let mut script = Command::new("sh");
    script.env("BB_AUTH", "none").arg(upgraded).arg(bbd.parent().expect("a directory"));
    run(script.arg(directory.path()).args(free_addresses(3).expect("free ports")));
}
