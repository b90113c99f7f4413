//! Sizes and runs the Burstbay clusters that the benchmarks measure.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bb_testkit::{ClusterSpec, LocalCluster, Mount, Server, ServerSpec, Store};
use serde_json::Value;

use super::load::remove_user_settings;
use super::workdir::Workdir;
use crate::process::{output, tie_to_parent};

/// The mount's name among a cluster's processes.
pub const MOUNT_PROCESS: &str = "bbfs";
/// Data devices per server.
const DEVICES: u64 = 2;
/// Limit for a clean shutdown.
const END_SECONDS: u64 = 20;
/// Limit for the cluster to reach an expected state.
const SETTLE_SECONDS: u64 = 120;

/// N data and K parity blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Geometry {
    /// Data blocks per parity group.
    pub data: u64,
    /// Parity blocks per parity group.
    pub parity: u64,
}

impl Geometry {
    /// Bytes stored on devices per byte of user data.
    pub fn expansion(self) -> f64 {
        (self.data + self.parity) as f64 / self.data as f64
    }

    /// Block size of a full parity group: 2 MiB of data, blocks of 128 KiB to 1 MiB.
    pub fn block_bytes(self) -> u64 {
        ((2 << 20) / self.data).next_power_of_two().clamp(128 << 10, 1 << 20)
    }
}

impl std::fmt::Display for Geometry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// The dimensions of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Dimensions {
    /// Number of servers.
    pub servers: u64,
    /// The geometry of its parity groups.
    pub geometry: Geometry,
    /// The user data that it must hold, with a margin.
    pub user_bytes: u64,
    /// The size of each commit log.
    pub log_bytes: u64,
    /// The artificial slowdown of the last server.
    pub slower: Slowdown,
}

/// Factors by which the last server's I/O takes longer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slowdown {
    /// The factor for data devices.
    pub devices: u64,
    /// The factor for the commit log.
    pub log: u64,
}

/// No server is slowed down.
pub const NO_SLOWDOWN: Slowdown = Slowdown { devices: 1, log: 1 };

impl Dimensions {
    /// The size of each data device. The devices hold three times the user data, to allow for small
    /// blocks and for writes that arrive before deleted data has been freed.
    pub fn device_bytes(&self) -> u64 {
        let Geometry { data, parity } = self.geometry;
        let stored = (3 * self.user_bytes * (data + parity)).div_ceil(data);
        let each = stored.div_ceil(self.servers * DEVICES).next_multiple_of(1 << 20);
        each.max(192 << 20)
    }

    /// The total size of all data devices.
    pub fn capacity_bytes(&self) -> u64 {
        self.servers * DEVICES * self.device_bytes()
    }

    /// The total disk space needed, including a copy of the data on the backing file system.
    pub fn disk_bytes(&self) -> u64 {
        self.servers * (DEVICES * self.device_bytes() + self.log_bytes) + self.user_bytes
    }
}

/// What a cluster relies on, if that differs from the default.
#[derive(Clone, Default)]
pub struct Surroundings {
    /// The traffic is not encrypted, like that of the peers.
    pub is_plain: bool,
    /// The root of the backing file system, instead of a directory on the disk.
    pub bfs: Option<PathBuf>,
}

/// A running cluster under measurement. It is shut down on drop.
pub struct Cluster {
    /// Its dimensions.
    pub shape: Dimensions,
    /// The configuration file for its clients.
    pub configuration: PathBuf,
    /// The clients' working directory, as an `ime://` path.
    pub work: String,
    mount: Option<Mount>,
    local: LocalCluster,
}

impl Cluster {
    /// Formats and starts the servers, and waits for full redundancy. `change` adjusts each server.
    /// Servers with the default `buffers` also choose the number of partitions.
    ///
    /// # Errors
    /// A server cannot be formatted or started, or the cluster does not become healthy.
    pub fn start_with(
        change: &dyn Fn(ServerSpec) -> ServerSpec,
        place: &Workdir,
        programs: &Path,
        name: &str,
        shape: Dimensions,
    ) -> Result<Self, String> {
        Self::start_at(Surroundings::default(), change, place, programs, name, shape)
    }

