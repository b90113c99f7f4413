//! Judges a group's redundancy under a cluster map, and finds the blocks that must be replaced.
//! These are pure functions; [`super::rebuild`] acts on them.

mod spread;

use bb_cluster::{Candidate, ClusterMap, DeviceState, DomainRecord, candidates};
use bb_mutants::Mutant;
use bb_proto::{DeviceId, Member, NodeId, PgBody, PgDescriptor, Tick};

use self::spread::Topology;
use crate::PartitionState;
use crate::pg::Pg;

/// Whether a group has more failed or corrupt members than parity blocks. `corrupt` is a bitmap.
/// Offline members do not count, because they may return.
pub fn is_lost(map: &ClusterMap, descriptor: &PgDescriptor, corrupt: u32) -> bool {
    let PgBody::Blocks { members, parity, .. } = &descriptor.body else { return false };
    let has_failed = |member: &Member| {
        map.device(member.device).is_some_and(|entry| entry.state() == DeviceState::Failed)
    };
    (bitmap(members, has_failed) | corrupt).count_ones() > u32::from(*parity)
}

/// Whether a group has no parity in a cluster that has some, as after a prestage.
pub fn lacks_parity(map: &ClusterMap, descriptor: &PgDescriptor) -> bool {
    map.parity > 0 && matches!(descriptor.body, PgBody::Blocks { parity: 0, .. })
}

/// Whether a group at its home needs no redundancy, because it is a prestaged copy of data on the
/// backing file system. Its loss is no fault of the cluster.
pub fn is_expendable(map: &ClusterMap, state: &PartitionState, pg: &Pg) -> bool {
    if !lacks_parity(map, &pg.descriptor) || !pg.is_local() {
        return false;
    }
    let own = state.pgs.reference(pg.descriptor.pg);
    let mut regions = state.regions.of_file(pg.fid).filter_map(|id| state.regions.get(id));
    regions.all(|region| {
        let fragments = region.fragments();
        fragments.counts().dirty + fragments.counts().pending == 0
            || fragments.extents(0, u64::MAX).all(|extent| extent.unsynced_group() != own)
    })
}

fn bitmap(members: &[Member], is_set: impl Fn(&Member) -> bool) -> u32 {
    members.iter().rev().fold(0, |bits, member| bits << 1 | u32::from(is_set(member)))
}

/// What a device can do for the groups that name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Availability {
    Up,
    Draining,
    /// Its node is down, and may be restarting or in maintenance.
    Offline,
    /// Its node has been down for longer than `rebuild_after_s`.
    Overdue,
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DeviceView {
    id: DeviceId,
    node: u32,
    availability: Availability,
}

/// The devices of a cluster at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Devices {
    /// Sorted by id.
    all: Vec<DeviceView>,
    spares: Vec<Candidate>,
    topology: Topology,
}

/// Why a block must be replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// It is corrupt, and its device can take it again.
    Corrupt,
    /// Its device has failed, or it is corrupt on a draining device.
    Failed,
    /// Its node stays down, and the next failure would make the group unreadable.
    Overdue,
    /// Its device is draining.
    Draining,
    /// Its node holds another block of the group.
    Colocated,
    /// Its failure domain holds at least two more blocks of the group than another one.
    Uneven,
    /// Its device is fuller than others. Only a request of that device gives this reason.
    Rebalance,
}

impl Reason {
    /// Whether the block is intact and available, so that a copy suffices.
    pub const fn is_move(self) -> bool {
        matches!(self, Self::Draining | Self::Colocated | Self::Uneven | Self::Rebalance)
    }
}

/// A block that must be replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Need {
    /// Index of the block in its group.
    pub index: u8,
    /// The reason.
    pub reason: Reason,
}

/// The number of values of [`Assessment::urgency`].
pub const URGENCIES: usize = REBUILD_URGENCIES + 2;
/// The lower values. The others are for [`Reason::Uneven`], which does not count as a rebuild: a
/// domain without space would keep that unfinished.
pub const REBUILD_URGENCIES: usize = 6;

/// The redundancy of one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Assessment {
    /// Members that are failed, corrupt or offline.
    pub missing: u32,
    /// More members are missing than parity can reconstruct.
    pub unreadable: bool,
    /// See [`is_lost`].
    pub lost: bool,
    /// The group has parity, and two of its available blocks are on one node.
    pub colocated: bool,
    /// The cluster has failure domains, and the loss of one would defeat the parity.
    pub needs_a_domain: bool,
    /// Some block must be replaced, but no device is suitable.
    pub unplaceable: bool,
    /// The number of blocks that must be replaced and have a suitable device.
    pub pending: u32,
    /// The first of those blocks, or else one that should move to another domain.
    pub next: Option<Need>,
    /// Groups with lower values go first: the number of further failures that a degraded group
    /// survives, or a higher value if `next` is a move.
    pub urgency: usize,
}

