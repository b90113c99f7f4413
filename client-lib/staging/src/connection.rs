//! Combines a caller's options with the environment and the configuration file, which the tools read
//! as the C library does.

use std::path::PathBuf;
use std::time::Duration;

use bb_client::config::{Config, NetworkSettings, Overrides, usable_servers};
use bb_client::{ClientOptions, InterfaceName, NOTICE_TARGET, Observer};
use bb_runtime::Executor;

use crate::error::Error;

/// The timeout if neither `--timeout` nor a setting gives one.
const TIMEOUT_SECONDS: u64 = 600;
/// The minimum size of the payload buffer pool. A quarter of it can hold unacknowledged writes.
const POOL_BYTES: usize = 256 << 20;

/// The choices of a caller that override the settings.
#[derive(Clone, Debug, Default)]
pub struct ConnectOptions {
    /// Lists of servers of the site's cluster, or none.
    pub servers: Vec<String>,
    /// How long calls wait without progress, in seconds.
    pub timeout: Option<u64>,
    /// The network interfaces to use.
    pub interfaces: Option<Interfaces>,
}

impl ConnectOptions {
    /// Reads the environment and the configuration file. The chosen servers override both.
    pub fn load_config(&self) -> Result<Config, Error> {
        let mut overrides = Overrides::new();
        if !self.servers.is_empty() {
            let set = overrides.set("servers", Some(&self.servers.join(",")));
            set.map_err(|message| Error::new(libc::EINVAL, message))?;
        }
        Ok(Config::load(&overrides))
    }
}

/// The whole list is one value: clap would take a plain `Vec` for a repeated option.
pub type Interfaces = Vec<InterfaceName>;

/// Everything that a command needs to reach the cluster.
pub struct ConnectionSettings {
    /// The servers to contact for the cluster map, as HOST:PORT.
    pub servers: Vec<String>,
    /// How long the command waits, in seconds.
    pub timeout: u64,

    /// The options of the client.
    pub options: ClientOptions,
    /// The size of the payload buffer pool.
    pub pool_bytes: usize,
    /// The limits and timeouts of connections.
    pub network: NetworkSettings,
    /// The configured mount point of the backing file system.
    pub bfs_mount_point: Option<PathBuf>,
    /// The configured mount point of the buffer.
    pub fuse_mount_point: Option<PathBuf>,
    /// Whether a path without a prefix is always a local path, as in IME's commands.
    pub has_posix_paths: bool,
}

impl ConnectionSettings {
    /// Reads the settings, and logs warnings about them.
    pub fn new(arguments: &ConnectOptions) -> Result<Self, Error> {
        Self::from_config(&arguments.load_config()?, arguments)
    }

    /// Applies settings that the caller has loaded, and logs warnings about them.
    pub fn from_config(config: &Config, arguments: &ConnectOptions) -> Result<Self, Error> {
        for warning in config.warnings() {
            tracing::warn!(target: NOTICE_TARGET, "{warning}");
        }
        let settings =
            config.settings().map_err(|error| Error::new(error.errno(), error.to_string()))?;
        let settings = settings.tracking_jobs_by_default();
        let servers = usable_servers(&settings.servers).map_err(|error| {
            let message =
                format!("cannot connect to {}: {}", settings.servers.join(", "), why(&error));
            Error::connection(error.errno(), message)
        })?;
        let seconds = |name, setting: Duration| {
            arguments.timeout.or_else(|| config.is_set(name).then_some(setting.as_secs()))
        };
        let timeout =
            seconds("command_timeout", settings.command_timeout).unwrap_or(TIMEOUT_SECONDS);
        let connect_timeout = seconds("init_timeout", settings.init_timeout).unwrap_or(timeout);
        let mut options = settings.options();
        if let Some(interfaces) = &arguments.interfaces {
            options.interfaces.clone_from(interfaces);
        }
        options.credentials.umask = umask();
        options.command_timeout = Duration::from_secs(timeout.max(1));
        options.connect_timeout = Some(Duration::from_secs(connect_timeout.max(1)));
        if !config.is_set("wr_buffers") {
            options.write_back_bytes = POOL_BYTES as u64 / 4;
        }
        let path = |text: &str| (!text.is_empty()).then(|| PathBuf::from(text));
        Ok(Self {
            servers,
            timeout,

            options,
            pool_bytes: settings.pool_bytes().max(POOL_BYTES),
            network: settings.network,
            bfs_mount_point: path(&settings.mount_point),
            fuse_mount_point: path(&settings.fuse_mount_point),
            has_posix_paths: false,
        })
    }

    /// Creates an executor, and an observer that connects on first use.
    pub fn observer(&self) -> bb_client::Result<(Executor, Observer)> {
        let ((executor, ring), ClientOptions { host, auth, .. }) =
            (bb_client::executor()?, &self.options);
        let observer =
            Observer::with_settings(&executor, &ring, &self.servers, host, auth, &self.network)?;
        Ok((executor, observer))
    }

    /// How long to wait for the first reply.
    pub fn connect_timeout(&self) -> Duration {
        self.options.connect_timeout.unwrap_or(self.options.command_timeout)
    }
}

/// The reason why an address is unusable. "No route to host" would hide that a name is misspelt.
pub fn why(error: &bb_client::Error) -> String {
    match error {
        bb_client::Error::Errno { errno: libc::EHOSTUNREACH, detail } => detail.clone(),
        other => crate::text::client_error(other),
    }
}

/// The umask of this process. Call it before other threads create files.
pub fn umask() -> u32 {
    // The umask can be read only by setting it. No other thread creates files yet.
    let mask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::umask(mask);
    mask.bits()
}
