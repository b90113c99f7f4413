//! The limits and timeouts of a client's connections.

use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::limiter::Rate;
use bb_transport::auth::{Choice, ClientKeys, Method};
use bb_transport::encryption::Encryption;
use bb_transport::{ClientConfig, RenewAuth};

use super::Config;
use super::job_size::JobSize;
use super::key_files::KeyFile;
use crate::helpers::HelperCount;
use crate::{Consistency, GrowthLimit};

/// The connect rate is divided by at least this number. Mounts and small jobs on many nodes do not
/// know of each other.
const RATE_PARTS_MIN: u64 = 125;

/// How a client uses its servers: its key, local placement, and limits and timeouts.
/// [`super::Settings`] has the configured ones. The default has the limits for the size of this
/// process's job, and keeps the buffers at the sizes that the caller gives.
#[derive(Clone, Copy, Debug)]
pub struct NetworkSettings {
    pub(crate) queue_pairs_max: usize,
    pub(crate) connect_rate: Rate,
    pub(crate) connect_timeout: Duration,
    pub(crate) resolve_timeout: Duration,
    pub(crate) idle_timeout: Option<Duration>,
    pub(crate) relaxed_ordering: bool,
    pub(crate) traffic_class: Option<u8>,
    pub(crate) ack_timeout: Option<u8>,
    pub(crate) is_admin: bool,
    pub(crate) keys: ClientKeys,
    key_file: Option<KeyFile>,
    encryption: Encryption,
    pub(crate) places_locally: bool,
    pub(crate) space_timeout: Option<Duration>,
    pub(crate) is_scratch: bool,
    pub(crate) consistency: Consistency,
    pub(crate) helpers: HelperCount,
    grows_writes: bool,
    grows_reads: bool,
    job: JobSize,
    /// The clients of this process.
    clients: u64,
    /// The path is leaked, because this type is `Copy`.
    pub(crate) instance_key_file: Option<&'static CStr>,
}

impl Default for NetworkSettings {
    fn default() -> Self {
        let launched = JobSize::from_variables(|name| std::env::var(name).ok());
        let network = Config { launched, ..Config::default() }.network();
        Self { grows_writes: false, grows_reads: false, ..network }
    }
}

impl NetworkSettings {
    /// The share of one of a process's `clients`.
    #[must_use]
    pub fn shared_by(self, clients: usize) -> Self {
        Self {
            queue_pairs_max: self.queue_pairs_max.div_ceil(clients.max(1)),
            connect_rate: self.connect_rate.divided_by(clients as u64),
            clients: self.clients * clients.max(1) as u64,
            ..self
        }
    }

    /// Selects the few connections that servers reserve for administrators' tools.
    #[must_use]
    pub const fn for_administration(self) -> Self {
        Self { is_admin: true, ..self }
    }

    /// How far the buffers may grow on this host.
    pub(crate) fn growth_limit(&self) -> GrowthLimit {
        if !self.grows_writes && !self.grows_reads {
            return GrowthLimit::default();
        }
        let memory_bytes = bb_runtime::memory_limit_bytes().unwrap_or(0);
        self.growth_limit_for(memory_bytes, bb_runtime::memlock_limit_bytes())
    }

    /// How far the buffers may grow with this much memory, and this `ulimit -l`.
    #[doc(hidden)]
    pub fn growth_limit_for(&self, memory_bytes: u64, lockable_bytes: Option<u64>) -> GrowthLimit {
        let sharers = JobSize {
            ranks_per_node: self.job.ranks_per_node.saturating_mul(self.clients),
            ..self.job
        };
        GrowthLimit {
            writes: self.grows_writes,
            reads: self.grows_reads,
            pool_bytes: sharers.pool_bytes_max(memory_bytes),
            lockable_bytes: lockable_bytes.map(|bytes| bytes / self.clients),
        }
    }

    /// The authentication and encryption of the connections.
    pub(crate) fn method(&self, choice: &Choice) -> Rc<dyn Method> {
        choice.method_with(self.encryption, self.keys)
    }

    /// Builds [`Self::method`] again from the file of the keys. An instance with another key is
    /// another instance, so its clients keep their key.
    pub(crate) fn renewal(self, choice: &Choice) -> Option<RenewAuth> {
        let key_file = self.key_file.filter(|_| self.instance_key_file.is_none())?;
        let choice = choice.clone();
        let current = Cell::new(self.keys);
        Some(Rc::new(move || {
            let keys = key_file.read().ok()?;
            // A new method would not have root's ticket.
            (current.replace(keys) != keys).then(|| choice.method_with(self.encryption, keys))
        }))
    }
}

impl Config {
    fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    pub(super) fn job_size(&self) -> JobSize {
        let ranks_per_node = self.number("ranks_per_node").unwrap_or(self.launched.ranks_per_node);
        let ranks = self.number("job_ranks").unwrap_or(self.launched.ranks);
        JobSize { ranks: ranks.max(ranks_per_node), ranks_per_node }
    }

