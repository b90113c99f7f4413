//! Redundancy checks. They compare the homes' records with the map and with the bytes on the
//! simulated disks, and rely on none of the rebuild's own counters.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{Candidate, ClusterMap, DeviceEntry, DeviceState, candidates};
use bb_erasure::{crc32c, crc32c_chunks};
use bb_proto::meta::NodeStatus;
use bb_proto::{DeviceId, Fid, Member, PgBody, PgId};
use bb_server::partition::Partition;
use bb_server::partition::pg::repair::Repair;

use crate::scenario::profile::Feature;
use crate::world::{Operator, World};

/// Time for a rebuild of everything that a run stores, if no fault is active.
pub const REBUILD_TIMEOUT: Duration = Duration::from_secs(120);
/// The cluster must stay fully redundant for this long before the next failure. A commit that
/// waited for a failover may still name a lost device, and the Raft group follows the map's voters.
const STEADY_TIME: Duration = Duration::from_secs(3);

/// A live group with blocks, as its home records it.
pub struct Group {
    pub id: PgId,
    pub fid: Fid,
    pub parity: usize,
    pub members: Vec<Member>,
    /// Bitmap of the members that home knows to be corrupt.
    pub corrupt: u32,
    chunk_log2: u8,
}

/// The live groups of the partitions that are being served.
pub struct Survey {
    pub map: Rc<ClusterMap>,
    /// Sorted by id.
    pub groups: Vec<Group>,
    /// The partitions that the survey covers.
    partitions: Vec<Rc<Partition>>,
}

impl Survey {
    /// Reads the records of the primaries that have a lease, because others may be out of date.
    pub fn take(world: &World) -> Self {
        world.machines.iter().for_each(|machine| machine.record_device_ids());
        let nodes = world.nodes().into_iter();
        let partitions: Vec<_> = nodes.flat_map(|node| node.leased_partitions()).collect();
        let mut groups = Vec::new();
        for partition in &partitions {
            let state = partition.state();
            for (_, pg) in state.pgs.iter() {
                let is_live = pg.home.as_ref().is_some_and(|home| !home.dead);
                if let (true, PgBody::Blocks { parity, members, chunk_log2, .. }) =
                    (is_live, &pg.descriptor.body)
                {
                    groups.push(Group {
                        id: pg.descriptor.pg,
                        fid: pg.fid,
                        parity: usize::from(*parity),
                        members: members.clone(),
                        corrupt: state.pgs.corrupt_members(pg.descriptor.pg),
                        chunk_log2: *chunk_log2,
                    });
                }
            }
        }
        groups.sort_unstable_by_key(|group| group.id);
        Self { map: world.map().unwrap_or_default(), groups, partitions }
    }

    /// Looks a group up.
    pub fn group(&self, id: PgId) -> Option<&Group> {
        self.groups.binary_search_by_key(&id, |group| group.id).ok().map(|at| &self.groups[at])
    }

    /// The number of blocks on the devices that `is_counted` selects.
    pub fn blocks_on(&self, is_counted: impl Fn(&DeviceEntry) -> bool) -> usize {
        let members = self.groups.iter().flat_map(|group| &group.members);
        members.filter(|member| self.map.device(member.device).is_some_and(&is_counted)).count()
    }

    /// Whether the map has marked the device as failed.
    pub fn is_failed(&self, device: DeviceId) -> bool {
        self.map.device(device).is_some_and(|entry| entry.state() == DeviceState::Failed)
    }

    /// The number of a group's members that have failed.
    pub fn failed_members(&self, group: &Group) -> usize {
        group.members.iter().filter(|member| self.is_failed(member.device)).count()
    }

    /// The node of each member.
    fn nodes_of(&self, group: &Group) -> Vec<u32> {
        let node = |member: &Member| self.map.device(member.device).map_or(0, |entry| entry.node);
        group.members.iter().map(node).collect()
    }

    /// The number of distinct nodes among a group's members.
    pub fn spread(&self, group: &Group) -> usize {
        self.nodes_of(group).into_iter().collect::<BTreeSet<_>>().len()
    }

