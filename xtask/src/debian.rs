//! Unpacks Debian packages without installing them.

use std::path::Path;
use std::process::Command;

use crate::Outcome;
use crate::cargo::output;
use crate::vm::at;

/// Downloads `packages` and extracts their files into `directory`.
pub fn unpack(packages: &[&str], directory: &Path) -> Outcome {
    unpack_with(&[], packages, directory)
}

/// Unpacks `packages` and those of their libraries that are not installed.
pub fn unpack_with_libraries(packages: &[&str], directory: &Path) -> Outcome {
    let mut simulate = Command::new("apt-get");
    let plan = output(simulate.args(["-s", "install", "--no-install-recommends"]).args(packages))?;
    let missing = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let libraries = missing.filter(|name| name.starts_with("lib"));
    unpack(&packages.iter().copied().chain(libraries).collect::<Vec<_>>(), directory)
}

/// Like [`unpack`], for another architecture. It uses package lists of its own, so that the host's
/// apt and dpkg stay as they are.
pub fn unpack_foreign(architecture: &str, packages: &[&str], directory: &Path) -> Outcome {
    let lists = tempfile::tempdir().map_err(|error| error.to_string())?;
    let options = [
        format!("-oAPT::Architecture={architecture}"),
        format!("-oAPT::Architectures={architecture}"),
        format!("-oDir::State::Lists={}", lists.path().display()),
        format!("-oDir::Cache={}", lists.path().display()),
        "-oDir::State::status=/dev/null".to_owned(),
    ];
    // An unrelated repository that fails matters only if the download then fails.
    let updated = output(Command::new("apt-get").args(&options).args(["-q", "update"]));
    unpack_with(&options, packages, directory).map_err(|error| updated.err().unwrap_or(error))
}

fn unpack_with(options: &[String], packages: &[&str], directory: &Path) -> Outcome {
    let archives = directory.join("archives");
    std::fs::create_dir(&archives).map_err(at(&archives))?;
    let mut apt = Command::new("apt-get");
    output(apt.args(options).args(["-q", "download"]).args(packages).current_dir(&archives))?;
    for archive in std::fs::read_dir(&archives).map_err(at(&archives))? {
        let archive = archive.map_err(at(&archives))?.path();
        output(Command::new("dpkg-deb").arg("--extract").arg(archive).arg(directory))?;
    }
    std::fs::remove_dir_all(&archives).map_err(at(&archives))
}

/// Runs `attempt`, and once more after updating the package lists if it fails. The usual cause of a
/// failure is a missing or outdated list, which only root can refresh.
pub fn retry_after_update(attempt: impl Fn() -> Outcome) -> Outcome {
    attempt().or_else(|error| {
        output(Command::new("apt-get").args(["-q", "update"]))
            .map_err(|_| format!("{error}\nx: run `sudo apt-get update` and try again"))?;
        attempt()
    })
}
