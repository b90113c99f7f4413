//! Follows the ad hoc instance that a connection uses, or that the user may have meant.

use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bb_client::config::{Config, instance};

/// The key is in a shared directory, so not every call reads it. A restart takes longer than this.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// One run of an instance. A restart under the same name makes a new key.
pub struct Run {
    key_file: String,
    key: Vec<u8>,
    next_check: Mutex<Instant>,
}

#[expect(clippy::disallowed_methods, reason = "Python's threads have no runtime")]
fn now() -> Instant {
    Instant::now()
}

impl Run {
    /// `None` for a site's cluster.
    pub fn of(config: &Config) -> Option<Self> {
        let value = |wanted| config.set_values().find(|(name, _)| *name == wanted);
        value("instance").filter(|(_, name)| !name.is_empty())?;
        let key_file = value("key_file")?.1.to_owned();
        Some(Self { key: fs::read(&key_file).ok()?, key_file, next_check: Mutex::new(now()) })
    }

    pub fn was_replaced(&self) -> bool {
        let mut next_check = self.next_check.lock().unwrap_or_else(PoisonError::into_inner);
        if now() < *next_check {
            return false;
        }
        let was_replaced = fs::read(&self.key_file).is_ok_and(|key| key != self.key);
        if !was_replaced {
            *next_check = now() + CHECK_INTERVAL;
        }
        was_replaced
    }
}

/// A notice for a user who has named no cluster, but has a running instance.
pub fn unselected(config: &Config) -> Option<String> {
    if config.is_set("servers") {
        return None;
    }
    let mut all = fs::read_dir(instance::home().ok()?).ok()?.flatten();
    let running = all.find(|entry| entry.path().join(instance::CLIENT_FILE).exists())?;
    let name = running.file_name().to_string_lossy().into_owned();
    Some(format!(
        "no cluster is selected, so this connects to the default server; to use your instance, set \
         BB_INSTANCE={name} or pass instance='{name}'"
    ))
}
