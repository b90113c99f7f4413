//! Access to this node's partitions.

use std::rc::Rc;
use std::time::Duration;

use bb_context::Shared;
use bb_partition::region::mutation::{RegionMutation, RegionOutcome};
use bb_partition::{InlineMeter, Mutation, Partition, PartitionHost};
use bb_proto::{Code, Failure, Header, PartitionId, ServiceClass};
use bb_runtime::{Backoff, Rt};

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

/// Logs and applies a region mutation. These mutations free space or lead to that, so they use
/// the log's reclaim reserve.
pub(super) async fn change(
    partition: &Rc<Partition>,
    mutation: RegionMutation,
) -> Result<RegionOutcome, Failure> {
    partition.submit(ServiceClass::Reclaim, Mutation::Region(mutation)).await?.region()
}

/// Like `change`, but retries while the log is full. For mutations that must not be left
/// undone.
pub(super) async fn change_with_retry(
    rt: &Rt,
    partition: &Rc<Partition>,
    mutation: RegionMutation,
) -> Result<RegionOutcome, Failure> {
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
    for _ in 0..60 {
        match change(partition, mutation.clone()).await {
            Err(failure) if failure.kind() == Code::Busy => {
                tracing::debug!(
                    %failure,
                    "cannot log the end of a residency operation; will retry"
                );
            }
            result => return result,
        }
        rt.sleep(backoff.pause()).await;
    }
    change(partition, mutation).await
}
