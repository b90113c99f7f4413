//! The rates of one stream over a link with a limited rate, in virtual time. The CPU costs nothing
//! there, so they show only the limits of the windows.

use std::time::Duration;

use bb_client::{Client, ClientOptions};
use bb_proto::RailTraffic;
use bb_runtime::{Executor, Rt};
use bb_transport::sim::SimNetConfig;

use super::ScaleSpec;
use crate::bfs::BfsFaults;
use crate::world::{Setup, World};

const CALL_BYTES: usize = 1 << 20;
const SERVERS: usize = 10;
const DATA: u8 = 8;
const PARITY: u8 = 2;
/// The `buffers` of the server in docs/admin/hardware.md, for one of its shards.
const SERVER_POOL_BYTES: usize = 372 << 20;
/// The mean latency of a call to the backing file system.
const BFS_LATENCY: Duration = Duration::from_millis(2);

/// One client of ten servers with the geometry 8+2, on a verbs rail.
#[derive(Clone, Copy, Debug)]
pub struct StreamSpec {
    /// The rate of every link, in Gb/s.
    pub gigabits: u64,
    /// The round-trip time between any two hosts.
    pub round_trip: Duration,
    /// The client's `rd_buffers`, and its `wr_buffers`.
    pub buffer_mib: usize,
    /// The size of the file. The rates are those of its second half, after the windows have grown.
    pub file_mib: usize,
}

/// Rates as shares of the link.
#[derive(Clone, Copy, Debug)]
pub struct StreamShares {
    /// Writes, including their parity.
    pub write: f64,
    /// Reads from the buffer.
    pub read: f64,
    /// Reads from the backing file system.
    pub unstaged_read: f64,
}

/// Writes and reads a file in calls of 1 MiB.
///
/// # Errors
/// A call has failed or returned wrong data.
pub fn measure_stream(spec: &StreamSpec) -> Result<StreamShares, String> {
    let executor = Executor::simulated(1);
    executor.block_on(Box::pin(simulate(&executor.rt(), spec)))
}

async fn simulate(rt: &Rt, spec: &StreamSpec) -> Result<StreamShares, String> {
    let cluster = ScaleSpec {
        servers: SERVERS,
        data: DATA,
        parity: PARITY,
        partitions: 16,
        ..ScaleSpec::default()
    };
    let device_bytes = (spec.file_mib as u64 / 4).max(96) << 20;
    let world =
        World::new(rt, Setup { device_bytes, rails: &[RailTraffic::All], ..cluster.setup(rt) });
    world.pool_bytes.set(SERVER_POOL_BYTES);
    world.start_cluster(0).await?;
    rt.sleep(Duration::from_secs(10)).await;
    world.net.set_config(SimNetConfig {
        latency_min: spec.round_trip / 2,
        latency_max: spec.round_trip / 2,
        link_gigabits: Some(spec.gigabits),
        ..SimNetConfig::fault_free()
    });
    let buffer_bytes = spec.buffer_mib << 20;
    let options = ClientOptions {
        read_cache_bytes: buffer_bytes as u64,
        write_back_bytes: buffer_bytes as u64,
        ..ClientOptions::default()
    };
    let client = &world.connect_with(options, 4 * buffer_bytes).await?.client;
    let mut contents = vec![0; spec.file_mib << 20];
    for (number, page) in (0_u64..).zip(contents.chunks_mut(4096)) {
        page[..8].copy_from_slice(&number.to_le_bytes());
    }
    let share = |bytes_per_second: f64| bytes_per_second * 8.0 / 1e9 / spec.gigabits as f64;
    let write =
        transfer(&world, client, b"/stream", libc::O_WRONLY | libc::O_CREAT, &contents).await?;
    let read = transfer(&world, client, b"/stream", libc::O_RDONLY, &contents).await?;
    world.bfs.external_write(b"/input", &contents).map_err(|error| error.to_string())?;
    world.bfs.set_faults(BfsFaults { latency_max: 2 * BFS_LATENCY, ..BfsFaults::default() });
    let unstaged = transfer(&world, client, b"/input", libc::O_RDONLY, &contents).await?;
    Ok(StreamShares { write: share(write), read: share(read), unstaged_read: share(unstaged) })
}

/// Returns the bytes per second in the second half. They must show both in the calls and on the
/// network, so that neither a growing window nor a repeated request counts.
async fn transfer(
    world: &World,
    client: &Client,
    path: &[u8],
    flags: i32,
    contents: &[u8],
) -> Result<f64, String> {
    let rt = &world.rt;
    let mut moved_before = 0;
    let failed = |error| format!("{}: {error}", path.escape_ascii());
    let file = client.open(path, flags, 0o644).await.map_err(failed)?;
    let mut buffer = vec![0; CALL_BYTES];
    let mut halfway = rt.now();
    for (offset, part) in (0..).step_by(CALL_BYTES).zip(contents.chunks(CALL_BYTES)) {
        if offset <= contents.len() as u64 / 2 {
            halfway = rt.now();
            moved_before = world.net.counters().one_sided_bytes;
        }
        if flags != libc::O_RDONLY {
            file.pwrite(part, offset).await.map_err(failed)?;
        } else if file.pread(&mut buffer, offset).await.map_err(failed)? != CALL_BYTES
            || buffer != part
        {
            return Err(format!("{} has wrong data at {offset}", path.escape_ascii()));
        }
    }
    let time = rt.now().since(halfway);
    let moved = world.net.counters().one_sided_bytes - moved_before;
    let blocks = if flags == libc::O_RDONLY { DATA } else { DATA + PARITY };
    let needed = contents.len() as u64 / 2 * u64::from(blocks) / u64::from(DATA);
    file.close().await.map_err(failed)?;
    Ok(moved.min(needed) as f64 / time.as_secs_f64())
}
