//! Applies the sizing model to a node that is about to be formatted.

use bb_cluster::ClusterMap;
use bb_commitlog::format::RING_OFFSET;
use bb_nvme::DeviceAddress;
use bb_pgio::ChunkSize;
use bb_proto::NodeId;

use crate::config::Config;
use crate::daemon::memory;
use crate::sizing::{FormatSizes, Model, member_count};

/// How much of a log device of `device_bytes` a format uses.
pub fn used_log_bytes(config: &Config, device_bytes: u64) -> u64 {
    let is_sized_file = config.log.size_bytes.is_some()
        && matches!(&config.log.address, DeviceAddress::Path(path) if path.is_file() || !path.exists());
    let wanted = config.node.sizes.log_bytes.or(is_sized_file.then_some(device_bytes));
    wanted.unwrap_or_else(|| memory::settings(config).default_log_bytes()).min(device_bytes)
}

/// The node that a format creates on devices of these sizes. `joined` has the map and the chunk
/// size of the cluster, unless the node creates one.
pub fn new_node(
    config: &Config,
    shards: u32,
    (log_device_bytes, device_bytes): (u64, u64),
    joined: Option<(&ClusterMap, ChunkSize)>,
) -> (Model, FormatSizes) {
    let (memory, file) = (memory::settings(config), &config.cluster);
    let used_bytes = used_log_bytes(config, log_device_bytes);
    let ring_bytes = ((used_bytes / u64::from(shards)) >> 20 << 20).saturating_sub(RING_OFFSET);
    let log_bytes = ring_bytes * u64::from(shards);
    let devices = u32::try_from(config.devices.len()).unwrap_or(u32::MAX);
    let model = if let Some((map, chunk)) = joined {
        let chunk = memory.chunk.unwrap_or(chunk);
        let model = Model::of_node(map, NodeId(0), memory, (shards, log_bytes), chunk);
        let nodes = file.expected_nodes.unwrap_or(model.nodes).max(member_count(map) + 1);
        Model { devices, device_bytes, nodes, ..model }
    } else {
        let mut model = Model {
            memory,
            devices,
            device_bytes,
            log_bytes,
            shards,
            nodes: file.expected_nodes.unwrap_or(u32::from(file.data + file.parity)),
            data: file.data,
            parity: file.parity,
            partitions: 1,
            region_bytes: file.region_bytes,
            chunk: ChunkSize::default(),
        };
        model.partitions = file.partitions.unwrap_or_else(|| model.default_partitions());
        model.chunk = memory.chunk.unwrap_or_else(|| model.default_chunk());
        if config.lines.region.is_none() {
            model.region_bytes = model.default_region_bytes();
        }
        model
    };
    let ring_bytes = (used_bytes < log_device_bytes).then_some(ring_bytes);
    (model, FormatSizes { ring_bytes, chunk: model.chunk })
}
