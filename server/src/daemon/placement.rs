//! Places the reactors and their buffers on the NUMA nodes of their devices and adapters.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use bb_nvme::{DeviceAddress, numa_node_of};
use bb_runtime::BufPool;
use bb_runtime::cores::{self, Core};
use bb_transport::rails::link_states;

use super::DaemonError;
use crate::config::Config;

/// The core of each reactor.
pub(super) struct Placement {
    reactors: usize,
    /// Empty if there are fewer cores than reactors. The kernel then places them.
    cores: Vec<Core>,
    available: Vec<Core>,
}

impl Placement {
    /// A reactor belongs with its first data device. The others take the adapters in turn, except
    /// that the first one prefers the log. `devices` are those of each shard.
    pub fn new(config: &Config, reactors: u32, devices: &[Vec<DeviceAddress>]) -> Self {
        let (reactors, adapters) = (reactors as usize, adapter_nodes(config));
        let node_of = |address: &DeviceAddress| address.location().numa_node;
        let mut adapters = adapters.iter().copied().cycle();
        let wanted = |reactor: usize| {
            let own = devices.iter().skip(reactor).step_by(reactors).flatten();
            let log = (reactor == 0).then_some(&config.log.address);
            own.chain(log).find_map(node_of).or_else(|| adapters.next())
        };
        let (wanted, available): (Vec<_>, _) =
            ((0..reactors).map(wanted).collect(), cores::available());
        let cores = cores::place(&wanted, &available).unwrap_or_default();
        for (reactor, core) in cores.iter().enumerate().filter(|_| reactors > 1) {
            tracing::info!(
                reactor,
                core = core.number,
                numa_node = core.numa_node,
                "placed a reactor"
            );
        }
        Self { reactors, cores, available }
    }

    /// The cores of the reactors after the first.
    pub fn secondary_cores(&self) -> Vec<usize> {
        self.cores.iter().skip(1).map(|core| core.number).collect()
    }

    /// Keeps the calling thread, the first reactor, on its NUMA node and off the other reactors'
    /// cores. Call it after the other threads have started, because they would inherit that.
    pub fn pin_first(&self) {
        let [first, others @ ..] = &self.cores[..] else { return };
        let is_near = |core: &&Core| core.numa_node == first.numa_node && !others.contains(core);
        let near: Vec<usize> =
            self.available.iter().filter(is_near).map(|core| core.number).collect();
        if self.has_several_nodes() {
            cores::pin(&near);
        }
    }

    fn has_several_nodes(&self) -> bool {
        self.available.iter().map(|core| core.numa_node).collect::<BTreeSet<_>>().len() > 1
    }

    /// Maps the buffer pool. Reactor `n` and shard `n` allocate from the result's entry `n`, or from
    /// the only one if there is one shard.
    pub fn pools(&self, config: &Config, shards: u32) -> Result<Vec<BufPool>, DaemonError> {
        if shards == 1 {
            return Ok(vec![super::pool(config)?]);
        }
        let node = |arena: usize| {
            self.cores.get(arena % self.reactors)?.numa_node.filter(|_| self.has_several_nodes())
        };
        let nodes: Vec<_> = (0..self.reactors.max(shards as usize)).map(node).collect();
        let bytes = usize::try_from(config.node.buffer_bytes).unwrap_or(usize::MAX);
        let pools = BufPool::divided(bytes, config.node.huge_pages, &nodes)
            .map_err(|error| DaemonError::Os { context: "cannot map memory for buffers", error })?;
        let (mib, pages) = (pools[0].region().1 >> 20, pools[0].stats().pages);
        tracing::info!(mib, ?pages, arenas = pools.len(), "mapped the buffer pool");
        Ok(pools)
    }
}

/// The NUMA nodes of the interfaces that have the rails' addresses, or else the main address.
fn adapter_nodes(config: &Config) -> Vec<u32> {
    let links = link_states().unwrap_or_default();
    let node_of = |address: &String| {
        let ip = address.parse::<SocketAddr>().ok()?.ip();
        let link = links.iter().find(|link| link.address == ip)?;
        numa_node_of(&Path::new("/sys/class/net").join(&link.name))
    };
    let rails: Vec<u32> = config.rails.iter().filter_map(|rail| node_of(&rail.address)).collect();
    if rails.is_empty() { node_of(&config.node.listen).into_iter().collect() } else { rails }
}
