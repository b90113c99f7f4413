//! Finds where the cluster needs room, from the reports of all nodes. See decision 36.
//!
//! Each need has a usage of its own, which [`super::pressure`] judges like that of a whole cluster.
//! A need is listed from the level at which its work would stop, so that the hysteresis applies.

use std::collections::{BTreeMap, BTreeSet};

use bb_cluster::ClusterMap;
use bb_proto::NodeId;
use bb_proto::engine::{Usage, Volume};
use bb_proto::needs::{Levels, Need, NeedId, Store};

use super::pressure::{Thresholds, WHOLE, part_of, scale, share};
use super::usage::{Report, sum, width};

/// The needs of the cluster, whose usage is `total`.
pub(super) fn find(map: &ClusterMap, reports: &[&Report], total: &Usage) -> Vec<Need> {
    let nodes = reports.iter().filter_map(|one| Some((&one.usage, one.detail.levels.as_ref()?)));
    let nodes: Vec<Node<'_>> = nodes.collect();
    let cluster = Cluster { map, reports, total, thresholds: Thresholds::of(map) };
    let mut slices: BTreeMap<&str, Vec<Node<'_>>> = BTreeMap::new();
    for node in nodes.iter().filter(|(usage, _)| usage.capacity_bytes > 0) {
        if let Some(entry) = map.node(NodeId(node.0.node)) {
            slices.entry(&entry.slice).or_default().push(*node);
        }
    }
    let mut needs: Vec<Need> =
        slices.iter().filter_map(|(slice, nodes)| cluster.space(slice, nodes)).collect();
    divide_freeing(&mut needs, total.freeing_bytes);
    needs.extend(cluster.dirty_space(&slices));
    for store in [Store::Partitions, Store::BlockTables] {
        needs.extend(cluster.metadata(&nodes, store, false));
        needs.extend(cluster.metadata(&nodes, store, true));
    }
    needs
}

type Node<'a> = (&'a Usage, &'a Levels);

struct Cluster<'a> {
    map: &'a ClusterMap,
    reports: &'a [&'a Report],
    total: &'a Usage,
    thresholds: Thresholds,
}

impl Cluster<'_> {
    /// The data that may help with a need, in a usage in which nothing is full.
    fn candidates(&self, id: &NeedId) -> Usage {
        let Usage { buffered, unsynced, releasable, purgeable, in_use, .. } =
            sum(self.reports.iter().map(|one| one.usage_for(id)), 1);
        let (in_flight, bottleneck_free_ppm) = (self.total.in_flight, WHOLE);
        Usage {
            buffered,
            unsynced,
            releasable,
            purgeable,
            in_use,
            in_flight,
            bottleneck_free_ppm,
            ..Usage::default()
        }
    }

    fn devices_of(&self, nodes: &BTreeSet<u32>) -> Vec<u32> {
        self.map.devices.iter().filter(|d| nodes.contains(&d.node)).map(|d| d.id).collect()
    }

    /// The need of a slice whose devices are nearly full, or those that no group can avoid.
    fn space(&self, slice: &str, nodes: &[Node<'_>]) -> Option<Need> {
        let own = sum(nodes.iter().map(|node| node.0), width(self.map));
        let total_free = share(own.free_bytes, own.capacity_bytes);
        let free = total_free.min(own.bottleneck_free_ppm);
        if !self.thresholds.is_low(free) {
            return None;
        }
        let low = nodes
            .iter()
            .filter(|node| self.thresholds.is_low(total_free.min(node.0.bottleneck_free_ppm)));
        let capacity_bytes = sum(low.clone().map(|node| node.0), 1).capacity_bytes;
        let devices = low.flat_map(|node| &node.1.low_devices).copied().collect();
        let id = NeedId { store: Store::Devices.into(), is_dirty: false, slice: slice.to_owned() };
        let held_bytes = part_of(capacity_bytes, WHOLE - free);
        // File data takes as much space here as it does on average.
        let all_used = self.total.capacity_bytes.saturating_sub(self.total.free_bytes);
        let all_held = self.total.held_bytes.min(all_used);
        let bytes = scale(held_bytes, self.total.buffered.bytes, all_held);
        let usage = Usage {
            capacity_bytes,
            free_bytes: capacity_bytes - held_bytes,
            held_bytes,
            buffered: Volume { bytes, fragments: 0 },
            ..self.candidates(&id)
        };
        Some(Need { id, devices, nodes: Vec::new(), usage })
    }

    /// The cluster's dirty data, without the slices that are too empty to have an excess of it.
    fn dirty_space(&self, slices: &BTreeMap<&str, Vec<Node<'_>>>) -> Option<Need> {
        let mut nodes = BTreeSet::new();
        for (slice, members) in slices {
            let own = sum(members.iter().map(|node| node.0), 1);
            if self.thresholds.may_be_dirty(WHOLE - share(own.free_bytes, own.capacity_bytes)) {
                nodes.extend(self.map.nodes.iter().filter(|n| n.slice == *slice).map(|n| n.id));
            }
        }
        (!nodes.is_empty()).then(|| Need {
            id: NeedId { store: Store::Devices.into(), is_dirty: true, slice: String::new() },
            devices: self.devices_of(&nodes),
            nodes: Vec::new(),
            usage: Usage { metadata_ppm: 0, ..*self.total },
        })
    }

    /// The need of the nodes that are short of one kind of metadata space, or may have too much
    /// dirty data in it.
    fn metadata(&self, all: &[Node<'_>], store: Store, is_dirty: bool) -> Option<Need> {
        let used = |node: &Node<'_>| match store {
            Store::Partitions => node.1.partitions_ppm,
            _ => node.1.block_tables_ppm,
        };
        let needy = all.iter().filter(|node| match is_dirty {
            true => self.thresholds.may_be_dirty(used(node)),
            false => self.thresholds.is_low(WHOLE.saturating_sub(used(node))),
        });
        let metadata_ppm = needy.clone().map(used).max()?;
        let nodes: BTreeSet<u32> = needy.map(|node| node.0.node).collect();
        let id = NeedId { store: store.into(), is_dirty, slice: String::new() };
        let mut usage = Usage { metadata_ppm, ..self.candidates(&id) };
        if store == Store::Partitions {
            return Some(Need { id, devices: Vec::new(), nodes: Vec::from_iter(nodes), usage });
        }
        if is_dirty {
            usage.unsynced = self.total.unsynced;
        } else {
            let fragments = usage.buffered.fragments;
            usage.buffered.fragments = scale(fragments, nodes.len() as u64, all.len() as u64);
        }
        Some(Need { id, devices: self.devices_of(&nodes), nodes: Vec::new(), usage })
    }
}

