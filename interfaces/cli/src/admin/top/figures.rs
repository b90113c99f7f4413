//! The figures of one interval, from which the screen, the text, the JSON and `ime-monitor` are
//! all formatted. A figure is `None` if the node did not reply.

use std::collections::BTreeMap;

use bb_client::{DeviceEntry, DeviceState};
use bb_health::rates::Rates;
use bb_health::{Problem, warnings};
use bb_proto::activity::NodeActivity;
use bb_proto::meta::NodeStatus;
use bb_runtime::{Instant, WallTime};

use super::activity::seconds_between;
use super::rates::{Interval, IoRates, OpRates, Sample, total};
use crate::admin::health::{Health, HealthState, NodeHealth};
use crate::output::uuid;

/// The figures of a cluster.
pub struct Snapshot {
    /// When the poll ended.
    pub time: WallTime,
    /// The cluster's UUID.
    pub cluster: String,
    /// The verdict of `bbadm cluster status`.
    pub state: HealthState,
    /// Its problems, most severe first, and then its warnings.
    pub problems: Vec<String>,
    /// The progress of a rebuild and of a rebalance, unless they have ended.
    pub progress: Vec<String>,
    /// False if no server replied to the request for its activity.
    pub has_activity: bool,
    /// The waits for QoS rules.
    pub throttled: Vec<bb_proto::qos::Throttled>,
    /// The calls of all applications.
    pub applications: Option<Rates>,
    /// The sums over all nodes.
    pub total: Usage,
    /// The nodes that have not left, in map order.
    pub nodes: Vec<Node>,
}

/// The figures of a node.
pub struct Node {
    /// Its number.
    pub id: u32,
    /// Its main address.
    pub address: String,
    /// Its slice.
    pub slice: String,
    /// Its failure domain.
    pub domain: Option<String>,
    /// Its state, as in `bbadm cluster status`.
    pub state: &'static str,
    /// Why it did not reply. Empty if it replied.
    pub error: String,
    /// The figures that can be added over nodes.
    pub usage: Usage,
    /// The commit log, and then the data devices.
    pub devices: Vec<Device>,
}

/// The figures of a data device or a commit log.
pub struct Device {
    /// The data device's number, or `None` for the commit log.
    pub id: Option<u32>,
    /// Path or address. Empty if it is unknown.
    pub name: String,
    /// "healthy", "draining", "failed" or "offline".
    pub state: &'static str,
    /// The server's description of a failure.
    pub problem: String,
    /// Its I/O.
    pub io: IoRates,
    /// Block reads and writes in progress at the end of the interval.
    pub in_flight: Option<u64>,
    /// Its space. A failed device has none.
    pub space: Option<Space>,
}

/// The size and the use of a resource, in bytes. Reserves count neither as used nor as free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Space {
    /// The size.
    pub capacity_bytes: u64,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Bytes that clients can still fill.
    pub free_bytes: u64,
}

impl Space {
    /// `free_bytes` is optional on the wire.
    fn new(capacity_bytes: u64, used_bytes: u64, free_bytes: Option<u64>) -> Self {
        let free_bytes = free_bytes.unwrap_or(capacity_bytes.saturating_sub(used_bytes));
        Self { capacity_bytes, used_bytes, free_bytes }
    }

    /// The free share.
    pub fn free_percent(self) -> f64 {
        self.percent(self.free_bytes)
    }

    /// The used share.
    pub fn used_percent(self) -> f64 {
        self.percent(self.used_bytes)
    }

    /// The used share without the reserves, in whole percent. Writers wait at 100.
    pub fn filled_percent(self) -> f64 {
        let capacity_bytes = self.used_bytes.saturating_add(self.free_bytes);
        Self { capacity_bytes, ..self }.used_percent().round()
    }

    fn percent(self, bytes: u64) -> f64 {
        bytes as f64 * 100.0 / self.capacity_bytes.max(1) as f64
    }
}

