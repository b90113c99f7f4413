//! Draws the clusters of the partial fault and site scenarios, which have up to 16 nodes.

use bb_runtime::Rt;

use super::Setup;
use crate::scenario::profile::Scenario;

const TWO_SLICES: [&str; 16] =
    ["", "b", "", "b", "", "b", "", "b", "", "b", "", "b", "", "b", "", "b"];
const THREE_SLICES: [&str; 16] =
    ["a", "b", "c", "a", "b", "c", "a", "b", "c", "a", "b", "c", "a", "b", "c", "a"];
/// The capacity of each slice of a site. The workload never fills it, and little data unbalances it.
const SLICE_MIB: usize = 320;

impl Setup {
    pub(super) fn draw_large(rt: &Rt, scenario: Scenario) -> Self {
        let below = |bound: usize| usize::try_from(rt.random_below(bound as u64)).unwrap_or(0);
        let (data, parity): (u8, u8) = [(1, 1), (2, 1), (2, 1), (3, 1), (2, 2), (3, 2)][below(6)];
        // With K nodes out, each block of a group still has a node, also within a slice.
        let per_slice = usize::from(data + 2 * parity);
        let spare = usize::from(scenario.is_site());
        let slices = if scenario.is_site() { [1, 1, 2, 2, 3][below(5)] } else { 1 };
        let slices = (15 / per_slice).min(slices);
        let fewest = slices * per_slice + spare;
        // The cost of a run grows with its shards, so most clusters are small.
        let nodes = match below(8) {
            0 => 16,
            1 => fewest + below(17 - fewest),
            _ => (fewest + below(2)).min(16),
        };
        let drawn = Self::draw_cluster(rt, scenario);
        let site_bytes = ((SLICE_MIB * slices / (nodes * drawn.devices)).max(16) as u64) << 20;
        Self {
            nodes,
            data,
            parity,
            device_bytes: if scenario.is_site() { site_bytes } else { drawn.device_bytes },
            shards: if nodes > 8 { 1..=1 } else { 1..=2 },
            partitions: if nodes > 8 { 16 } else { drawn.partitions.max(8) },
            slices: match slices {
                1 => &[],
                2 => &TWO_SLICES,
                _ => &THREE_SLICES,
            },
            ..drawn
        }
    }
}
