//! Checks after each start that the shard's devices have every block that the homes expect of them.
//! The missing ones are reported, and the rebuild restores them. Until then, the cluster is not
//! healthy and ejects no other node. See invariant 30 (old copies).
//!
//! The check compares tables. It reads a device's blocks only if the newest of them are wrong.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_blockstore::{BlockKey, BlockStore};
use bb_cluster::{Event, EventKind};
use bb_commitlog::Lsn;
use bb_mutants::Mutant;
use bb_proto::meta::{Done, decode, encode};
use bb_proto::rebuild::{ExpectedBlocks, ExpectedBlocksReply, GroupCursor, ReportCorrupt};
use bb_proto::{Code, DeviceId, Failure, Kind, PartitionId, ServiceClass};
use bb_transport::{CallError, Outgoing};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::Shard;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a retry, and before the first attempt, for which the node must have joined.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval between the searches for abandoned partitions, which are checked again.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of partitions that are checked concurrently.
const PARTITIONS_IN_FLIGHT: usize = 4;
/// The number of blocks of one partition that are read or reported concurrently.
const BLOCKS_IN_FLIGHT: usize = 4;

/// The progress of a shard's check.
#[derive(Default)]
pub(super) struct BlockCheck {
    /// The partitions that are checked, each with the configuration at which it was last recreated.
    /// A recreated partition may expect blocks that were freed before its loss.
    checked: RefCell<BTreeMap<u32, u64>>,
    /// The number of missing blocks by device, until the event log has it.
    missing: RefCell<BTreeMap<u32, u64>>,
}

/// How thoroughly the devices are checked.
struct Plan {
    devices: Vec<u32>,
    /// The devices whose blocks are read.
    suspects: BTreeSet<u32>,
}

impl Shard {
    /// Whether this shard may lack blocks of a partition that is served. The others make the cluster
    /// unavailable in any case.
    pub(super) fn is_checking_blocks(&self) -> bool {
        !self.unchecked_partitions().is_empty()
    }

    /// The partitions to check, each with the configuration at which it was last recreated.
    fn unchecked_partitions(&self) -> BTreeMap<u32, u64> {
        if self.stores.values().next().is_none() || Mutant::SkipBlockCheck.is_active() {
            return BTreeMap::new();
        }
        let map = self.ctx.shared.map();
        let checked = self.block_check.checked.borrow();
        map.numbered()
            .filter(|(_, entry)| map.is_active(entry.primary) && !entry.is_unexamined())
            .filter(|(id, entry)| checked.get(id) != Some(&entry.born))
            .map(|(id, entry)| (id, entry.born))
            .collect()
    }

    /// Runs until the shard stops. `log_end` is the end of the commit log at the start.
    pub(super) async fn check_blocks(self: Rc<Self>, log_end: Lsn) {
        let rt = &self.ctx.rt;
        let mut suspects = self.suspect_devices(log_end).await;
        while !self.stopping.get() {
            let unchecked = self.unchecked_partitions();
            if unchecked.is_empty() {
                rt.sleep(IDLE_INTERVAL).await;
                continue;
            }
            if self.has_lease() {
                let devices = self.stores.values().map(|store| store.superblock().device.0);
                let plan = Plan { devices: devices.collect(), suspects };
                self.check_partitions(&plan, unchecked).await;
                self.record_missing_blocks();
                suspects = plan.suspects;
            }
            rt.sleep(RETRY_DELAY).await;
        }
    }

    /// The devices that may be older than the commit log.
    async fn suspect_devices(&self, log_end: Lsn) -> BTreeSet<u32> {
        let mut suspects = BTreeSet::new();
        for store in self.stores.values() {
            let mut verdict = store.has_newest_blocks(log_end).await;
            while verdict.is_err() && store.problem().is_none() {
                self.ctx.rt.sleep(RETRY_DELAY).await;
                verdict = store.has_newest_blocks(log_end).await;
            }
            if verdict == Ok(false) {
                let device = store.superblock().device;
                tracing::warn!(%device, "a recent block is corrupt; verifying the whole device");
                suspects.insert(device.0);
            }
        }
        suspects
    }

