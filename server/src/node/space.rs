//! Divides the node's memory budgets among its shards and devices, and measures their use for
//! automatic sync and purge.

use bb_blockstore::TableCost;
use bb_cluster::DeviceState;
use bb_context::Context;
use bb_residency::NodeSpace;

use super::Shard;
use crate::sizing::{Budgets, MemorySettings, Model, device_sizes};

/// The budgets of the whole node. All its shards compute the same ones.
pub(super) fn budgets(memory: MemorySettings, ctx: &Context) -> Budgets {
    let (shared, shards) = (&ctx.shared, ctx.shared.shard.count);
    let rings = (shards, ctx.log.usage().ring_bytes * u64::from(shards));
    let budgets = Model::of_node(&shared.map(), shared.node, memory, rings, shared.chunk).budgets();
    if shared.shard.is_first() {
        tracing::info!(
            metadata_mib = budgets.metadata_bytes >> 20,
            limited_by = budgets.metadata_limit.label(),
            block_table_mib = budgets.block_table_bytes >> 20,
            "set the memory budgets"
        );
    }
    budgets
}

impl Shard {
    /// Gives each device its part of the budget for block tables. The parts change when any shard
    /// of the node gains or loses a device.
    pub(super) fn divide_block_table_budget(&self) {
        let all: u64 = device_sizes(&self.ctx.shared.map(), self.ctx.shared.node).sum();
        for store in self.stores.values() {
            let own = store.superblock().capacity_bytes;
            let part =
                u128::from(self.block_table_bytes_max) * u128::from(own) / u128::from(all.max(own));
            store.set_table_budget(u64::try_from(part).unwrap_or(u64::MAX));
        }
    }

    /// The node's space, or `None` once it stops.
    pub(super) fn space(&self) -> Option<NodeSpace> {
        let map = self.ctx.shared.map();
        let metadata_bytes = self.partitions.metadata_bytes();
        let (mut devices, mut block_tables, mut logged) = (Vec::new(), (0, 0_u64), metadata_bytes);
        for store in self.stores.values() {
            let (entry, cost) = (map.device(store.superblock().device), store.table_cost());
            let takes_blocks = entry.is_some_and(|entry| {
                entry.state() == DeviceState::Active && !map.is_draining(entry)
            });
            if takes_blocks && store.problem().is_none() {
                devices.push((store.superblock().device, store.client_space()));
                // No purge frees the memory that an empty device takes.
                let empty = TableCost::of_device(store.superblock().capacity_bytes).memory_bytes;
                let budget = store.table_budget().saturating_sub(empty);
                block_tables.0 += cost.memory_bytes.saturating_sub(empty);
                block_tables.1 = block_tables.1.saturating_add(budget);
            }
            logged += cost.snapshot_bytes;
        }
        // The used part of the ring says little, because it includes records that a checkpoint will
        // drop. The checkpoints themselves must fit in a quarter of the ring.
        let log = (logged, self.ctx.log.usage().ring_bytes / 4);
        let metadata = (metadata_bytes, self.metadata_bytes_max);
        (!self.stopping.get()).then_some(NodeSpace { devices, metadata, block_tables, log })
    }
}
