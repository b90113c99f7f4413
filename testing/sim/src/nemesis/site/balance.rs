//! Starts a rebalance, and checks it against the homes' records and the devices' use.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::NodeStatus;
use bb_proto::rebalance::RebalanceState;
use bb_proto::{DeviceId, NodeId};

use crate::check::redundancy::Survey;
use crate::nemesis::partial::settle;
use crate::world::{Machine, Operator, World};

/// The promised difference between the devices of a slice: 10 points.
const SPREAD_PPM_MAX: u64 = 100_000;
/// Longer than the cluster takes to start a rebalance.
const START_TIME: Duration = Duration::from_secs(15);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Without a delay, the rebalance would end before a fault could disturb it.
const MOVE_DELAY: Duration = Duration::from_millis(100);

pub(super) fn delay_devices(machine: &Machine, delay: Duration) {
    machine.disks.iter().for_each(|disk| disk.set_extra_latency(delay));
}

/// The number of groups whose members have changed.
fn moved(before: &Survey, now: &Survey) -> u64 {
    let pairs = before.groups.iter().filter_map(|old| Some((old, now.group(old.id)?)));
    pairs.filter(|(old, new)| old.members != new.members).count() as u64
}

/// Adds a node to an idle cluster while rebalancing is off. Returns when the first block has moved
/// after the switch is on again.
pub(super) async fn grow(
    world: &World,
    operator: &Operator<'_>,
    spare: &Rc<Machine>,
) -> Result<(), String> {
    operator.set_rebalance(false).await?;
    world.add_machine(spare).await?;
    let joined = world.rt.now();
    settle(world).await?;
    world.rt.sleep_until(joined + START_TIME).await;
    let (before, node) = (Survey::take(world), spare.entry().map(|entry| entry.id));
    if before.blocks_on(|device| Some(device.node) == node) > 0 {
        return Err("blocks move although rebalancing is off".to_owned());
    }
    delay_devices(spare, MOVE_DELAY);
    operator.set_rebalance(true).await?;
    let idle =
        || (moved(&before, &Survey::take(world)) == 0).then(|| "no rebalance starts".to_owned());
    world.wait_for(2 * START_TIME, idle).await
}

/// Runs `events`, during which no group of `before` may get two blocks on one node. A check at the
/// end would miss that, because the rebuild separates them again.
pub(super) async fn keeping_spread(
    world: &World,
    before: &Survey,
    events: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let mut events = pin!(events);
    loop {
        let now = Survey::take(world);
        for old in &before.groups {
            if now.group(old.id).is_some_and(|new| now.spread(new) < before.spread(old)) {
                return Err(format!("a move has put two blocks of {} on one node", old.id));
            }
        }
        if let Ok(result) = world.rt.timeout(POLL_INTERVAL, &mut events).await {
            world.tally.borrow_mut().groups_moved += moved(before, &now);
            return result;
        }
    }
}

/// Waits until each slice is level and the status says so. The blocks must then stay in place. The
/// devices are equal and the blocks small, so placement always permits that.
pub(super) async fn check_level(world: &World, operator: &Operator<'_>) -> Result<(), String> {
    let deadline = world.rt.now() + REBALANCE_TIMEOUT;
    let (mut before, mut since) = (Survey::take(world), world.rt.now());
    while world.rt.now().since(since) < START_TIME {
        world.rt.sleep(Duration::from_secs(2)).await;
        let (status, now) = (operator.status().await, Survey::take(world));
        let reported = world.first().node().and_then(|node| node.rebalance_status());
        let is_reported =
            reported.as_ref().is_some_and(|it| it.state() == RebalanceState::Balanced);
        let (levels, moved) = (levels(&now, &status), moved(&before, &now));
        let is_level = |all: &BTreeSet<u64>| {
            all.first().zip(all.last()).is_some_and(|(low, high)| high - low <= SPREAD_PPM_MAX)
        };
        if moved > 0 || !is_reported || !levels.values().all(is_level) {
            since = world.rt.now();
        }
        if since >= deadline {
            return Err(format!(
                "the rebalance does not end: use in ppm {levels:?}, {moved} moves, {reported:?}"
            ));
        }
        before = now;
    }
    Ok(())
}

/// The use of the devices of each slice, in parts per million.
fn levels(survey: &Survey, status: &[NodeStatus]) -> BTreeMap<String, BTreeSet<u64>> {
    let mut levels: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for node in status {
        let Some(entry) = survey.map.node(NodeId(node.node)) else { continue };
        let is_own = |id| survey.map.device(DeviceId(id)).is_some_and(|it| it.node == node.node);
        let own = node.devices.iter().filter(|device| is_own(device.device));
        let used = own.map(|device| device.used_bytes * 1_000_000 / device.capacity_bytes.max(1));
        levels.entry(entry.slice.clone()).or_default().extend(used);
    }
    levels
}
