//! The annex: replicated state that every server needs, but no client.
//!
//! A voter drops a field that it does not know, so a new field needs a new command version.

use bb_proto::Tick;
use prost::Message;

use crate::command::ANNEX_VERSION;
use crate::map::{ClusterMap, MapError};

/// The replicated record beside the map. Each change also raises the epoch of the map.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Annex {
    /// The epoch of the map at the last change, or 0.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// Current and recently cleared impairments, sorted by node. A node has at most one.
    #[prost(message, repeated, tag = "2")]
    pub impairments: Vec<Impairment>,
    /// The settings that differ from their defaults.
    #[prost(message, required, tag = "3")]
    pub settings: AnnexSettings,
    /// The nodes that are down, in the order in which they went down.
    #[prost(message, repeated, tag = "4")]
    pub outages: Vec<Outage>,
    /// The state of fencing.
    #[prost(message, required, tag = "8")]
    pub fencing: crate::FencingRecord,
    /// The broken links of which neither end can be excluded.
    #[prost(message, repeated, tag = "10")]
    pub unresolved_links: Vec<UnresolvedLink>,
    /// A command for trees was applied. Each of these flags raises the version of the stored annex.
    #[prost(bool, tag = "11")]
    pub has_format_10: bool,
    /// The trees, sorted by path.
    #[prost(message, repeated, tag = "12")]
    pub trees: Vec<crate::TreeEntry>,
    /// An administrator has forbidden new trees.
    #[prost(bool, tag = "13")]
    pub forbids_trees: bool,
    /// A command of format 12 was applied.
    #[prost(bool, tag = "14")]
    pub has_format_12: bool,
    /// The rules for quality of service. Absent until the first.
    #[prost(message, optional, tag = "15")]
    pub qos: Option<crate::RuleSet>,
    /// The setting `job-retention`. Negative: never.
    #[prost(sint64, optional, tag = "16", default = "604800")]
    pub job_retention_seconds: Option<i64>,
    /// Format 13 was enabled.
    #[prost(bool, tag = "17")]
    pub has_format_13: bool,
    /// A write-back tree was started, or format 16 was enabled for one.
    #[prost(bool, tag = "18")]
    pub has_format_14: bool,
    /// The setting `sync-age`. Negative: never. Absent before format 15.
    #[prost(sint64, optional, tag = "19", default = "-1")]
    pub sync_age_seconds: Option<i64>,
    /// Write-back trees may move and fork files.
    #[prost(bool, tag = "20")]
    pub has_format_16: bool,
    /// See [`Self::domains`]. Absent before format 17.
    #[prost(message, optional, tag = "21")]
    pub domain_record: Option<crate::DomainRecord>,
    /// File records may have fences.
    #[prost(bool, tag = "22")]
    pub has_format_19: bool,
    /// See [`Self::former_replicas`]. Absent before format 20.
    #[prost(message, optional, tag = "23")]
    pub former_record: Option<crate::FormerReplicas>,
    /// An administrator has ordered all servers to stop, and no server has started since. No node
    /// is marked down or ejected automatically meanwhile.
    #[prost(bool, tag = "24")]
    pub is_stopping: bool,
    /// File records may have owners.
    #[prost(bool, tag = "25")]
    pub has_format_21: bool,
    /// The setting `directory-leases`. Absent before format 22.
    #[prost(message, optional, tag = "26")]
    pub directory_leases: Option<DirectoryLeases>,
    /// The setting `read-cache`. Absent before format 23.
    #[prost(bool, optional, tag = "27")]
    pub read_cache: Option<bool>,
    /// The kept directories, oldest first. Empty before format 23.
    #[prost(message, repeated, tag = "28")]
    pub keeps: Vec<crate::Keep>,
    /// The limits on pinned, kept and scratch data. Absent before format 24.
    #[prost(message, optional, tag = "29")]
    pub space_limits: Option<crate::SpaceLimits>,
}

/// The setting `directory-leases`. No server may grant a lease while another would ignore it, so a
/// switch takes two steps.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DirectoryLeases {
    /// The value.
    #[prost(bool, tag = "1")]
    pub is_on: bool,
    /// From this tick on, every node that serves knows the value.
    #[prost(uint64, tag = "2")]
    pub known_from: u64,
}

/// Cluster settings. An unset field has its default, which the method of the same name returns.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AnnexSettings {
    /// Whether blocks move from fuller to emptier devices in the background.
    #[prost(bool, optional, tag = "1", default = "true")]
    pub rebalance: Option<bool>,
}

/// The part of an impaired node that does not work, from the most to the least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ImpairmentCause {
    /// The network path to another server.
    Link = 0,
    /// The node's mount of the backing file system.
    BackingFs = 1,
    /// The node's commit log is much slower than the others.
    SlowLog = 2,
}

