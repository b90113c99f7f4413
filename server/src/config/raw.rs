//! The configuration as parsed from TOML: unvalidated values with their positions, and defaults.

use std::path::PathBuf;

use bb_nvme::userspace::COMMAND_TIMEOUT_DEFAULT;
use serde::Deserialize;
use toml::Spanned;

use super::Bytes;
use super::store::RawStore;
use super::values::{flag, list, number, optional_number};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawConfig {
    pub(super) node: Spanned<RawNode>,
    #[serde(default)]
    pub(super) rail: Vec<super::rails::RawRail>,
    #[serde(default)]
    pub(super) network: super::network::RawNetwork,
    pub(super) log: Spanned<RawStore>,
    #[serde(default)]
    pub(super) device: Vec<Spanned<RawStore>>,
    pub(super) bfs: Spanned<RawBfs>,
    #[serde(default)]
    pub(super) auth: RawAuth,
    #[serde(default)]
    pub(super) cluster: RawCluster,
    #[serde(default)]
    pub(super) metrics: super::monitoring::RawMetrics,
    #[serde(default)]
    pub(super) fence: super::fence::RawFence,
    /// The table of the client library, which reads the same file.
    #[serde(default, rename = "client")]
    _client: serde::de::IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawNode {
    #[serde(default = "default_id", deserialize_with = "number")]
    pub(super) id: Spanned<u32>,
    pub(super) listen: Spanned<String>,
    #[serde(default = "default_buffers")]
    pub(super) buffers: Spanned<Bytes>,
    #[serde(default, deserialize_with = "optional_number")]
    pub(super) shards: Option<Spanned<u32>>,
    #[serde(default, deserialize_with = "optional_number")]
    pub(super) reactors: Option<Spanned<u32>>,
    #[serde(default = "default_true", deserialize_with = "flag")]
    pub(super) batch_scheduling: bool,
    #[serde(default = "default_true", deserialize_with = "flag")]
    pub(super) huge_pages: bool,
    pub(super) memory: Option<Spanned<Bytes>>,
    pub(super) metadata_memory: Option<Spanned<Bytes>>,
    pub(super) block_table_memory: Option<Spanned<Bytes>>,
    pub(super) log_size: Option<Spanned<Bytes>>,
    pub(super) chunk_size: Option<Spanned<Bytes>>,
    #[serde(default, deserialize_with = "flag")]
    pub(super) witness: bool,
    #[serde(default = "default_true", deserialize_with = "flag")]
    pub(super) restart: bool,
    #[serde(default = "default_nvme_timeout", deserialize_with = "number")]
    pub(super) nvme_timeout: Spanned<u64>,
    #[serde(default, deserialize_with = "flag")]
    pub(super) punch_holes: bool,
    pub(super) slice: Option<Spanned<toml::Value>>,
    pub(super) domain: Option<Spanned<toml::Value>>,
    pub(super) io_driver: Option<Spanned<toml::Value>>,
    pub(super) log_level: Option<Spanned<toml::Value>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawBfs {
    pub(super) path: Spanned<PathBuf>,
    #[serde(default = "default_threads", deserialize_with = "number")]
    pub(super) threads: Spanned<usize>,
    #[serde(default = "default_stripe_count", deserialize_with = "number")]
    pub(super) stripe_count: Spanned<u16>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawAuth {
    pub(super) method: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<PathBuf>>,
    pub(super) munge_socket: Option<Spanned<PathBuf>>,
    pub(super) admin_group: Option<Spanned<toml::Value>>,
    pub(super) encryption: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawCluster {
    #[serde(deserialize_with = "list")]
    pub(super) join: Vec<Spanned<String>>,
    pub(super) geometry: Spanned<String>,
    #[serde(deserialize_with = "optional_number")]
    pub(super) expected_nodes: Option<Spanned<u32>>,
    #[serde(deserialize_with = "optional_number")]
    pub(super) partitions: Option<Spanned<u32>>,
    pub(super) region: Spanned<Bytes>,
    pub(super) placement: Spanned<String>,
    pub(super) sync_threshold: Option<Spanned<toml::Value>>,
    pub(super) purge_threshold: Option<Spanned<toml::Value>>,
}

impl Default for RawCluster {
    fn default() -> Self {
        Self {
            join: Vec::new(),
            geometry: without_span("2+1".to_owned()),
            expected_nodes: None,
            partitions: None,
            region: without_span(Bytes(64 << 20)),
            placement: without_span("least-loaded".to_owned()),
            sync_threshold: None,
            purge_threshold: None,
        }
    }
}

fn without_span<T>(value: T) -> Spanned<T> {
    Spanned::new(0..0, value)
}

fn default_id() -> Spanned<u32> {
    without_span(1)
}
fn default_buffers() -> Spanned<Bytes> {
    without_span(Bytes(256 << 20))
}
fn default_threads() -> Spanned<usize> {
    without_span(8)
}
fn default_stripe_count() -> Spanned<u16> {
    without_span(bb_bfs::posix::STRIPE_COUNT_DEFAULT)
}
fn default_nvme_timeout() -> Spanned<u64> {
    without_span(COMMAND_TIMEOUT_DEFAULT.as_secs())
}
fn default_true() -> bool {
    true
}
