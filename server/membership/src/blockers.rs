//! Publishes the processes that block work because they are not fenced. Each node reports its own
//! waits with its lease requests, and the leader enters their sum in the annex.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{AnnexChange, Blockers, Command, Event, EventKind};
use bb_proto::fencing::FencingWait;
use bb_runtime::boxed;
use futures_util::future::LocalBoxFuture;

use crate::Membership;

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A new leader has the reports of all nodes after this many rounds.
const FIRST_ROUND: u64 = 4;
/// Each update raises the map's epoch, so a mere change of the counts waits for up to 30 s.
const ROUNDS_PER_COUNT: u64 = 60;
/// A lease request must fit into a small packet.
const REPORTED_MAX: usize = 8;

impl Membership {
    /// Reports this node's waits for fencing until it stops. The leader also publishes all waits.
    #[inline(never)]
    pub fn report_blockers(self: Rc<Self>) -> LocalBoxFuture<'static, ()> {
        boxed(|| async move {
            let (process, mut rounds_led) = (&self.env.shared.process_wide, 0);
            while !self.env.lifecycle.is_stopped() {
                self.env.rt.sleep(ROUND_INTERVAL).await;
                let mut waits = process.fencing.waits.status(self.env.rt.now());
                waits.truncate(REPORTED_MAX);
                process.observations.update(|own| own.fencing_waits = waits);
                rounds_led = if self.group.leading_voter().is_ok() { rounds_led + 1 } else { 0 };
                if rounds_led >= FIRST_ROUND
                    && let Some(update) = self.blockers_update(rounds_led % ROUNDS_PER_COUNT == 0)
                    && let Err(failure) = self.propose_once(&update).await
                {
                    tracing::debug!(%failure, "failed to publish the blocking nodes; will retry");
                }
            }
        })
    }

    fn blockers_update(&self, with_counts: bool) -> Option<Command> {
        let (map, annex, leading) =
            (self.env.shared.map(), self.env.shared.annex(), self.leading.borrow());
        let reports = leading.reports.current(&map, self.env.now());
        let all = sum(reports.flat_map(|(_, report)| &report.fencing_waits));
        let old = &annex.fencing.blockers;
        let key = |wait: &FencingWait| {
            (wait.node, wait.incarnation, wait.obstacle, with_counts.then_some(wait.operations))
        };
        if all.iter().map(key).eq(old.iter().map(key)) {
            return None;
        }
        let mut events = Vec::new();
        for (these, others, text) in [
            (&all, old, "file operations wait until the node is fenced"),
            (old, &all, "file operations no longer wait for the node"),
        ] {
            let changed =
                these.iter().filter(|one| others.iter().all(|other| other.node != one.node));
            events.extend(changed.map(|one| Event::new(EventKind::Fence, one.node, text)));
        }
        Some(Command::annex(AnnexChange::Blockers(Blockers { all })).with_events(events))
    }
}

/// Combines the nodes' reports into one for each blocking process.
fn sum<'a>(waits: impl Iterator<Item = &'a FencingWait>) -> Vec<FencingWait> {
    let mut all: BTreeMap<(u32, u64), FencingWait> = BTreeMap::new();
    for wait in waits {
        let add = |sum: &mut FencingWait| {
            sum.operations = sum.operations.saturating_add(wait.operations);
            // A lock that any node sees held is held.
            sum.obstacle = sum.obstacle.min(wait.obstacle);
        };
        all.entry((wait.node, wait.incarnation)).and_modify(add).or_insert(*wait);
    }
    all.into_values().collect()
}