impl std::iter::Sum for Space {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            capacity_bytes: sum.capacity_bytes.saturating_add(one.capacity_bytes),
            used_bytes: sum.used_bytes.saturating_add(one.used_bytes),
            free_bytes: sum.free_bytes.saturating_add(one.free_bytes),
        })
    }
}

/// The figures of a node, or their sums over the cluster. `docs/reference/top.md` defines them.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub io: IoRates,
    pub space: Option<Space>,
    pub log: Option<Space>,
    pub metadata: Option<Space>,
    pub dirty_bytes: Option<u64>,
    pub pending_bytes: Option<u64>,
    pub clean_bytes: Option<u64>,
    pub deletable_bytes: Option<u64>,
    pub pinned_bytes: Option<u64>,
    pub in_use_bytes: Option<u64>,
    pub operations: Option<u64>,
    pub prestage_bytes: Option<u64>,
    pub paused_files: Option<u64>,
    pub synced_bytes_per_s: Option<f64>,
    pub purged_bytes_per_s: Option<f64>,
    pub filled_bytes_per_s: Option<f64>,
    /// For the cluster, this is the minimum.
    pub purged_age_seconds: Option<u64>,
    pub bfs_read_bytes_per_s: Option<f64>,
    pub bfs_written_bytes_per_s: Option<f64>,
    pub bfs_calls: OpRates,
    pub bfs_in_flight: Option<u64>,
    pub cpu_percent: Option<f64>,
    pub memory_bytes: Option<u64>,
}

impl Usage {
    fn of(status: &NodeStatus, interval: Option<Interval<'_>>, devices: &[Device]) -> Self {
        let rate = |counter: fn(&NodeStatus) -> Option<u64>| interval?.rate(counter);
        let engine = status.engine.as_ref();
        let data_devices = devices.iter().filter(|device| device.id.is_some());
        Self {
            io: IoRates::sum(devices.iter().map(|device| device.io)),
            space: total(data_devices.map(|device| device.space)),
            log: Some(log_space(status)),
            metadata: Some(Space::new(
                status.metadata_bytes_max,
                status.metadata_bytes,
                status.metadata_free_bytes,
            )),
            dirty_bytes: Some(status.bytes.dirty),
            pending_bytes: Some(status.bytes.pending),
            clean_bytes: Some(status.bytes.clean),
            deletable_bytes: Some(status.bytes.deletable),
            pinned_bytes: engine.map(|engine| engine.pinned_bytes),
            in_use_bytes: engine.map(|engine| engine.in_use_bytes),
            operations: engine.map(|engine| engine.operations),
            prestage_bytes: engine.map(|engine| engine.prestage_bytes),
            paused_files: engine.map(|engine| engine.paused_files),
            synced_bytes_per_s: rate(|s| Some(s.engine.as_ref()?.synced_bytes)),
            purged_bytes_per_s: rate(|s| Some(s.engine.as_ref()?.purged_bytes)),
            filled_bytes_per_s: rate(|s| Some(s.engine.as_ref()?.filled_bytes)),
            purged_age_seconds: engine.and_then(|engine| engine.purged_age_seconds),
            bfs_read_bytes_per_s: rate(|s| Some(s.traffic.as_ref()?.bfs.read_bytes)),
            bfs_written_bytes_per_s: rate(|s| Some(s.traffic.as_ref()?.bfs.written_bytes)),
            bfs_calls: OpRates {
                ops_per_s: rate(|s| Some(s.bfs_calls)),
                busy_us_per_s: rate(|s| Some(s.bfs_us)),
                ..OpRates::default()
            },
            bfs_in_flight: status.traffic.as_ref().map(|traffic| traffic.bfs.in_flight),
            ..Self::default()
        }
    }

