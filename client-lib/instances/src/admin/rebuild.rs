//! Follows a rebuild or a drain until it ends. It changes nothing.

use std::time::Duration;

use bb_client::{ClusterMap, ClusterView, NodeEntry, NodeState, Observer, redundancy};
use bb_health::voters::are_settled;
use bb_proto::NodeId;
use bb_proto::meta::NodeStatus;
use bb_proto::rebuild::RebuildStatus;
use bb_runtime::Rt;
use bb_staging::connection::ConnectionSettings;
use bb_staging::error::Error;
use bb_staging::text::counted;

use super::{POLL_TIMEOUT, health};

/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server may take to scan its groups.
const RISK_TIMEOUT: Duration = Duration::from_secs(30);

/// The state to wait for.
#[derive(Clone, Copy)]
pub enum Goal<'a> {
    /// All groups and partitions have their full redundancy.
    Rebuilt,
    /// Draining devices hold no block.
    Emptied {
        /// The devices.
        devices: &'a [u32],
        /// A draining node, which must also give up its replicas and, if possible, its vote.
        node: Option<u32>,
    },
}

/// The result of one poll.
#[derive(PartialEq, Eq, Debug)]
enum Outcome {
    Running,
    Done,
    /// The goal cannot be reached without the administrator, for this reason.
    Blocked(String),
}

/// The remaining work, summed over the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Work {
    /// The blocks to move.
    pub rebuild: RebuildStatus,
    /// The counts cover every partition that has an active primary.
    is_complete: bool,
    /// The Raft voters are being replaced, so one more failure could still stop the cluster.
    voters_change: bool,
    /// Groups that status reports as degraded or co-located. The count lags behind the rebuild.
    impaired_groups: u64,
    /// Partition replicas that are missing, or have to move.
    pub replicas: u64,
    /// Ticks until the uncommitted blocks on draining devices can no longer be committed.
    pub commit_ticks: u64,
}

/// Why a wait has not reached its goal.
pub enum Unreached {
    /// The work is blocked, or has not progressed for the timeout.
    Stuck(Error),
    /// No server has replied for that long.
    NoReply(bb_client::Error),
}

impl Goal<'_> {
    /// The name of the work in messages.
    pub const fn activity(self) -> &'static str {
        if matches!(self, Self::Rebuilt) { "rebuild" } else { "drain" }
    }
}

/// Waits for `goal`, after the change that produced the map of `epoch`. After each poll, `show` gets
/// the remaining work, and whether the goal is reached.
pub async fn wait(
    rt: &Rt,
    observer: &Observer,
    connection: &ConnectionSettings,
    epoch: u64,
    goal: Goal<'_>,
    mut show: impl FnMut(&Work, bool),
) -> Result<(), Unreached> {
    let (mut last, mut progressed_at) = (None, rt.now());
    let mut unreferenced_since = None;
    loop {
        let polled = observer.poll(POLL_TIMEOUT).await;
        if let Some(view) = polled.as_ref().ok().filter(|view| view.map.epoch >= epoch) {
            let mut work = Work::of(view, epoch, goal);
            let outcome = match goal {
                Goal::Rebuilt => rebuilt(&view.map, &work),
                Goal::Emptied { devices, node } => {
                    let drain = Drain { view, epoch, devices, node };
                    drain.outcome(observer, &mut work, &mut unreferenced_since).await
                }
            };
            match outcome {
                Outcome::Running => show(&work, false),
                Outcome::Done => {
                    show(&work, true);
                    return Ok(());
                }
                Outcome::Blocked(why) => return Err(Unreached::Stuck(why.into())),
            }
            let RebuildStatus { pending_blocks, done_blocks, .. } = work.rebuild;
            let counts = (pending_blocks, done_blocks, work.replicas, work.commit_ticks);
            if last.replace(counts) != Some(counts) {
                progressed_at = rt.now();
            }
        }
        let seconds = connection.timeout;
        if rt.now().since(progressed_at).as_secs() >= seconds || observer.spans_clusters() {
            polled.map_err(Unreached::NoReply)?;
            let text = format!(
                "the {} has not progressed for {seconds} s and continues in the background; see \
                 `bbadm cluster status`",
                goal.activity()
            );
            return Err(Unreached::Stuck(Error::new(libc::ETIMEDOUT, text)));
        }
        rt.sleep(POLL_INTERVAL).await;
    }
}

fn replies(view: &ClusterView) -> impl Iterator<Item = &NodeStatus> {
    view.reports.iter().filter_map(|report| report.status.as_ref().ok())
}

impl Work {
    fn of(view: &ClusterView, epoch: u64, goal: Goal<'_>) -> Self {
        let map = &view.map;
        let mut work = Self { voters_change: !are_settled(&health(view)), ..Self::default() };
        for status in replies(view).filter(|status| status.rebuild.epoch >= epoch) {
            let (sum, part) = (&mut work.rebuild, &status.rebuild);
            sum.partitions += part.partitions;
            sum.pending_blocks += part.pending_blocks;
            sum.pending_bytes += part.pending_bytes;
            sum.unplaceable_groups += part.unplaceable_groups;
            sum.no_space_blocks += part.no_space_blocks;
            sum.lost_groups += part.lost_groups;
            sum.done_blocks += part.done_blocks;
            sum.bytes_per_second += part.bytes_per_second;
            work.impaired_groups += status.degraded_groups + status.crowded_groups;
        }
        let served = || map.partitions.iter().filter(|entry| map.is_active(entry.primary));
        work.is_complete = work.rebuild.partitions as usize == served().count();
        let possible = (1 + map.backups as usize).min(map.data_nodes().count());
        work.replicas = match goal {
            Goal::Rebuilt => served().map(|p| possible.saturating_sub(p.replica_count())).sum(),
            Goal::Emptied { node: Some(node), .. } => served().filter(|p| p.includes(node)).count(),
            Goal::Emptied { node: None, .. } => 0,
        } as u64;
        work
    }