impl Devices {
    /// The devices of `map` at `tick`.
    pub fn of(map: &ClusterMap, domains: &DomainRecord, tick: Tick) -> Self {
        let grace = u64::try_from(map.policy().rebuild_after_s()).ok();
        let all = map.devices.iter().map(|entry| {
            let node = map.node(NodeId(entry.node));
            let availability = match node.filter(|_| entry.state() == DeviceState::Active) {
                None => Availability::Failed,
                Some(node) if node.is_active() && map.is_draining(entry) => Availability::Draining,
                Some(node) if node.is_active() => Availability::Up,
                Some(node) if domains.maintenance_left(node.id, tick) > 0 => Availability::Offline,
                Some(node)
                    if grace.is_some_and(|s| tick.0 >= node.down_since.saturating_add(s)) =>
                {
                    Availability::Overdue
                }
                Some(_) => Availability::Offline,
            };
            DeviceView { id: DeviceId(entry.id), node: entry.node, availability }
        });
        let spares = candidates(map, None, |_| 0);
        let topology = Topology::new(map, domains.table(), &spares);
        Self { all: all.collect(), spares, topology }
    }

    /// These devices after the loss of `lost`.
    #[must_use]
    pub fn without(mut self, lost: &[DeviceId]) -> Self {
        for device in self.all.iter_mut().filter(|device| lost.contains(&device.id)) {
            device.availability = Availability::Failed;
        }
        self.spares.retain(|spare| !lost.contains(&spare.device));
        self
    }

    /// An unknown device belongs to a newer map. It counts as available, on a node of its own.
    fn find(&self, id: DeviceId) -> DeviceView {
        let at = self.all.binary_search_by_key(&id, |device| device.id);
        let unknown = DeviceView { id, node: u32::MAX - id.0, availability: Availability::Up };
        at.map_or(unknown, |at| self.all[at])
    }

    /// The group of `descriptor` on these devices. Returns `None` for an inline group.
    pub fn group(&self, descriptor: &PgDescriptor, corrupt: u32) -> Option<Group<'_>> {
        let PgBody::Blocks { members, parity, .. } = &descriptor.body else { return None };
        let members = members.iter().map(|member| self.find(member.device)).collect();
        Some(Group { devices: self, members, parity: u32::from(*parity), corrupt })
    }
}

/// A group's members under one [`Devices`].
pub struct Group<'a> {
    devices: &'a Devices,
    members: Vec<DeviceView>,
    parity: u32,
    corrupt: u32,
}

