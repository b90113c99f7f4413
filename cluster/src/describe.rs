//! Puts commands into words, for the event log and the server's log.
//!
//! The leader attaches the events to a command before it proposes it. If the voters derived them,
//! two releases with different wording would diverge.

use bb_proto::{DeviceId, NodeId};

use crate::annex::{Annex, AnnexChange, Impairment};
use crate::command::{Change, Command};
use crate::event::{Event, EventKind};
use crate::map::{NodeState, PartitionEntry, Quota, Recovery};
use crate::policy::SETTINGS;
use crate::slices::slice_label;
use crate::state::ClusterState;

impl Command {
    /// Describes an administrator's command. Returns `None` if only servers may propose it.
    pub fn admin_action(&self) -> Option<String> {
        match (&self.change, &self.annex) {
            (Some(change), None) => admin_action(change),
            (None, Some(AnnexChange::Tree(command))) => command.change.as_ref()?.admin_action(),
            (None, Some(AnnexChange::SyncAge(seconds))) => {
                Some(format!("set sync-age to {}", crate::Unit::Seconds.describe(*seconds)))
            }
            (None, Some(AnnexChange::DirectoryLeases(is_on))) => {
                Some(format!("set directory-leases to {}", on_or_off(*is_on)))
            }
            (None, Some(AnnexChange::ReadCache(is_on))) => {
                Some(format!("set read-cache to {}", on_or_off(*is_on)))
            }
            (None, Some(AnnexChange::KeepShare(percent))) => {
                Some(format!("set keep-share to {}", crate::Unit::Share.describe(*percent)))
            }
            (None, Some(AnnexChange::UserLimit(limit))) => Some(match limit.bytes {
                Some(bytes) => format!("set the limit of user {} to {bytes} bytes", limit.uid),
                None => format!("reset the limit of user {}", limit.uid),
            }),
            (None, Some(AnnexChange::JobRetention(seconds))) => {
                Some(format!("set job-retention to {}", crate::Unit::Seconds.describe(*seconds)))
            }
            (None, Some(AnnexChange::StopDomain(order))) => {
                let domain = order.domain.escape_debug();
                Some(match order.seconds {
                    0 => format!("end the maintenance of domain {domain}"),
                    seconds => {
                        let time = crate::Unit::Seconds.describe(seconds.into());
                        format!("stop domain {domain} for a maintenance of {time}")
                    }
                })
            }
            (None, Some(AnnexChange::StopCluster(()))) => Some("stop all servers".to_owned()),
            (None, Some(AnnexChange::Settings(new))) => {
                Some(format!("switch rebalancing {}", on_or_off(new.rebalance?)))
            }
            _ => None,
        }
    }

    /// The events to record if this command takes effect on `state`, at Unix time `now_ms`.
    pub fn describe(&self, state: &ClusterState, now_ms: u64) -> Vec<Event> {
        let enabled = |version: u32| {
            let text = format!("enabled stored format {version}");
            vec![Event::new(EventKind::Settings, 0, text).because("the servers were upgraded")]
        };
        let mut events = match (&self.change, &self.annex) {
            (Some(change), _) => self.describe_change(state, change),
            (_, Some(AnnexChange::Enable(()))) => enabled(9),
            (_, Some(AnnexChange::EnableFormat11(()))) => enabled(11),
            (_, Some(AnnexChange::EnableFormat12(()))) => enabled(12),
            (_, Some(AnnexChange::EnableFormat13(()))) => enabled(13),
            (_, Some(AnnexChange::EnableFormat19(()))) => enabled(19),
            (_, Some(AnnexChange::EnableFormat20(()))) => enabled(20),
            (_, Some(AnnexChange::EnableFormat21(()))) => enabled(21),
            (_, Some(AnnexChange::EnableFormat23(()))) => enabled(23),
            (_, Some(AnnexChange::EnableFormat24(()))) => enabled(24),
            (_, Some(AnnexChange::UserLimit(_))) => self.requested(EventKind::Settings, 0),
            (_, Some(AnnexChange::Rules(command))) => {
                Vec::from_iter(command.event(state.annex.rules()))
            }
            (_, Some(AnnexChange::Tree(command))) => {
                command.change.iter().filter_map(|change| change.event(&state.annex)).collect()
            }
            (_, Some(AnnexChange::Keep(command))) => {
                command.change.iter().filter_map(|change| change.event(&state.annex)).collect()
            }
            (_, Some(AnnexChange::SetDomain(new))) => {
                let text = match new.domain.as_str() {
                    "" => "left its domain".to_owned(),
                    name => format!("entered domain {name}"),
                };
                vec![Event::new(EventKind::Settings, new.node, text)]
            }
            (_, Some(AnnexChange::OldCopy(node))) => {
                let refused = Event::new(EventKind::Down, *node, "start refused");
                vec![refused.because("the server has an old copy of its disks")]
            }
            (_, Some(AnnexChange::Impairments(new))) => impairments(&state.annex, &new.all),
            (
                _,
                Some(AnnexChange::Fence(_) | AnnexChange::Retired(_) | AnnexChange::Blockers(_)),
            ) => self.events.clone(),
            _ => self.requested(EventKind::Settings, 0),
        };
        if let Some(first) = events.first_mut().filter(|_| !self.cause.is_empty()) {
            *first = first.clone().because(&self.cause);
        }
        events.into_iter().map(|event| Event { time_ms: now_ms, ..event }).collect()
    }

