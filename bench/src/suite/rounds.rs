//! Runs the rounds. Each round runs every benchmark on every system, interleaved.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Instant;

use super::clock::{self, now};
use super::cluster::Geometry;
use super::goals::OURS;
use super::load::{Loader, Work};
use super::options::Options;
use super::page_cache::drop_cached_files;
use super::profile::Profile;
use super::reference_run::Reference;
use super::sample::{ClusterUsage, Sample};
use super::stores::{self, Store};
use super::system::{Kind, System};
use super::systems::{MOUNT, PLAIN_MOUNT, REFERENCE, Systems};
use super::validation::{Claim, disagreements, violations};
use super::workloads::{Benchmark, RECORD, Ranks, Scope, Unit};
use crate::limits::{self, Limits};
use crate::process::{Counters, DiskCounters, reset_peak};

/// Timeout of one benchmark.
const BENCHMARK_SECONDS: u64 = 240;
/// Time to wait for the space of removed files, if the next benchmark fits without it.
const SPACE_SECONDS: u64 = 4;
/// Time to wait for that space if the next benchmark needs it.
const SPACE_SECONDS_MAX: u64 = 120;
/// Leftover space below 1/16 of a large transfer is ignored.
const LEFTOVER_DIVISOR: u64 = 16;
/// Number of times that disagreeing counters are read again, and the interval.
const RECHECKS: u32 = 3;
const RECHECK_INTERVAL_MS: u64 = 1000;
/// Size of an fsync job's file.
const JOB_BYTES: u64 = 1 << 20;

/// The state and results of a run.
pub struct Runner<'a> {
    /// Command-line options.
    pub options: &'a Options,
    /// Size of a large-transfer benchmark in bytes, summed over all processes.
    pub size: u64,
    /// Device number of the disk.
    pub disk: u64,
    /// The load generator.
    pub loader: &'a Loader,
    /// The reference data path, if it is selected.
    pub reference: Option<Reference>,
    /// The running systems.
    pub systems: Systems,
    /// All measurements.
    pub samples: Vec<Sample>,
    /// Repeated measurements for the memory-growth goal.
    pub repeats: Vec<Sample>,
    /// The name and geometry of every system measured so far.
    pub names: Vec<(String, Option<Geometry>)>,
    /// The machine's limits in each round.
    pub limits: Vec<Limits>,
    /// Warnings for the reader.
    pub notes: Vec<String>,
    /// The perf recording, with `--profile`.
    pub profile: RefCell<Option<Profile>>,
    started: Instant,
    broken: BTreeMap<String, String>,
    /// Systems that may still be reclaiming the space of removed files.
    reclaiming: BTreeSet<String>,
    created: BTreeMap<(String, &'static str), Vec<u64>>,
}

impl<'a> Runner<'a> {
    /// Creates a runner without results.
    pub fn new(
        options: &'a Options,
        size: u64,
        disk: u64,
        loader: &'a Loader,
        systems: Systems,
        reference: Option<Reference>,
    ) -> Self {
        let reference_name = reference.iter().map(|_| (REFERENCE.to_owned(), None));
        let of_systems = systems.all.iter().map(|s| (s.name.clone(), s.geometry()));
        Self {
            options,
            size,
            disk,
            loader,
            names: reference_name.chain(of_systems).collect(),
            reference,
            systems,
            samples: Vec::new(),
            repeats: Vec::new(),
            limits: Vec::new(),
            notes: Vec::new(),
            profile: RefCell::new(None),
            started: now(),
            broken: BTreeMap::new(),
            reclaiming: BTreeSet::new(),
            created: BTreeMap::new(),
        }
    }

