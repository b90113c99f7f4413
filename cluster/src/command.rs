//! Commands that change the cluster map. Each is a pure function of the map and has its own
//! preconditions.
//!
//! Every voter applies them in Raft log order.

use prost::Message;

use crate::annex::AnnexChange;
use crate::event::Event;
use crate::keeps::{KeepChange, KeepCommand};
use crate::map::{ClusterMap, PartitionEntry, Quota};
use crate::policy::Policy;
use crate::trees::{TreeChange, TreeCommand};

/// Version of the command encoding. A voter cannot apply a newer command, and must not skip it.
pub const COMMAND_VERSION: u32 = 20;
/// The version of most changes of the map.
const BASE_VERSION: u32 = 3;
/// The version of [`Command::format_8`].
pub(crate) const FORMAT_8_VERSION: u32 = 5;
/// The version of [`AnnexChange`], and of any command with events.
pub(crate) const ANNEX_VERSION: u32 = 6;
/// The version of [`AnnexChange::Tree`].
pub(crate) const TREES_VERSION: u32 = 7;
/// The version of [`AnnexChange::EnableFormat11`].
pub(crate) const FORMAT_11_VERSION: u32 = 8;
/// The version of [`AnnexChange::EnableFormat12`].
pub(crate) const FORMAT_12_VERSION: u32 = 9;
/// The version of [`AnnexChange::EnableFormat13`].
pub(crate) const FORMAT_13_VERSION: u32 = 10;
/// The version of the commands for write-back trees.
pub(crate) const WRITE_BACK_VERSION: u32 = 11;
/// The version of the setting `sync-age`.
pub(crate) const SYNC_AGE_VERSION: u32 = 12;
/// The version of the commands of format 16.
pub(crate) const FORMAT_16_VERSION: u32 = 13;
/// The version of the commands for failure domains.
pub(crate) const DOMAINS_VERSION: u32 = 14;
/// The version of [`AnnexChange::EnableFormat19`].
pub(crate) const FORMAT_19_VERSION: u32 = 15;
/// The version of the commands of format 20.
pub(crate) const FORMAT_20_VERSION: u32 = 16;
/// The version of [`AnnexChange::EnableFormat21`].
pub(crate) const FORMAT_21_VERSION: u32 = 17;
/// The version of [`AnnexChange::DirectoryLeases`].
pub(crate) const DIRECTORY_LEASES_VERSION: u32 = 18;
/// The version of the commands of format 23.
pub(crate) const FORMAT_23_VERSION: u32 = 19;
/// The version of the commands of format 24.
pub(crate) const FORMAT_24_VERSION: u32 = 20;

/// An entry of the Raft log.
#[derive(Clone, PartialEq, Message)]
pub struct Command {
    /// Version of this encoding.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The requested change.
    #[prost(
        oneof = "Change",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 13, 14, 15, 16, 17, 20, 21, 23, 24, 25, 26"
    )]
    pub change: Option<Change>,
    /// The proposer's Raft term, if the command must be rejected in any other term; otherwise 0.
    #[prost(uint64, tag = "12")]
    pub term: u64,
    /// Enables format 8, if there is no `change`. Only stored Raft logs have it.
    #[prost(message, optional, tag = "27")]
    pub format_8: Option<()>,
    /// Why the command is proposed. The leader copies this into the first event; voters ignore it.
    #[prost(string, tag = "28")]
    pub cause: String,
    /// The events to record if the command takes effect.
    #[prost(message, repeated, tag = "29")]
    pub events: Vec<Event>,
    /// A change of the annex. It counts only without a `change`.
    #[prost(
        oneof = "AnnexChange",
        tags = "40, 41, 42, 43, 48, 49, 50, 51, 52, 53, 54, 55, 56, 57, 58, 59, 60, 61, 62, 63, 64, 65, 66, 67, 68, 69, 70, 71, 72"
    )]
    pub annex: Option<AnnexChange>,
}