    pub(super) fn network(&self) -> NetworkSettings {
        let job = self.job_size();
        let time = |name: &str| Duration::try_from_secs_f64(self.text(name).parse().ok()?).ok();
        let resolve_timeout = time("resolve_timeout").unwrap_or_default();
        let queue_pairs = self.number("queue_pairs").unwrap_or(job.queue_pairs());
        let rate = Rate::per_second(self.number("connect_rate").unwrap_or_default());
        let idle_seconds = self.number("rpc_conn_no_activity_timeout");
        let idle_seconds = idle_seconds.filter(|n| (1..super::settings::SECONDS_MAX).contains(n));
        let is_instance = !self.text("instance").is_empty();
        let key_file = CString::new(self.text("key_file")).ok().filter(|_| is_instance);
        NetworkSettings {
            keys: self.keys,
            key_file: self.key_file,
            encryption: Encryption::from_name(self.text("encryption")).unwrap_or_default(),
            places_locally: self.text("data_placement_type") == "LOCAL",
            space_timeout: time("space_timeout"),
            instance_key_file: key_file.map(|path| &*Box::leak(path.into_boxed_c_str())),
            is_scratch: is_instance && self.text("mount_point").is_empty(),
            consistency: self.text("consistency").parse().unwrap_or_default(),
            queue_pairs_max: usize::try_from(queue_pairs).unwrap_or(usize::MAX),
            connect_rate: rate.divided_by(job.ranks.max(RATE_PARTS_MIN)),
            connect_timeout: time("connect_timeout")
                .unwrap_or(ClientConfig::connect_limit_for(resolve_timeout)),
            resolve_timeout,
            idle_timeout: idle_seconds.map(Duration::from_secs),
            relaxed_ordering: self.text("relaxed_ordering") == "1",
            traffic_class: self.text("traffic_class").parse().ok(),
            ack_timeout: self.text("ack_timeout").parse().ok(),
            helpers: (self.text("helper_threads").parse())
                .map_or(HelperCount::OnDemand(job.helper_threads()), HelperCount::Fixed),
            grows_writes: !self.is_set("wr_buffers"),
            grows_reads: !self.is_set("rd_buffers"),
            job,
            clients: 1,
            is_admin: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Overrides;

    fn config(variables: &str) -> Config {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let environment = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Config::gather(&Overrides::new(), &environment, &[])
    }

    #[test]
    fn ranks_divide_buffers_queue_pairs_and_the_connect_rate() {
        let daemons = "SLURM_STEP_NUM_TASKS=1000 SLURM_STEP_NUM_NODES=1000";
        let mpirun = format!("{daemons} PMI_SIZE=128000 MPI_LOCALNRANKS=128");
        for (variables, expected) in [
            ("", (128, 2560, 5)),
            ("SLURM_STEP_NUM_TASKS=8 SLURM_STEP_NUM_NODES=0", (128, 2560, 5)),
            (daemons, (128, 2560, 40)),
            ("SLURM_STEP_NUM_TASKS=128000 SLURM_STEP_NUM_NODES=1000", (32, 20, 5120)),
            (mpirun.as_str(), (32, 20, 5120)),
            ("BB_RANKS_PER_NODE=64 BB_JOB_RANKS=1000 BB_CONNECT_RATE=500", (64, 40, 2000)),
            ("BB_RANKS_PER_NODE=125 BB_QUEUE_PAIRS=7 IM_CLIENT_WR_BUFFERS=32", (128, 7, 5)),
        ] {
            let settings = config(variables).settings().unwrap();
            let interval_ms = settings.network.connect_rate.cost(1).as_millis();
            let found =
                (settings.pool_bytes() >> 20, settings.network.queue_pairs_max, interval_ms);
            assert_eq!(found, expected, "{variables}");
        }
    }

    #[test]
    fn buffers_grow_with_the_memory_per_rank_unless_they_are_set() {
        let pool_mib = |variables, memory_gib: u64| {
            config(variables).network().growth_limit_for(memory_gib << 30, None).pool_bytes >> 20
        };
        assert_eq!([512, 8, 1].map(|memory_gib| pool_mib("", memory_gib)), [1024, 512, 64]);
        assert_eq!(pool_mib("BB_RANKS_PER_NODE=8", 512), 512);
        let many = "BB_RANKS_PER_NODE=128";
        assert_eq!(
            pool_mib(many, 4096),
            config(many).settings().unwrap().pool_bytes() as u64 >> 20
        );
        let mount = config("").network().shared_by(8).growth_limit_for(512 << 30, Some(800));
        assert_eq!((mount.pool_bytes >> 20, mount.lockable_bytes), (512, Some(100)));
        let set = config("IM_CLIENT_RD_BUFFERS=32").network().growth_limit();
        assert!(set.writes && !set.reads);
        assert_eq!(NetworkSettings::default().growth_limit(), GrowthLimit::default());
    }

    #[test]
    fn verbs_options_are_read() {
        let defaults = config("").network();
        assert_eq!((defaults.relaxed_ordering, defaults.traffic_class), (true, None));
        let changed = config("BB_RELAXED_ORDERING=off BB_TRAFFIC_CLASS=106").network();
        assert_eq!((changed.relaxed_ordering, changed.traffic_class), (false, Some(106)));
        assert_eq!(config("BB_TRAFFIC_CLASS=256").errors().len(), 1);
        let ack_timeout = |variables| config(variables).network().ack_timeout;
        assert_eq!(["", "BB_ACK_TIMEOUT=20"].map(ack_timeout), [Some(18), Some(20)]);
    }

    #[test]
    fn limits_and_timeouts_must_be_positive() {
        for bad in ["BB_QUEUE_PAIRS=0", "BB_RANKS_PER_NODE=0", "BB_CONNECT_TIMEOUT=0"] {
            assert_eq!(config(bad).errors().len(), 1, "{bad}");
        }
        assert_eq!(config("").network().connect_timeout.as_millis(), 3000);
        assert!(config("").show().contains("\nconnect_timeout = 3 (default)\n"));
        assert_eq!(config("BB_RESOLVE_TIMEOUT=5s").network().connect_timeout.as_millis(), 10_600);
        assert_eq!(
            config("IM_RPC_CONN_NO_ACTIVITY_TIMEOUT_SECONDS=0").network().idle_timeout,
            None
        );
    }
}
