//! Identity of a server process.

use bb_proto::{Incarnation, NodeId};

/// One incarnation of a node's server process. Invariant 10 (fencing) fences processes by this id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ProcessId {
    /// The node that runs the process.
    pub node: NodeId,
    /// The node's incarnation, which increases at every start.
    pub incarnation: Incarnation,
}

impl ProcessId {
    /// Builds the id from raw numbers.
    pub const fn new(node: u32, incarnation: u64) -> Self {
        Self { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }
}

impl From<ProcessId> for bb_cluster::NodeIncarnation {
    fn from(process: ProcessId) -> Self {
        Self { node: process.node.0, incarnation: process.incarnation.0 }
    }
}
