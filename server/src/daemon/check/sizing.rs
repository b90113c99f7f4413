//! Applies the sizing model to the node as it is, or as a format would create it.

use bb_health::text;
use bb_nvme::DeviceAddress;
use bb_proto::NodeId;
use serde::Serialize;

use super::Finding;
use super::cluster::Cluster;
use super::store::Store;
use crate::config::Config;
use crate::daemon::format::{new_node, used_log_bytes};
use crate::daemon::{memory, shard_count};
use crate::sizing::{Estimate, Model, Workload, member_count};

/// The rings are smaller than `log_size` by their superblocks.
const SUPERBLOCKS_BYTES_MAX: u64 = 256 << 20;

/// The sizes of a node, and what it holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SizingReport {
    /// The number of servers that the estimates assume.
    pub nodes: u32,
    /// The memory that the server may use.
    pub memory_bytes: u64,
    /// The total size of its data devices.
    pub device_bytes: u64,
    /// The total size of its rings.
    pub log_bytes: u64,
    /// The budget of its partitions.
    pub metadata_bytes_max: u64,
    /// The budget of its block tables.
    pub block_table_bytes_max: u64,
    /// The chunk size of new parity groups.
    pub chunk_bytes: u64,
    /// The region size of new files.
    pub region_bytes: u64,
    /// The cluster's partitions.
    pub partitions: u32,
    /// One estimate for each workload.
    pub workloads: Vec<Estimate>,
}

/// `stores` starts with the log. A witness has no report.
pub(super) fn report(
    config: &Config,
    stores: &[Store],
    cluster: Option<&Cluster>,
    findings: &mut Vec<Finding>,
) -> Option<SizingReport> {
    if config.node.witness {
        return None;
    }
    let note = |why| findings.push(Finding::note("sizing", format!("no capacity estimate: {why}")));
    let model = model(config, stores, cluster).map_err(note).ok()?;
    findings.extend(model.warnings().into_iter().map(|(key, text)| Finding::warning(key, text)));
    findings.extend(unmet_sizes(config, &model));
    let cores = u32::try_from(bb_runtime::cores::available().len()).unwrap_or(u32::MAX);
    let (cores, budgets) = (config.node.reactors.unwrap_or(cores).min(cores), model.budgets());
    Some(SizingReport {
        nodes: model.nodes,
        memory_bytes: model.memory.total_bytes,
        device_bytes: model.device_bytes,
        log_bytes: model.log_bytes,
        metadata_bytes_max: budgets.metadata_bytes,
        block_table_bytes_max: budgets.block_table_bytes,
        chunk_bytes: model.chunk.bytes(),
        region_bytes: model.region_bytes,
        partitions: model.partitions,
        workloads: Workload::ALL.map(|workload| model.estimate(workload, cores)).to_vec(),
    })
}

/// Reports configured sizes that the machine or the log does not have.
fn unmet_sizes(config: &Config, model: &Model) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(wanted) = config.node.sizes.memory_bytes
        && let Some(present) = bb_runtime::memory_limit_bytes()
        // The kernel keeps a part of the installed RAM for itself.
        && wanted - wanted / 10 > present
    {
        let (wanted, present) = (text::bytes(wanted), text::bytes(present));
        let text = format!(
            "`memory` is {wanted}, but this machine has {present}; a full server could run out"
        );
        findings.push(Finding::warning("ram", text));
    }
    if let Some(wanted) = config.node.sizes.log_bytes
        && wanted.abs_diff(model.log_bytes) > (wanted / 10).max(SUPERBLOCKS_BYTES_MAX)
    {
        let (wanted, used) = (text::bytes(wanted), text::bytes(model.log_bytes));
        let text = format!(
            "`log_size` is {wanted}, but the log has {used}; the key applies only to a format, and \
             only as far as the device allows"
        );
        findings.push(Finding::note("log_size", text));
    }
    findings
}

fn model(config: &Config, stores: &[Store], cluster: Option<&Cluster>) -> Result<Model, String> {
    if let Some(Cluster { map, node: Some(node), chunk, rings }) = cluster {
        let rings = stores[0].rings.or(*rings).ok_or("only the running server knows its log")?;
        let memory = memory::settings(config);
        let chunk = memory.chunk.unwrap_or(*chunk);
        let model = Model::of_node(map, NodeId(*node), memory, rings, chunk);
        let nodes = config.cluster.expected_nodes.unwrap_or(model.nodes).max(member_count(map));
        return Ok(Model { nodes, ..model });
    }
    if cluster.is_none() && (!config.cluster.join.is_empty() || stores[0].rings.is_some()) {
        return Err("the settings of the cluster are unknown".to_owned());
    }
    let sizes = stores.iter().map(planned_bytes).collect::<Result<Vec<u64>, _>>()?;
    let shards = shard_count::at_format(config, used_log_bytes(config, sizes[0]))
        .map_err(|_| "the log is too small for the shards")?;
    let device_bytes = sizes[1..].iter().copied().fold(0, u64::saturating_add);
    let joined = cluster.map(|cluster| (&cluster.map, cluster.chunk));
    Ok(new_node(config, shards, (sizes[0], device_bytes), joined).0)
}

fn planned_bytes(store: &Store) -> Result<u64, String> {
    let address = &store.config.address;
    let bytes = store.bytes.or(store.config.size_bytes).or_else(|| address.namespace_bytes());
    bytes.ok_or_else(|| match address {
        DeviceAddress::Path(_) => format!("the size of {address} is unknown"),
        DeviceAddress::Namespace { .. } => format!(
            "the size of {address} is known only while the kernel's driver or a running server has it"
        ),
    })
}
