//! Checks the client library's Rust API against earlier releases, with cargo-semver-checks.
//!
//! The tool examines one crate, and follows neither a re-export nor a signature into another. It
//! therefore runs on each crate of the library, with a baseline that has only the items that the
//! library exposed.

mod api;

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use crate::cargo::{cargo, command, root, run, target_directory};
use crate::releases::{QUICK_BUILD, SUPPORTED};
use crate::vm::at;
use crate::{Outcome, checks};
use api::Api;

/// The library and the crates whose items it exposes. The check fails if one is missing here.
const CRATES: [&str; 7] =
    [api::LIBRARY, "bb_cluster", "bb_erasure", "bb_pgio", "bb_proto", "bb_runtime", "bb_transport"];

/// Enums that may gain variants. The protocol cannot grow without new request kinds, and CHANGELOG.md
/// announces the new authentication modes.
const GROWING_ENUMS: [(&str, &str); 2] = [("bb_proto", "Kind"), ("bb_transport", "Mode")];

const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --document-private-items \
                             --document-hidden-items --cap-lints=allow";

/// Fails if a program for an earlier release might not compile, or if a new type could never grow.
pub fn check() -> Outcome {
    let directory = target_directory()?.join("semver");
    let current = document(&root(), &directory.join("current"))?;
    let mut problems = Vec::new();
    for release in SUPPORTED {
        println!("comparing with release {}", release.name);
        let previous = document(&release.source()?, &directory.join(release.name))?;
        let found = compare(&previous, &current, &directory)?;
        problems.extend(found.iter().map(|problem| format!("since {}: {problem}", release.name)));
    }
    checks::report(&problems)
}

/// Returns the problems. The tool's input files go into `directory`.
fn compare(previous: &Api, current: &Api, directory: &Path) -> Result<Vec<String>, String> {
    let mut problems = current.problems_since(previous);
    for name in CRATES {
        let mut tool = command("cargo-semver-checks");
        tool.args(["semver-checks", "--release-type=minor"]);
        for (side, mut json) in
            [("baseline", previous.exposed_part(name)), ("current", current.whole(name).clone())]
        {
            for (_, growing) in GROWING_ENUMS.iter().filter(|(owner, _)| *owner == name) {
                api::mark_non_exhaustive(&mut json, growing);
            }
            let path = directory.join(format!("{name}-{side}.json"));
            std::fs::write(&path, json.to_string()).map_err(at(&path))?;
            tool.arg(format!("--{side}-rustdoc")).arg(path);
        }
        problems.extend(run(&mut tool).err());
    }
    Ok(problems)
}

/// Runs rustdoc as cargo-semver-checks would. Each workspace needs its own `target`, because cargo
/// cannot tell their packages apart.
fn document(workspace: &Path, target: &Path) -> Result<Api, String> {
    let mut doc = cargo();
    doc.current_dir(workspace).env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    doc.args(["doc", "--locked", "--no-deps", "--lib"]).args(QUICK_BUILD);
    doc.args(CRATES.map(|name| format!("--package={}", name.replace('_', "-"))));
    run(doc.arg("--target-dir").arg(target))?;
    let mut crates = BTreeMap::new();
    for name in CRATES {
        let path = target.join(format!("doc/{name}.json"));
        let json = serde_json::from_slice::<Value>(&std::fs::read(&path).map_err(at(&path))?);
        crates.insert(name, json.map_err(|error| format!("{}: {error}", path.display()))?);
    }
    Api::new(crates)
}
