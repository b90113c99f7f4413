//! `bench --python`: the Python package against the C API and CephFS. The method is in README.md.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::cluster::Cluster;
use super::goals::{Bound, Goal, OURS};
use super::load::remove_user_settings;
use super::many_files::report;
use super::options::Options;
use super::peers::CEPH;
use super::statistic::spread;
use super::systems::{posix_shape, start_peers};
use super::workdir::Workdir;
use super::{clock, output};
use crate::process;

/// Each goal, its text, the two figures of its ratio, and its target.
const GOALS: [(&str, &str, [&str; 2], f64); 3] = [
    ("20a", "large writes, Python / C API", ["write python", "write c"], 0.9),
    ("20b", "large reads, Python / C API", ["read python", "read c"], 0.9),
    ("20c", "saving a checkpoint, Python / CephFS", ["save python", "save mount"], 2.0),
];

/// Runs bench/python/measure.py, and prints the goals.
pub fn run(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    library: &Path,
) -> Result<(), String> {
    // This enters a network namespace, in which the cluster must start too.
    let peers = start_peers(options, workdir, &[CEPH]);
    let size = options.size_wanted();
    let shape = posix_shape(options, 2 * size);
    let cluster = Cluster::start_with(&|server| server, workdir, programs, OURS, shape)?;
    clock::check()?;

    let mut python = Command::new(options.interpreter.as_deref().unwrap_or("python3".as_ref()));
    remove_user_settings(&mut python).env("IM_CLIENT_CFG_FILE", &cluster.configuration);
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/measure.py")).arg(library);
    python.args([size.to_string(), options.rounds().to_string()]);
    python.args(peers.all.iter().map(|system| &system.path));
    output::progress(&format!("bench: {} rounds in Python", options.rounds()));
    let figures: BTreeMap<String, Vec<f64>> =
        serde_json::from_str(&process::output(process::tie_to_parent(python))?)
            .map_err(|error| format!("measure.py: {error}"))?;
    for (name, rates) in &figures {
        output::out(&format!("{name:<20} {:>6.0} MB/s", spread(rates).map_or(0.0, |it| it.median)));
    }
    let goals = GOALS.map(|(number, text, names, target)| {
        let [ours, theirs] = names.map(|name| figures.get(name).into_iter().flatten());
        let ratios: Vec<f64> = ours.zip(theirs).map(|(a, b)| a / b).collect();
        Goal { number, text, bound: Bound::AtLeast(target), measured: spread(&ratios) }
    });
    report(options, &goals, json!({ "figures": figures }))
}
