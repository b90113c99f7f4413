//! The warnings of `bbadm cluster status`. They do not affect the cluster's state or the exit
//! status.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bb_cluster::DeviceState;

use super::evaluate::{Health, NodeHealth, device_list, failed_devices};
use super::problem::Problem;
use super::{space, voters};

/// A condition that needs attention, although data has its full redundancy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Warning {
    /// A JSON value. Scripts match on it.
    pub kind: &'static str,
    /// The nodes concerned.
    pub nodes: Vec<u32>,
    /// The text, which may change between versions.
    pub message: String,
}

/// All warnings for a cluster.
pub fn warnings(health: &Health<'_>) -> Vec<Warning> {
    let others = [
        voters::warning(health),
        devices_failed(health),
        drain_blocked(health),
        super::engine::warning(health),
        no_authentication(health),
        super::connections::encryption_warning(health),
        super::rails::warning(health),
        super::connections::fallback_warning(health),
        super::connections::limit_warning(health),
    ];
    let all = space::warnings(health).into_iter().chain(others.into_iter().flatten());
    let all = all.chain(slices_overflowing(health)).chain(super::domains::warnings(health));
    all.chain(nodes_replaced(health)).chain(ejections_deferred(health)).collect()
}

fn no_authentication(health: &Health<'_>) -> Option<Warning> {
    let is_exposed = |node: &&NodeHealth<'_>| {
        let rails = node.entry.rails.iter().map(|rail| &rail.address);
        node.status.is_some_and(|status| status.authenticates == Some(false))
            && !rails.chain([&node.entry.address]).all(|address| is_loopback(address))
    };
    let nodes: Vec<u32> =
        health.nodes.iter().filter(is_exposed).map(|node| node.entry.id).collect();
    (!nodes.is_empty()).then(|| Warning {
        kind: "no_authentication",
        nodes,
        message: "authentication is off, so anyone who can connect can act as any user or as a \
                  server; remove method = \"none\" under [auth] in bb.conf"
            .to_owned(),
    })
}

/// Whether a `host:port` is a loopback address. Names are not resolved, so only `localhost` counts.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

fn slices_overflowing<'a>(health: &'a Health<'_>) -> impl Iterator<Item = Warning> + 'a {
    let map = health.map;
    map.slices().into_iter().filter(|slice| map.slice_overflows(slice)).map(|slice| Warning {
        kind: "slice_overflows",
        nodes: map
            .nodes
            .iter()
            .filter(|n| n.slice == slice && !n.has_left())
            .map(|n| n.id)
            .collect(),
        message: super::writes::too_few_nodes(health, slice),
    })
}

fn nodes_replaced<'a>(health: &'a Health<'_>) -> impl Iterator<Item = Warning> + 'a {
    let nodes = &health.map.nodes;
    nodes.iter().filter(|old| !old.is_active() && !old.has_left()).filter_map(|old| {
        let new = nodes.iter().find(|new| new.is_active() && new.address == old.address)?;
        let (old, new) = (old.id, new.id);
        Some(Warning {
            kind: "node_replaced",
            nodes: vec![old],
            message: format!(
                "node {new} has the address of node {old}; retire the old entry with \
                 `bbadm cluster eject {old}`"
            ),
        })
    })
}

fn ejections_deferred<'a>(health: &'a Health<'_>) -> impl Iterator<Item = Warning> + 'a {
    let replies = health.nodes.iter().filter_map(|node| node.status);
    replies.flat_map(|status| &status.deferred_ejections).map(|deferred| Warning {
        kind: "ejection_deferred",
        nodes: vec![deferred.node],
        message: format!(
            "node {} is not ejected automatically: {}",
            deferred.node, deferred.reason
        ),
    })
}

fn devices_failed(health: &Health<'_>) -> Option<Warning> {
    let failed = failed_devices(health.map);
    let is_problem = health.problems.iter().any(|p| matches!(p, Problem::DevicesFailed(_)));
    (!failed.is_empty() && !is_problem).then(|| Warning {
        kind: "devices_failed",
        nodes: Vec::from_iter(BTreeSet::from_iter(failed.iter().map(|device| device.node))),
        message: format!(
            "failed devices: {}; run `bbadm device replace` or `bbadm device remove`",
            device_list(&failed)
        ),
    })
}

fn drain_blocked(health: &Health<'_>) -> Option<Warning> {
    let (map, counts) = (health.map, &health.rebuild.counts);
    let cause = match (counts.unplaceable_groups, counts.no_space_blocks) {
        (0, 0) => return None,
        (0, blocks) => format!("the other devices have no space for {blocks} blocks"),
        (groups, _) => format!("too few other nodes or devices remain for {groups} parity groups"),
    };
    let remedy = map.how_to_gain_a_node();
    let active = map.devices.iter().filter(|device| device.state() == DeviceState::Active);
    health.only_drains().then(|| Warning {
        kind: "drain_blocked",
        nodes: Vec::from_iter(BTreeSet::from_iter(
            active.filter(|device| map.is_draining(device)).map(|device| device.node),
        )),
        message: format!(
            "the drain cannot finish: {cause}; {remedy}, sync and purge files, or cancel it"
        ),
    })
}
