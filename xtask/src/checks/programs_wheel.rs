//! Installs the wheel with the programs, and runs a job as a user who has nothing else.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::cargo::{command, output};
use crate::vm::at;
use crate::{Outcome, dist, python};

/// The user and group of the job, if root runs the check.
const UNPRIVILEGED_ID: u32 = 65534;

/// Checks the versions of the installed programs, and the result of a job.
pub fn check(wheel: &Path) -> Outcome {
    let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
    let environment = scratch.path().join("environment");
    output(
        python::environment("python3".as_ref(), &[], &environment)?.arg("--no-index").arg(wheel),
    )?;
    output(command("chmod").args(["-R", "a+rX"]).arg(scratch.path()))?;
    let programs = environment.join("bin");
    check_versions(&programs)?;
    run_job(&programs, &scratch.path().join("home"))
}

fn check_versions(programs: &Path) -> Outcome {
    let head = output(command("git").args(["rev-parse", "HEAD"]))?;
    let expected = format!("{} ({head:.8})", env!("CARGO_PKG_VERSION"));
    for name in ["bbadm", "bbctl", "bbd", "bbfs"] {
        let found = dist::reported_version(&programs.join(name))?;
        if found != expected {
            return Err(format!("{name} reports the version {found} instead of {expected}"));
        }
    }
    Ok(())
}

fn run_job(programs: &Path, home: &Path) -> Outcome {
    fs::create_dir(home).map_err(at(home))?;
    fs::set_permissions(home, fs::Permissions::from_mode(0o700)).map_err(at(home))?;
    let mut job = Command::new(programs.join("bbctl"));
    job.current_dir(home).env_clear().env("HOME", home).env("PATH", "/usr/bin:/bin");
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(home, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))
            .map_err(at(home))?;
        job.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
    }
    job.args(["adhoc", "run", "--scratch", "--memory=1GiB", "--mount-point=/bb", "--"]);
    let printed =
        output(job.args(["sh", "-c", "seq 100000 >/bb/numbers && tail -n 1 /bb/numbers"]))?;
    if printed != "100000\n" {
        return Err(format!("the job of the wheel printed {printed:?}"));
    }
    Ok(())
}
