//! The log and the data devices during a format: checks, creation of files, and rollback.

mod added;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_commitlog::ClusterUuid;
use bb_commitlog::format::RING_OFFSET;
use bb_nvme::{DeviceAddress, DeviceError, DeviceRef, Durability, OpenError, Opener, create_file};
use bb_runtime::{BufPool, Rt};

pub use self::added::CheckedStore;
use bb_blockstore::Superblock;

use super::interrupt::Interrupt;
use crate::config::{Config, StoreConfig};
use crate::daemon::{DaemonError, StoreReport, signature};
use crate::node::{self, LoggedNode, Progress, StartError};

/// A device is blank if it starts with this many zero bytes. That rules out a file system and a
/// Burstbay device.
const BLANK_BYTES: usize = 1 << 20;

/// The log or a data device.
struct Store {
    config: StoreConfig,
    /// Open for exclusive use, so that no server can start on it. `None` if it must be created.
    device: Option<DeviceRef>,
    /// The file to create or replace, and its size in bytes.
    new_file: Option<(PathBuf, u64)>,
    is_blank: bool,
    /// See [`DaemonError::NotBlank`].
    contents: Option<&'static str>,
    superblock: Option<Superblock>,
}

/// The log, followed by the data devices.
pub(super) struct Stores {
    pool: BufPool,
    all: Vec<Store>,
    /// The files that this format has created.
    created: Vec<PathBuf>,
    /// True once formatting may have written to the devices.
    is_written: bool,
}

impl Stores {
    /// Opens and examines the stores that exist. Changes nothing.
    pub async fn open(
        opener: &mut Opener,
        pool: &BufPool,
        config: &Config,
        force: bool,
    ) -> Result<Self, DaemonError> {
        let mut all = Vec::new();
        for store in config.stores() {
            all.push(Store::open(opener, pool, store, force).await?);
        }
        Ok(Self { pool: pool.clone(), all, created: Vec::new(), is_written: false })
    }

    /// Reads the node that the log describes. Returns `None` if there is no readable one.
    pub async fn logged_node(&self, rt: &Rt) -> Option<LoggedNode> {
        let log = self.all[0].device.as_ref()?;
        node::read_logged_node(rt, &self.pool, log, &[]).await.ok()
    }

    /// Treats the log and its devices as blank if an interrupted format left them behind.
    /// `is_complete` tells whether a node that has never started was formatted completely.
    pub async fn adopt_leftovers(
        &mut self,
        rt: &Rt,
        logged: Option<&LoggedNode>,
        is_complete: bool,
    ) {
        let Some(log) = self.all[0].device.clone() else { return };
        if self.all[0].is_blank || logged.is_some_and(|node| node.incarnation > 0 || is_complete) {
            return;
        }
        for (at, store) in self.all.iter_mut().enumerate() {
            if at > 0 && store.superblock.is_none() {
                continue;
            }
            let read = node::read_logged_node(rt, &self.pool, &log, store.superblock.as_slice());
            if matches!(
                read.await,
                Ok(LoggedNode { incarnation: 0, .. }) | Err(StartError::Unfinished)
            ) {
                store.is_blank = true;
            } else if at == 0 {
                return;
            }
        }
    }

    /// The clusters that the data devices in use belong to.
    pub fn clusters(&self) -> Vec<ClusterUuid> {
        let used = self.all.iter().filter(|store| !store.is_blank);
        let mut clusters: Vec<_> =
            used.filter_map(|store| Some(ClusterUuid(store.superblock?.cluster.0))).collect();
        clusters.dedup();
        clusters
    }

    /// The warnings about stores that keep another size than the configured one.
    pub fn ignored_sizes(&self) -> impl Iterator<Item = String> {
        self.all.iter().filter(|store| store.new_file.is_none()).filter_map(|store| {
            let DeviceAddress::Path(path) = &store.config.address else { return None };
            let bytes = store.device.as_ref()?.info().capacity_bytes;
            ignored_size(&store.config, bytes, !path.is_file())
        })
    }

    /// Describes the stores, with the sizes of those that are open.
    pub fn reports(&self) -> Vec<StoreReport> {
        let report = |(at, store): (usize, &Store)| StoreReport {
            role: if at == 0 { "log" } else { "device" },
            path: store.config.address.to_string(),
            provider: store.config.address.provider().name(),
            bytes: store.device.as_ref().map(|device| device.info().capacity_bytes),
        };
        self.all.iter().enumerate().map(report).collect()
    }

