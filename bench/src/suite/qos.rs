//! `bench --qos`: limits, fair shares and a light user's latency, with fio. The method is in
//! README.md.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use bb_testkit::{Mount, ServerSpec};
use serde_json::{Value, json};

use super::cluster::{Cluster, Dimensions, Geometry, NO_SLOWDOWN};
use super::goals::{Bound, Goal};
use super::many_files::{at, report};
use super::options::Options;
use super::output;
use super::statistic::spread;
use super::workdir::Workdir;
use crate::process;

/// One user's fio processes.
#[derive(Clone, Copy)]
struct Load {
    uid: u32,
    /// Each mount stands for a client node.
    mounts: usize,
    arguments: &'static str,
}

const FLOOD: Load =
    Load { uid: 4242, mounts: 4, arguments: "--rw=write --bs=1M --size=8M --numjobs=8" };
const STREAM: Load = Load { uid: 4243, mounts: 1, arguments: "--rw=write --bs=1M --size=128M" };
/// Reads the file of [`STREAM`].
const LIGHT: Load =
    Load { arguments: "--rw=randread --bs=4k --size=128M --thinktime=2ms", ..STREAM };
const SMALL: Load = Load { arguments: "--rw=write --bs=64k --size=8M --numjobs=2", ..FLOOD };
/// A class, a limit, and the bytes per second that it allows [`SMALL`].
const LIMITS: [(&str, &str, f64); 3] = [
    ("bandwidth", "20MB", 20e6),
    ("network", "30MB", 20e6),
    ("operations", "300", 300.0 * 65_536.0),
];

struct Site<'a> {
    cluster: Cluster,
    options: &'a Options,
}

impl<'a> Site<'a> {
    fn start(
        options: &'a Options,
        workdir: &Workdir,
        programs: &Path,
        slowdown: u32,
    ) -> Result<Self, String> {
        let shape = Dimensions {
            servers: 4,
            geometry: Geometry { data: 2, parity: 1 },
            user_bytes: options.size_wanted(),
            log_bytes: options.log_bytes(),
            slower: NO_SLOWDOWN,
        };
        let slow = (slowdown > 1).then(|| format!("--testing-slow-devices={slowdown}"));
        let change = |server| ServerSpec { run_arguments: Vec::from_iter(slow.clone()), ..server };
        let cluster = Cluster::start_with(&change, workdir, programs, "qos", shape)?;
        fs::set_permissions(cluster.bfs(), Permissions::from_mode(0o777))
            .map_err(at(cluster.bfs()))?;
        let site = Self { cluster, options };
        site.fio(STREAM, &site.cluster.further_mount("first", &[])?, 0, "--end_fsync=1")?;
        Ok(site)
    }

    fn fio(&self, load: Load, mount: &Mount, number: usize, time: &str) -> Result<Value, String> {
        let (Load { uid, arguments, .. }, mut fio) = (load, Command::new("setpriv"));
        let size = if self.options.smoke { "--size=1M" } else { "" };
        let line = format!(
            "--reuid={uid} --regid={uid} --clear-groups fio --output-format=json --name={uid}.{number} \
             --group_reporting --direct=1 --fallocate=none {arguments} {time} {size}"
        );
        fio.args(line.split_whitespace()).current_dir(mount.path());
        let text = process::output(process::tie_to_parent(fio))?;
        let mut all: Value =
            serde_json::from_str(&text).map_err(|error| format!("fio: {error}"))?;
        Ok(all["jobs"][0].take())
    }

