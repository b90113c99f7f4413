//! Automatic sync and purge of a running cluster.

use serde_json::Value;

use crate::{LocalCluster, Result, at};

/// The thresholds of automatic sync and purge, in percent.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    sync: u8,
    purge: u8,
}

impl Thresholds {
    /// The product's defaults.
    pub const DEFAULT: Self = Self { sync: 50, purge: 20 };
    /// Any dirty data is synced and any clean data is purged, unless its file is pinned.
    pub const LOW: Self = Self { sync: 0, purge: 100 };
}

impl LocalCluster {
    /// Changes the thresholds of the running cluster.
    pub fn set_thresholds(&self, thresholds: Thresholds) -> Result<()> {
        let Thresholds { sync, purge } = thresholds;
        for (name, percent) in [("sync-threshold", sync), ("purge-threshold", purge)] {
            let mut bbadm = self.client_command("bbadm");
            bbadm.args(["--timeout", "60", "cluster", "set", name, &percent.to_string()]);
            let output = bbadm.output().map_err(at(bbadm.get_program()))?;
            if !output.status.success() {
                let errors = String::from_utf8_lossy(&output.stderr);
                return Err(format!("cannot set {name}: {}", errors.trim()));
            }
        }
        Ok(())
    }

    /// Waits until the running servers have both synced and purged data by themselves since they
    /// started. Returns the status.
    pub fn wait_for_automatic_work(&self, seconds: u64) -> Result<Value> {
        self.wait_for("an automatic sync and an automatic purge", seconds, |status| {
            let counters = ["synced_bytes", "purged_bytes"];
            counters.iter().all(|counter| status["engine"][counter].as_u64() > Some(0))
        })
    }
}
