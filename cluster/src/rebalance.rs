//! Decides which devices send blocks to which, so that the devices of a slice fill equally.
//!
//! A *level* is the used share of a device, in parts per million. Every move leaves its target
//! below the level that its source had, so no sequence of moves forms a cycle.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bb_proto::rebalance::{DeviceUse, MoveTarget, RebalanceState, SendOrder};

const WHOLE_PPM: u64 = 1_000_000;
/// A rebalance starts if two levels differ by more than this.
const START_PPM: u64 = 100_000;
/// It then continues while two levels differ by more than this.
const GAP_PPM: u64 = 50_000;
/// A device this close to the goal counts as having reached it.
const SETTLED_PPM: u64 = 20_000;
/// Each node has its own throttle, so a hundred senders would saturate one new node.
const SENDERS_PER_TARGET_NODE: usize = 4;

fn scale(value: u64, times: u64, divisor: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(times) / u128::from(divisor.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

fn level(device: &DeviceUse) -> u64 {
    scale(device.used_bytes, WHOLE_PPM, device.capacity_bytes)
}

fn bytes_at(device: &DeviceUse, level_ppm: u64) -> u64 {
    scale(device.capacity_bytes, level_ppm, WHOLE_PPM)
}

/// Whether `target` is so much emptier than a device at `source_ppm` that a move is worthwhile.
fn is_clearly_below(target: &DeviceUse, source_ppm: u64) -> bool {
    target.used_bytes < bytes_at(target, source_ppm.saturating_sub(GAP_PPM))
}

/// The targets that are well below the goal, or all if there are none. A source ends just below the
/// goal, and should get no block back.
fn neediest(order: &SendOrder) -> impl Iterator<Item = &DeviceUse> {
    let bound = order.goal_ppm.saturating_sub(SETTLED_PPM);
    let has_needy = order.targets.iter().any(|target| level(target) < bound);
    order.targets.iter().filter(move |target| !has_needy || level(target) < bound)
}

/// The devices that a source offers its blocks to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reach {
    /// Those below the goal. Such a block never has to move again.
    #[default]
    BelowGoal,
    /// Any that is clearly emptier than the source, if placement excludes those below the goal.
    BelowSource,
}

/// Whether `source` has blocks to send under `order`.
pub fn has_excess(order: &SendOrder, source: &DeviceUse) -> bool {
    let own = level(source);
    own > order.goal_ppm && order.targets.iter().any(|target| is_clearly_below(target, own))
}

/// The devices that may take a block from `source`. Their use in `order` is outdated, so each gets
/// a limit that it checks itself.
pub fn move_targets(
    order: &SendOrder,
    source: &DeviceUse,
    block_bytes: u64,
    reach: Reach,
) -> Vec<MoveTarget> {
    let own = level(source);
    let ceiling = match reach {
        Reach::BelowGoal => own.saturating_sub(GAP_PPM).min(order.goal_ppm),
        Reach::BelowSource => own.saturating_sub(GAP_PPM),
    };
    let limit = |target: &DeviceUse| {
        // The last block may cross the ceiling, but must not reach the source's level.
        let end = bytes_at(target, ceiling).saturating_add(block_bytes).min(bytes_at(target, own));
        (target.used_bytes.saturating_add(block_bytes) < end)
            .then(|| MoveTarget { device: target.device, used_bytes_max: end - 1 })
    };
    match reach {
        Reach::BelowGoal => neediest(order).filter_map(limit).collect(),
        Reach::BelowSource => order.targets.iter().filter_map(limit).collect(),
    }
}

/// The next step for one slice.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlicePlan {
    /// Balanced, running or limited.
    pub state: RebalanceState,
    /// The lowest level.
    pub lowest_ppm: u64,
    /// The highest level.
    pub highest_ppm: u64,
    /// The bytes above the goal, on the devices that can send.
    pub pending_bytes: u64,
    /// The order for `senders`.
    pub order: SendOrder,
    /// The nodes whose turn it is.
    pub senders: BTreeSet<u32>,
}

