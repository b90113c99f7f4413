//! `bench --mpi`: a shared file with the default consistency, beside close-to-open, CephFS and
//! MooseFS. The method is in README.md.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::ServerSpec;
use serde_json::json;

use super::adhoc::Figures;
use super::cluster::Cluster;
use super::goals::{Bound, Goal};
use super::load::remove_user_settings;
use super::many_files::{at, report};
use super::options::Options;
use super::peers::{self, CEPH, MOOSE};
use super::statistic::spread;
use super::systems::{MOUNT, posix_shape};
use super::workdir::Workdir;
use super::{clock, namespace, output};
use crate::process;

const RECORD_BYTES: u64 = 47_008;
const COLLECTIVE_BYTES: u64 = 1 << 20;

/// The number, the text, the two figures of the ratio, and its bound.
#[rustfmt::skip]
const GOALS: [(&str, &str, [&str; 2], Bound); 19] = [
    ("21a", "independent writes, preload: auto / close-to-open", ["write preload auto", "write preload close-to-open"], Bound::AtLeast(0.8)),
    ("21b", "independent writes, mount: auto / close-to-open", ["write mount auto", "write mount close-to-open"], Bound::AtLeast(0.8)),
    ("21c", "independent writes: mount / CephFS", ["write mount auto", "write cephfs"], Bound::AtLeast(3.0)),
    ("21d", "independent writes: strict library / CephFS", ["write preload strict", "write cephfs"], Bound::AtLeast(1.0)),
    ("21e", "collective writes, preload: auto / close-to-open", ["collective preload auto", "collective preload close-to-open"], Bound::AtLeast(0.85)),
    ("21f", "collective writes, mount: auto / close-to-open", ["collective mount auto", "collective mount close-to-open"], Bound::AtLeast(0.85)),
    ("21g", "read-only file, preload: auto / close-to-open", ["read-large preload auto", "read-large preload close-to-open"], Bound::AtLeast(0.85)),
    ("21h", "read-only file, mount: auto / close-to-open", ["read-large mount auto", "read-large mount close-to-open"], Bound::AtLeast(0.85)),
    ("21i", "library reads: file written strictly / buffered", ["read preload strict", "read preload close-to-open"], Bound::AtLeast(0.5)),
    ("21j", "independent writes, two mounts: auto / close-to-open", ["write two-mounts auto", "write two-mounts close-to-open"], Bound::AtLeast(0.8)),
    ("21k", "collective writes, two mounts: auto / close-to-open", ["collective two-mounts auto", "collective two-mounts close-to-open"], Bound::AtLeast(0.85)),
    ("21l", "reading records back, preload: auto / close-to-open", ["read preload auto", "read preload close-to-open"], Bound::AtLeast(0.85)),
    ("21m", "reading records back, two mounts: auto / close-to-open", ["read two-mounts auto", "read two-mounts close-to-open"], Bound::AtLeast(0.85)),
    ("21n", "strided pwrite, preload: auto / close-to-open", ["strided preload auto", "strided preload close-to-open"], Bound::AtLeast(0.9)),
    ("21o", "strided pwrite, mount: auto / close-to-open", ["strided mount auto", "strided mount close-to-open"], Bound::AtLeast(0.9)),
    ("21p", "strided pwrite, two mounts: auto / close-to-open", ["strided two-mounts auto", "strided two-mounts close-to-open"], Bound::AtLeast(0.9)),
    ("21q", "random pwrite, preload: auto / close-to-open", ["random preload auto", "random preload close-to-open"], Bound::AtLeast(0.4)),
    ("21r", "random pwrite, two mounts: auto / close-to-open", ["random two-mounts auto", "random two-mounts close-to-open"], Bound::AtLeast(0.4)),
    ("21s", "independent writes: mount / MooseFS", ["write mount auto", "write moosefs"], Bound::AtLeast(3.0)),
];

/// One way to reach a file system.
struct Way {
    name: String,
    /// The working directories of the even and the odd ranks, on mounts.
    directories: [PathBuf; 2],
    /// The command that starts each rank's program.
    wrapper: Vec<OsString>,
    consistency: &'static str,
    /// False for a slow baseline, of which only the independent calls of MPI-IO are measured.
    has_all_rows: bool,
}

