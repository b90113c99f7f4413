//! Whether the cluster accepts writes. A scheduler holds jobs while it does not.

use bb_cluster::slice_label;

use crate::evaluate::Health;
use crate::problem::Problem;

/// Why writers would wait or fail now. It is empty if the cluster accepts writes. With a `slice`,
/// that slice must be able to hold the new data itself.
///
/// Reduced redundancy is no obstacle, and neither is data that was lost earlier.
pub fn write_obstacles(health: &Health<'_>, slice: Option<&str>) -> Vec<String> {
    let stops_writers = |problem: &&Problem| {
        // Only a primary uses the backing file system.
        if let Problem::Bfs { node, .. } = problem {
            return health.map.partitions.iter().any(|entry| entry.primary == *node);
        }
        matches!(
            problem,
            Problem::PartitionsLost(_)
                | Problem::PartitionsDown(_)
                | Problem::PartitionsWaiting(_)
                | Problem::NoLeader
                | Problem::LinkBroken { .. }
                | Problem::TooFewDevices { .. }
        )
    };
    let mut obstacles: Vec<String> = health
        .problems
        .iter()
        .filter(stops_writers)
        .map(|problem| health.explain(problem))
        .collect();
    if health.map.partitions.iter().any(bb_cluster::PartitionEntry::is_unexamined) {
        obstacles.push("abandoned partitions are being examined, and serve no file yet".to_owned());
    }
    let space = crate::space::obstacles(health, slice);
    obstacles.extend(space.into_iter().map(|warning| warning.message));
    if let Some(slice) = slice {
        let label = slice_label(slice);
        if !health.map.slices().contains(slice) {
            obstacles.push(format!("no server belongs to slice {label}"));
        } else if health.map.slice_overflows(slice) {
            obstacles.push(too_few_nodes(health, slice));
        }
    }
    obstacles
}

pub fn too_few_nodes(health: &Health<'_>, slice: &str) -> String {
    format!(
        "slice {} has fewer than {} writable nodes, so its clients write to other slices too",
        slice_label(slice),
        health.map.parity + 1
    )
}
