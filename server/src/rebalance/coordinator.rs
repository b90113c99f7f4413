//! The active data node with the lowest id polls the use of all devices, and plans each slice.
//!
//! Two coordinators at once are harmless, because sources and targets check their own levels.

use std::collections::BTreeMap;
use std::rc::Weak;
use std::time::Duration;

use bb_cluster::rebalance::{SlicePlan, plan_slice};
use bb_cluster::{
    ClusterMap, Event, EventKind, NodeEntry, candidates, membership_digest, slice_label,
    writable_bytes, write_candidates,
};
use bb_partition::host::HostEnv;
use bb_proto::meta::{decode, encode};
use bb_proto::rebalance::{
    DeviceUse, RebalancePoll, RebalanceReport, RebalanceState, RebalanceStatus, SliceBalance,
};
use bb_proto::{DeviceId, Kind, ServiceClass};
use bb_runtime::{Instant, Rt};
use bb_transport::{Address, Outgoing};
use futures_util::future::join_all;

use super::Rebalancer;

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// An imbalance must last this long, because the devices free a purged file at different speeds.
const START_DELAY: Duration = Duration::from_secs(5);
/// After this time without writable space, automatic sync and purge count as unable to make room.
const FULL_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Coordinator {
    /// The result of the last poll, and its time.
    last: Option<(RebalanceStatus, Instant)>,
    /// The nodes have yet to learn of a change.
    has_news: bool,
    slices: BTreeMap<String, Slice>,
    /// Since when the writers of a slice, or of all slices, have had no space.
    full_since: BTreeMap<Option<String>, Instant>,
}

#[derive(Default)]
struct Slice {
    plan: SlicePlan,
    uneven_since: Option<Instant>,
    has_started: bool,
    /// The last state that was logged.
    announced: RebalanceState,
}

pub(super) async fn run(shard: Weak<Rebalancer>, rt: Rt) {
    let mut coordinator = Coordinator::default();
    loop {
        rt.sleep(BUSY_INTERVAL).await;
        let Some(shard) = shard.upgrade() else { return };
        let (shared, map) = (&shard.env.shared, shard.env.shared.map());
        let is_first = map.data_nodes().next().is_some_and(|node| node.id == shared.node.0);
        if !is_first {
            coordinator = Coordinator::default();
        } else if shared.lease.is_valid(map.epoch) && coordinator.is_due(&map, rt.now()) {
            let status = coordinator.poll(&shard.env, &map).await;
            *shard.status.borrow_mut() = Some(status);
        }
    }
}

impl Coordinator {
    fn is_due(&self, map: &ClusterMap, now: Instant) -> bool {
        self.has_news
            || self.last.as_ref().is_none_or(|(last, at)| {
                !last.state().is_settled() || last.epoch != map.epoch || now >= *at + IDLE_INTERVAL
            })
    }

    async fn ask(
        &self,
        env: &HostEnv,
        node: &NodeEntry,
        membership: u64,
    ) -> Option<RebalanceReport> {
        let slice = self.slices.get(&node.slice);
        let since = slice.and_then(|slice| slice.uneven_since);
        let plan = slice.map(|slice| &slice.plan).filter(|plan| plan.senders.contains(&node.id));
        let body = encode(&RebalancePoll {
            generation: membership ^ since.map_or(0, |since| since.as_nanos()),
            order: plan.map(|plan| plan.order.clone()),
            status: self.last.as_ref().map(|(status, _)| status.clone()),
        });
        let request = Outgoing::new(Kind::RebalancePoll, ServiceClass::Reclaim, POLL_TIMEOUT, body);
        let reply = env.caller.call(&Address::from(node.address.as_str()), request).await;
        decode(&reply.ok()?.body).ok()
    }

