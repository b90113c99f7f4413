//! `bbd format`: creates device files, formats the devices and marks the backing file system.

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
use rustix::rand::{GetRandomFlags, getrandom};

use super::auth::Auth;
use super::{DaemonError, check_providers, opener, pool, signature};
use crate::bfs::posix::{self, Limits, PosixBfs, SetupError};
use crate::blockstore::Uuid;
use crate::config::{Config, StoreConfig};
use crate::node::{self, FormatPlan, JoinPlan, StartError};

/// The window W of invariant 1 (orphan blocks). It exceeds the time for which a client may hold a
/// sealed group, plus a failover.
const WINDOW_TICKS: u32 = 60;

/// A device is blank if it starts with this many zero bytes.
const BLANK_BYTES: usize = 1 << 20;

/// The result of a format.
#[derive(Clone, Debug, PartialEq, Eq)]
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
}

/// Formats the node that `config` describes, and creates or joins a cluster.
///
/// With `force`, existing data is overwritten unless a server has the device open. With `sparse`,
/// files are not zero-filled, which makes each first write much slower: see invariant 13 (volatile
/// caches). `progress` receives a label, the bytes done and the total bytes.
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
    let creates_cluster = config.cluster.join.is_empty();
    posix::check_before_format(&config.bfs.path, !creates_cluster)?;
    let key_created = config.auth.munge && creates_cluster && ClusterKey::create(&config.auth.key)?;
    // Report authentication errors before the slow zero-fill.
    let auth = Auth::new(&config.auth)?;
    let (executor, uring) = uring::executor(&UringOptions::for_reactor())?;
    let rt = executor.rt();
    let pool = pool(config)?;
    let mut opener = opener(config, &rt, &uring, &pool);
    let stores = || config.devices.iter().chain([&config.log]);
    // This must happen before any file is created or removed.
    executor.block_on(claim_namespaces(&mut opener, &pool, stores(), force))?;
    // Lock all files before removing the first, so that a running server loses none.
    let held = if force { executor.block_on(lock_files(&rt, stores()))? } else { Vec::new() };
    for store in stores() {
        if let DeviceAddress::Path(path) = &store.address {
            prepare(path, store.size_bytes, force, sparse, progress)?;
        }
    }
    // The remaining files are locked again when they are opened as devices.
    drop(held);
    let mut device_bytes = 0;
    let (cluster, node) = executor.block_on(async {
        let log = opener.open(&config.log.address).await?;
        let mut devices = Vec::new();
        for store in &config.devices {
            devices.push(opener.open(&store.address).await?);
        }
        device_bytes = devices.iter().map(|device| device.info().capacity_bytes).sum();
        if creates_cluster {
            let plan = plan(config, mark_bfs(config)?);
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
        key_created,
        node,
        device_bytes,
        devices: config.devices.len(),
    })
}

/// How long to retry joining a cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches the map of the cluster to join.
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
    // Any client may fetch the map. Joining needs a server connection with the cluster's UUID.
    let client = caller(Role::Client, Vec::new());
    let mut why = String::new();
    for peer in &config.cluster.join {
        let body = encode(&GetMap { epoch: 0, deltas: false });
        let request = Outgoing::new(Kind::GetMap, ServiceClass::Control, JOIN_TIMEOUT / 10, body);
        let result = client.call(&Address::from(peer.as_str()), request).await;
        let map = result.map_err(|error| error.to_string()).and_then(|result| {
            let reply: GetMapReply = decode(&result.body).map_err(|f| f.to_string())?;
            ClusterMap::decode_map(&reply.map).map_err(|error| error.to_string())
        });
        let map = match map {
            Ok(map) => map,
            Err(error) => {
                why = format!("{peer}: {error}");
                continue;
            }
        };
        client.close();
        let bfs = PosixBfs::open(&config.bfs.path, Limits::default())?;
        node::check_bfs(&map, &bfs)?;
        let known = caller(Role::Server, map.cluster.clone());
        return Ok(JoinPlan {
            address: config.node.listen.clone(),
            witness: config.node.witness,
            zero_fill: false,
            caller: Rc::new(known),
            timeout: JOIN_TIMEOUT,
            map,
        });
    }
    Err(StartError::Join(why).into())
}

