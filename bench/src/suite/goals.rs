//! The performance goals, and their results in a run.

use serde_json::{Value, json};

use super::peers::MOOSE;
use super::sample::Sample;
use super::shares::Machine;
use super::statistic::{Samples, Spread, spread};
use super::systems::{
    DIRECT, DIRECT_MOUNT, EXT4, GLUSTER, JOB, MOUNT, PRELOAD, REFERENCE, SLOW, THREE,
};
use super::workloads;
use crate::process::Counters;

/// The system that the goals apply to.
pub const OURS: &str = "burstbay-2+1";
/// The share of the reference data path's speed that goals 2b, 4a and 4c require.
const REFERENCE_SHARE: f64 = 0.9;

/// A goal's threshold.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Bound {
    /// A lower bound.
    AtLeast(f64),
    /// An upper bound.
    AtMost(f64),
    /// No threshold. The line gives context, such as the ratio that the reference or the disk alone
    /// reaches.
    None,
}

/// A goal and its result.
#[derive(Clone, Debug)]
pub struct Goal {
    /// The goal's number in targets.md.
    pub number: &'static str,
    /// Description.
    pub text: &'static str,
    /// Threshold.
    pub bound: Bound,
    /// The result, or `None` if this run did not measure it.
    pub measured: Option<Spread>,
}

impl Goal {
    /// Returns whether the median is within the bound, or `None` if there is no result or no bound.
    pub fn met(&self) -> Option<bool> {
        let median = self.measured?.median;
        match self.bound {
            Bound::AtLeast(bound) => Some(median >= bound),
            Bound::AtMost(bound) => Some(median <= bound),
            Bound::None => None,
        }
    }

    /// Returns the result as text.
    pub fn verdict(&self) -> &'static str {
        match self.met() {
            Some(true) => "met",
            Some(false) => "NOT MET",
            None if self.measured.is_some() => "no goal",
            None => "not measured",
        }
    }

    /// Returns the goal's entry in the JSON report.
    pub fn json(&self) -> Value {
        let (kind, bound) = match self.bound {
            Bound::AtLeast(bound) => ("at least", Some(bound)),
            Bound::AtMost(bound) => ("at most", Some(bound)),
            Bound::None => ("none", None),
        };
        json!({
            "number": self.number, "text": self.text, "bound": bound, "kind": kind,
            "median": self.measured.map(|m| m.median), "min": self.measured.map(|m| m.min),
            "max": self.measured.map(|m| m.max), "verdict": self.verdict(),
        })
    }
}

pub(super) fn rate(sample: &Sample) -> Option<f64> {
    Some(sample.rate(workloads::find(sample.benchmark)?.unit))
}

pub(super) fn cpu(sample: &Sample) -> Option<f64> {
    Some(sample.cpu_per_gb())
}

