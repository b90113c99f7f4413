//! `bb.conf`, the configuration of one node. The whole file is validated before anything starts.

mod auth;
mod bytes;
mod check;
mod fence;
#[cfg(test)]
mod fuzz_tests;
mod keys;
mod monitoring;
mod network;
mod rails;
mod raw;
mod sizes;
#[cfg(test)]
mod spelling_tests;
mod store;
#[cfg(test)]
mod tests;
mod values;

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bb_proto::bb_conf;
use bb_runtime::uring::IoDriver;
use serde::Deserialize;
use toml::de::DeTable;

use check::Validator;
use raw::RawConfig;

pub use auth::AuthConfig;
pub use bytes::{Bytes, parse_bytes};
pub(crate) use check::BUFFER_BYTES_MIN;
pub use fence::FenceConfig;
pub use monitoring::MetricsConfig;
pub use network::NetworkConfig;
pub use sizes::SizeConfig;
pub use store::StoreConfig;

/// The validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub node: NodeConfig,
    /// The node's endpoints in addition to `listen`.
    pub rails: Vec<bb_proto::Rail>,
    /// Limits on connections, and timeouts for connecting.
    pub network: NetworkConfig,
    /// The commit log.
    pub log: StoreConfig,
    /// The data devices, in the order of the file.
    pub devices: Vec<StoreConfig>,
    /// The backing file system.
    pub bfs: BfsConfig,
    /// The command that powers a frozen host off, if there is one.
    pub fence: Option<FenceConfig>,
    /// Authentication of clients and servers.
    pub auth: AuthConfig,
    /// The HTTP server for metrics and the status page, if it is enabled.
    pub metrics: Option<MetricsConfig>,
    /// The settings that `bbd format` writes to the cluster map.
    pub cluster: ClusterConfig,
    /// Which of those settings the file has.
    pub lines: KeyLines,
    /// The absolute path of the file, if it can be read again.
    pub file: Option<PathBuf>,
}

/// The line of each key that only `bbd format` applies, or `None` if the file omits the key.
#[derive(Debug, Clone, Copy)]
pub struct KeyLines {
    /// `id` in `[node]`.
    pub id: Option<usize>,
    /// `geometry` in `[cluster]`.
    pub geometry: Option<usize>,
    /// `partitions` in `[cluster]`.
    pub partitions: Option<usize>,
    /// `region` in `[cluster]`.
    pub region: Option<usize>,
    /// `placement` in `[cluster]`.
    pub placement: Option<usize>,
    /// `sync_threshold` in `[cluster]`.
    pub sync_threshold: Option<usize>,
    /// `purge_threshold` in `[cluster]`.
    pub purge_threshold: Option<usize>,
}

/// `[node]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node id, starting at 1.
    pub id: u32,
    /// The listen address, `host:port`.
    pub listen: String,
    /// Size of the buffer pool.
    pub buffer_bytes: u64,
    /// The number of shards that a format creates. `None` lets it choose.
    pub shards: Option<u32>,
    /// Number of threads that run the shards and serve connections. `None` means one per shard.
    pub reactors: Option<u32>,
    /// Use `SCHED_BATCH`, so that wake-ups do not preempt other processes.
    pub batch_scheduling: bool,
    /// The kernel interface for sockets, files and block devices.
    pub io_driver: IoDriver,
    /// Use huge pages for buffers: reserved ones if enough are free, otherwise transparent ones.
    pub huge_pages: bool,
    /// The memory, its budgets, and the sizes of the log and of chunks.
    pub sizes: SizeConfig,
    /// The node votes but holds no data or partitions.
    pub witness: bool,
    /// The node's slice, as the map names it.
    pub slice: String,
    /// The node's failure domain, or an empty string.
    pub domain: String,
    /// Whether the process restarts itself after the cluster marks it down. Otherwise it exits with
    /// status 75 and leaves the restart to its supervisor.
    pub restart: bool,
    /// The server shares a compute node with a job. It does not spin, and it ignores the stop
    /// signals that a batch system sends to all processes, because the final sync needs it.
    pub in_job: bool,
    /// A command to a user-space NVMe controller that takes longer causes a reset.
    pub nvme_timeout: Duration,
    /// Automatic unmap punches holes in data devices that are files.
    pub punch_holes: bool,
    /// The log filter, in the syntax of `BB_LOG`.
    pub log_level: String,
}

/// `[bfs]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BfsConfig {
    /// The root directory of the backing file system.
    pub path: PathBuf,
    /// Number of threads for blocking calls.
    pub threads: usize,
    /// The most stripes of a large file on Lustre, unless its directory has a layout.
    pub stripe_count: u16,
}

