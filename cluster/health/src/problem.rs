//! The problems that `bbadm cluster status` reports, with their wording in text and in JSON.

use std::fmt;

use super::evaluate::HealthState;

/// One finding about the cluster. `Display` describes it, and [`crate::Health::explain`] adds
/// the hosts, and any next step that depends on the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "each variant's comment explains its fields")]
pub enum Problem {
    /// Partitions whose last replica is in a corrupt commit log.
    PartitionsLost(u32),
    /// Other partitions without a live replica.
    PartitionsDown(u32),
    /// Partitions whose primary is active in the map but is not serving them.
    PartitionsWaiting(u32),
    /// No voter that replied knows a Raft leader.
    NoLeader,
    /// Partitions that are served with fewer than `replicas` live replicas.
    PartitionsDegraded { count: u32, replicas: u32, backfilling: u32 },
    /// The cluster has fewer data nodes than each partition should have replicas.
    TooFewNodesForReplicas { wanted: u32, possible: u32 },
    /// Partitions that an operator has reset after they were lost.
    PartitionsAbandoned(u32),
    /// Bytes of files whose fragments were lost with an abandoned partition.
    RangesUnknown(u64),
    /// A node that is not serving. `error` is empty if the node replied or was not queried.
    NodeInactive { node: u32, state: &'static str, error: String },
    /// A node that has started, and has not yet confirmed that it has all its blocks.
    CheckingBlocks(u32),
    /// The description of a node that runs but is partly broken.
    NodeImpaired { node: u32, text: String },
    /// A broken link of which neither end can be excluded.
    LinkBroken { node: u32, peer: u32 },
    /// A node cannot use the backing file system.
    Bfs { node: u32, error: String },
    /// A data device or commit log reports SMART warnings.
    Smart { node: u32, device: String, warnings: String },
    /// The list of devices that do not serve, and that have not been given up.
    DevicesStopped(String),
    /// The stopped devices and the other failures together exceed the parity.
    TooManyStopped,
    /// The list of devices that are marked failed, while the rebuild is unfinished.
    DevicesFailed(String),
    /// The list of nodes that have permanently left the cluster, while the rebuild is unfinished.
    NodesRemoved(String),
    /// Files with unsynced changes that cannot be reached on the backing file system.
    FilesStranded { files: u64, bytes: u64 },
    /// Parity groups that are missing more blocks than they have parity blocks.
    GroupsUnreadable(u64),
    /// Parity groups that are missing blocks but are still readable.
    GroupsDegraded(u64),
    /// Parity groups with two blocks on one node.
    GroupsColocated(u64),
    /// Unreadable parity groups that no returning node can make readable.
    GroupsLost(u64),
    /// Corrupt blocks that are not repaired yet.
    BlocksCorrupt(u64),
    /// Parity groups whose redundancy cannot be restored with the remaining nodes and devices.
    GroupsUnplaceable(u64),
    /// Blocks that cannot be rebuilt because the devices are full.
    RebuildWithoutSpace(u64),
    /// The devices, a log or a metadata budget are so full that writers wait. A warning has details.
    SpaceExhausted,
    /// Nothing is known to be wrong, but the nodes have not counted their groups under this map.
    Counting,
    /// New parity groups cannot survive a node failure.
    TooFewNodesForParity { data: u32, parity: u32 },
    /// No parity group can be written.
    TooFewDevices { needed: u32 },
}

impl Problem {
    /// The state that this problem puts the cluster in.
    pub const fn severity(&self) -> HealthState {
        match self {
            // Redundancy is intact until the device fails.
            // Any user can strand a file, and the cluster still serves all others.
            Self::Smart { .. } | Self::FilesStranded { .. } => HealthState::Healthy,
            Self::PartitionsDegraded { .. }
            | Self::TooFewNodesForReplicas { .. }
            | Self::PartitionsAbandoned(_)
            | Self::NodeInactive { .. }
            | Self::CheckingBlocks(_)
            | Self::NodeImpaired { .. }
            | Self::Bfs { .. }
            | Self::DevicesStopped(_)
            | Self::DevicesFailed(_)
            | Self::NodesRemoved(_)
            | Self::GroupsDegraded(_)
            | Self::GroupsColocated(_)
            | Self::BlocksCorrupt(_)
            | Self::GroupsUnplaceable(_)
            | Self::RebuildWithoutSpace(_)
            | Self::SpaceExhausted
            | Self::Counting
            | Self::TooFewNodesForParity { .. } => HealthState::Degraded,
            Self::PartitionsLost(_)
            | Self::PartitionsDown(_)
            | Self::RangesUnknown(_)
            | Self::PartitionsWaiting(_)
            | Self::LinkBroken { .. }
            | Self::NoLeader
            | Self::TooManyStopped
            | Self::GroupsUnreadable(_)
            | Self::GroupsLost(_)
            | Self::TooFewDevices { .. } => HealthState::Unavailable,
        }
    }