/// The commands; `docs/internals/replication.md` lists conditions and effects.
#[derive(Clone, PartialEq, prost::Oneof)]
#[expect(clippy::large_enum_variant, reason = "commands are few, and the enum is public")]
pub enum Change {
    /// Installs the initial map.
    #[prost(message, tag = "2")]
    Create(ClusterMap),
    /// Advances the tick.
    #[prost(message, tag = "3")]
    Tick(Tick),
    /// Assigns ids to a node and its devices.
    #[prost(message, tag = "4")]
    Join(Join),
    /// Announces a new incarnation of a node.
    #[prost(message, tag = "5")]
    Started(Started),
    /// Marks a node down and fails its partitions over.
    #[prost(message, tag = "6")]
    Down(NodeIncarnation),
    /// Removes a node permanently.
    #[prost(message, tag = "7")]
    Leave(Leave),
    /// Marks a device as failed.
    #[prost(message, tag = "8")]
    DeviceFailed(DeviceIncarnation),
    /// Changes the replicas of partitions.
    #[prost(message, tag = "9")]
    Reconfigure(Reconfigure),
    /// Changes the set of voters.
    #[prost(message, tag = "10")]
    Voters(Voters),
    /// Changes cluster settings.
    #[prost(message, tag = "11")]
    Settings(Settings),
    /// Marks a node's log as corrupt: it has lost acknowledged records.
    #[prost(message, tag = "13")]
    Damaged(NodeIncarnation),
    /// Advances recreated partitions to a later stage.
    #[prost(message, tag = "23")]
    Recover(RecoverPartitions),
    /// Starts or cancels the draining of a node or device.
    #[prost(message, tag = "14")]
    Drain(Drain),
    /// Changes the settings of background work.
    #[prost(message, tag = "15")]
    Policy(Policy),
    /// Removes a node that is not active, unless the leader's judgement is outdated.
    #[prost(message, tag = "16")]
    Eject(Ejection),
    /// Like `Down`, for a node that is to be ejected. It is not subject to the limit on nodes that
    /// go down together.
    #[prost(message, tag = "17")]
    Suspend(NodeIncarnation),
    /// Reserves an id for a new device of a running node, or enters that device.
    #[prost(message, tag = "20")]
    AddDevice(AddDevice),
    /// Takes a device out of service permanently, with any blocks that it still holds.
    #[prost(message, tag = "21")]
    RetireDevice(DeviceIncarnation),
    /// Switches auto-prestage on or off for a directory. Only stored Raft logs and the servers of
    /// release 0.5 have it.
    #[prost(message, tag = "24")]
    AutoPrestage(AutoPrestage),
    /// Sets the quota of a group, or removes it.
    #[prost(message, tag = "25")]
    Quota(Quota),
    /// Moves a node to another slice. Its blocks stay on it.
    #[prost(message, tag = "26")]
    SetSlice(SetSlice),
}

impl Change {
    /// The oldest version of the encoding that has this change.
    pub const fn version(&self) -> u32 {
        match self {
            Self::Quota(_) | Self::SetSlice(_) => 4,
            _ => BASE_VERSION,
        }
    }

    /// Whether `map` shows that every node can apply this change.
    pub fn is_known_to(&self, map: &ClusterMap) -> bool {
        self.version() <= map.command_version.max(BASE_VERSION)
    }
}

impl ClusterMap {
    /// Whether every node can read format version 8, so that servers may write it.
    pub const fn has_format_8(&self) -> bool {
        self.command_version >= FORMAT_8_VERSION
    }

    /// Whether every node can read format version 11, so that servers may write it.
    pub const fn has_format_11(&self) -> bool {
        self.command_version >= FORMAT_11_VERSION
    }

    /// Whether every node can read stored format 21, and retains the data of replaced files.
    pub const fn has_format_21(&self) -> bool {
        self.command_version >= FORMAT_21_VERSION
    }
}

