//! Tidy checks: crate layering, file sizes, READMEs, and the absence of stubs.

use std::collections::BTreeSet;

use super::{files, report};
use crate::Outcome;
use crate::cargo::{Package, packages, root};

/// The crate layering, lowest layer first. Each entry names a crate's directory and those that it
/// may import, which must come earlier in the table. Tests may import more. Code that runs in
/// simulation needs `runtime`, and code that communicates needs `proto`.
const ALLOWED_IMPORTS: &[(&str, &str)] = &[
    ("foundation/mutants", ""),
    ("foundation/proto", ""),
    ("foundation/runtime", ""),
    ("foundation/erasure", ""),
    ("testing/testkit", ""),
    ("client-lib/s3", "foundation/proto"),
    ("foundation/version", ""),
    ("foundation/interpose", ""),
    ("interfaces/preload/cache", ""),
    ("interfaces/trace/spool", ""),
    ("interfaces/trace/icf", "foundation/proto"),
    (
        "interfaces/trace/library",
        "foundation/interpose interfaces/trace/spool interfaces/trace/icf",
    ),
    ("nvme", "foundation/proto foundation/runtime"),
    ("commitlog", "foundation/mutants foundation/runtime foundation/erasure nvme"),
    ("rdma-transport", "foundation/mutants foundation/proto foundation/runtime foundation/erasure"),
    ("cluster/consensus", "foundation/mutants foundation/proto foundation/runtime"),
    ("cluster", "foundation/proto foundation/runtime rdma-transport"),
    ("cluster/health", "foundation/proto cluster"),
    (
        "interfaces/trace/tools",
        "rdma-transport cluster/health interfaces/trace/spool interfaces/trace/icf",
    ),
    ("cluster/qos", "foundation/proto foundation/runtime rdma-transport cluster"),
    (
        "cluster/pgio",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure rdma-transport cluster",
    ),
    (
        "server/bfs",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure commitlog rdma-transport cluster cluster/health",
    ),
    (
        "server/context",
        "foundation/mutants foundation/proto foundation/runtime nvme commitlog rdma-transport cluster cluster/qos cluster/pgio server/bfs",
    ),
    (
        "server/blockstore",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure nvme commitlog rdma-transport cluster cluster/qos cluster/pgio server/context",
    ),
    (
        "server/partition",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure commitlog rdma-transport cluster cluster/pgio server/bfs server/context",
    ),
    (
        "server/membership",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure commitlog rdma-transport cluster/consensus cluster cluster/pgio server/bfs server/context server/partition",
    ),
    (
        "server/files",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure rdma-transport cluster cluster/qos server/bfs server/context server/partition",
    ),
    (
        "server/residency",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure rdma-transport cluster cluster/health cluster/qos cluster/pgio server/bfs server/context server/partition server/files",
    ),
    (
        "server/namespace",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure rdma-transport cluster cluster/qos cluster/pgio server/bfs server/context server/partition server/files server/residency",
    ),
    (
        "server",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure nvme commitlog rdma-transport cluster cluster/health cluster/qos cluster/pgio foundation/version server/bfs server/context server/blockstore server/partition server/membership server/files server/residency server/namespace",
    ),
    (
        "client-lib",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure rdma-transport cluster cluster/pgio cluster/qos",
    ),
    ("client-lib/hosted", "foundation/proto foundation/runtime client-lib foundation/interpose"),
    ("client-lib/c-api", "foundation/proto foundation/erasure client-lib client-lib/hosted"),
    ("client-lib/admire", "client-lib client-lib/hosted"),
    ("client-lib/hercules", "client-lib client-lib/hosted"),
    (
        "client-lib/staging",
        "foundation/mutants foundation/proto foundation/runtime cluster cluster/health client-lib client-lib/hosted",
    ),
    (
        "client-lib/instances",
        "foundation/proto foundation/runtime foundation/erasure cluster cluster/health client-lib client-lib/hosted client-lib/staging",
    ),
    (
        "client-lib/transfer",
        "foundation/proto foundation/runtime foundation/erasure client-lib/s3 client-lib client-lib/hosted client-lib/staging client-lib/instances",
    ),
    ("interfaces/python", "foundation/proto client-lib client-lib/hosted client-lib/staging"),
    ("interfaces/preload/intercept", "foundation/interpose"),
    ("interfaces/preload/paths", "foundation/interpose client-lib/hosted"),
    (
        "interfaces/preload/library",
        "foundation/proto foundation/runtime client-lib client-lib/hosted interfaces/preload/intercept foundation/interpose interfaces/preload/cache interfaces/trace/icf interfaces/trace/spool",
    ),
    (
        "interfaces/fuse",
        "foundation/proto foundation/runtime client-lib client-lib/hosted foundation/version",
    ),
    (
        "interfaces/cli",
        "foundation/proto foundation/runtime foundation/erasure cluster cluster/health client-lib client-lib/hosted client-lib/staging client-lib/transfer client-lib/instances interfaces/trace/icf interfaces/trace/tools foundation/version",
    ),
    // Benchmarks also measure single components.
    (
        "bench",
        "foundation/proto foundation/runtime foundation/erasure nvme commitlog rdma-transport cluster cluster/pgio client-lib testing/testkit",
    ),
    (
        "testing/sim",
        "foundation/mutants foundation/proto foundation/runtime foundation/erasure nvme commitlog rdma-transport cluster/consensus cluster cluster/pgio cluster/health server client-lib client-lib/staging client-lib/transfer",
    ),
    // Tests of any crate may use it.
    ("testing/fuzz", ""),
    ("testing/system", ""),
    ("xtask", "testing/testkit"),
];

