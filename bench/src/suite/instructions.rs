//! `--instructions`: counts the instructions that the client library and a server execute per
//! operation, and compares them with the baseline in bench/instructions.json. Counts are far less
//! noisy than times.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::callgrind::{self, Profile};
use super::clock;
use super::cluster::{ALIKE, Cluster, Geometry, Shape};
use super::load::{Loader, Work, run_ranks};
use super::options::Options;
use super::output;
use super::regression::{self, Figure};
use super::workdir::Place;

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

/// The process whose instructions are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Of {
    Client,
    Server,
}

/// One figure. The work runs at two sizes, and the difference cancels start-up costs.
struct Count {
    name: &'static str,
    of: Of,
    phase: &'static str,
    len: u64,
    /// Operations in the short and in the long run.
    units: [u64; 2],
}

const COUNTS: [Count; 8] = [
    Count {
        name: "client, 1 MiB write",
        of: Of::Client,
        phase: "stream-write",
        len: MIB,
        units: [16, 64],
    },
    Count {
        name: "client, 4 KiB read",
        of: Of::Client,
        phase: "random-read",
        len: 4096,
        units: [256, 2304],
    },
    Count {
        name: "server, 1 MiB write",
        of: Of::Server,
        phase: "stream-write",
        len: MIB,
        units: [16, 80],
    },
    Count {
        name: "server, 4 KiB read",
        of: Of::Server,
        phase: "random-read",
        len: 4096,
        units: [256, 2304],
    },
    // Each fsync commits one inline group. The server runs alone, so replication is not counted.
    Count {
        name: "client, 4 KiB write and fsync",
        of: Of::Client,
        phase: "fsync",
        len: 4096,
        units: [32, 288],
    },
    Count {
        name: "server, 4 KiB write and fsync",
        of: Of::Server,
        phase: "fsync",
        len: 4096,
        units: [32, 288],
    },
    // Create, write and close.
    Count {
        name: "client, small file",
        of: Of::Client,
        phase: "small-create",
        len: 3901,
        units: [32, 288],
    },
    Count {
        name: "server, small file",
        of: Of::Server,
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
    place: &Place,
    programs: &Path,
    library: &Path,
) -> Result<(), String> {
    let valgrind = callgrind::version()?;
    let loader = Loader::compile(&place.folder("client")?, library)?;
    let mut figures = Vec::new();
    for of in [Of::Server, Of::Client] {
        let mut counter = Counter::start(of, place, programs, &loader)?;
        for count in COUNTS.iter().filter(|count| count.of == of) {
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
    let (said, outcome) = regression::compare(&figures, &text, &valgrind)?;
    output::out(&said);
    outcome
}

/// A cluster in which either the client or the server runs under callgrind.
struct Counter<'a> {
    of: Of,
    cluster: Cluster,
    loader: &'a Loader,
    counts: PathBuf,
    shim: PathBuf,
    runs: u64,
    /// Number of dump files that the server has written.
    dumps: u64,
    /// The server's counts for [`IDLE_MS`] without work: heartbeats, ticks and other timers.
    idle: Profile,
}

impl<'a> Counter<'a> {
    fn start(of: Of, place: &Place, programs: &Path, loader: &'a Loader) -> Result<Self, String> {
        let counts = place.folder("counts")?;
        // Count a single server, because traffic between servers depends on time rather than on
        // work.
        let (name, servers, data, parity) = match of {
            Of::Client => ("clients", 4, 2, 1),
            Of::Server => ("server", 1, 1, 0),
        };
        let geometry = Geometry { data, parity };
        let shim = callgrind::compile_shim(&counts)?;
        let tool = match of {
            Of::Client => Vec::new(),
            Of::Server => callgrind::words(&counts.join("server"), &shim),
        };
        let shape = Shape {
            servers,
            geometry,
            user_bytes: 6 * FILE_BYTES,
            // Large enough to hold all inline groups without a checkpoint, which would distort one
            // count.
            log_bytes: 512 * MIB,
            slower: ALIKE,
        };
        output::progress(&format!("bench: {name}: formatting and starting {servers} servers"));
        let cluster = Cluster::start_under(&tool, place, programs, name, shape)?;
        let idle = Profile::default();
        let mut counter = Self { of, cluster, loader, counts, shim, runs: 0, dumps: 0, idle };
        if of == Of::Server {
            counter.idle = least(|| {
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
        let shorter = least(|| self.profile(count, short))?;
        let longer = least(|| self.profile(count, long))?;
        Ok(longer.beyond(&shorter, (long - short) as f64))
    }

    fn profile(&mut self, count: &Count, units: u64) -> Result<Profile, String> {
        // Each run gets its own file, so that no run pays for removing another's data.
        let rank = self.runs;
        self.runs += 1;
        output::progress(&format!("bench: {}: {units} operations", count.name));
        let words = |phase: &str, bytes: u64, len: u64| {
            let path = format!("path={}", self.cluster.work);
            let numbers = [("rank", rank), ("bytes", bytes), ("len", len), ("ops", units)];
            let numbers = numbers.map(|(name, value)| format!("{name}={value}"));
            [vec![phase.to_owned(), path], numbers.to_vec()].concat()
        };
        let work = if count.phase == "random-read" {
            let file = words("stream-write", FILE_BYTES, MIB);
            self.run(self.loader.command(&file, self.configuration()), || ())?;
            words(count.phase, FILE_BYTES, count.len)
        } else {
            words(count.phase, units * count.len, count.len)
        };
        match self.of {
            Of::Client => {
                let file = self.counts.join(format!("client.{rank}"));
                let tool = callgrind::words(&file, &self.shim);
                self.run(self.loader.command_under(&tool, &work, self.configuration()), || ())?;
                Profile::read(&file)
            }
            Of::Server => {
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
    fn between_dumps(&mut self) -> Result<Profile, String> {
        self.dumps += 2;
        Profile::read(&self.counts.join(format!("server.{}", self.dumps)))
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
fn least(mut count: impl FnMut() -> Result<Profile, String>) -> Result<Profile, String> {
    let mut least = count()?;
    for _ in 1..REPETITIONS {
        let other = count()?;
        if other.total() < least.total() {
            least = other;
        }
    }
    Ok(least)
}