    /// The size of the log and the total size of the data devices, once all files are created.
    pub fn bytes(&self) -> (u64, u64) {
        let mut sizes = self.all.iter().map(|store| match (&store.new_file, &store.device) {
            (Some((_, bytes)), _) => *bytes,
            (None, device) => device.as_ref().map_or(0, |device| device.info().capacity_bytes),
        });
        (sizes.next().unwrap_or(0), sizes.fold(0, u64::saturating_add))
    }

    /// Refuses a store that is not blank.
    pub fn require_blank(&self) -> Result<(), DaemonError> {
        self.all.iter().find(|store| !store.is_blank).map_or(Ok(()), |store| {
            let path = store.config.address.to_string();
            Err(DaemonError::NotBlank { path, contents: store.contents })
        })
    }

    /// Checks that the existing devices are large enough, and that the new files will fit.
    pub fn require_space(&self) -> Result<(), DaemonError> {
        // For each file system: one of the new files, the bytes needed and the bytes free.
        let mut file_systems = BTreeMap::<u64, (&Path, u64, u64)>::new();
        for (at, store) in self.all.iter().enumerate() {
            let Some((path, bytes)) = &store.new_file else {
                store.device.iter().try_for_each(|device| node::check_capacity(device, at == 0))?;
                continue;
            };
            let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
            let parent = parent.unwrap_or(Path::new("."));
            let device = fs::metadata(parent).map_err(cannot_create(path))?.dev();
            let usage = rustix::fs::statvfs(parent).map_err(|e| cannot_create(path)(e.into()))?;
            // Some file systems report no size.
            let free = if usage.f_blocks == 0 { u64::MAX } else { usage.f_bfree * usage.f_frsize };
            let (_, needed, free) = file_systems.entry(device).or_insert((path, 0, free));
            *needed = needed.saturating_add(*bytes);
            *free = free.saturating_add(fs::metadata(path).map_or(0, |old| old.blocks() * 512));
        }
        let short = file_systems.into_values().find(|(_, needed, free)| needed > free);
        short.map_or(Ok(()), |(path, needed, free)| {
            let (needed, free) = (needed >> 20, free >> 20);
            Err(cannot_create(path)(io::Error::new(
                ErrorKind::StorageFull,
                format!(
                    "No space left on device: the configured files need {needed} MiB on this file \
                 system, and it has {free} MiB"
                ),
            )))
        })
    }

    /// Creates and opens the new files. Returns the log and the data devices. An interrupt removes
    /// the files again and ends the process.
    pub async fn prepare(
        &mut self,
        rt: &Rt,
        opener: &mut Opener,
        sparse: bool,
        interrupt: &Interrupt,
        progress: Progress<'_>,
    ) -> Result<(DeviceRef, Vec<DeviceRef>), DaemonError> {
        // The log goes first, so that the old node cannot start once anything is missing.
        for store in &mut self.all {
            let Some((path, _)) = &store.new_file else { continue };
            match fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.map_err(cannot_create(path))?,
            }
            store.device = None;
        }
        // Closing the old files frees their space.
        rt.until_idle().await;
        let mut devices = Vec::new();
        for store in &mut self.all {
            if let Some((path, bytes)) = &store.new_file {
                let label = store.config.address.to_string();
                let report = |done| {
                    if interrupt.is_pending() {
                        remove_files(self.created.iter().chain([path]));
                        interrupt.deliver();
                    }
                    progress(&label, done, *bytes);
                };
                create_file(path, *bytes, !sparse, report).map_err(cannot_create(path))?;
                self.created.push(path.clone());
                store.device = Some(opener.open(&store.config.address).await?);
            }
            devices.extend(store.device.clone());
        }
        self.is_written = true;
        Ok((devices.remove(0), devices))
    }

    /// Removes the files that this format created, and blanks the other stores if it wrote to them.
    pub async fn roll_back(&self) {
        remove_files(self.created.iter());
        let kept = self.all.iter().filter(|store| self.is_written && store.new_file.is_none());
        for device in kept.filter_map(|store| store.device.as_ref()) {
            if let Err(error) = blank(&self.pool, device).await {
                tracing::warn!(device = device.info().name, %error, "cannot blank the device");
            }
        }
    }
}

