//! Read-only inspection of a commit log, for diagnosing a server that does not start.

use std::collections::BTreeMap;
use std::fmt;

use bb_blockstore::{DEVICE_PAGE, Superblock};
use bb_commitlog::format::RecordType;
use bb_commitlog::inspect::{
    EndReason, Finding, GroupReport, StrayReport, SuperblockReport, inspect,
};
use bb_commitlog::{Layout, LogError, Lsn, Options, StreamId, dry_replay};
use bb_context::Stream;
use bb_nvme::DeviceRef;
use bb_runtime::{BufPool, Rt};
use serde::Serialize;

use super::logged::devices_of_ring;
use super::record_names;
use super::replay::Replayed;
use super::start::with_expected_identity;

/// The owner of a stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case", tag = "owner", content = "number")]
pub enum StreamOwner {
    /// The Raft log of the cluster map.
    Map,
    /// The node's local state.
    Node,
    /// A device's block store.
    Device(u32),
    /// A partition.
    Partition(u32),
    /// A stream kind that this version does not know.
    Unknown(u64),
}

impl StreamOwner {
    fn of(stream: StreamId) -> Self {
        match Stream::from_id(stream) {
            Some(Stream::Map) => Self::Map,
            Some(Stream::Node) => Self::Node,
            Some(Stream::Blocks { device, .. }) => Self::Device(device.0),
            Some(Stream::Partition(id)) => Self::Partition(id.0),
            None => Self::Unknown(stream.0),
        }
    }
}

impl fmt::Display for StreamOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Map => f.write_str("cluster map (Raft)"),
            Self::Node => f.write_str("node"),
            Self::Device(id) => write!(f, "blocks of device {id}"),
            Self::Partition(id) => write!(f, "partition {id}"),
            Self::Unknown(id) => write!(f, "unknown stream {id:#x}"),
        }
    }
}

/// One record in a listing.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct RecordLine {
    /// The shard whose ring has the record.
    pub shard: u32,
    /// The record's position in that ring.
    pub lsn: Lsn,
    /// The owner of the record's stream.
    #[serde(flatten)]
    pub owner: StreamOwner,
    /// The block table page, for a device's record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<u32>,
    /// The name of the record type.
    pub kind: &'static str,
    /// Bytes of payload.
    pub payload_bytes: usize,
}

/// Totals of the records between the log's tail and its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RecordTotals {
    /// Records.
    pub records: u64,
    /// Bytes of payload.
    pub payload_bytes: u64,
}

impl RecordTotals {
    fn add(&mut self, payload_bytes: usize) {
        self.records += 1;
        self.payload_bytes += payload_bytes as u64;
    }
}

/// Totals for one owner.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct StreamTotals {
    /// Streams in the superblock's table.
    pub streams: u64,
    /// The number of these streams that start with a complete snapshot.
    pub snapshots: u64,
    /// The oldest start of these streams, which pins the log's tail.
    pub oldest_start: Option<Lsn>,
    /// Records between the tail and the end.
    pub records: RecordTotals,
    /// Snapshots completed between the tail and the end.
    pub checkpoints: u64,
}

/// The predicted result of replay.
#[derive(Clone, Debug, Serialize)]
pub enum ReplayVerdict {
    /// Replay would succeed.
    WouldSucceed {
        /// Where the log ends.
        end: Lsn,
        /// Epoch of the cluster map.
        map_epoch: u64,
        /// The node's last incarnation.
        incarnation: u64,
        /// Number of partition replicas.
        partitions: usize,
    },
    /// Replay would fail.
    WouldFail {
        /// The reason.
        why: String,
    },
}

