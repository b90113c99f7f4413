//! Validates and converts the raw configuration, and collects every error with its line number.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bb_commitlog::RINGS_MAX;
use bb_erasure::Geometry;
use bb_runtime::uring::IoDriver;
use bb_transport::{BudgetShare, host_port};
use toml::Spanned;

use super::raw::{RawCluster, RawConfig, RawNode};
use super::values::scalar_text;
use super::{BfsConfig, ClusterConfig, Config, KeyLines, NodeConfig};
use crate::node::PARTITIONS_MAX;

/// The buffer space with which a shard can serve every service class. See invariant 14 (no deadlock
/// when full).
pub(crate) const BUFFER_BYTES_MIN: u64 = 64 << 20;

/// Buffer space per reactor: enough for one payload of every service class (invariant 14), given
/// that connections get half of the pool.
const REACTOR_BUFFER_BYTES_MIN: u64 = 2 * BudgetShare::bytes_min(1);

/// A file with more errors is not a bb.conf, and finding a line number takes a pass over the text.
const ERRORS_MAX: usize = 50;

pub(super) struct Validator<'a> {
    /// The absolute directory against which relative paths are resolved.
    pub(super) directory: Option<&'a Path>,
    pub(super) text: &'a str,
    pub(super) errors: Vec<(usize, String)>,
}