/// Runs the rounds, and prints the goals.
pub fn run(options: &Options, workdir: &Workdir, programs: &Path) -> Result<(), String> {
    namespace::enter()?;
    let load = Load::compile(options, workdir)?;
    let shape = posix_shape(options, options.size_wanted());
    let by_default = |server| ServerSpec { buffer_bytes: None, ..server };
    let mut cluster = Cluster::start_with(&by_default, workdir, programs, MOUNT, shape)?;
    let started = clock::now();
    cluster.mount()?;
    let second = cluster.further_mount("second", &[])?;
    let mut ways = ways_to(&cluster, second.path());
    let mut running_peers = Vec::new();
    for (system, name) in [(CEPH, "cephfs"), (MOOSE, "moosefs")] {
        if !options.wants(system) {
            continue;
        }
        let peer = peers::start(options, workdir, system)?;
        ways.push(Way {
            name: name.to_owned(),
            directories: [peer.work(), peer.work()],
            wrapper: Vec::new(),
            consistency: "auto",
            has_all_rows: false,
        });
        running_peers.push(peer);
    }
    super::metadata::await_grace(options, started)?;
    let mut figures = Figures::new();
    for round in 1..=options.rounds() {
        for way in &ways {
            output::progress(&format!(
                "bench: round {round} of {}: {}",
                options.rounds(),
                way.name
            ));
            load.measure(way, &mut figures).map_err(|why| format!("{}: {why}", way.name))?;
        }
        // A system's deferred work slows the next one, so the neighbours alternate.
        ways.reverse();
    }
    for (name, rates) in &figures {
        let median = spread(rates).map_or(0.0, |spread| spread.median);
        output::out(&format!("{name:<36} {median:>6.0} MiB/s"));
    }
    let goals = GOALS.map(|(number, text, names, bound)| {
        let [rates, baselines] = names.map(|name| figures.get(name).into_iter().flatten());
        let ratios: Vec<f64> = rates.zip(baselines).map(|(rate, base)| rate / base).collect();
        Goal { number, text, bound, measured: spread(&ratios) }
    });
    report(options, &goals, json!({ "ranks": options.clients, "figures": figures }))
}

fn ways_to(cluster: &Cluster, second_mount: &Path) -> Vec<Way> {
    let mut bbctl = cluster.client_command("bbctl");
    bbctl.args(["run", "--preload", "--mount-point"]).arg(cluster.mount_point()).arg("--");
    let words = std::iter::once(bbctl.get_program()).chain(bbctl.get_args());
    let preload: Vec<OsString> = words.map(OsString::from).collect();
    let first_mount = cluster.mount_point();
    let way = |access: &str, wrapper: &[OsString], odd_mount: &Path, consistency| Way {
        name: format!("{access} {consistency}"),
        directories: [first_mount.join("work"), odd_mount.join("work")],
        wrapper: wrapper.to_vec(),
        consistency,
        has_all_rows: consistency != "strict",
    };
    vec![
        way("preload", &preload, &first_mount, "auto"),
        way("preload", &preload, &first_mount, "close-to-open"),
        way("preload", &preload, &first_mount, "strict"),
        way("two-mounts", &[], second_mount, "auto"),
        way("two-mounts", &[], second_mount, "close-to-open"),
        way("mount", &[], &first_mount, "close-to-open"),
        way("mount", &[], &first_mount, "auto"),
    ]
}

struct Load<'a> {
    options: &'a Options,
    program: PathBuf,
}

impl<'a> Load<'a> {
    fn compile(options: &'a Options, workdir: &Workdir) -> Result<Self, String> {
        let program = workdir.folder("client")?.join("mpi_load");
        let mut mpicc = Command::new("mpicc");
        mpicc.args(["-O2", "-Wall", "-Wextra", "-Werror", "-o"]).arg(&program);
        mpicc.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("c/mpi_load.c"));
        process::output(mpicc)?;
        Ok(Self { options, program })
    }

    fn measure(&self, way: &Way, figures: &mut Figures) -> Result<(), String> {
        let mut add = |row: &str, rate| {
            figures.entry(format!("{row} {}", way.name)).or_default().push(rate);
        };
        let file = way.directories[0].join("shared");
        add("write", self.rate(way, way.consistency, "write", RECORD_BYTES)?);
        // These readers differ only in how the file was written.
        add("read", self.rate(way, "auto", "read", RECORD_BYTES)?);
        std::fs::remove_file(&file).map_err(at(&file))?;
        if !way.has_all_rows {
            return Ok(());
        }
        for call in ["strided", "random"] {
            add(call, self.rate(way, way.consistency, call, RECORD_BYTES)?);
            std::fs::remove_file(&file).map_err(at(&file))?;
        }
        add("collective", self.rate(way, way.consistency, "collective", COLLECTIVE_BYTES)?);
        add("read-large", self.rate(way, way.consistency, "read", COLLECTIVE_BYTES)?);
        std::fs::remove_file(&file).map_err(at(&file))
    }

    /// Returns MiB/s.
    fn rate(&self, way: &Way, consistency: &str, call: &str, record: u64) -> Result<f64, String> {
        clock::check()?;
        let mut mpirun = process::tie_to_parent(Command::new("mpirun"));
        remove_user_settings(&mut mpirun).env("BB_CONSISTENCY", consistency);
        mpirun.env("UCX_TLS", "self,sm").args(["-launcher", "fork", "-hosts", "127.0.0.1", "-n"]);
        mpirun.arg(self.options.clients.to_string()).args(&way.wrapper).arg(&self.program);
        mpirun.args(way.directories.iter().map(|directory| directory.join("shared")));
        mpirun.arg(call).arg(record.to_string());
        mpirun.arg(self.options.size_wanted().to_string());
        let text = process::output(mpirun)?;
        text.trim().parse().map_err(|_| format!("unexpected output of mpi_load: {text}"))
    }
}