    /// Describes each block that the rebuild has yet to replace or repair, and has a device for.
    pub fn work_left(&self) -> Vec<String> {
        let usable = candidates(&self.map, None, |_| 0);
        let mut work = Vec::new();
        for group in &self.groups {
            let nodes = self.nodes_of(group);
            for (index, member) in group.members.iter().enumerate() {
                if let Some(defect) = self.defect(group, &nodes, index, &usable) {
                    let (id, device) = (group.id, member.device);
                    work.push(format!("block {index} of {id} on device {device} {defect}"));
                }
            }
        }
        work
    }

    fn defect(
        &self,
        group: &Group,
        nodes: &[u32],
        index: usize,
        usable: &[Candidate],
    ) -> Option<&'static str> {
        let device = self.map.device(group.members[index].device)?;
        let is_missing = |at: usize| {
            let is_corrupt = group.corrupt & 1 << at != 0;
            is_corrupt || self.is_failed(group.members[at].device) || !self.map.is_active(nodes[at])
        };
        let missing = (0..nodes.len()).filter(|at| is_missing(*at)).count();
        let is_used = |node| (0..nodes.len()).any(|at| at != index && nodes[at] == node);
        let is_member = |device| group.members.iter().any(|member| member.device == device);
        let mut unused = usable.iter().filter(|other| !is_member(other.device));
        if missing > group.parity {
            None
        } else if device.state() == DeviceState::Failed {
            unused.next().map(|_| "is lost")
        } else if !self.map.is_active(device.node) {
            let is_due = missing == group.parity && self.map.policy().rebuild_after_s() >= 0;
            (is_due && unused.any(|other| !is_used(other.node))).then_some("is offline")
        } else if group.corrupt & 1 << index != 0 {
            Some("is recorded as corrupt")
        } else if !unused.any(|other| !is_used(other.node)) {
            None
        } else if self.map.is_draining(device) {
            Some("is not drained")
        } else {
            (group.parity > 0 && is_used(device.node)).then_some("shares its node with another")
        }
    }

    /// Describes why the rebuild is not finished, or returns `None` if it is.
    pub fn unfinished(&self) -> Option<String> {
        if self.partitions.len() < self.map.partitions.len() {
            return Some(format!("only {} partitions are served", self.partitions.len()));
        }
        let work = self.work_left();
        work.first().map(|first| format!("{} blocks are not rebuilt: {first}", work.len()))
    }

    /// Checks that each running member has its block, except in the groups that `is_exempt`
    /// selects. With `reads`, also checks the bytes on the disk against the record's checksum.
    pub fn check_blocks(
        &self,
        world: &World,
        reads: bool,
        is_exempt: impl Fn(PgId) -> bool,
    ) -> Result<(), String> {
        for group in self.groups.iter().filter(|group| !is_exempt(group.id)) {
            for (index, member) in group.members.iter().enumerate() {
                let (id, device) = (group.id, member.device);
                let node = world.find_device(device).and_then(|(machine, _)| machine.node());
                // A node that starts with `--give-up` knows of the failure before the others do.
                let runs = node.is_some_and(|node| {
                    let map = node.context().shared.map();
                    map.device(device).is_none_or(|entry| entry.state() != DeviceState::Failed)
                });
                if !runs || self.is_failed(device) || world.has_lost_blocks(device.0) {
                    continue;
                }
                let Some((disk, range)) = world.find_block(device, id, index) else {
                    return Err(format!(
                        "device {device} is member {index} of {id} without a block"
                    ));
                };
                if reads {
                    let len = usize::try_from(range.end - range.start).unwrap_or(0);
                    let bytes = disk.peek(range.start, len);
                    let crcs = crc32c_chunks(&bytes, 1 << group.chunk_log2);
                    if crc32c(&crcs.flat_map(u32::to_le_bytes).collect::<Vec<_>>()) != member.crc {
                        return Err(format!("block {index} of {id} on device {device} is corrupt"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Describes a stub that differs from its home's record, or repair state that is left over.
    fn stale_metadata(&self) -> Option<String> {
        for partition in &self.partitions {
            let (at, state) = (partition.id(), partition.state());
            for (_, pg) in state.pgs.iter().filter(|(_, pg)| pg.home.is_none()) {
                let PgBody::Blocks { members, .. } = &pg.descriptor.body else { continue };
                let id = pg.descriptor.pg;
                let at_home = self.group(id).map(|group| &group.members);
                if at_home != Some(members) {
                    return Some(format!(
                        "the stub of {id} in partition {at} has {members:?}, its home {at_home:?}"
                    ));
                }
            }
            // A corrupt member stays on record if its group is lost.
            let is_left = |repair: &Repair| repair.assigned.is_some() || repair.has_notices();
            if let Some((id, repair)) = state.pgs.repairs().find(|(_, repair)| is_left(repair)) {
                return Some(format!("partition {at} keeps {repair:?} for {id}"));
            }
        }
        None
    }

    /// Describes how the status of the nodes differs from this survey of an idle cluster.
    fn wrong_status(&self, status: &[NodeStatus]) -> Option<String> {
        let sum = |field: fn(&NodeStatus) -> u64| status.iter().map(field).sum::<u64>();
        let count = |is_counted: &dyn Fn(&Group) -> bool| {
            self.groups.iter().filter(|group| is_counted(group)).count() as u64
        };
        let missing = |group: &Group| {
            let members = group.members.iter().enumerate();
            members
                .filter(|(at, m)| self.is_failed(m.device) || group.corrupt & 1 << at != 0)
                .count()
        };
        let counts = [
            ("partitions", sum(|s| s.rebuild.partitions.into()), self.map.partitions.len() as u64),
            ("pending blocks", sum(|s| s.rebuild.pending_blocks), 0),
            ("degraded groups", sum(|s| s.degraded_groups), count(&|g| missing(g) > 0)),
            ("lost groups", sum(|s| s.rebuild.lost_groups), count(&|g| missing(g) > g.parity)),
        ];
        let (what, reported, actual) = counts.into_iter().find(|(_, a, b)| a != b)?;
        Some(format!("the status reports {reported} {what}, but there are {actual}"))
    }
}

/// Checks an idle cluster without faults: every group has all the redundancy that the cluster
/// allows, the stubs are current, and the status agrees.
pub async fn check_idle(world: &World) -> Result<(), String> {
    let unfinished = || {
        let survey = Survey::take(world);
        survey.unfinished().or_else(|| survey.stale_metadata())
    };
    world.wait_for(REBUILD_TIMEOUT, unfinished).await?;
    // Corruption stays until a reader or the scrubber finds it, and only the rebuild scenarios
    // wait for that.
    let setup = &world.setup;
    let may_rot = setup.has(Feature::CorruptDevices) || setup.has(Feature::CorruptBlocks);
    if setup.scenario.is_rebuild() || !may_rot {
        Survey::take(world).check_blocks(world, true, |_| false)?;
    }
    let operator = Operator::new(world)?;
    operator
        .retry(async |_| {
            let status = operator.status().await;
            Survey::take(world).wrong_status(&status).map_or(Ok(()), Err)
        })
        .await
}

/// Waits until the data, the metadata and the Raft group have all the redundancy that the
/// cluster allows.
pub async fn wait_until_steady(world: &World) -> Result<(), String> {
    let mut since = world.rt.now();
    let problem = || {
        let survey = Survey::take(world);
        let problem = Some(world.health_problems()).filter(|problems| !problems.is_empty());
        let problem = problem.or_else(|| missing_voters(&survey.map));
        let problem = problem.or_else(|| survey.unfinished());
        if problem.is_some() {
            since = world.rt.now();
        }
        let is_steady = world.rt.now().since(since) >= STEADY_TIME;
        problem.or_else(|| (!is_steady).then(|| "its state keeps changing".to_owned()))
    };
    let steady = world.wait_for(REBUILD_TIMEOUT, problem).await;
    steady.map_err(|why| format!("the cluster does not regain its redundancy: {why}"))
}

/// Describes the voters if the Raft group tolerates fewer failures than the active nodes allow.
fn missing_voters(map: &ClusterMap) -> Option<String> {
    let active = map.nodes.iter().filter(|node| node.is_active()).count();
    let possible = (active.saturating_sub(1) / 2).min(map.backups as usize);
    let voters: Vec<_> = map.nodes.iter().filter(|node| node.voter != 0).collect();
    let is_enough = voters.len() > 2 * possible && voters.iter().all(|node| node.is_active());
    let voters: Vec<u32> = voters.iter().map(|node| node.id).collect();
    (!is_enough).then(|| format!("the voters of {active} active nodes are {voters:?}"))
}
