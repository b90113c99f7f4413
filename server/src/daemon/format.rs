//! `bbd format`: makes files, formats devices, marks the backing file system.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bb_cluster::ClusterMap;
use bb_erasure::CodecId;
use bb_nvme::{DeviceAddress, OpenError, Opener, create_file};
use bb_proto::meta::{GetMap, GetMapReply, decode, encode};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::uring::{self, Uring, UringOptions};
use bb_runtime::{BufPool, Rt};
use bb_transport::auth::ClusterKey;
use bb_transport::{Address, Caller, Client, ClientConfig, Identity, Outgoing, Role, Tcp};

use super::auth::Auth;
use super::{DaemonError, check_providers, opener, pool};
use crate::bfs::posix::{self, Limits, PosixBfs, SetupError};
use crate::blockstore::Uuid;
use crate::config::{Config, StoreConfig};
use crate::node::{self, JoinPlan, Plan, StartError};

/// W of rule 1: longer than a client may hold a sealed group plus a fail-over.
const WINDOW_TICKS: u32 = 60;

/// A device is blank if it starts with this many zero bytes.
const BLANK_BYTES: usize = 1 << 20;

/// What was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatReport {
    /// UUID of the new cluster.
    pub cluster: String,
    /// The cluster's key was made, here: every other server needs a copy.
    pub key_made: bool,
    /// The node's number.
    pub node: u32,
    /// Bytes of all data devices.
    pub device_bytes: u64,
    /// Number of data devices.
    pub devices: usize,
}

/// Formats the node that `config` describes, as a cluster of one. With `force` whatever the
/// devices hold is overwritten, unless a server has them open; with `sparse` files are not written
/// through first (rule 13: each first write is then a good deal slower). `progress` is told what, bytes
/// done, bytes in all.
///
/// # Errors
/// [`DaemonError`].
pub fn format(
    config: &Config,
    force: bool,
    sparse: bool,
    progress: &mut dyn FnMut(&str, u64, u64),
) -> Result<FormatReport, DaemonError> {
    check_providers(config)?;
    let founds = config.cluster.join.is_empty();
    let key_made = config.auth.munge && founds && ClusterKey::create(&config.auth.key)?;
    // A server that cannot prove itself is better told before its devices are written through.
    let auth = Auth::begin(&config.auth)?;
    let (executor, uring) = uring::executor(&UringOptions::for_reactor())?;
    let rt = executor.rt();
    let pool = pool(config)?;
    let mut opener = opener(config, &rt, &uring, &pool);
    let stores = || config.devices.iter().chain([&config.log]);
    // Before any file is created or removed.
    executor.block_on(claim_namespaces(&mut opener, &pool, stores(), force))?;
    // All of them before the first is removed: a server that runs must lose none.
    let held = if force { executor.block_on(hold(&rt, stores()))? } else { Vec::new() };
    for store in stores() {
        if let DeviceAddress::Path(path) = &store.address {
            prepare(path, store.size_bytes, force, sparse, progress)?;
        }
    }
    // Those that stayed are opened, and locked, as devices now.
    drop(held);
    let mut device_bytes = 0;
    let (cluster, node) = executor.block_on(async {
        let log = opener.open(&config.log.address).await?;
        let mut devices = Vec::new();
        for store in &config.devices {
            devices.push(opener.open(&store.address).await?);
        }
        device_bytes = devices.iter().map(|device| device.info().capacity_bytes).sum();
        if founds {
            let plan = plan(config, marked_bfs(config)?);
            let map = node::format(&rt, &pool, &log, &devices, &plan, progress).await?;
            return Ok::<_, DaemonError>((map.cluster, config.node.id));
        }
        let plan = join_plan(config, &auth, &rt, &uring, &pool).await?;
        let node = node::join(&rt, &pool, &log, &devices, &plan, progress).await?;
        Ok((plan.map.cluster, node.0))
    })?;
    let cluster: [u8; 16] = cluster.as_slice().try_into().unwrap_or_default();
    Ok(FormatReport {
        cluster: Uuid(cluster).to_string(),
        key_made,
        node,
        device_bytes,
        devices: config.devices.len(),
    })
}

/// How long a cluster is asked to take a node in.
const JOIN_PATIENCE: Duration = Duration::from_secs(30);

/// Finds the cluster that is to be joined.
async fn join_plan(
    config: &Config,
    auth: &Auth,
    rt: &Rt,
    uring: &Uring,
    pool: &BufPool,
) -> Result<JoinPlan, DaemonError> {
    let identity = |role, cluster| Identity {
        role,
        host: "bbd format".into(),
        cluster,
        incarnation: 0,
        auth: auth.method(),
    };
    let caller = |role, cluster| {
        let settings = ClientConfig::new(identity(role, cluster), pool.clone());
        Client::new(rt, Tcp::network(uring), settings)
    };
    // A stranger may ask for the map; only a server of the cluster may ask for more.
    let stranger = caller(Role::Client, Vec::new());
    let mut why = String::new();
    for peer in &config.cluster.join {
        let body = encode(&GetMap { epoch: 0, deltas: false });
        let request = Outgoing::new(Kind::GetMap, ServiceClass::Control, JOIN_PATIENCE / 10, body);
        let answer = stranger.call(&Address::from(peer.as_str()), request).await;
        let map = answer.map_err(|error| error.to_string()).and_then(|answer| {
            let reply: GetMapReply = decode(&answer.body).map_err(|f| f.to_string())?;
            ClusterMap::decode_map(&reply.map).map_err(|error| error.to_string())
        });
        let map = match map {
            Ok(map) => map,
            Err(error) => {
                why = format!("{peer}: {error}");
                continue;
            }
        };
        stranger.close();
        let bfs = PosixBfs::open(&config.bfs.path, Limits::default())?;
        node::check_bfs(&map, &bfs)?;
        let known = caller(Role::Server, map.cluster.clone());
        return Ok(JoinPlan {
            address: config.node.listen.clone(),
            witness: config.node.witness,
            write_through: false,
            caller: Rc::new(known),
            patience: JOIN_PATIENCE,
            map,
        });
    }
    Err(StartError::Join(why).into())
}