const SOURCE_BYTES_MAX: u64 = 40 << 10;
/// Limit for a file of any kind. Every clone carries every version of a committed file.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Runs all tidy checks.
pub fn check() -> Outcome {
    let files = files()?;
    let mut problems = layering_violations(&packages()?);
    problems.extend(missing_readmes(&files));
    for path in &files {
        let metadata = root().join(path).symlink_metadata();
        let bytes = metadata.map_err(|error| format!("{path}: {error}"))?.len();
        problems.extend(oversized(path, bytes));
    }
    let mut imports = super::cycles::Imports::default();
    for path in files.iter().filter(|path| path.ends_with(".rs")) {
        let text = std::fs::read_to_string(root().join(path))
            .map_err(|error| format!("{path}: {error}"))?;
        problems.extend(source(path, &text));
        imports.add(path, &text);
    }
    problems.extend(imports.cycles());
    report(&problems)
}

fn layering_violations(packages: &[Package]) -> Vec<String> {
    let mut problems = Vec::new();
    for package in packages {
        let folder = package.folder.as_str();
        let Some((_, allowed)) = ALLOWED_IMPORTS.iter().find(|(name, _)| *name == folder) else {
            problems.push(format!(
                "{folder}/ is missing from the layering table (xtask/src/checks/tidy.rs)"
            ));
            continue;
        };
        for imported in package
            .links
            .iter()
            .filter(|imported| !allowed.split(' ').any(|name| name == **imported))
        {
            problems.push(format!(
                "{folder}/ must not import {imported}/ (see the layering table in \
                 xtask/src/checks/tidy.rs)"
            ));
        }
    }
    problems
}

fn missing_readmes(files: &[String]) -> Vec<String> {
    let tops = files.iter().filter_map(|path| path.split_once('/').map(|(top, _)| top));
    let tops: BTreeSet<_> = tops.filter(|top| !top.starts_with('.')).collect();
    let missing = |top: &&str| !files.contains(&format!("{top}/README.md"));
    tops.into_iter().filter(missing).map(|top| format!("{top}/ has no README.md")).collect()
}

fn oversized(path: &str, bytes: u64) -> Option<String> {
    (bytes > FILE_BYTES_MAX).then(|| {
        format!("{path} has {bytes} bytes, over the limit of 256 KiB; generate it under target/")
    })
}

fn source(path: &str, text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if text.len() as u64 > SOURCE_BYTES_MAX {
        problems.push(format!(
            "{path} has {} bytes, over the limit of 40 KiB; split it by responsibility",
            text.len()
        ));
    }
    // Assemble the patterns at run time, so that this file passes its own check.
    for stub in ["todo", "unimplemented"].map(|name| format!("{name}!(")) {
        if text.contains(&stub) {
            problems.push(format!("{path}: {stub}) is not allowed; return an error instead"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(folder: &str, links: &[&str]) -> Package {
        Package {
            folder: folder.to_owned(),
            links: links.iter().map(|&id| id.to_owned()).collect(),
        }
    }

    #[test]
    fn import_of_a_higher_layer_is_rejected() {
        let workspace =
            [package("nvme", &["foundation/runtime"]), package("foundation/runtime", &[])];
        assert!(layering_violations(&workspace).is_empty());
        let workspace = [package("nvme", &[]), package("foundation/runtime", &["nvme"])];
        assert_eq!(layering_violations(&workspace).len(), 1);
        let workspace = [package("client-lib", &["server"]), package("server", &[])];
        assert_eq!(layering_violations(&workspace).len(), 1);
        assert_eq!(
            layering_violations(&[package("attic", &[])]).len(),
            1,
            "a crate that is not in the table"
        );
    }

    #[test]
    fn layering_table_has_no_cycle() {
        for (i, (folder, allowed)) in ALLOWED_IMPORTS.iter().enumerate() {
            for imported in allowed.split_whitespace() {
                let below = ALLOWED_IMPORTS[..i].iter().any(|(name, _)| *name == imported);
                assert!(
                    below,
                    "{folder} may import {imported}, which does not come earlier in the table"
                );
            }
        }
    }

    #[test]
    fn file_over_256_kib_is_rejected() {
        assert_eq!(oversized("a.img", 256 << 10), None);
        assert!(oversized("a.img", (256 << 10) + 1).is_some());
    }

    #[test]
    fn workspace_metadata_lists_links_without_dev_dependencies() {
        let packages = packages().unwrap();
        let server = packages.iter().find(|package| package.folder == "server").unwrap();
        assert!(server.links.iter().any(|folder| folder == "rdma-transport"));
        assert!(!server.links.iter().any(|folder| folder == "testing/fuzz"));
    }

    #[test]
    fn large_files_stubs_and_folders_without_readme_are_found() {
        assert!(source("a.rs", "fn main() {}").is_empty());
        assert_eq!(source("a.rs", &" ".repeat(41 << 10)).len(), 1);
        assert_eq!(source("a.rs", &format!("{}!()", "todo")).len(), 1);
        let files = ["a/README.md", "a/b.rs", "c/d.rs", ".e/f", "g.md"].map(str::to_owned);
        assert_eq!(missing_readmes(&files), ["c/ has no README.md"]);
    }
}
