//! `--instructions`: counts the instructions that the client library and a server execute per
//! operation, and compares them with the baseline in bench/instructions.json. Counts are far less
//! noisy than times.

use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::ServerSpec;

use super::callgrind::{self, InstructionCounts};
use super::clock;
use super::cluster::{Cluster, Dimensions, Geometry, NO_SLOWDOWN, Surroundings};
use super::load::{Loader, Work, run_ranks};
use super::options::Options;
use super::output;
use super::regression::{self, Figure};
use super::workdir::Workdir;

/// Timeout. Programs run about fifty times slower under valgrind.
const SECONDS_MAX: u64 = 600;
/// Runs per count. The lowest result is used.
const REPETITIONS: u64 = 3;
/// Length of the idle measurement. It covers several periods of the server's frequent timers.
const IDLE_MS: u64 = 2000;
/// Number of top functions printed for each count.
const FUNCTIONS: usize = 8;
const MIB: u64 = 1 << 20;
/// Size of the file that the read benchmark uses.
const FILE_BYTES: u64 = 64 * MIB;
const WITHOUT_PARALLEL_PART: [&str; 2] =
    ["--toggle-collect=bb_client::helpers::parallel_part*", "--collect-atstart=yes"];

/// The process whose instructions are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    /// A client with helper threads, without the work that any thread may run.
    SerialClient,
    Server,
}

/// One figure. The work runs at two sizes, and the difference cancels start-up costs.
struct Count {
    name: &'static str,
    side: Side,
    phase: &'static str,
    len: u64,
    /// Operations in the short and in the long run.
    units: [u64; 2],
}

const COUNTS: [Count; 10] = [
    Count {
        name: "client, serial, 1 MiB write",
        side: Side::SerialClient,
        phase: "stream-write",
        len: MIB,
        units: [16, 64],
    },
    Count {
        name: "client, serial, 1 MiB read",
        side: Side::SerialClient,
        phase: "stream-read",
        len: MIB,
        units: [16, 60],
    },
    Count {
        name: "client, 1 MiB write",
        side: Side::Client,
        phase: "stream-write",
        len: MIB,
        units: [16, 64],
    },
    Count {
        name: "client, 4 KiB read",
        side: Side::Client,
        phase: "random-read",
        len: 4096,
        units: [256, 2304],
    },
    Count {
        name: "server, 1 MiB write",
        side: Side::Server,
        phase: "stream-write",
        len: MIB,
        units: [16, 80],
    },
    Count {
        name: "server, 4 KiB read",
        side: Side::Server,
        phase: "random-read",
        len: 4096,
        units: [256, 2304],
    },
    // Each fsync commits one inline group. The server runs alone, so replication is not counted.
    Count {
        name: "client, 4 KiB write and fsync",
        side: Side::Client,
        phase: "fsync",
        len: 4096,
        units: [32, 288],
    },
    Count {
        name: "server, 4 KiB write and fsync",
        side: Side::Server,
        phase: "fsync",
        len: 4096,
        units: [32, 288],
    },
    // Create, write and close.
    Count {
        name: "client, small file",
        side: Side::Client,
        phase: "small-create",
        len: 3901,
        units: [32, 288],
    },
    Count {
        name: "server, small file",
        side: Side::Server,
        phase: "small-create",
        len: 3901,
        units: [32, 288],
    },
];

/// Returns the path of the baseline.
fn file() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("instructions.json")
}

/// Counts and prints all figures, then compares them with the baseline or updates it.
///
/// # Errors
/// Fails if a tool is missing, a run fails, or a count exceeds the baseline's tolerance.
pub fn run(
    options: &Options,
    workdir: &Workdir,
    programs: &Path,
    library: &Path,
) -> Result<(), String> {
    let valgrind = callgrind::version()?;
    let loader = Loader::compile(&workdir.folder("client")?, library)?;
    let mut figures = Vec::new();
    for side in [Side::Server, Side::Client, Side::SerialClient] {
        let mut counter =
            Counter::start(side, workdir, programs, &loader, options.rules.unwrap_or(0))?;
        for count in COUNTS.iter().filter(|count| count.side == side) {
            let functions = counter.count(count)?;
            let instructions = functions.iter().map(|(_, count)| count).sum();
            output::out(&format!("{}: {instructions:.0} instructions", count.name));
            for (name, count) in functions.iter().take(FUNCTIONS) {
                output::out(&format!("  {count:>12.1}  {name}"));
            }
            figures.push(Figure { name: count.name.to_owned(), instructions });
        }
    }
    if options.update_baseline {
        std::fs::write(file(), regression::json(&figures, &valgrind))
            .map_err(|error| format!("{}: {error}", file().display()))?;
        output::out(&format!("wrote {}", file().display()));
        return Ok(());
    }
    let text = std::fs::read_to_string(file()).map_err(|e| format!("{}: {e}", file().display()))?;
    let (table, outcome) = regression::compare(&figures, &text, &valgrind)?;
    output::out(&table);
    outcome
}

/// A cluster in which either the client or the server runs under callgrind.
struct Counter<'a> {
    side: Side,
    cluster: Cluster,
    loader: &'a Loader,
    counts: PathBuf,
    shim: PathBuf,
    runs: u64,
    /// Number of dump files that the server has written.
    dumps: u64,
    /// The server's counts for [`IDLE_MS`] without work: heartbeats, ticks and other timers.
    idle: InstructionCounts,
}

