//! The clusters that this process can reach: the buffer, and any proxies.

use std::ffi::CString;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, OnceLock};

use bb_client::Consistency;
use bb_client::blocking::Client;
use bb_client::config::{Config, Overrides, Settings};
use bb_hosted::paths::links;
use bb_hosted::{log, syscalls};

/// The exit status of `bbctl run` for invalid settings.
const NOT_PREPARED: i32 = 125;
/// Stands for the mount point if none is configured. Directories that were reached through an
/// `ime:` path need an absolute name too.
const DEFAULT_ROOT: &str = "/.burstbay";
/// The major device number of a proxy's directory that this host does not have.
const PROXY_MAJOR: u32 = 0xbb;

/// A cluster, and the directory at which it appears.
pub struct Mount {
    /// The index of its connection. It is 0 for the buffer.
    pub number: u32,
    /// The setting `instance`, which is empty for the site's cluster.
    pub instance: String,
    /// True if the root is a backing directory, in which the kernel sees older data.
    pub covers_backing: bool,
    is_proxy: bool,
    /// The settings at the start of the program.
    pub config: Config,
    /// Without a trailing slash.
    pub root: Vec<u8>,
    pub consistency: Consistency,
    device: OnceLock<u64>,
}

pub static BUFFER: LazyLock<Mount> = LazyLock::new(|| {
    // SAFETY: the library's constructor is the first to read the settings, before `main`.
    let config = load(unsafe { bb_hosted::hercules::variables::overrides() });
    let configured = config.valid_settings().fuse_mount_point;
    let root =
        Some(configured.trim_end_matches('/')).filter(|it| !it.is_empty()).unwrap_or(DEFAULT_ROOT);
    let mut mount = Mount::new(0, config, root);
    if let Some(real) = backing_directory(root) {
        mount.root = real;
        mount.covers_backing = true;
    }
    mount
});

/// The numbers of the other mounts.
static NEXT_NUMBER: AtomicU32 = AtomicU32::new(1);

/// The path of `root` without symbolic links, if a cluster has its own directory there.
fn backing_directory(root: &str) -> Option<Vec<u8>> {
    let private = CString::new(format!("{root}/.burstbay")).ok()?;
    // Anything but a link gives this error. A mount of the buffer hides the name.
    if !syscalls::readlink(&private).is_err_and(|error| error.0 == libc::EINVAL) {
        return None;
    }
    let walked = links::walk(links::split(root.as_bytes(), false), true, |_| false).ok()??;
    Some(links::absolute(&walked.at))
}

/// A list of the clusters of inherited files, which only grows.
struct Inherited {
    mount: Mount,
    next: OnceLock<Box<Self>>,
}

/// Ends a program that would write its files to another place than the user expects.
pub fn refuse(message: &str) -> ! {
    log::error(message);
    std::process::exit(NOT_PREPARED)
}

fn load(overrides: Result<Overrides, String>) -> Config {
    Config::load(&overrides.unwrap_or_else(|message| refuse(&message)))
}

impl Mount {
    fn new(number: u32, config: Config, root: &str) -> Self {
        let Settings { consistency, .. } = config.valid_settings();
        let instance = config
            .set_values()
            .find(|(name, _)| *name == "instance")
            .map(|(_, value)| value.to_owned())
            .unwrap_or_default();
        Self {
            number,
            instance,
            covers_backing: false,
            is_proxy: false,
            config,
            root: root.into(),
            consistency,
            device: OnceLock::new(),
        }
    }

    fn other(instance: &str, root: &str) -> Self {
        let mut overrides = Overrides::new();
        let config = load(overrides.set("instance", Some(instance)).map(|()| overrides));
        let mount = Self::new(NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), config, root);
        Self { instance: instance.to_owned(), ..mount }
    }

    /// A proxy, which is the instance with this path. It appears at its own backing directory.
    pub fn proxy(instance: &str, directory: &str) -> Self {
        Self { is_proxy: true, ..Self::other(instance, directory) }
    }

    /// The cluster of an inherited file. The parent may have used an outer instance, or the site's
    /// cluster.
    pub fn of_inherited(&'static self, instance: Option<&str>) -> &'static Self {
        static FIRST: OnceLock<Box<Inherited>> = OnceLock::new();
        let Some(instance) = instance.filter(|name| *name != self.instance) else { return self };
        let mut slot = &FIRST;
        loop {
            let known = slot.get_or_init(|| {
                Box::new(Inherited {
                    mount: Self::other(instance, DEFAULT_ROOT),
                    next: OnceLock::new(),
                })
            });
            if known.mount.instance == instance {
                return &known.mount;
            }
            slot = &known.next;
        }
    }

    /// True if fsync and close must reach the backing directory.
    pub const fn is_proxy(&self) -> bool {
        self.is_proxy
    }

    /// The device number of a proxy's files. Files of two hosts must not seem to be one, and a file
    /// that this host has too must.
    pub fn proxy_device(&self, client: &Client) -> u64 {
        *self.device.get_or_init(|| {
            let local = std::fs::metadata(&*String::from_utf8_lossy(&self.root)).ok();
            let is_same =
                |it: &std::fs::Metadata| client.root_inode().is_ok_and(|root| root == it.ino());
            local.filter(is_same).map_or(libc::makedev(PROXY_MAJOR, self.number), |it| it.dev())
        })
    }
}
