//! Divides the devices of a new node among its shards.

use bb_nvme::Location;

/// The shards of a new node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlan {
    count: u32,
    /// The shard of each data device.
    devices: Vec<u32>,
}

impl Default for ShardPlan {
    /// One shard.
    fn default() -> Self {
        Self { count: 1, devices: Vec::new() }
    }
}

impl ShardPlan {
    /// Spreads the devices evenly over `count` shards, and keeps those of a NUMA node together.
    /// Devices that one reactor must open get one shard, which is the first if the log is among
    /// them. Otherwise the first shard gets no device if the others suffice.
    pub fn new(count: u32, log: &Location, devices: &[Location]) -> Self {
        let count = count.max(1);
        let is_tied = |a: &Location, b: &Location| a.attachment.is_some() && a == b;
        // Each set of tied devices is represented by its first one.
        let leader =
            |at: usize| (0..at).find(|n| is_tied(&devices[*n], &devices[at])).unwrap_or(at);
        let mut sets: Vec<usize> = (0..devices.len()).filter(|at| leader(*at) == *at).collect();
        sets.retain(|at| !is_tied(&devices[*at], log));
        sets.sort_by_key(|at| devices[*at].numa_node);
        let shard = |at| {
            let Some(rank) = sets.iter().position(|set| *set == leader(at)) else { return 0 };
            let shards = count as usize;
            let shard = if shards > sets.len() { rank + 1 } else { rank * shards / sets.len() };
            u32::try_from(shard).unwrap_or(0)
        };
        Self { count, devices: (0..devices.len()).map(shard).collect() }
    }

    /// The number of shards.
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// The shard of the data device at this position.
    pub fn shard_of(&self, device: usize) -> u32 {
        self.devices.get(device).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(numa_node: u32, attachment: &str) -> Location {
        let attachment = Some(attachment.to_owned()).filter(|name| !name.is_empty());
        Location { numa_node: Some(numa_node), attachment }
    }

    #[test]
    fn devices_are_spread_by_numa_node_and_a_spare_first_shard_gets_none() {
        let devices = [at(1, ""), at(0, ""), at(1, ""), at(0, "")];
        let plan = |count| ShardPlan::new(count, &at(0, ""), &devices).devices;
        assert_eq!([1, 2, 4, 5].map(plan), [[0; 4], [1, 0, 1, 0], [2, 0, 3, 1], [3, 1, 4, 2]]);
    }

    #[test]
    fn namespaces_of_one_controller_share_a_shard() {
        let devices = [at(0, "a"), at(0, "log"), at(0, "b"), at(0, "a")];
        assert_eq!(ShardPlan::new(3, &at(0, "log"), &devices).devices, [1, 0, 2, 1]);
    }
}
