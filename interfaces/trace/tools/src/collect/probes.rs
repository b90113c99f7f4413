//! Samples each probe on a thread of its own, because a file system or a cluster may hang.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use bb_icf::{Probe, ProbeSettings};

use super::output::Output;
use super::readings::{self, Reading, Unit};
use crate::Result;
use crate::clock::{now_ns, seconds};
use crate::format::Sample;

/// How long the end of a run waits for the last samples.
const PATIENCE: Duration = Duration::from_secs(1);
/// The kernel counts time in ticks of 10 ms, so a shorter last interval would give noise.
const INTERVAL_MIN_NS: u64 = 10_000_000;

/// Returns the present figures of a probe.
pub type Counters = Box<dyn FnMut() -> Result<Vec<Reading>>>;

pub struct Probes {
    samples: Receiver<Result<Vec<Sample>>>,
    /// The threads take their last sample when these are dropped.
    running: Vec<Sender<()>>,
}

/// Turns readings into samples. A rate of 0 is left out, except as a figure's first sample.
struct Sampler {
    probe: Probe,
    /// The last value of each figure, and whether it has had a sample.
    last: BTreeMap<String, (f64, bool)>,
    last_ns: u64,
}

impl Sampler {
    fn advance(&mut self, readings: Vec<Reading>, end_ns: u64) -> Vec<Sample> {
        let start_ns = std::mem::replace(&mut self.last_ns, end_ns);
        let (probe, mut samples) = (self.probe.name(), Vec::new());
        for (name, unit, now) in readings {
            let has_interval =
                self.last.contains_key(&name) && end_ns - start_ns >= INTERVAL_MIN_NS;
            let (before, has_sample) = self.last.entry(name.clone()).or_default();
            let rate = (now - std::mem::replace(before, now)).max(0.0) / seconds(end_ns - start_ns);
            let value = match unit {
                Unit::Level => now,
                Unit::Busy => rate.min(100.0),
                _ => rate,
            };
            if has_interval && (!std::mem::replace(has_sample, true) || value > 0.0) {
                samples.push(Sample {
                    probe: probe.into(),
                    name,
                    unit: unit.symbol().into(),
                    start_ns,
                    end_ns,
                    value,
                });
            }
        }
        samples
    }
}

fn sample(
    settings: &ProbeSettings,
    mut read: Counters,
    stop: &Receiver<()>,
    out: &Sender<Result<Vec<Sample>>>,
) {
    let mut sampler = Sampler { probe: settings.probe, last: BTreeMap::new(), last_ns: now_ns() };
    let mut is_last = false;
    loop {
        if out.send(read().map(|readings| sampler.advance(readings, now_ns()))).is_err() || is_last
        {
            return;
        }
        is_last = stop.recv_timeout(Duration::from_millis(settings.interval_ms))
            != Err(RecvTimeoutError::Timeout);
    }
}

impl Probes {
    /// The cluster's counters are the same everywhere, so only a collector with `connect` reads them.
    pub fn start(all: &[ProbeSettings], connect: Option<fn() -> Result<Counters>>) -> Self {
        let ((out, samples), mut running) = (mpsc::channel(), Vec::new());
        for settings in
            all.iter().filter(|settings| settings.probe != Probe::Burstbay || connect.is_some())
        {
            let ((keep, stop), out, settings) = (mpsc::channel(), out.clone(), settings.clone());
            running.push(keep);
            let _ = std::thread::Builder::new().spawn(move || {
                let (own, name) = (settings.clone(), settings.probe.name());
                let mut read =
                    match connect.filter(|_| own.probe == Probe::Burstbay).map(|connect| connect())
                    {
                        None => Box::new(move || readings::read(&own, Path::new("/"))),
                        Some(Ok(read)) => read,
                        Some(Err(why)) => Box::new(move || Err(why.clone())),
                    };
                let read =
                    move || read().map_err(|why| format!("the probe {name} lacks samples: {why}"));
                sample(&settings, Box::new(read), &stop, &out);
            });
        }
        Self { samples, running }
    }

    /// Passes the new samples on. With `is_last`, it stops the probes.
    pub fn deliver(&mut self, output: &mut Output<'_>, is_last: bool) {
        if is_last {
            self.running.clear();
        }
        let next = || {
            if is_last {
                self.samples.recv_timeout(PATIENCE).ok()
            } else {
                self.samples.try_recv().ok()
            }
        };
        for result in std::iter::from_fn(next) {
            match result {
                Ok(samples) => output.of_host.samples.extend(samples),
                Err(why) => output.note(why),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_become_rates_and_idle_ones_are_left_out() {
        let mut sampler = Sampler { probe: Probe::Disks, last: BTreeMap::new(), last_ns: 0 };
        let mut values = |second: u64, count: f64| -> Vec<f64> {
            let readings = vec![("a".into(), Unit::Bytes, count), ("b".into(), Unit::Level, 7.0)];
            sampler
                .advance(readings, second * 1_000_000_000)
                .iter()
                .map(|sample| sample.value)
                .collect()
        };
        let found =
            [values(1, 10.0), values(2, 10.0), values(4, 30.0), values(5, 30.0), values(6, 1.0)];
        assert_eq!(found, [vec![], vec![0.0, 7.0], vec![10.0, 7.0], vec![7.0], vec![7.0]]);
    }
}
