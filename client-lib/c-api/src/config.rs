//! The library's settings: those of [`bb_client::config`], with the overrides of `bb_set`.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bb_client::ClientOptions;
use bb_client::config::{self, Overrides};

pub use bb_client::config::{Config, ConfigError};

use crate::paths::MountPoints;

/// The values set with `bb_set`. The lock is held only briefly.
static OVERRIDES: Mutex<Overrides> = Mutex::new(Overrides::new());
/// A hash of the warnings that were printed last.
static WARNED: AtomicU64 = AtomicU64::new(0);

/// The validated settings.
#[derive(Clone, Debug)]
pub struct Settings {
    common: config::Settings,
    /// The mount points that determine which paths belong to the buffer.
    pub mounts: MountPoints,
}

impl Settings {
    /// Validates a configuration.
    pub fn new(config: &Config) -> Result<Self, ConfigError> {
        let common = config.settings()?;
        let mounts = MountPoints::new(&common.mount_point, &common.fuse_mount_point);
        Ok(Self { common, mounts })
    }

    /// The client options for the calling thread.
    pub fn options(&self) -> ClientOptions {
        ClientOptions { credentials: crate::credentials::current(), ..self.common.options() }
    }
}

impl Deref for Settings {
    type Target = config::Settings;

    fn deref(&self) -> &config::Settings {
        &self.common
    }
}

/// See [`Overrides::set`].
pub fn set(name: &str, value: Option<&str>) -> Result<(), String> {
    OVERRIDES.lock().unwrap_or_else(PoisonError::into_inner).set(name, value)
}

/// Reads the environment and the configuration file.
pub fn load() -> Config {
    let overrides = OVERRIDES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    Config::load(&overrides)
}

/// Logs the warnings of `config`, but not again for a program that calls `init` repeatedly.
pub fn warn(config: &Config) {
    let mut hasher = DefaultHasher::new();
    config.warnings().hash(&mut hasher);
    if WARNED.swap(hasher.finish(), Ordering::Relaxed) != hasher.finish() {
        for warning in config.warnings() {
            tracing::warn!(target: bb_client::NOTICE_TARGET, "{warning}");
        }
    }
}