    /// Like [`Self::start_with`], in the given surroundings.
    ///
    /// # Errors
    /// As for [`Self::start_with`].
    pub fn start_at(
        Surroundings { is_plain, bfs }: Surroundings,
        change: &dyn Fn(ServerSpec) -> ServerSpec,
        place: &Workdir,
        programs: &Path,
        name: &str,
        shape: Dimensions,
    ) -> Result<Self, String> {
        let server = ServerSpec {
            buffer_bytes: Some(128 << 20),
            ..ServerSpec::new(
                Store::File { bytes: shape.log_bytes },
                (0..DEVICES).map(|_| Store::File { bytes: shape.device_bytes() }).collect(),
            )
        };
        let mut servers: Vec<ServerSpec> =
            (0..shape.servers).map(|_| change(server.clone())).collect();
        if let Some(last) = servers.last_mut().filter(|_| shape.slower != NO_SLOWDOWN) {
            last.run_arguments = vec![
                format!("--testing-slow-devices={}", shape.slower.devices),
                format!("--testing-slow-log={}", shape.slower.log),
            ];
        }
        let encryption = is_plain.then_some("off");
        let mut local = LocalCluster::create(ClusterSpec {
            bfs,
            encryption,
            client_environment: Vec::from_iter(encryption.map(|mode| ("BB_ENCRYPTION", mode))),
            geometry: shape.geometry.to_string(),
            partitions: servers[0].buffer_bytes.and(Some(64)),
            // Reads must come from the buffer, and the measured sync must find all data dirty.
            automatic: false,
            ..ClusterSpec::new(programs, &place.folder(name)?, servers)
        })?;
        let work = local.bfs().join("work");
        // Under the name ime.conf, the host's own bb.conf would keep the encryption on.
        let configuration = local.directory().join("bench.conf");
        let security = if is_plain { "    encryption: off;\n" } else { "" };
        let text = format!(
            "ime_bfs {{\n    mount_point: {};\n}}\nclient {{\n    servers: {};\n    \
             command_timeout: 60;\n    init_timeout: 30;\n{security}}}\n",
            local.bfs().display(),
            local.addresses().join(", "),
        );
        fs::create_dir(&work)
            .and_then(|()| fs::write(&configuration, text))
            .map_err(|error| format!("{}: {error}", local.directory().display()))?;
        local.bootstrap()?;
        local.wait_until_balanced(SETTLE_SECONDS)?;
        let work = format!("ime://{}", work.display());
        Ok(Self { shape, configuration, work, mount: None, local })
    }

    /// Mounts the cluster until it is dropped.
    ///
    /// # Errors
    /// This machine or user cannot mount.
    pub fn mount(&mut self) -> Result<(), String> {
        self.mount_with(&[])
    }

    /// Like [`Self::mount`], with further arguments for `bbfs`.
    ///
    /// # Errors
    /// As for [`Self::mount`].
    pub fn mount_with(&mut self, arguments: &[&str]) -> Result<(), String> {
        self.mount = Some(self.further_mount("mount", arguments)?);
        Ok(())
    }

    /// Starts a mount that the caller owns.
    ///
    /// # Errors
    /// As for [`Self::mount`].
    pub fn further_mount(&self, name: &str, arguments: &[&str]) -> Result<Mount, String> {
        let (mut bbfs, path) =
            (self.local.client_command("bbfs"), self.local.directory().join(name));
        bbfs.args(arguments);
        remove_user_settings(&mut bbfs).env("IM_CLIENT_CFG_FILE", &self.configuration);
        Mount::start_with(&mut bbfs, &self.local, &path)
    }

    /// The mount point, which exists only after [`Self::mount`].
    pub fn mount_point(&self) -> PathBuf {
        self.local.directory().join("mount")
    }

    /// A command of a client, with the settings that reach this cluster.
    pub fn client_command(&self, program: &str) -> std::process::Command {
        self.local.client_command(program)
    }

    /// The root of the backing file system.
    pub fn bfs(&self) -> &Path {
        self.local.bfs()
    }

