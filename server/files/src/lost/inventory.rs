//! The *inventory*: a list of a shard's unsynced files, which it keeps on the backing file system.
//!
//! If a partition is abandoned, the inventory of its last primary names the damaged files, without
//! a walk of that file system. It is a few seconds old, so the quarantine still covers all files.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bb_bfs::BfsError;
use bb_bfs::framing::Framing;
use bb_cluster::{ClusterMap, NodeEntry, Tenure};
use bb_partition::file::record::PATH_BYTES_MAX;
use bb_partition::file::{FileChange, FileMutation, FileRecord};
use bb_partition::region::Region;
use bb_partition::region::mutation::RegionId;
use bb_partition::{Mutation, Partition, PartitionState};
use bb_proto::meta::{BfsHandle, PFid};
use bb_proto::{Failure, Fid, PartitionId, RegionIndex, TruncateEpoch};
use bb_runtime::limiter::Rate;
use futures_util::stream::{self, StreamExt};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::{BFS_CALLS_IN_FLIGHT, LostService, POLL_INTERVAL, submit_all};

const FRAMING: Framing = Framing { magic: *b"BBUN", version: 1 };
/// The shortest time between two inventories of a shard.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Spaces the inventories of a shard with many files: about 1 % of a core, and 2 MB/s.
const RECORDS_PER_SHARD: Rate = Rate::per_second(20_000);
/// Records that are examined between two yields.
const BATCH_RECORDS: usize = 1024;

/// The body of the note `unsynced.NODE.SHARD`. Encoded parts can be concatenated.
#[derive(Clone, PartialEq, Eq, Message)]
struct Inventory {
    /// The cluster's UUID. An earlier cluster may have left a note with the same name.
    #[prost(bytes = "vec", tag = "1")]
    cluster: Vec<u8>,
    /// The partitions that the list covers.
    #[prost(message, repeated, tag = "2")]
    tenures: Vec<Tenure>,
    #[prost(message, repeated, tag = "3")]
    files: Vec<UnsyncedFile>,
    /// The configuration number of each tenure's partition, from before the files were listed.
    #[prost(uint64, repeated, tag = "4")]
    configs: Vec<u64>,
}

/// What the last inventory of an abandoned partition says about it.
#[derive(Default)]
pub(super) struct LastInventory {
    /// The partition's configuration number, or 0 if it has no inventory.
    pub config: u64,
    files: Vec<UnsyncedFile>,
}

impl LastInventory {
    /// The unsynced files.
    pub fn ids(&self) -> BTreeSet<Fid> {
        self.files.iter().map(|file| file.fid.into()).collect()
    }
}

/// The fields of a file record from which its loss can be described.
#[derive(Clone, PartialEq, Eq, Message)]
struct UnsyncedFile {
    #[prost(message, required, tag = "1")]
    fid: PFid,
    #[prost(bytes = "vec", tag = "2")]
    path: Vec<u8>,
    #[prost(uint64, tag = "3")]
    size: u64,
    #[prost(uint64, tag = "4")]
    epoch: u64,
    #[prost(uint32, tag = "5")]
    region_log2: u32,
    /// Without the UUID of the file system. A file of a write-back tree has none.
    #[prost(message, optional, tag = "6")]
    handle: Option<BfsHandle>,
}

/// What a shard has last written, so that an idle one writes nothing.
#[derive(Default)]
pub(super) struct Written {
    /// The tenures, each with the number of its last applied record.
    states: RefCell<Option<Vec<(Tenure, u64)>>>,
    hash: Cell<Option<u64>>,
}

fn note_name(node: u32, shard: u32) -> String {
    format!("unsynced.{node}.{shard}")
}

impl LostService {
    /// Keeps this shard's inventory up to date, and removes those that are no longer needed.
    pub(super) async fn keep_inventory(self: Rc<Self>) {
        let mut removed = BTreeSet::new();
        loop {
            let records = self.host.partitions().map(|p| p.state().files.len() as u64).sum();
            self.ctx.rt.sleep(INTERVAL_MIN.max(RECORDS_PER_SHARD.cost(records))).await;
            let map = self.ctx.shared.map();
            if self.ctx.shared.lease.is_valid(map.epoch) {
                self.write_inventory().await;
                self.remove_inventories(&map, &mut removed).await;
            }
        }
    }

