//! Follows the ad hoc instance that a connection uses, or that the user may have meant.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bb_client::config::{Config, instance};

/// The key is in a shared directory, where an open costs a request and a stat is cached. A stat
/// shows a restart on this host at once, and only an open is sure to show one on another host.
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// One run of an instance. A restart under the same name makes a new key.
pub struct Run {
    key_file: String,
    key: Vec<u8>,
    last_read: Mutex<Reading>,
}

/// When the key file last had the key of the run.
struct Reading {
    at: Instant,
    stamp: Option<Stamp>,
}

#[derive(PartialEq, Eq)]
struct Stamp {
    inode: u64,
    ctime_s: i64,
    ctime_ns: i64,
}

impl Stamp {
    fn of(path: &str) -> Option<Self> {
        let status = fs::metadata(path).ok()?;
        Some(Self { inode: status.ino(), ctime_s: status.ctime(), ctime_ns: status.ctime_nsec() })
    }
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
        let last_read = Mutex::new(Reading { at: now(), stamp: Stamp::of(&key_file) });
        Some(Self { key: fs::read(&key_file).ok()?, key_file, last_read })
    }

    pub fn was_replaced(&self) -> bool {
        let mut last_read = self.last_read.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = Stamp::of(&self.key_file);
        if stamp == last_read.stamp && now() < last_read.at + READ_INTERVAL {
            return false;
        }
        let was_replaced = fs::read(&self.key_file).is_ok_and(|key| key != self.key);
        if !was_replaced {
            *last_read = Reading { at: now(), stamp };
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