    /// The entry in the JSON array `problems`. Scripts match on these strings: do not reword them.
    pub fn json_value(&self) -> String {
        match self {
            Self::PartitionsLost(count) => {
                format!("{count} partitions are lost: their last log is damaged")
            }
            Self::PartitionsDown(count) => format!("{count} partitions are down: no live copy"),
            Self::PartitionsWaiting(count) => format!("{count} partitions wait for their primary"),
            Self::NoLeader => {
                "nobody leads: no majority of the voters answers; leases run out".to_owned()
            }
            Self::PartitionsDegraded { count, replicas, backfilling } => format!(
                "{count} partitions have fewer than {replicas} live copies; {backfilling} are \
                 being filled"
            ),
            Self::TooFewNodesForReplicas { wanted, possible } => format!(
                "{wanted} copies of each partition are wanted, there are nodes for {possible}"
            ),
            Self::PartitionsAbandoned(count) => {
                format!("{count} partitions were given up once: files were lost")
            }
            Self::RangesUnknown(bytes) => {
                format!("{bytes} bytes were lost with their partition: run bbadm cluster lost")
            }
            Self::NodeInactive { node, state, error } if error.is_empty() => {
                format!("node {node} is {state}")
            }
            Self::NodeInactive { node, state, error } => format!("node {node} is {state}: {error}"),
            Self::CheckingBlocks(node) => {
                format!("node {node} has started, and is checking that it has all its blocks")
            }
            Self::NodeImpaired { text, .. } => text.clone(),
            Self::LinkBroken { node, peer } => format!(
                "the link between nodes {node} and {peer} is broken, and the cluster can spare \
                 neither; repair the link, and any other node that is down or impaired"
            ),
            Self::Bfs { node, error } => format!("node {node}: backing file system: {error}"),
            Self::Smart { node, device, warnings } => {
                format!("node {node}, {device}: SMART warning: {warnings}")
            }
            Self::DevicesStopped(list) => format!("devices stopped, not given up: {list}"),
            Self::TooManyStopped => "more devices are stopped or missing than parity covers, so \
                reads can wait; the counts of parity groups omit stopped devices"
                .to_owned(),
            Self::DevicesFailed(list) => format!("devices given up, not rebuilt elsewhere: {list}"),
            Self::NodesRemoved(list) => format!("nodes given up, not rebuilt elsewhere: {list}"),
            Self::FilesStranded { files, bytes } => {
                format!("{files} files with {bytes} dirty bytes are stranded: run bbadm data list")
            }
            Self::GroupsUnreadable(count) => format!(
                "{count} parity groups cannot be read: they miss more blocks than they have parity"
            ),
            Self::GroupsDegraded(count) => {
                format!("{count} parity groups miss a block: the rest makes up for it")
            }
            Self::GroupsColocated(count) => format!(
                "{count} parity groups have blocks that share a node: a node that dies may take \
                 more than one of them"
            ),
            Self::GroupsLost(count) => {
                format!("{count} parity groups are lost: run bbadm cluster lost")
            }
            Self::BlocksCorrupt(count) => format!("{count} corrupt blocks are not repaired yet"),
            Self::GroupsUnplaceable(count) => {
                format!("{count} parity groups cannot be rebuilt: too few nodes or devices")
            }
            Self::RebuildWithoutSpace(count) => {
                format!("{count} blocks cannot be rebuilt: the devices are full")
            }
            Self::SpaceExhausted => "writers wait for space".to_owned(),
            Self::Counting => {
                "redundancy is not confirmed yet: the nodes are counting their parity groups"
                    .to_owned()
            }
            Self::TooFewNodesForParity { data, parity } => format!(
                "{data}+{parity} groups need {} nodes at least: they protect against the loss of \
                 devices only",
                parity + 1
            ),
            Self::TooFewDevices { needed } => {
                format!("nothing can be written: fewer than {needed} devices")
            }
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PartitionsLost(count) => write!(
                f,
                "partitions lost: {count}; the commit log with their last replica is corrupt"
            ),
            Self::PartitionsDown(count) => write!(
                f,
                "partitions without a live replica: {count}; start the nodes that are down"
            ),
            Self::PartitionsWaiting(count) => {
                write!(f, "partitions waiting for their primary to serve them: {count}")
            }
            Self::NoLeader => write!(
                f,
                "no Raft leader, so the nodes' leases will expire; a majority of the voters must \
                 be running and connected"
            ),
            Self::PartitionsDegraded { count, replicas, backfilling } => write!(
                f,
                "partitions with fewer than {replicas} live replicas: {count}; replicas being \
                 backfilled: {backfilling}"
            ),
            Self::TooFewNodesForReplicas { wanted, possible } => write!(
                f,
                "each partition needs {wanted} replicas, but the cluster has nodes for only \
                 {possible}; add nodes"
            ),
            Self::PartitionsAbandoned(count) => {
                write!(
                    f,
                    "partitions reset by an operator, with loss of files: {count}; see `bbadm cluster lost`"
                )
            }
            Self::RangesUnknown(bytes) => write!(
                f,
                "file ranges lost with an abandoned partition: {}; run `bbadm cluster lost`",
                crate::text::bytes(*bytes)
            ),
            Self::NodeInactive { node, state, .. } if *state == "no lease" => {
                write!(f, "node {node} has no lease")
            }
            // These need no other wording than in JSON.
            Self::NodeImpaired { .. }
            | Self::LinkBroken { .. }
            | Self::NodeInactive { .. }
            | Self::Bfs { .. }
            | Self::Smart { .. }
            | Self::TooManyStopped
            | Self::CheckingBlocks(_)
            | Self::SpaceExhausted
            | Self::Counting => f.write_str(&self.json_value()),
            Self::DevicesStopped(list) => write!(
                f,
                "stopped devices: {list}; they are kept while their blocks cannot be rebuilt, and \
                 that data is offline; restore them, or give each up with `bbadm device remove \
                 --force NUMBER`"
            ),
            Self::DevicesFailed(list) => {
                write!(f, "the rebuild is unfinished; failed devices: {list}")
            }
            // The counts do not tell which of the ejected nodes still has blocks to rebuild.
            Self::NodesRemoved(_) => f.write_str("the rebuild after an ejection is unfinished"),
            Self::FilesStranded { files, bytes } => write!(
                f,
                "stranded files: {files}, with {} of dirty data; they cannot be reached on the \
                 backing file system; run `bbadm data list`, then `bbadm data recover DIRECTORY`",
                crate::text::bytes(*bytes)
            ),
            Self::GroupsUnreadable(count) => write!(
                f,
                "unreadable parity groups: {count}; more blocks are missing than parity can \
                 reconstruct"
            ),
            Self::GroupsDegraded(count) => write!(
                f,
                "degraded parity groups: {count}; reads reconstruct the missing blocks from parity"
            ),
            Self::GroupsColocated(count) => write!(
                f,
                "parity groups with several blocks on one node: {count}; one node failure can \
                 take out more than one of their blocks"
            ),
            Self::GroupsLost(count) => write!(
                f,
                "lost parity groups: {count}; more blocks have failed than parity can \
                 reconstruct; `bbadm cluster lost` lists the affected files"
            ),
            Self::BlocksCorrupt(count) => write!(
                f,
                "corrupt or missing blocks that are being repaired: {count}; `bbadm events` or \
                 the servers' logs name the devices"
            ),
            Self::GroupsUnplaceable(count) => write!(
                f,
                "parity groups that cannot regain full redundancy: {count}; too few nodes or \
                 devices remain; add some, or sync and purge files"
            ),
            Self::RebuildWithoutSpace(count) => write!(
                f,
                "blocks that the rebuild has no space for: {count}; add devices, or sync and \
                 purge files"
            ),
            Self::TooFewNodesForParity { data, parity } => write!(
                f,
                "{data}+{parity} parity groups protect against the loss of devices only; at least \
                 {} nodes are needed to survive node failures",
                parity + 1
            ),
            Self::TooFewDevices { needed } => write!(
                f,
                "writes are impossible with fewer than {needed} active devices; start or add nodes"
            ),
        }
    }
}
