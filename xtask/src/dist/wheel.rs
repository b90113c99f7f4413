//! Builds the wheel with the programs, which gives ad hoc instances to a user without root.
//!
//! It has no Python code, so any version of Python can install it. pip puts the programs into `bin`
//! and the libraries into `lib` of one prefix, which is where `bbctl` looks for them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::contents::{self, DOCUMENTS, Entry, Package};
use super::{VERSION, reported_version};
use crate::cargo::output;
use crate::{portable, python};

/// The name of the distribution.
pub const NAME: &str = "burstbay-programs";
const PACKER: &str = "wheel==0.45.1";

/// Builds the wheel from the files of `packages` in the new directory `work`, and returns its path.
/// `program` reports their commit.
pub fn pack(packages: &[Package], program: &Path, work: &Path) -> Result<PathBuf, String> {
    let stem = format!("{}-{VERSION}", NAME.replace('-', "_"));
    let mut entries = BTreeMap::new();
    for (path, entry) in packages.iter().flat_map(|package| &package.entries) {
        let (directory, file) = path.rsplit_once('/').unwrap_or_default();
        let is_licence = file.starts_with("LICENSE") || file.starts_with("NOTICE");
        let place = match (directory, entry) {
            ("usr/bin", Entry::Program(_)) => "data/scripts",
            ("usr/lib/burstbay", Entry::Library(_)) => "data/data/lib",
            (DOCUMENTS, _) if is_licence => "dist-info/licenses",
            _ => continue,
        };
        entries.insert(format!("{stem}.{place}/{file}"), entry.clone());
    }
    let tag = format!("py3-none-{}", platform(packages));
    let wheel =
        format!("Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\nTag: {tag}\n");
    for (file, text) in [("WHEEL", wheel), ("METADATA", metadata(&reported_version(program)?))] {
        entries.insert(format!("{stem}.dist-info/{file}"), Entry::Data(text.into_bytes()));
    }
    let tree = work.join("tree");
    contents::write_tree(&entries, &tree, 0o755)?;
    output(python::tool(PACKER)?.arg("pack").arg(&tree).arg("--dest-dir").arg(work))?;
    Ok(work.join(format!("{stem}-{tag}.whl")))
}

/// Only portable binaries may claim to run on other distributions.
fn platform(packages: &[Package]) -> String {
    let architecture = packages[0].architecture.name();
    if packages.iter().flat_map(Package::binaries).all(|binary| portable::verify(binary).is_ok()) {
        let (major, minor) = portable::GLIBC;
        return format!("manylinux_{major}_{minor}_{architecture}");
    }
    format!("linux_{architecture}")
}

fn metadata(version_and_commit: &str) -> String {
    let licence = env!("CARGO_PKG_LICENSE");
    format!(
        "Metadata-Version: 2.1\nName: {NAME}\nVersion: {VERSION}\nLicense: {licence}\n\
         Summary: The programs and the preload library of Burstbay {version_and_commit}\n"
    )
}