    async fn poll(&mut self, env: &HostEnv, map: &ClusterMap) -> RebalanceStatus {
        let (tick, membership) = (env.shared.tick().0, membership_digest(map));
        let replies = join_all(map.data_nodes().map(|node| self.ask(env, node, membership))).await;
        let (annex, now) = (env.shared.annex(), env.rt.now());
        let is_complete = replies.iter().all(Option::is_some);
        let silent = (map.data_nodes().zip(&replies))
            .find(|(node, reply)| reply.is_none() && !annex.is_impaired(node.id))
            .map(|(node, _)| format!("a reply from node {}", node.id));
        let report = RebalanceReport::sum(replies.into_iter().flatten().collect());
        let obstacle = silent.or_else(|| report.rebuilding.then(|| "the rebuild".to_owned()));
        let pause = if annex.settings.rebalance() {
            obstacle.as_ref().map(|_| RebalanceState::Waiting)
        } else {
            Some(RebalanceState::Stopped)
        };
        let uses: BTreeMap<DeviceId, DeviceUse> =
            report.devices.iter().map(|one| (DeviceId(one.device), *one)).collect();
        let mut status = RebalanceStatus {
            epoch: map.epoch,
            tick,
            moved_bytes: report.moved_bytes,
            spread: Some(report.spread).filter(|spread| spread.partitions == map.partition_count()),
            write_limit_bytes: self.write_limit(map, None, &uses, now).filter(|_| is_complete),
            ..RebalanceStatus::default()
        };
        for name in map.slices() {
            let devices: Vec<DeviceUse> = (candidates(map, Some(name), |_| 0).iter())
                .filter(|candidate| !annex.is_impaired(candidate.node))
                .filter_map(|candidate| uses.get(&candidate.device).copied())
                .collect();
            let limit = self.write_limit(map, Some(name), &uses, now);
            let slice = self.slices.entry(name.to_owned()).or_default();
            let state = slice.advance(&devices, pause, now);
            slice.announce(env, name, state);
            status.set_state(status.state().max(state));
            status.slices.push(SliceBalance {
                slice: name.to_owned(),
                state: state.into(),
                lowest_ppm: slice.plan.lowest_ppm,
                highest_ppm: slice.plan.highest_ppm,
                pending_bytes: slice.plan.pending_bytes,
                write_limit_bytes: limit.filter(|_| is_complete),
            });
        }
        if status.state() == RebalanceState::Waiting {
            status.waits_for = obstacle.unwrap_or_else(|| "the next measurement".to_owned());
        }
        status.bytes_per_second = self.rate(&status, now);
        let differs = |last: &RebalanceStatus| RebalanceStatus { tick, ..last.clone() } != status;
        self.has_news = self.last.as_ref().is_none_or(|(last, _)| differs(last));
        self.last = Some((status.clone(), now));
        status
    }

    /// A moving average over about four polls.
    fn rate(&self, status: &RebalanceStatus, now: Instant) -> u64 {
        let Some((last, at)) = &self.last else { return 0 };
        if [last.state(), status.state()] != [RebalanceState::Running; 2] {
            return 0;
        }
        let moved = u128::from(status.moved_bytes.saturating_sub(last.moved_bytes));
        let rate = u64::try_from(moved * 1000 / now.since(*at).as_millis().max(1)).unwrap_or(0);
        if last.bytes_per_second == 0 { rate } else { last.bytes_per_second / 4 * 3 + rate / 4 }
    }

    /// See [`SliceBalance::write_limit_bytes`].
    fn write_limit(
        &mut self,
        map: &ClusterMap,
        slice: Option<&str>,
        uses: &BTreeMap<DeviceId, DeviceUse>,
        now: Instant,
    ) -> Option<u64> {
        let free = |device: DeviceId| uses.get(&device).map_or(0, |one| one.free_bytes);
        let writable = writable_bytes(map, &write_candidates(map, slice, |_| 0), free);
        let key = slice.map(str::to_owned);
        let stays_full = if writable == 0 {
            now >= *self.full_since.entry(key).or_insert(now) + FULL_DELAY
        } else {
            self.full_since.remove(&key);
            false
        };
        let is_manual = map.policy().sync_percent() < 0 || map.policy().purge_percent() < 0;
        (stays_full || is_manual).then_some(writable)
    }
}

impl Slice {
    /// Plans the next step. `pause` is the cluster's state if no block may move.
    fn advance(
        &mut self,
        devices: &[DeviceUse],
        pause: Option<RebalanceState>,
        now: Instant,
    ) -> RebalanceState {
        self.plan = plan_slice(devices, self.has_started);
        if let Some(state) = pause {
            self.plan.senders.clear();
            if state == RebalanceState::Stopped {
                self.uneven_since = None;
            }
            return state;
        }
        if self.plan.state == RebalanceState::Balanced {
            (self.uneven_since, self.has_started) = (None, false);
            return RebalanceState::Balanced;
        }
        self.has_started |= now >= *self.uneven_since.get_or_insert(now) + START_DELAY;
        if self.has_started {
            return self.plan.state;
        }
        self.plan.senders.clear();
        RebalanceState::Waiting
    }

    /// Logs the start and the end. A limited slice resumes whenever new data permits, which would
    /// fill the event log.
    fn announce(&mut self, env: &HostEnv, name: &str, state: RebalanceState) {
        use RebalanceState::{Balanced, Limited, Running};
        let what = match (self.announced, state) {
            (Balanced, Running) => "started",
            (Running | Limited, Balanced) => "finished",
            (Running, Limited) => "reached the limit of placement",
            _ => return,
        };
        self.announced = state;
        let text = format!("the rebalance of slice {} {what}", slice_label(name));
        let levels = bb_health::rebalance::levels(self.plan.lowest_ppm, self.plan.highest_ppm);
        tracing::info!("{text}: {levels}");
        env.shared.record_event(&env.rt, Event::new(EventKind::Rebalance, 0, text).because(levels));
    }
}
