//! Measures the node's devices, metadata memory and log for automatic sync and purge.

use bb_cluster::DeviceState;

use super::Shard;
use crate::residency::NodeSpace;

/// About the size of a block's record in a checkpoint.
const BLOCK_RECORD_BYTES: u64 = 96;

impl Shard {
    /// The node's space, or `None` once it stops.
    pub(super) fn space(&self) -> Option<NodeSpace> {
        let map = self.ctx.shared.map();
        let (mut devices, mut blocks) = (Vec::new(), 0);
        for store in self.stores.values() {
            let entry = map.device(store.superblock().device);
            let takes_blocks = entry.is_some_and(|entry| {
                entry.state() == DeviceState::Active && !map.is_draining(entry)
            });
            if takes_blocks && store.problem().is_none() {
                devices.push(store.client_space());
            }
            blocks += store.block_count();
        }
        let metadata_bytes = self.partitions.metadata_bytes();
        // The used part of the ring says little, because it includes records that a checkpoint will
        // drop. The checkpoints themselves must fit in a quarter of the ring.
        let log =
            (metadata_bytes + blocks * BLOCK_RECORD_BYTES, self.ctx.log.usage().ring_bytes / 4);
        let metadata = (metadata_bytes, self.metadata_bytes_max);
        (!self.stopping.get()).then_some(NodeSpace { devices, metadata, log })
    }
}
