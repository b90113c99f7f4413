//! The schedule of the background scrub.
//!
//! A hash of its id assigns each group to one of [`SLICES`] slices. The scrub interval is divided
//! into as many steps, and each step checks one slice of every partition. The step follows from the
//! cluster tick, so a new primary continues where its predecessor was, without any stored position.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::scrub::ScrubCounts;
use bb_proto::{PartitionId, PgId, Tick};
use rustc_hash::FxBuildHasher;

use super::Scrubber;
use super::walk::Walker;

/// With the default interval of a week, a step takes ten minutes.
const SLICES: u64 = 1024;
/// A new primary repeats the steps of this many ticks, which a restart or failover may have cut
/// short, and the step before them.
const TAKEOVER_TICKS: u64 = 60;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of steps that have ended by `tick`. No step has ended in a young cluster.
fn steps_by(tick: Tick, interval_s: u64) -> u64 {
    tick.0.saturating_mul(SLICES) / interval_s
}

/// Whether one of `steps` checks the group.
fn is_due(pg: PgId, steps: &Range<u64>) -> bool {
    let slice = FxBuildHasher.hash_one(pg) % SLICES;
    (slice + SLICES - steps.start % SLICES) % SLICES < steps.end - steps.start
}

/// The progress of the background scrub in this process.
#[derive(Default)]
struct Position {
    /// The steps that ended by this tick are done. It stays meaningful if the interval changes.
    through: Option<Tick>,
    /// The partitions of the last round, with this node's tenure as their primary.
    tenures: BTreeMap<PartitionId, Option<u64>>,
    /// The steps of the current pass, and their result.
    steps: u64,
    counts: ScrubCounts,
}

impl Scrubber {
    /// The scrub interval, or `None` if the background scrub is off.
    fn interval_s(&self) -> Option<u64> {
        let seconds = self.env.shared.map().policy().scrub_interval_s();
        u64::try_from(seconds).ok().map(|seconds| seconds.max(1))
    }

    pub(super) async fn run_background(self: Rc<Self>) {
        let mut position = Position::default();
        let mut walker = Walker::background(&self);
        loop {
            self.env.rt.sleep(POLL_INTERVAL).await;
            match self.interval_s() {
                // The tick may be out of date until the node serves a partition.
                Some(interval_s) if self.host.partitions().next().is_some() => {
                    self.run_due_steps(&mut walker, &mut position, interval_s).await;
                }
                _ => position = Position::default(),
            }
        }
    }

    async fn run_due_steps(&self, walker: &mut Walker<'_>, at: &mut Position, interval_s: u64) {
        let now = self.env.shared.tick();
        let through = at.through.replace(now).unwrap_or(now);
        let due = steps_by(through, interval_s)..steps_by(now, interval_s);
        let before_takeover = Tick(through.0.saturating_sub(TAKEOVER_TICKS));
        let after_takeover = steps_by(before_takeover, interval_s).saturating_sub(1)..due.end;
        let known = std::mem::take(&mut at.tenures);
        for partition in self.host.partitions() {
            let is_known = known.get(&partition.id()) == Some(&partition.tenure());
            at.tenures.insert(partition.id(), partition.tenure());
            let steps = if is_known { &due } else { &after_takeover };
            if !steps.is_empty() {
                let wanted = |pg| is_due(pg, steps) && self.interval_s().is_some();
                if !walker.walk(&partition, wanted, |counts| at.counts += counts).await {
                    at.tenures.remove(&partition.id());
                }
            }
        }
        at.steps += due.end - due.start;
        if at.steps >= SLICES && self.interval_s().is_some() {
            at.steps = 0;
            self.record_pass(std::mem::take(&mut at.counts));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_is_due_once_per_interval() {
        for (interval_s, first) in [(1, 5), (7, 1000), (5000, 123_456)] {
            for sequence in 0..50 {
                let pg = PgId { sequence, ..PgId::default() };
                let steps = |at| steps_by(Tick(at), interval_s)..steps_by(Tick(at + 1), interval_s);
                let due = (first..first + interval_s).filter(|at| is_due(pg, &steps(*at)));
                assert_eq!(due.count(), 1, "{pg}, interval {interval_s}");
            }
        }
    }
}