    /// Preallocates the files of the `direct` system by writing them, so that no later flush has to
    /// commit the journal.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn prepare(&mut self, benchmarks: &[&'static Benchmark]) -> Result<(), String> {
        let direct = self.systems.all.iter().position(|s| matches!(s.kind, Kind::Direct));
        let Some(index) = direct else { return Ok(()) };
        for benchmark in benchmarks
            .iter()
            .filter(|benchmark| matches!(benchmark.phase, "stream-write" | "fsync"))
        {
            let mut arguments = self.arguments(benchmark, &self.systems.all[index], 0);
            for rank in &mut arguments {
                rank.push("seconds=1e9".to_owned());
                rank.push(format!("ops={}", JOB_BYTES / 4096));
            }
            self.loader.run(&arguments, None, BENCHMARK_SECONDS, || ())?;
        }
        Ok(())
    }

    /// Runs one round.
    ///
    /// # Errors
    /// Fails on an interrupt, or if the machine's limits cannot be measured. A failed benchmark is
    /// recorded in its sample instead.
    pub fn round(&mut self, round: u64, benchmarks: &[&'static Benchmark]) -> Result<(), String> {
        self.report_progress(round, "limits", "", "copy, CRC32C, codec, TCP");
        self.limits.push(limits::measure(self.options.smoke).map_err(|error| error.to_string())?);
        let mut groups: Vec<(&str, Vec<&'static Benchmark>)> = Vec::new();
        for benchmark in benchmarks {
            match groups.last_mut().filter(|(root, _)| *root == root_of(benchmark)) {
                Some((_, group)) => group.push(benchmark),
                None => groups.push((root_of(benchmark), vec![benchmark])),
            }
        }
        for (root, group) in groups {
            for benchmark in &group {
                self.run_reference(round, benchmark)?;
                let count = self.systems.all.len();
                for i in 0..count {
                    // A different system goes first in each round.
                    let index = (i + usize::try_from(round).unwrap_or(0)) % count;
                    self.run_benchmark(round, benchmark, index)?;
                }
            }
            // Clean up in the last round too. Otherwise its later benchmarks would run with more
            // leftovers.
            let left_files = group.iter().any(|benchmark| benchmark.scope != Scope::Reference);
            if self.options.rounds() > 1 && left_files {
                self.remove(round, root)?;
            }
        }
        Ok(())
    }

    /// Runs one round of the write benchmarks on the slow-server systems.
    ///
    /// # Errors
    /// Fails on an interrupt.
    pub fn slow_round(
        &mut self,
        round: u64,
        benchmarks: &[&'static Benchmark],
    ) -> Result<(), String> {
        for benchmark in
            benchmarks.iter().copied().filter(|benchmark| benchmark.phase == "stream-write")
        {
            let count = self.systems.all.len();
            for i in 0..count {
                let index = (i + usize::try_from(round).unwrap_or(0)) % count;
                self.run_benchmark(round, benchmark, index)?;
            }
            self.remove(round, benchmark.name)?;
        }
        Ok(())
    }

    /// Repeats the large write benchmarks on `burstbay-2+1`, to measure memory growth.
    ///
    /// # Errors
    /// Fails on an interrupt.
    pub fn repeat(&mut self, times: u64) -> Result<(), String> {
        let index = self.systems.all.iter().position(|system| system.name == OURS);
        let Some(index) = index else { return Ok(()) };
        for benchmark in
            ["shared-write", "seq-write"].into_iter().filter_map(super::workloads::find)
        {
            let kept = self.samples.len();
            // A run with a single round has not removed its files.
            self.remove(0, benchmark.name)?;
            for round in 0..times {
                self.run_benchmark(round, benchmark, index)?;
                self.remove(round, benchmark.name)?;
            }
            self.repeats.extend(self.samples.drain(kept..));
        }
        Ok(())
    }

    /// Stops the running systems and starts others.
    ///
    /// # Errors
    /// Fails if the new systems do not start.
    pub fn replace_systems(
        &mut self,
        systems: impl FnOnce() -> Result<Systems, String>,
    ) -> Result<(), String> {
        let missing = std::mem::take(&mut self.systems.missing);
        self.systems.all.clear();
        self.reclaiming.clear();
        self.systems = systems()?;
        self.systems.missing.extend(missing);
        self.names.extend(self.systems.all.iter().map(|s| (s.name.clone(), s.geometry())));
        Ok(())
    }

    fn report_progress(&self, round: u64, benchmark: &str, system: &str, what: &str) {
        let seconds = self.started.elapsed().as_secs();
        let of = self.options.rounds();
        super::output::progress(&format!(
            "[{seconds:>4} s] round {}/{of}  {benchmark:<20} {system:<14} {what}",
            round + 1
        ));
    }

    fn run_reference(&mut self, round: u64, benchmark: &'static Benchmark) -> Result<(), String> {
        let before = DiskCounters::of(self.disk);
        let Some(outcome) =
            self.reference.as_ref().and_then(|reference| reference.run(benchmark, self.options))
        else {
            return Ok(());
        };
        let disk = DiskCounters::of(self.disk).since(&before);
        clock::check()?;
        let (work, servers, error) = match outcome {
            Ok((work, servers)) => (work, servers, None),
            Err(error) => (Work::default(), Vec::new(), Some(error)),
        };
        // The reference must store large writes as 2+1 and small writes as two copies.
        let copies = Geometry { data: 1, parity: 1 };
        let geometry =
            if benchmark.unit == Unit::Bytes { Geometry { data: 2, parity: 1 } } else { copies };
        let claim = Claim {
            geometry,
            user_bytes: work.bytes,
            written_bytes: servers.iter().map(|(_, counters)| counters.write_bytes).sum(),
            usage: None,
            left_bytes: 0,
            left_blocks: 0,
            full_groups: false,
        };
        let violations = if benchmark.durable { violations(&claim) } else { Vec::new() };
        let known = Sample::of(round, benchmark.name, REFERENCE);
        let sample = Sample { work, servers, disk, error, violations, ..known };
        self.record(benchmark, sample);
        Ok(())
    }

    fn record(&mut self, benchmark: &Benchmark, sample: Sample) {
        let what = match &sample.error {
            Some(error) => format!("FAILED: {error}"),
            None => {
                let rate = sample.rate(benchmark.unit);
                let unit = if benchmark.unit == Unit::Bytes { "MB/s" } else { "op/s" };
                let p50 =
                    sample.p50_us().map_or_else(String::new, |us| format!(", p50 {us:.0} us"));
                let violations = sample.violations.join("; ");
                let violations = if violations.is_empty() {
                    violations
                } else {
                    format!("  INVALID: {violations}")
                };
                format!("{rate:>9.0} {unit}{p50}{violations}")
            }
        };
        self.report_progress(sample.round, benchmark.name, &sample.system, &what);
        self.samples.push(sample);
    }

    fn run_benchmark(
        &mut self,
        round: u64,
        benchmark: &'static Benchmark,
        index: usize,
    ) -> Result<(), String> {
        // Killing a server and waiting for the cluster to recover takes half a minute.
        let skip = benchmark.degraded && self.options.quick && round > 0;
        let system = &self.systems.all[index];
        // A quick run has time for only the large transfers on the mount and the preload library.
        let is_extra = self.options.quick
            && self.options.only.is_empty()
            && system.is_burstbay_by_posix()
            && benchmark.unit != Unit::Bytes;
        if skip || is_extra || !system.supports(benchmark) {
            return Ok(());
        }
        let name = self.systems.all[index].name.clone();
        let mut sample = Sample::of(round, benchmark.name, &name);
        let needed = benchmark.needs.is_none_or(|needs| {
            self.samples.iter().any(|s| {
                s.round == round && s.benchmark == needs && s.system == name && s.error.is_none()
            })
        });
        let outcome = if let Some(why) = self.broken.get(&name) {
            Err(why.clone())
        } else if !needed {
            Err(format!("{} failed", benchmark.needs.unwrap_or_default()))
        } else if benchmark.degraded {
            self.degraded(benchmark, index, &mut sample)
        } else {
            self.measure(benchmark, index, &mut sample)
        };
        clock::check()?;
        sample.error = outcome.err();
        self.created.insert((name, benchmark.name), sample.work.ops_of_ranks.clone());
        self.record(benchmark, sample);
        Ok(())
    }

    /// Runs a benchmark with one server killed. A cluster that does not recover is excluded from
    /// then on.
    fn degraded(
        &mut self,
        benchmark: &'static Benchmark,
        index: usize,
        sample: &mut Sample,
    ) -> Result<(), String> {
        let change =
            |runner: &mut Self, what: fn(&mut super::cluster::Cluster) -> Result<(), String>| {
                let system = &mut runner.systems.all[index];
                let Kind::Burstbay(cluster) = &mut system.kind else { return Ok(()) };
                let outcome = what(cluster);
                if let Err(error) = &outcome {
                    runner.broken.insert(system.name.clone(), error.clone());
                }
                outcome
            };
        let killed = now();
        change(self, super::cluster::Cluster::kill_one)?;
        self.report_progress(
            sample.round,
            benchmark.name,
            &sample.system,
            &took("killed a server; failure detected", killed),
        );
        let outcome = self.measure(benchmark, index, sample);
        let started = now();
        change(self, super::cluster::Cluster::restart_killed)?;
        self.report_progress(
            sample.round,
            benchmark.name,
            &sample.system,
            &took("restarted the server; cluster healthy", started),
        );
        outcome
    }

    fn measure(
        &self,
        benchmark: &'static Benchmark,
        index: usize,
        sample: &mut Sample,
    ) -> Result<(), String> {
        let system = &self.systems.all[index];
        if !benchmark.durable {
            drop_page_cache(system);
        }
        let pids = system.pids();
        let mut snapshots: Vec<Result<Snapshot, String>> = Vec::new();
        pids.iter().for_each(|(_, pid)| reset_peak(*pid));
        let arguments = self.arguments(benchmark, system, sample.round);
        let work = self.loader_of(system).run(
            &arguments,
            system.configuration(),
            BENCHMARK_SECONDS,
            || {
                snapshots.push(Snapshot::of(system, &pids, self.disk));
                if let Some(profile) = &mut *self.profile.borrow_mut() {
                    profile.toggle(benchmark.name);
                }
            },
        )?;
        let mut snapshots = snapshots.into_iter();
        let (Some(before), Some(after)) = (snapshots.next(), snapshots.next()) else {
            return Err("the counters were not read".to_owned());
        };
        let (before, after) = (before?, after?);
        (sample.servers, sample.stores) = after.written_since(&before, &pids);
        sample.disk = after.disk.since(&before.disk);
        sample.work = work;
        let reclaimed = !self.reclaiming.contains(&system.name);
        let left = |of: fn(&ClusterUsage) -> i64| {
            u64::try_from(before.placed.as_ref().map_or(0, of)).unwrap_or(0)
        };
        let change = after.placed.zip(before.placed).map(|(after, before)| after.since(&before));
        sample.usage = change.filter(|_| reclaimed);
        sample.bfs = change.map(|change| (change.bfs_calls, change.bfs_us));
        if benchmark.durable
            && let Some(geometry) = system.geometry()
        {
            let written = sample.servers.iter().map(|(_, counters)| counters.write_bytes).sum();
            sample.violations = violations(&Claim {
                geometry,
                user_bytes: sample.work.bytes,
                written_bytes: written,
                usage: sample.usage,
                left_bytes: left(|placed| placed.used_bytes).min(self.size / LEFTOVER_DIVISOR),
                left_blocks: left(|placed| placed.blocks),
                full_groups: matches!(benchmark.phase, "stream-write" | "shared-write")
                    && !self.options.smoke,
            });
            let created = if benchmark.phase == "small-create" { sample.work.ops } else { 0 };
            let mut differ = disagreements(&sample.servers, &sample.stores, created);
            for _ in 0..RECHECKS {
                if differ.is_empty() {
                    break;
                }
                // The kernel counts submitted writes and servers count completed ones. A slow
                // device may still have many in flight that the benchmark did not wait for.
                clock::pause(RECHECK_INTERVAL_MS);
                let later = Snapshot::of(system, &pids, self.disk)?;
                let (servers, stores) = later.written_since(&before, &pids);
                differ = disagreements(&servers, &stores, created);
            }
            sample.violations.extend(differ);
        }
        Ok(())
    }

    fn loader_of<'s>(&'s self, system: &'s System) -> &'s Loader {
        system.loader.as_ref().unwrap_or(self.loader)
    }

    /// Returns the arguments of each process of a benchmark.
    fn arguments(&self, benchmark: &Benchmark, system: &System, round: u64) -> Vec<Vec<String>> {
        let clients = self.options.clients;
        let ranks = match benchmark.ranks {
            Ranks::One => 1,
            Ranks::All => clients,
            Ranks::Double => 2 * clients,
        };
        let each = self.size / clients;
        let bytes = match benchmark.phase {
            "shared-write" | "shared-read" => each / RECORD * RECORD,
            "fsync" => JOB_BYTES,
            _ => each >> 20 << 20,
        };
        let of_rank = |rank: u64| {
            let created = benchmark.needs.and_then(|needs| {
                let created = self.created.get(&(system.name.clone(), needs))?;
                created.get(usize::try_from(rank).ok()?).copied()
            });
            // Use exactly the files that were created.
            let ops = match benchmark.phase {
                "small-stat" | "small-read" | "small-unlink" => created.unwrap_or(0),
                _ => self.options.ops_of(benchmark),
            };
            let seconds =
                if benchmark.phase == "small-unlink" { 1e9 } else { self.options.seconds() };
            vec![
                benchmark.phase.to_owned(),
                format!("path={}", system.path),
                format!("rank={rank}"),
                format!("ranks={ranks}"),
                format!("bytes={bytes}"),
                format!("len={}", benchmark.len),
                format!("ops={ops}"),
                format!("seconds={seconds}"),
                format!("depth={}", (benchmark.depth / ranks).max(1)),
                format!("shift={}", benchmark.shift),
                format!("writers={clients}"),
                format!("seed={}", round + 1),
                format!("direct={}", u8::from(matches!(system.kind, Kind::Direct))),
                format!("malloc={}", u8::from(benchmark.malloc)),
                // The C API's close makes written data durable. POSIX programs need an fsync.
                format!("durable={}", u8::from(!system.uses_c_api())),
            ]
            .into_iter()
            .chain(benchmark.deterministic.then(|| "placement=DETERMINISTIC".to_owned()))
            .collect()
        };
        (0..ranks).map(of_rank).collect()
    }

    /// Removes the files of a group of benchmarks, and waits until their space is free.
    fn remove(&mut self, round: u64, root: &'static str) -> Result<(), String> {
        let benchmark = Benchmark {
            phase: "remove",
            depth: 64,
            ranks: Ranks::All,
            ..super::workloads::BENCHMARKS[0]
        };
        for index in 0..self.systems.all.len() {
            let system = &self.systems.all[index];
            if matches!(system.kind, Kind::Direct) || self.broken.contains_key(&system.name) {
                continue;
            }
            let arguments = self.arguments(&benchmark, system, round);
            let loader = self.loader_of(system);
            let outcome = loader.run(&arguments, system.configuration(), BENCHMARK_SECONDS, || ());
            clock::check()?;
            if let Err(error) = outcome {
                let note = format!("{}: cannot remove the files of {root}: {error}", system.name);
                super::output::progress(&format!("bench: {note}"));
                self.notes.push(note);
                continue;
            }
            self.wait_for_space(round, index)?;
        }
        Ok(())
    }

    /// Waits for space reclamation, which would otherwise distort the next benchmark's space
    /// accounting.
    fn wait_for_space(&mut self, round: u64, index: usize) -> Result<(), String> {
        let system = &self.systems.all[index];
        let Kind::Burstbay(cluster) = &system.kind else { return Ok(()) };
        let start = now();
        let limit = if self.options.smoke { 0 } else { SPACE_SECONDS };
        let small = self.size / LEFTOVER_DIVISOR;
        let half = cluster.shape.capacity_bytes() / 2;
        let mut left = 0;
        let waited = clock::wait("space reclamation", SPACE_SECONDS_MAX, || {
            left = u64::try_from(ClusterUsage::of(&cluster.status()?).used_bytes).unwrap_or(0);
            Ok(left < small || left < half && start.elapsed().as_secs() >= limit)
        });
        clock::check()?;
        if let Err(error) = waited {
            let note = format!(
                "round {}, {}: {} MiB still in use: {error}",
                round + 1,
                system.name,
                left >> 20
            );
            super::output::progress(&format!("bench: {note}"));
            self.notes.push(note);
        }
        let name = system.name.clone();
        if left < small {
            self.reclaiming.remove(&name)
        } else {
            self.reclaiming.insert(name)
        };
        Ok(())
    }
}

fn took(what: &str, since: Instant) -> String {
    format!("{what} after {:.1} s", since.elapsed().as_secs_f64())
}

fn root_of(benchmark: &'static Benchmark) -> &'static str {
    let mut benchmark = benchmark;
    let mut seen = BTreeSet::new();
    while let Some(needs) =
        benchmark.needs.and_then(super::workloads::find).filter(|n| seen.insert(n.name))
    {
        benchmark = needs;
    }
    benchmark.name
}

/// A snapshot of all counters.
struct Snapshot {
    servers: Vec<Counters>,
    disk: DiskCounters,
    stores: Vec<Store>,
    placed: Option<ClusterUsage>,
}

impl Snapshot {
    fn of(system: &System, pids: &[(String, u32)], disk: u64) -> Result<Self, String> {
        let (stores, placed) = match &system.kind {
            Kind::Burstbay(cluster) => {
                let status = cluster.status()?;
                (
                    stores::stores(&status, |at| cluster.process_at(at)),
                    Some(ClusterUsage::of(&status)),
                )
            }
            _ => (Vec::new(), None),
        };
        let servers = pids.iter().map(|(_, pid)| Counters::of(*pid)).collect();
        Ok(Self { servers, disk: DiskCounters::of(disk), stores, placed })
    }

    /// Returns the change since `before` in each process's kernel counters and in the servers'
    /// device counters.
    fn written_since(
        &self,
        before: &Self,
        pids: &[(String, u32)],
    ) -> (Vec<(String, Counters)>, Vec<Store>) {
        let counters = self.servers.iter().zip(&before.servers).map(|(a, b)| a.since(b));
        let servers = pids.iter().map(|(name, _)| name.clone()).zip(counters).collect();
        (servers, stores::since(&self.stores, &before.stores))
    }
}

/// Drops a system's files from the page cache, so that its reads come from the device as Burstbay's
/// do.
fn drop_page_cache(system: &System) {
    match &system.kind {
        Kind::Plain | Kind::Direct => drop_cached_files(Path::new(&system.path)),
        Kind::Burstbay(cluster) => {
            drop_cached_files(Path::new(cluster.work.trim_start_matches("ime://")));
            if [MOUNT, PLAIN_MOUNT].contains(&system.name.as_str()) {
                drop_cached_files(Path::new(&system.path));
            }
        }
        Kind::Existing(_) => {}
        Kind::Peer(peer) => {
            drop_cached_files(&peer.work());
            peer.chunk_directories().iter().for_each(|path| drop_cached_files(path));
        }
        Kind::Gluster(gluster) => {
            drop_cached_files(&gluster.mount);
            for path in gluster.bricks() {
                drop_cached_files(&path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmarks_that_share_files_are_adjacent() {
        // A group's files are removed when the group ends.
        let mut roots: Vec<&str> =
            super::super::workloads::BENCHMARKS.iter().map(root_of).collect();
        roots.dedup();
        let each: BTreeSet<&str> = roots.iter().copied().collect();
        assert_eq!(roots.len(), each.len(), "{roots:?}");
    }
}