fn plan(config: &Config, bfs: [u8; 16]) -> FormatPlan {
    let cluster = &config.cluster;
    let codec = if cfg!(feature = "isal") { CodecId::ISAL } else { CodecId::REED_SOLOMON_SIMD };
    FormatPlan {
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
        // Files were zero-filled when they were created, and block devices do not need it.
        zero_fill: false,
    }
}

/// Delay between attempts to lock a file, and the number of attempts. The `io_uring` of a killed
/// server keeps its files open for a while.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
const LOCK_TRIES: u32 = 60;

/// Locks the existing device files, as a running server does.
async fn lock_files(
    rt: &Rt,
    stores: impl Iterator<Item = &StoreConfig>,
) -> Result<Vec<File>, DaemonError> {
    let mut held = Vec::new();
    for store in stores {
        let DeviceAddress::Path(path) = &store.address else { continue };
        // Block devices are never removed. One that is in use is refused when it is opened.
        if !path.is_file() {
            continue;
        }
        let failed = |source| OpenError::Io { path: path.clone(), source };
        let file = File::options().read(true).write(true).open(path).map_err(failed)?;
        let mut tries = LOCK_TRIES;
        while let Err(error) = file.try_lock() {
            tries -= 1;
            match error {
                TryLockError::WouldBlock if tries > 0 => rt.sleep(LOCK_RETRY_DELAY).await,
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
        require_blank(&address.to_string(), &first.map_err(unreadable)?)?;
    }
    Ok(())
}

/// Creates a device file if it is missing. Without `force`, refuses one that is not blank.
fn prepare(
    file: &Path,
    size_bytes: Option<u64>,
    force: bool,
    sparse: bool,
    progress: &mut dyn FnMut(&str, u64, u64),
) -> Result<(), DaemonError> {
    let path = file.display().to_string();
    let failed = |error| DaemonError::Create { path: path.clone(), error };
    // Replace the target of a symbolic link, so that the new file is on the same file system.
    let target = std::fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    match std::fs::metadata(&target) {
        Ok(found) if found.is_file() && force && size_bytes.is_some() => {
            std::fs::remove_file(&target).map_err(failed)?;
        }
        Ok(_) if force => return Ok(()),
        Ok(_) => return require_blank(&path, &read_head(file).map_err(failed)?),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    let Some(bytes) = size_bytes else {
        let error = std::io::Error::other(
            "the file does not exist; set `size` in the configuration to create it",
        );
        return Err(failed(error));
    };
    create_file(&target, bytes, !sparse, |done| progress(&path, done, bytes)).map_err(failed)
}

/// Refuses a device unless `head`, its first MiB, is all zeros. That rules out a file system and a
/// Burstbay device.
fn require_blank(path: &str, head: &[u8]) -> Result<(), DaemonError> {
    if head.iter().all(|byte| *byte == 0) {
        return Ok(());
    }
    Err(DaemonError::NotBlank { path: path.to_owned(), contents: signature::identify(head) })
}

fn read_head(path: &Path) -> std::io::Result<Vec<u8>> {
    use std::io::Read;
    let mut first = Vec::new();
    std::fs::File::open(path)?.take(BLANK_BYTES as u64).read_to_end(&mut first)?;
    Ok(first)
}

/// Returns the UUID of the backing file system, and marks it first if necessary.
fn mark_bfs(config: &Config) -> Result<[u8; 16], DaemonError> {
    let path = &config.bfs.path;
    let mut fresh = [0_u8; 16];
    // `getrandom` never returns a short read for a request this small.
    getrandom(&mut fresh, GetRandomFlags::empty()).map_err(|errno| DaemonError::Os {
        context: "cannot generate a UUID",
        error: errno.into(),
    })?;
    match posix::format(path, fresh) {
        Ok(()) => {}
        Err(SetupError::AlreadyFormatted { .. }) => posix::create_identity(path)?,
        Err(error) => return Err(error.into()),
    }
    let bfs = PosixBfs::open(path, Limits::default())?;
    Ok(crate::bfs::Bfs::uuid(&bfs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_known_contents() {
        let refusal = |head: &[u8]| require_blank("/dev/loop0", head).unwrap_err().to_string();
        assert_eq!(
            refusal(b"XFSB"),
            "/dev/loop0 contains an XFS file system; use --force to overwrite it"
        );
        assert_eq!(
            refusal(&[0, 0, 1]),
            "/dev/loop0 already contains data; use --force to overwrite it"
        );
        assert!(require_blank("/dev/loop0", &[0; 4096]).is_ok());
    }
}