    /// Runs some loads together, on new mounts. Returns each one's figure, added over its mounts.
    fn measure(&self, loads: &[Load], figure: &str) -> Result<Vec<f64>, String> {
        let time = if self.options.smoke { "--runtime=200ms" } else { "--ramp_time=3 --runtime=8" };
        let (time, mut nodes) = (&format!("--time_based {time}"), Vec::new());
        for (at, load) in loads.iter().enumerate() {
            for number in 0..if self.options.smoke { 1 } else { load.mounts } {
                nodes.push((
                    at,
                    number,
                    self.cluster.further_mount(&format!("node{}", nodes.len()), &[])?,
                ));
            }
        }
        std::thread::scope(|scope| {
            let runs = nodes.iter().map(|(at, number, mount)| {
                (*at, scope.spawn(|| self.fio(loads[*at], mount, *number, time)))
            });
            let mut sums = vec![0.0; loads.len()];
            for (at, run) in runs.collect::<Vec<_>>() {
                let result = run.join().map_err(|_| "a thread has panicked")??;
                sums[at] += result.pointer(figure).and_then(Value::as_f64).unwrap_or_default();
            }
            Ok(sums)
        })
    }
}

/// Runs the rounds, and prints the goals.
pub fn run(options: &Options, workdir: &Workdir, programs: &Path) -> Result<(), String> {
    const RATE: &str = "/write/bw_bytes";
    let mut figures = BTreeMap::<String, Vec<f64>>::new();
    let mut record = |name: String, value| {
        output::progress(&format!("bench: {name}: {value:.3}"));
        figures.entry(name).or_default().push(value);
    };
    let builds = [("this", Some(programs)), ("other", options.against.as_deref())];
    for (devices, slowdown) in
        [("fast", 1), ("slow", 10)].into_iter().take(2 - usize::from(options.smoke))
    {
        let mut sites = Vec::new();
        for (build, programs) in builds.iter().filter_map(|(build, at)| Some((build, (*at)?))) {
            sites.push((*build, Site::start(options, workdir, programs, slowdown)?));
        }
        for _ in 0..options.rounds() {
            for (build, site) in &sites {
                let p99 = site.measure(&[LIGHT, FLOOD], "/read/clat_ns/percentile/99.000000")?[0];
                record(format!("{build} {devices} p99_ms"), p99 / 1e6);
                let rates = site.measure(&[STREAM, FLOOD], RATE)?;
                record(format!("{build} {devices} share"), rates[0] / rates[1]);
                record(format!("{build} {devices} total_mbps"), (rates[0] + rates[1]) / 1e6);
            }
            sites.reverse();
        }
        for (_, site) in sites.iter().filter(|(build, _)| (*build, slowdown) == ("this", 1)) {
            for (class, limit, expected) in LIMITS {
                site.cluster.bbadm(&format!("qos set --user={} --{class}={limit}", SMALL.uid))?;
                record(class.to_owned(), site.measure(&[SMALL], RATE)?[0] / expected);
                site.cluster.bbadm(&format!("qos remove --user={}", SMALL.uid))?;
            }
        }
    }
    report(options, &goals(&figures), json!({ "figures": figures }))
}

fn goals(figures: &BTreeMap<String, Vec<f64>>) -> Vec<Goal> {
    let of = |name: &str| figures.get(name).cloned().unwrap_or_default();
    let ratios = |name: &str| -> Vec<f64> {
        let [this, other] = ["this", "other"].map(|build| of(&format!("{build} {name}")));
        this.iter().zip(other).map(|(this, other)| this / other).collect()
    };
    let errors = LIMITS.iter().flat_map(|limit| of(limit.0)).map(|ratio| (ratio - 1.0).abs());
    [
        ("15a", "largest error of a limit", Bound::AtMost(0.1), vec![errors.fold(0.0, f64::max)]),
        (
            "15b",
            "p99 beside a flood / other build, slow devices",
            Bound::AtMost(0.5),
            ratios("slow p99_ms"),
        ),
        ("15c", "the same with fast devices", Bound::AtMost(0.5), ratios("fast p99_ms")),
        (
            "15d",
            "user with 1 process / user with 32, slow devices",
            Bound::AtLeast(0.9),
            of("this slow share"),
        ),
        ("15e", "the same with fast devices", Bound::AtLeast(0.9), of("this fast share")),
        ("15f", "both users / other build, slow devices", Bound::None, ratios("slow total_mbps")),
        ("15g", "the same with fast devices", Bound::None, ratios("fast total_mbps")),
    ]
    .map(|(number, text, bound, values)| Goal { number, text, bound, measured: spread(&values) })
    .into()
}
