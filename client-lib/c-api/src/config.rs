//! The library's settings: those of [`bb_client::config`], with the overrides of `bb_set`.

use std::ops::Deref;
use std::sync::{Mutex, PoisonError};

use bb_client::ClientOptions;
use bb_client::config::{self, Overrides};

pub use bb_client::config::{LogSettings, Values, show};

use crate::paths::MountPoints;

/// The values set with `bb_set`. The lock is held only briefly.
static OVERRIDES: Mutex<Overrides> = Mutex::new(Overrides::new());

/// The validated settings.
#[derive(Clone, Debug)]
pub struct Settings {
    common: config::Settings,
    /// The mount points that determine which paths belong to the buffer.
    pub mounts: MountPoints,
}

impl Settings {
    /// Converts validated values.
    pub fn from_values(values: &Values) -> Result<Self, String> {
        let common = config::Settings::from_values(values)?;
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

/// See [`config::gather`].
pub fn gather(variable: impl Fn(&str) -> Option<String>) -> (Values, Vec<String>) {
    let overrides = OVERRIDES.lock().unwrap_or_else(PoisonError::into_inner).clone();
    config::gather(&overrides, variable)
}
