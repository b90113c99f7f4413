//! `--instructions`: how many instructions the client library and a server take for a write and a read,
//! beside the figures that are kept in bench/instructions.json. Noise changes these far less than times.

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

/// Under valgrind all takes fifty times as long.
const SECONDS_MAX: u64 = 600;
/// Times that each is counted; the least is taken.
const REPETITIONS: u64 = 3;
/// So long a server is counted while it has nothing to do: several turns of all its frequent timers.
const IDLE_MS: u64 = 2000;
/// Functions that are shown of each count.
const FUNCTIONS: usize = 8;
const MIB: u64 = 1 << 20;
/// Of a file that is read.
const FILE_BYTES: u64 = 64 * MIB;

/// Whose instructions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Of {
    Client,
    Server,
}

/// What is counted: the same work twice, once more of it than the other time.
struct Count {
    name: &'static str,
    of: Of,
    phase: &'static str,
    len: u64,
    /// Units of the two runs.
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
    // One inline group each. The server is alone: the price of a replica is not in it.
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
    // Made, written and closed.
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

/// The file of the figures that are kept.
fn file() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("instructions.json")
}

/// Counts, shows, and compares or renews.
///
/// # Errors
/// Something is missing, or a figure is too high.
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
        output::out(&format!("written: {}", file().display()));
        return Ok(());
    }
    let text = std::fs::read_to_string(file()).map_err(|e| format!("{}: {e}", file().display()))?;
    let (said, outcome) = regression::compare(&figures, &text, &valgrind)?;
    output::out(&said);
    outcome
}

/// A cluster, and who is counted in it.
struct Counter<'a> {
    of: Of,
    cluster: Cluster,
    loader: &'a Loader,
    counts: PathBuf,
    shim: PathBuf,
    runs: u64,
    /// Files of counts that the server has written.
    dumps: u64,
    /// What it does in [`IDLE_MS`] without any work: heartbeats, ticks and other timers.
    idle: Profile,
}

impl<'a> Counter<'a> {
    fn start(of: Of, place: &Place, programs: &Path, loader: &'a Loader) -> Result<Self, String> {
        let counts = place.folder("counts")?;
        // A server alone: what it says to others is a matter of time, not of work.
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
            // Room for all small groups, and no checkpoint, which would count for whoever met it.
            log_bytes: 512 * MIB,
            slower: ALIKE,
        };
        output::progress(&format!("bench: {name}: format and start {servers} servers"));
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

    /// Instructions of a unit, by function.
    fn count(&mut self, count: &Count) -> Result<Vec<(String, f64)>, String> {
        let [short, long] = count.units;
        let shorter = least(|| self.profile(count, short))?;
        let longer = least(|| self.profile(count, long))?;
        Ok(longer.beyond(&shorter, (long - short) as f64))
    }

    fn profile(&mut self, count: &Count, units: u64) -> Result<Profile, String> {
        // A file of its own for each run: none has to remove what another one wrote.
        let rank = self.runs;
        self.runs += 1;
        output::progress(&format!("bench: {}: {units} of them", count.name));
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
                // The slower the machine, the more timers come due during the same work.
                Ok(self.between_dumps()?.without(&self.idle, seconds * 1000.0 / IDLE_MS as f64))
            }
        }
    }

    fn server(&self) -> Result<u32, String> {
        Ok(self.cluster.pids().first().ok_or("no server")?.1)
    }

    /// After two more dumps: the first has what was before, the second what is wanted.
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

/// A busy machine only adds to a count: answers come in more pieces, and each wakes somebody.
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
