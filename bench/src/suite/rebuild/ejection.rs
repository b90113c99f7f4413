//! Ejects a server, and follows the rebuild in the devices' counters.

use std::fmt;
use std::process::Stdio;
use std::time::Instant;

use bb_testkit::{LocalCluster, Process, Server, clock};
use serde_json::{Value, json};

use crate::process::{Counters, output, reset_peak};

/// Limit for a failover or a rebuild.
const SETTLE_SECONDS: u64 = 1800;
/// Time between two status requests. Each takes CPU time from the servers.
const POLL_INTERVAL_MS: u64 = 50;

/// The measurements of one rebuild.
pub struct Rebuild {
    /// Bytes that were allocated on the ejected server.
    pub lost_bytes: u64,
    /// Bytes that the other servers read from their data devices.
    pub read_bytes: u64,
    /// Bytes that they wrote to them.
    pub written_bytes: u64,
    /// Bytes written per second, unless the rebuild was too short for two samples.
    pub rate: Option<f64>,
    /// The time from the command to its exit at full redundancy.
    seconds: f64,
    /// Resident memory of all remaining servers at the start.
    initial_kib: u64,
    /// The sum of their peaks.
    peak_kib: u64,
}

impl Rebuild {
    /// Peak memory over initial memory. The quotient excludes the metadata of the stored data.
    pub fn memory_growth(&self) -> f64 {
        self.peak_kib as f64 / self.initial_kib as f64
    }

    pub fn to_json(&self) -> Value {
        json!({
            "lost_bytes": self.lost_bytes, "read_bytes": self.read_bytes,
            "written_bytes": self.written_bytes, "rate": self.rate, "seconds": self.seconds,
            "initial_kib": self.initial_kib, "peak_kib": self.peak_kib,
        })
    }
}

impl fmt::Display for Rebuild {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} MiB, full redundancy after {:.1} s", self.lost_bytes >> 20, self.seconds)?;
        if let Some(rate) = self.rate {
            write!(out, ", {:.0} MB/s", rate / 1e6)?;
        }
        write!(out, ", memory from {} to {} MiB", self.initial_kib >> 10, self.peak_kib >> 10)
    }
}

/// A running `bbadm cluster eject --wait`.
pub struct Ejection {
    command: Process,
    began: Instant,
    lost_bytes: u64,
    /// The status just before the command.
    before: Value,
    initial_kib: u64,
}

impl Ejection {
    /// Stops the server that holds the most data, and ejects it.
    pub fn start(cluster: &mut LocalCluster) -> Result<Self, String> {
        let status = cluster.wait_until_rebuilt(SETTLE_SECONDS)?;
        let used = |server: &Server| {
            let own = nodes(&status).filter(|node| node["address"] == server.address());
            device_sum(own, "used_bytes")
        };
        let running = cluster.servers.iter_mut().filter(|server| server.pid().is_some());
        let victim = running.max_by_key(|server| used(server)).ok_or("no server is running")?;
        let (lost_bytes, address) = (used(victim), victim.address().to_owned());
        crate::suite::output::progress(&format!("bench: ejecting {} MiB", lost_bytes >> 20));
        victim.stop()?;
        // The metadata's backfill must not count as the rebuild's memory or time.
        let before = cluster.wait_for("the failover", SETTLE_SECONDS, |status| {
            nodes(status).any(|node| node["address"] == address && node["state"] == "down")
                && status["partitions"]["full"] == status["partitions"]["count"]
        })?;
        cluster.servers.iter().filter_map(Server::pid).for_each(reset_peak);
        let initial_kib = peak_kib(cluster);
        let mut eject = cluster.client_command("bbadm");
        eject.args(["--json", "cluster", "eject", &address, "--yes", "--wait"]);
        let command = Process::spawn(eject.stdout(Stdio::null()), "bbadm cluster eject")?;
        Ok(Self { command, began: clock::now(), lost_bytes, before, initial_kib })
    }

    /// Waits until the first blocks are rebuilt.
    pub fn wait_for_progress(&mut self, cluster: &LocalCluster) -> Result<(), String> {
        clock::wait("the start of the rebuild", SETTLE_SECONDS, || {
            Ok(self.has_ended()? || self.growth(cluster, "written_bytes")? > 0)
        })
    }

    /// Waits for full redundancy.
    pub fn finish(mut self, cluster: &LocalCluster) -> Result<Rebuild, String> {
        // The first and the last sample that showed progress.
        let (mut first, mut last) = (None, (self.began, 0));
        clock::wait("the rebuild", SETTLE_SECONDS, || {
            clock::pause(POLL_INTERVAL_MS);
            let has_ended = self.has_ended()?;
            let written = self.growth(cluster, "written_bytes")?;
            if written > last.1 {
                last = (clock::now(), written);
                first.get_or_insert(last);
            }
            Ok(has_ended)
        })?;
        let rate = |first: (Instant, u64)| {
            (last.1 - first.1) as f64 / last.0.duration_since(first.0).as_secs_f64()
        };
        Ok(Rebuild {
            lost_bytes: self.lost_bytes,
            read_bytes: self.growth(cluster, "read_bytes")?,
            written_bytes: last.1,
            rate: first.filter(|first| *first != last).map(rate),
            seconds: self.began.elapsed().as_secs_f64(),
            initial_kib: self.initial_kib,
            peak_kib: peak_kib(cluster),
        })
    }

    fn has_ended(&mut self) -> Result<bool, String> {
        match self.command.exit_status()? {
            Some(status) if !status.success() => Err(format!("the ejection failed ({status})")),
            status => Ok(status.is_some()),
        }
    }

    /// The growth of a counter of all data devices since the start.
    fn growth(&self, cluster: &LocalCluster, counter: &str) -> Result<u64, String> {
        let now = device_sum(nodes(&cluster.status()?.into_json()?), counter);
        now.checked_sub(device_sum(nodes(&self.before), counter))
            .ok_or_else(|| "a server has restarted or does not reply".to_owned())
    }
}

/// Whether blocks are still waiting to be rebuilt.
pub fn is_rebuilding(cluster: &LocalCluster) -> Result<bool, String> {
    let status = cluster.status()?.into_json()?;
    let pending = status["rebuild"]["pending_blocks"].as_u64();
    Ok(pending.ok_or("the status does not show the rebuild")? > 0)
}

/// Runs `bbadm`, which must succeed.
pub fn bbadm(cluster: &LocalCluster, arguments: &[&str]) -> Result<(), String> {
    let mut command = cluster.client_command("bbadm");
    command.args(arguments);
    output(command).map(drop)
}

fn nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

fn device_sum<'a>(nodes: impl Iterator<Item = &'a Value>, counter: &str) -> u64 {
    let devices = nodes.filter_map(|node| node["devices"].as_array()).flatten();
    devices.filter_map(|device| device[counter].as_u64()).sum()
}

fn peak_kib(cluster: &LocalCluster) -> u64 {
    cluster.servers.iter().filter_map(Server::pid).map(|pid| Counters::of(pid).peak_kib).sum()
}