    /// Writes this shard's inventory, if it has changed. A failure only leaves an older one.
    pub async fn write_inventory(&self) {
        // Before its first lease, a node serves nothing, and its last inventory is still the best.
        if !self.ctx.shared.lease.was_held() {
            return;
        }
        let mut partitions = self.host.replicas();
        partitions.retain(|one| one.tenure().is_some() && !self.is_unexamined(one.id()));
        let state_of = |partition: &Rc<Partition>| {
            let tenure = Tenure { partition: partition.id().0, since: partition.tenure()? };
            Some((tenure, partition.state().applied()))
        };
        let states: Vec<(Tenure, u64)> = partitions.iter().filter_map(state_of).collect();
        if self.inventory.states.borrow().as_ref() == Some(&states) {
            return;
        }
        let map = self.ctx.shared.map();
        let config_of = |tenure: &Tenure| {
            map.partition(PartitionId(tenure.partition)).map_or(0, |entry| entry.config)
        };
        let head = Inventory {
            cluster: map.cluster.clone(),
            tenures: states.iter().map(|(tenure, _)| *tenure).collect(),
            files: Vec::new(),
            configs: states.iter().map(|(tenure, _)| config_of(tenure)).collect(),
        };
        let mut body = head.encode_to_vec();
        for partition in &partitions {
            self.list_unsynced(partition, &mut body).await;
        }
        let hash = Some(xxh3_64(&body));
        if self.inventory.hash.get() != hash {
            let name = note_name(self.ctx.shared.node.0, self.ctx.shared.shard.index);
            if let Err(error) = self.ctx.bfs.write_note(&name, FRAMING.encode(&body)).await {
                return tracing::debug!(%error, "cannot write the inventory; will retry");
            }
        }
        self.inventory.hash.set(hash);
        self.inventory.states.replace(Some(states));
    }

    /// Appends the unsynced files of a partition to an encoded inventory.
    async fn list_unsynced(&self, partition: &Partition, body: &mut Vec<u8>) {
        let mut after = None;
        loop {
            let mut batch = Inventory::default();
            let mut visited = 0;
            {
                let state = partition.state();
                for (fid, record) in state.files.iter_after(after).take(BATCH_RECORDS) {
                    batch.files.extend(self.describe_unsynced(&state, fid, record));
                    after = Some(fid);
                    visited += 1;
                }
            }
            body.extend(batch.encode_to_vec());
            if visited < BATCH_RECORDS {
                return;
            }
            self.ctx.rt.yield_to_io().await;
        }
    }

    /// Returns `None` if the loss of the record would not damage the file, or if it has no name.
    fn describe_unsynced(
        &self,
        state: &PartitionState,
        fid: Fid,
        record: &FileRecord,
    ) -> Option<UnsyncedFile> {
        let path = record.path.as_ref()?;
        if record.rare().hidden || record.rare().dropping || record.key.is_scratch() {
            return None;
        }
        let first = state.regions.get(RegionId { fid, region: RegionIndex(0) });
        let has_other_regions = record.is_registered(RegionIndex(1)) || record.runs.len() > 1;
        let is_unsynced = first.is_some_and(Region::has_unsynced)
            || record.size != record.stamp.size
            || has_other_regions
                && (record.may_have_unsynced_data() || self.files.opens.has_writer(fid));
        let handle = || BfsHandle { bfs: Vec::new(), ..self.files.records.bfs_handle(&record.key) };
        is_unsynced.then(|| UnsyncedFile {
            fid: fid.into(),
            path: path.to_vec(),
            size: record.size,
            epoch: record.epoch.0,
            region_log2: record.region_log2.into(),
            handle: record.key.tree().is_none().then(handle),
        })
    }

    /// Removes the inventories of ejected nodes, once no partition can need them. The first shard of
    /// one node does this for the cluster. `removed` has the nodes that are done.
    async fn remove_inventories(&self, map: &ClusterMap, removed: &mut BTreeSet<u32>) {
        let shared = &self.ctx.shared;
        let is_chosen = map.data_nodes().next().is_some_and(|node| node.id == shared.node.0);
        // A sole replica may be dead although it is still active in the map.
        let is_settled = bb_cluster::redundancy(map).is_full()
            && map.partitions.iter().all(|entry| !entry.is_abandoned());
        if !is_chosen || !shared.shard.is_first() || !is_settled {
            return;
        }
        for node in map.nodes.iter().filter(|node| node.has_left()) {
            if !removed.contains(&node.id) && self.remove_inventories_of(node).await.is_ok() {
                removed.insert(node.id);
            }
        }
    }

