//! The clusters that this process can reach: the buffer, and any proxies.

use std::os::unix::fs::MetadataExt;
use std::sync::{LazyLock, OnceLock};

use bb_client::Consistency;
use bb_client::blocking::Client;
use bb_client::config::{Config, Overrides, Settings};
use bb_hosted::log;

/// The exit status of `bbctl run` for invalid settings.
const NOT_PREPARED: i32 = 125;
/// Stands for the mount point if none is configured. Directories that were reached through an
/// `ime:` path need an absolute name too.
const DEFAULT_ROOT: &str = "/.burstbay";
/// The major device number of a proxy's directory that this host does not have.
const PROXY_MAJOR: u32 = 0xbb;

/// A cluster, and the directory at which it appears.
pub struct Mount {
    /// 0 for the buffer.
    pub number: u32,
    /// The settings at the start of the program.
    pub config: Config,
    /// Without a trailing slash.
    pub root: Vec<u8>,
    pub consistency: Consistency,
    /// The number of ranks of this process's job.
    pub launched_ranks: u64,
    device: OnceLock<u64>,
}

pub static BUFFER: LazyLock<Mount> = LazyLock::new(|| {
    // SAFETY: the library's constructor is the first to read the settings, before `main`.
    let config = load(unsafe { bb_hosted::hercules::variables::overrides() });
    let configured = config.valid_settings().fuse_mount_point;
    let root =
        Some(configured.trim_end_matches('/')).filter(|it| !it.is_empty()).unwrap_or(DEFAULT_ROOT);
    Mount::new(0, config, root)
});

/// Ends a program that would write its files to another place than the user expects.
pub fn refuse(message: &str) -> ! {
    log::error(message);
    std::process::exit(NOT_PREPARED)
}

fn load(overrides: Result<Overrides, String>) -> Config {
    Config::load(&overrides.unwrap_or_else(|message| refuse(&message)))
}

impl Mount {
    fn new(number: u32, config: Config, root: &str) -> Self {
        let Settings { consistency, launched_ranks, .. } = config.valid_settings();
        Self {
            number,
            config,
            root: root.into(),
            consistency,
            launched_ranks,
            device: OnceLock::new(),
        }
    }

    /// A proxy, which is the instance with this path. It appears at its own backing directory.
    pub fn proxy(number: u32, instance: &str, directory: &str) -> Self {
        let mut overrides = Overrides::new();
        let config = load(overrides.set("instance", Some(instance)).map(|()| overrides));
        Self::new(number, config, directory)
    }

    /// True if fsync and close must reach the backing directory.
    pub const fn is_proxy(&self) -> bool {
        self.number > 0
    }

    /// The device number of a proxy's files. Files of two hosts must not seem to be one, and a file
    /// that this host has too must.
    pub fn proxy_device(&self, client: &Client) -> u64 {
        *self.device.get_or_init(|| {
            let local = std::fs::metadata(&*String::from_utf8_lossy(&self.root)).ok();
            let is_same =
                |it: &std::fs::Metadata| client.root_inode().is_ok_and(|root| root == it.ino());
            local.filter(is_same).map_or(libc::makedev(PROXY_MAJOR, self.number), |it| it.dev())
        })
    }
}
