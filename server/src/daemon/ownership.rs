//! Keeps a server on a backing file system that belongs to its cluster: the checks at start, the
//! migration of old markers, the watch for a takeover, and `bbd take-over`.

use std::time::Duration;

use bb_bfs::ownership::{Marker, NodeRecord, Owner, OwnershipError, cluster_of};
use bb_bfs::posix::{OwnershipFiles, SetupError};
use bb_bfs::process_id::ProcessId;
use bb_blockstore::Uuid;
use bb_cluster::ClusterMap;
use bb_commitlog::ClusterUuid;
use bb_context::Shared;
use bb_runtime::{Rt, ThreadPool};

use super::{DaemonError, check_providers, kernel, opener, pool};
use crate::config::Config;
use crate::node::{self, StartError};

/// How often a running server reads the marker.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two attempts to write the node record.
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a takeover waits for the servers of the old cluster to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// See [`NodeRecord::location`].
pub(super) fn location(config: &Config) -> u128 {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let text = format!("{}\0{}\0{}", host.trim(), config.node.listen, config.log.address);
    xxhash_rust::xxh3::xxh3_128(text.as_bytes())
}

/// The record of the server that `config` describes.
pub(super) fn record(
    config: &Config,
    cluster: ClusterUuid,
    node: u32,
    incarnation: u64,
) -> NodeRecord {
    let address = config.node.listen.clone();
    NodeRecord { cluster, node, incarnation, location: location(config), address }
}

/// Reads the marker, which must be that of the file system that `map` was formatted with.
pub(super) fn marker_for(config: &Config, map: &ClusterMap) -> Result<Marker, DaemonError> {
    let path = &config.bfs.path;
    let marker = OwnershipFiles::new(path).marker()?;
    let marker = marker.ok_or_else(|| SetupError::NoMarker { path: path.display().to_string() })?;
    if map.bfs != marker.bfs {
        let expected = Uuid(map.bfs.as_slice().try_into().unwrap_or_default());
        return Err(StartError::WrongBfs { found: Uuid(marker.bfs), expected }.into());
    }
    Ok(marker)
}

/// Checks that `process` may start, and names its cluster in a marker that names none.
pub(super) fn admit(
    config: &Config,
    map: &ClusterMap,
    process: ProcessId,
) -> Result<(), StartError> {
    let (files, cluster) = (OwnershipFiles::new(&config.bfs.path), cluster_of(map));
    name_cluster(&files, cluster)?;
    Ok(files.trace(cluster, process.node.0)?.check_start(process, &config.node.listen)?)
}

/// Makes an unnamed marker name `cluster`. Of two old clusters that share a marker, the first to
/// get here keeps the file system.
pub(super) fn name_cluster(files: &OwnershipFiles, cluster: ClusterUuid) -> Result<(), StartError> {
    if let Some(Marker { owner: owner @ (Owner::Migrating(_) | Owner::Named(_)), .. }) =
        files.marker()?
    {
        return Ok(owner.admit(cluster)?);
    }
    let locked = files.lock_marker()?;
    if locked.marker.owner != Owner::Unnamed {
        return Ok(locked.marker.owner.admit(cluster)?);
    }
    Ok(locked.set_owner(Owner::Migrating(cluster))?)
}

/// Records the incarnation that has just started. A full file system must not stop the server, so
/// after a failure it keeps trying in the background: peers may need the address in the record.
pub(super) fn register_start(rt: &Rt, config: &Config, shared: &Shared) {
    let map = ClusterMap::clone(&shared.map());
    let record = record(config, cluster_of(&map), shared.node.0, shared.incarnation.0);
    let files = OwnershipFiles::new(&config.bfs.path);
    let attempt = move || register(&files, &map, &record);
    let Err(error) = attempt() else { return };
    tracing::warn!(%error, "cannot record this start on the backing file system; will retry");
    let clock = rt.clone();
    rt.spawn(async move {
        let thread = ThreadPool::new("bfs-record", 1, 1);
        while !matches!(thread.run(attempt.clone()).await, Ok(Ok(()))) {
            clock.sleep(RECORD_RETRY_DELAY).await;
        }
    });
}

