//! The files of a trial cluster.
//!
//! | path | contents |
//! |---|---|
//! | `trial-cluster.json` | marks the directory, and records the options of the first start |
//! | `serverN/` | `bb.conf`, the messages in `bbd.log`, the commit log and the devices |
//! | `bfs/`, `mnt/` | the backing file system, and a mount point |
//! | `client.conf` | the configuration of clients |
//! | `cluster.key` | the key of its owner |

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bb_server::config::Config;
use bb_transport::auth::{ClusterKey, KEY_FILE_NAME};
use serde::{Deserialize, Serialize};

use super::servers::{POLL_INTERVAL, pause};
use super::{Options, at};

const MARKER: &str = "trial-cluster.json";
const DEVICES: [&str; 2] = ["device1", "device2"];
/// The servers of a killed `bbd dev` hold the lock until the kernel has ended them.
const LOCK_WAIT_MS: u128 = 2000;

/// The two addresses of a server.
#[derive(Clone, Copy)]
pub struct Addresses {
    pub listen: SocketAddr,
    pub metrics: SocketAddr,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Marker {
    /// The configuration files name this path.
    directory: PathBuf,
    servers: u8,
    geometry: String,
    device_bytes: u64,
    /// False until every server has joined. Such a cluster has no data, and is created again.
    formatted: bool,
    /// False if root created the cluster with release 0.5 or earlier, which gave it no key.
    #[serde(default)]
    single_user: bool,
}

/// The locked directory of a trial cluster.
pub struct Directory {
    marker: Marker,
    lock: File,
}

impl Marker {
    fn new(directory: PathBuf, options: &Options) -> Self {
        let servers = options.servers.unwrap_or(3);
        let widest = match servers {
            1 => "1+0",
            2 => "1+1",
            _ => "2+1",
        };
        let geometry = options.geometry.as_deref().unwrap_or(widest).replace(' ', "");
        let device_bytes = options.device_size.unwrap_or(1 << 30);
        Self { directory, servers, geometry, device_bytes, formatted: false, single_user: true }
    }

    fn key(&self) -> PathBuf {
        self.directory.join(KEY_FILE_NAME)
    }

    fn auth_table(&self) -> String {
        format!("\n[auth]\nmethod = \"key\"\nkey = {}\n", toml_path(&self.key()))
    }

    /// Gives a key to a cluster that has none. Its servers are stopped.
    fn add_key(&mut self) -> Result<(), String> {
        ClusterKey::create(&self.key()).map_err(|error| error.to_string())?;
        for index in 0..self.servers.into() {
            let path = self.server(index).join("bb.conf");
            let text = fs::read_to_string(&path).map_err(at(&path))?;
            // The user may have added the table, and an interrupted start too.
            if !text.contains("[auth]") {
                replace(&path, &(text + &self.auth_table()))?;
            }
        }
        self.single_user = true;
        self.save()
    }

    /// Fails unless this cluster can start as the one that `wanted` describes.
    fn accept(&self, wanted: &Self, options: &Options) -> Result<(), String> {
        let Self { directory, servers, geometry, device_bytes, .. } = self;
        let problem = if *directory != wanted.directory {
            format!("was created in {}; move it back", directory.display())
        } else if options.servers.is_some() && *servers != wanted.servers
            || options.geometry.is_some() && *geometry != wanted.geometry
            || options.device_size.is_some() && *device_bytes != wanted.device_bytes
        {
            format!(
                "was created with --servers {servers} --geometry {geometry} --device-size \
                 {device_bytes}; omit these options, or choose another directory"
            )
        } else {
            return Ok(());
        };
        Err(format!("the cluster in {} {problem}", wanted.directory.display()))
    }

    fn save(&self) -> Result<(), String> {
        let text = serde_json::to_string(self).map_err(|error| error.to_string())?;
        replace(&self.directory.join(MARKER), &(text + "\n"))
    }

    fn server(&self, index: usize) -> PathBuf {
        self.directory.join(format!("server{}", index + 1))
    }

