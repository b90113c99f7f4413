//! Chooses the server to kill, so that a later read is certain to reconstruct a block.
//!
//! A read reconstructs only if the dead server holds a data block of a committed parity group.
//! Early in a small copy, a server may hold only parity or uncommitted blocks, and the status does
//! not tell them apart. The demo therefore first commits a probe file of one parity group, reads
//! it, and kills one of the servers whose devices delivered it.

use std::ffi::OsStr;
use std::fs;

use bb_testkit::Server;
use serde_json::Value;

use super::commands::Commands;
use crate::cargo::list;
use crate::clock;
use crate::vm::at;

/// The data of one full parity group.
pub const PROBE_BYTES: u64 = 2 << 20;
const PROBE: &str = "bb:/probe";
/// Data blocks per parity group in the demo's geometry, 2+1.
const DATA_BLOCKS: usize = 2;
/// Limit for getting one read of the probe file that touches no parity block.
const PROBE_SECONDS: u64 = 30;

/// The server to kill. It is the primary of some partitions.
pub struct Victim {
    /// Its index in the cluster's list of servers.
    pub index: usize,
    /// Its number in the cluster map, which the status table shows.
    pub number: u64,
    /// The number of partitions whose primary it is.
    pub primaries: u64,
    /// Its role in the Raft group.
    pub raft_role: String,
}

impl Victim {
    /// The Raft leader.
    pub fn leader(servers: &[Server], status: &Value) -> Result<Self, String> {
        let leader = servers.iter().enumerate().find_map(|(index, server)| {
            let node = find_node(status, server).filter(|node| node["raft"] == "leader")?;
            let (number, primaries) = (node["node"].as_u64()?, node["primaries"].as_u64()?);
            Some(Self { index, number, primaries, raft_role: "leader".to_owned() })
        });
        leader.ok_or_else(|| "the cluster has no Raft leader".to_owned())
    }
}

/// A committed file, and the servers that hold its data blocks.
pub struct Probe {
    data: Vec<u8>,
    holders: Vec<usize>,
}

impl Probe {
    /// Writes the file, and reads it until the servers' counters show where its data blocks are.
    /// On a slow machine every read may be hedged, and fetch the parity block too. All servers then
    /// count as holders, and the other files have to show the reconstruction.
    pub fn write(commands: Commands<'_>) -> Result<Self, String> {
        let cluster = commands.cluster;
        let mut data = vec![0; usize::try_from(PROBE_BYTES).expect("2 MiB")];
        fastrand::Rng::with_seed(0).fill(&mut data);
        let local = cluster.directory().join("probe");
        fs::write(&local, &data).map_err(at(&local))?;
        commands.bbctl("probe-in", &[OsStr::new("cp"), local.as_os_str(), OsStr::new(PROBE)])?;

        let read_bytes = || -> Result<Vec<Option<u64>>, String> {
            let status = cluster.status()?.json;
            let sum = |server| device_sum(find_node(&status, server)?, "read_bytes");
            Ok(cluster.servers.iter().map(sum).collect())
        };
        let mut probe = Self { data, holders: (0..cluster.servers.len()).collect() };
        let start = clock::now();
        while start.elapsed().as_secs() < PROBE_SECONDS {
            clock::check()?;
            let before = read_bytes()?;
            let reconstructed = probe.read(commands)?;
            let holders = readers(&before, &read_bytes()?).unwrap_or_default();
            if reconstructed == 0 && holders.len() == DATA_BLOCKS {
                probe.holders = holders;
                break;
            }
        }
        Ok(probe)
    }

    /// Among the holders that are primaries, picks the one with the most blocks. The Raft leader
    /// wins a tie.
    pub fn choose_victim(&self, servers: &[Server], status: &Value) -> Result<Victim, String> {
        let candidates = self.holders.iter().filter_map(|&index| {
            let node = find_node(status, &servers[index])?;
            let raft_role = node["raft"].as_str().unwrap_or_default().to_owned();
            let primaries = node["primaries"].as_u64().filter(|count| *count > 0)?;
            let number = node["node"].as_u64()?;
            Some((device_sum(node, "blocks"), Victim { index, number, primaries, raft_role }))
        });
        candidates
            .max_by_key(|(blocks, victim)| (*blocks, victim.raft_role == "leader"))
            .map(|(_, victim)| victim)
            .ok_or_else(|| "no server with a block of the probe file is a primary".to_owned())
    }

    /// Verifies and removes the file. Returns the number of blocks that were reconstructed.
    pub fn finish(self, commands: Commands<'_>) -> Result<u64, String> {
        let reconstructed = self.read(commands)?;
        commands.bbctl("probe-remove", &["rm", PROBE])?;
        Ok(reconstructed)
    }

    fn read(&self, commands: Commands<'_>) -> Result<u64, String> {
        let local = commands.cluster.directory().join("probe");
        fs::remove_file(&local).map_err(at(&local))?;
        let arguments = [OsStr::new("cp"), OsStr::new(PROBE), local.as_os_str()];
        let summary = commands.bbctl("probe-out", &arguments)?;
        if fs::read(&local).map_err(at(&local))? != self.data {
            return Err("the probe file was read back with wrong contents".to_owned());
        }
        Ok(summary["reconstructed_blocks"].as_u64().unwrap_or(0))
    }
}

/// Finds the entry of `server` in a cluster status.
pub fn find_node<'a>(status: &'a Value, server: &Server) -> Option<&'a Value> {
    list(&status["nodes"]).iter().find(|node| node["address"] == server.address())
}

/// The bytes that the running servers have written to their data devices.
pub fn written_bytes(status: &Value) -> u64 {
    list(&status["nodes"]).iter().filter_map(|node| device_sum(node, "written_bytes")).sum()
}

/// Sums a counter over a node's devices. Returns `None` if the node did not report it.
fn device_sum(node: &Value, counter: &str) -> Option<u64> {
    list(&node["devices"]).iter().map(|device| device[counter].as_u64()).sum()
}

/// The servers whose read counter grew. Returns `None` if a counter is missing or was reset.
fn readers(before: &[Option<u64>], after: &[Option<u64>]) -> Option<Vec<usize>> {
    let mut readers = Vec::new();
    for (index, (before, after)) in before.iter().zip(after).enumerate() {
        if (*after)?.checked_sub((*before)?)? > 0 {
            readers.push(index);
        }
    }
    Some(readers)
}

#[cfg(test)]
mod tests {
    use super::readers;

    #[test]
    fn readers_are_unknown_after_a_missing_or_reset_counter() {
        let before = [Some(5), Some(5), Some(5)];
        assert_eq!(readers(&before, &[Some(9), Some(5), Some(9)]), Some(vec![0, 2]));
        assert_eq!(readers(&before, &[Some(9), None, Some(9)]), None);
        assert_eq!(readers(&before, &[Some(9), Some(0), Some(9)]), None);
    }
}
