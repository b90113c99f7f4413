//! `bb.conf`: what an administrator says of one node, checked as a whole before anything starts.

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

use check::Check;
use raw::RawConfig;

pub use bytes::{Bytes, parse_bytes};
pub use store::StoreConfig;

/// The whole file.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub node: NodeConfig,
    /// Its endpoints beside `listen`.
    pub rails: Vec<bb_proto::Rail>,
    /// The commit log.
    pub log: StoreConfig,
    /// The data devices, in the order of the file.
    pub devices: Vec<StoreConfig>,
    /// The backing file system.
    pub bfs: BfsConfig,
    /// What clients and servers have to prove.
    pub auth: AuthConfig,
    /// What `bbd format` puts into the cluster map.
    pub cluster: ClusterConfig,
}

/// `[node]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Number of the node, from 1.
    pub id: u32,
    /// Where it listens, `host:port`.
    pub listen: String,
    /// Memory for buffers.
    pub buffer_bytes: u64,
    /// Threads that serve connections, the one that owns devices, log and partitions among them.
    pub reactors: u32,
    /// Does not take cores from other processes when it wakes.
    pub batch_scheduling: bool,
    /// Take huge pages for buffers: reserved ones where enough are free, or else transparent ones.
    pub huge_pages: bool,
    /// Memory for metadata; beyond it clients are slowed down, then refused (rule 16).
    pub metadata_bytes_max: u64,
    /// Votes, and holds neither data nor partitions.
    pub witness: bool,
    /// A process that the cluster goes on without starts itself anew; else it ends with status 75
    /// and leaves that to its supervisor.
    pub restart: bool,
    /// A command to a user-space NVMe controller that takes longer causes a reset.
    pub nvme_timeout: Duration,
}

/// `[bfs]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BfsConfig {
    /// Its root directory.
    pub path: PathBuf,
    /// Threads for calls that block.
    pub threads: usize,
}

/// `[auth]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// Users are proven by munge; else clients are trusted.
    pub munge: bool,
    /// The cluster's key.
    pub key: PathBuf,
    /// Where munged listens, if it is not Debian's place.
    pub munge_socket: Option<PathBuf>,
}

impl AuthConfig {
    /// What an operator has to know of authentication "none".
    pub const TRUSTED: &str = "clients are trusted (method \"none\" under [auth]): whoever can \
                               connect can act as any user, root included, and as a server";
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
    /// Rendezvous placement instead of least loaded.
    pub deterministic: bool,
    /// Nodes of a cluster that exists: `bbd format` joins it. What is above is that cluster's then.
    pub join: Vec<String>,
}

/// Everything that is wrong with a file, each with its line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors {
    path: PathBuf,
    /// Line (from 1; 0 = the file as a whole) and sentence.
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

    /// Reads and checks a file.
    ///
    /// # Errors
    /// Everything that is wrong with it.
    pub fn load(path: &Path) -> Result<Self, ConfigErrors> {
        let text = std::fs::read_to_string(path).map_err(|error| ConfigErrors {
            path: path.to_owned(),
            errors: vec![(0, format!("cannot be read: {error}"))],
        })?;
        Self::parse(&text).map_err(|errors| ConfigErrors { path: path.to_owned(), errors })
    }

    /// Checks a text.
    ///
    /// # Errors
    /// Lines and sentences.
    pub fn parse(text: &str) -> Result<Self, Vec<(usize, String)>> {
        let mut check = Check { text, errors: Vec::new() };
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