    fn configuration(&self, index: usize, own: Addresses, first: SocketAddr) -> String {
        let Addresses { listen, metrics } = own;
        let store = |name: &str, bytes: u64| {
            format!("path = {}\nsize = {bytes}", toml_path(&self.server(index).join(name)))
        };
        let log = store("log", 128 << 20);
        let [one, two] = DEVICES.map(|name| store(name, self.device_bytes));
        let bfs = toml_path(&self.directory.join("bfs"));
        let cluster = match index {
            0 => format!("geometry = {}\npartitions = 16", toml::Value::from(&*self.geometry)),
            _ => format!("join = [\"{first}\"]"),
        };
        let auth = self.auth_table();
        format!(
            "[node]\nlisten = \"{listen}\"\nbuffers = \"128MiB\"\nhuge_pages = false\n\n\
             [log]\n{log}\n\n[[device]]\n{one}\n\n[[device]]\n{two}\n\n[bfs]\npath = {bfs}\n\n\
             [metrics]\nenabled = true\nlisten = \"{metrics}\"\n\n[cluster]\n{cluster}\n{auth}"
        )
    }

    /// Checks the options with the server's own rules.
    fn validate(&self) -> Result<(), String> {
        let [listen, metrics] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let text = self.configuration(0, Addresses { listen, metrics }, listen);
        let first = Config::parse(&text).err().and_then(|errors| errors.into_iter().next());
        first.map_or(Ok(()), |(_, message)| Err(format!("invalid option: {message}")))
    }
}

impl Directory {
    /// Locks the directory, and claims it if it is new or empty.
    pub fn open(options: &Options) -> Result<Self, String> {
        let given = &options.directory;
        let require_text = |path: &Path| match path.to_str() {
            Some(text) if !text.contains(char::is_control) => Ok(()),
            _ => Err(format!("{path:?}: the path must be UTF-8 without control characters")),
        };
        require_text(given)?;
        Marker::new(PathBuf::from("/"), options).validate()?;
        fs::create_dir_all(given).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => format!("{} is not a directory", given.display()),
            _ => at(given)(error),
        })?;
        let path = given.canonicalize().map_err(at(given))?;
        require_text(&path)?;
        let (lock, wanted) = (lock(&path)?, Marker::new(path.clone(), options));
        match read_marker(&path)? {
            Some(mut marker) if marker.formatted => {
                marker.accept(&wanted, options)?;
                if !marker.single_user {
                    marker.add_key()?;
                }
                return Ok(Self { marker, lock });
            }
            Some(unfinished) => remove_unfinished(&Marker { directory: path, ..unfinished })?,
            None if fs::read_dir(&path).map_err(at(&path))?.next().is_some() => {
                let path = path.display();
                return Err(format!(
                    "{path} is not empty and holds no trial cluster; choose a new directory"
                ));
            }
            // The backing file system and the logs are the owner's alone, like the cluster.
            None => lock.set_permissions(Permissions::from_mode(0o700)).map_err(at(&path))?,
        }
        wanted.save()?;
        Ok(Self { marker: wanted, lock })
    }

    /// True if the cluster has been created completely.
    pub const fn is_formatted(&self) -> bool {
        self.marker.formatted
    }

    /// Records that every server has joined.
    pub fn set_formatted(&self) -> Result<(), String> {
        Marker { formatted: true, ..self.marker.clone() }.save()
    }

    /// The number of servers.
    pub fn count(&self) -> usize {
        self.marker.servers.into()
    }

    /// A descriptor that holds the lock for as long as it is open.
    pub fn share_lock(&self) -> Result<File, String> {
        self.lock.try_clone().map_err(at(&self.marker.directory))
    }

    pub fn config(&self, index: usize) -> PathBuf {
        self.marker.server(index).join("bb.conf")
    }

    pub fn log(&self, index: usize) -> PathBuf {
        self.marker.server(index).join("bbd.log")
    }

    pub fn bfs(&self) -> PathBuf {
        self.marker.directory.join("bfs")
    }

    pub fn mount_point(&self) -> PathBuf {
        self.marker.directory.join("mnt")
    }

    pub fn client_config(&self) -> PathBuf {
        self.marker.directory.join("client.conf")
    }

    /// Creates the directories, devices and configuration files of a new cluster.
    pub fn configure(&self, addresses: &[Addresses]) -> Result<(), String> {
        let servers = (0..self.count()).map(|index| self.marker.server(index));
        for path in servers.chain([self.bfs(), self.mount_point()]) {
            fs::create_dir_all(&path).map_err(at(&path))?;
        }
        fs::set_permissions(self.bfs(), Permissions::from_mode(0o1777)).map_err(at(&self.bfs()))?;
        addresses.iter().enumerate().try_for_each(|(index, own)| {
            // `bbd format` would allocate all the space of a file that it creates.
            for path in DEVICES.map(|name| self.marker.server(index).join(name)) {
                let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
                file.and_then(|file| file.set_len(self.marker.device_bytes)).map_err(at(&path))?;
            }
            let text = self.marker.configuration(index, *own, addresses[0].listen);
            replace(&self.config(index), &text)
        })
    }

    /// Writes the configuration of clients.
    pub fn configure_clients(&self, addresses: &[Addresses]) -> Result<(), String> {
        let servers: Vec<String> = addresses.iter().map(|one| one.listen.to_string()).collect();
        let (servers, bfs) = (toml::Value::from(servers), toml_path(&self.bfs()));
        let key = toml_path(&self.marker.key());
        let text = format!(
            "# bbd dev writes this file at every start.\n\
             [client]\nservers = {servers}\nmount_point = {bfs}\nkey_file = {key}\n"
        );
        replace(&self.client_config(), &text)
    }

    /// Reads the addresses from the servers' configuration files, which the user may have edited.
    pub fn addresses(&self) -> Result<Vec<Addresses>, String> {
        let read = |index| {
            let path = self.config(index);
            let config = Config::load(&path).map_err(|errors| errors.to_string())?;
            let parse = |text: Option<&String>| {
                let needs = "`listen` in [node] and [metrics] must be an IP address and a port";
                text.and_then(|text| text.parse().ok())
                    .ok_or(format!("{}: {needs}", path.display()))
            };
            Ok(Addresses {
                listen: parse(Some(&config.node.listen))?,
                metrics: parse(config.metrics.as_ref().map(|metrics| &metrics.listen))?,
            })
        };
        (0..self.count()).map(read).collect()
    }

    /// Replaces an address in every server's configuration, and keeps the user's edits.
    pub fn change_address(&self, old: SocketAddr, new: SocketAddr) -> Result<(), String> {
        (0..self.count()).map(|index| self.config(index)).try_for_each(|path| {
            let text = fs::read_to_string(&path).map_err(at(&path))?;
            replace(&path, &text.replace(&format!("\"{old}\""), &format!("\"{new}\"")))
        })
    }
}