    /// Runs `bbctl`, and returns its output.
    ///
    /// # Errors
    /// The command fails.
    pub fn bbctl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut bbctl = self.local.client_command("bbctl");
        remove_user_settings(&mut bbctl).args(arguments);
        output(bbctl)
    }

    /// Turns rebalancing off, so that its work is not charged to a later workload.
    ///
    /// # Errors
    /// The command fails.
    pub fn stop_rebalancing(&self) -> Result<(), String> {
        self.bbadm("cluster rebalance stop")
    }

    /// Runs `bbadm` with these words.
    ///
    /// # Errors
    /// The command fails.
    pub fn bbadm(&self, words: &str) -> Result<(), String> {
        let mut bbadm = self.local.client_command("bbadm");
        remove_user_settings(&mut bbadm).args(words.split(' '));
        output(bbadm).map(drop)
    }

    /// The output of `bbadm cluster status --json`.
    ///
    /// # Errors
    /// No server replies.
    pub fn status(&self) -> Result<Value, String> {
        self.local.status()?.into_json()
    }

    /// The name and process id of each running server, and of the mount.
    pub fn pids(&self) -> Vec<(String, u32)> {
        let servers = self.local.servers.iter();
        let servers = servers.filter_map(|server| Some((process_name(server), server.pid()?)));
        servers
            .chain(self.mount.iter().map(|mount| (MOUNT_PROCESS.to_owned(), mount.pid())))
            .collect()
    }

    /// The name of the server that listens on `address`.
    pub fn process_at(&self, address: &str) -> Option<String> {
        self.local.servers.iter().find(|server| server.address() == address).map(process_name)
    }

    /// Kills the last server, and waits for the failover.
    ///
    /// # Errors
    /// The server had already exited, or the failover times out.
    pub fn kill_one(&mut self) -> Result<(), String> {
        let server = self.local.servers.last_mut().ok_or("the cluster has no servers")?;
        server.kill()?;
        let address = server.address().to_owned();
        let failed_over = |status: &Value| {
            let mut nodes = status["nodes"].as_array().into_iter().flatten();
            nodes.any(|node| node["address"] == address && node["state"] == "down")
                && status["partitions"]["down"] == 0
        };
        self.local.wait_for("the failover", SETTLE_SECONDS, failed_over).map(drop)
    }

    /// Restarts the last server, and waits for full redundancy.
    ///
    /// # Errors
    /// The server does not start, or the cluster does not become healthy.
    pub fn restart_killed(&mut self) -> Result<(), String> {
        self.local.servers.last_mut().ok_or("the cluster has no servers")?.start()?;
        self.local.wait_until_balanced(SETTLE_SECONDS).map(drop)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.mount.take().map(Mount::unmount);
        // A server that is instrumented for PGO writes its profile only on a clean exit.
        self.local.shut_down(END_SECONDS);
    }
}

fn process_name(server: &Server) -> String {
    format!("bbd{}", server.number())
}

/// Runs a command that must succeed, and returns its output.
pub(super) fn run_checked(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    output(tie_to_parent(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_and_expansion_follow_from_the_geometry() {
        let table = [(1, 0, 1.0, 1024), (2, 1, 1.5, 1024), (4, 2, 1.5, 512), (8, 2, 1.25, 256)];
        for (data, parity, expansion, block_kib) in table {
            let geometry = Geometry { data, parity };
            assert!((geometry.expansion() - expansion).abs() < 1e-9, "{geometry}");
            assert_eq!(geometry.block_bytes(), block_kib << 10, "{geometry}");
        }
    }

    #[test]
    fn devices_hold_three_times_what_is_written() {
        let geometry = Geometry { data: 2, parity: 1 };
        let shape = Dimensions {
            servers: 4,
            geometry,
            user_bytes: 1 << 30,
            log_bytes: 256 << 20,
            slower: NO_SLOWDOWN,
        };
        assert_eq!(shape.device_bytes(), 576 << 20);
        assert_eq!(shape.disk_bytes(), 4 * (2 * 576 + 256) * (1 << 20) + (1 << 30));
    }
}
