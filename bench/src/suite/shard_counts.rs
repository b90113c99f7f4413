//! `--instructions --shards`: counts how evenly four shards on four reactors share a server's work,
//! and what they cost in total compared with one shard. This needs no four cores.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bb_testkit::{ServerSpec, Store};

use super::callgrind::{self, InstructionCounts};
use super::cluster::{Cluster, Dimensions, Geometry, NO_SLOWDOWN};
use super::load::Loader;
use super::workdir::Workdir;
use super::{clock, output};

const SHARDS: u32 = 4;
/// One client connection for each reactor, twice.
const RANKS: u64 = 8;
const MIB: u64 = 1 << 20;
/// Timeout. Programs run about fifty times slower under valgrind.
const SECONDS_MAX: u64 = 600;
const IDLE_MS: u64 = 2000;
/// The number of functions with the largest increases that are listed.
const FUNCTIONS_SHOWN: usize = 8;
/// The goals: the busiest reactor over the mean, and the total over that of one shard.
const BUSIEST_MAX: f64 = 1.3;
const TOTAL_MAX: f64 = 1.1;

/// A name, a phase of the load generator, the bytes per operation, and the operations per rank.
const WORKLOADS: [(&str, &str, u64, u64); 3] = [
    ("1 MiB write", "stream-write", MIB, 48),
    ("1 MiB read", "stream-read", MIB, 48),
    ("small file", "small-create", 3901, 256),
];

/// The counts of one interval, by the thread's number.
type Threads = BTreeMap<String, InstructionCounts>;

/// Instructions per operation.
struct Cost {
    reactors: Vec<f64>,
    /// Including the threads for the backing file system.
    total: f64,
    /// The counts of all threads and operations.
    functions: InstructionCounts,
}

/// Counts and prints all figures.
///
/// # Errors
/// Fails if a tool is missing or a run fails. A missed goal is only reported.
pub fn run(workdir: &Workdir, programs: &Path, library: &Path) -> Result<(), String> {
    callgrind::version()?;
    let loader = Loader::compile(&workdir.folder("client")?, library)?;
    let one = Server::start(workdir, programs, 1)?.costs(&loader)?;
    let several = Server::start(workdir, programs, SHARDS)?.costs(&loader)?;
    let verdict = |ratio: f64, most: f64| {
        format!("{ratio:.2} ({} {most})", if ratio <= most { "goal:" } else { "MISSED:" })
    };
    for (((name, .., ops), one), several) in WORKLOADS.iter().zip(one).zip(several) {
        let mean = several.reactors.iter().sum::<f64>() / f64::from(SHARDS);
        let busiest = several.reactors.iter().copied().fold(0.0, f64::max);
        output::out(&format!(
            "{name}: {:.0} instructions with one shard, {:.0} with {SHARDS}\n  by reactor: {:.0?}\n  \
             busiest over mean: {}\n  total over one shard: {}",
            one.total,
            several.total,
            several.reactors,
            verdict(busiest / mean, BUSIEST_MAX),
            verdict(several.total / one.total, TOTAL_MAX)
        ));
        let added = several.functions.beyond(&one.functions, (RANKS * ops) as f64);
        for (function, count) in added.iter().take(FUNCTIONS_SHOWN) {
            output::out(&format!("  {count:+8.0}  {function}"));
        }
    }
    Ok(())
}

/// One server under callgrind, with four devices and no parity.
struct Server {
    cluster: Cluster,
    shards: u32,
    counts: PathBuf,
    dumps: u64,
}

impl Server {
    fn start(workdir: &Workdir, programs: &Path, shards: u32) -> Result<Self, String> {
        let name = format!("shards-{shards}");
        let counts = workdir.folder(&format!("counts-{shards}"))?;
        let shim = callgrind::compile_shim(&counts)?;
        let mut tool = callgrind::command_prefix(&counts.join("server"), &shim);
        tool.push("--separate-threads=yes".to_owned());
        let change = |server| ServerSpec {
            buffer_bytes: Some(512 * MIB),
            shards: Some(shards),
            reactors: Some(shards),
            devices: vec![Store::File { bytes: 256 * MIB }; SHARDS as usize],
            run_wrapper: tool.clone(),
            ..server
        };
        let geometry = Geometry { data: 1, parity: 0 };
        let shape = Dimensions {
            servers: 1,
            geometry,
            user_bytes: 0,
            log_bytes: 1024 * MIB,
            slower: NO_SLOWDOWN,
        };
        output::progress(&format!("bench: {name}: formatting and starting a server"));
        let cluster = Cluster::start_with(&change, workdir, programs, &name, shape)?;
        cluster.stop_rebalancing()?;
        Ok(Self { cluster, shards, counts, dumps: 0 })
    }

    fn costs(mut self, loader: &Loader) -> Result<Vec<Cost>, String> {
        let pid = self.cluster.pids().first().ok_or("no server")?.1;
        callgrind::dump(pid)?;
        clock::pause(IDLE_MS);
        callgrind::dump(pid)?;
        let (idle, mut costs) = (self.last_interval()?, Vec::new());
        for (name, phase, len, ops) in WORKLOADS {
            output::progress(&format!("bench: {} shards: {name}", self.shards));
            let of_rank = |rank| {
                let numbers = [("rank", rank), ("ranks", RANKS), ("writers", RANKS), ("len", len)];
                let numbers =
                    numbers.into_iter().chain([("bytes", ops * len), ("ops", ops), ("depth", 4)]);
                let start = [phase.to_owned(), format!("path={}", self.cluster.work)];
                start
                    .into_iter()
                    .chain(numbers.map(|(key, value)| format!("{key}={value}")))
                    .collect()
            };
            let (ranks, mut dumped): (Vec<_>, _) = ((0..RANKS).map(of_rank).collect(), Vec::new());
            let configuration = Some(self.cluster.configuration.as_path());
            let dump = || dumped.push(callgrind::dump(pid));
            let idle_times = loader.run(&ranks, configuration, SECONDS_MAX, dump)?.seconds * 1000.0
                / IDLE_MS as f64;
            dumped.into_iter().collect::<Result<(), String>>()?;
            let mut cost = Cost { reactors: Vec::new(), total: 0.0, functions: Default::default() };
            for (thread, counts) in self.last_interval()? {
                // Only reactors run tasks.
                let is_reactor = counts.has_function("bb_runtime::executor::Inner::");
                let counts =
                    counts.without(idle.get(&thread).unwrap_or(&Default::default()), idle_times);
                let each = counts.total() as f64 / (RANKS * ops) as f64;
                cost.total += each;
                cost.functions.add(counts);
                cost.reactors.extend(is_reactor.then_some(each));
            }
            if cost.reactors.len() != self.shards as usize {
                return Err(format!("found {} reactors, not {}", cost.reactors.len(), self.shards));
            }
            costs.push(cost);
        }
        Ok(costs)
    }

    /// Reads the second of the last two dumps, which has a file for each thread.
    fn last_interval(&mut self) -> Result<Threads, String> {
        self.dumps += 2;
        let prefix = format!("server.{}-", self.dumps);
        let entries = std::fs::read_dir(&self.counts).map_err(|error| error.to_string())?;
        let read = |entry: std::fs::DirEntry| {
            let thread = entry.file_name().to_str()?.strip_prefix(&prefix)?.to_owned();
            Some(InstructionCounts::read(&entry.path()).map(|counts| (thread, counts)))
        };
        entries.flatten().filter_map(read).collect()
    }
}
