//! `bbd salvage`: finds the cluster, this node's failed devices and their block tables.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use bb_blockstore::{KeptTable, Superblock, peek_superblock};
use bb_cluster::{ClusterMap, DeviceState};
use bb_nvme::{DeviceAddress, DeviceRef, Opener};
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, Client, ClientConfig, Identity, Role, Tcp};

use super::auth::Auth;
use super::format::get_map;
use super::{DaemonError, check_providers, kernel, opener};
use crate::config::Config;
use crate::node::{read_kept_table, read_logged_node};
use crate::salvage::{BUFFER_BYTES, SalvageCounts, Salvager};

const MAP_TIMEOUT: Duration = Duration::from_secs(3);

/// News about one device.
pub enum SalvageEvent {
    /// It is not a failed device of this cluster, or cannot be read.
    Skipped(String),
    /// The work has advanced.
    Progress {
        /// The share that is done.
        percent: usize,
        /// The counts so far.
        counts: SalvageCounts,
    },
    /// All its blocks have been examined.
    Done {
        /// Its id in the cluster map.
        device: u32,
        /// The result.
        counts: SalvageCounts,
    },
}

/// Salvages `paths`, or else the configured devices. `report` gets each event with the device's name.
///
/// # Errors
/// [`DaemonError::Salvage`], or an error from reading the log of a node that does not run.
pub fn salvage(
    config: &Config,
    paths: &[PathBuf],
    report: &mut dyn FnMut(&str, SalvageEvent),
) -> Result<(), DaemonError> {
    check_providers(config)?;
    let auth = Auth::new(&config.auth)?;
    let pool = super::map_pool(config, BUFFER_BYTES)?;
    let (executor, uring) = kernel::executor(config)?;
    let rt = executor.rt();
    let mut opener = opener(config, &rt, &uring, &pool);
    let connect = |role, cluster| {
        let identity = Identity {
            role,
            host: "bbd salvage".into(),
            cluster,
            incarnation: 0,
            auth: auth.method(),
        };
        Client::new(&rt, Tcp::network(&uring), ClientConfig::new(identity, pool.clone()))
    };
    let addresses: Vec<DeviceAddress> = if paths.is_empty() {
        config.devices.iter().map(|store| store.address.clone()).collect()
    } else {
        paths.iter().cloned().map(DeviceAddress::Path).collect()
    };
    executor.block_on(Box::pin(async {
        let map =
            find_map(config, &rt, &pool, &mut opener, &connect(Role::Client, Vec::new())).await?;
        let caller = connect(Role::Server, map.cluster.clone());
        let salvager = Salvager { rt: &rt, pool: &pool, caller: &caller, map: RefCell::new(map) };
        for address in &addresses {
            let name = address.to_string();
            let (device, superblock) = match open_failed(&salvager, &mut opener, address).await {
                Ok(opened) => opened,
                Err(why) => {
                    report(&name, SalvageEvent::Skipped(why));
                    continue;
                }
            };
            let table = find_table(config, &salvager, &mut opener, superblock).await?;
            let mut progress =
                |percent, counts| report(&name, SalvageEvent::Progress { percent, counts });
            let counts = salvager.salvage(&device, &superblock, &table, &mut progress).await;
            let counts =
                counts.map_err(|failure| DaemonError::Salvage(format!("{name}: {failure}")))?;
            report(&name, SalvageEvent::Done { device: superblock.device.0, counts });
        }
        Ok(())
    }))
}

/// Asks this node, then the nodes under `join`, and then those that its log names.
async fn find_map(
    config: &Config,
    rt: &Rt,
    pool: &BufPool,
    opener: &mut Opener,
    client: &Client,
) -> Result<ClusterMap, DaemonError> {
    let ask = async |address: &str| get_map(client, &Address::from(address), MAP_TIMEOUT).await;
    for address in std::iter::once(&config.node.listen).chain(&config.cluster.join) {
        if let Ok((map, _)) = ask(address).await {
            return Ok(map);
        }
    }
    let log = opener.open_for_reading(&config.log.address).await?;
    let mut last_error = String::new();
    for node in read_logged_node(rt, pool, &log, &[]).await?.map.nodes {
        match ask(&node.address).await {
            Ok((map, _)) => return Ok(map),
            Err(why) => last_error = format!("{}: {why}", node.address),
        }
    }
    Err(DaemonError::Salvage(format!(
        "no server replies ({last_error}); start the cluster, or list a running server in `join`"
    )))
}

/// Opens a device, unless it must be skipped.
async fn open_failed(
    salvager: &Salvager<'_>,
    opener: &mut Opener,
    address: &DeviceAddress,
) -> Result<(DeviceRef, Superblock), String> {
    let device = opener.open_for_reading(address).await.map_err(|error| error.to_string())?;
    let superblock =
        peek_superblock(&device, salvager.pool).await.map_err(|error| error.to_string())?;
    let map = salvager.map.borrow();
    match map.device(superblock.device).filter(|entry| entry.uuid == superblock.uuid.0) {
        None => Err("it is not a device of this cluster".to_owned()),
        Some(entry) if entry.state() == DeviceState::Failed => Ok((device, superblock)),
        Some(entry) => Err(format!("device {} has not been given up", entry.id)),
    }
}

/// A running node serves the table. Otherwise it is read from the configured log.
async fn find_table(
    config: &Config,
    salvager: &Salvager<'_>,
    opener: &mut Opener,
    superblock: Superblock,
) -> Result<KeptTable, DaemonError> {
    let node = salvager.map.borrow().device(superblock.device).map_or(0, |entry| entry.node);
    if salvager.map.borrow().is_active(node) {
        let table = salvager.fetch_table(&superblock).await;
        return table.map_err(|failure| {
            DaemonError::Salvage(format!("node {node} does not send the block table: {failure}"))
        });
    }
    let log = opener.open_for_reading(&config.log.address).await?;
    Ok(read_kept_table(salvager.rt, salvager.pool, &log, superblock).await?)
}
