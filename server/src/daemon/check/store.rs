//! Finds out whether the log and the data devices exist, and what they contain.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::rc::Rc;

use bb_blockstore::Superblock;
use bb_commitlog::{Layout, LogError};
use bb_nvme::{AttachError, DeviceAddress, DeviceRef, OpenError, UringDevice};
use bb_runtime::ThreadPool;

use super::{Finding, Reactor, StoreReport};
use crate::config::{Config, StoreConfig};
use crate::daemon::format::{head_bytes, is_device_node, link_target};
use crate::daemon::{DaemonError, signature};
use crate::node::check_capacity;

/// What a store contains.
pub(super) enum Contents {
    /// The file does not exist or is empty, and `bbd format` would create it.
    ToCreate,
    /// Zeros, or what an interrupted format left.
    Blank,
    /// Data that is not this kind of store, with its description if it has a known signature.
    Other(Option<&'static str>),
    Log(Layout),
    Data(Superblock),
    /// The store was not read, with a finding if the reason deserves one.
    Unknown(Option<Finding>),
    /// The store is missing or cannot be used.
    Unusable(Finding),
}

/// The log or a data device.
pub(super) struct Store {
    /// `log` or `device`.
    pub role: &'static str,
    pub config: StoreConfig,
    pub metadata: Option<Metadata>,
    pub bytes: Option<u64>,
    pub contents: Contents,
    /// The number of rings of a formatted log, and their total size.
    pub rings: Option<(u32, u64)>,
}

impl Store {
    /// Looks for the log and the data devices, without opening them.
    pub fn find_all(config: &Config) -> Vec<Self> {
        let roles = std::iter::once("log").chain(std::iter::repeat("device"));
        roles.zip(config.stores()).map(|(role, store)| Self::find(role, store)).collect()
    }

    fn find(role: &'static str, config: &StoreConfig) -> Self {
        let (config, contents) = (config.clone(), Contents::Unknown(None));
        let mut store = Self { role, config, metadata: None, bytes: None, contents, rings: None };
        store.contents = match &store.config.address {
            DeviceAddress::Path(path) => match fs::metadata(path) {
                Ok(found) => {
                    let is_empty = found.is_file() && found.len() == 0;
                    store.metadata = Some(found);
                    let is_new = is_empty && store.config.size_bytes.is_some();
                    if is_new { Contents::ToCreate } else { Contents::Unknown(None) }
                }
                Err(error) if error.kind() == ErrorKind::NotFound => store.absent(path),
                Err(source) => store.unopened(OpenError::Io { path: path.clone(), source }),
            },
            DeviceAddress::Namespace { controller, .. } => {
                match controller.pci().map(bb_nvme::check_controller) {
                    Some(Err(error @ (AttachError::NotFound | AttachError::NotNvme { .. }))) => {
                        Contents::Unusable(store.error(&format!("cannot be used: {error}")))
                    }
                    // A service usually binds the controller just before the server starts.
                    Some(Err(error)) => {
                        Contents::Unknown(Some(store.warning(&format!("is not ready: {error}"))))
                    }
                    _ => Contents::Unknown(None),
                }
            }
        };
        store
    }

    fn absent(&self, path: &Path) -> Contents {
        let target = link_target(path);
        let text = match target.parent().filter(|parent| !parent.is_dir()) {
            _ if is_device_node(&target) => "does not exist".to_owned(),
            Some(parent) => format!("does not exist, nor does the directory {}", parent.display()),
            None if self.config.size_bytes.is_some() => return Contents::ToCreate,
            None => "does not exist; correct `path`, or set `size` to create a file".to_owned(),
        };
        Contents::Unusable(self.error(&text).with_errno(Some(libc::ENOENT)))
    }

    fn unopened(&self, error: OpenError) -> Contents {
        let is_denied = matches!(&error, OpenError::Io { source, .. }
            if source.kind() == ErrorKind::PermissionDenied);
        if is_denied && !rustix::process::geteuid().is_root() {
            let finding = self.warning("was not examined, because that needs root");
            return Contents::Unknown(Some(finding.with_errno(Some(libc::EACCES))));
        }
        Contents::Unusable(Finding::of(self.role, &error.into()))
    }

