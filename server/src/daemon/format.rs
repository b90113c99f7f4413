//! `bbd format`: creates device files, formats the devices and marks the backing file system.
//!
//! All checks come before the first change. The marker, or a joining node's record, is written
//! last. A failure or a signal before that point removes what the run has made, and the next run
//! recognizes the leftovers of a run that was killed.

mod interrupt;
mod join;
mod location;
mod sizes;
mod stores;
mod warnings;

use std::path::PathBuf;

use bb_cluster::ClusterMap;
use bb_erasure::CodecId;
use bb_nvme::{DeviceRef, Opener};
use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt};
use bb_transport::auth::ClusterKey;
use rustix::rand::{GetRandomFlags, getrandom};
use serde::Serialize;

use self::interrupt::Interrupt;
pub(super) use self::join::{get_map, status};
pub(super) use self::sizes::{new_node, used_log_bytes};
use self::stores::Stores;
pub(super) use self::stores::{
    CheckedStore, head_bytes, ignored_size, is_device_node, link_target,
};
pub use self::warnings::FormatWarning;
use bb_bfs::fencing::test_locks_before_join;
use bb_bfs::ownership::{Marker, Owner, Past, cluster_of};
use bb_bfs::posix::{self, OwnershipFiles};

use super::auth::{Auth, check_munge};
use super::{
    DaemonError, StoreReport, check_providers, kernel, opener, ownership, pool, shard_count,
};
use crate::config::Config;
use crate::node::shards::ShardPlan;
use crate::node::{self, FormatPlan, JoinPlan, LoggedNode, Progress};
use crate::sizing::{FormatSizes, Model};

/// The window W of invariant 1 (orphan blocks). It exceeds the time for which a client may hold a
/// sealed group, plus a failover.
const WINDOW_TICKS: u32 = 60;
/// The setting `sync-age` of a new cluster.
const SYNC_AGE_SECONDS: i64 = 600;

/// The flags of a format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FormatOptions {
    /// Overwrite existing data, unless a server has the device open.
    pub force: bool,
    /// Do not zero-fill files, which makes each first write much slower. See invariant 13 (volatile
    /// caches).
    pub sparse: bool,
    /// Replace the cluster that uses the backing file system, even if it has other servers.
    pub take_over: bool,
}

/// The result of a format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FormatReport {
    /// UUID of the cluster.
    pub cluster: String,
    /// This format created the cluster key. Every other server needs a copy.
    pub key_created: bool,
    /// The node id.
    pub node: u32,
    /// Total capacity of the data devices.
    pub device_bytes: u64,
    /// Number of data devices.
    pub devices: usize,
    /// Number of shards.
    pub shards: u32,
    /// The log and the data devices, with their real sizes.
    pub stores: Vec<StoreReport>,
}

/// An error that only a format has.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// `--take-over` was given to a node that joins.
    #[error("--take-over creates a new cluster, but `join` is set in [cluster]; drop one of them")]
    TakeOverWithJoin,
    /// The backing file system is not mounted.
    #[error("{path} is a mount point in /etc/fstab, but nothing is mounted there; mount it first")]
    NotMounted {
        /// The configured directory.
        path: PathBuf,
    },
    /// Two clusters would buffer the same files.
    #[error(
        "{path} overlaps {other}, the backing file system of another cluster; correct `path` in \
         [bfs], or remove {other}/.burstbay if that cluster no longer exists"
    )]
    Overlap {
        /// The configured directory.
        path: PathBuf,
        /// The other cluster's directory, above or below it.
        other: PathBuf,
    },
    /// Another format finished first.
    #[error(
        "another `bbd format` has just created a cluster on the backing file system; set `join` \
         in [cluster] on all servers but one"
    )]
    Concurrent,
    /// A signal arrived.
    #[error("interrupted")]
    Interrupted,
}

/// Formats the node that `config` describes, and creates or joins a cluster.
///
/// `warn` receives the warnings about data loss before anything is changed, also if the format is
/// then refused. `progress` receives a label, the bytes done and the total bytes. After SIGHUP,
/// SIGINT or SIGTERM, the changes are undone and the signal ends the process.
///
/// # Errors
/// [`DaemonError`].
pub fn format(
    config: &Config,
    options: FormatOptions,
    warn: &mut dyn FnMut(&FormatWarning),
    progress: Progress<'_>,
) -> Result<FormatReport, DaemonError> {
    check_providers(config)?;
    super::choose_users(&config.auth);
    if options.take_over && !config.cluster.join.is_empty() {
        return Err(FormatError::TakeOverWithJoin.into());
    }
    let (executor, uring) = kernel::executor(config)?;
    let (rt, pool) = (executor.rt(), pool(config)?);
    let mut opener = opener(config, &rt, &uring, &pool);
    executor.block_on(async {
        let mut run =
            Format::check(config, options, (&rt, &uring, &pool), &mut opener, warn).await?;
        let interrupt = Interrupt::defer();
        let result = run.apply(&mut opener, &interrupt, warn, progress).await;
        if result.is_err() {
            run.roll_back().await;
            interrupt.deliver();
        }
        result
    })
}

