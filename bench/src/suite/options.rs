//! Command-line options, and the run parameters derived from them.

use std::path::PathBuf;

use clap::ArgGroup;

use super::encryption;
use super::goals::OURS;
use super::peers::{CEPH, MOOSE};
use super::systems::{OTHER, PLAIN, PLAIN_MOUNT};
use super::workloads::{Benchmark, READ_CACHE_BYTES};

/// The options that do not apply to `--listing` and `--walk`.
const NOT_FOR_MANY_FILES: [&str; 7] =
    ["quick", "only", "systems", "rounds", "size", "svg", "against"];

/// Arguments of `bench`.
#[derive(clap::Args, Clone, Debug)]
// A run has at most one mode. The flags of `many_files` form one mode together, and so do those of
// `names`. Each mode lists the options that it rejects.
#[command(group = ArgGroup::new("mode"))]
#[command(group = ArgGroup::new("many_files").multiple(true).conflicts_with_all(["mode", "names"]))]
#[command(group = ArgGroup::new("names").multiple(true).conflicts_with("mode"))]
pub struct Options {
    /// Run fewer rounds and systems (about four minutes)
    #[arg(long)]
    pub quick: bool,
    /// Run one round on a few MiB, only to test the benchmark itself
    #[arg(long, conflicts_with = "quick")]
    pub smoke: bool,
    /// Run only these benchmarks and their prerequisites
    #[arg(long, value_name = "BENCHMARK", num_args = 1.., value_delimiter = ',')]
    pub only: Vec<String>,
    /// Measure only these systems: direct, floor-2+1 (the reference data path), ext4, burstbay-1+0,
    /// burstbay-2+1, burstbay-4+2, mount-2+1, preload-2+1, gluster-2+1, cephfs-2+1, moosefs,
    /// job-2+1, mount-direct, burstbay-plain, mount-plain, three-2+1, slow-2+1, slow-log-2+1
    #[arg(long, value_name = "SYSTEM", num_args = 1.., value_delimiter = ',')]
    pub systems: Vec<String>,
    /// Number of rounds [default: 5; quick: 2; smoke: 1]
    #[arg(long)]
    pub rounds: Option<u64>,
    /// Total size of a large-transfer benchmark [default: 1024; quick: 512; less if the disk is too
    /// full]
    #[arg(long, value_name = "MIB")]
    pub size: Option<u64>,
    /// Number of client processes; the goals assume at least four
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=64))]
    pub clients: u64,
    /// Disk space to leave free
    #[arg(long, value_name = "GIB", default_value_t = 12)]
    pub reserve: u64,
    /// Write all measurements to this file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Write a plot to this file
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// Exit with an error if a goal is missed
    #[arg(long)]
    pub strict: bool,
    /// Count instructions instead of time, and compare with bench/instructions.json (needs
    /// valgrind)
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["quick", "smoke", "only", "systems", "json", "svg", "against"])]
    pub instructions: bool,
    /// With --instructions: compare a server of four shards with a server of one instead
    #[arg(long, requires = "instructions", conflicts_with = "update_baseline")]
    pub shards: bool,
    /// With --instructions: first set this many QoS rules for other users, jobs, nodes and directories
    #[arg(long, requires = "instructions", conflicts_with_all = ["update_baseline", "shards"])]
    pub rules: Option<u32>,
    /// Measure an existing cluster instead, in a new subdirectory of this directory of its backing
    /// file system. The clients use your own settings, such as BB_SERVERS
    #[arg(long, value_name = "DIRECTORY")]
    #[arg(group = "mode", conflicts_with_all = ["systems", "against", "strict"])]
    pub cluster: Option<String>,
    /// Measure the rebuild after an ejection instead: its I/O, rate, throttling and memory
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["only", "systems", "svg", "against", "rounds"])]
    pub rebuild: bool,
    /// Measure automatic sync and purge instead, on a buffer of --size
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["only", "systems", "svg", "against", "rounds"])]
    pub engine: bool,
    /// Measure an ad hoc instance in memory instead: its start, its idle cost and its I/O
    #[arg(long, group = "mode", conflicts_with_all = ["only", "systems", "svg", "against"])]
    pub adhoc: bool,
    /// Measure limits, fair shares and a light user's latency instead (needs fio and root)
    #[arg(long, group = "mode", conflicts_with_all = ["only", "systems", "svg", "clients"])]
    pub qos: bool,
    /// Measure transfers beside `bbctl cp` and rclone, and a mover's memory, instead
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["only", "systems", "svg", "clients", "against"])]
    pub transfers: bool,
    /// Measure the tracer beside strace, a report of 57 million events, and the layer cache instead
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["only", "systems", "svg", "clients", "against"])]
    pub trace: bool,
    /// Count the mount's requests for `ls -l` of a directory of this many files instead [default:
    /// 10000]
    #[arg(long, value_name = "FILES", num_args = 0..=1, default_missing_value = "10000")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(group = "many_files", conflicts_with_all = NOT_FOR_MANY_FILES)]
    pub listing: Option<u64>,
    /// Measure the mount's memory during a walk of this many files instead [default: 1000000]
    #[arg(long, value_name = "FILES", num_args = 0..=1, default_missing_value = "1000000")]
    #[arg(value_parser = clap::value_parser!(u64).range(1000..))]
    #[arg(group = "many_files", conflicts_with_all = NOT_FOR_MANY_FILES)]
    pub walk: Option<u64>,
    /// Measure names and small files instead, on the systems burstbay-2+1, mount-2+1, cached-2+1,
    /// timeout-2+1, write-back-2+1, cephfs-2+1 and moosefs (needs root)
    #[arg(long, group = "names", conflicts_with_all = ["only", "size"])]
    pub metadata: bool,
    /// With --metadata: use MooseFS as the backing file system, instead of the disk
    #[arg(long, requires = "metadata", conflicts_with = "calls")]
    pub on_moosefs: bool,
    /// The directory into which the packages of Ceph and MooseFS were unpacked
    /// [default: ./x downloads them; otherwise /]
    #[arg(long, value_name = "DIRECTORY")]
    pub peers: Option<PathBuf>,
    /// Count BFS system calls and log flushes for an untar and a Python import instead, on
    /// mount-2+1, cached-2+1 and the bbfs of --against (needs strace and root)
    #[arg(long, group = "names")]
    #[arg(conflicts_with_all = ["only", "svg", "size", "quick", "rounds", "clients", "peers"])]
    pub calls: bool,
    /// Measure a write-back tree over a slow file system and with 1,000,000 names instead (needs
    /// strace and root)
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["only", "systems", "svg", "against", "size", "peers"])]
    pub write_back: bool,
    /// Measure only large and small files, with and without encryption
    #[arg(long, group = "mode")]
    #[arg(conflicts_with_all = ["only", "systems", "svg", "against", "peers"])]
    pub encryption: bool,
    /// Compare the Python package with the C API, and its checkpoints with CephFS, instead
    #[arg(long, group = "mode", conflicts_with_all = ["only", "svg", "against"])]
    pub python: bool,
    /// Measure MPI-IO with each consistency, beside CephFS and MooseFS, instead (needs MPICH and root)
    #[arg(long, group = "mode", conflicts_with_all = ["only", "systems", "svg", "against"])]
    pub mpi: bool,
    /// Measure how long a job waits instead, with and without the buffer in front of moosefs and
    /// cephfs-2+1; --systems also accepts ext4 (needs root) [default: 3 rounds of 256 MiB; quick: 1
    /// of 64 MiB]
    #[arg(long, group = "mode", conflicts_with_all = ["only", "against"])]
    pub job: bool,
    /// The interpreter for --python, with the package and PyTorch [default: python3]
    #[arg(long, value_name = "PROGRAM", requires = "python")]
    pub interpreter: Option<PathBuf>,
    /// Write a flame graph of this benchmark to the --svg file (needs perf and root)
    #[arg(long, value_name = "BENCHMARK", requires = "svg")]
    #[arg(group = "mode", conflicts_with_all = ["quick", "smoke", "only", "systems", "json", "against"])]
    pub profile: Option<String>,
    /// Save the instruction counts as the new baseline
    #[arg(long, requires = "instructions")]
    pub update_baseline: bool,
    /// A directory on the disk to measure [default: the parent of --programs]
    #[arg(long, value_name = "DIRECTORY")]
    pub directory: Option<PathBuf>,
    /// Directory of bbd, bbadm and bbfs [default: this program's directory]
    #[arg(long, value_name = "DIRECTORY")]
    pub programs: Option<PathBuf>,
    /// The client library [default: libbb_capi.so in --programs, or in ../library for target/release].
    /// preload-2+1 uses the libbb_preload.so beside it
    #[arg(long, value_name = "FILE")]
    pub library: Option<PathBuf>,
    /// Also measure another build, as system other-2+1. The directory holds its bbd, bbadm and
    /// libbb_capi.so
    #[arg(long, value_name = "DIRECTORY")]
    pub against: Option<PathBuf>,
}