impl Group<'_> {
    fn bitmap(&self, wanted: &[Availability]) -> u32 {
        let is_set = |member: &DeviceView| wanted.contains(&member.availability);
        self.members.iter().rev().fold(0, |bits, member| bits << 1 | u32::from(is_set(member)))
    }

    /// The number of blocks on `node`, without failed ones and block `except`.
    fn others_on(&self, node: u32, except: usize) -> usize {
        let counts = |(at, member): &(usize, &DeviceView)| {
            *at != except && member.node == node && member.availability != Availability::Failed
        };
        self.members.iter().enumerate().filter(counts).count()
    }

    /// Judges the group.
    pub fn assess(&self) -> Assessment {
        let gone = self.bitmap(&[Availability::Failed]) | self.corrupt;
        let offline = self.bitmap(&[Availability::Offline, Availability::Overdue]);
        let missing = (gone | offline).count_ones();
        let is_available = |at: &usize| (gone | offline) & 1 << at == 0;
        let available = || (0..self.members.len()).filter(is_available);
        let on_node_of = |at: usize| {
            available().filter(|other| self.members[*other].node == self.members[at].node).count()
        };
        let most_on_one_node = available().map(on_node_of).max().unwrap_or(0);
        let margin = self.parity.checked_sub(missing).map(|margin| margin as usize);
        let mut assessment = Assessment {
            missing,
            unreadable: margin.is_none(),
            lost: gone.count_ones() > self.parity,
            colocated: self.parity > 0 && most_on_one_node > 1,
            ..Assessment::default()
        };
        let is_exposed = margin.is_some_and(|margin| most_on_one_node > margin);
        let reason = |index: usize| match self.members[index].availability {
            // A copy needs no other member.
            Availability::Draining if is_available(&index) => Some(Reason::Draining),
            _ if margin.is_none() => None,
            Availability::Failed | Availability::Draining => Some(Reason::Failed),
            Availability::Overdue if is_exposed => Some(Reason::Overdue),
            Availability::Offline | Availability::Overdue => None,
            Availability::Up if !is_available(&index) => Some(Reason::Corrupt),
            Availability::Up => {
                let node = self.members[index].node;
                let is_earlier = |other: &DeviceView| {
                    other.node == node && other.availability == Availability::Up
                };
                let shares = self.parity > 0 && self.members[..index].iter().any(is_earlier);
                shares.then_some(Reason::Colocated)
            }
        };
        for index in 0..self.members.len() {
            let Some(reason) = reason(index) else { continue };
            let need = Need { index: u8::try_from(index).unwrap_or(u8::MAX), reason };
            if reason != Reason::Corrupt && self.spares(need).next().is_none() {
                assessment.unplaceable = true;
                continue;
            }
            assessment.pending += 1;
            if assessment.next.is_none_or(|next| next.reason.is_move() && !reason.is_move()) {
                assessment.next = Some(need);
                let margin = margin.filter(|_| !reason.is_move());
                assessment.urgency = margin.unwrap_or(URGENCIES).min(REBUILD_URGENCIES - 1);
            }
        }
        self.assess_spread(gone | offline, &mut assessment);
        assessment
    }

    /// The suitable devices for a block, other than its member, each with the number of the group's
    /// other blocks on its node. A move never lowers the redundancy.
    pub fn spares(&self, need: Need) -> impl Iterator<Item = (Candidate, usize)> + '_ {
        self.spares_among(need, &self.devices.spares)
    }

    /// Whether `device` is one of [`Self::spares`].
    pub fn is_spare(&self, need: Need, device: DeviceId) -> bool {
        let all = &self.devices.spares;
        let at = all.binary_search_by_key(&device, |spare| spare.device);
        at.is_ok_and(|at| self.spares_among(need, &all[at..=at]).next().is_some())
    }

    fn spares_among<'s>(
        &'s self,
        need: Need,
        all: &'s [Candidate],
    ) -> impl Iterator<Item = (Candidate, usize)> + 's {
        let index = usize::from(need.index);
        let now = self.others_on(self.members[index].node, index);
        let limit = match need.reason {
            Reason::Corrupt | Reason::Failed => usize::MAX,
            Reason::Rebalance if Mutant::RebalanceIgnoresNodes.is_active() => usize::MAX,
            Reason::Draining | Reason::Rebalance if self.parity == 0 => usize::MAX,
            Reason::Draining | Reason::Rebalance => now + 1,
            Reason::Overdue | Reason::Uneven => 1,
            Reason::Colocated => now,
        };
        let is_member = |id| self.members.iter().any(|member| member.id == id);
        let others = all.iter().filter(move |spare| !is_member(spare.device));
        let counted = others.map(move |spare| (*spare, self.others_on(spare.node, index)));
        counted.filter(move |(spare, count)| *count < limit && self.domain_admits(need, spare.node))
    }

    /// A corrupt block of a lost group that is worth reading again.
    pub fn doubtful_loss(&self) -> Option<Need> {
        let readable = self.corrupt & self.bitmap(&[Availability::Up]);
        let index = u8::try_from(readable.trailing_zeros()).ok().filter(|_| readable != 0)?;
        self.assess().lost.then_some(Need { index, reason: Reason::Corrupt })
    }

    /// Whether a member's node has been down for longer than `rebuild-after`.
    pub fn is_overdue(&self) -> bool {
        self.bitmap(&[Availability::Overdue]) != 0
    }

    /// The number of parity blocks.
    pub const fn parity(&self) -> u32 {
        self.parity
    }

    /// Whether the nodes that have spares, or blocks of the group, are too few for one block each.
    pub fn lacks_nodes(&self) -> bool {
        let present = self.members.iter().filter(|m| m.availability != Availability::Failed);
        let spares = self.devices.spares.iter().map(|spare| spare.node);
        let mut nodes = std::collections::BTreeSet::new();
        let wanted = if self.parity == 0 { 1 } else { self.members.len() };
        !present.map(|member| member.node).chain(spares).any(|node| {
            nodes.insert(node);
            nodes.len() >= wanted
        })
    }
}

#[cfg(test)]
mod tests {
    use bb_cluster::{DeviceEntry, NodeEntry, NodeState};
    use bb_proto::{PartitionId, PgId, SessionId};

    use super::*;

    /// Node n has the devices 10n and 10n + 1.
    fn map(nodes: u32) -> ClusterMap {
        let device = |node, slot| DeviceEntry { id: 10 * node + slot, node, ..Default::default() };
        ClusterMap {
            nodes: (1..=nodes).map(|id| NodeEntry { id, ..NodeEntry::default() }).collect(),
            devices: (1..=nodes).flat_map(|node| [device(node, 0), device(node, 1)]).collect(),
            ..ClusterMap::default()
        }
    }

    fn descriptor(parity: u8, devices: &[u32]) -> PgDescriptor {
        let members = devices.iter().map(|id| Member { device: DeviceId(*id), crc: 0 }).collect();
        let data = u8::try_from(devices.len()).unwrap() - parity;
        PgDescriptor {
            pg: PgId { slot: Tick(1), session: SessionId(1), sequence: 1, home: PartitionId(0) },
            body: PgBody::Blocks {
                data,
                parity,
                codec: 1,
                block_log2: 12,
                chunk_log2: 12,
                members,
            },
        }
    }

