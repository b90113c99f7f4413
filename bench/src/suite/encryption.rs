//! The cost of encryption: each interface beside a twin whose traffic is not encrypted.

use super::goals::{self, Bound, Goal, OURS};
use super::sample::Sample;
use super::statistic::Samples;
use super::systems::{MOUNT, PLAIN, PLAIN_MOUNT};

/// The systems of `--encryption`.
pub const SYSTEMS: [&str; 4] = [OURS, PLAIN, MOUNT, PLAIN_MOUNT];
/// Its benchmarks.
pub const BENCHMARKS: [&str; 4] = ["seq-write", "seq-read", "small-create", "small-read"];

const RATE_MIN: f64 = 0.75;
const CPU_MAX: f64 = 1.4;

/// The number and the text of a goal.
type Label = (&'static str, &'static str);

/// For each of [`BENCHMARKS`], the labels of its rate and its CPU time.
const OF_C_API: [[Label; 2]; 4] = [
    [("19a", "C API, large writes: encrypted / plain"), ("19ac", "the same, CPU time")],
    [("19b", "C API, large reads: encrypted / plain"), ("19bc", "the same, CPU time")],
    [("19c", "C API, small creates: encrypted / plain"), ("19cc", "the same, CPU time")],
    [("19d", "C API, small reads: encrypted / plain"), ("19dc", "the same, CPU time")],
];
const OF_MOUNT: [[Label; 2]; 4] = [
    [("19e", "mount, large writes: encrypted / plain"), ("19ec", "the same, CPU time")],
    [("19f", "mount, large reads: encrypted / plain"), ("19fc", "the same, CPU time")],
    [("19g", "mount, small creates: encrypted / plain"), ("19gc", "the same, CPU time")],
    [("19h", "mount, small reads: encrypted / plain"), ("19hc", "the same, CPU time")],
];

/// Compares the rates, and the CPU time of clients and servers together.
pub fn goals(samples: &Samples<'_>) -> Vec<Goal> {
    let mut goals = Vec::new();
    for (encrypted, plain, labels) in [(OURS, PLAIN, OF_C_API), (MOUNT, PLAIN_MOUNT, OF_MOUNT)] {
        for (benchmark, [of_rate, of_cpu]) in BENCHMARKS.into_iter().zip(labels) {
            let goal = |(number, text): Label, bound, figure: fn(&Sample) -> Option<f64>| {
                let of_plain = |round| samples.find(round, benchmark, plain).and_then(figure);
                let measured = samples.ratio((benchmark, encrypted), figure, of_plain);
                Goal { number, text, bound, measured }
            };
            goals.push(goal(of_rate, Bound::AtLeast(RATE_MIN), goals::rate));
            goals.push(goal(of_cpu, Bound::AtMost(CPU_MAX), goals::cpu));
        }
    }
    goals
}
