//! Runs a node as a process: configuration, `io_uring`, sockets and signals.
//!
//! `bbd` is a thin wrapper around this module, so other programs can embed a server.

mod absent_bfs;
mod add_device;
mod auth;
mod check;
mod device_return;
mod ejection;
mod error_report;
mod fence_command;
mod format;
mod kernel;
mod listen;
mod lock_guard;
mod log_inspect;
mod memory;
mod ownership;
mod placement;
mod reactor_shards;
mod reactors;
mod restart;
mod run;
mod salvage;
mod service_manager;
mod shard_count;
mod signals;
mod signature;
mod survey;

use bb_bfs::BfsError;
use bb_bfs::fencing::LockError;
use bb_bfs::ownership::OwnershipError;
use bb_bfs::posix::SetupError;
use bb_commitlog::LogError;
use bb_nvme::{AttachError, DeviceAddress, DeviceRef, HAS_SPDK, Opener, Provider};
use bb_runtime::uring::{Uring, UringError};
use bb_runtime::{BufPool, Rt, ThreadPool};
use bb_transport::auth::{KeyError, MungeError};

use crate::config::{Config, ConfigErrors};
use crate::monitoring::Token;
use crate::node::StartError;

pub use auth::{choose_users, load_key};
pub use check::{
    BfsCheck, CheckReport, ClusterSettings, Finding, Severity, SizingReport, StoreReport, check,
    first_node_geometry,
};
pub use ejection::EjectionSettings;
pub use error_report::ErrorReport;
pub use format::{FormatError, FormatOptions, FormatReport, FormatWarning, check_format, format};
pub use kernel::{KernelError, KernelReport};
pub use log_inspect::{InspectOptions, log_inspect};
pub use ownership::take_over;
pub use restart::Restart;
pub use run::{Slowdown, run};
pub use salvage::{SalvageEvent, salvage};
pub use service_manager::notify_restart;

/// What to do with a server that its cluster no longer accepts.
const REJOIN_ADVICE: &str = "Its devices may hold the only copy of some data: if `bbadm cluster \
    lost` lists files, run `bbd salvage` here first. Then, to rejoin as a new, empty node, set \
    `join` in [cluster] and run `bbd format --force`";

/// An error that ends the process.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(#[from] ConfigErrors),
    /// An environment variable has an invalid value.
    #[error("{0}")]
    Environment(String),
    /// The log or the buffers are too small for the node's shards.
    #[error("{0}")]
    Shards(String),
    /// The configuration needs a provider that this build lacks.
    #[error("{device}: {source}")]
    Unsupported {
        /// The device's address.
        device: String,
        /// The missing provider.
        source: AttachError,
    },
    /// The configuration requires `io_uring`, which the kernel lacks or forbids.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The I/O driver cannot be set up.
    #[error(transparent)]
    Ring(#[from] UringError),
    /// A device cannot be opened.
    #[error(transparent)]
    Open(#[from] bb_nvme::OpenError),
    /// A device file or log file cannot be created.
    #[error("cannot create {path}: {error}")]
    Create {
        /// The file's path.
        path: String,
        /// The OS error.
        error: std::io::Error,
    },
    /// A device to be formatted already contains data.
    #[error(
        "{path} {}; use --force to overwrite it",
        contents.map_or("already contains data".to_owned(), |name| format!("contains {name}"))
    )]
    NotBlank {
        /// The device's path or address.
        path: String,
        /// A description such as "an ext4 file system", if the data has a known signature.
        contents: Option<&'static str>,
    },
    /// A device to be added is a store that the cluster still uses, or a copy of one.
    #[error("{path} contains {role}, which is in service; even --force does not overwrite it")]
    InService {
        /// The device's path or address.
        path: String,
        /// A description such as "device 3 of node 2".
        role: String,
    },
    /// A device cannot be read.
    #[error("cannot read {device}: {source}")]
    Unreadable {
        /// The device's address.
        device: String,
        /// The device's error.
        source: bb_nvme::DeviceError,
    },
    /// The backing file system cannot be used.
    #[error("backing file system: {0}")]
    Bfs(#[from] SetupError),
    /// The backing file system belongs to another cluster.
    #[error(transparent)]
    Ownership(#[from] OwnershipError),
    /// A format was refused or interrupted.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The node cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A listener cannot be opened.
    #[error("cannot listen on {address}: {why}")]
    Listen {
        /// The address.
        address: String,
        /// The reason.
        why: String,
        /// The errno, if a system call failed.
        errno: Option<i32>,
    },
    /// The commit log has failed while the node was serving.
    #[error("the commit log has failed, so the server cannot acknowledge writes: {0}")]
    LogFailed(LogError),
    /// A secondary reactor exited unexpectedly.
    #[error("a reactor thread exited unexpectedly, and its connections are lost")]
    ReactorEnded,
    /// The cluster has dropped this incarnation. A new one may rejoin.
    #[error("the server must restart: {0}")]
    MustRestart(String),
    /// The cluster refuses this node with its current log.
    #[error("{0}; not restarting. {REJOIN_ADVICE}")]
    NodeRemoved(String),
    /// The commit log does not exist.
    #[error("{0}; if this node is new, run `bbd format` first")]
    LogMissing(bb_nvme::OpenError),
    /// The configured log is none, and one of the configured data devices is.
    #[error(
        "{configured} is not a commit log, but the data device {found} is one; the devices have \
         probably exchanged their names, so correct the paths in bb.conf, or use /dev/disk/by-id"
    )]
    LogMisplaced {
        /// The configured log.
        configured: String,
        /// The data device that holds a log.
        found: String,
    },
    /// A running server holds the log.
    #[error("{0}. A running server holds its commit log exclusively; stop it first")]
    LogInUse(bb_nvme::OpenError),
    /// The cluster key cannot be used.
    #[error("cluster key: {0}")]
    Key(#[from] KeyError),
    /// The running servers do not authenticate, and the configuration names no method.
    #[error("the running servers do not authenticate.\n{}", auth::CHOICES)]
    ClusterWithoutAuth,
    /// A command needs the cluster key, and the method is `none`.
    #[error("the cluster has no key, because bb.conf has method = \"none\" under [auth]")]
    NoKey,
    /// The cluster key is missing, and the configuration names no method.
    #[error("cluster key: {0}.\n{choices}", choices = auth::CHOICES)]
    NoKeyForDefaultMethod(KeyError),
    /// The monitoring token was requested of a server without a key.
    #[error("there is no token, because [auth] has method = \"none\"; the HTTP port is open")]
    NoToken,
    /// munge does not work on this machine.
    #[error(
        "{0}. The server authenticates its users with munge; install and start it, or serve only \
         the server's own user with method = \"key\" under [auth]"
    )]
    Munge(#[from] MungeError),
    /// The inspection found that replay would fail.
    #[error("replay would fail: {0}")]
    Replay(String),
    /// A salvage did not finish.
    #[error("cannot salvage: {0}")]
    Salvage(String),
    /// A system call failed.
    #[error("{context}: {error}")]
    Os {
        /// The failed operation, as "cannot ...".
        context: &'static str,
        /// The OS error.
        error: std::io::Error,
    },
}

