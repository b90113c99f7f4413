//! Validates and converts the raw configuration, and collects every error with its line number.

use std::net::IpAddr;
use std::time::Duration;

use bb_transport::BudgetShare;
use toml::Spanned;

use super::raw::{RawAuth, RawCluster, RawConfig, RawNode};
use super::{AuthConfig, BfsConfig, ClusterConfig, Config, NodeConfig};
use crate::node::PARTITIONS_MAX;

/// The smallest buffer pool that has space for every service class. See invariant 14 (no deadlock
/// when full).
const BUFFER_BYTES_MIN: u64 = 64 << 20;

/// The first reactor does part of the work of every request, so more reactors would only wait for
/// it.
const REACTORS_MAX: u32 = 64;
/// Buffer space per reactor: enough for one payload of every service class (invariant 14), given
/// that connections get half of the pool.
const REACTOR_BUFFER_BYTES_MIN: u64 = 2 * BudgetShare::bytes_min(1);

pub(super) struct Validator<'a> {
    pub(super) text: &'a str,
    pub(super) errors: Vec<(usize, String)>,
}

impl Validator<'_> {
    pub(super) fn line_of(&self, offset: usize) -> usize {
        self.text[..offset.min(self.text.len())].matches('\n').count() + 1
    }

    pub(super) fn require<T>(&mut self, at: &Spanned<T>, valid: bool, message: impl Into<String>) {
        if !valid {
            let line = if at.span().is_empty() { 0 } else { self.line_of(at.span().start) };
            self.errors.push((line, message.into()));
        }
    }

    pub(super) fn convert(&mut self, raw: &RawConfig) -> Config {
        let node = raw.node.get_ref();
        self.require(&node.id, *node.id.get_ref() > 0, "id must be at least 1");
        self.require(&node.listen, is_address(node.listen.get_ref()), "listen must be host:port");
        let text = "listen must not be a wildcard address: other nodes and clients connect to this node \
             there, so give its name or address";
        self.require(&node.listen, !is_unspecified(node.listen.get_ref()), text);
        let text = format!("buffers must be at least {} MiB", BUFFER_BYTES_MIN >> 20);
        self.require(&node.buffers, node.buffers.get_ref().0 >= BUFFER_BYTES_MIN, text);
        self.reactors(node);
        let metadata = node.metadata_memory.get_ref().0;
        self.require(
            &node.metadata_memory,
            metadata >= 16 << 20,
            "metadata_memory must be at least 16 MiB",
        );
        let bfs = raw.bfs.get_ref();
        self.require(&bfs.path, bfs.path.get_ref().is_absolute(), "path must be absolute");
        let threads = *bfs.threads.get_ref();
        self.require(&bfs.threads, (1..=256).contains(&threads), "threads must be 1 to 256");
        let (log, devices) = self.stores(&raw.log, &raw.device);
        let nvme_timeout = *node.nvme_timeout.get_ref();
        let text = "nvme_timeout must be 1 to 3600 seconds";
        self.require(&node.nvme_timeout, (1..=3600).contains(&nvme_timeout), text);
        let auth = self.auth(&raw.auth);
        let cluster = self.cluster(&raw.cluster);
        let joins = !cluster.join.is_empty();
        self.require(&raw.node, joins || !node.witness, "a witness must set `join` in [cluster]");
        let text = "a witness stores no data; remove the [[device]] tables";
        self.require(&raw.node, !node.witness || devices.is_empty(), text);
        let text = "no data devices are configured; add a [[device]] table";
        self.require(&raw.node, node.witness || !devices.is_empty(), text);
        Config {
            node: NodeConfig {
                id: *node.id.get_ref(),
                listen: node.listen.get_ref().clone(),
                buffer_bytes: node.buffers.get_ref().0,
                reactors: *node.reactors.get_ref(),
                batch_scheduling: node.batch_scheduling,
                huge_pages: node.huge_pages,
                metadata_bytes_max: metadata,
                witness: node.witness,
                restart: node.restart,
                nvme_timeout: Duration::from_secs(nvme_timeout),
            },
            rails: self.rails(&raw.rail, node.listen.get_ref()),
            log,
            devices,
            bfs: BfsConfig { path: bfs.path.get_ref().clone(), threads },
            auth,
            cluster,
        }
    }

    fn reactors(&mut self, node: &RawNode) {
        let count = *node.reactors.get_ref();
        let valid = (1..=REACTORS_MAX).contains(&count);
        self.require(&node.reactors, valid, format!("reactors must be 1 to {REACTORS_MAX}"));
        let needed = u64::from(count) * REACTOR_BUFFER_BYTES_MIN;
        let text = format!("buffers must be at least {} MiB for {count} reactors", needed >> 20);
        let enough = count < 2 || needed <= node.buffers.get_ref().0;
        self.require(&node.reactors, !valid || enough, text);
    }

    fn auth(&mut self, raw: &RawAuth) -> AuthConfig {
        let method = raw.method.get_ref().as_str();
        let text = "method must be \"none\" or \"munge\"";
        self.require(&raw.method, ["none", "munge"].contains(&method), text);
        self.require(&raw.key, raw.key.get_ref().is_absolute(), "key must be an absolute path");
        if let Some(socket) = &raw.munge_socket {
            let text = "munge_socket must be an absolute path";
            self.require(socket, socket.get_ref().is_absolute(), text);
        }
        AuthConfig {
            munge: method == "munge",
            key: raw.key.get_ref().clone(),
            munge_socket: raw.munge_socket.as_ref().map(|socket| socket.get_ref().clone()),
        }
    }

    fn cluster(&mut self, raw: &RawCluster) -> ClusterConfig {
        for peer in &raw.join {
            self.require(peer, is_address(peer.get_ref()), "each entry of join must be host:port");
        }
        let parts = raw.geometry.get_ref().split_once('+');
        let geometry = parts.and_then(|(n, k)| Some((n.parse().ok()?, k.parse().ok()?)));
        let (data, parity): (u8, u8) = geometry.unwrap_or((0, 0));
        let known = (1..=16).contains(&data) && parity <= 4;
        self.require(&raw.geometry, known, "geometry must be N+K from 1+0 to 16+4");
        let partitions = *raw.partitions.get_ref();
        self.require(
            &raw.partitions,
            (1..=PARTITIONS_MAX).contains(&partitions),
            "partitions must be 1 to 32768",
        );
        let region = raw.region.get_ref().0;
        self.require(
            &raw.region,
            region.is_power_of_two() && (1 << 20..=1 << 40).contains(&region),
            "region must be a power of two from 1 MiB to 1 TiB",
        );
        let placement = raw.placement.get_ref().as_str();
        self.require(
            &raw.placement,
            ["least-loaded", "deterministic"].contains(&placement),
            "placement must be \"least-loaded\" or \"deterministic\"",
        );
        ClusterConfig {
            data,
            parity,
            partitions,
            region_bytes: region,
            deterministic: placement == "deterministic",
            join: raw.join.iter().map(|peer| peer.get_ref().clone()).collect(),
        }
    }
}

pub(super) fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

/// Whether the host is a wildcard such as `0.0.0.0` or `[::]`. Peers cannot connect to such an
/// address.
pub(super) fn is_unspecified(text: &str) -> bool {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let address = host.parse::<IpAddr>();
    // Resolvers also accept "0" for 0.0.0.0.
    ["0", "*"].contains(&host) || address.is_ok_and(|a| a.to_canonical().is_unspecified())
}
