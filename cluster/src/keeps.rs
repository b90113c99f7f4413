//! The registry of kept directories, in the annex.
//!
//! Each keep reserves room for its files, and its runner keeps no more than that. Voters apply the
//! limits, so a change of them needs a new command version.

use std::collections::BTreeSet;

use bb_proto::meta::{BfsHandle, Credentials, PFid};
use bb_proto::tree::TreeState;
use prost::Message;

use crate::annex::Annex;
use crate::event::{Event, EventKind};
use crate::map::{ClusterMap, DeviceEntry, DeviceState};
use crate::trees::Tree;

/// The most keeps in a cluster.
const KEEPS_MAX: usize = 256;
/// The most keeps of a user other than root. They fill at most half of [`REGISTRY_BYTES_MAX`].
const KEEPS_PER_USER_MAX: usize = 16;
const PATH_BYTES_MAX: usize = 512;
/// With the longest path, this leaves room for about 300 groups.
const ENTRY_BYTES_MAX: usize = 2 << 10;
/// The annex must fit one reply beside the map. A typical entry has 150 bytes.
const REGISTRY_BYTES_MAX: usize = 64 << 10;
/// The numbers in an entry grow over time, and a renewal must still work in a full registry.
const RENEWAL_BYTES: usize = KEEPS_MAX * 32;
/// The metadata of a small file on one replica is about half of this.
const FILE_METADATA_BYTES: u64 = 2 << 10;

/// The room that files take in the buffer.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Footprint {
    /// The device space.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The number of files, which stands for their metadata.
    #[prost(uint64, tag = "2")]
    pub files: u64,
}

impl Footprint {
    /// An upper bound for a prestaged file. Blocks below 1 MiB are powers of two from 4 KiB on.
    pub fn of_file(size: u64) -> Self {
        let tail = size % (1 << 20);
        let block = if tail == 0 { 0 } else { tail.next_power_of_two().max(4 << 10) };
        Self { bytes: (size - tail).saturating_add(block), files: 1 }
    }

    /// The sum.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
        }
    }

    /// The difference, or zero.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            files: self.files.saturating_sub(other.files),
        }
    }

    /// The part that fits in `room`.
    #[must_use]
    pub fn within(self, room: Self) -> Self {
        Self { bytes: self.bytes.min(room.bytes), files: self.files.min(room.files) }
    }

    /// Whether all of it fits in `room`.
    pub fn fits(self, room: Self) -> bool {
        self.within(room) == self
    }
}

impl ClusterMap {
    /// Includes the devices of a node that is down, so that a restart changes no limit.
    fn working_devices(&self) -> impl Iterator<Item = &DeviceEntry> {
        self.devices
            .iter()
            .filter(|device| !device.retired && device.state() == DeviceState::Active)
    }

    /// The size of all devices that have not failed.
    pub fn raw_bytes(&self) -> u64 {
        self.working_devices().map(|device| device.capacity_bytes).fold(0, u64::saturating_add)
    }

    /// The file data that those devices hold, with the default parity.
    pub fn data_bytes(&self) -> u64 {
        let blocks = (u64::from(self.data) + u64::from(self.parity)).max(1);
        self.raw_bytes() / blocks * u64::from(self.data)
    }

    /// The number of files in all keeps together, which takes half of the metadata budget.
    pub fn kept_files_max(&self, metadata_bytes_per_node: u64) -> u64 {
        let nodes: BTreeSet<u32> = self.working_devices().map(|device| device.node).collect();
        let nodes = nodes.len() as u64;
        let replicas = (u64::from(self.backups) + 1).min(nodes).max(1);
        let metadata_bytes = metadata_bytes_per_node.saturating_mul(nodes) / replicas;
        metadata_bytes / 2 / FILE_METADATA_BYTES
    }
}

/// A user's request that a directory's data stays in the buffer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Keep {
    /// The epoch at which the keep was entered, which is never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The epoch of the latest renewal, or the id.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The directory's last known path, without symbolic links.
    #[prost(bytes = "vec", tag = "3")]
    pub path: Vec<u8>,
    /// The directory. The keep follows it through renames.
    #[prost(message, required, tag = "4")]
    pub root: BfsHandle,
    /// The id of `root`.
    #[prost(message, required, tag = "5")]
    pub fid: PFid,
    /// The user, with whose permissions the servers walk the directory.
    #[prost(message, required, tag = "6")]
    pub user: Credentials,
    /// The end, as a Unix time in milliseconds. The tick would stand still in a stopped cluster.
    #[prost(uint64, tag = "7")]
    pub expires_ms: u64,
    /// The room for its files. Absent until the directory has been measured.
    #[prost(message, optional, tag = "8")]
    pub reserved: Option<Footprint>,
}

/// See [`crate::AnnexChange::Keep`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeepCommand {
    /// The change.
    #[prost(oneof = "KeepChange", tags = "1, 2, 3")]
    pub change: Option<KeepChange>,
}

/// The changes of the registry.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum KeepChange {
    /// Enters a keep, or renews that of the same user and directory. A renewal never shortens a
    /// keep, because each job of the user may ask for its own duration.
    #[prost(message, tag = "1")]
    Start(Keep),
    /// Records the results of a walk.
    #[prost(message, tag = "2")]
    Measure(Measurement),
    /// Removes a keep, and starts to end the tree that it has started.
    #[prost(message, tag = "3")]
    End(KeepEnd),
}

