//! The replicated state of the Raft group: the map, its annex and the tick, and the lease bounds
//! and events that only voters keep.

use bb_proto::Tick;
use prost::Message;

use crate::annex::Annex;
use crate::check;
use crate::event::EventLog;
use crate::limits::MASS_FAILURE_TICKS;
use crate::map::{ClusterMap, MapError};

/// Version of the encoded state. A newer one is refused.
const FORMAT_VERSION: u32 = 15;
/// The version that is written before format 23. The voters of release 0.5 can read it.
const VERSION_OF_FORMAT_22: u32 = 13;

/// The state that commands change. It is byte-identical on voters that applied the same commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The map. Its epoch is 0 until the cluster is created.
    pub map: ClusterMap,
    /// The tick. It is outside the map, or every node and client would fetch a new epoch each
    /// second.
    pub tick: Tick,
    /// The longest lease plus drift before the settings were last reduced, in milliseconds.
    pub former_lease_ms: u64,
    /// The tick of that reduction.
    pub former_tick: Tick,
    /// The annex of the map. It is empty unless [`ClusterMap::has_annex`].
    pub annex: Annex,
    /// The event log. It too is empty until then.
    pub events: EventLog,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct StateWire {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(message, optional, tag = "2")]
    map: Option<ClusterMap>,
    #[prost(uint64, tag = "3")]
    tick: u64,
    #[prost(uint64, tag = "4")]
    former_lease_ms: u64,
    #[prost(uint64, tag = "5")]
    former_tick: u64,
    #[prost(message, optional, tag = "6")]
    annex: Option<Annex>,
    #[prost(message, optional, tag = "7")]
    events: Option<EventLog>,
}

impl ClusterState {
    /// Creates the state from an existing map, such as the one that `bbd format` logged. Unset
    /// fields (next ids, metadata backups) are derived.
    ///
    /// # Errors
    /// [`MapError`] if the map is inconsistent.
    pub fn new(map: ClusterMap, tick: Tick) -> Result<Self, MapError> {
        let state = Self { map: with_defaults(map), tick, ..Self::default() };
        check::check(&state.map)?;
        Ok(state)
    }

    /// Encodes a snapshot.
    pub fn encode_snapshot(&self) -> Vec<u8> {
        let map = (self.map.epoch > 0).then(|| self.map.clone());
        let has_annex = self.map.has_annex();
        StateWire {
            version: VERSION_OF_FORMAT_22 + self.annex.formats_after_22(),
            map,
            tick: self.tick.0,
            former_lease_ms: self.former_lease_ms,
            former_tick: self.former_tick.0,
            annex: has_annex.then(|| self.annex.clone()),
            events: has_annex.then(|| self.events.clone()),
        }
        .encode_to_vec()
    }

    /// Decodes a snapshot.
    ///
    /// # Errors
    /// [`MapError`].
    pub fn decode_snapshot(bytes: &[u8]) -> Result<Self, MapError> {
        let wire = StateWire::decode(bytes).map_err(|e| MapError::Decode(e.to_string()))?;
        if wire.version > FORMAT_VERSION {
            return Err(MapError::Newer(wire.version));
        }
        if let Some(map) = &wire.map {
            map.check_version()?;
            check::check(map)?;
        }
        let map = wire.map.unwrap_or_default();
        let annex = wire.annex.unwrap_or_default();
        if !annex.former_replicas().fit(&map) {
            return Err(MapError::Inconsistent("a former replica is out of order or out of range"));
        }
        Ok(Self {
            map,
            tick: Tick(wire.tick),
            former_lease_ms: wire.former_lease_ms,
            former_tick: Tick(wire.former_tick),
            annex,
            events: wire.events.unwrap_or_default(),
        })
    }

    /// The longest time for which an outstanding lease may be valid, including drift. A new leader
    /// waits this long before it demotes a primary, because it does not know which settings earlier
    /// leaders used. Reduced settings apply after [`MASS_FAILURE_TICKS`], which is longer than any
    /// lease.
    pub fn longest_lease_ms(&self) -> u64 {
        let now = lease_ms(&self.map);
        let recent = self.tick.0 < self.former_tick.0.saturating_add(MASS_FAILURE_TICKS);
        if recent { now.max(self.former_lease_ms) } else { now }
    }
}

/// The lease length plus drift.
pub(crate) fn lease_ms(map: &ClusterMap) -> u64 {
    u64::from(map.lease_ms) + u64::from(map.drift_ms)
}

/// Fills in the fields that a map of an early format or a format plan leaves unset.
pub(crate) fn with_defaults(mut map: ClusterMap) -> ClusterMap {
    let above = |highest: Option<u32>| highest.map_or(1, |id| id.saturating_add(1));
    map.format = crate::map::FORMAT_VERSION;
    map.next_node = map.next_node.max(above(map.nodes.iter().map(|n| n.id).max()));
    map.next_device = map.next_device.max(above(map.devices.iter().map(|d| d.id).max()));
    let voter = map.nodes.iter().map(|n| n.voter).max().unwrap_or(0);
    map.next_voter = map.next_voter.max(voter.saturating_add(1));
    // The metadata must tolerate at least as many failures as the geometry.
    map.backups = map.backups.max(map.parity);
    map
}