/// Runs the checks of a format that need neither the devices nor the cluster. Changes nothing.
///
/// # Errors
/// The error with which a format would be refused.
pub fn check_format(config: &Config) -> Result<(), DaemonError> {
    posix::check_not_covered(&config.bfs.path)?;
    if !config.cluster.join.is_empty() {
        return Ok(());
    }
    let files = OwnershipFiles::new(&config.bfs.path);
    let Some(marker) = files.marker()? else { return Ok(location::check(config)?) };
    let evidence = files.evidence(marker)?;
    // Only the log can show whether this is the one server of a cluster that is being upgraded.
    if !matches!(marker.owner, Owner::Named(_)) && evidence.nodes.len() <= 1 {
        return Ok(());
    }
    let past = Past { map: None, device_clusters: &[], location: ownership::location(config) };
    Ok(evidence.check_fresh_start(past)?)
}

/// A format that has passed its checks.
struct Format<'a> {
    config: &'a Config,
    options: FormatOptions,
    rt: &'a Rt,
    pool: &'a BufPool,
    files: OwnershipFiles,
    stores: Stores,
    shards: ShardPlan,
    /// The marker and the node from before the format.
    marker: Option<Marker>,
    logged: Option<LoggedNode>,
    /// `None` if the format creates a cluster.
    join: Option<JoinPlan>,
    /// The cluster key and its new directories, if this format created them, innermost first.
    key_paths: Vec<PathBuf>,
}

impl<'a> Format<'a> {
    async fn check(
        config: &'a Config,
        options: FormatOptions,
        (rt, uring, pool): (&'a Rt, &Uring, &'a BufPool),
        opener: &mut Opener,
        warn: &mut dyn FnMut(&FormatWarning),
    ) -> Result<Self, DaemonError> {
        let creates_cluster = config.cluster.join.is_empty();
        let auth = if creates_cluster && config.auth.is_on() && !config.auth.key.exists() {
            check_munge(&config.auth)?;
            None
        } else {
            Some(Auth::new(&config.auth)?)
        };
        posix::check_before_format(&config.bfs.path, !creates_cluster)?;
        let mut stores = Stores::open(opener, pool, config, options.force).await?;
        let logged = stores.logged_node(rt).await;
        let files = OwnershipFiles::new(&config.bfs.path);
        let marker = files.marker()?;
        let is_complete =
            marker.zip(logged.as_ref()).is_some_and(|(m, node)| m.belongs_to(&node.map));
        stores.adopt_leftovers(rt, logged.as_ref(), is_complete).await;
        let devices: Vec<_> = config.devices.iter().map(|store| store.address.location()).collect();
        let count = shard_count::at_format(config, used_log_bytes(config, stores.bytes().0))?;
        let mut run = Self {
            shards: ShardPlan::new(count, &config.log.address.location(), &devices),
            config,
            options,
            rt,
            pool,
            files,
            stores,
            marker,
            logged,
            join: None,
            key_paths: Vec::new(),
        };
        if let Some(auth) = auth.filter(|_| !creates_cluster) {
            let mut plan = join::plan(config, &auth, run.shards.clone(), rt, uring, pool).await?;
            ownership::marker_for(config, &plan.map)?.owner.admit(cluster_of(&plan.map))?;
            let bfs = posix::PosixBfs::open(&config.bfs.path, posix::Limits::default())?;
            let tested = test_locks_before_join(rt, &bfs, &*plan.caller, &plan.map).await;
            tested.map_err(node::StartError::from)?;
            plan.sizes = run.sized(Some(&plan)).1;
            run.join = Some(plan);
        } else if let Some(marker) = marker {
            run.check_owner(marker)?;
        } else {
            location::check(config)?;
        }
        run.warnings().iter().for_each(&mut *warn);
        if !options.force {
            run.stores.require_blank()?;
        }
        run.stores.require_space()?;
        if !config.node.witness {
            let warnings = run.sized(run.join.as_ref()).0.warnings();
            warnings.into_iter().for_each(|(_, text)| warn(&text.into()));
        }
        Ok(run)
    }