impl Validator<'_> {
    pub(super) fn line_of(&self, offset: usize) -> usize {
        self.text[..offset.min(self.text.len())].matches('\n').count() + 1
    }

    pub(super) fn require<T>(&mut self, at: &Spanned<T>, valid: bool, message: impl Into<String>) {
        if !valid && self.errors.len() < ERRORS_MAX {
            self.errors.push((self.line(at).unwrap_or(0), message.into()));
        }
    }

    /// The line of a value, or `None` for a default.
    fn line<T>(&self, at: &Spanned<T>) -> Option<usize> {
        (!at.span().is_empty()).then(|| self.line_of(at.span().start))
    }

    /// Resolves a path. The result never depends on the working directory.
    pub(super) fn absolute(&mut self, raw: &Spanned<PathBuf>) -> PathBuf {
        if raw.get_ref().is_absolute() {
            return raw.get_ref().clone();
        }
        let text = raw.get_ref().to_string_lossy();
        let text = text.trim();
        self.require(raw, !text.is_empty(), "the path is empty");
        let is_literal = !text.starts_with(['~', '$']);
        self.require(raw, is_literal, "`~` and variables are not expanded; write the full path");
        let is_resolved = self.directory.is_some() || text.starts_with('/');
        let message = "the path must be absolute, because the configuration is not in a directory";
        self.require(raw, is_resolved, message);
        self.directory.unwrap_or(Path::new("/")).join(text).components().collect()
    }

    fn listen(&mut self, raw: &Spanned<String>) -> String {
        let parsed = host_port::parse(raw.get_ref());
        let address = parsed.as_deref().unwrap_or(raw.get_ref());
        if is_wildcard(address) {
            let text = "listen must not be a wildcard address: other nodes and clients connect to \
                        this node there, so give its name or address";
            self.require(raw, false, text);
        } else if let Err(error) = &parsed {
            self.require(raw, false, format!("listen: {error}"));
        } else {
            self.require_unicast(raw, address);
        }
        address.to_owned()
    }

    fn join(&mut self, raw: &[Spanned<String>]) -> Vec<String> {
        let mut peers = Vec::new();
        for entry in raw {
            match host_port::parse_list(entry.get_ref()) {
                Ok(list) => {
                    list.iter().for_each(|peer| self.require_unicast(entry, peer));
                    peers.extend(list);
                }
                Err(error) => self.require(entry, false, format!("join: {error}")),
            }
        }
        peers
    }

    fn require_unicast(&mut self, at: &Spanned<String>, address: &str) {
        let is_group = ip_of(address).is_some_and(is_multicast_or_broadcast);
        let text = format!("{address} is a multicast or broadcast address, not that of a server");
        self.require(at, !is_group, text);
    }

    fn name(
        &mut self,
        key: &str,
        raw: Option<&Spanned<toml::Value>>,
        parse: fn(&str) -> Result<String, String>,
    ) -> String {
        let Some(raw) = raw else { return String::new() };
        let value = raw.get_ref();
        let is_name = value.is_str() || value.is_integer();
        self.require(raw, is_name, format!("{key} must be a name in quotes, or a whole number"));
        parse(&scalar_text(value)).unwrap_or_else(|rule| {
            self.require(raw, !is_name, rule);
            String::new()
        })
    }

    pub(super) fn convert(&mut self, raw: &RawConfig) -> Config {
        let node = raw.node.get_ref();
        self.require(&node.id, *node.id.get_ref() > 0, "id must be at least 1");
        let listen = self.listen(&node.listen);
        let text = format!("buffers must be at least {} MiB", BUFFER_BYTES_MIN >> 20);
        self.require(&node.buffers, node.buffers.get_ref().0 >= BUFFER_BYTES_MIN, text);
        let reactors =
            self.count(node, node.reactors.as_ref(), "reactors", REACTOR_BUFFER_BYTES_MIN);
        let shards = self.count(node, node.shards.as_ref(), "shards", BUFFER_BYTES_MIN);
        let bfs = raw.bfs.get_ref();
        let threads = *bfs.threads.get_ref();
        self.require(&bfs.threads, (1..=256).contains(&threads), "threads must be 1 to 256");
        let stripe_count = *bfs.stripe_count.get_ref();
        let is_possible = stripe_count <= bb_bfs::posix::STRIPE_COUNT_MAX;
        self.require(&bfs.stripe_count, is_possible, "stripe_count must be 0 to 2000");
        let (log, devices) = self.stores(&raw.log, &raw.device);
        let nvme_timeout = *node.nvme_timeout.get_ref();
        let text = "nvme_timeout must be 1 to 3600 seconds";
        self.require(&node.nvme_timeout, (1..=3600).contains(&nvme_timeout), text);
        let mut auth = self.auth(&raw.auth, rustix::process::geteuid().is_root());
        let cluster = self.cluster(&raw.cluster);
        let joins = !raw.cluster.join.is_empty();
        self.require(&raw.node, joins || !node.witness, "a witness must set `join` in [cluster]");
        let text = "a witness stores no data; remove the [[device]] tables";
        self.require(&raw.node, !node.witness || devices.is_empty(), text);
        let text = "no data devices are configured; add a [[device]] table";
        self.require(&raw.node, node.witness || !devices.is_empty(), text);
        let rails = self.rails(&raw.rail, &listen);
        auth.trusts_verbs = self.trusts_verbs(&raw.rail, auth.encryption);
        Config {
            node: NodeConfig {
                id: *node.id.get_ref(),
                listen: listen.clone(),
                buffer_bytes: node.buffers.get_ref().0,
                shards,
                reactors,
                batch_scheduling: node.batch_scheduling,
                io_driver: self.io_driver(node.io_driver.as_ref()),
                huge_pages: node.huge_pages,
                sizes: self.sizes(node),
                witness: node.witness,
                slice: self.name("slice", node.slice.as_ref(), bb_cluster::parse_slice),
                domain: self.name("domain", node.domain.as_ref(), bb_cluster::parse_domain),
                restart: node.restart,
                in_job: false,
                nvme_timeout: Duration::from_secs(nvme_timeout),
                punch_holes: node.punch_holes,
                log_level: self.log_level(node.log_level.as_ref()),
            },
            network: self.network(&raw.network, &rails, node.witness),
            rails,
            log,
            devices,
            bfs: BfsConfig { path: self.absolute(&bfs.path), threads, stripe_count },
            auth,
            fence: self.fence(&raw.fence),
            metrics: self.metrics(&raw.metrics, &listen),
            cluster,
            file: None,
            lines: KeyLines {
                id: self.line(&node.id),
                geometry: self.line(&raw.cluster.geometry),
                sync_threshold: raw.cluster.sync_threshold.as_ref().and_then(|at| self.line(at)),
                purge_threshold: raw.cluster.purge_threshold.as_ref().and_then(|at| self.line(at)),
                partitions: raw.cluster.partitions.as_ref().and_then(|at| self.line(at)),
                region: self.line(&raw.cluster.region),
                placement: self.line(&raw.cluster.placement),
            },
        }
    }

    /// Checks the number of reactors or shards, each of which needs `buffer_bytes`.
    fn count(
        &mut self,
        node: &RawNode,
        value: Option<&Spanned<u32>>,
        key: &str,
        buffer_bytes: u64,
    ) -> Option<u32> {
        let (at, count) = (value?, *value?.get_ref());
        let valid = (1..=RINGS_MAX).contains(&count);
        self.require(at, valid, format!("{key} must be 1 to {RINGS_MAX}"));
        let needed = u64::from(count) * buffer_bytes;
        let text = format!("buffers must be at least {} MiB for {count} {key}", needed >> 20);
        let enough = count < 2 || needed <= node.buffers.get_ref().0;
        self.require(at, !valid || enough, text);
        Some(count)
    }

    fn io_driver(&mut self, raw: Option<&Spanned<toml::Value>>) -> IoDriver {
        let Some(raw) = raw else { return IoDriver::Auto };
        let driver = raw.get_ref().as_str().and_then(|name| name.parse::<IoDriver>().ok());
        self.require(
            raw,
            driver.is_some(),
            "io_driver must be \"auto\", \"io_uring\" or \"epoll\"",
        );
        driver.unwrap_or(IoDriver::Auto)
    }

    fn cluster(&mut self, raw: &RawCluster) -> ClusterConfig {
        let geometry = raw.geometry.get_ref().parse::<Geometry>();
        self.require(&raw.geometry, geometry.is_ok(), "geometry must be N+K from 1+0 to 16+4");
        let (data, parity) = geometry.map_or((0, 0), Into::into);
        // A server without a partition could not take part in metadata, so both have one limit.
        let keys = [("partitions", &raw.partitions), ("expected_nodes", &raw.expected_nodes)];
        let [partitions, expected_nodes] = keys.map(|(key, raw)| {
            let raw = raw.as_ref()?;
            let valid = (1..=PARTITIONS_MAX).contains(raw.get_ref());
            self.require(raw, valid, format!("{key} must be 1 to {PARTITIONS_MAX}"));
            Some(*raw.get_ref())
        });
        let region = raw.region.get_ref().0;
        self.require(
            &raw.region,
            region.is_power_of_two() && (1 << 20..=1 << 40).contains(&region),
            "region must be a power of two from 1 MiB to 1 TiB, such as \"64MiB\" (MB is decimal)",
        );
        let placement =
            raw.placement.get_ref().trim().to_ascii_lowercase().replace(['_', ' '], "-");
        self.require(
            &raw.placement,
            ["least-loaded", "deterministic"].contains(&placement.as_str()),
            "placement must be \"least-loaded\" or \"deterministic\"",
        );
        let sync_percent = self.threshold(raw.sync_threshold.as_ref(), "sync_threshold");
        let purge_percent = self.threshold(raw.purge_threshold.as_ref(), "purge_threshold");
        let defaults = bb_cluster::Policy::default();
        ClusterConfig {
            data,
            parity,
            expected_nodes,
            partitions,
            region_bytes: region,
            deterministic: placement == "deterministic",
            sync_percent: sync_percent.unwrap_or(defaults.sync_percent()),
            purge_percent: purge_percent.unwrap_or(defaults.purge_percent()),
            join: self.join(&raw.join),
        }
    }

    /// A percentage, or -1 for "never".
    fn threshold(&mut self, raw: Option<&Spanned<toml::Value>>, key: &str) -> Option<i32> {
        let raw = raw?;
        let text = super::values::scalar_text(raw.get_ref()).to_ascii_lowercase();
        let percent = match text.as_str() {
            "never" | "off" | "false" => Some(-1),
            text => text.trim_end_matches('%').trim().parse().ok().filter(|n| *n <= 100),
        };
        let why = format!("{key} must be a percentage from 0 to 100, or \"never\"");
        self.require(raw, percent.is_some(), why);
        percent.map(|percent| percent.max(-1))
    }
}

/// Whether `ip` can be the address of one interface.
pub(super) fn is_unicast(ip: IpAddr) -> bool {
    !ip.to_canonical().is_unspecified() && !is_multicast_or_broadcast(ip)
}

fn is_multicast_or_broadcast(ip: IpAddr) -> bool {
    ip.to_canonical().is_multicast() || ip.to_canonical() == Ipv4Addr::BROADCAST
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

fn ip_of(address: &str) -> Option<IpAddr> {
    host_of(address).parse().ok()
}

/// Whether the host is a wildcard such as `0.0.0.0` or `[::]`. Peers cannot connect to such an
/// address.
fn is_wildcard(address: &str) -> bool {
    // Resolvers also accept "0" for 0.0.0.0.
    ["0", "*"].contains(&host_of(address))
        || ip_of(address).is_some_and(|ip| ip.to_canonical().is_unspecified())
}