    fn assess(map: &ClusterMap, tick: u64, group: &PgDescriptor, corrupt: u32) -> Assessment {
        Devices::of(map, &DomainRecord::default(), Tick(tick))
            .group(group, corrupt)
            .unwrap()
            .assess()
    }

    fn take_down(map: &mut ClusterMap, node: usize) {
        map.nodes[node - 1].set_state(NodeState::Down);
        map.nodes[node - 1].down_since = 100;
    }

    #[test]
    fn down_node_is_rebuilt_after_the_grace_only_without_spare_parity() {
        let mut map = map(5);
        take_down(&mut map, 1);
        let (one, two) = (descriptor(1, &[10, 20, 30]), descriptor(2, &[10, 20, 30, 40]));
        assert_eq!(assess(&map, 159, &one, 0).next, None);
        let overdue = Some(Need { index: 0, reason: Reason::Overdue });
        assert_eq!(assess(&map, 160, &one, 0).next, overdue);
        assert_eq!(assess(&map, 160, &two, 0).next, None);
        assert_eq!(assess(&map, 160, &two, 0b100).pending, 2);
    }

    #[test]
    fn fewest_survivors_go_first_and_moves_last() {
        let mut map = map(6);
        let group = descriptor(2, &[10, 20, 30, 40]);
        map.nodes[0].draining = true;
        assert_eq!(assess(&map, 0, &group, 0).urgency, REBUILD_URGENCIES - 1);
        map.devices[2].set_state(DeviceState::Failed);
        let one_lost = assess(&map, 0, &group, 0);
        assert_eq!((one_lost.urgency, one_lost.next.unwrap().index), (1, 1));
        assert_eq!(assess(&map, 0, &group, 0b100).urgency, 0);
    }

    #[test]
    fn drain_never_colocates_but_a_rebuild_does() {
        let mut map = map(3);
        let group = descriptor(1, &[10, 20, 30]);
        map.nodes[0].draining = true;
        let draining = assess(&map, 0, &group, 0);
        assert!(draining.unplaceable && draining.next.is_none());
        map.devices[0].set_state(DeviceState::Failed);
        assert_eq!(assess(&map, 0, &group, 0).next.unwrap().reason, Reason::Failed);
    }

    #[test]
    fn colocated_block_moves_when_a_node_is_free() {
        let group = descriptor(1, &[10, 11, 20]);
        let small = assess(&map(2), 0, &group, 0);
        assert!(small.colocated && small.unplaceable && small.next.is_none());
        let moved = Some(Need { index: 1, reason: Reason::Colocated });
        assert_eq!(assess(&map(3), 0, &group, 0).next, moved);
    }

    #[test]
    fn moves_respect_domains_and_slices_but_a_rebuild_takes_any_node() {
        let mut map = map(6);
        let names = (1..=6_u32).map(|node| (node, node.div_ceil(2).to_string())).collect();
        let domains = DomainRecord { names, ..DomainRecord::default() };
        let targets = |map: &ClusterMap, members: [u32; 3], reason| {
            let devices = Devices::of(map, &domains, Tick(0));
            let group = devices.group(&descriptor(1, &members), 0).unwrap();
            let need = Need { index: 1, reason };
            let mut nodes = Vec::from_iter(group.spares(need).map(|(spare, _)| spare.node));
            nodes.dedup();
            (nodes, group.assess().next == Some(need))
        };
        assert_eq!(targets(&map, [10, 20, 30], Reason::Uneven), (vec![5, 6], true));
        assert_eq!(targets(&map, [10, 30, 50], Reason::Rebalance).0, [3, 4]);
        assert_eq!(targets(&map, [10, 30, 50], Reason::Draining).0, [2, 3, 4, 6]);
        assert_eq!(targets(&map, [10, 30, 50], Reason::Failed).0.len(), 6);
        map.nodes[4..].iter_mut().for_each(|node| node.slice = "b".to_owned());
        assert_eq!(targets(&map, [10, 20, 30], Reason::Uneven), (vec![], false));
    }

    #[test]
    fn offline_members_make_a_group_unreadable_but_not_lost() {
        let mut map = map(4);
        let group = descriptor(1, &[10, 20, 30]);
        take_down(&mut map, 1);
        let waiting = assess(&map, 999, &group, 0b10);
        assert!(waiting.unreadable && !waiting.lost && waiting.next.is_none());
        assert!(!is_lost(&map, &group, 0b10));
        map.devices[0].set_state(DeviceState::Failed);
        assert!(assess(&map, 999, &group, 0b10).lost && is_lost(&map, &group, 0b10));
    }
}
