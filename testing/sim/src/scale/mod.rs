//! Measures how a cluster's work grows with the number of ranks and servers, by running the
//! production client and server code in virtual time. The results are counts only: simulated
//! devices and networks have arbitrary speeds. docs/internals/scale.md extrapolates to clusters
//! that are too large to simulate.

mod counters;
mod large_file;
mod report;
mod stream;
mod tap;

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bb_client::ClientOptions;
use bb_proto::Fid;
use bb_runtime::{Executor, Rt};

pub use self::large_file::{BusyServers, count_busy_servers};
pub use self::report::print;
pub use self::stream::{StreamShares, StreamSpec, measure_stream};
pub use self::tap::{Origin, RequestClass, Tally, Tap, Traffic};
use crate::scenario::profile::Scenario;
use crate::world::{ClientProcess, Setup, World};
pub use counters::{CounterSnapshot, GroupDistribution};

/// The record size in the shared file, as in IOR-hard.
pub const RECORD_BYTES: u64 = 47_008;
/// The size of a small file, as in mdtest-hard.
pub const SMALL_BYTES: usize = 3_901;
/// The data capacity of a full parity group.
pub const GROUP_BYTES: u64 = 2 << 20;
/// How long the idle cluster is observed.
const IDLE: Duration = Duration::from_secs(60);
/// Time for a new cluster to finish balancing its roles and replicas.
const BALANCE_TIME: Duration = Duration::from_secs(240);
/// Time for all replicas to apply the committed mutations.
const APPLY_TIME: Duration = Duration::from_secs(1);
const SHARED: &[u8] = b"/shared";

/// The simulated cluster and workload.
#[derive(Clone, Copy, Debug)]
pub struct ScaleSpec {
    /// Client processes, each with one rank.
    pub ranks: u64,
    /// Servers, each with two data devices.
    pub servers: usize,
    /// Data blocks per parity group (N).
    pub data: u8,
    /// Parity blocks per parity group (K).
    pub parity: u8,
    /// Metadata partitions.
    pub partitions: u32,
    /// log2 of the region size, in bytes.
    pub region_log2: u32,
    /// Parity groups that each rank writes into the shared file.
    pub groups_each: u64,
    /// Small files that each rank creates.
    pub files_each: u64,
    /// The size of each of those.
    pub file_bytes: usize,
    /// If present, each rank writes this many records strictly instead of `groups_each` groups.
    pub strict_records_each: Option<u64>,
    /// False if the ranks have close-to-open consistency, and claim nothing.
    pub is_coherent: bool,
}

impl Default for ScaleSpec {
    fn default() -> Self {
        Self {
            ranks: 16,
            servers: 8,
            data: 2,
            parity: 1,
            partitions: 256,
            region_log2: 26,
            groups_each: 8,
            files_each: 50,
            file_bytes: SMALL_BYTES,
            strict_records_each: None,
            is_coherent: true,
        }
    }
}

impl ScaleSpec {
    /// The number of records that each rank writes. Its last group is not quite full.
    pub const fn records_each(&self) -> u64 {
        match self.strict_records_each {
            Some(records) => records,
            None => self.groups_each * GROUP_BYTES / RECORD_BYTES,
        }
    }

    /// Bytes that all ranks write into the shared file.
    pub const fn shared_bytes(&self) -> u64 {
        self.ranks * self.records_each() * RECORD_BYTES
    }

    /// The cluster, without faults.
    pub fn setup(&self, rt: &Rt) -> Setup {
        let blocks = self.shared_bytes() / u64::from(self.data) + self.shared_bytes();
        let blocks = blocks
            + self.ranks * self.files_each * self.file_bytes as u64 * u64::from(1 + self.parity);
        let each = 3 * blocks / (2 * self.servers as u64);
        Setup {
            nodes: self.servers,
            devices: 2,
            device_bytes: each.next_multiple_of(8 << 20).max(96 << 20),
            log_bytes: 64 << 20,
            shards: 1..=1,
            data: self.data,
            parity: self.parity,
            partitions: self.partitions,
            region_log2: self.region_log2,
            window_ticks: 60,
            deterministic: false,
            calls_itself_by_network: false,
            counts_traffic: true,
            ..Setup::draw(rt, Scenario::NodesCalm)
        }
    }
}

/// The counters for each phase.
#[derive(Clone, Default, Debug)]
pub struct PhaseCounts {
    /// While the cluster is idle.
    pub idle: CounterSnapshot,
    /// While the shared file is written: record `i` by rank `i` mod ranks, then an fsync.
    pub write: CounterSnapshot,
    /// The shared file's parity groups.
    pub groups: GroupDistribution,
    /// While each rank reads the records that its neighbour wrote.
    pub read: CounterSnapshot,
    /// While small files are created, written and closed in one directory.
    pub small: CounterSnapshot,
    /// While each rank reads the small files that its neighbour created.
    pub small_read: CounterSnapshot,
}

/// Simulates the workload and returns the counters.
///
/// # Errors
/// Describes the step that failed.
pub fn run(spec: &ScaleSpec) -> Result<PhaseCounts, String> {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(count(&rt, spec))
}