/// See [`Change::SetSlice`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetSlice {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The slice; empty for the default slice.
    #[prost(string, tag = "2")]
    pub slice: String,
}

/// See [`Change::AutoPrestage`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AutoPrestage {
    /// The directory's path from the root of the backing file system.
    #[prost(bytes = "vec", tag = "1")]
    pub directory: Vec<u8>,
    /// True to switch it on.
    #[prost(bool, tag = "2")]
    pub on: bool,
}

/// See [`Change::Eject`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Ejection {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The [`crate::membership_digest`] of the map under which the ejection was judged.
    #[prost(fixed64, tag = "2")]
    pub membership: u64,
    /// As [`Leave::abandon_partitions`].
    #[prost(bool, tag = "3")]
    pub abandon_partitions: bool,
}

/// See [`Change::Drain`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Drain {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// One device of the node. If it is absent, the command applies to the node.
    #[prost(uint32, optional, tag = "2")]
    pub device: Option<u32>,
    /// True to start, false to cancel.
    #[prost(bool, tag = "3")]
    pub draining: bool,
}

/// See [`Change::Recover`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RecoverPartitions {
    /// The partitions.
    #[prost(message, repeated, tag = "1")]
    pub partitions: Vec<RecreatedPartition>,
    /// The stage. A partition that has reached it already is unchanged.
    #[prost(enumeration = "crate::map::Recovery", tag = "2")]
    pub recovery: i32,
}

/// One recreation of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RecreatedPartition {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// Its [`PartitionEntry::born`].
    #[prost(uint64, tag = "2")]
    pub born: u64,
}

/// See [`Change::Tick`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Tick {
    /// The new tick. It has no effect unless it is above the current one.
    #[prost(uint64, tag = "1")]
    pub tick: u64,
}

/// See [`Change::Join`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Join {
    /// UUID of the node's commit log, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub log: Vec<u8>,
    /// The node's listen address.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The node's devices.
    #[prost(message, repeated, tag = "3")]
    pub devices: Vec<NewDevice>,
    /// The node is a witness: it votes but stores no data or partitions.
    #[prost(bool, tag = "4")]
    pub witness: bool,
    /// The node's slice; empty for the default slice.
    #[prost(string, tag = "5")]
    pub slice: String,
}

/// A device of a joining node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NewDevice {
    /// Device UUID, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub uuid: Vec<u8>,
    /// Usable bytes.
    #[prost(uint64, tag = "2")]
    pub capacity_bytes: u64,
}

/// See [`Change::AddDevice`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AddDevice {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The incarnation of the node that has the device open.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The reserved id with which the device was formatted. If it is absent, the command only
    /// reserves an id. [`CommandResult::devices`] returns the id in both cases.
    #[prost(uint32, optional, tag = "3")]
    pub id: Option<u32>,
    /// The device.
    #[prost(message, required, tag = "4")]
    pub device: NewDevice,
}

/// See [`Change::Started`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Started {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// UUID of the node's commit log, 16 bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub log: Vec<u8>,
    /// Incarnation of the process.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    /// The node's listen address.
    #[prost(string, tag = "4")]
    pub address: String,
    /// The node's additional endpoints.
    #[prost(message, repeated, tag = "5")]
    pub rails: Vec<bb_proto::Rail>,
}

/// Identifies one incarnation of a node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct NodeIncarnation {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The incarnation that the command applies to.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
}

/// See [`Change::Leave`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Leave {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The incarnation that the operator saw. A node that has restarted since is not removed.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Abandon the partitions whose last replica is on the node and recreate them empty. If this is
    /// false and there are such partitions, the command is rejected and
    /// [`CommandResult::last_replicas`] lists them. Set only on the operator's request.
    #[prost(bool, tag = "3")]
    pub abandon_partitions: bool,
}

/// Identifies one incarnation of a device.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DeviceIncarnation {
    /// The device.
    #[prost(uint32, tag = "1")]
    pub device: u32,
    /// The incarnation that the command applies to.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
}