    fn sized(&self, join: Option<&JoinPlan>) -> (Model, FormatSizes) {
        let joined = join.map(|plan| (&plan.map, plan.sizes.chunk));
        new_node(self.config, self.shards.count(), self.stores.bytes(), joined)
    }

    fn check_owner(&self, marker: Marker) -> Result<(), DaemonError> {
        if self.options.take_over {
            return Ok(());
        }
        Ok(self.files.evidence(marker)?.check_fresh_start(Past {
            map: self.logged.as_ref().map(|node| &node.map),
            device_clusters: &self.stores.clusters(),
            location: ownership::location(self.config),
        })?)
    }

    fn warnings(&self) -> Vec<FormatWarning> {
        let joined = self.join.as_ref().map(|plan| cluster_of(&plan.map));
        let logged = self.logged.as_ref();
        let mut all = warnings::about_stores(logged, &self.stores.clusters(), joined);
        if joined.is_none() {
            all.extend(warnings::about_marker(self.marker, logged));
        }
        if let Some(plan) = &self.join {
            all.extend(warnings::about_predecessors(&plan.map, &plan.address));
        }
        all.extend(self.stores.ignored_sizes().map(FormatWarning::from));
        all
    }

    async fn apply(
        &mut self,
        opener: &mut Opener,
        interrupt: &Interrupt,
        warn: &mut dyn FnMut(&FormatWarning),
        progress: Progress<'_>,
    ) -> Result<FormatReport, DaemonError> {
        self.record_old_node()?;
        let sparse = self.options.sparse;
        let (log, devices) =
            self.stores.prepare(self.rt, opener, sparse, interrupt, progress).await?;
        let (cluster, node) = if let Some(plan) = &self.join {
            (cluster_of(&plan.map), self.join(plan, &log, &devices, interrupt, progress).await?)
        } else {
            let bfs = self.marker.map_or_else(new_uuid, |marker| Ok(marker.bfs))?;
            let plan = plan(self.config, bfs, self.shards.clone(), self.sized(None));
            let map = node::format(self.rt, self.pool, &log, &devices, &plan, progress).await?;
            self.create_key()?;
            if interrupt.is_pending() {
                return Err(FormatError::Interrupted.into());
            }
            self.write_marker(Marker { bfs, owner: Owner::Named(cluster_of(&map)) })?;
            // The cluster exists now, so nothing may fail any more.
            if let Err(error) = self.replace_traces(&map, warn).await {
                warn(&error.to_string().into());
            }
            (cluster_of(&map), plan.node)
        };
        Ok(FormatReport {
            cluster: cluster.to_string(),
            key_created: !self.key_paths.is_empty(),
            node,
            device_bytes: devices.iter().map(|device| device.info().capacity_bytes).sum(),
            devices: devices.len(),
            shards: self.shards.count(),
            stores: self.stores.reports(),
        })
    }

    /// Records the only server of the old cluster before its log is destroyed. If the format then
    /// fails, the record is the retry's proof that it may replace that cluster.
    fn record_old_node(&mut self) -> Result<(), DaemonError> {
        let (Some(marker), Some(old)) = (self.marker, &self.logged) else { return Ok(()) };
        let is_recorded = matches!(marker.owner, Owner::Named(_));
        if self.join.is_some() || self.options.take_over || is_recorded {
            return Ok(());
        }
        let record =
            ownership::record(self.config, cluster_of(&old.map), old.node, old.incarnation);
        ownership::name_cluster(&self.files, record.cluster)?;
        ownership::register(&self.files, &old.map, &record)?;
        self.marker = self.files.marker()?;
        Ok(())
    }

    /// Joins the cluster and returns the node id.
    async fn join(
        &self,
        plan: &JoinPlan,
        log: &DeviceRef,
        devices: &[DeviceRef],
        interrupt: &Interrupt,
        progress: Progress<'_>,
    ) -> Result<u32, DaemonError> {
        let node = node::join(self.rt, self.pool, log, devices, plan, progress).await?.0;
        let record = ownership::record(self.config, cluster_of(&plan.map), node, 0);
        let recorded = if interrupt.is_pending() {
            Err(FormatError::Interrupted.into())
        } else {
            self.files.write_record(&record).map_err(DaemonError::from)
        };
        // Earlier formats of this server, which were killed or never followed by a start.
        let earlier = plan.map.nodes.iter().filter(|other| {
            other.address == plan.address && other.incarnation == 0 && !other.has_left()
        });
        let unused =
            if recorded.is_ok() { earlier.map(|other| other.id).collect() } else { vec![node] };
        for node in unused {
            if node::withdraw(self.rt, plan, node).await {
                // The map overrides a record that stays behind.
                let _ = self.files.remove_record(node);
            }
        }
        recorded.map(|()| node)
    }