/// Evaluates all goals.
pub fn goals(machine: &Machine<'_>) -> Vec<Goal> {
    let all = &machine.samples;
    let rates_of = |ours: &str, a: &str, benchmark: &'static str, system: &'static str| {
        let by = |round| all.find(round, benchmark, system).and_then(rate);
        all.ratio((a, ours), rate, by)
    };
    let rates = |a: &str, benchmark, system| rates_of(OURS, a, benchmark, system);
    let against = |benchmark, system, baseline| rates_of(system, benchmark, benchmark, baseline);
    let cpu_to_reference = |benchmark: &str| {
        let by = |round| all.find(round, "seq-write", REFERENCE).and_then(cpu);
        all.ratio((benchmark, OURS), cpu, by)
    };
    // The ratio if only the disk took time. With 2+1 it writes three bytes for every two.
    let disk_to_gluster = |benchmark: &'static str| {
        let two_thirds = |sample: &Sample| Some(rate(sample)? * 2.0 / 3.0);
        let by = |round| all.find(round, benchmark, GLUSTER).and_then(rate);
        all.ratio(("seq-write", DIRECT), two_thirds, by)
    };
    // The reference's p50, divided by the device's p50 plus `trips` round trips.
    let reference_latency = |benchmark: &'static str, trips: f64| {
        let by = |round| {
            let device = all.find(round, benchmark, DIRECT)?.p50_us()?;
            Some(device + trips * machine.limits(round)?.round_trip_us)
        };
        all.ratio((benchmark, REFERENCE), Sample::p50_us, by)
    };
    // Speed is the inverse of latency, so the reference's p50 is the numerator.
    let speed_to_reference = |benchmark: &'static str| {
        all.ratio((benchmark, REFERENCE), Sample::p50_us, |round| {
            all.find(round, benchmark, OURS)?.p50_us()
        })
    };
    let goal = |number, text, bound, measured| Goal { number, text, bound, measured };
    let (least, most) = (Bound::AtLeast, Bound::AtMost);
    vec![
        goal(
            "1a",
            "shared writes / sequential writes",
            least(0.95),
            rates("shared-write", "seq-write", OURS),
        ),
        goal(
            "1b",
            "shared reads / sequential reads",
            least(0.8),
            rates("shared-read", "seq-read", OURS),
        ),
        goal(
            "1c",
            "shared reads, ranks shifted by one / sequential reads",
            least(0.8),
            rates("shared-read-shifted", "seq-read", OURS),
        ),
        goal(
            "1d",
            "shared / sequential reads, both with twice the readers",
            least(0.8),
            rates("shared-read-double", "seq-read-double", OURS),
        ),
        goal(
            "1dh",
            "shared reads with twice the readers / sequential reads",
            Bound::None,
            rates("shared-read-double", "seq-read", OURS),
        ),
        goal(
            "2a",
            "sequential writes / reference",
            least(0.6),
            rates("seq-write", "seq-write", REFERENCE),
        ),
        goal(
            "2b",
            "sequential reads / reference",
            least(REFERENCE_SHARE),
            rates("seq-read", "seq-read", REFERENCE),
        ),
        goal(
            "2bf",
            "reference: sequential reads / direct reads",
            Bound::None,
            rates_of(REFERENCE, "seq-read", "seq-read", DIRECT),
        ),
        goal(
            "2c",
            "sequential writes / GlusterFS",
            least(5.0),
            rates("seq-write", "seq-write", GLUSTER),
        ),
        goal(
            "2cf",
            "reference: sequential writes / GlusterFS",
            Bound::None,
            rates_of(REFERENCE, "seq-write", "seq-write", GLUSTER),
        ),
        goal(
            "2cd",
            "disk alone: sequential writes / GlusterFS",
            Bound::None,
            disk_to_gluster("seq-write"),
        ),
        goal(
            "2d",
            "shared writes / GlusterFS",
            least(12.0),
            rates("shared-write", "shared-write", GLUSTER),
        ),
        goal(
            "2dd",
            "disk alone: shared writes / GlusterFS",
            Bound::None,
            disk_to_gluster("shared-write"),
        ),
        goal("3a", "CPU per GB written / reference", most(1.5), cpu_to_reference("seq-write")),
        goal(
            "3b",
            "CPU per GB of shared writes / reference",
            most(1.7),
            cpu_to_reference("shared-write"),
        ),
        goal(
            "4a",
            "4 KiB read p50: reference / Burstbay",
            least(REFERENCE_SHARE),
            speed_to_reference("rand-read-1"),
        ),
        goal(
            "4af",
            "reference: p50 / (device + 1.5 round trips)",
            Bound::None,
            reference_latency("rand-read-1", 1.5),
        ),
        goal(
            "4b",
            "4 KiB reads, queue depth 64 / direct",
            least(0.5),
            rates("rand-read-64", "rand-read-64", DIRECT),
        ),
        goal(
            "4bf",
            "reference: 4 KiB reads, queue depth 64 / direct",
            Bound::None,
            rates_of(REFERENCE, "rand-read-64", "rand-read-64", DIRECT),
        ),
        goal(
            "4c",
            "4 KiB write and fsync p50: reference / Burstbay",
            least(REFERENCE_SHARE),
            speed_to_reference("fsync-1"),
        ),
        goal(
            "4cf",
            "reference: p50 / (device + 3 round trips)",
            Bound::None,
            reference_latency("fsync-1", 3.0),
        ),
        goal(
            "4d",
            "4 KiB write and fsync, 64 jobs / O_DIRECT and fdatasync",
            least(0.3),
            rates("fsync-64", "fsync-64", DIRECT),
        ),
        goal(
            "4df",
            "reference: 64 fsync jobs / O_DIRECT and fdatasync",
            Bound::None,
            rates_of(REFERENCE, "fsync-64", "fsync-64", DIRECT),
        ),
        goal(
            "4e",
            "4 KiB write and fsync, 64 jobs / GlusterFS",
            least(10.0),
            rates("fsync-64", "fsync-64", GLUSTER),
        ),
        goal(
            "5",
            "degraded / healthy sequential reads",
            least(0.8),
            rates("seq-read-degraded", "seq-read", OURS),
        ),
        goal(
            "6",
            "one server's devices ten times slower / three servers",
            least(0.8),
            all.ratio(("seq-write", SLOW), rate, |round| {
                all.find(round, "seq-write", THREE).and_then(rate)
            }),
        ),
        goal(
            "7",
            "small files per second / BFS with fsync",
            least(1.0),
            rates("small-create", "small-create", EXT4),
        ),
        goal(
            "7f",
            "reference: small files per second / BFS with fsync",
            Bound::None,
            rates_of(REFERENCE, "small-create", "small-create", EXT4),
        ),
        goal(
            "7fs",
            "reference, files spread over servers / BFS with fsync",
            Bound::None,
            rates_of(REFERENCE, "small-create-spread", "small-create", EXT4),
        ),
        goal(
            "8a",
            "bytes of metadata per additional fragment and copy",
            most(64.0),
            bytes_per_fragment(machine),
        ),
        goal("8b", "peak server memory, last run / second run", most(1.05), growth(machine)),
        goal(
            "9a",
            "sequential writes: preload / C API",
            least(0.9),
            against("seq-write", PRELOAD, OURS),
        ),
        goal(
            "9b",
            "shared writes: preload / C API",
            least(0.9),
            against("shared-write", PRELOAD, OURS),
        ),
        goal(
            "9c",
            "sequential writes: mount / C API",
            least(0.7),
            against("seq-write", MOUNT, OURS),
        ),
        goal(
            "9cg",
            "sequential writes: mount / GlusterFS",
            Bound::None,
            against("seq-write", MOUNT, GLUSTER),
        ),
        goal(
            "9d",
            "shared writes: mount / C API",
            least(0.5),
            against("shared-write", MOUNT, OURS),
        ),
        goal(
            "9dg",
            "shared writes: mount / GlusterFS",
            Bound::None,
            against("shared-write", MOUNT, GLUSTER),
        ),
        goal(
            "9e",
            "sequential reads: mount / C API",
            least(0.85),
            against("seq-read", MOUNT, OURS),
        ),
        goal("9f", "shared reads: mount / C API", least(0.85), against("shared-read", MOUNT, OURS)),
        goal(
            "9g",
            "sequential reads: mount / MooseFS",
            least(2.5),
            against("seq-read", MOUNT, MOOSE),
        ),
        goal(
            "9h",
            "mount: shared writes / sequential writes",
            least(0.9),
            rates_of(MOUNT, "shared-write", "seq-write", MOUNT),
        ),
        goal(
            "9i",
            "mount: mmap / sequential reads",
            least(0.8),
            rates_of(MOUNT, "seq-read-mmap", "seq-read", MOUNT),
        ),
        goal(
            "9j",
            "sequential writes: job / preload",
            least(0.8),
            against("seq-write", JOB, PRELOAD),
        ),
        goal(
            "9k",
            "shared writes: job / preload",
            least(0.8),
            against("shared-write", JOB, PRELOAD),
        ),
        goal(
            "9l",
            "small creates: job / preload",
            least(0.8),
            against("small-create", JOB, PRELOAD),
        ),
        goal(
            "9m",
            "sequential reads: job / preload",
            least(0.7),
            against("seq-read", JOB, PRELOAD),
        ),
        goal("9n", "shared reads: job / preload", least(0.7), against("shared-read", JOB, PRELOAD)),
        goal("9o", "small reads: job / preload", least(0.7), against("small-read", JOB, PRELOAD)),
        goal(
            "9ed",
            "as 9e, without the page cache",
            Bound::None,
            against("seq-read", DIRECT_MOUNT, OURS),
        ),
        goal(
            "9fd",
            "as 9f, without the page cache",
            Bound::None,
            against("shared-read", DIRECT_MOUNT, OURS),
        ),
        goal(
            "9gd",
            "as 9g, without the page cache",
            Bound::None,
            against("seq-read", DIRECT_MOUNT, MOOSE),
        ),
    ]
}