impl Options {
    /// Fails if an option lacks its mode. The parser lets that pass if another mode is given.
    pub fn check(&self) -> Result<(), String> {
        if !self.instructions && (self.shards || self.rules.is_some() || self.update_baseline) {
            return Err("--shards, --rules and --update-baseline need --instructions".to_owned());
        }
        if !self.python && self.interpreter.is_some() {
            return Err("--interpreter needs --python".to_owned());
        }
        Ok(())
    }

    /// With `--profile`, narrows the run to that benchmark on `burstbay-2+1`, by default for one
    /// round.
    pub fn narrowed(&self) -> Self {
        if self.encryption {
            let only = encryption::BENCHMARKS.map(str::to_owned).to_vec();
            let systems = encryption::SYSTEMS.map(str::to_owned).to_vec();
            return Self { only, systems, ..self.clone() };
        }
        let Some(benchmark) = self.profile.clone() else { return self.clone() };
        let systems = vec![OURS.to_owned()];
        Self { only: vec![benchmark], systems, rounds: self.rounds.or(Some(1)), ..self.clone() }
    }

    /// Returns the number of rounds. It is even when two builds are compared: the build that goes
    /// first in a round writes more slowly, so each must go first equally often.
    pub fn rounds(&self) -> u64 {
        let rounds = self.rounds.unwrap_or(if self.smoke {
            1
        } else if self.quick {
            2
        } else {
            5
        });
        if self.against.is_some() { rounds.next_multiple_of(2) } else { rounds }
    }