    fn create_key(&mut self) -> Result<(), DaemonError> {
        let path = &self.config.auth.key;
        if self.config.auth.is_on() {
            let missing = path.ancestors().take_while(|path| !path.exists());
            self.key_paths = missing.map(PathBuf::from).collect();
            if !ClusterKey::create(path)? {
                self.key_paths.clear();
            }
        }
        Ok(())
    }

    /// Gives the backing file system to the new cluster. The old state is checked again, because
    /// zero-filling may have taken hours.
    fn write_marker(&self, new: Marker) -> Result<(), DaemonError> {
        let Some(old) = self.marker else {
            return self.create_marker(new);
        };
        let locked = self.files.lock_marker()?;
        let is_replaced =
            old.owner.cluster().is_some_and(|id| locked.marker.owner.admit(id).is_err());
        if locked.marker.bfs != old.bfs || is_replaced {
            return Err(FormatError::Concurrent.into());
        }
        self.check_owner(locked.marker)?;
        posix::create_identity(&self.config.bfs.path)?;
        Ok(locked.set_owner(new.owner)?)
    }

    fn create_marker(&self, marker: Marker) -> Result<(), DaemonError> {
        self.files.create_directory()?;
        let path = &self.config.bfs.path;
        match posix::create_identity(path).and_then(|()| self.files.create_marker(marker)) {
            Ok(true) => Ok(()),
            Ok(false) => Err(FormatError::Concurrent.into()),
            Err(error) => {
                // A concurrent format may have succeeded, and needs the identity file.
                if matches!(self.files.marker(), Ok(None)) {
                    posix::remove_identity(path);
                    self.files.remove_directory();
                }
                Err(error.into())
            }
        }
    }

    /// Waits for the old cluster's servers to stop, and replaces their files with this node's.
    async fn replace_traces(
        &self,
        map: &ClusterMap,
        warn: &mut dyn FnMut(&FormatWarning),
    ) -> Result<(), DaemonError> {
        if let Some(old) = self.marker
            && let Some(warning) = ownership::wait_for_exits(self.rt, &self.files, old).await?
        {
            warn(&warning.into());
        }
        self.files.remove_traces()?;
        let record = ownership::record(self.config, cluster_of(map), self.config.node.id, 0);
        Ok(self.files.write_record(&record)?)
    }

    async fn roll_back(&self) {
        self.stores.roll_back().await;
        for path in &self.key_paths {
            let _ = std::fs::remove_file(path).or_else(|_| std::fs::remove_dir(path));
        }
    }
}

fn plan(
    config: &Config,
    bfs: [u8; 16],
    shards: ShardPlan,
    (model, sizes): (Model, FormatSizes),
) -> FormatPlan {
    let cluster = &config.cluster;
    let codec = if cfg!(feature = "isal") { CodecId::ISAL } else { CodecId::REED_SOLOMON_SIMD };
    FormatPlan {
        node: config.node.id,
        address: config.node.listen.clone(),
        bfs,
        data: cluster.data,
        parity: cluster.parity,
        codec: codec.0,
        partitions: model.partitions,
        region_log2: model.region_bytes.trailing_zeros(),
        window_ticks: WINDOW_TICKS,
        sync_age_seconds: Some(SYNC_AGE_SECONDS),
        deterministic: cluster.deterministic,
        policy: bb_cluster::Policy {
            sync_percent: Some(cluster.sync_percent),
            purge_percent: Some(cluster.purge_percent),
            ..Default::default()
        },
        // Files were zero-filled when they were created, and block devices do not need it.
        zero_fill: false,
        shards,
        sizes,
    }
}

fn new_uuid() -> Result<[u8; 16], DaemonError> {
    let mut uuid = [0_u8; 16];
    // `getrandom` never returns a short read for a request this small.
    getrandom(&mut uuid, GetRandomFlags::empty()).map_err(|errno| DaemonError::Os {
        context: "cannot generate a UUID",
        error: errno.into(),
    })?;
    Ok(uuid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::signature;

    #[test]
    fn refusal_names_known_contents() {
        let refusal = |head: &[u8]| {
            let contents = signature::identify(head);
            DaemonError::NotBlank { path: "/dev/loop0".to_owned(), contents }.to_string()
        };
        assert_eq!(
            refusal(b"XFSB"),
            "/dev/loop0 contains an XFS file system; use --force to overwrite it"
        );
        assert_eq!(
            refusal(&[0, 0, 1]),
            "/dev/loop0 already contains data; use --force to overwrite it"
        );
    }
}
