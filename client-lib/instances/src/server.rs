//! The `bbd` of an agent.
//!
//! Its log and device are files without a name, which the agent holds open. They outlast a restart of
//! the server, and the kernel frees them when the agent ends in any way.

use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use bb_staging::error::{Error, Result, cannot, invalid};
use bb_staging::text::{bytes, shown};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create, statfs, statvfs};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::directory::{self, Instance};
use crate::sizes::{STORE_BYTES_MIN, Sizes};
use crate::state::State;
use crate::{hosts, process};

/// Enough for an instance to grow eightfold.
const PARTITIONS_PER_SERVER: usize = 8;
const PARTITIONS_MIN: usize = 32;

/// The resources of a server.
pub struct Server {
    program: PathBuf,
    config: PathBuf,
    sizes: Sizes,
    /// The log and the device.
    stores: [File; 2],
    pub address: SocketAddr,
    /// Keeps the kernel from giving the port away while the server does not listen.
    _port: OwnedFd,
}

/// A running `bbd`. It is killed on drop, because its stores will not be used again.
pub struct Process {
    pub child: Child,
    output: Vec<u8>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Process {
    /// The value of `key` in the last JSON object with that key that the process has printed.
    pub fn printed(&mut self, key: &str) -> Option<Value> {
        // The read fails when the pipe is empty.
        let _ = self.child.stdout.as_mut()?.read_to_end(&mut self.output);
        let objects = serde_json::Deserializer::from_slice(&self.output).into_iter::<Value>();
        objects.map_while(std::result::Result::ok).filter_map(|it| it.get(key).cloned()).last()
    }
}

fn reserve_port(ip: IpAddr) -> rustix::io::Result<(SocketAddr, OwnedFd)> {
    let family = if ip.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::bind(&socket, &SocketAddr::new(ip, 0))?;
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok((net::getsockname(&socket)?.try_into()?, socket))
}

/// RDMA has its own ports, which the agent cannot reserve. This maps Linux's ephemeral ports (32768
/// to 60999) one to one below that range, in which an outgoing RDMA connection could hold the port.
const fn verbs_port(tcp_port: u16) -> u16 {
    tcp_port % 32768 + 4500
}

fn in_memory(bytes: u64) -> Result<File> {
    let create = || {
        let file = File::from(memfd_create("burstbay", MemfdFlags::CLOEXEC)?);
        file.set_len(bytes).map(|()| file)
    };
    create().map_err(|error| Error::from(error).context("cannot create a file in memory"))
}

fn on_disk(directory: &Path, len: u64) -> Result<File> {
    let create = || {
        let file = tempfile::tempfile_in(directory)?;
        match fallocate(&file, FallocateFlags::empty(), 0, len) {
            Err(Errno::OPNOTSUPP) => file.set_len(len)?,
            allocated => allocated?,
        }
        Ok(file)
    };
    create().map_err(cannot(&format!("reserve {} in", bytes(len)), directory))
}

/// The space of the file system under `directory` that is free.
fn free_bytes(directory: &Path) -> Result<u64> {
    std::fs::create_dir_all(directory).map_err(cannot("create", directory))?;
    if statfs(directory).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC) {
        return Err(invalid(format!(
            "{} is in memory; use --memory without --directory",
            shown(directory)
        )));
    }
    let space = statvfs(directory).map_err(|errno| cannot("examine", directory)(errno.into()))?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

impl Server {
    pub fn new(instance: &Instance, state: &State, slot: u32) -> Result<Self> {
        let (spec, host) = (&state.spec, &state.slots[&slot]);
        let on_host = state.slots.values().filter(|other| *other == host).count() as u64;
        let needed = spec.memory_bytes.saturating_mul(on_host);
        if let Some(limit) = bb_runtime::memory_limit_bytes().filter(|limit| *limit < needed) {
            let (needed, limit) = (bytes(needed), bytes(limit));
            let text =
                format!("its servers may use {needed} of memory, but it or the job has {limit}");
            return Err(Error::new(libc::ENOMEM, text));
        }
        let (sizes, stores) = if let Some(directory) = &spec.directory {
            let share = (free_bytes(directory)? / 2 / on_host).max(STORE_BYTES_MIN);
            let sizes = Sizes::on_disk(
                spec.memory_bytes,
                spec.capacity_bytes.unwrap_or(share),
                spec.file_replicas,
            );
            (sizes, [on_disk(directory, sizes.log_bytes)?, on_disk(directory, sizes.device_bytes)?])
        } else {
            let sizes = Sizes::in_memory(spec.memory_bytes, spec.file_replicas);
            (sizes, [in_memory(sizes.log_bytes)?, in_memory(sizes.device_bytes)?])
        };
        let ip = hosts::listen_address(spec, host)?;
        let (address, _port) =
            reserve_port(ip).map_err(|it| format!("cannot listen on {ip}: {it}"))?;
        let (program, config) = (process::sibling("bbd")?, instance.slot_file(slot, "conf"));
        Ok(Self { program, config, sizes, stores, address, _port })
    }

