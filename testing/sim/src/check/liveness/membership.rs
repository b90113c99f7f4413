//! Checks which nodes the cluster takes out under partial faults, and how often. A node is *out*
//! while it is down or impaired.

use std::collections::BTreeMap;

use bb_proto::PartitionId;
use bb_runtime::Instant;

use crate::world::{PartialFault, PartialKind, World};

/// A link that works at times may be tried again, until the back-off exceeds its good periods.
const INTERMITTENT_REMOVALS_MAX: u64 = 3;
/// The restarts, and the changes of the Raft leader, that one removal may cost.
const CHANGES_PER_REMOVAL: u64 = 2;

pub(super) struct Membership<'a> {
    pub world: &'a World,
    pub faults: &'a [PartialFault],
    /// The node of each machine that has joined.
    pub nodes: BTreeMap<usize, u32>,
    /// The machines that are out.
    pub out_since: BTreeMap<usize, Instant>,
    removals: u64,
    starts_before: u64,
    leader: Option<usize>,
    leader_changes: u64,
}

impl<'a> Membership<'a> {
    pub(super) fn new(world: &'a World, faults: &'a [PartialFault]) -> Result<Self, String> {
        let nodes = world.joined_machines().map(|it| Some((it.number(), it.entry()?.id)));
        let nodes = nodes.collect::<Option<_>>().ok_or("a server is down before the fault")?;
        let starts_before = world.tally.borrow().starts;
        Ok(Self {
            world,
            faults,
            nodes,
            out_since: BTreeMap::new(),
            removals: 0,
            starts_before,
            leader: world.leader(),
            leader_changes: 0,
        })
    }

    /// Checks the newest map.
    pub(super) fn observe(&mut self) -> Result<(), String> {
        let (map, annex) = (self.world.map().unwrap_or_default(), self.world.annex());
        for (machine, node) in &self.nodes {
            if map.is_active(*node) && !annex.is_impaired(*node) {
                self.out_since.remove(machine);
            } else if !self.faults.iter().any(|fault| fault.suspects().contains(machine)) {
                return Err(format!("node {node} is taken out without need: {annex:?}"));
            } else {
                self.removals += u64::from(!self.out_since.contains_key(machine));
                self.out_since.entry(*machine).or_insert(self.world.rt.now());
            }
        }
        if self.out_since.len() > self.world.setup.tolerated_failures() {
            return Err(format!("more than K nodes are taken out: {annex:?}"));
        }
        let needs_fencing =
            |at: usize| self.faults.iter().any(|it| it.machine == at && it.kind.prevents_fencing());
        if let Some(machine) = self.world.fenced.borrow().iter().find(|at| !needs_fencing(**at)) {
            return Err(format!("machine {machine} is powered off, although it can fence itself"));
        }
        let leader = self.world.leader().or(self.leader);
        self.leader_changes += u64::from(std::mem::replace(&mut self.leader, leader) != leader);
        self.check_stability()
    }

    fn check_stability(&self) -> Result<(), String> {
        let allowance = |fault: &PartialFault| match fault.kind.is_intermittent() {
            true => INTERMITTENT_REMOVALS_MAX,
            false => u64::from(!fault.suspects().is_empty()),
        };
        let most: u64 = self.faults.iter().map(allowance).sum();
        let restarts = self.world.tally.borrow().starts - self.starts_before;
        let (removals, leaders) = (self.removals, self.leader_changes);
        if removals > most || restarts.max(leaders) > most * CHANGES_PER_REMOVAL {
            return Err(format!(
                "the cluster oscillates: {removals} removals, {restarts} restarts, {leaders} new \
                 leaders: {:?}",
                self.world.annex()
            ));
        }
        Ok(())
    }

    /// Whether clients are still sent to a server that cannot be fenced.
    pub(super) fn has_unfenceable_primary(&self) -> bool {
        let map = self.world.map().unwrap_or_default();
        let mut faults = self.faults.iter().filter(|fault| fault.kind.prevents_fencing());
        faults.any(|fault| map.partitions.iter().any(|it| it.primary == self.nodes[&fault.machine]))
    }

    /// Checks that no commit waits for a slow log any more. Clients make progress in any case.
    pub(super) fn check_roles_moved(&self) -> Result<(), String> {
        let map = self.world.map().unwrap_or_default();
        for fault in self.faults.iter().filter(|fault| fault.kind == PartialKind::SlowLog) {
            let node = self.nodes[&fault.machine];
            let mut kept = (0..).zip(&map.partitions);
            if kept.any(|(id, it)| {
                it.replicas().any(|replica| replica == node)
                    && !self.waits_for_fencing(fault.machine, PartitionId(id))
            }) {
                return Err(format!("node {node} keeps replicas on its slow log"));
            }
        }
        Ok(())
    }

    /// Whether the machine is the partition's primary, and has an intent there while another node
    /// blocks files. A handover must wait for that intent; see invariant 10 (fencing).
    fn waits_for_fencing(&self, machine: usize, id: PartitionId) -> bool {
        let Some(node) = self.world.machines[machine].node() else { return false };
        let process = node.context().shared.process();
        !self.world.annex().fencing.blockers.is_empty()
            && node.partitions().any(|it| it.id() == id && it.state().has_intents(process))
    }
}