/// Writes a node's record, and ends the marker's migration if it was the last one missing.
pub(super) fn register(
    files: &OwnershipFiles,
    map: &ClusterMap,
    record: &NodeRecord,
) -> Result<(), SetupError> {
    files.write_record(record)?;
    let migrating = Owner::Migrating(record.cluster);
    let Some(marker) = files.marker()?.filter(|marker| marker.owner == migrating) else {
        return Ok(());
    };
    let evidence = files.evidence(marker)?;
    for (node, trace) in &evidence.nodes {
        if trace.is_running && *node >= map.next_node {
            tracing::warn!(
                node,
                "a running server is not in this node's cluster map; check whether a second cluster uses the backing file system"
            );
        }
    }
    if evidence.is_fully_upgraded(map) {
        let locked = files.lock_marker()?;
        if locked.marker == marker {
            return locked.set_owner(Owner::Named(record.cluster));
        }
    }
    Ok(())
}

/// Waits until another cluster has taken over the file system with the UUID in `map`. A missing or
/// unreadable marker, or another file system's, is an outage and does not end the wait.
pub(super) async fn taken_over(rt: &Rt, config: &Config, map: &ClusterMap) -> OwnershipError {
    // A thread of its own, so that a queue of writebacks does not delay the check.
    let thread = ThreadPool::new("bfs-marker", 1, 1);
    loop {
        rt.sleep(WATCH_INTERVAL).await;
        let files = OwnershipFiles::new(&config.bfs.path);
        if let Ok(Ok(Some(marker))) = thread.run(move || files.marker()).await
            && map.bfs == marker.bfs
            && let Err(error) = marker.owner.admit(cluster_of(map))
        {
            return error;
        }
    }
}

/// Waits for the servers that used the file system under the marker `old` to exit. Returns a
/// warning if some still run.
pub(super) async fn wait_for_exits(
    rt: &Rt,
    files: &OwnershipFiles,
    old: Marker,
) -> Result<Option<String>, SetupError> {
    let deadline = rt.now() + EXIT_TIMEOUT;
    loop {
        let nodes = files.evidence(old)?.nodes;
        let running = nodes.iter().filter(|(_, node)| node.is_running);
        let running: Vec<String> = running.map(|(id, _)| format!("node {id}")).collect();
        if running.is_empty() {
            return Ok(None);
        }
        if rt.now() >= deadline {
            return Ok(Some(format!(
                "servers from before the takeover are still running ({}); kill those of the \
                 displaced cluster, because they may still write to the backing file system",
                running.join(", ")
            )));
        }
        rt.sleep(EXIT_POLL_INTERVAL).await;
    }
}

/// Makes the backing file system belong to the cluster of this stopped node, and returns that
/// cluster's UUID. `warn` receives each warning.
///
/// # Errors
/// [`DaemonError`].
pub fn take_over(config: &Config, warn: &mut dyn FnMut(&str)) -> Result<String, DaemonError> {
    check_providers(config)?;
    let (executor, uring) = kernel::executor(config)?;
    let (rt, pool) = (executor.rt(), pool(config)?);
    let mut opener = opener(config, &rt, &uring, &pool);
    executor.block_on(async {
        let log = match opener.open(&config.log.address).await {
            Err(error) if error.is_in_use() => return Err(DaemonError::LogInUse(error)),
            other => other?,
        };
        let map = node::read_logged_node(&rt, &pool, &log, &[]).await?.map;
        marker_for(config, &map)?;
        let (files, cluster) = (OwnershipFiles::new(&config.bfs.path), cluster_of(&map));
        let locked = files.lock_marker()?;
        let old = locked.marker;
        if old.owner.cluster() != Some(cluster) {
            if let Some(owner) = old.owner.cluster() {
                warn(&format!(
                    "the servers of cluster {owner} stop, and its dirty data becomes unreachable"
                ));
            }
            // The other servers of this cluster have lost their records, and may run an earlier
            // release. For the same reason the lock files stay.
            locked.set_owner(Owner::Migrating(cluster))?;
            if let Some(warning) = wait_for_exits(&rt, &files, old).await? {
                warn(&warning);
            }
        }
        Ok(cluster.to_string())
    })
}
