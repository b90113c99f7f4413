//! The table of request kinds. The transport and the server's dispatch derive their rules from it.

/// Selects the shards of a node that serve a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// The shard of the device that the header's target names.
    Device,
    /// The shard of the partition that the header's target names.
    Partition,
    /// The shards of the partitions that the body names.
    Body,
    /// The first shard, which speaks for the node.
    Node,
    /// Every shard. The node merges their replies.
    AllShards,
}

/// The authority that a server needs to reply. Each level includes the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lease {
    /// The server needs no lease.
    None,
    /// The node has a valid lease when it replies.
    Node,
    /// The node remains the target partition's primary throughout the request.
    Primary,
    /// If the partition was recreated after a loss, it has also been examined. Before that, it
    /// would report lost data as absent.
    Examined,
}

/// The peers that may send a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caller {
    /// Any peer. The handler checks the sessions, capabilities and credentials in the body.
    Any,
    /// Some forms of the request are for servers or administrators. The handler checks the peer.
    Varies,
    /// Administrators and servers. Dispatch checks the peer, and logs a client's command.
    Admin,
    /// Servers. Dispatch checks the peer.
    Server,
}

/// The part of a server that handles a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Service {
    /// The handshake and the liveness check.
    Connection,
    /// The node's status and administration.
    Node,
    /// A device's block store.
    Blocks,
    /// Commits and appends, which involve both a file and its regions.
    Commits,
    /// Parity groups and regions.
    Partitions,
    /// Replication of partitions.
    Replication,
    /// The cluster map, Raft and leases.
    Membership,
    /// The restore of a lost Raft majority.
    Restore,
    /// Rebalancing, and the space for a rebuild.
    Rebalance,
    /// Scrub passes.
    Scrub,
    /// Sessions, their namespace operations and their usage.
    Sessions,
    /// File records.
    Files,
    /// Sync, prestage, purge and read-through.
    Residency,
    /// Lost data.
    Lost,
    /// Stranded files.
    Stranded,
    /// Leases and cached answers of trees.
    Leases,
    /// The users' transfer queues.
    Transfers,
    /// The names of write-back trees.
    Names,
}

/// A latency histogram. One per kind would be too many time series. Control requests have none,
/// because some wait for an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetricClass {
    /// Block writes.
    Put,
    /// Block reads.
    Get,
    /// Commits and appends.
    Commit,
    /// Lookups and inline reads.
    Lookup,
    /// Namespace operations.
    Namespace,
    /// Frequent requests for file records.
    File,
    /// Replication of log records.
    Replicate,
    /// Reads from the backing file system.
    ReadThrough,
}

impl MetricClass {
    /// The metric labels, indexed by `class as usize`.
    pub const LABELS: [&str; 8] =
        ["put", "get", "commit", "lookup", "namespace", "file", "replicate", "read_through"];
}

