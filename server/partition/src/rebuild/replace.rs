//! Replaces one block: home assigns it to a spare, the spare obtains and stores it, and home makes
//! the spare a member. See invariant 5 (member identity).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{
    Candidate, DeviceState, FailureDomain, Placement, PlacementRules, choose_members,
};
use bb_proto::meta::{decode, encode};
use bb_proto::rebalance::MoveTarget;
use bb_proto::rebuild::{RebuildBlock, RebuildBlockReply};
use bb_proto::{Code, DeviceId, Failure, Kind, PgDescriptor, PgId, ServiceClass, Writer};
use bb_runtime::{Buf, Instant};
use bb_transport::{CallError, Outgoing};

use crate::pg::mutation::PgMutation;
use crate::pg::repair::{BlockPlace, Repair, RepairMutation};
use crate::redundancy::{Devices, Group, Need, Reason};
use crate::{Mutation, Partition, PartitionHost};

/// Devices that are tried for one block in one pass.
const ATTEMPTS: usize = 3;
/// How long a device is avoided after it was full or did not reply.
const AVOID_FOR: Duration = Duration::from_secs(5);
/// For this much longer, such a device is not preferred for its domain. It exceeds the wait between
/// two passes.
const DISTRUST_FOR: Duration = Duration::from_secs(60);
/// The load that marks a device as the last choice.
const LOAD_AVOIDED: u32 = 1 << 16;

/// The result of [`PartitionHost::replace_next`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// `busy` is true if clients are using the spare's node.
    Replaced {
        bytes: u64,
        was_corrupt: bool,
        busy: bool,
    },
    /// The group has died, or needs nothing any more.
    Unneeded,
    NoSpace,
    Failed,
}

/// What this host knows about the devices as spares.
#[derive(Default, Debug)]
pub(super) struct Spares {
    /// The groups that are being worked on. Other assignments are left from an earlier primary.
    pub(super) groups: BTreeSet<(PgId, Option<u64>)>,
    in_flight: BTreeMap<DeviceId, u32>,
    /// Until when a device counts as full, by whether the block is moved. A move cannot use the
    /// device's reserve.
    full: BTreeMap<(DeviceId, bool), Instant>,
    unresponsive: BTreeMap<DeviceId, Instant>,
}

/// One group's next block.
pub(super) struct Task<'a> {
    partition: &'a Rc<Partition>,
    tenure: Option<u64>,
    descriptor: PgDescriptor,
    repair: Repair,
    need: Need,
    member: DeviceId,
    bytes: u64,
    /// For [`Reason::Rebalance`], the devices to try.
    targets: Vec<MoveTarget>,
    /// The block, if it was read from its failed member.
    pub(super) salvaged: Option<Buf>,
}

impl PartitionHost {
    /// Logs a step, unless this node has lost the partition since `tenure`.
    pub(super) async fn log_repair(
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        step: RepairMutation,
    ) -> Result<(), Failure> {
        let mutation = Mutation::Pg(PgMutation::Repair(step));
        partition.submit_within(tenure, ServiceClass::Reclaim, mutation).await.map(drop)
    }

    /// Replaces the most urgent block of a group.
    pub(super) async fn replace_next(&self, partition: &Rc<Partition>, pg: PgId) -> Outcome {
        let devices = self.devices();
        let next = |group: &Group<'_>| group.assess().next.or_else(|| group.doubtful_loss());
        let Some(task) = Task::of(&devices, partition, pg, next) else { return Outcome::Unneeded };
        if task.need.reason != Reason::Uneven {
            return self.run_task(&devices, &task).await;
        }
        // Readers with an old stub then miss at most one block.
        if partition.state().pgs.repair(pg).is_some() {
            return Outcome::Failed;
        }
        match self.run_task(&devices, &task).await {
            // The group has its redundancy, so no rebuild lacks space.
            Outcome::NoSpace => Outcome::Failed,
            outcome => outcome,
        }
    }

