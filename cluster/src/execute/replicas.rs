//! The `Reconfigure` command. Each partition's change is checked independently, against that
//! partition's configuration number.

use std::collections::BTreeSet;

use bb_proto::NodeId;

use super::{Effect, Outcome};
use crate::command::{CommandResult, NewReplicas, Reconfigure};
use crate::limits::REPLICAS_MAX;
use crate::map::{ClusterMap, PartitionEntry};

pub(super) fn reconfigure(
    map: &mut ClusterMap,
    wanted: &Reconfigure,
    executed: &mut CommandResult,
) -> Outcome {
    let mut changed = false;
    let mut first_reason = None;
    for change in &wanted.changes {
        match next_entry(map, change) {
            Ok(next) => {
                map.partitions[change.partition as usize] = next;
                changed = true;
            }
            Err(why) => {
                executed.not_changed.push(change.partition);
                first_reason.get_or_insert(why);
            }
        }
    }
    match first_reason {
        _ if changed => Ok(Effect::Changed),
        None => Ok(Effect::Unchanged),
        Some(why) => Err(format!("no partition was changed; first reason: {why}")),
    }
}

fn ensure(holds: bool, why: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(why) }
}

/// Validates a change and returns the new entry. Every replica in it has all committed records: it
/// either was a replica before, or the proposer knows that its backfill is complete.
///
/// A change to the same replica set is valid. A primary whose handover failed uses it to resume
/// under a new configuration number.
fn next_entry(map: &ClusterMap, change: &NewReplicas) -> Result<PartitionEntry, &'static str> {
    let now = map.partitions.get(change.partition as usize).ok_or("there is no such partition")?;
    let mut next = change.entry.clone();
    ensure(next.config == now.config, "the configuration has changed")?;
    next.backups.sort_unstable();
    next.filling.sort_unstable();
    next.born = now.born;
    next.recovery = now.recovery;
    next.lost = now.lost;
    ensure(next.all_nodes().count() <= REPLICAS_MAX, "there are too many replicas")?;
    let named: BTreeSet<u32> = next.all_nodes().collect();
    ensure(named.len() == next.all_nodes().count(), "a node is listed twice")?;
    let holds_data = |id: &u32| map.node(NodeId(*id)).is_some_and(|n| n.holds_data());
    ensure(holds_data(&now.primary), "the partition is down")?;
    ensure(named.iter().all(holds_data), "a node is unknown, offline or a witness")?;
    ensure(now.replicas().any(|m| m == next.primary), "the new primary is not a replica")?;
    ensure(next.backups.iter().all(|b| now.includes(*b)), "a new backup was not backfilled")?;
    // A replica may be removed only if a backfilled one replaces it, or if it is surplus.
    let wanted = now.replica_count().min(1 + map.backups as usize);
    ensure(next.replica_count() >= wanted, "a replica would be removed without a replacement")?;
    next.config += 1;
    next.since = if next.primary == now.primary { now.since } else { next.config };
    Ok(next)
}