/// The token for the metrics and the status page, or `None` if authentication is off.
///
/// # Errors
/// [`DaemonError::Key`].
pub fn monitoring_token(config: &Config) -> Result<Option<String>, DaemonError> {
    Ok(Token::load(&config.auth)?.map(Token::text))
}

impl DaemonError {
    /// The exit status of the process.
    ///
    /// | status | meaning |
    /// |---|---|
    /// | 2 | invalid configuration, including the key and munge setup of `[auth]` |
    /// | 3 | a device or the log is unusable, the node was removed from the cluster, or the backing file system is another cluster's |
    /// | 4 | `log-inspect` found that replay would fail |
    /// | 75 | the server must be restarted |
    /// | 1 | any other error |
    pub const fn exit_code(&self) -> u8 {
        match self {
            // An outage of the backing file system passes, so the service manager must retry.
            Self::Start(
                StartError::Bfs(BfsError::Errno(_) | BfsError::Unavailable(_))
                | StartError::Locks(LockError::Bfs(_))
                | StartError::Setup(SetupError::Open { .. } | SetupError::Os { .. }),
            ) => 1,
            Self::Config(_)
            | Self::Environment(_)
            | Self::Shards(_)
            | Self::Unsupported { .. }
            | Self::Key(_)
            | Self::NoKey
            | Self::ClusterWithoutAuth
            | Self::NoKeyForDefaultMethod(_)
            | Self::Munge(_)
            | Self::Format(FormatError::TakeOverWithJoin) => 2,
            Self::Open(_)
            | Self::Start(_)
            | Self::Ownership(_)
            | Self::Format(FormatError::Overlap { .. } | FormatError::Concurrent)
            | Self::NotBlank { .. }
            | Self::Unreadable { .. }
            | Self::LogFailed(_)
            | Self::NodeRemoved(_)
            | Self::LogMissing(_)
            | Self::LogMisplaced { .. }
            | Self::LogInUse(_) => 3,
            Self::Replay(_) => 4,
            // EX_TEMPFAIL of sysexits.h.
            Self::MustRestart(_) => 75,
            _ => 1,
        }
    }
}

/// SPDK needs reserved huge pages, even for the small pool of a command.
fn map_pool(config: &Config, bytes: usize) -> Result<BufPool, DaemonError> {
    let pool = if config.node.huge_pages {
        BufPool::for_devices(bytes)
    } else {
        BufPool::new(bytes, false)
    };
    pool.map_err(|error| DaemonError::Os { context: "cannot map memory for buffers", error })
}

fn pool(config: &Config) -> Result<BufPool, DaemonError> {
    let pool = map_pool(config, usize::try_from(config.node.buffer_bytes).unwrap_or(usize::MAX))?;
    let stats = pool.stats();
    tracing::info!(
        mib = stats.total_bytes >> 20,
        pages = ?stats.pages,
        "mapped the buffer pool"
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
    addresses: impl IntoIterator<Item = &DeviceAddress>,
) -> (Vec<DeviceRef>, Vec<(String, String)>) {
    let (mut devices, mut unusable) = (Vec::new(), Vec::new());
    for address in addresses {
        match opener.open(address).await {
            Ok(device) => devices.push(device),
            Err(error) => unusable.push((address.to_string(), error.to_string())),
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
