//! The space that stat reports for a file.

use bb_proto::meta::{Attributes, FileState};

/// The space of a file in units of 512 bytes, with its unsynced data. If that was not counted, the
/// file counts as having no holes. Too small a number would lose data, because tar does not read a
/// file that has no blocks.
pub fn blocks_with_buffer(attributes: &Attributes, state: &FileState) -> u64 {
    blocks_with_unsynced(attributes, unsynced_bytes(state, attributes.size))
}

/// An upper bound for the bytes that the backing file of a file of this size lacks.
pub(super) fn unsynced_bytes(state: &FileState, size: u64) -> u64 {
    match state.bytes {
        Some(bytes) => bytes.dirty + bytes.pending,
        None if state.runs.is_empty() && state.run_ends.is_empty() => 0,
        None => size,
    }
}

/// Like [`blocks_with_buffer`], if the unsynced bytes are known.
pub fn blocks_with_unsynced(attributes: &Attributes, unsynced_bytes: u64) -> u64 {
    // Most file systems allocate 4 KiB at a time, so a sync then leaves the number as it is.
    let blocks = |bytes: u64| bytes.div_ceil(4096) * 8;
    let with_buffer = attributes.blocks.saturating_add(blocks(unsynced_bytes));
    with_buffer.min(blocks(attributes.size)).max(attributes.blocks)
}
