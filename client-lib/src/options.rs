//! Settings of a client.

use std::time::Duration;

use bb_erasure::Geometry;
use bb_proto::meta::Credentials;
use bb_transport::auth::Choice;
use bb_transport::rails::InterfaceName;

use crate::BatchJob;

/// The options of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Host name, for diagnostics.
    pub host: String,
    /// Process id, for diagnostics.
    pub pid: u32,
    /// Numeric job id, or 0. Usage is charged to it if `batch_job` is `None`.
    pub job: u64,
    /// The job and step to charge usage to.
    pub batch_job: Option<BatchJob>,
    /// The identity to use on the backing file system. The default is the process's effective user
    /// and groups, with the umask 022.
    pub credentials: Credentials,
    /// The authentication method. By default the server chooses.
    pub auth: Choice,
    /// The network interfaces to use. If the list is empty, the client uses verbs if both ends
    /// support it, and TCP otherwise.
    pub interfaces: Vec<InterfaceName>,
    /// Geometry of new parity groups. `None` uses the cluster's default.
    pub geometry: Option<Geometry>,
    /// The name of the slice to write to. An empty name selects the unnamed slice, and `None`
    /// selects all nodes. Reads are not restricted.
    pub slice: Option<String>,
    /// How long a call waits for an unresponsive cluster or for free space.
    pub command_timeout: Duration,
    /// Timeout of the initial connection. `None` uses `command_timeout`.
    pub connect_timeout: Option<Duration>,
    /// Block placement: rendezvous hashing (true), or the less loaded of two devices (false).
    /// `None` uses the cluster map's setting.
    pub deterministic: Option<bool>,
    /// How long a request waits for its reply before it is retried.
    pub request_timeout: Duration,
    /// Bytes of written data, unsealed and sealed, that the cluster has not acknowledged yet.
    /// Limited to a quarter of the buffer pool.
    pub write_back_bytes: u64,
    /// Maximum number of sealed, unacknowledged parity groups per file. A file gets more than four
    /// only while over a quarter of `write_back_bytes` is free, and more than sixteen only if the
    /// measured latency and rate need that.
    pub sealed_per_file_max: usize,
    /// Size of the read cache, in bytes. Limited to a quarter of the buffer pool.
    pub read_cache_bytes: u64,
    /// Maximum readahead window, in bytes. Above 4 MiB, the window follows the measured latency and
    /// rate, within the read cache.
    pub read_ahead_bytes: u64,
    /// Bytes of a file that one fragment map lookup covers. Must be a power of two. With 4 KiB
    /// fragments, 4 MiB gives a reply of about 50 KiB. Sequential readers get a larger range if the
    /// reply stays small.
    pub map_piece_bytes: u64,
    /// How long a cached fragment map stays valid.
    pub map_age_max: Duration,
    /// Data up to this size is sent inline with its commit instead of being written to blocks.
    pub inline_bytes_max: usize,
}

impl ClientOptions {
    /// The job of the client's own calls.
    pub(crate) fn own_job(&self) -> Option<crate::BatchJob> {
        let numbered = || crate::BatchJob { id: self.job.to_string(), step: None };
        self.batch_job.clone().or_else(|| (self.job != 0).then(numbered))
    }
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            host: String::new(),
            pid: 0,
            job: 0,
            batch_job: None,
            credentials: crate::connection::process::credentials(0o022),
            auth: Choice::default(),
            interfaces: Vec::new(),
            geometry: None,
            slice: None,
            command_timeout: Duration::from_secs(600),
            connect_timeout: None,
            deterministic: None,
            request_timeout: Duration::from_secs(10),
            write_back_bytes: 64 << 20,
            sealed_per_file_max: 512,
            read_cache_bytes: 32 << 20,
            read_ahead_bytes: 1 << 30,
            map_piece_bytes: 4 << 20,
            map_age_max: Duration::from_secs(1),
            inline_bytes_max: 16 << 10,
        }
    }
}