fn toml_path(path: &Path) -> toml::Value {
    path.to_string_lossy().into_owned().into()
}

fn lock(path: &Path) -> Result<File, String> {
    let directory = File::open(path).map_err(at(path))?;
    for _ in 0..LOCK_WAIT_MS / POLL_INTERVAL.as_millis() {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) => pause(),
            Err(TryLockError::Error(error)) => return Err(at(path)(error)),
        }
    }
    Err(format!("{} is in use by another `bbd dev`", path.display()))
}

fn read_marker(directory: &Path) -> Result<Option<Marker>, String> {
    let path = directory.join(MARKER);
    let marker: Marker = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => serde_json::from_slice(&bytes.map_err(at(&path))?)
            .map_err(|error| format!("{} is damaged: {error}", path.display()))?,
    };
    match marker.servers {
        0 => Err(format!("{} is damaged: it has no servers", path.display())),
        _ => Ok(Some(marker)),
    }
}

/// Removes what an interrupted first start has made. Users' files on the backing file system stay.
fn remove_unfinished(marker: &Marker) -> Result<(), String> {
    let servers = (0..marker.servers.into()).map(|index| marker.server(index));
    let made = servers.chain([marker.directory.join("bfs/.burstbay")]);
    made.filter(|path| path.exists())
        .try_for_each(|path| fs::remove_dir_all(&path).map_err(at(&path)))
}

/// Replaces a file durably, so that a crash leaves its old or its new text.
fn replace(path: &Path, text: &str) -> Result<(), String> {
    let new = path.with_extension("new");
    let write = || {
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write().map_err(at(path))
}