    fn requested(&self, kind: EventKind, node: u32) -> Vec<Event> {
        Vec::from_iter(self.admin_action().map(|action| Event::new(kind, node, action)))
    }

    fn describe_change(&self, state: &ClusterState, change: &Change) -> Vec<Event> {
        let map = &state.map;
        let owner = |device| map.device(DeviceId(device)).map_or(0, |entry| entry.node);
        let one = |kind, node, text: String| vec![Event::new(kind, node, text)];
        match change {
            Change::Create(_)
            | Change::Tick(_)
            | Change::Reconfigure(_)
            | Change::Voters(_)
            | Change::AutoPrestage(_) => Vec::new(),
            Change::Join(join) => match map.nodes.iter().find(|node| node.log == join.log) {
                Some(known) => one(EventKind::Device, known.id, "added devices".to_owned()),
                // The node gets its id when the command is applied.
                None => one(EventKind::Join, 0, format!("joined at {}", join.address)),
            },
            Change::Started(started) => {
                let verb = match map.node(NodeId(started.node)) {
                    Some(node) if node.state() == NodeState::Down => "returned",
                    Some(node) if node.incarnation > 0 => "restarted",
                    _ => "started",
                };
                let text = format!("{verb} as incarnation {}", started.incarnation);
                let mut events = one(EventKind::Up, started.node, text);
                events.extend(taken_over(state, started.node));
                events
            }
            // Only a server that stops proposes `Down` without a term.
            Change::Down(name) if self.term == 0 => down(state, name.node, "clean shutdown"),
            Change::Down(name) => down(state, name.node, "unresponsive"),
            Change::Suspend(name) => down(state, name.node, "the node is being ejected"),
            Change::Damaged(name) => down(state, name.node, "corrupt commit log"),
            Change::Leave(leave) => removed(state, leave.node, "left the cluster"),
            Change::Eject(ejection) => removed(state, ejection.node, "ejected"),
            Change::DeviceFailed(name) => {
                one(EventKind::Device, owner(name.device), format!("device {} failed", name.device))
            }
            Change::AddDevice(add) => add.id.map_or_else(Vec::new, |id| {
                one(EventKind::Device, add.node, format!("added device {id}"))
            }),
            Change::SetSlice(new) => {
                let text = format!("moved to slice {}", slice_label(&new.slice));
                one(EventKind::Settings, new.node, text)
            }
            Change::RetireDevice(name) => self.requested(EventKind::Device, owner(name.device)),
            Change::Drain(drain) => self.requested(EventKind::Drain, drain.node),
            Change::Recover(_) => self.requested(EventKind::Lost, 0),
            Change::Settings(_) | Change::Policy(_) | Change::Quota(_) => {
                self.requested(EventKind::Settings, 0)
            }
        }
    }
}