    /// Tries a few spares, unless another task is working on the group.
    pub(super) async fn run_task(&self, devices: &Devices, task: &Task<'_>) -> Outcome {
        let (partition, pg) = (task.partition, task.descriptor.pg);
        if !self.rebuild.spares.borrow_mut().groups.insert((pg, task.tenure)) {
            return Outcome::Unneeded;
        }
        let mut tried = Vec::new();
        let mut outcome = Outcome::NoSpace;
        while tried.len() < ATTEMPTS
            && let Some(spare) = self.choose_spare(devices, task, &tried)
        {
            tried.push(spare);
            *self.rebuild.spares.borrow_mut().in_flight.entry(spare).or_default() += 1;
            let result = self.replace(task, spare).await;
            self.rebuild.spares.borrow_mut().in_flight.entry(spare).and_modify(|count| *count -= 1);
            let failure = match result {
                Ok(replaced) => {
                    outcome = replaced;
                    break;
                }
                Err(failure) => failure,
            };
            tracing::debug!(%pg, device = %spare, %failure, "failed to rebuild a block; will retry");
            let (spares, until) =
                (&mut *self.rebuild.spares.borrow_mut(), self.env.rt.now() + AVOID_FOR);
            if failure.kind() == Code::NoSpace {
                // A target of rebalancing refuses blocks long before it is full.
                if task.need.reason != Reason::Rebalance {
                    spares.full.insert((spare, task.need.reason.is_move()), until);
                }
                continue;
            }
            outcome = Outcome::Failed;
            // A device that cannot keep the block is replaced. A timeout is no reason for that.
            if failure.kind() != Code::Corrupt {
                spares.unresponsive.insert(spare, until);
                break;
            }
        }
        if partition.state().pgs.repair(pg).is_some_and(|repair| repair.assigned.is_some()) {
            let withdraw = RepairMutation::Assign { pg, spare: None };
            // After a failure, the next primary withdraws it.
            let _ = Self::log_repair(partition, task.tenure, withdraw).await;
        }
        self.rebuild.spares.borrow_mut().groups.remove(&(pg, task.tenure));
        outcome
    }

    /// Chooses the member itself for a corrupt block. Otherwise it takes a lightly loaded device
    /// with space, on a node with the fewest other blocks of the group. Among those, a device in the
    /// member's slice is preferred, and then one in a domain with the fewest blocks.
    fn choose_spare(
        &self,
        devices: &Devices,
        task: &Task<'_>,
        tried: &[DeviceId],
    ) -> Option<DeviceId> {
        if task.need.reason == Reason::Corrupt && tried.is_empty() {
            return Some(task.member);
        }
        let (spares, now) = (self.rebuild.spares.borrow(), self.env.rt.now());
        let is_recent = |until: Option<&Instant>| until.is_some_and(|until| now < *until);
        if task.need.reason == Reason::Rebalance {
            let mut targets = task.targets.iter().map(|target| DeviceId(target.device));
            return targets
                .find(|id| !tried.contains(id) && !is_recent(spares.unresponsive.get(id)));
        }
        let is_open = |(spare, _): &(Candidate, usize)| {
            !tried.contains(&spare.device)
                && !is_recent(spares.full.get(&(spare.device, task.need.reason.is_move())))
        };
        let group = devices.group(&task.descriptor, task.repair.corrupt)?;
        let (map, annex) = (self.env.shared.map(), self.env.shared.annex());
        let crowding = |spare: &Candidate| {
            let unresponsive = spares.unresponsive.get(&spare.device);
            // The last attempt ignores the domains, because the best one may be full.
            if annex.domains().names.is_empty() || tried.len() + 1 == ATTEMPTS {
                0
            } else if unresponsive.is_some_and(|until| now < *until + DISTRUST_FOR) {
                usize::MAX
            } else {
                group.others_beside(spare.node, task.need.index.into())
            }
        };
        let rank = |(spare, count): &(Candidate, usize)| {
            (*count, map.slice_of(spare.device) != map.slice_of(task.member), crowding(spare))
        };
        let first = group.spares(task.need).filter(is_open).map(|spare| rank(&spare)).min()?;
        let with_load = |(spare, _): (Candidate, usize)| {
            let avoided = u32::from(
                is_recent(spares.unresponsive.get(&spare.device)) || annex.is_impaired(spare.node),
            );
            let in_flight = spares.in_flight.get(&spare.device).copied().unwrap_or(0);
            Candidate { load: in_flight + avoided * LOAD_AVOIDED, ..spare }
        };
        let best = group.spares(task.need).filter(is_open).filter(|spare| rank(spare) == first);
        let best: Vec<Candidate> = best.map(with_load).collect();
        let rules = PlacementRules {
            placement: Placement::LeastLoaded,
            failure_domain: FailureDomain::Devices,
        };
        let mut random = |bound| self.env.rt.random_below(bound);
        choose_members(rules, task.descriptor.pg, &best, 1, &mut random).pop()
    }

