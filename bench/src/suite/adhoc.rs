//! `bench --adhoc`: the start, the idle cost and the I/O of an instance in memory. The method is in
//! README.md.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::goals::{Bound, Goal};
use super::load::{Loader, Work, remove_user_settings};
use super::many_files::{at, report};
use super::options::Options;
use super::reference_run::Reference;
use super::statistic::spread;
use super::workdir::Workdir;
use super::workloads::{self, Benchmark};
use super::{clock, output};
use crate::process::{self, Counters};

/// As many as the reference has, with its geometry.
const SERVERS: u32 = 4;
const MEMORY: &str = "/dev/shm";
const BENCHMARK_SECONDS: u64 = 240;
/// Each goal, its text, its benchmark, and that of the reference, which has no shared files.
const TRANSFERS: [(&str, &str, &str, &str); 4] = [
    ("14d", "sequential writes / reference on memory", "seq-write", "seq-write"),
    ("14e", "sequential reads / reference on memory", "seq-read", "seq-read"),
    ("14f", "shared-file writes / reference on memory", "shared-write", "seq-write"),
    ("14g", "shared-file reads / reference on memory", "shared-read", "seq-read"),
];

/// Each figure's value in each round.
pub(super) type Figures = BTreeMap<String, Vec<f64>>;

/// An instance, which is stopped on drop.
struct Instance {
    bbctl: PathBuf,
    home: PathBuf,
}

impl Instance {
    /// Starts the servers, with room for `size` bytes.
    fn start(&self, size: u64) -> Result<Value, String> {
        let mib = (size >> 20) * 5 / 4 + 512;
        self.call(&format!(
            "start --scratch --name=bench --hosts=localhost --servers={SERVERS} --geometry=2+1 --time-limit=1h --memory={mib}MiB"
        ))
    }

    fn call(&self, arguments: &str) -> Result<Value, String> {
        let mut command = Command::new(&self.bbctl);
        remove_user_settings(&mut command).env("BB_INSTANCE_HOME", &self.home);
        command.args(["--json", "adhoc"]).args(arguments.split_whitespace());
        serde_json::from_str(&process::output(command)?).map_err(|error| error.to_string())
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        let _ = self.call("stop bench").inspect_err(|error| output::progress(error));
    }
}

/// Runs the rounds, each on a new instance, and prints the goals.
pub fn run(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    library: &Path,
) -> Result<(), String> {
    let (size, memory) = (options.size_wanted(), Workdir::create(Path::new(MEMORY))?);
    let reference = Reference::prepare(&memory, options.clients, size)?;
    let home = workdir.folder("instances")?;
    let loader =
        Loader::compile(&workdir.folder("client")?, library)?.on_instance(home.join("bench"));
    let mut figures = Figures::new();
    for round in 1..=options.rounds() {
        output::progress(&format!("bench: round {round} of {}", options.rounds()));
        let mut record =
            |name: &str, value| figures.entry(name.to_owned()).or_default().push(value);
        let (instance, began) =
            (Instance { bbctl: programs.join("bbctl"), home: home.clone() }, clock::now());
        let started = instance.start(size)?;
        record("start_seconds", began.elapsed().as_secs_f64());
        let (mib, percent) = idle_cost(&started, if options.smoke { 200 } else { 10_000 });
        record("empty_mib", mib);
        record("idle_percent", percent);
        let tmpfs = memory.folder("tmpfs")?;
        for (_, _, name, of_reference) in TRANSFERS {
            let find = |name| workloads::find(name).ok_or("an unknown benchmark");
            let (work, _) = reference.run(find(of_reference)?, options).ok_or("no reference")??;
            record(&format!("{name} reference"), megabytes_per_second(&work));
            for (system, path) in [("instance", "ime://"), ("tmpfs", &tmpfs.to_string_lossy())] {
                let ranks = arguments(find(name)?, options, path);
                let work = loader.run(&ranks, None, BENCHMARK_SECONDS, || ())?;
                record(&format!("{name} {system}"), megabytes_per_second(&work));
            }
        }
        fs::remove_dir_all(&tmpfs).map_err(at(&tmpfs))?;
    }
    print_rates(&figures);
    report(options, &goals(&figures), json!({ "figures": figures }))
}

fn megabytes_per_second(work: &Work) -> f64 {
    work.bytes as f64 / work.seconds / 1e6
}

fn arguments(benchmark: &Benchmark, options: &Options, path: &str) -> Vec<Vec<String>> {
    let (Benchmark { phase, len, .. }, ranks) = (benchmark, options.clients);
    let bytes = options.size_wanted() / ranks / len * len;
    let of_rank = |rank| {
        let words =
            format!("{phase} rank={rank} ranks={ranks} writers={ranks} bytes={bytes} len={len}");
        words.split(' ').map(str::to_owned).chain([format!("path={path}")]).collect()
    };
    (0..ranks).map(of_rank).collect()
}

/// The memory in MiB and the share of a core in percent that a server and its agent use.
fn idle_cost(started: &Value, milliseconds: u64) -> (f64, f64) {
    let servers = || started["servers"].as_array().into_iter().flatten();
    let pids = |key| servers().filter_map(move |it| u32::try_from(it[key].as_u64()?).ok());
    let all = || pids("pid").chain(pids("agent_pid")).map(Counters::of);
    let cpu_seconds = || all().map(|counters| counters.cpu_seconds).sum::<f64>();
    clock::pause(milliseconds / 5);
    let (before, began) = (cpu_seconds(), clock::now());
    clock::pause(milliseconds);
    let percent = 100.0 * (cpu_seconds() - before) / began.elapsed().as_secs_f64();
    let kib: u64 = all().map(|it| it.peak_kib).chain(pids("agent_pid").map(memory_files_kib)).sum();
    (kib as f64 / 1024.0 / f64::from(SERVERS), percent / f64::from(SERVERS))
}

/// The pages of the log and the device, which are in no process's resident set.
fn memory_files_kib(pid: u32) -> u64 {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let is_memory = |path: &PathBuf| {
        fs::read_link(path).is_ok_and(|to| to.to_string_lossy().starts_with("/memfd:"))
    };
    let files = descriptors.map(|entry| entry.path()).filter(is_memory).flat_map(fs::metadata);
    files.map(|file| std::os::unix::fs::MetadataExt::blocks(&file) / 2).sum()
}

fn print_rates(figures: &Figures) {
    for (_, _, name, _) in TRANSFERS {
        let rates = ["instance", "reference", "tmpfs"].map(|system| {
            let rate = spread(&figures[&format!("{name} {system}")]).map_or(0.0, |it| it.median);
            format!("{system} {rate:>6.0}")
        });
        output::out(&format!("{name:<13} MB/s: {}", rates.join("  ")));
    }
}

fn goals(figures: &Figures) -> Vec<Goal> {
    let costs = [
        ("14a", "seconds until four servers are ready", 3.0, "start_seconds"),
        ("14b", "MiB of an empty server and its agent", 64.0, "empty_mib"),
        ("14c", "percent of a core that they use when idle", 1.0, "idle_percent"),
    ];
    let costs = costs.map(|(number, text, most, name)| Goal {
        number,
        text,
        bound: Bound::AtMost(most),
        measured: spread(&figures[name]),
    });
    let transfers = TRANSFERS.map(|(number, text, name, _)| {
        let [ours, theirs] = ["instance", "reference"].map(|it| &figures[&format!("{name} {it}")]);
        let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(a, b)| a / b).collect();
        Goal { number, text, bound: Bound::AtLeast(0.8), measured: spread(&ratios) }
    });
    costs.into_iter().chain(transfers).collect()
}
