//! Released names that were replaced. `bb_client` exposes them, so they keep working.

use crate::{FailureDomain, PartitionEntry};

/// Former name of [`FailureDomain`].
pub type Apart = FailureDomain;

impl PartitionEntry {
    /// Former name of [`Self::replicas`].
    #[deprecated = "use `replicas`"]
    pub fn members(&self) -> impl Iterator<Item = u32> + '_ {
        self.replicas()
    }

    /// Former name of [`Self::replica_count`].
    #[deprecated = "use `replica_count`"]
    pub fn member_count(&self) -> usize {
        self.replica_count()
    }

    /// Former name of [`Self::includes`].
    #[deprecated = "use `includes`"]
    pub fn names(&self, node: u32) -> bool {
        self.includes(node)
    }
}