    /// One attempt. An error concerns the spare; [`Outcome::Failed`] concerns the other members.
    async fn replace(&self, task: &Task<'_>, device: DeviceId) -> Result<Outcome, Failure> {
        let (pg, index) = (task.descriptor.pg, task.need.index);
        let spare = BlockPlace { index, device };
        let log = |step| Self::log_repair(task.partition, task.tenure, step);
        log(RepairMutation::Assign { pg, spare: Some(spare) }).await?;
        if task.partition.state().pgs.member(pg, index).is_none() {
            return Ok(Outcome::Unneeded);
        }
        let reply = self.request_block(task, device).await?;
        let members = (0..).zip(task.descriptor.members());
        let found = reply.corrupt & !task.repair.corrupt;
        for (index, member) in members.filter(|(index, _): &(u8, _)| found & 1 << index != 0) {
            let place = BlockPlace { index, device: member.device };
            self.log_corrupt(task.partition, pg, place, false).await?;
        }
        let Some(crc) = reply.crc else { return Ok(Outcome::Failed) };
        let map = self.env.shared.map();
        let is_up = map.device(device).is_some_and(|entry| {
            entry.state() == DeviceState::Active
                && map.is_active(entry.node)
                && !map.is_draining(entry)
        });
        // A move must not trade an intact block for one on a device that is leaving.
        if task.need.reason.is_move() && !is_up {
            return Err(Failure::new(Code::Busy, "the spare has become unavailable"));
        }
        // The risk query of an ejection waits for this replacement as for a commit.
        let _in_flight = self.commits.enter(map.epoch);
        let former = map.device(task.member).map(|entry| entry.state);
        let retire = former != Some(DeviceState::Failed.into());
        log(RepairMutation::Replace { pg, spare, crc, retire }).await?;
        if task.partition.state().pgs.member(pg, index) != Some(device) {
            return Ok(Outcome::Unneeded);
        }
        let was_corrupt = (task.repair.corrupt | reply.corrupt) & 1 << index != 0;
        if was_corrupt {
            tracing::info!(%pg, index, %device, "repaired a corrupt block");
        }
        Ok(Outcome::Replaced { bytes: task.bytes, was_corrupt, busy: reply.busy })
    }

    async fn request_block(
        &self,
        task: &Task<'_>,
        device: DeviceId,
    ) -> Result<RebuildBlockReply, Failure> {
        let busy = |why: String| Failure::new(Code::Busy, why);
        let owner = self.env.shared.device_owner(device);
        let (address, fence) = owner.ok_or_else(|| busy("the device is not in the map".into()))?;
        let mut descriptor = Writer::default();
        task.descriptor.encode(&mut descriptor);
        let target = task.targets.iter().find(|target| target.device == device.0);
        let request = RebuildBlock {
            descriptor: descriptor.finish(),
            index: task.need.index.into(),
            corrupt: task.repair.corrupt,
            wrong_parity: task.repair.wrong_parity & 1 << task.need.index != 0,
            used_bytes_max: target.map(|target| target.used_bytes_max),
        };
        let request = Outgoing::new(
            Kind::RebuildBlock,
            ServiceClass::Background,
            self.config.call_deadline,
            encode(&request),
        )
        .to(device.0, fence)
        .with_payload(task.salvaged.iter().cloned().collect());
        match self.env.caller.call(&address, request).await {
            Ok(reply) => decode(&reply.body),
            Err(CallError::Refused(failure, _)) => Err(failure),
            Err(error) => Err(busy(error.to_string())),
        }
    }
}

impl<'a> Task<'a> {
    /// The task for the block that `choose` selects, if the group is alive.
    pub(super) fn of(
        devices: &Devices,
        partition: &'a Rc<Partition>,
        id: PgId,
        choose: impl FnOnce(&Group<'_>) -> Option<Need>,
    ) -> Option<Self> {
        let state = partition.state();
        let pg =
            state.pgs.find_at_home(id).filter(|pg| pg.is_live_at_home() && partition.serves())?;
        let repair = state.pgs.repair(id).cloned().unwrap_or_default();
        let group = devices.group(&pg.descriptor, repair.corrupt)?;
        let need = choose(&group)?;
        Some(Self {
            partition,
            tenure: partition.tenure(),
            descriptor: pg.descriptor.clone(),
            repair,
            need,
            member: state.pgs.member(id, need.index)?,
            bytes: pg.block_bytes(),
            targets: Vec::new(),
            salvaged: None,
        })
    }

    pub(super) fn with_targets(self, targets: Vec<MoveTarget>) -> Self {
        Self { targets, ..self }
    }
}