/// See [`Change::Reconfigure`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reconfigure {
    /// The changes. Each is accepted or rejected independently.
    #[prost(message, repeated, tag = "1")]
    pub changes: Vec<NewReplicas>,
}

/// The new replica set of one partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NewReplicas {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The new entry. Its configuration number must equal the current one, or the change is
    /// rejected. Its [`PartitionEntry::born`] is ignored.
    #[prost(message, required, tag = "2")]
    pub entry: PartitionEntry,
}

/// See [`Change::Voters`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Voters {
    /// The nodes whose voter status changes, with the voter ids that the proposer saw (0 = none).
    #[prost(message, repeated, tag = "1")]
    pub voters: Vec<VoterChange>,
}

/// A change to one node's membership in the Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct VoterChange {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The node's voter id as the proposer saw it. The change is rejected if it differs. A new
    /// voter gets the next id.
    #[prost(uint64, tag = "2")]
    pub seen: u64,
    /// True to become a voter (under a new id) or remain one; false to stop voting.
    #[prost(bool, tag = "3")]
    pub votes: bool,
}

/// See [`Change::Settings`]. Fields that are set replace the current values.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Settings {
    /// Data blocks of the default geometry.
    #[prost(uint32, optional, tag = "1")]
    pub data: Option<u32>,
    /// Parity blocks of the default geometry.
    #[prost(uint32, optional, tag = "2")]
    pub parity: Option<u32>,
    /// Whether to use rendezvous placement.
    #[prost(bool, optional, tag = "3")]
    pub deterministic: Option<bool>,
    /// Length of a lease in milliseconds.
    #[prost(uint32, optional, tag = "4")]
    pub lease_ms: Option<u32>,
    /// Maximum clock drift during one lease, in milliseconds.
    #[prost(uint32, optional, tag = "5")]
    pub drift_ms: Option<u32>,
    /// Heartbeat interval in milliseconds.
    #[prost(uint32, optional, tag = "6")]
    pub heartbeat_ms: Option<u32>,
    /// A node is suspected after this many milliseconds without a heartbeat reply.
    #[prost(uint32, optional, tag = "7")]
    pub suspect_ms: Option<u32>,
    /// Number of backups of each metadata partition.
    #[prost(uint32, optional, tag = "8")]
    pub backups: Option<u32>,
}

/// The result of applying a command.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CommandResult {
    /// Why the command was rejected. Empty if it took effect, now or earlier.
    #[prost(string, tag = "1")]
    pub rejection: String,
    /// For [`Change::Join`]: the node's id.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// For [`Change::Join`]: the device ids, in request order.
    #[prost(uint32, repeated, tag = "3")]
    pub devices: Vec<u32>,
    /// For [`Change::Reconfigure`]: the partitions whose change was rejected.
    #[prost(uint32, repeated, tag = "4")]
    pub not_changed: Vec<u32>,
    /// For [`Change::Leave`]: the partitions whose last replica is on the node. They were abandoned
    /// if the command allowed it; otherwise they are why it was rejected.
    #[prost(uint32, repeated, tag = "5")]
    pub last_replicas: Vec<u32>,
}

/// An error from decoding a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The bytes are not a command.
    #[error("cannot decode command: {0}")]
    Decode(String),
    /// Written by a newer version. Clients recognise this refusal by the start of its text.
    #[error("command has version {0}; this program supports up to {COMMAND_VERSION}")]
    Newer(u32),
    /// The command contains no change.
    #[error("command contains no change")]
    Empty,
}

impl Command {
    /// Creates a command that is valid in any term.
    pub fn new(change: Change) -> Self {
        Self::in_term(change, 0)
    }

    /// Creates a command that is rejected unless its log entry has Raft term `term`. `Down` always
    /// needs this, and so does a `Reconfigure` that demotes a primary without its consent.
    pub fn in_term(change: Change, term: u64) -> Self {
        Self { version: change.version(), change: Some(change), term, ..Self::default() }
    }

