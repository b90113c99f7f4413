//! Typed settings, and their conversion to client options.

use std::time::Duration;

use bb_erasure::Geometry;

use super::Values;
use super::definitions::{geometry, server_list};
use crate::{ClientOptions, InterfaceName, process};

/// The validated settings.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The servers to contact for the cluster map.
    pub servers: Vec<String>,
    /// Network interfaces to use; empty for automatic selection.
    pub interfaces: Vec<InterfaceName>,
    /// The mount point of the backing file system. Empty if it is not configured.
    pub mount_point: String,
    /// The mount point of the buffer. Empty if it is not configured.
    pub fuse_mount_point: String,
    /// Timeout of the initial connection.
    pub init_timeout: Duration,
    /// Timeout of a call.
    pub command_timeout: Duration,
    /// How long a request waits for its reply before it is retried.
    pub request_timeout: Option<Duration>,
    /// Geometry of new parity groups. `None` uses the cluster's default.
    pub geometry: Option<Geometry>,
    /// Whether blocks are placed by rendezvous hashing. `None` uses the cluster's setting.
    pub deterministic: Option<bool>,
    /// Whether the client reads ahead.
    pub read_ahead: bool,
    /// Size of the read cache.
    pub read_bytes: u64,
    /// Limit of unacknowledged writes.
    pub write_bytes: u64,
    /// Whether requests carry the Slurm job id.
    pub track_job: bool,
    /// Whether the C library reports a crash.
    pub catch_sigsegv: bool,
    /// The C library's log.
    pub log: LogSettings,
    /// The file to which the C library writes its counters. Empty means none.
    pub monitor_file: String,
}

/// The log level and destination.
#[derive(Clone, Debug, Default)]
pub struct LogSettings {
    /// From 0 (trace) to 5 (fatal).
    pub level: u8,
    /// The log file. Empty means standard error.
    pub file: String,
    /// Lines per file before rotation. 0 means no limit.
    pub lines_max: u64,
    /// Rotation is disabled at this log level and below.
    pub no_rotation_level: u8,
}

impl Settings {
    /// Converts validated values.
    ///
    /// # Errors
    /// A message that names the setting.
    pub fn from_values(values: &Values) -> Result<Self, String> {
        let text = |name: &str| values.get(name).map_or("", |value| value.text.trim());
        let number = |name: &str| {
            let text = text(name);
            text.parse::<u64>().map_err(|_| format!("{name}: '{text}' is not a number"))
        };
        let level = |name| number(name).map(|level| u8::try_from(level).unwrap_or(u8::MAX));
        let seconds = |name| number(name).map(Duration::from_secs);
        let is_set = |name| text(name) == "1";
        Ok(Self {
            servers: server_list(text("servers")),
            interfaces: InterfaceName::parse_list(text("net_if"))
                .map_err(|error| format!("net_if: {error}"))?,
            mount_point: text("mount_point").to_owned(),
            fuse_mount_point: text("fuse_mount_point").to_owned(),
            init_timeout: seconds("init_timeout")?,
            command_timeout: seconds("command_timeout")?,
            request_timeout: Some(seconds("rpc_client_timeout")?).filter(|time| !time.is_zero()),
            geometry: geometry(text("pgeom")),
            deterministic: match text("data_placement_type") {
                "" => None,
                kind => Some(kind == "DETERMINISTIC"),
            },
            read_ahead: !is_set("disable_ra"),
            read_bytes: number("rd_buffers")? << 20,
            write_bytes: number("wr_buffers")? << 20,
            track_job: is_set("job_tracking_enabled"),
            catch_sigsegv: is_set("catch_sigsegv"),
            log: LogSettings {
                level: level("debug_level")?,
                file: text("log_file").to_owned(),
                lines_max: number("log_max_lines_per_file")?,
                no_rotation_level: level("log_rotation_disable_level")?,
            },
            monitor_file: text("monitor_file").to_owned(),
        })
    }

    /// The size of the buffer pool. The write buffer and the read cache may each use a quarter of
    /// it (see [`crate::Client`]).
    pub fn pool_bytes(&self) -> usize {
        let bytes = 4 * self.read_bytes.max(self.write_bytes).max(8 << 20);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// The client options for this process.
    pub fn options(&self) -> ClientOptions {
        let defaults = ClientOptions::default();
        let job = if self.track_job { std::env::var("SLURM_JOB_ID").ok() } else { None };
        ClientOptions {
            host: process::host_name(),
            pid: std::process::id(),
            job: job.and_then(|id| id.trim().parse().ok()).unwrap_or(0),
            credentials: process::credentials(0o022),
            interfaces: self.interfaces.clone(),
            geometry: self.geometry,
            command_timeout: self.command_timeout,
            connect_timeout: Some(self.init_timeout),
            deterministic: self.deterministic,
            request_timeout: self.request_timeout.unwrap_or(defaults.request_timeout),
            write_back_bytes: self.write_bytes,
            read_cache_bytes: self.read_bytes,
            read_ahead_bytes: if self.read_ahead { defaults.read_ahead_bytes } else { 0 },
            ..defaults
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Overrides, gather};

    fn options(environment: &[(&str, &str)]) -> ClientOptions {
        let lookup =
            |name: &str| environment.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned());
        let (values, errors) = gather(&Overrides::new(), lookup);
        assert_eq!(errors, Vec::<String>::new());
        Settings::from_values(&values).expect("good").options()
    }

    /// client-lib/tests/options.rs and cli/tests/native_api test the effect of each option.
    #[test]
    fn environment_variables_map_to_client_options() {
        let defaults = options(&[]);
        assert_eq!(defaults.deterministic, None);
        let kind = |kind| options(&[("IM_CLIENT_DATA_PLACEMENT_TYPE", kind)]).deterministic;
        assert_eq!(kind("DETERMINISTIC"), Some(true));
        assert_eq!(kind("NONDETERMINISTIC"), Some(false));
        assert!(defaults.read_ahead_bytes > 0);
        assert_eq!(options(&[("IM_CLIENT_DISABLE_RA", "1")]).read_ahead_bytes, 0);
        let buffers = [("IM_CLIENT_RD_BUFFERS", "64"), ("IM_CLIENT_WR_BUFFERS", "128")];
        let buffers = options(&buffers);
        assert_eq!((buffers.read_cache_bytes, buffers.write_back_bytes), (64 << 20, 128 << 20));
        let times = [("IM_CLIENT_COMMAND_TIMEOUT", "7"), ("IM_RPC_CLIENT_TIMEOUT_SECONDS", "3")];
        let times = options(&times);
        assert_eq!(times.command_timeout, Duration::from_secs(7));
        assert_eq!(times.request_timeout, Duration::from_secs(3));
        assert_eq!(defaults.request_timeout, ClientOptions::default().request_timeout);
    }
}