/// A fault of a node that still runs.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Impairment {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// An [`ImpairmentCause`].
    #[prost(enumeration = "ImpairmentCause", tag = "2")]
    pub cause: i32,
    /// The other end of a broken link, or 0.
    #[prost(uint32, tag = "3")]
    pub peer: u32,
    /// The tick at which the impairment took effect.
    #[prost(uint64, tag = "4")]
    pub since: u64,
    /// The Unix time of that tick in milliseconds, for display.
    #[prost(uint64, tag = "5")]
    pub since_ms: u64,
    /// How often the impairment has returned after it was cleared.
    #[prost(uint32, tag = "6")]
    pub relapses: u32,
    /// The tick at which it was cleared, or 0 while it is in force.
    #[prost(uint64, tag = "7")]
    pub cleared: u64,
    /// The evidence, for display. It may be empty.
    #[prost(string, tag = "8")]
    pub detail: String,
}

/// A broken link between two active nodes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UnresolvedLink {
    /// The node with the lower number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The other node.
    #[prost(uint32, tag = "2")]
    pub peer: u32,
}

/// When and why a node went down.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Outage {
    /// The node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Unix time in milliseconds.
    #[prost(uint64, tag = "2")]
    pub since_ms: u64,
    /// The cause, as in the event log.
    #[prost(string, tag = "3")]
    pub cause: String,
    /// A server has since tried to start from an old copy of the node's disks, and was refused.
    #[prost(bool, tag = "4")]
    pub has_old_copy: bool,
}

/// The commands for the annex and the event log. List a new tag in [`crate::Command`] too.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum AnnexChange {
    /// Records that every node can apply these commands, and can read format version 9.
    #[prost(message, tag = "40")]
    Enable(()),
    /// Only appends the command's events to the log.
    #[prost(message, tag = "41")]
    Record(()),
    /// Replaces all impairments.
    #[prost(message, tag = "42")]
    Impairments(Impairments),
    /// Replaces the settings that are set.
    #[prost(message, tag = "43")]
    Settings(AnnexSettings),
    /// Permits one run of the fence command.
    #[prost(message, tag = "48")]
    Fence(crate::Fence),
    /// Records that a process can no longer change the backing file system.
    #[prost(message, tag = "49")]
    Retired(crate::NodeIncarnation),
    /// Replaces the list of processes that block work.
    #[prost(message, tag = "50")]
    Blockers(crate::Blockers),
    /// Changes the registry of trees. The first such command starts format version 10.
    #[prost(message, tag = "51")]
    Tree(crate::TreeCommand),
    /// Records that every node can read format version 11.
    #[prost(message, tag = "52")]
    EnableFormat11(()),
    /// Records that every node can read format version 12. So do the next two.
    #[prost(message, tag = "53")]
    EnableFormat12(()),
    /// Changes the rules for quality of service.
    #[prost(message, tag = "54")]
    Rules(crate::RuleCommand),
    /// Sets [`Annex::job_retention_seconds`].
    #[prost(sint64, tag = "55")]
    JobRetention(i64),
    /// Records that every node can read format version 13.
    #[prost(message, tag = "56")]
    EnableFormat13(()),
    /// Sets [`Annex::sync_age_seconds`].
    #[prost(sint64, tag = "57")]
    SyncAge(i64),
    /// Moves a node to a failure domain. The first such command starts format version 17.
    #[prost(message, tag = "58")]
    SetDomain(crate::SetDomain),
    /// Starts or ends the maintenance of a failure domain.
    #[prost(message, tag = "59")]
    StopDomain(crate::StopDomain),
    /// Records that every node can read format version 19. Only stored Raft logs have it.
    #[prost(message, tag = "60")]
    EnableFormat19(()),
    /// Records that every node can read format version 20. Only stored Raft logs have it.
    #[prost(message, tag = "61")]
    EnableFormat20(()),
    /// Outdates the former replicas of some partitions, so that their primaries may commit.
    #[prost(message, tag = "62")]
    Outdate(crate::Outdate),
    /// Sets [`Annex::is_stopping`].
    #[prost(message, tag = "63")]
    StopCluster(()),
    /// Sets [`Outage::has_old_copy`] for this node.
    #[prost(uint32, tag = "64")]
    OldCopy(u32),
    /// Records that every node can read format version 21.
    #[prost(message, tag = "65")]
    EnableFormat21(()),
    /// Switches [`Annex::directory_leases`]. The first such command starts format version 22.
    #[prost(bool, tag = "66")]
    DirectoryLeases(bool),
    /// Records that every node can read format version 23, and switches the read cache on.
    #[prost(message, tag = "67")]
    EnableFormat23(()),
    /// Sets [`Annex::read_cache`]. It also starts format version 23.
    #[prost(bool, tag = "68")]
    ReadCache(bool),
    /// Changes the registry of kept directories. It also starts format version 23.
    #[prost(message, tag = "69")]
    Keep(crate::KeepCommand),
    /// Records that every node can read format version 24. So do the next two.
    #[prost(message, tag = "70")]
    EnableFormat24(()),
    /// Sets [`crate::SpaceLimits::percent`].
    #[prost(sint64, tag = "71")]
    KeepShare(i64),
    /// Sets or removes a user's own limit.
    #[prost(message, tag = "72")]
    UserLimit(crate::UserLimit),
}