    /// Creates a command for the annex that is valid in any term. See [`ClusterMap::has_annex`].
    pub fn annex(change: AnnexChange) -> Self {
        let version = match &change {
            AnnexChange::EnableFormat24(())
            | AnnexChange::KeepShare(_)
            | AnnexChange::UserLimit(_)
            | AnnexChange::Tree(TreeCommand { change: Some(TreeChange::Admit(_)) }) => {
                FORMAT_24_VERSION
            }
            AnnexChange::Tree(TreeCommand { change: Some(change) }) if change.is_write_back() => {
                WRITE_BACK_VERSION
            }
            AnnexChange::Tree(TreeCommand { change: Some(change) }) if change.needs_format_16() => {
                FORMAT_16_VERSION
            }
            AnnexChange::EnableFormat23(()) | AnnexChange::ReadCache(_) | AnnexChange::Keep(_) => {
                FORMAT_23_VERSION
            }
            AnnexChange::DirectoryLeases(_) => DIRECTORY_LEASES_VERSION,
            AnnexChange::EnableFormat21(()) => FORMAT_21_VERSION,
            AnnexChange::EnableFormat20(())
            | AnnexChange::Outdate(_)
            | AnnexChange::OldCopy(_)
            | AnnexChange::StopCluster(()) => FORMAT_20_VERSION,
            AnnexChange::EnableFormat19(()) => FORMAT_19_VERSION,
            AnnexChange::EnableFormat13(()) => FORMAT_13_VERSION,
            AnnexChange::EnableFormat12(())
            | AnnexChange::Rules(_)
            | AnnexChange::JobRetention(_) => FORMAT_12_VERSION,
            AnnexChange::SetDomain(_) | AnnexChange::StopDomain(_) => DOMAINS_VERSION,
            AnnexChange::SyncAge(_) => SYNC_AGE_VERSION,
            AnnexChange::EnableFormat11(()) => FORMAT_11_VERSION,
            AnnexChange::Tree(_) => TREES_VERSION,
            _ => ANNEX_VERSION,
        };
        Self { version, annex: Some(change), ..Self::default() }
    }

    /// Creates a command for the registry of trees. Every node must be able to apply its version.
    pub fn tree(change: TreeChange) -> Self {
        Self::annex(AnnexChange::Tree(TreeCommand { change: Some(change) }))
    }

    /// Creates a command for the registry of kept directories.
    pub fn keep(change: KeepChange) -> Self {
        Self::annex(AnnexChange::Keep(KeepCommand { change: Some(change) }))
    }

    /// Creates a command that only records events. It is idempotent.
    pub fn record(events: Vec<Event>) -> Self {
        Self::annex(AnnexChange::Record(())).with_events(events)
    }

    /// Gives the cause for the event log.
    #[must_use]
    pub fn because(self, cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), ..self }
    }

    /// Attaches events, which exist from the version of the annex on.
    #[must_use]
    pub fn with_events(self, events: Vec<Event>) -> Self {
        Self { version: self.version.max(ANNEX_VERSION), events, ..self }
    }

    /// Decodes a command. A voter must not skip a command that other voters can decode, or its map
    /// would diverge from theirs.
    ///
    /// # Errors
    /// [`CommandError`].
    pub fn decode_command(bytes: &[u8]) -> Result<Self, CommandError> {
        let command = Self::decode(bytes).map_err(|e| CommandError::Decode(e.to_string()))?;
        match command.change {
            _ if command.version > COMMAND_VERSION => Err(CommandError::Newer(command.version)),
            None if command.format_8.is_none() && command.annex.is_none() => {
                Err(CommandError::Empty)
            }
            _ => Ok(command),
        }
    }

    /// Encodes the command.
    pub fn encode_command(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl From<Change> for Command {
    fn from(change: Change) -> Self {
        Self::new(change)
    }
}
