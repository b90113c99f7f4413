//! Delta encoding between two epochs of the cluster map.
//!
//! When a node fails, thousands of partitions change at once, and every node and client needs the
//! update. They share few distinct replica sets, so partitions are encoded as columns: the distance
//! to the previous partition, the configuration number, and an index into a table of replica sets.

use std::collections::BTreeMap;

use prost::Message;

use crate::map::{ClusterMap, DeviceEntry, MapError, NodeEntry, PartitionEntry};

/// Version of the encoded delta. A newer one is refused.
const FORMAT_VERSION: u32 = 1;

/// The changes between two epochs.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MapDelta {
    /// Version of this encoding.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// Epoch of the map that this delta applies to.
    #[prost(uint64, tag = "2")]
    pub base: u64,
    /// The new map without its lists: epoch, settings and next ids.
    #[prost(message, required, tag = "3")]
    pub header: ClusterMap,
    /// Nodes that are new or have changed, sorted.
    #[prost(message, repeated, tag = "4")]
    pub nodes: Vec<NodeEntry>,
    /// Devices that are new or have changed, sorted.
    #[prost(message, repeated, tag = "5")]
    pub devices: Vec<DeviceEntry>,
    /// Changed partitions: the id of the first, then the distance of each from the previous one.
    #[prost(uint32, repeated, tag = "6")]
    pub steps: Vec<u32>,
    /// The configuration number of each changed partition.
    #[prost(uint64, repeated, tag = "7")]
    pub configs: Vec<u64>,
    /// The index into `replicas` of each changed partition.
    #[prost(uint32, repeated, tag = "8")]
    pub replica_indexes: Vec<u32>,
    /// The distinct replica sets, with their configuration numbers zeroed.
    #[prost(message, repeated, tag = "9")]
    pub replicas: Vec<PartitionEntry>,
    /// The configuration number minus [`PartitionEntry::since`] of each changed partition.
    #[prost(uint64, repeated, tag = "11")]
    pub tenures: Vec<u64>,
    /// [`PartitionEntry::born`] of each, or empty if all are zero.
    #[prost(uint64, repeated, tag = "10")]
    pub born: Vec<u64>,
}

/// A replica set: primary, backups, backfill targets, the `lost` flag and the recovery stage.
type ReplicaSet<'a> = (u32, &'a [u32], &'a [u32], bool, i32);

/// The map without nodes, devices and partitions.
fn without_lists(map: &ClusterMap) -> ClusterMap {
    ClusterMap {
        cluster: map.cluster.clone(),
        bfs: map.bfs.clone(),
        auto_prestage: map.auto_prestage.clone(),
        quotas: map.quotas.clone(),
        nodes: Vec::new(),
        devices: Vec::new(),
        partitions: Vec::new(),
        ..*map
    }
}

impl MapDelta {
    /// Builds a delta from epoch `base` to `map`. The caller passes the entries that changed.
    pub(crate) fn new<'a>(
        base: u64,
        map: &ClusterMap,
        nodes: Vec<NodeEntry>,
        devices: Vec<DeviceEntry>,
        partitions: impl Iterator<Item = (u32, &'a PartitionEntry)>,
    ) -> Self {
        let rest = without_lists(map);
        let mut delta =
            Self { format: FORMAT_VERSION, base, header: rest, nodes, devices, ..Self::default() };
        let mut known: BTreeMap<ReplicaSet<'_>, u32> = BTreeMap::new();
        let mut last = 0;
        for (id, entry) in partitions {
            delta.steps.push(id - last);
            last = id;
            delta.configs.push(entry.config);
            delta.tenures.push(entry.config.saturating_sub(entry.since));
            delta.born.push(entry.born);
            let next = u32::try_from(known.len()).unwrap_or(u32::MAX);
            let which = *known
                .entry((entry.primary, &entry.backups, &entry.filling, entry.lost, entry.recovery))
                .or_insert(next);
            if which == next {
                delta.replicas.push(PartitionEntry {
                    config: 0,
                    since: 0,
                    born: 0,
                    ..entry.clone()
                });
            }
            delta.replica_indexes.push(which);
        }
        if delta.born.iter().all(|born| *born == 0) {
            delta.born.clear();
        }
        delta
    }

    /// Encodes the delta.
    pub fn encode_delta(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes a delta.
    ///
    /// # Errors
    /// [`MapError`].
    pub fn decode_delta(bytes: &[u8]) -> Result<Self, MapError> {
        let delta = Self::decode(bytes).map_err(|error| MapError::Decode(error.to_string()))?;
        if delta.format > FORMAT_VERSION {
            return Err(MapError::Newer(delta.format));
        }
        Ok(delta)
    }

    /// Applies the delta to `map` and returns the new map.
    ///
    /// # Errors
    /// [`MapError::NotTheBase`] if `map` is not the delta's base; other variants if the delta is
    /// corrupt.
    pub fn apply(&self, map: &ClusterMap) -> Result<ClusterMap, MapError> {
        if map.epoch != self.base || map.cluster != self.header.cluster {
            return Err(MapError::NotTheBase { has: map.epoch, base: self.base });
        }
        if self.header.epoch <= self.base {
            return Err(MapError::Inconsistent("a delta does not advance the epoch"));
        }
        self.header.check_version()?;
        let mut next = ClusterMap {
            nodes: merged(&map.nodes, &self.nodes, |n| n.id),
            devices: merged(&map.devices, &self.devices, |d| d.id),
            partitions: map.partitions.clone(),
            ..without_lists(&self.header)
        };
        self.apply_partitions(&mut next.partitions)?;
        next.check()?;
        Ok(next)
    }

    fn apply_partitions(&self, partitions: &mut [PartitionEntry]) -> Result<(), MapError> {
        const UNEVEN: MapError = MapError::Inconsistent("columns of a delta differ in length");
        let count = self.steps.len();
        let born_fits = self.born.is_empty() || self.born.len() == count;
        if self.configs.len() != count
            || self.replica_indexes.len() != count
            || self.tenures.len() != count
            || !born_fits
        {
            return Err(UNEVEN);
        }
        let mut id = 0_u32;
        for at in 0..count {
            id = id
                .checked_add(self.steps[at])
                .ok_or(MapError::Inconsistent("a partition id is out of range"))?;
            let entry = partitions
                .get_mut(id as usize)
                .ok_or(MapError::Inconsistent("a partition id is out of range"))?;
            let replicas = self
                .replicas
                .get(self.replica_indexes[at] as usize)
                .ok_or(MapError::Inconsistent("a replica set index is out of range"))?;
            *entry = PartitionEntry {
                config: self.configs[at],
                since: self.configs[at].saturating_sub(self.tenures[at]),
                born: self.born.get(at).copied().unwrap_or(0),
                ..replicas.clone()
            };
        }
        Ok(())
    }
}

/// Merges new and changed entries into the old ones, sorted by id.
fn merged<T: Clone>(old: &[T], changed: &[T], id: impl Fn(&T) -> u32) -> Vec<T> {
    let mut all: BTreeMap<u32, &T> = old.iter().map(|entry| (id(entry), entry)).collect();
    all.extend(changed.iter().map(|entry| (id(entry), entry)));
    all.into_values().cloned().collect()
}