impl<'a> Counter<'a> {
    fn start(
        side: Side,
        workdir: &Workdir,
        programs: &Path,
        loader: &'a Loader,
        rules: u32,
    ) -> Result<Self, String> {
        let counts = workdir.folder("counts")?;
        // Count a single server, because traffic between servers depends on time rather than on
        // work.
        let (name, servers, data, parity) = match side {
            Side::Client => ("clients", 4, 2, 1),
            Side::SerialClient => ("serial", 10, 8, 2),
            Side::Server => ("server", 1, 1, 0),
        };
        let geometry = Geometry { data, parity };
        let shim = callgrind::compile_shim(&counts)?;
        let tool = match side {
            Side::Client | Side::SerialClient => Vec::new(),
            Side::Server => callgrind::command_prefix(&counts.join("server"), &shim),
        };
        let shape = Dimensions {
            servers,
            geometry,
            user_bytes: if side == Side::SerialClient { 12 } else { 6 } * FILE_BYTES,
            // Large enough to hold all inline groups without a checkpoint, which would distort one
            // count.
            log_bytes: 512 * MIB,
            slower: NO_SLOWDOWN,
        };
        output::progress(&format!("bench: {name}: formatting and starting {servers} servers"));
        let under_tool = |server| ServerSpec { run_wrapper: tool.clone(), ..server };
        // The cipher would hide a change of the other code. `--encryption` measures it.
        let around = Surroundings { is_plain: true, bfs: None };
        let cluster = Cluster::start_at(around, &under_tool, workdir, programs, name, shape)?;
        for number in 0..rules {
            let (scope, name) =
                (["user", "job", "node", "path"][number as usize % 4], 70_000 + number);
            let root = if scope == "path" { "/" } else { "" };
            std::fs::create_dir(cluster.bfs().join(name.to_string())).map_err(|e| e.to_string())?;
            cluster.bbadm(&format!("qos set --{scope}={root}{name} --bandwidth=1GB"))?;
        }
        let idle = InstructionCounts::default();
        let mut counter = Self { side, cluster, loader, counts, shim, runs: 0, dumps: 0, idle };
        if side == Side::Server {
            counter.idle = lowest(|| {
                let pid = counter.server()?;
                callgrind::dump(pid)?;
                clock::pause(IDLE_MS);
                callgrind::dump(pid)?;
                counter.between_dumps()
            })?;
        }
        Ok(counter)
    }

    /// Returns the instructions per operation, by function.
    fn count(&mut self, count: &Count) -> Result<Vec<(String, f64)>, String> {
        let [short, long] = count.units;
        let shorter = lowest(|| self.profile(count, short))?;
        let longer = lowest(|| self.profile(count, long))?;
        Ok(longer.beyond(&shorter, (long - short) as f64))
    }

    fn profile(&mut self, count: &Count, units: u64) -> Result<InstructionCounts, String> {
        // Each run gets its own file, so that no run pays for removing another's data.
        let rank = self.runs;
        self.runs += 1;
        output::progress(&format!("bench: {}: {units} operations", count.name));
        let arguments = |phase: &str, bytes: u64, len: u64| {
            let path = format!("path={}", self.cluster.work);
            let numbers = [
                ("rank", rank),
                ("writers", rank + 1),
                ("bytes", bytes),
                ("len", len),
                ("ops", units),
            ];
            let numbers = numbers.map(|(name, value)| format!("{name}={value}"));
            [vec![phase.to_owned(), path], numbers.to_vec()].concat()
        };
        if count.phase.ends_with("-read") {
            let file = arguments("stream-write", FILE_BYTES, MIB);
            self.run(self.loader.command(&file, self.configuration()), || ())?;
        }
        let bytes = if count.phase == "random-read" { FILE_BYTES } else { units * count.len };
        let work = arguments(count.phase, bytes, count.len);
        match self.side {
            Side::Client | Side::SerialClient => {
                let file = self.counts.join(format!("client.{rank}"));
                let mut tool = callgrind::command_prefix(&file, &self.shim);
                let is_serial = self.side == Side::SerialClient;
                if is_serial {
                    tool.extend(WITHOUT_PARALLEL_PART.map(str::to_owned));
                }
                let mut client = self.loader.command_under(&tool, &work, self.configuration());
                client.env("BB_HELPER_THREADS", if is_serial { "8" } else { "auto" });
                self.run(client, || ())?;
                InstructionCounts::read(&file)
            }
            Side::Server => {
                let mut dumped = Vec::new();
                let pid = self.server()?;
                let client = self.loader.command(&work, self.configuration());
                let seconds = self.run(client, || dumped.push(callgrind::dump(pid)))?.seconds;
                dumped.into_iter().collect::<Result<Vec<()>, String>>()?;
                // Subtract the timers' cost, which grows with the time that the work took.
                Ok(self.between_dumps()?.without(&self.idle, seconds * 1000.0 / IDLE_MS as f64))
            }
        }
    }

    fn server(&self) -> Result<u32, String> {
        Ok(self.cluster.pids().first().ok_or("no server")?.1)
    }

    /// Reads the second of the last two dumps, which covers the interval between them.
    fn between_dumps(&mut self) -> Result<InstructionCounts, String> {
        self.dumps += 2;
        InstructionCounts::read(&self.counts.join(format!("server.{}", self.dumps)))
    }

    fn configuration(&self) -> Option<&Path> {
        Some(&self.cluster.configuration)
    }

    fn run(&self, client: Command, measure: impl FnMut()) -> Result<Work, String> {
        run_ranks(vec![client], SECONDS_MAX, measure)
    }
}

/// Returns the lowest of several counts. Load only adds instructions: replies arrive in more
/// segments, and each causes a wake-up.
fn lowest(
    mut count: impl FnMut() -> Result<InstructionCounts, String>,
) -> Result<InstructionCounts, String> {
    let mut lowest = count()?;
    for _ in 1..REPETITIONS {
        let other = count()?;
        if other.total() < lowest.total() {
            lowest = other;
        }
    }
    Ok(lowest)
}
