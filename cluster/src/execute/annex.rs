//! Applies the commands for the annex, and keeps the annex and the event log in step with the map.

use bb_proto::NodeId;
use prost::Message;

use super::{Effect, Outcome};
use crate::annex::{Annex, AnnexChange, DirectoryLeases, Impairments, Outage};
use crate::command::{
    ANNEX_VERSION, Change, CommandResult, DIRECTORY_LEASES_VERSION, DOMAINS_VERSION,
    FORMAT_11_VERSION, FORMAT_12_VERSION, FORMAT_13_VERSION, FORMAT_16_VERSION, FORMAT_19_VERSION,
    FORMAT_20_VERSION, FORMAT_21_VERSION, FORMAT_23_VERSION, FORMAT_24_VERSION, SYNC_AGE_VERSION,
    TREES_VERSION, WRITE_BACK_VERSION,
};
use crate::event::{Event, EventKind};
use crate::former_replicas::{FormerReplica, FormerReplicas};
use crate::map::{ClusterMap, NodeState};
use crate::space_limits::SpaceLimits;
use crate::state::ClusterState;
use crate::trees::TreeChange;

/// What a command means for the annex, if it takes effect.
#[derive(Default)]
pub(crate) struct Consequences {
    dropped: Vec<FormerReplica>,
    starts_a_server: bool,
}

impl Consequences {
    /// Examines `change` before it is applied to `map`.
    pub(super) fn of(change: Option<&Change>, map: &ClusterMap) -> Self {
        let dropped = match change {
            Some(Change::Down(name) | Change::Suspend(name)) => {
                FormerReplicas::dropped_with(map, name.node)
            }
            _ => Vec::new(),
        };
        Self { dropped, starts_a_server: matches!(change, Some(Change::Started(_))) }
    }
}

fn set_sync_age(annex: &mut Annex, seconds: i64) {
    annex.sync_age_seconds = Some(seconds);
    annex.has_format_12 = true;
    annex.has_format_13 = true;
}

fn enable_format_19(annex: &mut Annex) {
    annex.has_format_12 = true;
    annex.has_format_13 = true;
    annex.has_format_19 = true;
}

fn enable_format_20(annex: &mut Annex) {
    enable_format_19(annex);
    annex.former_record.get_or_insert_default();
}

fn enable_format_21(annex: &mut Annex) {
    enable_format_20(annex);
    annex.has_format_21 = true;
}

fn enable_format_23(annex: &mut Annex) {
    enable_format_21(annex);
    annex.read_cache.get_or_insert(true);
}

fn enable_format_24(annex: &mut Annex) -> &mut SpaceLimits {
    enable_format_23(annex);
    annex.space_limits.get_or_insert_default()
}

impl ClusterState {
    /// Gives a new cluster its `sync-age` and format 21.
    #[must_use]
    pub fn with_sync_age(mut self, seconds: i64) -> Self {
        self.map.command_version = FORMAT_21_VERSION;
        self.annex.epoch = self.map.epoch;
        enable_format_21(&mut self.annex);
        set_sync_age(&mut self.annex, seconds);
        self
    }

    /// Switches on the directory leases of a new cluster, which has no server that could miss that.
    #[must_use]
    pub fn with_directory_leases(mut self) -> Self {
        self.map.command_version = DIRECTORY_LEASES_VERSION;
        self.annex.epoch = self.map.epoch;
        enable_format_21(&mut self.annex);
        self.annex.directory_leases = Some(DirectoryLeases { is_on: true, known_from: 0 });
        self
    }

    /// Gives a new cluster the newest format, with the read cache on.
    #[must_use]
    pub fn with_newest_format(mut self) -> Self {
        self.map.command_version = FORMAT_24_VERSION;
        self.annex.epoch = self.map.epoch;
        enable_format_24(&mut self.annex);
        self
    }

    /// The tick by which the present leases of all nodes have ended. A node that serves then has the
    /// annex of this moment. The next tick can come at once, and the one after it early.
    fn tick_after_node_leases(&self) -> u64 {
        self.tick.0 + self.longest_lease_ms().div_ceil(1_000) + 2
    }