/// The inspection report of one ring.
#[derive(Clone, Debug, Serialize)]
pub struct LogInspection {
    /// UUID of the log.
    pub log: String,
    /// UUID of its cluster.
    pub cluster: String,
    /// The superblock.
    pub superblock: SuperblockReport,
    /// Groups between the tail and the end.
    pub groups: u64,
    /// Bytes of ring between the tail and the end.
    pub used_bytes: u64,
    /// The incarnation that wrote the last group.
    pub last_incarnation: Option<u64>,
    /// "External durable through" pairs of the last group that has some.
    pub externals: Vec<(u64, Lsn)>,
    /// Totals by owner.
    #[serde(serialize_with = "as_list")]
    pub streams: BTreeMap<StreamOwner, StreamTotals>,
    /// Totals by record type.
    pub kinds: BTreeMap<&'static str, RecordTotals>,
    /// The position at which the scan stopped.
    pub end: Lsn,
    /// Why the scan stopped there.
    pub ending: Option<EndReason>,
    /// Number of groups found beyond the end.
    pub strays: u64,
    /// The first of them.
    pub first_stray: Option<StrayReport>,
    /// Data devices with a readable superblock.
    pub devices: Vec<u32>,
    /// The other data devices, each with its error.
    pub unusable: Vec<(String, String)>,
    /// The predicted result of replay.
    pub replay: ReplayVerdict,
    /// In the report of the first shard's ring, those of the other shards.
    pub other_shards: Vec<LogInspection>,
}

impl LogInspection {
    /// The first reason why replay would fail, in any ring.
    pub fn replay_failure(&self) -> Option<&str> {
        match &self.replay {
            ReplayVerdict::WouldFail { why } => Some(why),
            ReplayVerdict::WouldSucceed { .. } => {
                self.other_shards.iter().find_map(Self::replay_failure)
            }
        }
    }
}

fn as_list<S: serde::Serializer>(
    streams: &BTreeMap<StreamOwner, StreamTotals>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Line<'a> {
        #[serde(flatten)]
        owner: &'a StreamOwner,
        #[serde(flatten)]
        sum: &'a StreamTotals,
    }
    serializer.collect_seq(streams.iter().map(|(owner, sum)| Line { owner, sum }))
}

/// Totals accumulated during the scan.
#[derive(Default)]
struct ScanTotals {
    shard: u32,
    groups: u64,
    last_incarnation: Option<u64>,
    externals: Vec<(u64, Lsn)>,
    streams: BTreeMap<StreamOwner, StreamTotals>,
    kinds: BTreeMap<&'static str, RecordTotals>,
    end: Lsn,
    ending: Option<EndReason>,
    strays: u64,
    first_stray: Option<StrayReport>,
}

impl ScanTotals {
    fn add(&mut self, finding: Finding, visit: &mut dyn FnMut(&RecordLine)) {
        match finding {
            Finding::Group(group) => self.group(group, visit),
            Finding::End { lsn, ending } => {
                self.end = lsn;
                self.ending = Some(ending);
            }
            Finding::Stray(stray) => {
                self.strays += 1;
                self.first_stray.get_or_insert(stray);
            }
        }
    }

    fn group(&mut self, group: GroupReport, visit: &mut dyn FnMut(&RecordLine)) {
        self.groups += 1;
        self.last_incarnation = Some(group.incarnation);
        if !group.externals.is_empty() {
            self.externals = group.externals;
        }
        for record in &group.records {
            let owner = StreamOwner::of(record.stream);
            let kind = match record.record_type {
                RecordType::Data => record_names::name(record.stream, &record.body),
                RecordType::SnapshotBegin => "snapshot begin",
                RecordType::SnapshotChunk => "snapshot chunk",
                RecordType::SnapshotEnd => "snapshot end",
                RecordType::Retire => "retire",
            };
            let page = match Stream::from_id(record.stream) {
                Some(Stream::Blocks { page, .. }) if page != DEVICE_PAGE => Some(page),
                _ => None,
            };
            let payload_bytes = record.payload_bytes;
            visit(&RecordLine {
                shard: self.shard,
                lsn: record.lsn,
                owner,
                page,
                kind,
                payload_bytes,
            });
            self.kinds.entry(kind).or_default().add(payload_bytes);
            let sum = self.streams.entry(owner).or_default();
            sum.records.add(payload_bytes);
            sum.checkpoints += u64::from(record.record_type == RecordType::SnapshotEnd);
        }
    }
}

