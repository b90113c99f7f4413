//! `bbd check`: compares a configuration with the machine and with the formatted cluster.
//!
//! It takes no lock on a device, writes to none and attaches no controller, so it can run beside a
//! server. It does not stop at the first problem.

mod cluster;
mod devices;
mod finding;
mod network;
mod settings;
mod sizing;
mod spdk;
mod store;

use bb_runtime::uring::Uring;
use bb_runtime::{BufPool, Rt};
use bb_transport::auth::{ClusterKey, KeyError};
use serde::Serialize;

use self::cluster::Cluster;
pub use self::finding::{Finding, Severity};
pub(super) use self::settings::differences;
pub use self::settings::{ClusterSettings, first_node_geometry};
pub use self::sizing::SizingReport;
use bb_bfs::ownership::cluster_of;
use bb_bfs::posix::{self, SetupError};
use bb_context::auth::signer::Group;
use bb_context::auth::unix_groups::lookup_group_id;

use self::store::{Contents, Store};
use super::auth::{check_munge, key_error};
use super::{DaemonError, check_format, check_providers, kernel, ownership, shard_count};
use crate::config::{AuthConfig, Config};

/// Enough for log read-ahead and for a client's connections.
const BUFFER_BYTES: usize = 64 << 20;

/// The result of [`check`].
pub struct CheckReport {
    /// The findings. The first error determines the exit status.
    pub findings: Vec<Finding>,
    /// The result of the probe of the backing file system.
    pub bfs: BfsCheck,
    /// The log, followed by the data devices.
    pub stores: Vec<StoreReport>,
    /// Whether this node is formatted, or `None` if its log could not be examined.
    pub formatted: Option<bool>,
    /// The node's id in the cluster map.
    pub node: Option<u32>,
    /// The node's shards, or those that a format would create, unless the log's size is unknown.
    pub shards: Option<u32>,
    /// The reactors that would run them.
    pub reactors: Option<u32>,
    /// The cluster that the node belongs to or would join, if it was found.
    pub cluster: Option<ClusterSettings>,
    /// The node's sizes and capacity, unless it is a witness or a size is unknown.
    pub sizing: Option<SizingReport>,
}

/// The result of the probe of the backing file system.
pub enum BfsCheck {
    /// The probe did not run, for this reason.
    Skipped(&'static str),
    /// A server cannot use the file system, for this reason.
    Refused(String),
    /// The file system has these properties.
    Probed(posix::Findings),
}

/// The log or a data device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StoreReport {
    /// `log` or `device`.
    pub role: &'static str,
    /// Its path or address.
    pub path: String,
    /// The name of its provider.
    pub provider: &'static str,
    /// Its real size, if it exists and could be opened.
    pub bytes: Option<u64>,
}

struct Reactor {
    rt: Rt,
    uring: Uring,
    pool: BufPool,
}

/// Examines the node that `config` describes. Only the probe of the backing file system writes, to
/// a temporary directory.
pub fn check(config: &Config) -> CheckReport {
    let mut findings = Vec::new();
    findings.extend(check_providers(config).err().map(|error| Finding::of("device", &error)));
    findings.extend(spdk::check(config));
    findings.extend(admin_group(&config.auth));
    let fence = config.fence.as_ref().and_then(super::fence_command::problem);
    findings.extend(fence.map(|text| Finding::warning("fence", text)));
    let bfs = probe(config, &mut findings);
    findings.extend(network::check(config));
    let mut stores = Store::find_all(config);
    let mut cluster = None;
    match read(config, &mut stores, &mut findings) {
        Ok(found) => cluster = found,
        Err(error) => findings.push(Finding::of("kernel", &error)),
    }
    let node = cluster.as_ref().and_then(|cluster| cluster.node);
    let formatted = if node.is_some() { Some(true) } else { stores[0].is_formatted_log() };
    // A cluster without authentication has no key either, and one error says enough.
    if !findings.iter().any(|finding| finding.subject == "auth" && finding.exit_code != 0) {
        findings.extend(auth(config, formatted == Some(true)));
    }
    findings.extend(devices::check(&stores, cluster.as_ref()));
    if let Some(Cluster { map, .. }) = &cluster {
        findings.extend(differences(config, map, node));
        let joining = if formatted == Some(false) { config.devices.len() } else { 0 };
        findings.extend(settings::cluster_geometry(map, joining));
        if matches!(bfs, BfsCheck::Probed(_)) {
            let marker = ownership::marker_for(config, map);
            let admitted = marker.and_then(|marker| Ok(marker.owner.admit(cluster_of(map))?));
            findings.extend(admitted.err().map(|error| Finding::of("bfs", &error)));
        }
    } else {
        findings.extend(first_node_geometry(config));
        // Without the log, the cluster on the file system may be this node's own.
        if formatted == Some(false)
            && config.bfs.path.is_dir()
            && let Err(error) = check_format(config)
        {
            let mut finding = Finding::of("bfs", &error).into_warning();
            finding.detail.message.insert_str(0, "`bbd format` would refuse: ");
            findings.push(finding);
        }
    }
    let (shards, reactors) = shards_and_reactors(config, &stores[0], &mut findings);
    let sizing = sizing::report(config, &stores, cluster.as_ref(), &mut findings);
    let stores = stores.iter().map(Store::report).collect();
    let cluster = cluster.map(|cluster| ClusterSettings::of(&cluster.map));
    CheckReport { findings, bfs, stores, formatted, node, shards, reactors, cluster, sizing }
}