    /// Writes the configuration. Without `seeds`, the server creates the cluster. It gets a verbs
    /// rail on each of `rails`.
    pub fn configure(
        &self,
        instance: &Instance,
        state: &State,
        seeds: &[String],
        rails: &[IpAddr],
    ) -> Result<()> {
        let (spec, sizes) = (&state.spec, &self.sizes);
        let path = |file: &File| format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        let mut cluster = json!({ "join": seeds });
        if seeds.is_empty() {
            cluster = json!({
                "geometry": format!("{}+{}", spec.data, spec.parity),
                "partitions": (state.slots.len() * PARTITIONS_PER_SERVER).max(PARTITIONS_MIN),
            });
            if spec.backing.is_none() {
                cluster["sync_threshold"] = "never".into();
            } else if spec.parity == 0 {
                // The loss of any server, or of the job, would take the only copy of unsynced data.
                cluster["sync_threshold"] = 0.into();
            }
        }
        let mut config = json!({
            "node": {
                "listen": self.address,
                "memory": spec.memory_bytes,
                "buffers": sizes.buffer_bytes,
                "metadata_memory": sizes.metadata_bytes,
                "block_table_memory": sizes.block_table_bytes,
                "shards": 1,
                "huge_pages": false,
                // io_uring would pin all buffers at the start.
                "io_driver": "epoll",
            },
            "log": { "path": path(&self.stores[0]) },
            "device": [{ "path": path(&self.stores[1]) }],
            "bfs": { "path": spec.backing.clone().unwrap_or(instance.path.join("names")) },
            "auth": { "method": "key", "key": instance.key(), "encryption": spec.encryption() },
            "cluster": cluster,
        });
        if !rails.is_empty() {
            let port = verbs_port(self.address.port());
            let rail = |ip: &IpAddr| {
                let address = SocketAddr::new(*ip, port);
                json!({ "address": address, "protocol": "verbs", "trusted": true })
            };
            config["rail"] = rails.iter().map(rail).collect();
            config["network"] = json!(spec.verbs_settings);
        }
        let text = toml::to_string(&config).map_err(|error| invalid(error.to_string()))?;
        directory::replace(&self.config, text.as_bytes())
    }

    /// Starts `bbd`, which ends with the calling thread.
    pub fn spawn(&self, arguments: &[&str]) -> Result<Process> {
        let mut command = Command::new(&self.program);
        command.arg("--json").arg("--config").arg(&self.config).args(arguments);
        for variable in ["IM_STOP_ON_EJECTED", "NOTIFY_SOCKET"] {
            command.env_remove(variable);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let child = process::tie(&mut command, Signal::KILL)
            .spawn()
            .map_err(cannot("run", &self.program))?;
        let process = Process { child, output: Vec::new() };
        if let Some(pipe) = &process.child.stdout {
            rustix::io::ioctl_fionbio(pipe, true).map_err(std::io::Error::from)?;
        }
        Ok(process)
    }
}
