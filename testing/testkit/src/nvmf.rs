//! SPDK's `nvmf_tgt`, serving files over NVMe/TCP on loopback.

use std::fs::File;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{Process, Result, at, clock, free_addresses};

/// A file that is exported as a namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    /// The file's name. The file is created at its first export.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// The size of a logical block.
    pub block_bytes: u32,
    /// The number of its subsystem.
    pub subsystem: usize,
    /// Its namespace ID.
    pub namespace: u32,
    /// A part of its UUID, in addition to the subsystem and the namespace ID.
    pub generation: u8,
}

/// A target, which is killed on drop.
pub struct NvmfTarget {
    process: Option<Process>,
    directory: tempfile::TempDir,
    address: String,
    /// The volumes of the next start.
    pub volumes: Vec<Volume>,
}

fn nqn(subsystem: usize) -> String {
    format!("nqn.2016-06.io.spdk:burstbay{subsystem}")
}

impl NvmfTarget {
    /// A target with its files under `parent`. It is not running yet.
    ///
    /// # Errors
    /// There is no directory or no free port.
    pub fn new(parent: &Path, volumes: Vec<Volume>) -> Result<Self> {
        let directory = tempfile::tempdir_in(parent).map_err(at(parent))?;
        Ok(Self { process: None, directory, address: free_addresses(1)?.remove(0), volumes })
    }

    /// The value of `nvmeof` for a subsystem.
    pub fn url(&self, subsystem: usize) -> String {
        format!("tcp://{}/{}", self.address, nqn(subsystem))
    }

    /// The path of a volume's file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts the target. It listens once it has all its namespaces.
    ///
    /// # Errors
    /// `nvmf_tgt` is not in `PATH`, or does not start.
    pub fn start(&mut self) -> Result<()> {
        let log = self.path("log");
        let output = File::create(&log).map_err(at(&log))?;
        let mut command = Command::new("nvmf_tgt");
        command.args([
            "--no-pci",
            "--no-huge",
            "-s",
            "1024",
            "--limit-coredump",
            "--disable-cpumask-locks",
        ]);
        command.args(["--num-trace-entries", "0", "--interrupt-mode", "-r"]).arg(self.path("rpc"));
        command.stdout(output.try_clone().map_err(at(&log))?).stderr(output);
        self.process = Some(Process::spawn(&mut command, "nvmf_tgt")?);
        let transport = json!({ "trtype": "TCP" });
        clock::wait("nvmf_tgt starts", 60, || {
            Ok(self.call("nvmf_create_transport", &transport).is_ok())
        })
        .map_err(|why| format!("{why}\n{}", std::fs::read_to_string(&log).unwrap_or_default()))?;
        let subsystems = 0..=self.volumes.iter().map(|volume| volume.subsystem).max().unwrap_or(0);
        for subsystem in subsystems.clone() {
            self.call(
                "nvmf_create_subsystem",
                &json!({ "nqn": nqn(subsystem), "allow_any_host": true }),
            )?;
        }
        self.volumes.iter().try_for_each(|volume| self.export(volume))?;
        let (host, port) = self.address.split_once(':').ok_or("an address without a port")?;
        let listener =
            json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": host, "trsvcid": port });
        for subsystem in subsystems {
            self.call(
                "nvmf_subsystem_add_listener",
                &json!({ "nqn": nqn(subsystem), "listen_address": listener }),
            )?;
        }
        Ok(())
    }

    /// Adds a namespace to the running target.
    ///
    /// # Errors
    /// The target refuses.
    pub fn export(&self, volume: &Volume) -> Result<()> {
        let Volume { name, bytes, block_bytes, subsystem, namespace, generation } = volume;
        let path = self.path(name);
        File::options()
            .create(true)
            .append(true)
            .open(&path)
            .and_then(|file| file.set_len(*bytes))
            .map_err(at(&path))?;
        let file =
            json!({ "name": name, "filename": path, "block_size": block_bytes, "fallocate": true });
        self.call("bdev_aio_create", &file)?;
        let uuid =
            format!("00000000-0000-4000-8000-{subsystem:04x}{namespace:04x}{generation:04x}");
        let namespace = json!({ "nsid": namespace, "bdev_name": name, "uuid": uuid });
        self.call(
            "nvmf_subsystem_add_ns",
            &json!({ "nqn": nqn(*subsystem), "namespace": namespace }),
        )
    }

    /// Removes a namespace from the running target.
    ///
    /// # Errors
    /// The target refuses.
    pub fn withdraw(&self, volume: &Volume) -> Result<()> {
        self.call(
            "nvmf_subsystem_remove_ns",
            &json!({ "nqn": nqn(volume.subsystem), "nsid": volume.namespace }),
        )?;
        self.call("bdev_aio_delete", &json!({ "name": volume.name }))
    }

    /// Sends a signal to the target.
    ///
    /// # Errors
    /// It is not running.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        self.process.as_mut().ok_or("nvmf_tgt is not running")?.signal(signal)
    }

    /// Kills the target, if it runs.
    pub fn kill(&mut self) {
        if let Some(pid) = self.process.take().map(|process| process.pid()) {
            let _ = std::fs::remove_dir_all(format!("/var/run/dpdk/spdk_pid{pid}"));
        }
    }

    fn call(&self, method: &str, parameters: &Value) -> Result<()> {
        let path = self.path("rpc");
        let mut socket = UnixStream::connect(&path).map_err(at(&path))?;
        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": parameters });
        socket.write_all(request.to_string().as_bytes()).map_err(at(&path))?;
        match serde_json::Deserializer::from_reader(socket).into_iter::<Value>().next() {
            Some(Ok(reply)) if reply.get("result").is_some() => Ok(()),
            other => Err(format!("{method}: {other:?}")),
        }
    }
}

impl Drop for NvmfTarget {
    fn drop(&mut self) {
        self.kill();
    }
}
