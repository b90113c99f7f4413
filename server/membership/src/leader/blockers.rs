//! Publishes the processes that block work because they are not fenced. Each node reports its own
//! waits with its lease requests, and the leader enters their sum in the annex.

use std::collections::BTreeMap;

use bb_cluster::{AnnexChange, Blockers, Command, Event, EventKind};
use bb_proto::fencing::FencingWait;

use crate::leader::Leader;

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

impl Leader {
    pub(crate) fn blockers_update(&self, with_counts: bool) -> Option<Command> {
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