    /// Reads the start of a file or block device that exists, and returns the open device.
    pub async fn read(&mut self, reactor: &Reactor) -> Option<DeviceRef> {
        let (DeviceAddress::Path(path), Contents::Unknown(None)) =
            (&self.config.address, &self.contents)
        else {
            return None;
        };
        let threads = ThreadPool::new("device", 1, 1);
        match UringDevice::open_read_only(&reactor.rt, &reactor.uring, &threads, path).await {
            Ok(device) => {
                let device: DeviceRef = Rc::new(device);
                self.bytes = Some(device.info().capacity_bytes);
                self.contents = self.identify(reactor, &device).await.unwrap_or_else(|error| {
                    Contents::Unusable(self.error(&format!("cannot be used: {error}")))
                });
                if let Contents::Log(layout) = self.contents {
                    let each = Layout::read_ring_bytes(&device, &reactor.pool).await.ok();
                    let rings = layout.rings();
                    self.rings = each.map(|bytes| (rings, bytes.saturating_mul(rings.into())));
                }
                Some(device)
            }
            Err(error) => {
                self.contents = self.unopened(error);
                None
            }
        }
    }

    async fn identify(&self, reactor: &Reactor, device: &DeviceRef) -> Result<Contents, String> {
        let (pool, is_log) = (&reactor.pool, self.role == "log");
        check_capacity(device, is_log).map_err(|error| error.to_string())?;
        if is_log {
            match Layout::read(device, pool).await {
                Ok(layout) => return Ok(Contents::Log(layout)),
                Err(LogError::NotALog { .. }) => {}
                Err(error) => return Err(error.to_string()),
            }
        } else {
            match bb_blockstore::peek_superblock(device, pool).await {
                Ok(superblock) => return Ok(Contents::Data(superblock)),
                Err(bb_blockstore::OpenError::NotFormatted { .. }) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        let head = device.read(0, pool.alloc(head_bytes(device)).await).await;
        let head = head.map_err(|error| error.to_string())?;
        let is_blank = head.iter().all(|byte| *byte == 0);
        Ok(if is_blank { Contents::Blank } else { Contents::Other(signature::identify(&head)) })
    }

    /// Whether this is a formatted log, or `None` if that is unknown.
    pub const fn is_formatted_log(&self) -> Option<bool> {
        match self.contents {
            Contents::Log(_) => Some(true),
            Contents::Unknown(_) => None,
            Contents::Unusable(_) if self.metadata.is_some() => None,
            _ => Some(false),
        }
    }

    pub fn is_block_device(&self) -> bool {
        self.metadata.as_ref().is_some_and(|found| found.file_type().is_block_device())
    }

    /// A value that is equal for two paths of one file or block device.
    pub fn inode(&self) -> Option<(u64, u64)> {
        let found = self.metadata.as_ref()?;
        Some(if self.is_block_device() { (found.rdev(), 0) } else { (found.dev(), found.ino()) })
    }

    /// An error whose message continues the store's name with `text`.
    pub fn error(&self, text: &str) -> Finding {
        let address = &self.config.address;
        Finding::unusable(self.role, format!("{} {address} {text}", self.role)).at(address)
    }

    pub fn warning(&self, text: &str) -> Finding {
        self.error(text).into_warning()
    }

    /// The warning that `bbd format` would refuse to overwrite the store.
    pub fn not_blank(&self, contents: Option<&'static str>) -> Finding {
        let error = DaemonError::NotBlank { path: self.config.address.to_string(), contents };
        let mut finding = Finding::of(self.role, &error).into_warning();
        finding.detail.message.insert_str(0, "`bbd format` would refuse: ");
        finding
    }

    pub fn report(&self) -> StoreReport {
        let address = &self.config.address;
        let provider = address.provider().name();
        StoreReport { role: self.role, path: address.to_string(), provider, bytes: self.bytes }
    }
}
