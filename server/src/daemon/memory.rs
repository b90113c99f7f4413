//! Combines the configured memory settings with the machine's limit.

use crate::config::Config;
use crate::sizing::MemorySettings;

/// The memory settings of the node that `config` describes, on this machine.
pub(super) fn settings(config: &Config) -> MemorySettings {
    let node = &config.node;
    let detected = || {
        bb_runtime::memory_limit_bytes().unwrap_or_else(|| {
            tracing::warn!("cannot read /proc/meminfo; set `memory` in [node]");
            0
        })
    };
    MemorySettings {
        total_bytes: node.sizes.memory_bytes.unwrap_or_else(detected),
        buffer_bytes: node.buffer_bytes,
        metadata_bytes: node.sizes.metadata_bytes,
        block_table_bytes: node.sizes.block_table_bytes,
        chunk: node.sizes.chunk,
    }
}