/// The reports do not say where space is being freed. It counts for the slices that are being
/// purged, or for all short ones if none has clean data left.
fn divide_freeing(needs: &mut [Need], freeing_bytes: u64) {
    let is_purged = |need: &Need| need.usage.purgeable.bytes > 0;
    let is_any_purged = needs.iter().any(is_purged);
    let weight =
        |need: &Need| if is_purged(need) == is_any_purged { need.usage.capacity_bytes } else { 0 };
    let whole = needs.iter().map(weight).fold(0, u64::saturating_add);
    for need in needs {
        need.usage.freeing_bytes = scale(freeing_bytes, weight(need), whole);
    }
}

#[cfg(test)]
mod tests {
    use bb_cluster::{DeviceEntry, NodeEntry};

    use super::super::pressure::Pressure;
    use super::*;

    /// The reports of nodes with one device of 1,000 bytes, which holds clean data.
    fn reports(used: [u64; 6]) -> Vec<Report> {
        let report = |(node, used): (u32, u64)| {
            let data = Volume { bytes: used / 2, fragments: 10 };
            let usage = Usage {
                node,
                capacity_bytes: 1000,
                free_bytes: 1000 - used,
                bottleneck_free_ppm: share(1000 - used, 1000),
                held_bytes: used,
                buffered: data,
                purgeable: data,
                ..Usage::default()
            };
            let mut report = Report { usage, ..Report::default() };
            let low_devices = Vec::from_iter((used > 750).then_some(node * 10));
            report.detail.levels = Some(Levels { low_devices, ..Levels::default() });
            report
        };
        (1..).zip(used).map(report).collect()
    }

    /// The shortages of two slices of three nodes, with 1+1.
    fn shortages(reports: &[Report]) -> Vec<Need> {
        let slice = |id| if id > 3 { "b" } else { "a" }.to_owned();
        let node = |id| NodeEntry { id, slice: slice(id), ..NodeEntry::default() };
        let device = |node: u32| DeviceEntry { id: node * 10, node, ..DeviceEntry::default() };
        let (nodes, devices) = ((1..=6).map(node).collect(), (1..=6).map(device).collect());
        let map = ClusterMap { nodes, devices, data: 1, parity: 1, ..ClusterMap::default() };
        let total = sum(reports.iter().map(|one| &one.usage), 2);
        let needs = find(&map, &Vec::from_iter(reports), &total);
        needs.into_iter().filter(|need| !need.id.is_dirty).collect()
    }

    #[test]
    fn only_the_full_devices_of_a_short_slice_need_room() {
        let needs = shortages(&reports([900, 900, 100, 1000, 500, 500]));
        let [need] = &needs[..] else { panic!("{needs:?}") };
        assert_eq!((&*need.id.slice, &need.devices[..]), ("a", &[10, 20][..]));
        // The data of slice b is not examined yet, and must not increase the amount.
        let thresholds = Thresholds::of(&ClusterMap::default()).for_need(&need.id);
        let purge = Pressure::default().next(&need.usage, thresholds).purge;
        assert_eq!(purge.of(need.usage.purgeable).bytes, 150);
    }

    #[test]
    fn full_metadata_names_the_replicas_or_the_devices_of_its_node() {
        let mut reports = reports([100; 6]);
        reports[1].detail.levels.as_mut().unwrap().partitions_ppm = WHOLE;
        reports[4].detail.levels.as_mut().unwrap().block_tables_ppm = WHOLE;
        let places = shortages(&reports).into_iter().map(|n| (n.nodes, n.devices));
        assert_eq!(Vec::from_iter(places), [(vec![2], vec![]), (vec![], vec![50])]);
    }
}
