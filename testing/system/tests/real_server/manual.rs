//! Runs the commands of the README and of the first job as they are written, without root.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::tie_to_parent;
use tempfile::TempDir;

use crate::support::bbd;
use crate::support::mount::output_of;
use crate::support::programs::{preload_library, translator_library};

const USER: u32 = 4242;
/// Takes the place of `./x`, which cannot build or test inside its own tests. A test of xtask
/// parses those lines of the README.
const PREBUILT_X: &str =
    "#!/bin/sh\n[ \"$1\" != demo ] || { mkdir target && mv built target/demo; }\n";

/// The shell blocks of a page.
fn commands_of(page: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page);
    let text = fs::read_to_string(path).expect("the page exists");
    text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect()
}

fn home_with_programs() -> std::io::Result<TempDir> {
    let home = TempDir::with_prefix_in("manual-", "/var/tmp")?;
    fs::create_dir(home.path().join("built"))?;
    for (from, name) in [
        (PathBuf::from(crate::support::bbctl()), "built/bbctl"),
        (PathBuf::from(crate::support::bbadm()), "built/bbadm"),
        (bbd(), "built/bbd"),
        (preload_library(), "built/libbb_preload.so"),
        (translator_library(), "built/libbb_paths.so"),
        (crate::support::mount::bbfs(), "built/bbfs"),
    ] {
        let to = home.path().join(name);
        fs::hard_link(&from, &to).or_else(|_| fs::copy(from, to).map(drop))?;
    }
    fs::write(home.path().join("x"), PREBUILT_X)?;
    fs::set_permissions(home.path().join("x"), fs::Permissions::from_mode(0o755))?;
    Ok(home)
}

#[test]
fn real_readme_and_first_job_work_as_written() {
    let home = home_with_programs().unwrap();
    let readme = commands_of("README.md");
    let job = commands_of("docs/users/first-job.md");
    let cleanup = "trap 'jobs -p | xargs -r kill' EXIT";
    let mut shell = Command::new("bash");
    shell.args(["-exc", &format!("{cleanup}\n{readme}{job}wait")]);
    shell.env_clear().env("PATH", "/usr/bin:/bin").env("USER", "alice");
    shell.env("HOME", home.path()).current_dir(home.path());
    if rustix::process::geteuid().is_root() {
        chown(home.path(), Some(USER), Some(USER)).unwrap();
        chown(home.path().join("built"), Some(USER), Some(USER)).unwrap();
        shell.uid(USER).gid(USER);
    }
    tie_to_parent(&mut shell);
    output_of(&mut shell);
    let bfs = home.path().join("trial/bfs");
    assert!(fs::read(bfs.join("hello")).unwrap() == fs::read("/bin/bash").unwrap());
    let sorted = fs::read_to_string(bfs.join("alice/first-job/output/sorted")).unwrap();
    assert!(sorted.lines().map(str::parse).eq((1..=100_000).map(Ok)));
}
