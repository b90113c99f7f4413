//! Medians, and ratios between measurements of the same round.

use super::sample::Sample;
use super::workloads;

/// A median with its range.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Spread {
    /// The median. For an even count it is the mean of the two middle values.
    pub median: f64,
    /// The minimum.
    pub min: f64,
    /// The maximum.
    pub max: f64,
}

/// Returns the median and range of the finite values, or `None` if there are none.
pub fn spread(values: &[f64]) -> Option<Spread> {
    let mut sorted: Vec<f64> = values.iter().copied().filter(|value| value.is_finite()).collect();
    sorted.sort_by(f64::total_cmp);
    let (min, max) = (*sorted.first()?, *sorted.last()?);
    let half = sorted.len() / 2;
    let median =
        if sorted.len() % 2 == 1 { sorted[half] } else { (sorted[half - 1] + sorted[half]) / 2.0 };
    Some(Spread { median, min, max })
}

/// A set of samples.
#[derive(Clone, Copy)]
pub struct Samples<'a>(pub &'a [Sample]);

impl<'a> Samples<'a> {
    /// Finds the valid sample of a benchmark and system in one round.
    pub fn find(&self, round: u64, benchmark: &str, system: &str) -> Option<&'a Sample> {
        self.of(benchmark, system).find(|sample| sample.round == round)
    }

    /// Lists the valid samples of a benchmark and system.
    pub fn of(&self, benchmark: &str, system: &str) -> impl Iterator<Item = &'a Sample> {
        let (benchmark, system) = (benchmark.to_owned(), system.to_owned());
        self.0.iter().filter(move |sample| {
            sample.is_valid() && sample.benchmark == benchmark && sample.system == system
        })
    }

    /// Returns the spread of `of` over the rounds.
    pub fn spread(
        &self,
        benchmark: &str,
        system: &str,
        of: impl Fn(&Sample) -> Option<f64>,
    ) -> Option<Spread> {
        spread(&self.of(benchmark, system).filter_map(of).collect::<Vec<_>>())
    }

    /// Returns the spread of the rate, in MB/s or operations per second.
    pub fn rate(&self, benchmark: &str, system: &str) -> Option<Spread> {
        let unit = workloads::find(benchmark)?.unit;
        self.spread(benchmark, system, |sample| Some(sample.rate(unit)))
    }

    /// Returns the spread of `of(sample)` divided by `by(round)` for the sample's round.
    pub fn ratio(
        &self,
        (benchmark, system): (&str, &str),
        of: impl Fn(&Sample) -> Option<f64>,
        by: impl Fn(u64) -> Option<f64>,
    ) -> Option<Spread> {
        let ratios =
            self.of(benchmark, system).filter_map(|sample| Some(of(sample)? / by(sample.round)?));
        spread(&ratios.collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::load::Work;

    fn sample(round: u64, benchmark: &'static str, mb: u64) -> Sample {
        let work = Work { seconds: 1.0, bytes: mb * 1_000_000, ..Work::default() };
        Sample { work, ..Sample::of(round, benchmark, "s") }
    }

    #[test]
    fn spread_has_median_min_and_max() {
        assert_eq!(spread(&[]), None);
        assert_eq!(spread(&[f64::NAN]), None);
        let three = spread(&[5.0, 1.0, 3.0]).unwrap();
        assert_eq!((three.median, three.min, three.max), (3.0, 1.0, 5.0));
        assert!((spread(&[1.0, 2.0]).unwrap().median - 1.5).abs() < 1e-9);
    }

    #[test]
    fn ratios_are_taken_within_rounds() {
        // The machine is four times slower in the second round, which must not affect the ratio.
        let mut all = vec![
            sample(0, "shared-write", 90),
            sample(0, "seq-write", 100),
            sample(1, "shared-write", 20),
            sample(1, "seq-write", 25),
        ];
        let ratio = |all: &[Sample]| {
            let samples = Samples(all);
            let rate = |sample: &Sample| Some(sample.rate(workloads::Unit::Bytes));
            let by = |round| samples.find(round, "seq-write", "s").and_then(rate);
            samples.ratio(("shared-write", "s"), rate, by)
        };
        let found = ratio(&all).unwrap();
        assert!((found.min - 0.8).abs() < 1e-9 && (found.max - 0.9).abs() < 1e-9, "{found:?}");
        // An invalid sample is left out.
        all[0].violations.push("no".to_owned());
        assert!((ratio(&all).unwrap().median - 0.8).abs() < 1e-9);
    }
}