    async fn remove_inventories_of(&self, node: &NodeEntry) -> Result<(), BfsError> {
        let mut shard = 0;
        while self.ctx.bfs.remove_note(&note_name(node.id, shard)).await? {
            shard += 1;
        }
        Ok(())
    }

    /// Reads the last inventory of an abandoned partition. It waits while the backing file system is
    /// unavailable.
    pub(super) async fn await_last_inventory(&self, id: PartitionId) -> LastInventory {
        loop {
            match self.last_inventory(id).await {
                Ok(inventory) => return inventory,
                Err(error) => tracing::debug!(%error, "cannot read an inventory; will retry"),
            }
            self.ctx.rt.sleep(POLL_INTERVAL).await;
        }
    }

    /// Restores a record with a path for each file of an inventory that has none.
    pub(super) async fn restore_from_inventory(
        &self,
        partition: &Rc<Partition>,
        tenure: u64,
        inventory: &LastInventory,
    ) -> Result<(), Failure> {
        // The record of an outdated replica describes the data that the partition has.
        let lacks_record = |file: &&UnsyncedFile| {
            partition.state().files.get(file.fid.into()).is_none_or(FileRecord::is_unidentified)
        };
        let files: Vec<&UnsyncedFile> = inventory.files.iter().filter(lacks_record).collect();
        let change = |file: &UnsyncedFile, change| {
            Mutation::File(FileMutation { fid: file.fid.into(), change })
        };
        let records = files.iter().filter_map(|file| {
            let region_log2 = u8::try_from(file.region_log2).ok()?;
            let epoch = TruncateEpoch(file.epoch);
            // A writer reports its size only at fsync or close.
            Some(change(file, FileChange::Restore { region_log2, epoch, end: file.size.max(1) }))
        });
        submit_all(partition, Some(tenure), records).await?;
        let paths = files
            .iter()
            .map(|file| change(file, FileChange::SetPath { path: file.path[..].into() }));
        submit_all(partition, Some(tenure), paths).await
    }

    /// Gives the restored records their handles, so that their files do not count as stranded. After
    /// a failure, the first open or stat does that.
    pub(super) async fn identify_files(
        &self,
        partition: &Rc<Partition>,
        inventory: &LastInventory,
    ) {
        let identify = async |file: &UnsyncedFile| {
            let Some(handle) = file.handle.clone() else { return };
            let fid = Fid::from(file.fid);
            let handle = BfsHandle { bfs: self.ctx.bfs.uuid().to_vec(), ..handle };
            let _lock = self.files.records.lock(fid).await;
            if let Err(failure) = self.files.records.identify(partition, fid, &handle).await {
                tracing::debug!(%fid, %failure, "cannot identify a file of an inventory");
            }
        };
        stream::iter(&inventory.files).for_each_concurrent(BFS_CALLS_IN_FLIGHT, &identify).await;
    }

    /// The inventory of a partition's latest tenure on a node that is not active.
    async fn last_inventory(&self, id: PartitionId) -> Result<LastInventory, BfsError> {
        let map = self.ctx.shared.map();
        let mut latest = None;
        let mut last = LastInventory::default();
        for node in map.nodes.iter().filter(|node| !node.is_active()) {
            for shard in 0.. {
                let name = note_name(node.id, shard);
                let Some(bytes) = self.ctx.bfs.read_note(&name).await? else { break };
                let Some(found) = decode(&bytes).filter(|found| found.cluster == map.cluster)
                else {
                    tracing::warn!(name, "ignoring an inventory that is corrupt or foreign");
                    continue;
                };
                let at = found.tenures.iter().position(|tenure| tenure.partition == id.0);
                let since = at.map(|at| found.tenures[at].since);
                if since > latest {
                    latest = since;
                    last.config = at.and_then(|at| found.configs.get(at)).copied().unwrap_or(0);
                    last.files = found.files;
                    last.files.retain(|file| {
                        self.ctx.partition_of(file.fid.into(), RegionIndex(0)) == id
                    });
                }
            }
        }
        Ok(last)
    }
}

/// Decodes a note, and checks what a partition's record could not hold.
fn decode(bytes: &[u8]) -> Option<Inventory> {
    let inventory = Inventory::decode(FRAMING.decode(bytes).ok()?.body).ok()?;
    let is_valid = |file: &UnsyncedFile| {
        (20..=40).contains(&file.region_log2) && file.path.len() <= PATH_BYTES_MAX
    };
    inventory.files.iter().all(is_valid).then_some(inventory)
}