/// `[cluster]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Data blocks per parity group.
    pub data: u8,
    /// Parity blocks per parity group.
    pub parity: u8,
    /// The number of servers with data devices that the cluster will have.
    pub expected_nodes: Option<u32>,
    /// Number of metadata partitions; fixed when the cluster is formatted. `None` lets the format
    /// choose.
    pub partitions: Option<u32>,
    /// Region size of new files, a power of two.
    pub region_bytes: u64,
    /// Use rendezvous placement instead of least-loaded placement.
    pub deterministic: bool,
    /// See [`bb_cluster::Policy::sync_percent`].
    pub sync_percent: i32,
    /// See [`bb_cluster::Policy::purge_percent`].
    pub purge_percent: i32,
    /// Addresses of nodes in an existing cluster. If set, `bbd format` joins that cluster and
    /// ignores the fields above.
    pub join: Vec<String>,
}

const NOT_BB_CONF: &str = "this looks like an ime.conf, which only clients read; a server needs a \
                           bb.conf, as bb.conf(5) describes; name it with --config";
/// A file with more errors is probably not a configuration file.
const ERRORS_SHOWN_MAX: usize = 50;

/// All errors in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors {
    /// The file.
    pub path: PathBuf,
    /// The errno, if the file cannot be read.
    pub errno: Option<i32>,
    /// Line number (from 1; 0 = the whole file) and message.
    pub errors: Vec<(usize, String)>,
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (line, text)) in self.errors.iter().enumerate() {
            if at > 0 {
                writeln!(f)?;
            }
            if at == ERRORS_SHOWN_MAX {
                return write!(f, "{}: and {} more", self.path.display(), self.errors.len() - at);
            }
            match line {
                0 => write!(f, "{}: {text}", self.path.display())?,
                line => write!(f, "{}:{line}: {text}", self.path.display())?,
            }
        }
        Ok(())
    }
}

impl Config {
    /// The commit log and the data devices.
    pub fn stores(&self) -> impl Iterator<Item = &StoreConfig> {
        std::iter::once(&self.log).chain(&self.devices)
    }

    /// Reads and validates a file. Relative paths in it start at its directory.
    ///
    /// # Errors
    /// All errors in the file.
    pub fn load(path: &Path) -> Result<Self, ConfigErrors> {
        let failed = |errno, errors| ConfigErrors { path: path.to_owned(), errno, errors };
        let bytes = read_bounded(path).map_err(|error| {
            let text = format!("cannot read the configuration: {error}");
            failed(error.raw_os_error(), vec![(0, text)])
        })?;
        let text = bb_conf::decode(&bytes).map_err(|why| failed(None, vec![(0, why)]))?;
        let directory = directory_of(path);
        let config = Self::parse_in(&text, directory.as_deref()).map_err(|e| failed(None, e))?;
        Ok(Self { file: directory.and_then(|_| std::path::absolute(path).ok()), ..config })
    }

    /// Parses and validates the text of a file, whose paths must be absolute.
    ///
    /// # Errors
    /// The line number and message of each error.
    pub fn parse(text: &str) -> Result<Self, Vec<(usize, String)>> {
        Self::parse_in(text, None)
    }

    fn parse_in(text: &str, directory: Option<&Path>) -> Result<Self, Vec<(usize, String)>> {
        let quoted = DeTable::parse(text).is_err().then(|| bb_conf::quote_bare_values(text));
        let text = quoted.as_deref().unwrap_or(text);
        let mut check = Validator { directory, text, errors: Vec::new() };
        let located = |check: &Validator<'_>, error: toml::de::Error| {
            let line = error.span().map_or(0, |span| check.line_of(span.start));
            vec![(line, error.message().to_owned())]
        };
        let document = DeTable::parse(text).map_err(|error| {
            let mut errors = located(&check, error);
            errors.extend(has_ime_syntax(text).then(|| (0, NOT_BB_CONF.to_owned())));
            errors
        })?;
        check.keys(document.get_ref());
        if !check.errors.is_empty() {
            check.errors.sort();
            return Err(check.errors);
        }
        let raw = RawConfig::deserialize(toml::de::Deserializer::from(document))
            .map_err(|error| located(&check, error))?;
        let config = check.convert(&raw);
        if check.errors.is_empty() {
            Ok(config)
        } else {
            check.errors.sort();
            Err(check.errors)
        }
    }
}

/// True if the text has the sections or semicolons of ime.conf, and no table.
fn has_ime_syntax(text: &str) -> bool {
    let lines = || text.lines().filter_map(|line| line.split('#').next()).map(str::trim);
    lines().any(|line| line.ends_with(['{', '}', ';']))
        && !lines().any(|line| line.starts_with('['))
}

fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bb_conf::FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The directory of the configuration file `path`, or `None` for a pipe or standard input. It is
/// canonical, because the log's path identifies the server to a later format.
fn directory_of(path: &Path) -> Option<PathBuf> {
    let directory = std::path::absolute(path).ok()?.parent()?.canonicalize().ok()?;
    let is_descriptor = directory == Path::new("/dev") || directory.starts_with("/proc");
    (path.is_file() && !is_descriptor).then_some(directory)
}
