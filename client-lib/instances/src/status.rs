//! The condition of an instance and its servers.

use bb_client::ClusterView;
use bb_hosted::json::instance::{InstanceReport, ServerReport};
use bb_proto::meta::DeviceStatus;
use bb_staging::connection::ConnectOptions;
use bb_staging::error::Result;

use crate::admin::flush::dirty_bytes;
use crate::cluster::Cluster;
use crate::directory::Instance;
use crate::options::Placement;
use crate::state::{Phase, State};

/// `view` is `None` if the servers were not asked.
fn server_report(
    instance: &Instance,
    slot: u32,
    host: &str,
    view: Option<&Result<ClusterView>>,
) -> ServerReport {
    let member = instance.member(slot).unwrap_or_default();
    let mut reports = view.into_iter().flatten().flat_map(|view| &view.reports);
    let report = reports.find(|report| Some(report.node) == member.node);
    let status = report.and_then(|report| report.status.as_ref().ok());
    let sum = |of: fn(&DeviceStatus) -> u64| status.map(|node| node.devices.iter().map(of).sum());
    let state = match status {
        Some(status) if status.has_lease => "running",
        None if !instance.is_alive(slot) && (member.has_served || !instance.is_controlled()) => {
            "lost"
        }
        _ if !member.has_served => "starting",
        _ if view.is_some() => "unavailable",
        _ => "running",
    };
    ServerReport {
        host: host.to_owned(),
        state: state.to_owned(),
        address: member.address,
        node: member.node,
        pid: member.server_pid,
        agent_pid: member.agent_pid,
        log: instance.slot_file(slot, "log"),
        error: member.error,
        capacity_bytes: sum(|device| device.capacity_bytes),
        used_bytes: sum(|device| device.used_bytes),
        written_bytes: sum(|device| device.written_bytes),
        read_bytes: sum(|device| device.read_bytes),
        metadata_percent: status
            .map(|node| 100 * node.metadata_bytes / node.metadata_bytes_max.max(1)),
    }
}

/// Describes an instance. `view` is `None` if the servers were not asked.
pub fn report(
    instance: &Instance,
    state: State,
    view: Option<&Result<ClusterView>>,
) -> InstanceReport {
    let servers: Vec<ServerReport> =
        state.slots.iter().map(|(slot, host)| server_report(instance, *slot, host, view)).collect();
    let count = |wanted: &str| servers.iter().filter(|server| server.state == wanted).count();
    let condition = match state.phase {
        Phase::Stopping => "stopping",
        _ if count("lost") > state.spare_servers() => "failed",
        Phase::Starting => "starting",
        Phase::Syncing => "syncing",
        Phase::Running if !state.unsaved.is_empty() => "unsaved",
        Phase::Running if count("lost") + count("unavailable") > 0 => "degraded",
        Phase::Running => "running",
    };
    let placement = match state.spec.placement {
        Placement::Spread => "spread",
        Placement::Local => "local",
    };
    InstanceReport {
        name: instance.name(),
        state: condition.to_owned(),
        attached: state.is_attached,
        path: instance.path.clone(),
        memory_bytes: state.spec.memory_bytes,
        geometry: format!("{}+{}", state.spec.data, state.spec.parity),
        encrypted: state.spec.encrypts && state.spec.verbs_interfaces.is_empty(),
        placement: placement.to_owned(),
        directory: state.spec.directory,
        backing: state.spec.backing,
        mount_point: state.spec.mount_point,
        deadline: state.deadline,
        dirty_bytes: view.and_then(|view| view.as_ref().ok()).map(dirty_bytes),
        unsaved: state.unsaved,
        servers,
    }
}

/// Asks the servers for their counters.
pub fn polled(instance: &Instance, options: &ConnectOptions) -> Result<InstanceReport> {
    let state = instance.state()?;
    let view = Cluster::new(instance, &state, options).and_then(|cluster| cluster.view());
    Ok(report(instance, state, Some(&view)))
}

/// Explains an `ENOSPC` that a program has got although the devices have room.
pub fn warn_of_full_metadata(instance: &Instance, options: &ConnectOptions) {
    let is_full = |server: &ServerReport| server.metadata_percent >= Some(95);
    if polled(instance, options).is_ok_and(|status| status.servers.iter().any(is_full)) {
        bb_staging::events::warning(
            "the instance had no room for more files; raise --files or --memory",
        );
    }
}
