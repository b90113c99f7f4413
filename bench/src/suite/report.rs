//! Summarises each benchmark and system, and writes the JSON report.

use serde_json::{Value, json};

use super::goals::Goal;
use super::sample::Sample;
use super::shares::{Machine, Share};
use super::statistic::Spread;
use super::stores::Store;
use super::systems::{EXT4, REFERENCE};
use super::workloads::{Benchmark, Unit, find};
use crate::limits::Limits;

/// Version of the JSON format.
const VERSION: u32 = 1;

/// The results of one benchmark on one system, over all rounds.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The benchmark.
    pub benchmark: &'static Benchmark,
    /// The system.
    pub system: String,
    /// MB/s or operations per second.
    pub rate: Option<Spread>,
    /// p50, p99 and p99.9, each the median over the rounds.
    pub latency_us: [Option<f64>; 3],
    /// CPU time of the clients and of the servers: seconds per GB, or microseconds per operation.
    pub cpu: Option<(f64, f64)>,
    /// CPU time per GB or operation, as a multiple of the reference's.
    pub cpu_to_reference: Option<Spread>,
    /// Peak memory of any client and of any server, in KiB.
    pub peak_kib: (u64, u64),
    /// The rate as a share of the lowest limit.
    pub share: Option<Share>,
    /// The first error or validation failure.
    pub problem: Option<String>,
}

/// Returns all summaries, in benchmark order.
pub fn summaries(
    benchmarks: &[&'static Benchmark],
    systems: &[(String, Option<super::cluster::Geometry>)],
    machine: &Machine<'_>,
) -> Vec<Summary> {
    let mut all = Vec::new();
    for benchmark in benchmarks {
        for (system, geometry) in systems {
            let tried = |s: &&Sample| s.benchmark == benchmark.name && s.system == *system;
            let samples: Vec<&Sample> = machine.samples.0.iter().filter(tried).collect();
            if samples.is_empty() {
                continue;
            }
            all.push(summary(benchmark, system, *geometry, &samples, machine));
        }
    }
    all
}

fn summary(
    benchmark: &'static Benchmark,
    system: &str,
    geometry: Option<super::cluster::Geometry>,
    samples: &[&Sample],
    machine: &Machine<'_>,
) -> Summary {
    let (name, good) = (benchmark.name, machine.samples);
    let median = |of: &dyn Fn(&Sample) -> Option<f64>| {
        good.spread(name, system, of).map(|spread| spread.median)
    };
    let per = |sample: &Sample, seconds: f64| match benchmark.unit {
        Unit::Bytes => seconds / (sample.work.bytes as f64 / 1e9),
        Unit::Operations => seconds * 1e6 / sample.work.ops as f64,
    };
    let client = median(&|sample| Some(per(sample, sample.client_cpu())));
    let server = median(&|sample| Some(per(sample, sample.server_cpu())));
    let reference_benchmark = match benchmark.unit {
        Unit::Operations => name,
        Unit::Bytes if name.ends_with("write") => "seq-write",
        Unit::Bytes => "seq-read",
    };
    let cpu = |sample: &Sample| per(sample, sample.client_cpu() + sample.server_cpu());
    let by = |round| good.find(round, reference_benchmark, REFERENCE).map(cpu);
    let comparable = (benchmark.unit == Unit::Operations || benchmark.phase.contains("-"))
        && system != REFERENCE;
    let peak = |of: &dyn Fn(&Sample) -> Option<u64>| {
        samples.iter().filter_map(|sample| of(sample)).max().unwrap_or(0)
    };
    let problem = samples.iter().find_map(|sample| {
        let message = sample.error.as_ref().or(sample.violations.first())?;
        Some(format!("round {}: {message}", sample.round + 1))
    });
    Summary {
        benchmark,
        system: system.to_owned(),
        rate: good.rate(name, system),
        latency_us: [0.5, 0.99, 0.999]
            .map(|share| median(&|sample| sample.work.latencies.percentile_us(share))),
        cpu: client.zip(server),
        cpu_to_reference: comparable
            .then(|| good.ratio((name, system), |s| Some(cpu(s)), by))
            .flatten(),
        peak_kib: (
            peak(&|sample| sample.work.peak_kib.iter().copied().max()),
            peak(&|sample| sample.servers.iter().map(|(_, counters)| counters.peak_kib).max()),
        ),
        share: geometry.and_then(|geometry| machine.share(benchmark, system, geometry)),
        problem,
    }
}

/// The parameters of a run, for the JSON report.
pub struct Run<'a> {
    /// `quick`, `full` or `smoke`.
    pub form: &'a str,
    /// Size of a large-transfer benchmark, in bytes.
    pub size: u64,
    /// Number of client processes.
    pub clients: u64,
    /// Whether large transfers are at least twice the size of their readers' caches.
    pub beyond_caches: bool,
    /// Selected systems that are unavailable, with the reasons.
    pub missing: &'a [(String, String)],
    /// Warnings for the reader.
    pub notes: &'a [String],
}