fn plan(config: &Config, bfs: [u8; 16]) -> Plan {
    let cluster = &config.cluster;
    let codec = if cfg!(feature = "isal") { CodecId::ISAL } else { CodecId::REED_SOLOMON_SIMD };
    Plan {
        node: config.node.id,
        address: config.node.listen.clone(),
        bfs,
        data: cluster.data,
        parity: cluster.parity,
        codec: codec.0,
        partitions: cluster.partitions,
        region_log2: cluster.region_bytes.trailing_zeros(),
        window_ticks: WINDOW_TICKS,
        deterministic: cluster.deterministic,
        // Files were written through when they were made; block devices need none of it.
        write_through: false,
    }
}

/// Between two tries to lock a file, and how many: the ring of a server that was killed keeps its
/// files open for some time.
const LOCK_PAUSE: Duration = Duration::from_millis(50);
const LOCK_TRIES: u32 = 60;

/// Locks the files that are there, as a server does that has them open.
async fn hold(
    rt: &Rt,
    stores: impl Iterator<Item = &StoreConfig>,
) -> Result<Vec<File>, DaemonError> {
    let mut held = Vec::new();
    for store in stores {
        let DeviceAddress::Path(path) = &store.address else { continue };
        // Block devices are never removed, and refused when they are opened.
        if !path.is_file() {
            continue;
        }
        let failed = |source| OpenError::Io { path: path.clone(), source };
        let file = File::options().read(true).write(true).open(path).map_err(failed)?;
        let mut tries = LOCK_TRIES;
        while let Err(error) = file.try_lock() {
            tries -= 1;
            match error {
                TryLockError::WouldBlock if tries > 0 => rt.sleep(LOCK_PAUSE).await,
                TryLockError::WouldBlock => {
                    return Err(OpenError::InUse { path: path.clone() }.into());
                }
                TryLockError::Error(source) => return Err(failed(source).into()),
            }
        }
        held.push(file);
    }
    Ok(held)
}

/// Attaches the controllers of all user-space devices, which keeps other processes away from them.
/// Without `force`, refuses a namespace that is not blank.
async fn claim_namespaces(
    opener: &mut Opener,
    pool: &BufPool,
    stores: impl Iterator<Item = &StoreConfig>,
    force: bool,
) -> Result<(), DaemonError> {
    for StoreConfig { address, .. } in stores {
        if matches!(address, DeviceAddress::Path(_)) {
            continue;
        }
        let device = opener.open(address).await?;
        if force {
            continue;
        }
        let capacity = usize::try_from(device.info().capacity_bytes).unwrap_or(usize::MAX);
        let first = device.read(0, pool.alloc(BLANK_BYTES.min(capacity)).await).await;
        let unreadable = |source| DaemonError::Unreadable { device: address.to_string(), source };
        if first.map_err(unreadable)?.iter().any(|byte| *byte != 0) {
            return Err(DaemonError::Occupied { path: address.to_string() });
        }
    }
    Ok(())
}

/// Makes a file where there is none; refuses what holds something.
fn prepare(
    file: &Path,
    size_bytes: Option<u64>,
    force: bool,
    sparse: bool,
    progress: &mut dyn FnMut(&str, u64, u64),
) -> Result<(), DaemonError> {
    let path = file.display().to_string();
    let failed = |error| DaemonError::Create { path: path.clone(), error };
    // What a link leads to is replaced, not the link: the new file belongs on that file system.
    let place = std::fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    match std::fs::metadata(&place) {
        Ok(found) if found.is_file() && force && size_bytes.is_some() => {
            std::fs::remove_file(&place).map_err(failed)?;
        }
        Ok(_) if force || is_blank(file).map_err(failed)? => return Ok(()),
        Ok(_) => return Err(DaemonError::Occupied { path }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    let Some(bytes) = size_bytes else {
        let error = std::io::Error::other("it does not exist, and the configuration gives no size");
        return Err(failed(error));
    };
    create_file(&place, bytes, !sparse, |done| progress(&path, done, bytes)).map_err(failed)
}

/// True if the first MiB holds nothing but zeros: no file system, no device of ours.
fn is_blank(path: &Path) -> std::io::Result<bool> {
    use std::io::Read;
    let mut first = Vec::new();
    std::fs::File::open(path)?.take(BLANK_BYTES as u64).read_to_end(&mut first)?;
    Ok(first.iter().all(|byte| *byte == 0))
}

/// UUID of the backing file system, which is marked if it is not yet.
fn marked_bfs(config: &Config) -> Result<[u8; 16], DaemonError> {
    let path = &config.bfs.path;
    let mut fresh = [0_u8; 16];
    // SAFETY: sixteen writable bytes.
    if unsafe { libc::getrandom(fresh.as_mut_ptr().cast(), fresh.len(), 0) } != 16 {
        let error = std::io::Error::last_os_error();
        return Err(DaemonError::Os { doing: "draw a UUID", error });
    }
    match posix::format(path, fresh) {
        Ok(()) | Err(SetupError::AlreadyFormatted { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let bfs = PosixBfs::open(path, Limits::default())?;
    Ok(crate::bfs::Bfs::uuid(&bfs))
}