macro_rules! kinds {
    (@metric None) => { None };
    (@metric $class:ident) => { Some(MetricClass::$class) };
    ($(
        $(#[$doc:meta])*
        $name:ident = $value:literal:
        $version:literal, $scope:ident, $lease:ident, $caller:ident, $service:ident, $metric:ident;
    )*) => {
        /// The request type. A reply carries the kind of its request.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
        #[repr(u16)]
        pub enum Kind { $($(#[$doc])* $name = $value,)* }

        impl Kind {
            /// Every kind, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Converts a wire value.
            pub const fn from_wire(value: u16) -> Option<Self> {
                match value { $($value => Some(Self::$name),)* _ => None }
            }

            /// The protocol version that a connection needs. A server without it would close the
            /// connection at this kind.
            #[inline]
            pub const fn first_version(self) -> u32 {
                match self { $(Self::$name => $version,)* }
            }

            // The client library exposes `Kind`. The hidden methods are no part of its API, so
            // that their enums can grow and servers can still match them exhaustively.

            /// The shards that serve the request.
            #[inline]
            #[doc(hidden)]
            pub const fn scope(self) -> Scope {
                match self { $(Self::$name => Scope::$scope,)* }
            }

            /// The authority that a server needs to reply.
            #[inline]
            #[doc(hidden)]
            pub const fn lease(self) -> Lease {
                match self { $(Self::$name => Lease::$lease,)* }
            }

            /// The peers that may send the request.
            #[inline]
            #[doc(hidden)]
            pub const fn caller(self) -> Caller {
                match self { $(Self::$name => Caller::$caller,)* }
            }

            /// The part of a server that handles the request.
            #[inline]
            #[doc(hidden)]
            pub const fn service(self) -> Service {
                match self { $(Self::$name => Service::$service,)* }
            }

            /// The histogram that records the request's latency.
            #[inline]
            #[doc(hidden)]
            pub const fn metric_class(self) -> Option<MetricClass> {
                match self { $(Self::$name => kinds!(@metric $metric),)* }
            }
        }
    };
}

kinds! {
    // Name = wire value: first version, Scope, Lease, Caller, Service, MetricClass;

    /// First frame of a connection: versions, role, start of authentication.
    Hello = 1: 3, Node, None, Any, Connection, None;
    /// A further step of authentication.
    Auth = 2: 3, Node, None, Any, Connection, None;
    /// Liveness check. The reply echoes the body, and carries the server's load and tick.
    Ping = 3: 3, Node, None, Any, Connection, None;

    /// Fetches the cluster map if it is newer than the caller's. Target: none.
    GetMap = 16: 3, Node, None, Any, Membership, None;
    /// Opens a client session. Target: none.
    SessionOpen = 17: 3, Partition, Node, Any, Sessions, None;
    /// Renews a session. Target: session's partition.
    SessionRenew = 18: 3, Partition, Primary, Any, Sessions, None;
    /// Closes a session. Target: session's partition.
    SessionClose = 19: 3, Partition, Primary, Varies, Sessions, None;
    /// State of a node: devices, space, counts. Target: none.
    NodeStatus = 20: 3, Node, None, Any, Node, None;
    /// Raft messages between voters. Target: none.
    Raft = 21: 3, Node, None, Server, Membership, None;
    /// Proposes a cluster map change to the Raft leader. Target: none.
    Propose = 22: 3, Node, None, Server, Membership, None;
    /// Requests a node's lease from the Raft leader. Target: none.
    Lease = 23: 3, Node, None, Server, Membership, None;
    /// Checks that a peer node is alive. Target: none.
    Heartbeat = 24: 3, Node, None, Server, Membership, None;
    /// Reports an unresponsive node to the Raft leader. Target: none.
    Suspect = 25: 3, Node, None, Server, Membership, None;
    /// A primary reports completed backfills to the Raft leader. Target: none.
    Filled = 26: 3, Node, None, Server, Membership, None;
    /// The Raft leader asks a primary to hand over. Target: none.
    HandOver = 27: 3, Node, None, Server, Membership, None;
    /// An administrator proposes a cluster map change through any node. Target: none.
    AdminPropose = 28: 5, Node, None, Admin, Membership, None;
    /// An administrator previews or starts the restore of a lost Raft majority. Target: none.
    RestoreQuorum = 125: 5, Node, None, Admin, Restore, None;
    /// Asks a node for its newest cluster map and its Raft state, for a restore. Target: none.
    QuorumSurvey = 126: 5, Node, None, Server, Restore, None;

    /// Writes a block. Target: device. Payload: the block.
    PutBlock = 32: 3, Device, None, Any, Blocks, Put;
    /// Reads chunks of a block. Target: device. Payload of the reply: the chunks.
    GetBlock = 33: 3, Device, None, Any, Blocks, Get;
    /// The home partition tells a member to free blocks. Target: device.
    FreeBlocks = 34: 3, Device, None, Server, Blocks, None;

    /// Commits the fragments of a new parity group at its home or at a participant. Target:
    /// partition. Payload: the data of an inline group.
    Commit = 48: 3, Partition, Examined, Any, Commits, Commit;
    /// Cancels a commit whose outcome the client does not know. Target: home or a participant.
    CancelCommit = 49: 3, Partition, Examined, Any, Partitions, None;
    /// Queries the state of parity groups, for members and readers. Target: home.
    PgStatus = 50: 3, Partition, Primary, Varies, Partitions, None;
    /// A participant reports that it no longer holds fragments of these groups. Target: home.
    PgRelease = 51: 3, Partition, Examined, Server, Partitions, None;
    /// Home asks a participant whether it still holds fragments. Target: participant.
    PgHolds = 52: 3, Partition, Examined, Server, Partitions, None;
    /// Fetches the fragments of a range of a region, with their locations. Target: partition.
    Lookup = 53: 3, Partition, Examined, Any, Partitions, Lookup;
    /// Reads an inline parity group. Target: home, or a participant that stores it.
    GetInline = 54: 3, Partition, Examined, Any, Partitions, Lookup;

    /// Sends log records of many partitions from a primary to a backup. Target: none.
    Replicate = 56: 3, Body, None, Server, Replication, Replicate;
    /// Queries a replica's state and binds it to a configuration. Target: none.
    ReplicaStatus = 57: 3, Body, None, Server, Replication, None;
    /// Fetches records from a replica's log tail. Target: none.
    FetchTail = 58: 3, Body, None, Server, Replication, None;
    /// Sends a snapshot chunk to a replica that is being backfilled. Target: none.
    InstallSnapshot = 59: 3, Body, None, Server, Replication, None;

    /// Namespace operation on the backing file system. Target: session's partition.
    Namespace = 64: 3, Partition, Primary, Any, Sessions, Namespace;
    /// Opens a file by its BFS handle. Target: partition of (file, region 0).
    FileOpen = 65: 3, Partition, Examined, Server, Files, File;
    /// Closes a file, and may raise its size. Target: as above.
    FileClose = 66: 3, Partition, Examined, Any, Files, File;
    /// Queries size, times, epoch and byte counts. Target: as above.
    FileStat = 67: 3, Partition, Examined, Any, Files, File;
    /// Registers runs of regions before the first commit there. Target: as above.
    FileRegions = 68: 3, Partition, Examined, Any, Files, None;
    /// Raises the size, reserves a range for an append, or makes the name durable. Target: as
    /// above.
    FileSize = 69: 3, Partition, Examined, Any, Files, File;
    /// Truncates. Target: as above.
    FileTruncate = 70: 3, Partition, Examined, Any, Files, File;
    /// Drops the data of a file whose last link is gone. Target: as above.
    FileDrop = 71: 3, Partition, Examined, Server, Files, None;
    /// Starts sync, prestage, purge or pin. Target: as above.
    FileOperation = 72: 3, Partition, Examined, Any, Residency, None;
    /// Queries, waits for or cancels an operation. Target: as above.
    OperationStatus = 73: 3, Partition, Examined, Any, Residency, None;
    /// Like `FileStat`, after a check for an out-of-band change.
    FileCheck = 74: 4, Partition, Examined, Server, Files, None;
    /// Reports a file's new name.
    FileRenamed = 75: 4, Partition, Examined, Server, Files, None;
    /// Replaces an owner's advisory locks in a file. Target: partition of (file, region 0).
    SetLocks = 76: 6, Partition, Examined, Any, Files, None;
    /// Tests or waits for an advisory lock. Target: as above.
    TestLock = 77: 6, Partition, Examined, Any, Files, None;
    /// Sets a file's times. Target: as above.
    FileTimes = 78: 6, Partition, Examined, Server, Files, None;

    /// Applies a truncate to a region. Target: partition of the region.
    RegionTruncate = 80: 3, Partition, Examined, Server, Partitions, None;
    /// Drops all of a file's data in a region. Target: as above.
    RegionDrop = 81: 3, Partition, Examined, Server, Partitions, None;
    /// Runs a region's part of a sync, prestage or purge. Target: as above.
    RegionOperation = 82: 3, Partition, Examined, Server, Residency, None;
    /// Queries a region's bytes by state and its highest offset. Target: as above.
    RegionStat = 83: 3, Partition, Examined, Server, Partitions, None;
    /// Reads a range that no fragment covers from the backing file system. Target: as above.
    /// Payload of the reply: the data.
    ReadThrough = 84: 3, Partition, Examined, Any, Residency, ReadThrough;
    /// Removes a region if it is empty.
    RegionEvict = 85: 4, Partition, Examined, Server, Partitions, None;

    /// Lists stranded files, for root. Target: partition of (file, region 0).
    StrandedList = 91: 4, Partition, Examined, Varies, Stranded, None;
    /// Drops a stranded file, for root. Target: as above.
    StrandedDiscard = 92: 4, Partition, Examined, Varies, Stranded, None;
    /// Asks a node which files its sessions are deleting. Target: none.
    RemovalQuery = 93: 4, AllShards, Node, Server, Stranded, None;
    /// Starts an unmap of a node's devices, or asks for its progress. Target: none.
    Unmap = 105: 5, AllShards, None, Varies, Node, None;

    /// A node reports how full it is, and learns how full the cluster is. Target: none.
    UsageReport = 106: 7, Node, None, Server, Residency, None;
    /// A region asks for its automatic sync, purge or prestage. Target: partition of region 0.
    AutoOperation = 107: 7, Partition, Examined, Server, Residency, None;
    /// Lists a node's residency operations. Target: none.
    OperationList = 108: 7, AllShards, None, Any, Residency, None;
    /// An administrator starts a node's flush, or asks for its progress. Target: none.
    Flush = 109: 7, AllShards, None, Varies, Residency, None;

    /// Home tells a device to reconstruct or copy a block, and to store it. Target: device.
    RebuildBlock = 94: 5, Device, None, Server, Blocks, None;
    /// Home tells a device to ask again whether it is a member for some blocks. Target: device.
    RecheckBlocks = 95: 5, Device, None, Server, Blocks, None;
    /// Home tells a participant that the members of some groups have changed. Target: participant.
    UpdateStubs = 96: 5, Partition, Examined, Server, Partitions, None;
    /// A server reports a corrupt block that it has verified. Target: home.
    ReportCorrupt = 97: 5, Partition, Examined, Server, Partitions, None;
    /// Asks what the loss of some devices would mean for a node's groups. Target: none.
    Risk = 98: 5, AllShards, Node, Any, Partitions, None;

    /// The coordinator asks for the use of a node's devices, and gives orders. Target: none.
    RebalancePoll = 142: 12, AllShards, None, Server, Rebalance, None;
    /// A member asks home to move its block to an emptier device. Target: home.
    MoveBlock = 143: 12, Partition, Examined, Server, Partitions, None;
    /// Queries the state of the rebalance, and the writable space. Target: none.
    RebalanceStatus = 144: 12, Node, None, Any, Rebalance, None;
    /// Asks how much space the rebuild of some devices would need. Target: none.
    RebuildDemand = 145: 12, AllShards, Node, Any, Rebalance, None;

    /// An administrator ejects a node, or previews that, through any node. Target: none.
    Eject = 100: 5, Node, None, Admin, Membership, None;

    /// An administrator tells a node to add a device from its configuration. Target: none.
    AddDevice = 110: 5, Node, None, Admin, Node, None;
    /// Asks for the progress of that addition. Target: none.
    AddDeviceStatus = 111: 5, Node, None, Any, Node, None;

    /// Lists the buffered files under a directory. Target: partition of (file, region 0).
    BufferedList = 112: 7, Partition, Examined, Any, Files, None;
    /// An administrator changes a server's log level. Target: none.
    SetLogLevel = 113: 7, Node, None, Admin, Node, None;
    /// Commits for several partitions of one node. Target: none.
    CommitBatch = 114: 8, Body, None, Any, Commits, None;

    /// An administrator starts a scrub pass on a node's partitions. Target: none.
    StartScrub = 115: 5, AllShards, None, Admin, Scrub, None;
    /// Queries a node's part of a scrub pass. Target: none.
    ScrubProgress = 116: 5, AllShards, None, Any, Scrub, None;
    /// Home tells a member to verify a block. Target: device. Payload of the reply: the block.
    VerifyBlock = 117: 5, Device, None, Server, Blocks, None;
    /// Home tells a member to log and count a defective block. Target: device.
    NoteDefect = 118: 5, Device, None, Server, Blocks, None;
    /// A server asks for a file's last known path. Target: partition of (file, region 0).
    FilePath = 119: 5, Partition, None, Server, Scrub, None;

    /// An administrator lists the unreadable data in a node's partitions. Target: none.
    LostList = 120: 5, Body, None, Admin, Lost, None;
    /// Asks whether groups are lost or offline. Target: home.
    GroupDamage = 121: 5, Partition, Examined, Server, Lost, None;
    /// Home tells a partition to drop its clean fragments of lost groups. Target: participant.
    DropClean = 122: 5, Partition, Examined, Server, Lost, None;
    /// Asks for the last known paths of files. Target: partition of region 0.
    FilePaths = 123: 5, Partition, Examined, Server, Lost, None;
    /// A recreated partition asks for the records that refer to it. Target: any partition.
    Survey = 124: 5, Partition, Primary, Server, Lost, None;

    /// Reads a node's usage by job or by client node. Target: none.
    Accounting = 127: 9, AllShards, None, Any, Sessions, None;
    /// Reads a node's buffered bytes by Unix group, or orders it to enforce quotas. Target: none.
    GroupUsage = 128: 9, AllShards, None, Varies, Residency, None;
    /// Lists the slices that hold a region's data. Target: the region's partition.
    RegionSlices = 129: 9, Partition, Examined, Server, Partitions, None;

    /// Commits a group at the end of its file. Target: the partition of the file's last region.
    Append = 130: 10, Partition, Examined, Any, Commits, Commit;
    /// Finds the end of a region's whole appends. Target: the region's partition.
    RegionEnd = 131: 10, Partition, Examined, Server, Commits, None;
    /// Reports a node's connections. The transport replies itself.
    Connections = 132: 11, Node, None, Any, Connection, None;
    /// Reports the device space of pinned files, by slice. Target: none.
    PinnedSpace = 147: 12, AllShards, None, Any, Residency, None;
    /// Reads the log of cluster events. Target: none.
    Events = 133: 12, Node, None, Any, Membership, None;
    /// Reports a node's latencies, load and history. Target: none.
    Activity = 160: 12, Node, None, Any, Node, None;
    /// A node without a lease sends its observations to the Raft leader. Target: none.
    Report = 134: 12, Node, None, Server, Membership, None;

    /// Starts, lists, refreshes or ends trees. Target: none.
    Tree = 170: 13, Node, None, Any, Node, None;
    /// Waits until a node acts on the current state of the trees. Target: none.
    TreeBarrier = 171: 13, AllShards, None, Server, Node, None;
    /// A holder takes, renews or returns its lease, and waits for recalls. Target: tree's owner.
    TreeWatch = 172: 13, Partition, Primary, Any, Leases, None;
    /// Asks about a name in a cached tree. Target: the name's partition. Payload of the reply: the
    /// contents of a small file.
    TreeQuery = 173: 13, Partition, Primary, Any, Leases, Namespace;
    /// Recalls keys, and holds them during a change. Target: tree's owner.
    TreeChange = 174: 13, Partition, Primary, Server, Leases, None;
    /// Fetches a tree's recalls for a server's cache. Target: tree's owner.
    TreeFollow = 175: 13, Partition, Primary, Server, Leases, None;
    /// Asks whether a file may be cached. Target: partition of (file, region 0).
    FileCacheable = 176: 13, Partition, Examined, Server, Files, None;

    /// An administrator makes a node refuse or accept the commits of clients. Target: none.
    RefuseWrites = 177: 13, AllShards, None, Admin, Node, None;

    /// Lists or changes the QoS rules. Target: none.
    QosRules = 180: 14, Node, None, Varies, Node, None;
    /// Asks for the limits and the share of a payer. Target: none.
    QosTerms = 181: 14, Node, None, Any, Node, None;
    /// Draws tokens from a bucket's coordinator. Target: none.
    QosDraw = 182: 14, Node, None, Any, Node, None;
    /// Asks for the user and the directory of an open. Target: partition of (file, region 0).
    FilePayer = 183: 14, Partition, Examined, Server, Files, None;

    /// Reads or changes a user's transfer queue. Target: partition of the user.
    TransferQueue = 190: 15, Partition, Primary, Varies, Transfers, None;

    /// Reads or changes the names and inodes of a write-back tree. Target: their partition.
    Names = 191: 16, Partition, Primary, Server, Names, None;

    /// Reads the block table that a node has kept for a failed device.
    KeptTable = 192: 17, Device, None, Server, Blocks, None;
    /// Gives a group's home a block from a failed device.
    SalvageBlock = 193: 17, Partition, Examined, Server, Partitions, None;

    /// Releases, renews and requests claims on byte ranges. Target: partition of (file, region 0).
    Claim = 194: 18, Partition, Examined, Any, Files, File;
    /// Renews a holder's claims, and waits for recalls. Target: as above.
    ClaimWatch = 195: 18, Partition, Examined, Any, Files, None;
    /// Lists the holders of a partition for its next primary. Target: the partition.
    ClaimHandover = 196: 18, Partition, None, Server, Files, None;
    /// A mount of protocol 21 asks whether open files have changed. The empty reply makes it drop their
    /// pages. Target: partition of (each file, region 0).
    FileChanges = 197: 18, Partition, Examined, Any, Files, None;

    /// A member asks which blocks some of its devices must have. Target: home.
    ExpectedBlocks = 198: 19, Partition, Examined, Server, Partitions, None;

    /// Keeps or releases the unsynced data of a file that was replaced.
    FileRetain = 199: 20, Partition, Examined, Server, Files, None;
    /// Changes the state of all data in a region, without a sync.
    RegionMark = 200: 20, Partition, Examined, Server, Partitions, None;
    /// Announces that synced files were removed, so that their successors are synced.
    Rotation = 201: 20, AllShards, None, Server, Files, None;

    /// Asks for a lease on a directory. Target: partition of (directory, region 0).
    DirectoryLease = 202: 21, Partition, Primary, Server, Leases, None;
    /// Stops the leases on a directory during a change. Target: as above.
    DirectoryHold = 203: 21, Partition, Primary, Server, Leases, None;

    /// Frees the space of a truncate that waits for earlier writes. Target: partition of (file,
    /// region 0).
    FileTruncateAhead = 204: 22, Partition, Examined, Any, Files, None;
    /// Renews the claims of many readers, and waits for recalls. Target: partition of (each file,
    /// region 0).
    ReadersWatch = 205: 22, Partition, Examined, Any, Files, None;
    /// Asks whether a session's client is connected. Target: the session's partition.
    SessionClient = 206: 22, Partition, Primary, Server, Sessions, None;
    /// Makes the cached trees follow a directory that was renamed or removed. Target: none.
    TreeMoved = 207: 22, Node, None, Server, Node, None;
    /// Starts, lists or ends the keeps of directories. Target: none.
    Keep = 208: 22, Node, None, Any, Node, None;
    /// Marks a file as kept, and loads it. Target: partition of (file, region 0).
    KeepFile = 209: 22, Partition, Examined, Server, Residency, None;
    /// Asks for a node's figures of the keeps, and may announce a complete walk. Target: none.
    KeepSurvey = 210: 22, AllShards, None, Server, Node, None;
    /// Asks for an allowance in a scratch directory, or for its usage. Target: the tree's owner.
    ScratchSpace = 211: 22, Partition, Primary, Server, Names, None;
    /// Counts or evicts a node's files of a scratch directory. Target: none.
    ScratchSurvey = 212: 22, AllShards, None, Server, Names, None;
    /// Reports a shard's pins, and asks for the room that is left. Target: partition 0.
    Pins = 213: 22, Partition, Primary, Server, Residency, None;
    /// An administrator unpins a user's files on a node. Target: none.
    ReleasePins = 214: 22, AllShards, None, Admin, Residency, None;
    /// Fetches a part of an annex that exceeds one reply. Target: none.
    GetParcel = 215: 22, Node, None, Server, Membership, None;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_agree_on_the_meaning_of_the_target() {
        for kind in Kind::ALL {
            let needs_partition = matches!(kind.lease(), Lease::Primary | Lease::Examined);
            assert!(!needs_partition || kind.scope() == Scope::Partition, "{kind:?}");
            assert_eq!(
                kind.scope() == Scope::Device,
                kind.service() == Service::Blocks,
                "{kind:?}"
            );
        }
    }

    #[test]
    fn labels_are_in_the_order_of_the_metric_classes() {
        for class in Kind::ALL.iter().filter_map(|kind| kind.metric_class()) {
            let label = MetricClass::LABELS[class as usize].replace('_', "");
            assert_eq!(label, format!("{class:?}").to_lowercase());
        }
    }

    /// A new row that copies an old version would close connections during an upgrade.
    #[test]
    fn released_versions_gain_no_kinds() {
        let added = |version| Kind::ALL.iter().filter(|k| k.first_version() == version).count();
        assert_eq!([3, 4, 5, 6, 7, 8, 9, 10].map(added), [44, 6, 22, 3, 6, 1, 3, 2]);
    }

    /// A test that is driven by the table cannot detect a row that loses its restriction.
    #[test]
    fn released_kinds_keep_their_restrictions() {
        let released = Kind::ALL.iter().filter(|kind| kind.first_version() <= 10);
        let count = |caller| released.clone().filter(|kind| kind.caller() == caller).count();
        assert_eq!([Caller::Server, Caller::Admin, Caller::Varies].map(count), [41, 7, 7]);
    }

    /// A server closes the connection at an unknown kind, and the client then retries without end.
    #[test]
    fn kinds_of_the_last_release_still_decode() {
        for value in [
            1..=3,
            16..=28,
            32..=34,
            48..=54,
            56..=59,
            64..=78,
            80..=85,
            91..=98,
            100..=100,
            105..=134,
            142..=145,
            147..=147,
            160..=160,
            170..=177,
            180..=183,
            190..=203,
        ]
        .into_iter()
        .flatten()
        {
            assert!(Kind::from_wire(value).is_some(), "kind {value}");
        }
    }
}