/// Returns the JSON report.
pub fn json(run: &Run<'_>, machine: &Machine<'_>, summaries: &[Summary], goals: &[Goal]) -> Value {
    let sample = |sample: &Sample| find(sample.benchmark).map(|benchmark| sample.json(benchmark));
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    json!({
        "version": VERSION,
        "form": run.form,
        "machine": {
            "cores": machine.cores, "kernel": read("/proc/sys/kernel/osrelease"),
            "congestion_control": read("/proc/sys/net/ipv4/tcp_congestion_control"),
        },
        "size_bytes": run.size,
        "clients": run.clients,
        "beyond_caches": run.beyond_caches,
        "missing": run.missing.iter().map(|(s, why)| json!({ "system": s, "why": why })).collect::<Vec<_>>(),
        "notes": run.notes,
        "limits": machine.limits.iter().map(limits).collect::<Vec<_>>(),
        "samples": machine.samples.0.iter().filter_map(sample).collect::<Vec<_>>(),
        "repeats": machine.repeats.0.iter().filter_map(sample).collect::<Vec<_>>(),
        "summary": summaries.iter().map(summary_json).collect::<Vec<_>>(),
        "goals": goals.iter().map(Goal::json).collect::<Vec<_>>(),
    })
}

fn limits(limits: &Limits) -> Value {
    json!({
        "copy_gbps": limits.copy_gbps, "crc32c_gbps": limits.crc_gbps,
        "seal_2+1_gbps": limits.seal_2_1_gbps, "seal_4+2_gbps": limits.seal_4_2_gbps,
        "tcp_gbps": limits.tcp_gbps, "round_trip_us": limits.round_trip_us,
    })
}

fn spread_json(spread: Option<Spread>) -> Value {
    spread.map_or(Value::Null, |s| json!({ "median": s.median, "min": s.min, "max": s.max }))
}

fn summary_json(summary: &Summary) -> Value {
    let unit = match summary.benchmark.unit {
        Unit::Bytes => ("MB/s", "s/GB"),
        Unit::Operations => ("operations/s", "us/operation"),
    };
    json!({
        "row": summary.benchmark.name, "about": summary.benchmark.about, "system": summary.system,
        "unit": unit.0, "rate": spread_json(summary.rate),
        "latency_us": {
            "p50": summary.latency_us[0], "p99": summary.latency_us[1],
            "p99.9": summary.latency_us[2],
        },
        "cpu_unit": unit.1,
        "client_cpu": summary.cpu.map(|cpu| cpu.0), "server_cpu": summary.cpu.map(|cpu| cpu.1),
        "cpu_to_floor": spread_json(summary.cpu_to_reference),
        "client_peak_kib": summary.peak_kib.0, "server_peak_kib": summary.peak_kib.1,
        "limit": summary.share.as_ref().map(|share| json!({
            "name": share.limit, "value": share.value, "share": spread_json(Some(share.share)),
            "share_of_floor": spread_json(share.of_reference),
        })),
        "problem": summary.problem,
    })
}

