//! A node as a process: configuration, ring, sockets, signals.
//!
//! The program `bbd` is a few lines over this, so that another program can start a server, too.

mod auth;
mod format;
mod listen;
mod log_inspect;
mod reactors;
mod restart;
mod run;

use bb_commitlog::LogError;
use bb_nvme::{AttachError, DeviceRef, HAS_SPDK, Opener, Provider};
use bb_runtime::uring::{Uring, UringError};
use bb_runtime::{BufPool, Rt, ThreadPool};
use bb_transport::auth::{KeyError, MungeError};

use crate::bfs::posix::SetupError;
use crate::config::{Config, ConfigErrors};
use crate::node::StartError;

pub use format::{FormatReport, format};
pub use log_inspect::{Show, log_inspect};
pub use restart::Restart;
pub use run::{Slower, run};

/// Why the process ends.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The configuration.
    #[error("{0}")]
    Config(#[from] ConfigErrors),
    /// The configuration needs a provider that this build lacks.
    #[error("{device}: {source}")]
    Unsupported {
        /// The device's address.
        device: String,
        /// The missing provider.
        source: AttachError,
    },
    /// No ring.
    #[error(transparent)]
    Ring(#[from] UringError),
    /// A device cannot be opened.
    #[error(transparent)]
    Open(#[from] bb_nvme::OpenError),
    /// A device or the log cannot be made.
    #[error("cannot make {path}: {error}")]
    Create {
        /// Its path.
        path: String,
        /// The system's answer.
        error: std::io::Error,
    },
    /// Something is there already.
    #[error(
        "{path} holds something already. `--force` formats it all the same; what it holds is lost"
    )]
    Occupied {
        /// Its path.
        path: String,
    },
    /// A device cannot be read.
    #[error("cannot read {device}: {source}")]
    Unreadable {
        /// Its address.
        device: String,
        /// The device's error.
        source: bb_nvme::DeviceError,
    },
    /// The backing file system.
    #[error("backing file system: {0}")]
    Bfs(#[from] SetupError),
    /// The node cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Nobody can connect.
    #[error("cannot listen on {address}: {why}")]
    Listen {
        /// The address.
        address: String,
        /// The reason.
        why: String,
    },
    /// The commit log has failed while the node was serving.
    #[error("the commit log has failed, so nothing can be acknowledged any more: {0}")]
    LogFailed(LogError),
    /// A reactor beside the first one is gone.
    #[error("a reactor has ended by itself: its connections are lost")]
    ReactorEnded,
    /// The cluster goes on without this process: one with a new incarnation may take its place.
    #[error("this process ends, to be started anew: {0}")]
    MustRestart(String),
    /// The cluster will not have this node back with this log.
    #[error("{0}. It is not started anew: `bbd format` makes it a new node")]
    GivenUp(String),
    /// A server runs.
    #[error("{0}. A server has its log for itself while it runs: stop it first")]
    LogInUse(bb_nvme::OpenError),
    /// The cluster's key.
    #[error("cluster key: {0}")]
    Key(#[from] KeyError),
    /// Users cannot be proven.
    #[error("{0}")]
    Munge(#[from] MungeError),
    /// The report says that a start would be refused.
    #[error("replay would fail: {0}")]
    Replay(String),
    /// Something of the operating system.
    #[error("{doing}: {error}")]
    Os {
        /// What was tried.
        doing: &'static str,
        /// The system's answer.
        error: std::io::Error,
    },
}

impl DaemonError {
    /// Exit code of the process: 2 = the configuration is wrong (or what it names under
    /// `[auth]`), 3 = a device or the log cannot be
    /// used, or the cluster has given the node up, 4 = the log was looked at and would not be replayed,
    /// 75 = to be started anew, 1 = anything else.
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Unsupported { .. } | Self::Key(_) | Self::Munge(_) => 2,
            Self::Open(_)
            | Self::Start(_)
            | Self::Occupied { .. }
            | Self::Unreadable { .. }
            | Self::LogFailed(_)
            | Self::GivenUp(_)
            | Self::LogInUse(_) => 3,
            Self::Replay(_) => 4,
            // EX_TEMPFAIL of sysexits.h.
            Self::MustRestart(_) => 75,
            _ => 1,
        }
    }
}

fn pool(config: &Config) -> Result<BufPool, DaemonError> {
    let bytes = usize::try_from(config.node.buffer_bytes).unwrap_or(usize::MAX);
    let pool = if config.node.huge_pages {
        BufPool::for_devices(bytes)
    } else {
        BufPool::new(bytes, false)
    };
    let pool = pool.map_err(|error| DaemonError::Os { doing: "map memory for buffers", error })?;
    let stats = pool.stats();
    tracing::info!(
        mib = stats.total_bytes >> 20,
        pages = ?stats.pages,
        "memory for buffers is mapped"
    );
    Ok(pool)
}

/// Keep the opener while its devices are in use: dropping it releases their controllers.
fn opener(config: &Config, rt: &Rt, uring: &Uring, pool: &BufPool) -> Opener {
    let threads = ThreadPool::new("device", 2, 64);
    Opener::new(rt, uring, &threads, pool, config.node.nvme_timeout)
}

/// Opens the data devices. Returns those that opened, and the address and error of each other one.
async fn open_devices(
    opener: &mut Opener,
    config: &Config,
) -> (Vec<DeviceRef>, Vec<(String, String)>) {
    let (mut devices, mut unusable) = (Vec::new(), Vec::new());
    for store in &config.devices {
        match opener.open(&store.address).await {
            Ok(device) => devices.push(device),
            Err(error) => unusable.push((store.address.to_string(), error.to_string())),
        }
    }
    (devices, unusable)
}

/// Checks that this build has the provider of every configured device.
///
/// # Errors
/// [`DaemonError::Unsupported`].
pub fn check_providers(config: &Config) -> Result<(), DaemonError> {
    match config.stores().find(|store| store.address.provider() == Provider::Spdk) {
        Some(store) if !HAS_SPDK => Err(DaemonError::Unsupported {
            device: store.address.to_string(),
            source: AttachError::NoSpdk,
        }),
        _ => Ok(()),
    }
}