    /// Returns the preferred size of a large-transfer benchmark, in bytes.
    pub fn size_wanted(&self) -> u64 {
        let mib = self.size.unwrap_or(if self.smoke {
            8
        } else if self.quick {
            512
        } else {
            1024
        });
        mib << 20
    }

    /// Returns the size below which reads could hit the clients' caches: twice the caches of twice
    /// the clients.
    pub fn size_min(&self) -> u64 {
        2 * 2 * self.clients * READ_CACHE_BYTES
    }

    /// Returns the time limit of benchmarks that count operations.
    pub fn seconds(&self) -> f64 {
        if self.smoke {
            0.2
        } else if self.quick {
            1.5
        } else {
            3.0
        }
    }

    /// Returns the operation limit per rank.
    pub fn ops(&self) -> u64 {
        if self.smoke { 16 } else { 1 << 20 }
    }

    /// Returns the operation limit per rank for one benchmark.
    pub fn ops_of(&self, benchmark: &Benchmark) -> u64 {
        self.ops().min(benchmark.ops_max)
    }

    /// Returns the size of each commit log. A twelfth of a log holds inline data. The data of
    /// `fsync-64` and a round's small files must fit there. Otherwise later rounds would write
    /// device blocks, unlike the first.
    pub fn log_bytes(&self) -> u64 {
        if self.smoke { 64 << 20 } else { 512 << 20 }
    }