/// Formats one line per small-file benchmark: Burstbay's time per file, the BFS calls within it,
/// and the time that the BFS alone takes with an fsync.
pub fn small_files(machine: &Machine<'_>, system: &str) -> String {
    use std::fmt::Write;
    let mut text = format!(
        "{system}, small files: us per file at the benchmark's depth; BFS calls per file and \
         their us; us per file on the BFS alone\n"
    );
    for benchmark in super::workloads::BENCHMARKS
        .iter()
        .filter(|benchmark| benchmark.phase.starts_with("small-"))
    {
        let each = |sample: &Sample| {
            Some(sample.work.seconds * 1e6 * benchmark.depth as f64 / sample.work.ops as f64)
        };
        let bfs = |of: fn((i64, i64)) -> i64| {
            let part = |sample: &Sample| Some(of(sample.bfs?) as f64 / sample.work.ops as f64);
            machine.samples.spread(benchmark.name, system, part)
        };
        let (Some(ours), Some(calls), Some(us)) =
            (machine.samples.spread(benchmark.name, system, each), bfs(|b| b.0), bfs(|b| b.1))
        else {
            continue;
        };
        let alone = machine.samples.spread(benchmark.name, EXT4, each);
        let alone = alone.map_or_else(|| "-".to_owned(), |alone| format!("{:.0}", alone.median));
        let _ = writeln!(
            text,
            "  {:<20} {:>8.0}   {:>4.1} calls {:>8.0}   {alone:>8}",
            benchmark.name, ours.median, calls.median, us.median
        );
    }
    text
}

/// Formats one line per benchmark with this build's ratios to another build, taken within each
/// round.
pub fn builds(
    machine: &Machine<'_>,
    (this, other): (&str, &str),
    benchmarks: &[&'static Benchmark],
) -> String {
    use std::fmt::Write;
    let mut text = format!(
        "{this} to {other}, median (min .. max): rate; CPU of clients and of servers for the same work\n"
    );
    for benchmark in benchmarks {
        let part = |of: &dyn Fn(&Sample) -> f64| {
            let by = |round| machine.samples.find(round, benchmark.name, other).map(of);
            let ratio =
                machine.samples.ratio((benchmark.name, this), |sample| Some(of(sample)), by);
            ratio.map_or_else(|| "-".to_owned(), |ratio| super::table::spread_text(ratio, 2))
        };
        let work = |sample: &Sample| match benchmark.unit {
            Unit::Bytes => sample.work.bytes as f64,
            Unit::Operations => sample.work.ops as f64,
        };
        let _ = writeln!(
            text,
            "  {:<20} {:>20} {:>20} {:>20}",
            benchmark.name,
            part(&|sample| sample.rate(benchmark.unit)),
            part(&|sample| sample.client_cpu() / work(sample)),
            part(&|sample| sample.server_cpu() / work(sample)),
        );
    }
    text
}

/// Formats one line per write benchmark with the servers' and the disk's bytes and flushes.
pub fn devices(machine: &Machine<'_>, system: &str, benchmarks: &[&'static Benchmark]) -> String {
    use std::fmt::Write;
    let mut text = format!(
        "{system}: bytes written per user byte (server processes, devices, logs, disk); flushes \
         per GB (devices, logs, disk)\n"
    );
    type Of = fn(&Sample) -> u64;
    let columns: [Of; 7] = [
        |s| s.servers.iter().map(|(_, counters)| counters.write_bytes).sum(),
        |s| of_stores(s, false, |store| store.write_bytes),
        |s| of_stores(s, true, |store| store.write_bytes),
        |s| s.disk.write_bytes,
        |s| of_stores(s, false, |store| store.flushes),
        |s| of_stores(s, true, |store| store.flushes),
        |s| s.disk.flushes,
    ];
    for benchmark in benchmarks.iter().filter(|benchmark| benchmark.durable) {
        let medians = columns.map(|of| {
            let per_byte = |sample: &Sample| Some(of(sample) as f64 / sample.work.bytes as f64);
            machine.samples.spread(benchmark.name, system, per_byte).map(|spread| spread.median)
        });
        if medians.iter().any(Option::is_none) {
            continue;
        }
        let _ = write!(text, "  {:<20}", benchmark.name);
        for (at, median) in medians.into_iter().flatten().enumerate() {
            let _ = match at {
                0..4 => write!(text, " {median:>6.2}"),
                _ => write!(text, " {:>9.0}", median * 1e9),
            };
        }
        text.push('\n');
    }
    text
}

fn of_stores(sample: &Sample, log: bool, of: fn(&Store) -> u64) -> u64 {
    sample.stores.iter().filter(|store| (store.name == "log") == log).map(of).sum()
}