    async fn check_partitions(&self, plan: &Plan, partitions: BTreeMap<u32, u64>) {
        let check = async |(id, born): (u32, u64)| match self
            .check_partition(plan, PartitionId(id))
            .await
        {
            Err(failure) => {
                tracing::debug!(partition = id, %failure, "cannot check blocks; will retry");
            }
            Ok(()) => drop(self.block_check.checked.borrow_mut().insert(id, born)),
        };
        stream::iter(partitions).for_each_concurrent(PARTITIONS_IN_FLIGHT, check).await;
    }

    async fn check_partition(&self, plan: &Plan, home: PartitionId) -> Result<(), Failure> {
        let mut next = Some(GroupCursor::default());
        while let Some(from) = next {
            let request = ExpectedBlocks { devices: plan.devices.clone(), from };
            let page: ExpectedBlocksReply =
                self.call_home(home, Kind::ExpectedBlocks, &request).await?;
            let missing = self.find_missing(plan, page.blocks).await;
            if !missing.is_empty() {
                // Home changes its record before it has a block freed. A block that it still expects
                // was therefore not freed in the meantime.
                let again: ExpectedBlocksReply =
                    self.call_home(home, Kind::ExpectedBlocks, &request).await?;
                let confirmed =
                    again.blocks.iter().filter(|block| missing.contains(&key_of(block)));
                let reports = stream::iter(confirmed).map(|block| self.report_missing(home, block));
                reports.buffer_unordered(BLOCKS_IN_FLIGHT).try_collect::<()>().await?;
                if again.next != page.next {
                    // The two pages cover different groups.
                    continue;
                }
            }
            next = page.next;
        }
        Ok(())
    }

    async fn find_missing(&self, plan: &Plan, expected: Vec<ReportCorrupt>) -> BTreeSet<BlockKey> {
        let examine = async |block: ReportCorrupt| {
            let store = self.stores.get(&DeviceId(block.device))?;
            let key = key_of(&block);
            let is_present = if plan.suspects.contains(&block.device) {
                self.is_intact(&store, key).await
            } else {
                store.lists_block(key)
            };
            (!is_present).then_some(key)
        };
        let findings = stream::iter(expected).map(examine).buffer_unordered(BLOCKS_IN_FLIGHT);
        findings.filter_map(std::future::ready).collect().await
    }

    /// A device that has stopped is reported as a whole, so its blocks count as intact here.
    async fn is_intact(&self, store: &BlockStore, key: BlockKey) -> bool {
        while store.problem().is_none() {
            if let Ok(is_intact) = store.has_intact_block(key).await {
                return is_intact;
            }
            self.ctx.rt.sleep(RETRY_DELAY).await;
        }
        true
    }

    async fn report_missing(
        &self,
        home: PartitionId,
        block: &ReportCorrupt,
    ) -> Result<(), Failure> {
        let Done {} = self.call_home(home, Kind::ReportCorrupt, block).await?;
        *self.block_check.missing.borrow_mut().entry(block.device).or_default() += 1;
        Ok(())
    }

    fn record_missing_blocks(&self) {
        let shared = &self.ctx.shared;
        for (device, blocks) in self.block_check.missing.take() {
            tracing::warn!(device, blocks, "a device lacks some of its blocks; rebuilding them");
            let blocks = bb_health::text::counted(blocks, "block");
            let text = format!("device {device} lacks {blocks}, which the rebuild restores");
            let event = Event::new(EventKind::Device, shared.node.0, text);
            shared.record_event(&self.ctx.rt, event.because("its disks may be an old copy"));
        }
    }

    async fn call_home<Reply: prost::Message + Default>(
        &self,
        home: PartitionId,
        kind: Kind,
        message: &impl prost::Message,
    ) -> Result<Reply, Failure> {
        let ctx = &self.ctx;
        let request = Outgoing::new(kind, ServiceClass::Reclaim, CALL_TIMEOUT, encode(message));
        match ctx.shared.call_primary(&ctx.rt, &*ctx.caller, home, request).await {
            Ok(reply) => decode(&reply.body),
            Err(CallError::Refused(failure, _)) => Err(failure),
            Err(error) => Err(Failure::new(Code::Busy, error.to_string())),
        }
    }
}

fn key_of(block: &ReportCorrupt) -> BlockKey {
    BlockKey { pg: block.pg.into(), index: u8::try_from(block.index).unwrap_or(u8::MAX) }
}
