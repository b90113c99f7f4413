//! The interface through which residency accesses this node's partitions.

use std::rc::Rc;

use bb_context::Shared;
use bb_partition::{InlineMeter, Partition, PartitionHost};
use bb_proto::{Code, Failure, Header, PartitionId};

/// The partitions of which this node is the primary.
pub trait Partitions {
    /// Looks up a partition.
    fn get(&self, id: PartitionId) -> Option<Rc<Partition>>;

    /// All partitions, in order of their ids.
    fn all(&self) -> Vec<Rc<Partition>>;

    /// The memory used by inline groups, over all replicas on this node.
    fn inline(&self) -> &InlineMeter;
}

impl Partitions for PartitionHost {
    fn get(&self, id: PartitionId) -> Option<Rc<Partition>> {
        self.partition(id)
    }

    fn all(&self) -> Vec<Rc<Partition>> {
        self.partitions().collect()
    }

    fn inline(&self) -> &InlineMeter {
        &self.meter.inline
    }
}

/// The partition that a request addresses.
pub(super) fn addressed(
    partitions: &dyn Partitions,
    shared: &Shared,
    header: &Header,
) -> Result<Rc<Partition>, Failure> {
    let id = PartitionId(header.target);
    let Some(partition) = partitions.get(id) else {
        return Err(Failure::new(
            Code::Fenced,
            format!("this node is not the primary of partition {id}"),
        ));
    };
    let config = shared.map().config(id);
    if header.fence != config.0 {
        let detail = format!("partition {id} is at configuration {config}");
        return Err(Failure::new(Code::Fenced, detail));
    }
    Ok(partition)
}