    fn sum(nodes: &[Node]) -> Self {
        let all = || nodes.iter().map(|node| &node.usage);
        Self {
            io: IoRates::sum(all().map(|of| of.io)),
            space: total(all().map(|of| of.space)),
            log: total(all().map(|of| of.log)),
            metadata: total(all().map(|of| of.metadata)),
            dirty_bytes: total(all().map(|of| of.dirty_bytes)),
            pending_bytes: total(all().map(|of| of.pending_bytes)),
            clean_bytes: total(all().map(|of| of.clean_bytes)),
            deletable_bytes: total(all().map(|of| of.deletable_bytes)),
            pinned_bytes: total(all().map(|of| of.pinned_bytes)),
            in_use_bytes: total(all().map(|of| of.in_use_bytes)),
            operations: total(all().map(|of| of.operations)),
            prestage_bytes: total(all().map(|of| of.prestage_bytes)),
            paused_files: total(all().map(|of| of.paused_files)),
            synced_bytes_per_s: total(all().map(|of| of.synced_bytes_per_s)),
            purged_bytes_per_s: total(all().map(|of| of.purged_bytes_per_s)),
            filled_bytes_per_s: total(all().map(|of| of.filled_bytes_per_s)),
            purged_age_seconds: all().filter_map(|of| of.purged_age_seconds).min(),
            bfs_read_bytes_per_s: total(all().map(|of| of.bfs_read_bytes_per_s)),
            bfs_written_bytes_per_s: total(all().map(|of| of.bfs_written_bytes_per_s)),
            bfs_calls: OpRates::sum(all().map(|of| of.bfs_calls)),
            bfs_in_flight: total(all().map(|of| of.bfs_in_flight)),
            cpu_percent: total(all().map(|of| of.cpu_percent)),
            memory_bytes: total(all().map(|of| of.memory_bytes)),
        }
    }
}

fn log_space(status: &NodeStatus) -> Space {
    Space::new(status.log_bytes, status.log_used_bytes, status.log_free_bytes)
}

/// The last reply of each node. After a missed reply, a node's rates cover the longer time.
#[derive(Default)]
pub struct History {
    samples: BTreeMap<u32, Sample>,
    activity: BTreeMap<u32, NodeActivity>,
}

impl History {
    /// Computes the figures of a poll that started `at`, and keeps its replies for the next one.
    pub fn advance(
        &mut self,
        health: &Health<'_>,
        activity: BTreeMap<u32, NodeActivity>,
        at: Instant,
        time: WallTime,
    ) -> Snapshot {
        let members = health.nodes.iter().filter(|node| !node.entry.has_left());
        let mut nodes: Vec<Node> = members.map(|node| self.node(health, node, at)).collect();
        let has_activity = !activity.is_empty();
        let throttled = super::throttled::collect(activity.values());
        let applications = self.add_activity(&mut nodes, activity);
        let problems = health.problems.iter().map(|problem| describe(health, problem));
        let warnings = warnings(health).into_iter().map(|w| format!("warning: {}", w.message));
        Snapshot {
            time,
            cluster: uuid(&health.map.cluster),
            state: health.state(),
            problems: problems.chain(warnings).collect(),
            progress: progress(health),
            has_activity,
            throttled,
            applications,
            total: Usage::sum(&nodes),
            nodes,
        }
    }

    /// Sets the nodes' CPU and memory, and returns the calls of all their clients.
    fn add_activity(
        &mut self,
        nodes: &mut [Node],
        replies: BTreeMap<u32, NodeActivity>,
    ) -> Option<Rates> {
        let mut applications: Option<Rates> = None;
        for Node { id, usage, .. } in nodes {
            let Some(after) = replies.get(&*id) else { continue };
            usage.memory_bytes = after.memory_bytes;
            let Some(before) = self.activity.get(&*id) else { continue };
            let Some(seconds) = seconds_between(before, after) else { continue };
            let cpu_us = after.cpu_us.saturating_sub(before.cpu_us);
            usage.cpu_percent = Some(cpu_us as f64 / 1e4 / seconds);
            applications.get_or_insert_default().add(&after.totals.since(&before.totals), seconds);
        }
        self.activity.extend(replies);
        applications
    }