/// See [`AnnexChange::Impairments`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Impairments {
    /// The [`Annex::epoch`] that the proposer saw. The command is rejected if it differs, so that
    /// two decisions cannot exceed a limit that each of them respects.
    #[prost(uint64, tag = "1")]
    pub seen: u64,
    /// The new list, in any order.
    #[prost(message, repeated, tag = "2")]
    pub all: Vec<Impairment>,
    /// Replaces [`Annex::unresolved_links`].
    #[prost(message, repeated, tag = "3")]
    pub unresolved_links: Vec<UnresolvedLink>,
}

impl ClusterMap {
    /// Whether every node knows the annex and the event log, and can read format version 9.
    pub const fn has_annex(&self) -> bool {
        self.command_version >= ANNEX_VERSION
    }
}

impl Annex {
    /// Decodes an annex. No bytes give the default.
    ///
    /// # Errors
    /// [`MapError::Decode`].
    pub fn decode_annex(bytes: &[u8]) -> Result<Self, MapError> {
        Self::decode(bytes).map_err(|error| MapError::Decode(error.to_string()))
    }

    /// The annex as a client gets it, without the paths of trees, keeps and rules. The tools only
    /// count the trees.
    #[must_use]
    pub fn for_clients(&self) -> Self {
        let listed = self.all_trees().filter(|tree| tree.scratch().is_none());
        let trees = vec![crate::TreeEntry::default(); listed.count()];
        Self { trees, qos: None, keeps: Vec::new(), ..self.clone() }
    }

    /// The rules for quality of service.
    pub fn rules(&self) -> &crate::RuleSet {
        static NONE: crate::RuleSet = crate::RuleSet { epoch: 0, last_id: 0, rules: Vec::new() };
        self.qos.as_ref().unwrap_or(&NONE)
    }

    /// Whether every node can read format 23, and knows prestaged groups without parity.
    pub const fn has_format_23(&self) -> bool {
        self.read_cache.is_some()
    }

    /// Whether every node can read format 24, and knows scratch directories and the limits on space.
    pub const fn has_format_24(&self) -> bool {
        self.space_limits.is_some()
    }

    /// The number of later formats that are enabled. Each raises the version of a stored annex by one.
    pub fn formats_after_22(&self) -> u32 {
        u32::from(self.has_format_23()) + u32::from(self.has_format_24())
    }

    /// The value of the setting `directory-leases`.
    pub fn has_directory_leases(&self) -> bool {
        self.directory_leases.is_some_and(|leases| leases.is_on)
    }

    /// Whether a server whose tick is `tick` may grant leases on directories.
    pub fn grants_directory_leases(&self, tick: Tick) -> bool {
        self.directory_leases.is_some_and(|leases| leases.is_on && tick.0 >= leases.known_from)
    }

    /// Whether its changes of directories must wait for leases.
    pub fn holds_directories(&self, tick: Tick) -> bool {
        self.directory_leases.is_some_and(|leases| leases.is_on || tick.0 < leases.known_from)
    }

    /// The dropped replicas whose nodes keep their copies.
    pub fn former_replicas(&self) -> &crate::FormerReplicas {
        static NONE: crate::FormerReplicas = crate::FormerReplicas::NONE;
        self.former_record.as_ref().unwrap_or(&NONE)
    }

    /// The impairments that are in force.
    pub fn impaired(&self) -> impl Iterator<Item = &Impairment> {
        self.impairments.iter().filter(|impairment| impairment.cleared == 0)
    }

    /// The impairment of `node`, if one is in force.
    pub fn impairment(&self, node: u32) -> Option<&Impairment> {
        self.impaired().find(|impairment| impairment.node == node)
    }

    /// Whether an impairment of `node` is in force.
    pub fn is_impaired(&self, node: u32) -> bool {
        self.impairment(node).is_some()
    }

    /// Whether `node` must stay down until its links work.
    pub fn is_excluded(&self, node: u32) -> bool {
        self.impairment(node).is_some_and(|impairment| impairment.cause() == ImpairmentCause::Link)
    }

    /// The outage of `node`, unless it is up or went down before the annex was enabled.
    pub fn outage(&self, node: u32) -> Option<&Outage> {
        self.outages.iter().find(|outage| outage.node == node)
    }
}

impl Impairment {
    /// A phrase such as "broken link to node 3".
    pub fn reason(&self) -> String {
        let cause = match self.cause() {
            ImpairmentCause::Link if self.peer == 0 => "broken links to other servers".to_owned(),
            ImpairmentCause::Link => format!("broken link to node {}", self.peer),
            ImpairmentCause::BackingFs => "unresponsive backing file system".to_owned(),
            ImpairmentCause::SlowLog => "slow commit log".to_owned(),
        };
        if self.detail.is_empty() { cause } else { format!("{cause} ({})", self.detail) }
    }
}
