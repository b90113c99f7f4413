//! Restarts the filled server, and measures it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Outcome;
use crate::clock::{Clock, Timing};
use crate::server::Hardware;

/// How long the work after a start is observed: the first survey, and the recheck of blocks.
const BACKGROUND: Duration = Duration::from_secs(2);

/// The figures of a restarted server.
#[derive(Serialize, Deserialize)]
pub struct Figures {
    pub used_bytes: u64,
    pub blocks: u64,
    pub groups: u64,
    pub fragments: u64,
    pub block_table_bytes: u64,
    pub partition_bytes: u64,
    pub resident_bytes: u64,
    pub peak_resident_bytes: u64,
    pub replayed_bytes: u64,
    pub checkpoint_bytes: u64,
    pub restart: Timing,
    pub background: Timing,
    pub status: Timing,
    pub survey: Timing,
    pub checkpoint: Timing,
}

/// Reads a size from a file in /proc.
pub fn proc_bytes(path: &str, key: &str) -> Outcome<u64> {
    let text = std::fs::read_to_string(path)?;
    let kib = text.lines().find_map(|line| line.strip_prefix(key)?.strip_suffix("kB"));
    Ok(kib.ok_or_else(|| format!("{path} lacks {key}"))?.trim().parse::<u64>()? << 10)
}

pub async fn measure(
    clock: &Clock,
    hardware: &Hardware,
    progress: impl Fn(&str),
) -> Outcome<Figures> {
    progress("restarting");
    let (server, restart) = clock.measure(Box::pin(hardware.start())).await;
    let (server, replayed_bytes) = (server?, hardware.log.stats().read.bytes);
    let (node, shards) = (&server.node, &server.node.shards);
    progress("running background work, status and a survey");
    let ((), background) = clock.measure(node.context().rt.sleep(BACKGROUND)).await;
    let resident_bytes = proc_bytes("/proc/self/status", "VmRSS:")?;
    let (reply, status) = clock.measure(server.status()).await;
    let reply = reply?;
    let surveys = async {
        for shard in shards {
            shard.host().survey().await;
        }
    };
    let ((), survey) = clock.measure(surveys).await;
    progress("writing a checkpoint");
    let written = hardware.log.stats().write.bytes;
    let checkpoints = async {
        for shard in shards {
            shard.checkpoint_all().await?;
        }
        Outcome::Ok(())
    };
    let (result, checkpoint) = clock.measure(checkpoints).await;
    result?;
    let stores = || shards.iter().flat_map(|shard| shard.block_stores());
    Ok(Figures {
        used_bytes: reply.devices.iter().map(|device| device.used_bytes).sum(),
        blocks: stores().map(|store| store.block_count()).sum(),
        groups: node.partitions().map(|p| u64::from(p.state().pgs.index_end())).sum(),
        fragments: reply.bytes.fragments,
        block_table_bytes: stores().map(|store| store.memory_bytes() as u64).sum(),
        partition_bytes: shards.iter().map(|shard| shard.host().metadata_bytes()).sum(),
        resident_bytes,
        peak_resident_bytes: proc_bytes("/proc/self/status", "VmHWM:")?,
        replayed_bytes,
        checkpoint_bytes: hardware.log.stats().write.bytes - written,
        restart,
        background,
        status,
        survey,
        checkpoint,
    })
}