    fn node(&mut self, health: &Health<'_>, node: &NodeHealth<'_>, at: Instant) -> Node {
        let map = health.map;
        let id = node.entry.id;
        let sample = node.status.map(|status| Sample { at, status: status.clone() });
        let samples = self.samples.get(&id).zip(sample.as_ref());
        let interval = samples.and_then(|(before, after)| Interval::between(before, after));
        let entries = map.devices.iter().filter(|entry| entry.node == id && !entry.retired);
        let data_devices =
            entries.map(|entry| data_device(entry, map.is_draining(entry), node.status, interval));
        let devices: Vec<Device> =
            std::iter::once(log_device(node.status, interval)).chain(data_devices).collect();
        let usage = node.status.map(|status| Usage::of(status, interval, &devices));
        self.samples.extend(sample.map(|sample| (id, sample)));
        Node {
            id,
            address: node.entry.address.clone(),
            slice: bb_cluster::slice_label(&node.entry.slice).to_owned(),
            domain: health.annex.domains().name(id).map(str::to_owned),
            state: node.state_text(),
            error: node.error.clone(),
            usage: usage.unwrap_or_default(),
            devices,
        }
    }
}

fn describe(health: &Health<'_>, problem: &Problem) -> String {
    let text = health.explain(problem);
    match problem {
        Problem::NodeInactive { node, .. } => health
            .annex
            .outage(*node)
            .map(|outage| format!("{text} (since {})", super::events::time(outage.since_ms))),
        _ => None,
    }
    .unwrap_or(text)
}

fn progress(health: &Health<'_>) -> Vec<String> {
    let rebuild = Some(&health.rebuild).filter(|rebuild| rebuild.counts.pending_bytes > 0);
    let rebuild = rebuild.map(|rebuild| format!("rebuild {}", rebuild.text()));
    let rebalance = health.rebalance.as_ref().filter(|status| !status.state().is_settled());
    let rebalance =
        rebalance.map(|status| format!("rebalance {}", bb_health::rebalance::text(status)));
    rebuild.into_iter().chain(rebalance).collect()
}

fn log_device(status: Option<&NodeStatus>, interval: Option<Interval<'_>>) -> Device {
    let traffic = status.and_then(|status| status.traffic.as_ref());
    Device {
        id: None,
        name: traffic.map(|traffic| traffic.log_name.clone()).unwrap_or_default(),
        // A server exits when its log fails.
        state: if status.is_some() { "healthy" } else { "offline" },
        problem: String::new(),
        io: interval.map(Interval::log).unwrap_or_default(),
        in_flight: None,
        space: status.map(log_space),
    }
}

fn data_device(
    entry: &DeviceEntry,
    is_draining: bool,
    node: Option<&NodeStatus>,
    interval: Option<Interval<'_>>,
) -> Device {
    let status = node.and_then(|node| node.devices.iter().find(|d| d.device == entry.id));
    let problem = status.map(|status| status.problem.clone()).unwrap_or_default();
    let has_failed = entry.state() == DeviceState::Failed || !problem.is_empty();
    let working = status.filter(|_| !has_failed);
    Device {
        id: Some(entry.id),
        name: status.map(|status| status.name.clone()).unwrap_or_default(),
        state: match working {
            None if has_failed => "failed",
            None => "offline",
            Some(_) if is_draining => "draining",
            Some(_) => "healthy",
        },
        problem,
        io: interval.map(|interval| interval.device(entry.id)).unwrap_or_default(),
        in_flight: status.and_then(|status| status.in_flight),
        space: working.map(|d| Space::new(d.capacity_bytes, d.used_bytes, d.free_bytes)),
    }
}
