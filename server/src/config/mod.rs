//! `bb.conf`, the configuration of one node. The whole file is validated before anything starts.

mod bytes;
mod check;
mod rails;
mod raw;
mod store;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use check::Validator;
use raw::RawConfig;

pub use bytes::{Bytes, parse_bytes};
pub use store::StoreConfig;

/// The validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub node: NodeConfig,
    /// The node's endpoints in addition to `listen`.
    pub rails: Vec<bb_proto::Rail>,
    /// The commit log.
    pub log: StoreConfig,
    /// The data devices, in the order of the file.
    pub devices: Vec<StoreConfig>,
    /// The backing file system.
    pub bfs: BfsConfig,
    /// Authentication of clients and servers.
    pub auth: AuthConfig,
    /// The settings that `bbd format` writes to the cluster map.
    pub cluster: ClusterConfig,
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
    /// Number of threads that serve connections, including the one that owns the devices, log and
    /// partitions.
    pub reactors: u32,
    /// Use `SCHED_BATCH`, so that wake-ups do not preempt other processes.
    pub batch_scheduling: bool,
    /// Use huge pages for buffers: reserved ones if enough are free, otherwise transparent ones.
    pub huge_pages: bool,
    /// Memory limit for metadata. Clients are throttled and then refused as it is reached. See
    /// invariant 16 (metadata budget).
    pub metadata_bytes_max: u64,
    /// The node votes but holds no data or partitions.
    pub witness: bool,
    /// Whether the process restarts itself after the cluster marks it down. Otherwise it exits with
    /// status 75 and leaves the restart to its supervisor.
    pub restart: bool,
    /// A command to a user-space NVMe controller that takes longer causes a reset.
    pub nvme_timeout: Duration,
}

/// `[bfs]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BfsConfig {
    /// The root directory of the backing file system.
    pub path: PathBuf,
    /// Number of threads for blocking calls.
    pub threads: usize,
}

/// `[auth]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// Whether munge authenticates users. Otherwise clients are trusted.
    pub munge: bool,
    /// Path of the cluster key.
    pub key: PathBuf,
    /// Path of munged's socket, if it differs from Debian's default.
    pub munge_socket: Option<PathBuf>,
}

impl AuthConfig {
    /// The warning for authentication method "none".
    pub const NO_AUTH_WARNING: &str = "authentication is off (method \"none\" in [auth]), so clients are trusted: anyone who \
         can connect can act as any user, including root, or as a server";
}

/// `[cluster]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Data blocks per parity group.
    pub data: u8,
    /// Parity blocks per parity group.
    pub parity: u8,
    /// Number of metadata partitions; fixed when the cluster is formatted.
    pub partitions: u32,
    /// Region size of new files, a power of two.
    pub region_bytes: u64,
    /// Use rendezvous placement instead of least-loaded placement.
    pub deterministic: bool,
    /// Addresses of nodes in an existing cluster. If set, `bbd format` joins that cluster and
    /// ignores the fields above.
    pub join: Vec<String>,
}

/// All errors in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors {
    path: PathBuf,
    /// Line number (from 1; 0 = the whole file) and message.
    pub errors: Vec<(usize, String)>,
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (line, text)) in self.errors.iter().enumerate() {
            if at > 0 {
                writeln!(f)?;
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

    /// Reads and validates a file.
    ///
    /// # Errors
    /// All errors in the file.
    pub fn load(path: &Path) -> Result<Self, ConfigErrors> {
        let text = std::fs::read_to_string(path).map_err(|error| ConfigErrors {
            path: path.to_owned(),
            errors: vec![(0, format!("cannot read the configuration: {error}"))],
        })?;
        Self::parse(&text).map_err(|errors| ConfigErrors { path: path.to_owned(), errors })
    }

    /// Parses and validates the text of a file.
    ///
    /// # Errors
    /// The line number and message of each error.
    pub fn parse(text: &str) -> Result<Self, Vec<(usize, String)>> {
        let mut check = Validator { text, errors: Vec::new() };
        let raw: RawConfig = toml::from_str(text).map_err(|error| {
            let line = error.span().map_or(0, |span| check.line_of(span.start));
            vec![(line, error.message().to_owned())]
        })?;
        let config = check.convert(&raw);
        if check.errors.is_empty() {
            Ok(config)
        } else {
            check.errors.sort();
            Err(check.errors)
        }
    }
}
