//! The description of a cluster, and the `bb.conf` files that follow from it.

use std::path::{Path, PathBuf};

use crate::{Auth, Kernel, Result, free_addresses};

/// The log or a data device of a server.
#[derive(Clone, Debug)]
pub enum Store {
    /// A file in the server's directory, named `log` or `device0`, `device1` and so on.
    File {
        /// Its size.
        bytes: u64,
    },
    /// The keys of the `[log]` or `[[device]]` table, as TOML.
    Keys(String),
}

impl Store {
    /// A file or block device that already exists.
    pub fn existing(path: &Path) -> Self {
        Self::Keys(format!("path = {}", quoted(path)))
    }

    fn keys(&self, file: &Path) -> String {
        match self {
            Self::File { bytes } => format!("path = {}\nsize = {bytes}", quoted(file)),
            Self::Keys(keys) => keys.trim_end().to_owned(),
        }
    }
}

/// One server. A key whose field is `None` is omitted from `bb.conf`.
#[derive(Clone, Debug)]
pub struct ServerSpec {
    /// The `listen` address. The default is a free loopback port.
    pub address: Option<String>,
    /// `buffers` in `[node]`.
    pub buffer_bytes: Option<u64>,
    /// `shards` in `[node]`.
    pub shards: Option<u32>,
    /// `reactors` in `[node]`.
    pub reactors: Option<u32>,
    /// `slice` in `[node]`.
    pub slice: Option<String>,
    /// `domain` in `[node]`.
    pub domain: Option<String>,
    /// `listen` in `[metrics]`.
    pub metrics: Option<String>,
    /// `show_names` in `[metrics]`. It needs `metrics`.
    pub show_names: bool,
    /// The commit log.
    pub log: Store,
    /// The data devices.
    pub devices: Vec<Store>,
    /// This server's own mount of the backing file system. The default is [`ClusterSpec::bfs`].
    pub bfs: Option<PathBuf>,
    /// `join` in `[cluster]` lists all other servers, instead of the first.
    pub rejoins: bool,
    /// More tables for `bb.conf`, such as `[auth]` or `[[rail]]`.
    pub tables: String,
    /// A command that precedes every `bbd` command, such as `ip netns exec NAME`. It must keep the
    /// process id, because signals go to that id.
    pub wrapper: Vec<String>,
    /// Like `wrapper`, but only for `bbd run`: a profiler or a tracer.
    pub run_wrapper: Vec<String>,
    /// More arguments for `bbd run`.
    pub run_arguments: Vec<String>,
    /// Environment variables for every `bbd` command.
    pub environment: Vec<(&'static str, &'static str)>,
}

impl ServerSpec {
    /// A server with the product's default settings.
    pub fn new(log: Store, devices: Vec<Store>) -> Self {
        Self {
            address: None,
            buffer_bytes: None,
            shards: None,
            reactors: None,
            slice: None,
            domain: None,
            metrics: None,
            show_names: false,
            log,
            devices,
            bfs: None,
            rejoins: false,
            tables: String::new(),
            wrapper: Vec::new(),
            run_wrapper: Vec::new(),
            run_arguments: Vec::new(),
            environment: Vec::new(),
        }
    }

    /// The same server with `shards`, and at least the buffers that they need.
    #[must_use]
    pub fn with_shards(self, shards: u32) -> Self {
        let buffer_bytes =
            self.buffer_bytes.unwrap_or(256 << 20).max(u64::from(shards) * (64 << 20));
        Self { shards: Some(shards), buffer_bytes: Some(buffer_bytes), ..self }
    }

    pub(crate) fn has_auth_table(&self) -> bool {
        self.tables.contains("[auth]")
    }

    /// A server whose log and data devices are files.
    pub fn on_files(log_bytes: u64, devices: usize, device_bytes: u64) -> Self {
        let device = Store::File { bytes: device_bytes };
        Self::new(Store::File { bytes: log_bytes }, vec![device; devices])
    }
}

/// A cluster, and how to run it.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The directory of `bbd`, `bbctl` and `bbadm`.
    pub programs: PathBuf,
    /// The directory in which the cluster's own directory is created.
    pub parent: PathBuf,
    /// The first server creates the cluster, and the others join it.
    pub servers: Vec<ServerSpec>,
    /// Data and parity blocks of a parity group, such as `2+1`.
    pub geometry: String,
    /// The number of metadata partitions, if not the product's default.
    pub partitions: Option<u32>,
    /// Whether the cluster syncs and purges by itself, with the product's default thresholds.
    /// Turn it off only if the subject of a test needs that, and give the reason in a comment.
    pub automatic: bool,
    /// The root of the backing file system. The default is `bfs` in the cluster's directory.
    pub bfs: Option<PathBuf>,
    /// A directory for the servers' logs that survives the cluster. The default is the cluster's
    /// directory.
    pub logs: Option<PathBuf>,
    /// More arguments for `bbd format`.
    pub format_arguments: Vec<String>,
    /// Environment variables for `bbctl` and `bbadm`.
    pub client_environment: Vec<(&'static str, &'static str)>,
    /// The authentication of the servers whose `tables` have no `[auth]`.
    pub auth: Auth,
    /// `encryption` in that table.
    pub encryption: Option<&'static str>,
    /// How long a status request waits for a server that does not reply.
    pub status_timeout_seconds: u64,
    /// The time between two status requests. Polling takes CPU time from the servers.
    pub poll_interval_ms: u64,
    /// Lets the servers outlive this process, as [`detach`](crate::LocalCluster::detach) requires.
    pub detachable: bool,
    /// The kernel that servers, mounts and tools see. `BB_TEST_KERNEL` sets the default.
    pub kernel: Kernel,
}