    /// An estimate from the current rate.
    pub fn seconds_left(&self) -> Option<u64> {
        bb_health::Rebuild::seconds_left(&self.rebuild)
    }
}

fn rebuilt(map: &ClusterMap, work: &Work) -> Outcome {
    if !work.is_complete
        || work.rebuild.pending_blocks > 0
        || work.replicas > 0
        || work.voters_change
    {
        return Outcome::Running;
    }
    let blocked = |why: String| Outcome::Blocked(format!("redundancy is not restored: {why}"));
    let groups = |count| counted(count, "parity group");
    let metadata = redundancy(map);
    let down = map.nodes.iter().find(|node| node.state() == NodeState::Down && !node.witness);
    if metadata.given_up > 0 {
        let lost = counted(metadata.given_up.into(), "metadata partition");
        Outcome::Blocked(format!("{lost} lost the last replica; see `bbadm cluster lost`"))
    } else if work.rebuild.lost_groups > 0 {
        let lost = groups(work.rebuild.lost_groups);
        blocked(format!("{lost} cannot be reconstructed; `bbadm cluster lost` lists the files"))
    } else if work.rebuild.unplaceable_groups > 0 {
        let unplaceable = groups(work.rebuild.unplaceable_groups);
        blocked(format!("too few nodes remain for {unplaceable}; {}", map.how_to_gain_a_node()))
    } else if metadata.possible < metadata.wanted {
        let wanted = metadata.wanted;
        let remedy = map.how_to_gain_a_node();
        blocked(format!("too few nodes remain for {wanted} metadata replicas; {remedy}"))
    } else if work.impaired_groups == 0 && metadata.is_full() {
        Outcome::Done
    } else if let Some(node) = down {
        blocked(format!("node {} is down; start it or eject it", node.id))
    } else {
        Outcome::Running
    }
}

/// One poll of a drain.
struct Drain<'a> {
    view: &'a ClusterView,
    epoch: u64,
    devices: &'a [u32],
    node: Option<u32>,
}

impl Drain<'_> {
    /// `unreferenced_since` is the tick since which no group has had a block on the devices.
    async fn outcome(
        &self,
        observer: &Observer,
        work: &mut Work,
        unreferenced_since: &mut Option<u64>,
    ) -> Outcome {
        let map = &self.view.map;
        let node = self.node.and_then(|id| map.node(NodeId(id)));
        if node.is_some_and(NodeEntry::has_left) {
            return Outcome::Blocked("the node was ejected during the drain".to_owned());
        }
        let mut devices = map.devices.iter().filter(|device| self.devices.contains(&device.id));
        if node.map_or_else(|| devices.any(|d| !map.is_draining(d)), |node| !node.draining) {
            return Outcome::Blocked("the drain was cancelled".to_owned());
        }
        // Other rebuild work may go on, but the scan below is too expensive for every poll.
        let holds_blocks = self.may_hold_blocks();
        if !work.is_complete || (work.rebuild.pending_blocks > 0 && holds_blocks) {
            return Outcome::Running;
        }
        let risk = observer.risk(map, self.devices, RISK_TIMEOUT).await;
        if risk.partitions.len() < map.partitions.len() || risk.epoch < self.epoch {
            return Outcome::Running;
        }
        if risk.blocks > 0 {
            *unreferenced_since = None;
            let left = counted(risk.blocks, "block");
            let why = match (risk.immovable_groups, work.rebuild.lost_groups) {
                (0, 0) => return Outcome::Running,
                (0, _) => {
                    "their groups are unreadable; `bbadm cluster lost` lists the files".to_owned()
                }
                _ => format!(
                    "too few nodes or devices remain; {}, or cancel the drain",
                    map.how_to_gain_a_node()
                ),
            };
            return Outcome::Blocked(format!("cannot move the last {left}: {why}"));
        }
        // A block that was stored before the drain can still be committed, until the home's horizon
        // passes its slot (invariant 1). A block of an abandoned partition is never freed.
        let tick = replies(self.view).map(|status| status.tick).max().unwrap_or(0);
        let quiet_ticks = tick.saturating_sub(*unreferenced_since.get_or_insert(tick));
        if holds_blocks {
            work.commit_ticks = (2 * u64::from(map.window_ticks)).saturating_sub(quiet_ticks);
        }
        let has_roles = node.is_some_and(|node| {
            map.partitions.iter().any(|entry| entry.includes(node.id)) || map.vote_can_move(node)
        });
        if work.commit_ticks > 0 || has_roles { Outcome::Running } else { Outcome::Done }
    }

    /// False if each device is empty and already refuses new blocks, or is offline.
    fn may_hold_blocks(&self) -> bool {
        let map = &self.view.map;
        let devices = map.devices.iter().filter(|device| self.devices.contains(&device.id));
        devices.filter(|device| map.is_active(device.node) && !device.retired).any(|device| {
            let status =
                replies(self.view).find(|s| s.node == device.node && s.epoch >= self.epoch);
            let own = status.and_then(|s| s.devices.iter().find(|own| own.device == device.id));
            own.is_none_or(|own| own.blocks > 0 && own.problem.is_empty())
        })
    }
}