/// Plans the moves among the devices of a slice. `has_started` selects the lower threshold.
pub fn plan_slice(devices: &[DeviceUse], has_started: bool) -> SlicePlan {
    let lowest_ppm = devices.iter().map(level).min().unwrap_or(0);
    let highest_ppm = devices.iter().map(level).max().unwrap_or(0);
    let balanced = SlicePlan { lowest_ppm, highest_ppm, ..SlicePlan::default() };
    let is_even = highest_ppm - lowest_ppm <= START_PPM;
    if is_even && !has_started {
        return balanced;
    }
    // A blocked device keeps its excess, so the others even out among themselves.
    let movable = || devices.iter().filter(|device| !device.blocked);
    let sum = |of: fn(&DeviceUse) -> u64| movable().map(of).fold(0, u64::saturating_add);
    let goal_ppm = scale(sum(|d| d.used_bytes), WHOLE_PPM, sum(|d| d.capacity_bytes));
    let receives = |d: &&DeviceUse| d.free_bytes > 0 && is_clearly_below(d, highest_ppm);
    let order = SendOrder { goal_ppm, targets: devices.iter().filter(receives).copied().collect() };
    let mut sources: Vec<&DeviceUse> = movable().filter(|d| has_excess(&order, d)).collect();
    let state = match (sources.is_empty(), is_even) {
        (true, true) => return balanced,
        (true, false) => RebalanceState::Limited,
        (false, _) => RebalanceState::Running,
    };
    let excess = |d: &&DeviceUse| d.used_bytes.saturating_sub(bytes_at(d, goal_ppm));
    let pending_bytes = sources.iter().map(excess).fold(0, u64::saturating_add);
    let target_nodes: BTreeSet<u32> = neediest(&order).map(|target| target.node).collect();
    let mut senders = BTreeSet::new();
    sources.sort_by_key(|device| Reverse(level(device)));
    for source in sources {
        if senders.len() < SENDERS_PER_TARGET_NODE * target_nodes.len() {
            senders.insert(source.node);
        }
    }
    // Blocked devices search again at long intervals.
    senders.extend(devices.iter().filter(|device| device.blocked).map(|device| device.node));
    SlicePlan { state, lowest_ppm, highest_ppm, pending_bytes, order, senders }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rendezvous::mix;

    const BLOCK: u64 = 1 << 20;

    /// Devices from (node, used blocks, capacity in blocks). The index is the id.
    fn devices(all: impl IntoIterator<Item = (u32, u64, u64)>) -> Vec<DeviceUse> {
        let device = |(device, (node, used, capacity)): (u32, (u32, u64, u64))| DeviceUse {
            device,
            node,
            capacity_bytes: capacity * BLOCK,
            used_bytes: used * BLOCK,
            free_bytes: (capacity - used) * BLOCK,
            blocked: false,
        };
        (0..).zip(all).map(device).collect()
    }

    /// Runs polls until the slice settles. Each sender does all that its outdated order permits.
    /// Returns the last plan, and the number of moves.
    fn settle(all: &mut [DeviceUse], may_move: fn(u32, u32) -> bool) -> (SlicePlan, u64) {
        let mut moves = 0;
        for poll in 0..1_000 {
            let plan = plan_slice(all, poll > 0);
            if plan.state.is_settled() {
                return (plan, moves);
            }
            for at in 0..all.len() {
                while plan.senders.contains(&all[at].node) && has_excess(&plan.order, &all[at]) {
                    let permitted = |reach| {
                        let mut targets = move_targets(&plan.order, &all[at], BLOCK, reach);
                        targets.retain(|to| may_move(all[at].node, all[to.device as usize].node));
                        Some(targets).filter(|targets| !targets.is_empty())
                    };
                    let found =
                        [Reach::BelowGoal, Reach::BelowSource].into_iter().find_map(permitted);
                    all[at].blocked = found.is_none();
                    let accepts = |to: &MoveTarget| {
                        all[to.device as usize].used_bytes + BLOCK <= to.used_bytes_max
                    };
                    let Some(to) = found.into_iter().flatten().find(accepts) else { break };
                    all[to.device as usize].used_bytes += BLOCK;
                    all[at].used_bytes -= BLOCK;
                    moves += 1;
                }
            }
        }
        panic!("the slice does not settle: {all:?}");
    }

    #[test]
    fn rebalance_starts_above_ten_points_and_continues_to_five() {
        let state = |used, started| plan_slice(&devices([(1, 50, 100), (2, used, 100)]), started);
        assert_eq!(state(60, false).state, RebalanceState::Balanced);
        assert_eq!(state(62, false).pending_bytes, 6 * BLOCK);
        assert_eq!(state(56, true).state, RebalanceState::Running);
        assert_eq!(state(55, true).state, RebalanceState::Balanced);
    }

    #[test]
    fn unequal_devices_converge_and_no_block_moves_twice() {
        for seed in 0..100_u64 {
            let draw = |node: u32| {
                let random = mix(seed << 8 | u64::from(node));
                let capacity = 100 << (random % 4);
                (node, (random >> 8) % capacity, capacity)
            };
            let before = devices((0..12).map(draw));
            let mut after = before.clone();
            let (plan, moves) = settle(&mut after, |_, _| true);
            let sent =
                before.iter().zip(&after).map(|(a, b)| a.used_bytes.saturating_sub(b.used_bytes));
            assert_eq!(plan.state, RebalanceState::Balanced, "seed {seed}");
            // Each device may pass on the one block that took it across the goal.
            assert!(moves <= sent.sum::<u64>() / BLOCK + 12, "seed {seed}");
        }
    }

    #[test]
    fn one_new_node_among_110_has_four_senders_at_a_time() {
        let used = |node| if node == 0 { 0 } else { 600 };
        let mut all = devices((0..1_100).map(|at| (at / 10, used(at / 10), 1_000)));
        assert_eq!(plan_slice(&all, false).senders.len(), 4);
        let (plan, moves) = settle(&mut all, |_, _| true);
        assert_eq!((plan.state, moves), (RebalanceState::Balanced, 5_500));
    }

    #[test]
    fn nodes_that_cannot_exchange_blocks_even_out_their_own_devices() {
        let mut all = devices([(1, 90, 100), (1, 0, 100), (2, 90, 100), (2, 0, 800), (3, 90, 100)]);
        let (plan, _) = settle(&mut all, |from, to| from == to);
        assert_eq!(plan.state, RebalanceState::Limited);
        for at in [0, 2] {
            assert!(level(&all[at]).abs_diff(level(&all[at + 1])) <= GAP_PPM, "{all:?}");
        }
    }

    #[test]
    fn source_that_has_reached_the_goal_gets_no_block_back() {
        let all = devices([(1, 71, 100), (2, 49, 100), (3, 30, 100)]);
        let targets = move_targets(&plan_slice(&all, true).order, &all[0], BLOCK, Reach::BelowGoal);
        assert_eq!(targets, [MoveTarget { device: 2, used_bytes_max: 51 * BLOCK - 1 }]);
    }

    #[test]
    fn block_that_would_reverse_the_imbalance_stays() {
        let (plan, moves) = settle(&mut devices([(1, 2, 4), (2, 1, 4)]), |_, _| true);
        assert_eq!((plan.state, moves), (RebalanceState::Limited, 0));
    }
}