    /// Returns whether this run starts a system.
    pub fn wants(&self, system: &str) -> bool {
        if self.cluster.is_some() {
            return false;
        }
        if system == OTHER {
            return self.against.is_some();
        }
        if self.against.is_some() && system == OURS {
            return true;
        }
        if !self.systems.is_empty() {
            return self.systems.iter().any(|name| name == system);
        }
        if system == super::systems::JOB {
            return false;
        }
        if [CEPH, MOOSE, super::systems::DIRECT_MOUNT].contains(&system) {
            return self.metadata || !(self.smoke || self.quick);
        }
        if [PLAIN, PLAIN_MOUNT].contains(&system) {
            return !(self.smoke || self.quick);
        }
        // The short forms keep the system that the goals apply to and its baselines.
        let leave_out: &[&str] = if self.smoke {
            &["burstbay-1+0", "burstbay-4+2", "gluster-2+1", "slow-log-2+1"]
        } else if self.quick {
            &["burstbay-1+0", "burstbay-4+2", "slow-2+1", "slow-log-2+1", "three-2+1"]
        } else {
            &[]
        };
        !leave_out.contains(&system)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use clap::error::ErrorKind;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn rounds(line: &str) -> u64 {
        Line::parse_from(line.split(' ')).options.rounds()
    }

    /// Each mode, with the arguments that it requires.
    const MODES: [&str; 18] = [
        "--instructions",
        "--cluster /directory",
        "--rebuild",
        "--engine",
        "--adhoc",
        "--qos",
        "--transfers",
        "--trace",
        "--listing",
        "--walk",
        "--metadata",
        "--calls",
        "--write-back",
        "--encryption",
        "--python",
        "--mpi",
        "--job",
        "--profile seq-read --svg graph.svg",
    ];

    /// Returns false if the arguments conflict, and panics after any other error.
    fn is_accepted(arguments: &str) -> bool {
        match Line::try_parse_from(format!("bench {arguments}").split(' ')) {
            Ok(line) => line.options.check().is_ok(),
            Err(error) if error.kind() == ErrorKind::ArgumentConflict => false,
            Err(error) => panic!("{arguments}: {error}"),
        }
    }

    /// Returns the modes that accept `option`, separated by spaces.
    fn modes_accepting(option: &str) -> String {
        let modes = MODES.into_iter().filter(|mode| is_accepted(&format!("{mode} {option}")));
        modes.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn modes_exclude_each_other_except_for_two_pairs() {
        let mut accepted_pairs = Vec::new();
        for (index, first) in MODES.into_iter().enumerate() {
            assert!(is_accepted(first), "{first}");
            let pairs = MODES[index + 1..].iter().map(|second| format!("{first} {second}"));
            accepted_pairs.extend(pairs.filter(|pair| is_accepted(pair)));
        }
        assert_eq!(accepted_pairs, ["--listing --walk", "--metadata --calls"]);
    }

    #[test]
    fn modes_reject_options_that_do_not_apply() {
        assert_eq!(modes_accepting("--only seq-read"), "--cluster /directory");
        assert_eq!(modes_accepting("--systems ext4"), "--metadata --calls --python --job");
        // The arguments of `--profile` include `--svg`, which must not be repeated.
        assert_eq!(modes_accepting("--svg plot.svg"), "--cluster /directory --metadata --job");
        assert_eq!(modes_accepting("--against before"), "--qos --metadata --calls");
        for option in ["--shards", "--rules 5", "--update-baseline"] {
            assert_eq!(modes_accepting(option), "--instructions");
        }
        assert_eq!(modes_accepting("--interpreter python3"), "--python");
    }

    #[test]
    fn round_count_is_even_when_comparing_builds() {
        assert_eq!(rounds("bench --rounds 9"), 9);
        assert_eq!(rounds("bench --rounds 9 --against before"), 10);
        assert_eq!(rounds("bench --rounds 8 --against before"), 8);
        assert_eq!(rounds("bench --against before"), 6);
    }
}
