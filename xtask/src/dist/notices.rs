//! Collects the licences and notices of the Rust crates that the binaries contain.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cargo_metadata::Package;

use crate::architecture::Architecture;
use crate::cargo::{cargo, output};
use crate::portable::source_packages;
use crate::vm::at;

const SHIPPED: [&str; 11] = [
    "bb-admire",
    "bb-bench",
    "bb-capi",
    "bb-hercules",
    "bb-paths",
    "bb-preload",
    "bb-python",
    "bb-trace",
    "bb-cli",
    "bb-fuse",
    "bb-server",
];
const FILE_NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];
/// Directories of vendored code with its own licence, by crate.
const VENDORED: [(&str, &str); 2] =
    [("aws-lc-sys", "aws-lc"), ("aws-lc-sys", "aws-lc/third_party/fiat")];
const INTRODUCTION: &str = "\
Burstbay's programs and libraries contain Rust's standard library (MIT OR Apache-2.0, copyright The
Rust Project Contributors) and the following crates. Their licence files follow the list.
";

/// Lists the crates with their licences and authors, and then each different text once.
pub fn of_linked_crates(architecture: Architecture) -> Result<String, String> {
    let mut tree = cargo();
    tree.args(["tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none"]);
    tree.args(["--target", &architecture.triple()]);
    let tree = output(tree.args(SHIPPED.map(|name| format!("--package={name}"))))?;
    let linked: BTreeSet<Vec<&str>> =
        tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    let mut notices = format!("{INTRODUCTION}\n");
    let mut texts = BTreeMap::<String, Vec<String>>::new();
    for package in source_packages(architecture)? {
        let (name, version) = (package.name.as_str(), format!("v{}", package.version));
        if package.source.is_none() || !linked.contains(&vec![name, &version]) {
            continue;
        }
        let licence = package.license.as_deref().unwrap_or("see its licence file");
        notices += &format!("{name} {version}: {licence}\n");
        notices.extend(package.authors.iter().map(|author| format!("    {author}\n")));
        for text in licence_files(&package)? {
            texts.entry(text).or_default().push(format!("{name} {version}"));
        }
    }
    for (text, crates) in texts {
        notices += &format!("\n{}\n{}\n\n{text}\n", "=".repeat(80), crates.join("\n"));
    }
    Ok(notices)
}

fn licence_files(package: &Package) -> Result<BTreeSet<String>, String> {
    let mut texts = licences_in(package.manifest_path.with_file_name("").as_ref())?;
    for (_, folder) in VENDORED.iter().filter(|(name, _)| *name == package.name.as_str()) {
        texts.extend(licences_in(package.manifest_path.with_file_name(folder).as_ref())?);
    }
    Ok(texts)
}

fn licences_in(directory: &Path) -> Result<BTreeSet<String>, String> {
    let mut texts = BTreeSet::new();
    for entry in fs::read_dir(directory).map_err(at(directory))? {
        let path = entry.map_err(at(directory))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        if path.is_file() && FILE_NAMES.iter().any(|start| name.starts_with(start)) {
            let bytes = fs::read(&path).map_err(at(&path))?;
            texts.insert(String::from_utf8_lossy(&bytes).trim_end().to_owned());
        }
    }
    Ok(texts)
}