    pub(super) fn change_annex(&mut self, change: &AnnexChange, events: &[Event]) -> Outcome {
        let mut next = self.annex.clone();
        match change {
            AnnexChange::Enable(()) if self.map.has_annex() => {}
            AnnexChange::Enable(()) => {
                self.map.command_version = ANNEX_VERSION;
                return Ok(Effect::Changed);
            }
            _ if !self.map.has_annex() => {
                return Err("all servers must first run this release".into());
            }
            AnnexChange::EnableFormat11(()) if self.map.has_format_11() => {}
            AnnexChange::EnableFormat11(()) => {
                self.map.command_version = FORMAT_11_VERSION;
                return Ok(Effect::Changed);
            }
            AnnexChange::EnableFormat12(()) => next.has_format_12 = true,
            AnnexChange::EnableFormat13(()) => next.has_format_13 = true,
            AnnexChange::EnableFormat19(()) => enable_format_19(&mut next),
            AnnexChange::EnableFormat20(()) => enable_format_20(&mut next),
            AnnexChange::EnableFormat21(()) => enable_format_21(&mut next),
            AnnexChange::EnableFormat23(()) => enable_format_23(&mut next),
            AnnexChange::EnableFormat24(()) => _ = enable_format_24(&mut next),
            AnnexChange::KeepShare(percent) => enable_format_24(&mut next).set_percent(*percent)?,
            AnnexChange::UserLimit(limit) => enable_format_24(&mut next).set_user(*limit)?,
            AnnexChange::ReadCache(is_on) => {
                enable_format_23(&mut next);
                next.read_cache = Some(*is_on);
            }
            AnnexChange::Outdate(command) => {
                next.former_record.iter_mut().for_each(|record| record.outdate(&self.map, command));
            }
            AnnexChange::StopCluster(()) => {
                enable_format_20(&mut next);
                next.is_stopping = true;
            }
            AnnexChange::OldCopy(node) => {
                let outage = next.outages.iter_mut().find(|outage| outage.node == *node);
                outage.ok_or_else(|| format!("node {node} is not down"))?.has_old_copy = true;
            }
            AnnexChange::Rules(command) => {
                next.qos.get_or_insert_default().apply(command, self.map.epoch + 1)?;
                next.has_format_12 = true;
            }
            AnnexChange::JobRetention(0) => return Err("job-retention must be at least 1 s".into()),
            AnnexChange::JobRetention(seconds) => {
                (next.job_retention_seconds, next.has_format_12) = (Some(*seconds), true);
            }
            AnnexChange::SyncAge(0) => return Err("sync-age must be at least 1 s".into()),
            AnnexChange::SyncAge(seconds) => set_sync_age(&mut next, *seconds),
            AnnexChange::DirectoryLeases(is_on) if *is_on == next.has_directory_leases() => {}
            AnnexChange::DirectoryLeases(is_on) => {
                enable_format_21(&mut next);
                let known_from = self.tick_after_node_leases();
                next.directory_leases = Some(DirectoryLeases { is_on: *is_on, known_from });
            }
            AnnexChange::SetDomain(new) => {
                next.domain_record.get_or_insert_default().set(&self.map, new)?;
                next.has_format_12 = true;
                next.has_format_13 = true;
            }
            AnnexChange::StopDomain(order) => {
                next.domain_record.get_or_insert_default().stop(&self.map, self.tick, order)?;
            }
            AnnexChange::Record(()) => events.iter().for_each(|one| self.events.append_once(one)),
            AnnexChange::Impairments(new) => set_impairments(&mut next, &self.map, new)?,
            AnnexChange::Fence(fence) => next.fencing.admit(&self.map, self.tick, fence)?,
            AnnexChange::Retired(process) => next.fencing.retire(&self.map, *process),
            AnnexChange::Blockers(new) => next.fencing.blockers.clone_from(&new.all),
            AnnexChange::Tree(command) => {
                let change = command.change.as_ref().ok_or("command contains no change")?;
                next.change_trees(change, self.map.epoch + 1)?;
                if matches!(change, TreeChange::Admit(_)) {
                    enable_format_24(&mut next);
                }
            }
            AnnexChange::Keep(command) => {
                let change = command.change.as_ref().ok_or("command contains no change")?;
                next.change_keeps(change, self.map.epoch + 1)?;
                enable_format_23(&mut next);
            }
            AnnexChange::Settings(new) => {
                next.settings.merge(&new.encode_to_vec()[..]).map_err(|error| error.to_string())?;
            }
        }
        if next == self.annex {
            return Ok(Effect::Unchanged);
        }
        // The proposer has asked all nodes.
        self.map.command_version = self.map.command_version.max(command_version_of(&next));
        self.annex = Annex { epoch: self.map.epoch + 1, ..next };
        Ok(Effect::Changed)
    }