/// Scans the log on `log`, then does a dry run of replay. Nothing is written. `devices` are the
/// data devices that could be opened, and `unusable` are the others; inspection works without them.
/// `visit` is called for each record.
///
/// # Errors
/// If the device holds no log that can be scanned.
pub async fn inspect_log(
    rt: &Rt,
    pool: &BufPool,
    log: &DeviceRef,
    devices: &[DeviceRef],
    mut unusable: Vec<(String, String)>,
    visit: &mut dyn FnMut(&RecordLine),
) -> Result<LogInspection, LogError> {
    let mut superblocks = Vec::new();
    for device in devices {
        match bb_blockstore::peek_superblock(device, pool).await {
            Ok(superblock) => superblocks.push(superblock),
            Err(error) => unusable.push((device.info().name.clone(), error.to_string())),
        }
    }
    let layout = Layout::read(log, pool).await?;
    let mut inspect_shard = async |shard, node| {
        let (ring, own) =
            (layout.device(rt, log, shard)?, devices_of_ring(layout, shard, &superblocks));
        let replay = predict_replay(rt, pool, &ring, &own, node).await;
        inspect_ring(rt, pool, (shard, &ring), &own, replay, visit).await
    };
    let mut first = inspect_shard(0, None).await?;
    let node = match first.replay {
        ReplayVerdict::WouldSucceed { map_epoch, incarnation, .. } => (map_epoch, incarnation),
        ReplayVerdict::WouldFail { .. } => (0, 0),
    };
    for shard in 1..layout.rings() {
        first.other_shards.push(inspect_shard(shard, Some(node)).await?);
    }
    Ok(LogInspection { unusable, ..first })
}

async fn inspect_ring(
    rt: &Rt,
    pool: &BufPool,
    (shard, log): (u32, &DeviceRef),
    devices: &[Superblock],
    replay: ReplayVerdict,
    visit: &mut dyn FnMut(&RecordLine),
) -> Result<LogInspection, LogError> {
    let mut totals = ScanTotals { shard, ..ScanTotals::default() };
    let superblock = inspect(rt, pool, log, &mut |finding| totals.add(finding, visit)).await?;
    for stream in &superblock.streams {
        let sum = totals.streams.entry(StreamOwner::of(stream.stream)).or_default();
        sum.streams += 1;
        sum.snapshots += u64::from(stream.snapshot);
        let oldest = sum.oldest_start.get_or_insert(stream.start);
        *oldest = stream.start.min(*oldest);
    }
    Ok(LogInspection {
        log: superblock.identity.log.to_string(),
        cluster: superblock.identity.cluster.to_string(),
        groups: totals.groups,
        used_bytes: totals.end.0.saturating_sub(superblock.trim.0),
        last_incarnation: totals.last_incarnation,
        externals: totals.externals,
        streams: totals.streams,
        kinds: totals.kinds,
        end: totals.end,
        ending: totals.ending,
        strays: totals.strays,
        first_stray: totals.first_stray,
        devices: devices.iter().map(|superblock| superblock.device.0).collect(),
        unusable: Vec::new(),
        other_shards: Vec::new(),
        replay,
        superblock,
    })
}

/// Does a dry run of replay. Only the first ring has the map's epoch and the node's incarnation,
/// which `node` gives for the others.
async fn predict_replay(
    rt: &Rt,
    pool: &BufPool,
    log: &DeviceRef,
    devices: &[Superblock],
    node: Option<(u64, u64)>,
) -> ReplayVerdict {
    let fail = |why: String| ReplayVerdict::WouldFail { why };
    let mut replayed = Replayed::new(devices);
    let options = with_expected_identity(Options::default(), devices);
    let end = match dry_replay(rt, pool, log, &options, &mut replayed).await {
        Ok(end) => end,
        Err(error) => return fail(error.to_string()),
    };
    let (map_epoch, incarnation) = match (node, replayed.local.map()) {
        (Some(node), _) => node,
        (None, Ok(map)) => (map.epoch, replayed.local.incarnation().0),
        (None, Err(error)) => return fail(error.to_string()),
    };
    let partitions = replayed.partitions.finish().len();
    ReplayVerdict::WouldSucceed { end, map_epoch, incarnation, partitions }
}
