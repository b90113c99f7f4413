//! Measures CPU and steal time, to warn about a busy machine or virtual-machine host.

/// The unit of /proc/stat.
const TICK_MS: u64 = 10;
const SAMPLE_MS: u64 = 500;

/// Runnable time of all cores since boot, in kernel ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoreTime {
    /// Time spent running.
    worked: u64,
    /// Time in which the host ran something else: another guest, or this guest's devices, timers
    /// and wake-ups.
    stolen: u64,
}

impl CoreTime {
    /// Reads the current totals.
    pub fn now() -> Self {
        Self::of(&std::fs::read_to_string("/proc/stat").unwrap_or_default())
    }

    /// Samples how many cores are in use. The load average would still show the preceding build.
    pub fn busy_cores() -> f64 {
        let before = Self::now();
        super::clock::pause(SAMPLE_MS);
        Self::now().since(&before).cores_in(SAMPLE_MS)
    }

    fn cores_in(&self, elapsed_ms: u64) -> f64 {
        (self.worked * TICK_MS) as f64 / elapsed_ms as f64
    }

    /// Parses the first line of /proc/stat (proc(5)): user, nice, system, idle, iowait, irq,
    /// softirq, steal. Guest time is included in the first two.
    fn of(stat: &str) -> Self {
        let line = stat.lines().next().unwrap_or_default();
        let ticks: Vec<u64> =
            line.split_whitespace().skip(1).filter_map(|word| word.parse().ok()).collect();
        let sum = |fields: &[usize]| fields.iter().filter_map(|field| ticks.get(*field)).sum();
        Self { worked: sum(&[0, 1, 2, 5, 6]), stolen: sum(&[7]) }
    }

    /// Returns the change since `before`.
    pub const fn since(&self, before: &Self) -> Self {
        Self {
            worked: self.worked.saturating_sub(before.worked),
            stolen: self.stolen.saturating_sub(before.stolen),
        }
    }

    /// Returns a warning if steal time is 5 % or more.
    pub fn note(&self) -> Option<String> {
        let percent = self.stolen * 100 / (self.worked + self.stolen).max(1);
        (percent >= 5).then(|| {
            format!(
                "CPU steal time was {percent} % of runnable time; CPU-bound results are that \
                 much lower relative to disk-bound ones"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::CoreTime;

    #[test]
    fn steal_time_is_reported_as_a_share_of_runnable_time() {
        let before = CoreTime::of("cpu  100 0 100 5000 900 0 0 50 0 0\ncpu0 1 1 1 1");
        let after = CoreTime::of("cpu  200 10 150 9000 990 10 30 150 0 0\n");
        let delta = after.since(&before);
        assert_eq!(delta, CoreTime { worked: 200, stolen: 100 });
        assert!((delta.cores_in(4000) - 0.5).abs() < 1e-9);
        assert!(delta.note().expect("a third").contains(" 33 % "));
        assert_eq!(before.since(&before).note(), None);
        assert_eq!(CoreTime::of("").note(), None);
    }
}