fn shards_and_reactors(
    config: &Config,
    log: &Store,
    findings: &mut Vec<Finding>,
) -> (Option<u32>, Option<u32>) {
    let shards = match (&log.contents, log.bytes.or(config.log.size_bytes)) {
        (Contents::Log(layout), _) => Ok(layout.rings()),
        (Contents::ToCreate | Contents::Blank, Some(bytes)) => {
            shard_count::at_format(config, super::format::used_log_bytes(config, bytes))
        }
        _ => return (None, config.node.reactors),
    };
    let mut report = |error: DaemonError| findings.push(Finding::of("shards", &error));
    let Ok(shards) = shards.map_err(&mut report) else { return (None, config.node.reactors) };
    let reactors = shard_count::reactors(config, shards).map_err(report).ok();
    let difference = shard_count::difference(config, shards);
    findings.extend(difference.map(|text| Finding::warning("shards", text)));
    (Some(shards), reactors)
}

/// Reads the stores and finds the cluster. These steps need an I/O driver.
fn read(
    config: &Config,
    stores: &mut [Store],
    findings: &mut Vec<Finding>,
) -> Result<Option<Cluster>, DaemonError> {
    let map_failed = |error| DaemonError::Os { context: "cannot map memory for buffers", error };
    let pool = BufPool::new(BUFFER_BYTES, false).map_err(map_failed)?;
    let (executor, uring) = kernel::executor(config)?;
    let reactor = Reactor { rt: executor.rt(), uring, pool };
    Ok(executor.block_on(async {
        let log = stores[0].read(&reactor).await;
        for store in &mut stores[1..] {
            store.read(&reactor).await;
        }
        cluster::find(config, &reactor, &mut stores[0], log.as_ref(), findings).await
    }))
}

fn auth(Config { auth: config, node, rails, .. }: &Config, is_formatted: bool) -> Vec<Finding> {
    if !config.is_on() {
        let mut addresses = rails.iter().map(|rail| &rail.address).chain([&node.listen]);
        let is_local = addresses.all(|address| bb_health::is_loopback(address));
        let finding = if is_local { Finding::note } else { Finding::warning };
        return vec![finding("auth", AuthConfig::NO_AUTH_WARNING.to_owned())];
    }
    // Before the format, which creates the key, a machine may still be incomplete. Afterwards these
    // faults would keep the server from starting again.
    let key = ClusterKey::load(&config.key).err().map(|error| match error {
        KeyError::Missing { .. } if !is_formatted => {
            Finding::of("auth", &error.into()).into_warning()
        }
        error => Finding::of("auth", &key_error(config, error)),
    });
    let munge = check_munge(config).err().map(|error| {
        let finding = Finding::of("auth", &error);
        if is_formatted { finding } else { finding.into_warning() }
    });
    key.into_iter().chain(munge).collect()
}

/// Never an error: the server runs without the group, and root can still change the cluster.
fn admin_group(config: &AuthConfig) -> Option<Finding> {
    let text = match config.admin_group.as_ref()? {
        _ if config.single_user => "admin_group has no effect with method \"key\"".to_owned(),
        _ if !config.munge => {
            "admin_group has no effect without method \"munge\": anyone can change the cluster"
                .to_owned()
        }
        Group::Id(_) => return None,
        Group::Name(name) => match lookup_group_id(name) {
            Ok(Some(_)) => return None,
            Ok(None) => format!(
                "admin_group: this machine has no group {name}, so only root can change the cluster"
            ),
            Err(why) => format!("admin_group: {why}"),
        },
    };
    Some(Finding::warning("auth", text))
}

fn probe(config: &Config, findings: &mut Vec<Finding>) -> BfsCheck {
    let path = config.bfs.path.display().to_string();
    if matches!(config.bfs.path.try_exists(), Ok(false)) {
        // A configuration is often checked before the file system is mounted.
        let text = format!("the backing file system {path} does not exist; mount or create it");
        findings.push(Finding::warning("bfs", text).at(&path).with_errno(Some(libc::ENOENT)));
        return BfsCheck::Skipped("the directory does not exist");
    }
    super::choose_users(&config.auth);
    if !rustix::process::geteuid().is_root() && !config.auth.single_user {
        return BfsCheck::Skipped("the probe needs root");
    }
    let mut fail = |error: SetupError| findings.push(Finding::of("bfs", &error.into()));
    match posix::probe(&config.bfs.path) {
        Ok(found) => {
            if let Some(why) = found.replaced.clone() {
                fail(SetupError::Replaced { path, why });
            }
            BfsCheck::Probed(found)
        }
        Err(error) => {
            let reason = error.to_string();
            fail(error);
            BfsCheck::Refused(reason)
        }
    }
}