impl ClusterSpec {
    /// A cluster with the geometry 2+1, and otherwise the product's defaults.
    pub fn new(programs: &Path, parent: &Path, servers: Vec<ServerSpec>) -> Self {
        Self {
            programs: programs.to_owned(),
            parent: parent.to_owned(),
            servers,
            geometry: "2+1".to_owned(),
            partitions: None,
            automatic: true,
            bfs: None,
            logs: None,
            format_arguments: Vec::new(),
            client_environment: Vec::new(),
            auth: Auth::default(),
            encryption: None,
            status_timeout_seconds: 5,
            poll_interval_ms: 50,
            detachable: false,
            kernel: Kernel::from_environment(),
        }
    }

    /// Gives each server a free loopback port for its metrics and its status page.
    pub fn serve_metrics(&mut self) -> Result<()> {
        for server in &mut self.servers {
            server.metrics = free_addresses(1)?.pop();
        }
        Ok(())
    }

    /// The `bb.conf` of server `index`, whose files are in `directory`. `addresses` has the address
    /// of every server, and `auth_table` is the default for `[auth]`.
    pub(crate) fn configuration(
        &self,
        index: usize,
        addresses: &[String],
        directory: &Path,
        bfs: &Path,
        auth_table: &str,
    ) -> String {
        let server = &self.servers[index];
        let mut text = format!("[node]\nid = {}\nlisten = \"{}\"\n", index + 1, addresses[index]);
        text.extend(server.buffer_bytes.map(|bytes| format!("buffers = {bytes}\n")));
        text.extend(server.shards.map(|count| format!("shards = {count}\n")));
        text.extend(server.reactors.map(|count| format!("reactors = {count}\n")));
        text.extend(server.domain.iter().map(|name| format!("domain = \"{name}\"\n")));
        text.extend(server.slice.iter().map(|name| format!("slice = \"{name}\"\n")));
        text += &format!("\n[log]\n{}\n", server.log.keys(&directory.join("log")));
        for (number, device) in server.devices.iter().enumerate() {
            let file = directory.join(format!("device{number}"));
            text += &format!("\n[[device]]\n{}\n", device.keys(&file));
        }
        text += &format!("\n[bfs]\npath = {}\n", quoted(server.bfs.as_deref().unwrap_or(bfs)));
        text.extend(server.metrics.iter().map(|at| format!("\n[metrics]\nlisten = \"{at}\"\n")));
        text.extend(server.show_names.then_some("show_names = true\n"));
        if !server.has_auth_table() {
            text += auth_table;
            text.extend(self.encryption.map(|mode| format!("encryption = \"{mode}\"\n")));
        }
        text += &format!("\n[cluster]\ngeometry = \"{}\"\n", self.geometry);
        text.extend(self.partitions.map(|count| format!("partitions = {count}\n")));
        if index == 0 && !self.automatic {
            text += "sync_threshold = \"never\"\npurge_threshold = \"never\"\n";
        }
        if server.rejoins {
            let others: Vec<_> = addresses.iter().filter(|a| **a != addresses[index]).collect();
            text += &format!("join = {others:?}\n");
        } else if index > 0 {
            text += &format!("join = [\"{}\"]\n", addresses[0]);
        }
        text + &server.tables
    }
}

pub(crate) fn quoted(path: &Path) -> toml::Value {
    toml::Value::String(path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_servers_join_the_first_and_paths_are_escaped() {
        let directory = Path::new("/a \"quoted\" name");
        let spec = ClusterSpec::new(directory, directory, vec![ServerSpec::on_files(1, 2, 3); 2]);
        let addresses = free_addresses(2).unwrap();
        let [first, second] = [0, 1].map(|index| -> toml::Table {
            spec.configuration(index, &addresses, directory, directory, "").parse().unwrap()
        });
        assert!(first["cluster"].get("join").is_none());
        assert_eq!(second["cluster"]["join"][0], first["node"]["listen"]);
        assert_ne!(second["node"]["listen"], first["node"]["listen"]);
        assert_eq!(second["device"][1]["path"].as_str(), directory.join("device1").to_str());
    }
}
