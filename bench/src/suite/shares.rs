//! Relates a benchmark's rate to the lowest applicable limit from the same round.

use super::cluster::Geometry;
use super::sample::Sample;
use super::statistic::{Samples, Spread, spread};
use super::systems::{DIRECT, EXT4, REFERENCE};
use super::workloads::Benchmark;
use crate::limits::Limits;

/// A rate as a share of its limit.
#[derive(Clone, Debug)]
pub struct Share {
    /// Name of the lowest limit.
    pub limit: &'static str,
    /// The limit, in the benchmark's unit.
    pub value: f64,
    /// The rate divided by the limit.
    pub share: Spread,
    /// The rate divided by the reference's, if the reference implements this benchmark.
    pub of_reference: Option<Spread>,
}

/// All measurements of a run.
#[derive(Clone, Copy)]
pub struct Machine<'a> {
    /// Samples of all systems.
    pub samples: Samples<'a>,
    /// Repeated samples for the memory-growth goal.
    pub repeats: Samples<'a>,
    /// The machine's limits in each round.
    pub limits: &'a [Limits],
    /// Number of cores, which all processes share.
    pub cores: f64,
}

impl Machine<'_> {
    /// Returns the limits of one round.
    pub fn limits(&self, round: u64) -> Option<&Limits> {
        self.limits.get(usize::try_from(round).ok()?)
    }

    fn rate(&self, round: u64, benchmark: &str, system: &str) -> Option<f64> {
        let unit = super::workloads::find(benchmark)?.unit;
        Some(self.samples.find(round, benchmark, system)?.rate(unit))
    }

    fn p50(&self, round: u64, benchmark: &str, system: &str) -> Option<f64> {
        self.samples.find(round, benchmark, system)?.p50_us()
    }

    /// Returns all limits of a benchmark in one round, in the benchmark's unit.
    pub fn of(
        &self,
        benchmark: &Benchmark,
        geometry: Geometry,
        round: u64,
    ) -> Vec<(&'static str, f64)> {
        let mut all = Vec::new();
        let mut add = |name, value: Option<f64>| all.extend(value.map(|value| (name, value)));
        let more = geometry.expansion();
        let direct = |benchmark| self.rate(round, benchmark, DIRECT);
        // The reference implements only 2+1.
        let reference = |benchmark| {
            let same = geometry == Geometry { data: 2, parity: 1 };
            self.rate(round, benchmark, REFERENCE).filter(|_| same)
        };
        let limits = self.limits(round);
        let of_all_cores = |gbps: fn(&Limits) -> f64| limits.map(|l| gbps(l) * 1e3 * self.cores);
        let tcp = limits.map(|limits| limits.tcp_gbps * 1e3);
        let round_trip = limits.map(|limits| limits.round_trip_us);
        let seal: fn(&Limits) -> f64 =
            if geometry.data == 4 { |l| l.seal_4_2_gbps } else { |l| l.seal_2_1_gbps };
        let per_second = |us: Option<f64>| us.map(|us| 1e6 / us);
        match benchmark.phase {
            "stream-write" | "shared-write" => {
                add("device", direct("seq-write").map(|mb| mb / more));
                add("tcp", tcp.map(|mb| mb / more));
                add("codec", of_all_cores(seal));
                add("copy", of_all_cores(|limits| limits.copy_gbps));
                add("floor", reference("seq-write"));
            }
            "stream-read" | "stream-map" | "shared-read" | "read-through" => {
                add("device", direct("seq-read"));
                add("tcp", tcp);
                add("crc32c", of_all_cores(|limits| limits.crc_gbps));
                add("copy", of_all_cores(|limits| limits.copy_gbps));
                add("floor", reference("seq-read"));
            }
            "random-read" if benchmark.depth == 1 => {
                let us = self.p50(round, benchmark.name, DIRECT).zip(round_trip);
                add("device and round trip", per_second(us.map(|(d, r)| d + r)));
                add("floor", reference(benchmark.name));
            }
            "random-read" => {
                add("device", direct(benchmark.name));
                add("floor", reference(benchmark.name));
            }
            "random-write" => {
                let pages = |mb: f64| mb * 1e6 / 4096.0;
                add("device, packed", direct("seq-write").map(|mb| pages(mb / more)));
                add("floor, packed", reference("seq-write").map(pages));
            }
            "fsync" if benchmark.depth == 1 => {
                let us = self.p50(round, benchmark.name, DIRECT).zip(round_trip);
                add("device and round trip", per_second(us.map(|(d, r)| d + r)));
                add("floor", reference(benchmark.name));
            }
            "fsync" => {
                add("device", direct(benchmark.name));
                add("floor", reference(benchmark.name));
            }
            "small-create" => {
                add("ext4", self.rate(round, benchmark.name, EXT4));
                add("floor", reference(benchmark.name));
            }
            "small-unlink" => add("ext4", self.rate(round, benchmark.name, EXT4)),
            "sync" => add(
                "device",
                direct("seq-write").zip(direct("seq-read")).map(|(w, r)| {
                    // Each byte is read once and written once.
                    1.0 / (1.0 / w + 1.0 / r)
                }),
            ),
            "prestage" => add(
                "device",
                direct("seq-write")
                    .zip(direct("seq-read"))
                    .map(|(w, r)| 1.0 / (more / w + 1.0 / r)),
            ),
            _ => {}
        }
        all
    }

    /// Returns the benchmark's share of the lowest limit in each round. The result is named after
    /// the limit that was lowest most often.
    pub fn share(&self, benchmark: &Benchmark, system: &str, geometry: Geometry) -> Option<Share> {
        let smallest = |sample: &Sample| {
            let all = self.of(benchmark, geometry, sample.round);
            all.into_iter().min_by(|a, b| a.1.total_cmp(&b.1))
        };
        let of_rounds: Vec<(&'static str, f64, f64)> = self
            .samples
            .of(benchmark.name, system)
            .filter_map(|sample| {
                let (name, value) = smallest(sample)?;
                Some((name, value, sample.rate(benchmark.unit) / value))
            })
            .collect();
        let often = |name| of_rounds.iter().filter(|(other, ..)| *other == name).count();
        let limit = of_rounds.iter().map(|(name, ..)| *name).max_by_key(|name| often(*name))?;
        let values: Vec<f64> = of_rounds.iter().map(|(_, value, _)| *value).collect();
        let shares: Vec<f64> = of_rounds.iter().map(|(.., share)| *share).collect();
        let of_reference = |sample: &Sample| {
            let all = self.of(benchmark, geometry, sample.round);
            let (_, value) = all.into_iter().find(|(name, _)| *name == "floor")?;
            Some(sample.rate(benchmark.unit) / value)
        };
        let of_reference = self.samples.spread(benchmark.name, system, of_reference);
        Some(Share { limit, value: spread(&values)?.median, share: spread(&shares)?, of_reference })
    }
}