/// Returns the metadata bytes per additional fragment and replica. It compares a shared write with
/// a sequential write of the same size, which has the same parity groups.
fn bytes_per_fragment(machine: &Machine<'_>) -> Option<Spread> {
    machine.samples.spread("shared-write", OURS, |sample| {
        let shared = sample.usage?;
        let sequential = machine.samples.find(sample.round, "seq-write", OURS)?.usage?;
        let more = shared.since(&sequential);
        let copies = 1.0 + shared.parity as f64;
        // A negative difference means that metadata of earlier benchmarks expired during this one.
        (more.fragments > 0 && more.metadata_bytes > 0)
            .then(|| more.metadata_bytes as f64 / (more.fragments as f64 * copies))
    })
}

/// Returns the largest growth of a server's peak memory in any benchmark, from the second run (when
/// all caches have filled) to the last. It uses the rounds, or the repetitions if there are too few
/// rounds. Memory that was in use when a benchmark began does not count as growth.
fn growth(machine: &Machine<'_>) -> Option<Spread> {
    spread(&[peak_growth(machine.samples).or_else(|| peak_growth(machine.repeats))?])
}

fn peak_growth(samples: Samples<'_>) -> Option<f64> {
    let last = samples.0.iter().map(|sample| sample.round).max().filter(|last| *last >= 2)?;
    let most = |round, benchmark: &str, kib: fn(&Counters) -> u64| {
        let sample = samples.find(round, benchmark, OURS)?;
        let most = sample.servers.iter().map(|(_, counters)| kib(counters)).max()?;
        (most > 0).then_some(most as f64)
    };
    let of = |benchmark: &workloads::Benchmark| {
        let before = most(1, benchmark.name, |counters| counters.peak_kib)?;
        let began = most(last, benchmark.name, |counters| counters.initial_kib)?;
        Some(most(last, benchmark.name, |counters| counters.peak_kib)? / before.max(began))
    };
    workloads::BENCHMARKS.iter().filter_map(of).reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmeasured_goal_is_neither_met_nor_missed() {
        let spread = |median| Some(Spread { median, min: 0.0, max: 9.0 });
        let goal = |bound, measured| Goal { number: "0", text: "", bound, measured };
        assert_eq!(goal(Bound::AtLeast(0.9), None).met(), None);
        assert_eq!(goal(Bound::AtLeast(0.9), spread(0.9)).met(), Some(true));
        assert_eq!(goal(Bound::AtLeast(0.9), spread(0.89)).met(), Some(false));
        assert_eq!(goal(Bound::AtMost(1.5), spread(1.6)).verdict(), "NOT MET");
        assert_eq!(goal(Bound::None, spread(0.1)).met(), None);
        let none = super::super::statistic::Samples(&[]);
        let machine = Machine { samples: none, repeats: none, limits: &[], cores: 2.0 };
        assert!(goals(&machine).iter().all(|goal| goal.met().is_none()));
    }

    #[test]
    fn goals_2b_4a_and_4c_are_shares_of_the_reference() {
        // A histogram bucket is 1/32 of an octave, so 32 buckets double the latency.
        let sample = |benchmark, system, seconds, bucket: u64| {
            let mut sample = Sample::of(0, benchmark, system);
            (sample.work.bytes, sample.work.seconds) = (1 << 20, seconds);
            sample.work.latencies.add(&json!([[bucket, 1]])).unwrap();
            sample
        };
        let pair =
            |benchmark| [sample(benchmark, REFERENCE, 1.0, 320), sample(benchmark, OURS, 2.0, 352)];
        let samples = ["seq-read", "rand-read-1", "fsync-1"].map(pair).concat();
        let machine =
            Machine { samples: Samples(&samples), repeats: Samples(&[]), limits: &[], cores: 2.0 };
        let goals = goals(&machine);
        for number in ["2b", "4a", "4c"] {
            let goal = goals.iter().find(|goal| goal.number == number).unwrap();
            assert!((goal.measured.unwrap().median - 0.5).abs() < 1e-9, "{goal:?}");
            assert_eq!((goal.bound, goal.met()), (Bound::AtLeast(0.9), Some(false)));
        }
    }

    #[test]
    fn memory_left_by_other_benchmarks_is_not_growth() {
        let grown_with = |began_kib, peak_kib| {
            let samples: Vec<Sample> = [(1, 100, 50), (2, peak_kib, began_kib)]
                .map(|(round, peak_kib, began_kib)| {
                    let counters =
                        Counters { peak_kib, initial_kib: began_kib, ..Counters::default() };
                    let servers = vec![("server1".to_owned(), counters)];
                    Sample { servers, ..Sample::of(round, "seq-write", OURS) }
                })
                .into();
            peak_growth(Samples(&samples))
        };
        assert_eq!(grown_with(60, 130), Some(1.3));
        assert_eq!(grown_with(120, 126), Some(1.05));
    }
}