/// See [`KeepChange::Measure`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Measurement {
    /// The keep.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The directory's present path.
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    /// The room that its files need. A new keep gets all of it or none, and an older one as much as
    /// is left.
    #[prost(message, required, tag = "3")]
    pub needed: Footprint,
    /// The room for this keep and all others together.
    #[prost(message, required, tag = "4")]
    pub limit: Footprint,
}

/// See [`KeepChange::End`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KeepEnd {
    /// The keep.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// If present, a keep that was renewed beyond this Unix time in milliseconds stays.
    #[prost(uint64, optional, tag = "2")]
    pub expired_ms: Option<u64>,
}

impl Keep {
    /// Whether this keep has started the tree.
    pub fn has_started(&self, tree: &Tree) -> bool {
        tree.is_for_keep && tree.uid == self.user.uid && tree.fids.last() == Some(&self.fid)
    }

    /// Whether both have the same user and directory.
    pub fn is_like(&self, other: &Self) -> bool {
        self.user.uid == other.user.uid && self.fid == other.fid
    }
}

impl Annex {
    /// The keep with this id.
    pub fn keep(&self, id: u64) -> Option<&Keep> {
        self.keeps.iter().find(|keep| keep.id == id)
    }

    /// Whether a keep has ended. False if this annex is older than the keep.
    pub fn has_keep_ended(&self, id: u64) -> bool {
        id <= self.epoch && self.keep(id).is_none()
    }

    /// The part of `limit` that the keeps other than `id` leave.
    pub fn room_for_keep(&self, id: u64, limit: Footprint) -> Footprint {
        let others = self.keeps.iter().filter(|keep| keep.id != id);
        others.filter_map(|keep| keep.reserved).fold(limit, Footprint::minus)
    }

    /// Applies a measurement.
    pub fn measure_keep(&mut self, new: &Measurement) {
        let room = self.room_for_keep(new.id, new.limit);
        let bytes = self.registry_bytes();
        let Some(keep) = self.keeps.iter_mut().find(|keep| keep.id == new.id) else { return };
        if keep.reserved.is_some() || new.needed.fits(room) {
            keep.reserved = Some(new.needed.within(room));
        }
        // The path only labels the keep, so an old one can stay.
        let growth = new.path.len().saturating_sub(keep.path.len());
        if new.path.len() <= PATH_BYTES_MAX && bytes + growth <= REGISTRY_BYTES_MAX {
            keep.path.clone_from(&new.path);
        }
    }

    /// Applies a change that takes effect at `epoch`.
    pub(crate) fn change_keeps(&mut self, change: &KeepChange, epoch: u64) -> Result<(), String> {
        match change {
            KeepChange::Start(new) => return self.start_keep(new, epoch),
            KeepChange::Measure(new) => self.measure_keep(new),
            KeepChange::End(end) => {
                let ends = |keep: &mut Keep| {
                    keep.id == end.id && end.expired_ms.is_none_or(|now| keep.expires_ms <= now)
                };
                for keep in self.keeps.extract_if(.., ends) {
                    let started = self.trees.iter_mut().filter(|tree| keep.has_started(tree));
                    started.for_each(|tree| tree.set_state(TreeState::Ending));
                }
            }
        }
        Ok(())
    }

    fn registry_bytes(&self) -> usize {
        self.keeps.iter().map(Message::encoded_len).sum()
    }

    /// After an error, the caller discards the annex.
    fn start_keep(&mut self, new: &Keep, epoch: u64) -> Result<(), String> {
        if new.path.len() > PATH_BYTES_MAX {
            return Err(format!("its path has more than {PATH_BYTES_MAX} bytes"));
        }
        if new.encoded_len() > ENTRY_BYTES_MAX {
            return Err("the user is in too many groups".into());
        }
        let mut bytes_max = REGISTRY_BYTES_MAX;
        let mut entry = Keep { id: epoch, revision: epoch, reserved: None, ..new.clone() };
        if let Some(old) = self.keeps.iter_mut().find(|old| old.is_like(new)) {
            entry.id = old.id;
            entry.reserved = old.reserved;
            entry.expires_ms = entry.expires_ms.max(old.expires_ms);
            *old = entry;
            bytes_max += RENEWAL_BYTES;
        } else {
            self.keeps.push(entry);
        }
        let own = self.keeps.iter().filter(|keep| keep.user.uid == new.user.uid);
        if new.user.uid != 0 && own.count() > KEEPS_PER_USER_MAX {
            return Err(format!(
                "a user can keep at most {KEEPS_PER_USER_MAX} directories; end one with `bbctl \
                 keep --off`"
            ));
        }
        if self.keeps.len() > KEEPS_MAX || self.registry_bytes() > bytes_max {
            return Err("the cluster's list of kept directories is full".into());
        }
        Ok(())
    }
}

impl KeepChange {
    /// The event to record if the change takes effect on `annex`. The user follows the path, so that
    /// [`Event::without_paths`] hides both.
    pub(crate) fn event(&self, annex: &Annex) -> Option<Event> {
        let (verb, keep) = match self {
            Self::Start(new) if annex.keeps.iter().any(|old| old.is_like(new)) => ("renew", new),
            Self::Start(new) => ("start", new),
            Self::End(end) => ("end", annex.keep(end.id)?),
            Self::Measure(_) => return None,
        };
        let path = String::from_utf8_lossy(&keep.path);
        let text = format!("{verb} the keep of {path} for user {}", keep.user.uid);
        Some(Event::new(EventKind::Keep, 0, text))
    }
}