async fn count(rt: &Rt, spec: &ScaleSpec) -> Result<PhaseCounts, String> {
    let world = World::new(rt, spec.setup(rt));
    world.metadata_bytes_max.set(1 << 30);
    world.start_cluster(0).await?;
    rt.sleep(BALANCE_TIME).await;
    let mut ranks = Vec::new();
    for _ in 0..spec.ranks {
        let options =
            ClientOptions { request_timeout: Duration::from_secs(60), ..ClientOptions::default() };
        let rank = world.connect(options).await?;
        rank.client.set_coherent(spec.is_coherent);
        ranks.push(rank);
    }
    create_shared_file(&ranks[0]).await?;
    let mut counted = PhaseCounts {
        idle: measure(&world, async {
            rt.sleep(IDLE).await;
            Ok(())
        })
        .await?,
        ..PhaseCounts::default()
    };
    let spec = *spec;
    counted.write =
        measure(&world, each(rt, &ranks, move |rank, process| write_records(process, rank, spec)))
            .await?;
    let fid = fid_of(&ranks[0]).await?;
    counted.groups = GroupDistribution::of(&world.nodes(), fid);
    counted.read =
        measure(&world, each(rt, &ranks, move |rank, process| read_records(process, rank, spec)))
            .await?;
    counted.small = measure(
        &world,
        each(rt, &ranks, move |rank, process| create_small_files(process, rank, spec)),
    )
    .await?;
    counted.small_read =
        measure(&world, each(rt, &ranks, move |rank, process| read_small(process, rank, spec)))
            .await?;
    for rank in &ranks {
        world.kill_client(rank);
    }
    Ok(counted)
}

async fn measure(
    world: &World,
    work: impl Future<Output = Result<(), String>>,
) -> Result<CounterSnapshot, String> {
    let before = CounterSnapshot::of(world);
    work.await?;
    // Backups learn of commits slightly later.
    world.rt.sleep(APPLY_TIME).await;
    Ok(CounterSnapshot::of(world).since(&before))
}

/// Runs `work` on all ranks concurrently.
async fn each<F: Future<Output = Result<(), bb_client::Error>> + 'static>(
    rt: &Rt,
    ranks: &[Rc<ClientProcess>],
    work: impl Fn(u64, Rc<ClientProcess>) -> F,
) -> Result<(), String> {
    let begun: Vec<_> =
        (0..).zip(ranks).map(|(rank, process)| rt.spawn(work(rank, process.clone()))).collect();
    for (rank, ended) in begun.into_iter().enumerate() {
        let result = ended.await.map_err(|error| format!("rank {rank}: {error}"))?;
        result.map_err(|error| format!("rank {rank}: {error}"))?;
    }
    Ok(())
}

async fn create_shared_file(first: &ClientProcess) -> Result<(), String> {
    let make = async {
        first.client.mkdir(b"/small", 0o755).await?;
        let file = first.client.open(SHARED, libc::O_CREAT | libc::O_RDWR, 0o644).await?;
        file.close().await
    };
    make.await.map_err(|error| format!("cannot create the shared file: {error}"))
}

async fn fid_of(first: &ClientProcess) -> Result<Fid, String> {
    let file = first.client.open(SHARED, libc::O_RDWR, 0).await.map_err(|e| e.to_string())?;
    let fid = file.fid();
    file.close().await.map_err(|error| error.to_string())?;
    Ok(fid)
}

fn record_at(offset: u64) -> Vec<u8> {
    (!offset).to_le_bytes().repeat(usize::try_from(RECORD_BYTES / 8).unwrap_or(0))
}

async fn write_records(
    process: Rc<ClientProcess>,
    rank: u64,
    spec: ScaleSpec,
) -> Result<(), bb_client::Error> {
    let file = process.client.open(SHARED, libc::O_RDWR, 0).await?;
    if spec.strict_records_each.is_some() {
        file.make_strict().await?;
    }
    for number in 0..spec.records_each() {
        let offset = (number * spec.ranks + rank) * RECORD_BYTES;
        file.pwrite(&record_at(offset), offset).await?;
    }
    file.fsync().await?;
    file.close().await
}

async fn read_records(
    process: Rc<ClientProcess>,
    rank: u64,
    spec: ScaleSpec,
) -> Result<(), bb_client::Error> {
    let file = process.client.open(SHARED, libc::O_RDONLY, 0).await?;
    let mut record = vec![0; usize::try_from(RECORD_BYTES).unwrap_or(0)];
    let neighbour = (rank + 1) % spec.ranks;
    for number in 0..spec.records_each() {
        let offset = (number * spec.ranks + neighbour) * RECORD_BYTES;
        file.pread(&mut record, offset).await?;
        assert!(record == record_at(offset), "wrong data in the neighbour's record");
    }
    file.close().await
}

async fn create_small_files(
    process: Rc<ClientProcess>,
    rank: u64,
    spec: ScaleSpec,
) -> Result<(), bb_client::Error> {
    let flags = libc::O_CREAT | libc::O_TRUNC | libc::O_WRONLY;
    for number in 0..spec.files_each {
        let name = format!("/small/{rank}.{number}");
        let file = process.client.open(name.as_bytes(), flags, 0o644).await?;
        file.pwrite(&vec![0x5A; spec.file_bytes], 0).await?;
        file.close().await?;
    }
    Ok(())
}

async fn read_small(
    process: Rc<ClientProcess>,
    rank: u64,
    spec: ScaleSpec,
) -> Result<(), bb_client::Error> {
    let neighbour = (rank + 1) % spec.ranks;
    for number in 0..spec.files_each {
        let name = format!("/small/{neighbour}.{number}");
        let file = process.client.open(name.as_bytes(), libc::O_RDONLY, 0).await?;
        let mut bytes = vec![0; spec.file_bytes + 1];
        let len = file.pread(&mut bytes, 0).await?;
        assert!(len == spec.file_bytes && bytes[..len].iter().all(|byte| *byte == 0x5A));
        file.close().await?;
    }
    Ok(())
}