impl Store {
    async fn open(
        opener: &mut Opener,
        pool: &BufPool,
        config: &StoreConfig,
        force: bool,
    ) -> Result<Self, DaemonError> {
        let mut store = Self {
            config: config.clone(),
            device: None,
            new_file: None,
            is_blank: true,
            contents: None,
            superblock: None,
        };
        if let DeviceAddress::Path(path) = &config.address {
            // Replace the target of a symbolic link, so that the new file is on the same file
            // system.
            let target = link_target(path);
            match (fs::metadata(&target), config.size_bytes) {
                (Ok(found), Some(bytes)) if found.is_file() && (force || found.len() == 0) => {
                    store.new_file = Some((target, bytes));
                }
                (Ok(_), _) => {}
                (Err(error), _) if error.kind() != ErrorKind::NotFound => {
                    return Err(cannot_create(path)(error));
                }
                (Err(_), Some(_)) if is_device_node(&target) => {
                    let error =
                        io::Error::new(ErrorKind::NotFound, "no such device; correct `path`");
                    return Err(cannot_create(path)(error));
                }
                (Err(_), Some(bytes)) => {
                    return Ok(Self { new_file: Some((target, bytes)), ..store });
                }
                (Err(_), None) => {
                    return Err(cannot_create(path)(io::Error::new(
                        ErrorKind::NotFound,
                        "the file does not exist; set `size` in the configuration to create it",
                    )));
                }
            }
        }
        let device = match opener.open(&config.address).await {
            Err(OpenError::TooSmall { .. }) if store.new_file.is_some() => return Ok(store),
            opened => opened?,
        };
        match device.read(0, pool.alloc(head_bytes(&device)).await).await {
            Ok(head) => {
                store.is_blank = head.iter().all(|byte| *byte == 0);
                store.contents = signature::identify(&head);
            }
            Err(_) if force => store.is_blank = false,
            Err(source) => {
                return Err(DaemonError::Unreadable { device: config.address.to_string(), source });
            }
        }
        store.superblock = bb_blockstore::peek_superblock(&device, pool).await.ok();
        Ok(Self { device: Some(device), ..store })
    }
}

/// A warning if a store has `bytes`, and `size` says otherwise.
pub fn ignored_size(config: &StoreConfig, bytes: u64, is_block_device: bool) -> Option<String> {
    let size = config.size_bytes.filter(|size| *size != bytes)?;
    let why = if is_block_device {
        "a block device is used as a whole"
    } else {
        "only `bbd format --force` resizes a file, and erases it"
    };
    let show = |one: u64| {
        if size >> 20 == bytes >> 20 {
            format!("{one} bytes")
        } else {
            format!("{} MiB", one >> 20)
        }
    };
    Some(format!("{} has {}, but its `size` is {}; {why}", config.address, show(bytes), show(size)))
}

/// Whether `path` can only be meant as a device. A file that was created in its place would keep
/// the data in memory.
pub fn is_device_node(path: &Path) -> bool {
    let on_devtmpfs = || {
        let parent = path.ancestors().find_map(|one| fs::metadata(one).ok());
        parent.map(|found| found.dev()) == fs::metadata("/dev").ok().map(|found| found.dev())
    };
    path.starts_with("/dev") && !path.starts_with("/dev/shm") && on_devtmpfs()
}

/// Follows symbolic links, also to a file that a failed format has removed.
pub fn link_target(path: &Path) -> PathBuf {
    /// As in the kernel.
    const LINKS_MAX: usize = 40;
    let follow = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    let chain = std::iter::successors(Some(path.to_owned()), follow);
    // A link in /proc opens a file without a name, although its text leads nowhere.
    let target = chain.take(LINKS_MAX).last().filter(|target| target.exists() || !path.exists());
    target.unwrap_or_else(|| path.to_owned())
}

/// Zeroes every copy of a superblock. The log's copies reach farthest.
async fn blank(pool: &BufPool, device: &DeviceRef) -> Result<(), DeviceError> {
    let mut zeros = pool.alloc(BLANK_BYTES).await;
    zeros.fill(0);
    let zeros = zeros.freeze();
    for mib in 0..RING_OFFSET.min(device.info().capacity_bytes) >> 20 {
        device.write(mib << 20, zeros.clone(), Durability::Durable).await?;
    }
    Ok(())
}

/// How many bytes at the start of `device` decide whether it is blank.
pub fn head_bytes(device: &DeviceRef) -> usize {
    BLANK_BYTES.min(usize::try_from(device.info().capacity_bytes).unwrap_or(usize::MAX))
}

fn cannot_create(path: &Path) -> impl FnOnce(io::Error) -> DaemonError {
    move |error| DaemonError::Create { path: path.display().to_string(), error }
}

fn remove_files<'a>(paths: impl Iterator<Item = &'a PathBuf>) {
    for path in paths {
        if let Err(error) = fs::remove_file(path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove the file");
        }
    }
}