    /// Completes a change of the map: records its events, and updates the annex.
    pub(crate) fn record_change(
        &mut self,
        events: &[Event],
        executed: &CommandResult,
        consequences: &Consequences,
    ) {
        // A state without the annex has no place for events.
        if !self.map.has_annex() {
            return;
        }
        let mut next = self.annex.clone();
        for event in events {
            let node = if event.is(EventKind::Join) { executed.node } else { event.node };
            if event.is(EventKind::Down) && next.outage(node).is_none() {
                let (since_ms, cause) = (event.time_ms, event.cause.clone());
                next.outages.push(Outage { node, since_ms, cause, has_old_copy: false });
            }
            self.events.append(Event { node, ..event.clone() });
        }
        next.is_stopping &= !consequences.starts_a_server;
        if let Some(record) = &mut next.former_record {
            let now_ms = events.first().map_or(0, |event| event.time_ms);
            record.follow(&mut self.map, &consequences.dropped, self.tick, now_ms);
        }
        let map = &self.map;
        let is_down = |id| map.node(NodeId(id)).is_some_and(|node| node.state() == NodeState::Down);
        next.outages.retain(|outage| is_down(outage.node));
        next.impairments.retain(|impairment| is_member(map, impairment.node));
        if let Some(record) = &mut next.domain_record {
            record.follow(map);
        }
        if next != self.annex {
            self.annex = Annex { epoch: map.epoch, ..next };
        }
    }
}

/// The newest version among the commands that have left their mark in `annex`.
fn command_version_of(annex: &Annex) -> u32 {
    let marks = [
        (annex.has_format_24(), FORMAT_24_VERSION),
        (annex.has_format_23(), FORMAT_23_VERSION),
        (annex.directory_leases.is_some(), DIRECTORY_LEASES_VERSION),
        (annex.has_format_21, FORMAT_21_VERSION),
        (annex.former_record.is_some(), FORMAT_20_VERSION),
        (annex.has_format_19, FORMAT_19_VERSION),
        (annex.domain_record.is_some(), DOMAINS_VERSION),
        (annex.has_format_16, FORMAT_16_VERSION),
        (annex.sync_age_seconds.is_some(), SYNC_AGE_VERSION),
        (annex.has_format_14, WRITE_BACK_VERSION),
        (annex.has_format_13, FORMAT_13_VERSION),
        (annex.has_format_12, FORMAT_12_VERSION),
        (annex.has_format_10, TREES_VERSION),
    ];
    marks.into_iter().find_map(|(is_present, version)| is_present.then_some(version)).unwrap_or(0)
}

fn is_member(map: &ClusterMap, node: u32) -> bool {
    map.node(NodeId(node)).is_some_and(|entry| !entry.has_left())
}

fn set_impairments(annex: &mut Annex, map: &ClusterMap, new: &Impairments) -> Result<(), String> {
    let mut all = new.all.clone();
    all.sort_by_key(|impairment| impairment.node);
    if new.seen != annex.epoch && all != annex.impairments {
        return Err("a node has changed since the impairments were judged".into());
    }
    if let Some(stranger) = all.iter().find(|impairment| !is_member(map, impairment.node)) {
        return Err(format!("node {} is not a member of the cluster", stranger.node));
    }
    if all.windows(2).any(|pair| pair[0].node == pair[1].node) {
        return Err("a node is listed twice".into());
    }
    annex.impairments = all;
    annex.unresolved_links.clone_from(&new.unresolved_links);
    Ok(())
}