/// A failover is one event, however many partitions it moves.
fn down(state: &ClusterState, node: u32, cause: &str) -> Vec<Event> {
    let map = &state.map;
    let mut events = vec![Event::new(EventKind::Down, node, "marked down").because(cause)];
    let served = || map.numbered().filter(|(_, entry)| entry.primary == node);
    let has_successor = |(id, entry): &(u32, &PartitionEntry)| {
        let mut former = state.annex.former_replicas().nodes(*id);
        !entry.backups.is_empty() || former.any(|other| map.is_active(other))
    };
    let all = served().count();
    let stuck = all - served().filter(has_successor).count();
    if all > 0 && map.is_active(node) {
        let text = match stuck {
            0 => format!("{} failed over", partitions(all)),
            _ => format!("{} failed over; {stuck} had no backup", partitions(all - stuck)),
        };
        let failover = Event::new(EventKind::Failover, node, text);
        events.push(failover.because(format!("node {node} is down")));
    }
    events
}

/// The event of a starting node that is a former replica of partitions that are down.
fn taken_over(state: &ClusterState, node: u32) -> Option<Event> {
    let map = &state.map;
    let down = map.numbered().filter(|(_, entry)| !map.is_active(entry.primary));
    let former = state.annex.former_replicas();
    let count = down.filter(|(id, _)| former.nodes(*id).any(|other| other == node)).count();
    let event = Event::new(EventKind::Failover, node, format!("took over {}", partitions(count)));
    (count > 0).then(|| event.because("it has all records of their last replica, which is down"))
}

fn removed(state: &ClusterState, node: u32, text: &str) -> Vec<Event> {
    let mut events = vec![Event::new(EventKind::Eject, node, text)];
    let loss = state.annex.former_replicas().loss_without(&state.map, node);
    for (count, verb) in [(loss.emptied, "abandoned"), (loss.rolled_back, "rolled back")] {
        if count > 0 {
            let text = format!("{verb} {}", partitions(count as usize));
            let lost = Event::new(EventKind::Lost, node, text);
            events.push(lost.because(format!("node {node} had the last replica")));
        }
    }
    events
}

fn impairments(old: &Annex, new: &[Impairment]) -> Vec<Event> {
    let in_force = || new.iter().filter(|one| one.cleared == 0);
    let ended =
        old.impaired().filter(|was| in_force().all(|one| one.node != was.node)).map(|was| {
            Event::new(EventKind::Impairment, was.node, format!("cleared: {}", was.reason()))
        });
    let is_new = |one: &&Impairment| {
        old.impairment(one.node).is_none_or(|was| (was.cause, was.peer) != (one.cause, one.peer))
    };
    let begun = in_force().filter(is_new).map(|one| {
        let text = match one.relapses {
            0 => "impaired".to_owned(),
            count => format!("impaired again (relapse {count})"),
        };
        Event::new(EventKind::Impairment, one.node, text).because(one.reason())
    });
    ended.chain(begun).collect()
}

fn partitions(count: usize) -> String {
    format!("{count} partition{}", if count == 1 { "" } else { "s" })
}

const fn on_or_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

fn admin_action(change: &Change) -> Option<String> {
    match change {
        Change::Settings(_) | Change::Policy(_) => {
            let given = SETTINGS.iter().filter_map(|setting| setting.describe(change));
            Some(format!("set {}", given.collect::<Vec<_>>().join(", ")))
        }
        Change::Quota(Quota { gid, limit_bytes }) => Some(match limit_bytes {
            Some(bytes) => format!("set the quota of group {gid} to {bytes} bytes"),
            None => format!("remove the quota of group {gid}"),
        }),
        Change::Drain(drain) => {
            let verb = if drain.draining { "drain" } else { "stop draining" };
            let device = drain.device.map(|id| format!("device {id} of ")).unwrap_or_default();
            Some(format!("{verb} {device}node {}", drain.node))
        }
        Change::RetireDevice(name) => Some(format!("retire device {}", name.device)),
        Change::Recover(wanted) if wanted.recovery() == Recovery::Accepted => {
            Some(format!("accept the loss of {} abandoned partitions", wanted.partitions.len()))
        }
        _ => None,
    }
}
