//! Computes what has changed in the map since a given epoch.
//!
//! The history stores only the epoch at which each entry last changed. That takes 8 bytes per entry
//! regardless of uptime, and an entry that changed several times is sent once.

use std::borrow::Cow;
use std::collections::BTreeMap;

use prost::Message;

use crate::delta::MapDelta;
use crate::map::ClusterMap;

/// Number of cached updates. After a change, thousands of requests come from the same few epochs.
const CACHE_ENTRIES_MAX: usize = 8;

/// The update for the holder of an older map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapUpdate {
    /// No update: the requester has this map or a newer one.
    Current,
    /// Bytes for [`MapDelta::decode_delta`].
    Delta(Vec<u8>),
    /// Bytes for [`ClusterMap::decode_map`].
    Whole(Vec<u8>),
}

/// The recipient of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// A server.
    Trusted,
    /// A client, which does not get the paths in [`ClusterMap::auto_prestage`].
    User,
}

impl Audience {
    /// The map as this audience may see it.
    pub fn view(self, map: &ClusterMap) -> Cow<'_, ClusterMap> {
        match self {
            Self::Trusted => Cow::Borrowed(map),
            Self::User => Cow::Owned(ClusterMap { auto_prestage: Vec::new(), ..map.clone() }),
        }
    }
}

/// Epochs of the last change of each entry.
#[derive(Debug)]
pub struct MapHistory {
    /// Changes up to this epoch are unknown.
    since: u64,
    epoch: u64,
    nodes: Vec<u64>,
    devices: Vec<u64>,
    partitions: Vec<u64>,
    whole_bytes: usize,
    cache: BTreeMap<(u64, Audience), MapUpdate>,
}

impl MapHistory {
    /// A history that begins with this map.
    pub fn new(map: &ClusterMap) -> Self {
        Self {
            since: map.epoch,
            epoch: map.epoch,
            nodes: vec![map.epoch; map.nodes.len()],
            devices: vec![map.epoch; map.devices.len()],
            partitions: vec![map.epoch; map.partitions.len()],
            whole_bytes: map.encoded_len(),
            cache: BTreeMap::new(),
        }
    }

    /// Records a change of the map. The history restarts if `before` is not the map of the previous
    /// call, because a snapshot was installed or the map belongs to another cluster.
    pub fn changed(&mut self, before: &ClusterMap, after: &ClusterMap) {
        let follows = before.epoch == self.epoch
            && before.epoch < after.epoch
            && before.cluster == after.cluster
            && is_prefix(&before.nodes, &after.nodes, |n| n.id)
            && is_prefix(&before.devices, &after.devices, |d| d.id)
            && before.partitions.len() == after.partitions.len();
        if !follows {
            *self = Self::new(after);
            return;
        }
        mark(&mut self.nodes, &before.nodes, &after.nodes, after.epoch);
        mark(&mut self.devices, &before.devices, &after.devices, after.epoch);
        mark(&mut self.partitions, &before.partitions, &after.partitions, after.epoch);
        self.epoch = after.epoch;
        self.whole_bytes = after.encoded_len();
        self.cache.clear();
    }

    /// Returns the update from epoch `from` to `map`, which must be the map last passed to
    /// `changed`. The update is the shorter of the delta and the whole map. It is the whole map if
    /// `from` predates the history.
    pub fn update(&mut self, map: &ClusterMap, from: u64, audience: Audience) -> MapUpdate {
        debug_assert_eq!(map.epoch, self.epoch, "the history must belong to this map");
        if from >= self.epoch {
            return MapUpdate::Current;
        }
        // All epochs that predate the history share one cache entry.
        let from = if from < self.since { 0 } else { from };
        if let Some(ready) = self.cache.get(&(from, audience)) {
            return ready.clone();
        }
        let map = audience.view(map);
        let update = match self.delta(&map, from) {
            Some(delta) if delta.encoded_len() < self.whole_bytes => {
                MapUpdate::Delta(delta.encode_delta())
            }
            _ => MapUpdate::Whole(map.encode_map()),
        };
        if self.cache.len() >= CACHE_ENTRIES_MAX {
            // Evict the oldest epoch, which is requested least often.
            self.cache.pop_first();
        }
        self.cache.insert((from, audience), update.clone());
        update
    }

    fn delta(&self, map: &ClusterMap, from: u64) -> Option<MapDelta> {
        if from < self.since || from == 0 {
            return None;
        }
        let nodes = changed_since(&self.nodes, &map.nodes, from).cloned().collect();
        let devices = changed_since(&self.devices, &map.devices, from).cloned().collect();
        let partitions = (0_u32..)
            .zip(&self.partitions)
            .zip(&map.partitions)
            .filter(|((_, epoch), _)| **epoch > from)
            .map(|((id, _), entry)| (id, entry));
        Some(MapDelta::new(from, map, nodes, devices, partitions))
    }
}

/// Entries are only appended, so their indexes are stable.
fn is_prefix<T>(before: &[T], after: &[T], id: impl Fn(&T) -> u32) -> bool {
    before.len() <= after.len() && before.iter().zip(after).all(|(a, b)| id(a) == id(b))
}

fn mark<T: PartialEq>(epochs: &mut Vec<u64>, before: &[T], after: &[T], epoch: u64) {
    for ((old, new), last) in before.iter().zip(after).zip(epochs.iter_mut()) {
        if old != new {
            *last = epoch;
        }
    }
    epochs.resize(after.len(), epoch);
}

fn changed_since<'a, T>(
    epochs: &'a [u64],
    entries: &'a [T],
    from: u64,
) -> impl Iterator<Item = &'a T> {
    epochs.iter().zip(entries).filter(move |(epoch, _)| **epoch > from).map(|(_, entry)| entry)
}
