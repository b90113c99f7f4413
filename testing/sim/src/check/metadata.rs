//! Checks that files leave no metadata behind when they leave the buffer. See invariant 16
//! (metadata budget).

use std::rc::Rc;

use bb_server::partition::table::PartitionTable;

use super::accounting::leftovers;
use crate::world::Node;

/// Checks that the partitions hold nothing but client sessions. Call it when no file is open or
/// has buffered data, and background work has had time to finish.
///
/// # Errors
/// A description of the metadata that remains.
pub fn check_baseline(nodes: &[Rc<Node>]) -> Result<(), String> {
    for partition in nodes.iter().flat_map(|node| node.partitions()) {
        let state = partition.state();
        let left = [
            ("file records", state.files.memory_bytes()),
            ("regions", state.regions.memory_bytes()),
            ("parity groups", state.pgs.memory_bytes()),
        ];
        if let Some((table, bytes)) = left.into_iter().find(|(_, bytes)| *bytes > 0) {
            let (id, leftovers) = (partition.id(), leftovers(nodes));
            return Err(format!("partition {id} keeps {bytes} bytes of {table}: {leftovers}"));
        }
        if let Some((fid, _)) = state.sessions.pending_removals().next() {
            return Err(format!("the removal of {fid} is still pending"));
        }
    }
    Ok(())
}
