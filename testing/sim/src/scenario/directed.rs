//! Directed fault tests, applied to a node after its run has passed. Each one stresses an invariant
//! that the random workload rarely reaches. The integration tests also apply them to a fresh node.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{ClientOptions, File};
use bb_nvme::FaultRates;
use bb_proto::meta::{Lookup, Residency, encode};
use bb_proto::{
    Capability, Code, DeviceId, GetBlock, Kind, PartitionId, PgId, Rights, ServiceClass, SessionId,
};
use bb_runtime::BufPool;
use bb_transport::{CallError, Outgoing};

use super::profile::{Feature, Scenario};
use crate::bfs::BfsFaults;
use crate::check::logs;
use crate::workload::RunContext;
use crate::world::{ClientProcess, World};

/// A directed fault test for one invariant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirectedTest {
    /// Invariant 4 (block identity): reads stall while their blocks are overwritten, freed and
    /// reused.
    SlowReader,
    /// Invariant 5 (member identity): a device reappears with contents from an earlier format of
    /// the cluster.
    ForeignDevice,
    /// Invariant 8 (namespace operations): unlinks fail on the backing file system, or are not
    /// durable yet.
    FailingUnlink,
    /// Invariant 10 (fencing): writes and creates of a killed process hang in the backing file
    /// system and complete late.
    HungWrite,
    /// Invariant 12 (log corruption): the middle of the log is corrupted while the server is down.
    CorruptLog,
    /// Invariant 12 (log corruption): the power fails repeatedly while long records are being
    /// written.
    TornLog,
    /// Invariant 14 (no deadlock when full): many readers share a few buffers.
    FewBuffers,
    /// Invariant 16 (metadata budget): a file has more fragments than fit in memory.
    ManyFragments,
    /// Invariant 17 (client trust): a client requests data of a file that it has not opened.
    UnauthorizedClient,
}

impl DirectedTest {
    /// All directed tests.
    pub const ALL: [Self; 9] = [
        Self::SlowReader,
        Self::ForeignDevice,
        Self::FailingUnlink,
        Self::HungWrite,
        Self::CorruptLog,
        Self::TornLog,
        Self::FewBuffers,
        Self::ManyFragments,
        Self::UnauthorizedClient,
    ];

    /// Runs the test against a serving node.
    ///
    /// # Errors
    /// A description of the violated guarantee.
    pub async fn run(self, world: &Rc<World>) -> Result<(), String> {
        match self {
            Self::SlowReader => slow_reader(world).await,
            Self::ForeignDevice => foreign_device(world).await,
            Self::CorruptLog => corrupt_log(world).await,
            Self::FailingUnlink => {
                failing_unlink(world).await?;
                unflushed_unlink(world).await
            }
            Self::HungWrite => {
                hung_write(world).await?;
                hung_create(world).await
            }
            Self::TornLog => torn_log(world).await,
            Self::FewBuffers => few_buffers(world).await,
            Self::ManyFragments => many_fragments(world).await,
            Self::UnauthorizedClient => unauthorized_client(world).await,
        }
    }
}

/// Runs one random directed test on a node that has passed its run.
pub async fn run_directed_test(ctx: &Rc<RunContext>) {
    if ctx.has(Feature::DeviceFails) {
        return;
    }
    let at = usize::try_from(ctx.world.draw(DirectedTest::ALL.len() as u64)).unwrap_or(0);
    // Corrupt blocks are reconstructed from others, so the `flip_bit` scenario favours the test of
    // reconstruction memory.
    let rots = ctx.scenario == Scenario::Rot && ctx.world.one_in(2);
    let test = if rots { DirectedTest::FewBuffers } else { DirectedTest::ALL[at] };
    ctx.log_event(|| format!("directed test: {test:?}"));
    if let Err(why) = test.run(&ctx.world).await {
        ctx.violation(format!("{test:?}: {why}"));
    }
}

/// A node that is not serving after this time has refused to start.
const START_TIMEOUT: Duration = Duration::from_secs(4);
const PATH: &[u8] = b"/ordeal";

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

async fn connect(world: &World, pool_bytes: usize) -> Result<Rc<ClientProcess>, String> {
    connect_with_timeout(world, pool_bytes, Duration::from_secs(3)).await
}

async fn connect_with_timeout(
    world: &World,
    pool_bytes: usize,
    command_timeout: Duration,
) -> Result<Rc<ClientProcess>, String> {
    let options = ClientOptions {
        command_timeout,
        write_back_bytes: 2 << 20,
        read_cache_bytes: 0,
        ..ClientOptions::default()
    };
    world.connect_with(options, pool_bytes).await
}

async fn create(process: &ClientProcess) -> Result<File, String> {
    let flags = libc::O_RDWR | libc::O_CREAT;
    process.client.open(PATH, flags, 0o644).await.map_err(text)
}

fn byte_of(at: usize) -> u8 {
    u8::try_from(at % 251).unwrap_or(0) + 1
}

async fn slow_reader(world: &Rc<World>) -> Result<(), String> {
    /// Small enough that its blocks share their chunks with others. Free slots of such chunks are
    /// reused first.
    const FILE_BYTES: usize = 200_000;
    const ROUNDS: usize = 8;
    /// Time for the home partition to free the overwritten groups and to notify all members.
    const FREED_WITHIN: Duration = Duration::from_millis(500);
    let fill = |round: usize| vec![byte_of(round); FILE_BYTES];
    let writer = connect_with_timeout(world, 16 << 20, LONG_TIMEOUT).await?;
    let reader = connect_with_timeout(world, 16 << 20, LONG_TIMEOUT).await?;
    let file = create(&writer).await?;
    file.pwrite(&fill(0), 0).await.map_err(text)?;
    file.fsync().await.map_err(text)?;
    let damaged = logs::corrupt_blocks().len();
    world.first().disks.iter().for_each(bb_nvme::SimDisk::stall_reads);
    let other = reader.clone();
    let reading = reader.rt.spawn(async move {
        let file = other.client.open(PATH, libc::O_RDONLY, 0).await.map_err(text)?;
        let mut got = vec![0; FILE_BYTES];
        file.pread(&mut got, 0).await.map_err(text)?;
        Ok::<_, String>(got)
    });
    for round in 1..=ROUNDS {
        world.rt.sleep(FREED_WITHIN).await;
        file.pwrite(&fill(round), 0).await.map_err(text)?;
        file.fsync().await.map_err(text)?;
    }
    world.first().disks.iter().for_each(bb_nvme::SimDisk::release);
    let got = reading.await.map_err(text)??;
    let known = |byte: &u8| (0..=ROUNDS).any(|round| *byte == byte_of(round));
    if let Some(at) = got.iter().position(|byte| !known(byte)) {
        return Err(format!("byte {at} was never written"));
    }
    // The checksum hides a reused block from the reader, so look for the warning instead.
    let found = logs::corrupt_blocks();
    match found.get(damaged) {
        Some(line) if !world.setup.features.may_corrupt_blocks() => {
            Err(format!("a read returned data from a freed and reused block: {line}"))
        }
        _ => Ok(()),
    }
}

async fn foreign_device(world: &Rc<World>) -> Result<(), String> {
    world.first().stop(Duration::from_secs(5)).await;
    let image = world.first().disks[0].image();
    // A fault that was injected for a disk's next write stays armed until that write. Each failed
    // format uses one up.
    let mut retries = 0..16;
    while let Err(error) = world.format().await {
        retries.next().ok_or(error)?;
    }
    world.first().disks[0].restore(&image);
    if world.first().start_until_serving(START_TIMEOUT).await {
        return Err("the node serves with a device from another format".to_owned());
    }
    Ok(())
}

async fn failing_unlink(world: &Rc<World>) -> Result<(), String> {
    const FILES: usize = 12;
    const FILE_BYTES: usize = 20_000;
    let process = connect_with_timeout(world, 8 << 20, LONG_TIMEOUT).await?;
    let client = &process.client;
    let expected: Vec<u8> = (0..FILE_BYTES).map(byte_of).collect();
    let path = |n: usize| format!("/ordeal{n}").into_bytes();
    for n in 0..FILES {
        let flags = libc::O_RDWR | libc::O_CREAT;
        let file = client.open(&path(n), flags, 0o644).await.map_err(text)?;
        file.pwrite(&expected, 0).await.map_err(text)?;
        file.close().await.map_err(text)?;
    }
    // During the grace period after a start, every file counts as open and none is dropped.
    world.rt.sleep(Duration::from_secs(60)).await;
    world.bfs.set_faults(BfsFaults { io_error_ppm: 300_000, ..BfsFaults::default() });
    for n in 0..FILES {
        // The unlink may or may not take effect. Only the resulting state is checked.
        let _ = client.unlink(&path(n)).await;
    }
    world.bfs.set_faults(BfsFaults::default());
    world.rt.sleep(Duration::from_secs(2)).await;
    for n in 0..FILES {
        let file = match client.open(&path(n), libc::O_RDONLY, 0).await {
            Ok(file) => file,
            Err(error) if error.errno() == libc::ENOENT => continue,
            Err(error) => return Err(text(error)),
        };
        let mut got = vec![0; FILE_BYTES];
        let len = file.pread(&mut got, 0).await.map_err(text)?;
        if len != FILE_BYTES || got != expected {
            return Err(format!("a file lost data after a failed unlink; read {len} bytes"));
        }
        file.close().await.map_err(text)?;
    }
    Ok(())
}

/// Checks that the buffer keeps an unlinked file's state for as long as a power cut could undo the
/// unlink.
async fn unflushed_unlink(world: &Rc<World>) -> Result<(), String> {
    let process = connect(world, 8 << 20).await?;
    let file = create(&process).await?;
    let fid = file.fid();
    file.pwrite(&[1; 1_000], 0).await.map_err(text)?;
    file.close().await.map_err(text)?;
    world
        .bfs
        .set_faults(BfsFaults { latency_max: Duration::from_millis(5), ..BfsFaults::default() });
    process.client.unlink(PATH).await.map_err(text)?;
    let is_here = || {
        let nodes = world.nodes();
        let partitions = nodes.iter().flat_map(|node| node.partitions().collect::<Vec<_>>());
        partitions.filter_map(|partition| partition.file(fid)).any(|file| !file.rare().dropping)
    };
    while is_here() {
        world.sleep_up_to(Duration::from_micros(100)).await;
    }
    let comes_back = world.bfs.has_unflushed_unlink(fid);
    world.bfs.set_faults(BfsFaults::default());
    match comes_back {
        true => Err("an unlinked file was dropped before its unlink was durable".to_owned()),
        false => Ok(()),
    }
}

/// The timeout for calls that must wait until a killed process's BFS calls have completed.
const LONG_TIMEOUT: Duration = Duration::from_secs(100);

async fn hung_create(world: &Rc<World>) -> Result<(), String> {
    const ROUNDS: usize = 4;
    const HANG_MAX: Duration = Duration::from_secs(8);
    for round in 0..ROUNDS {
        let process = connect_with_timeout(world, 8 << 20, LONG_TIMEOUT).await?;
        let path = format!("/ordeal-made{round}").into_bytes();
        let hang = BfsFaults { hang_ppm: 600_000, hang_max: HANG_MAX, ..BfsFaults::default() };
        world.bfs.set_faults(hang);
        let (client, name) = (process.client.clone(), path.clone());
        let flags = libc::O_RDWR | libc::O_CREAT;
        let creating = process.rt.spawn(async move { client.open(&name, flags, 0o644).await });
        world.sleep_up_to(Duration::from_millis(100)).await;
        world.first().kill();
        world.bfs.set_faults(BfsFaults::default());
        if !world.first().start_until_serving(LONG_TIMEOUT).await {
            return Err(format!("the server does not start: {:?}", world.first().start_failure()));
        }
        let file = creating.await.map_err(text)?.map_err(text)?;
        file.close().await.map_err(text)?;
        process.client.unlink(&path).await.map_err(text)?;
        world.rt.sleep(HANG_MAX).await;
        if world.bfs.files().contains_key(&path) {
            return Err("an unlinked file has reappeared".to_owned());
        }
        world.kill_client(&process);
    }
    Ok(())
}

async fn hung_write(world: &Rc<World>) -> Result<(), String> {
    const ROUNDS: usize = 6;
    const FILE_BYTES: usize = 50_000;
    const HANG_MAX: Duration = Duration::from_secs(8);
    for round in 0..ROUNDS {
        let process = connect_with_timeout(world, 8 << 20, LONG_TIMEOUT).await?;
        let file = create(&process).await?;
        let fill = |salt: usize| -> Vec<u8> {
            (0..FILE_BYTES).map(|at| byte_of(at + 10 * round + salt)).collect()
        };
        file.pwrite(&fill(0), 0).await.map_err(text)?;
        file.fsync().await.map_err(text)?;
        let hang = BfsFaults { hang_ppm: 250_000, hang_max: HANG_MAX, ..BfsFaults::default() };
        world.bfs.set_faults(hang);
        let syncing = process.rt.spawn(async move {
            if let Ok(operation) = file.start(Residency::Sync, 0, 0, 0).await {
                let _ = operation.wait(|_| {}).await;
            }
        });
        world.sleep_up_to(HANG_MAX).await;
        world.first().kill();
        world.kill_client(&process);
        drop(syncing);
        world.bfs.set_faults(BfsFaults::default());
        if !world.first().start_until_serving(LONG_TIMEOUT).await {
            return Err(format!("the server does not start: {:?}", world.first().start_failure()));
        }
        let process = connect_with_timeout(world, 8 << 20, LONG_TIMEOUT).await?;
        let file = create(&process).await?;
        let newer = fill(5);
        file.pwrite(&newer, 0).await.map_err(text)?;
        file.fsync().await.map_err(text)?;
        for kind in [Residency::Sync, Residency::Purge] {
            let operation = file.start(kind, 0, 0, 0).await.map_err(text)?;
            operation.wait(|_| {}).await.map_err(|error| format!("{kind:?}: {error}"))?;
        }
        world.rt.sleep(HANG_MAX).await;
        let file = process.client.open(PATH, libc::O_RDONLY, 0).await.map_err(text)?;
        let mut got = vec![0; FILE_BYTES];
        file.pread(&mut got, 0).await.map_err(text)?;
        if got != newer {
            return Err("a hung write overwrote newer data that was marked clean".into());
        }
        world.kill_client(&process);
    }
    Ok(())
}

/// The raw contents of the log device, including the superblocks.
fn read_log_device(world: &World) -> Vec<u8> {
    world.first().log_disk.peek(0, world.first().log_bytes())
}

async fn corrupt_log(world: &Rc<World>) -> Result<(), String> {
    const BLOCK: usize = 4096;
    let process = connect(world, 8 << 20).await?;
    let file = create(&process).await?;
    let before = read_log_device(world);
    let mut expected = vec![0; 64 * 1000];
    for at in 0..64 {
        let part = at * 1000..(at + 1) * 1000;
        expected[part.clone()].iter_mut().enumerate().for_each(|(n, b)| *b = byte_of(at + n));
        file.pwrite(&expected[part], at as u64 * 1000).await.map_err(text)?;
        file.fsync().await.map_err(text)?;
    }
    drop(file);
    world.first().kill();
    world.kill_client(&process);
    let after = read_log_device(world);
    let changed: Vec<usize> = (0..after.len() / BLOCK)
        .filter(|n| before[n * BLOCK..(n + 1) * BLOCK] != after[n * BLOCK..(n + 1) * BLOCK])
        .collect();
    let victim = changed.get(changed.len() / 2).copied().ok_or("nothing was logged")?;
    world.first().log_disk.flip_bit((victim * BLOCK) as u64);
    if !world.first().start_until_serving(START_TIMEOUT).await {
        return Ok(());
    }
    // The corrupt block may be in a part of the log that is no longer needed. Then all data must be
    // intact.
    let process = connect(world, 8 << 20).await?;
    let file = process.client.open(PATH, libc::O_RDONLY, 0).await.map_err(text)?;
    let mut got = vec![0; expected.len()];
    let len = file.pread(&mut got, 0).await.map_err(text)?;
    if len == expected.len() && got == expected {
        return Ok(());
    }
    Err("the node serves despite a corrupt log, and fsynced data is lost".to_owned())
}

async fn torn_log(world: &Rc<World>) -> Result<(), String> {
    const ROUNDS: usize = 10;
    const FRAGMENTS: usize = 400;
    world.first().log_disk.set_rates(FaultRates { slow_ppm: 1_000_000, ..FaultRates::default() });
    for _ in 0..ROUNDS {
        // The open waits for the holders that the file may have had before the power cut.
        let process = connect_with_timeout(world, 8 << 20, LONG_TIMEOUT).await?;
        let file = create(&process).await?;
        for at in (0..FRAGMENTS).map(|n| n * 64) {
            file.pwrite(&[byte_of(at); 16], at as u64).await.map_err(text)?;
        }
        let syncing = process.rt.spawn(async move { drop(file.fsync().await) });
        world.sleep_up_to(Duration::from_millis(12)).await;
        world.first().cut_power();
        world.kill_client(&process);
        drop(syncing);
        if !world.first().start_until_serving(START_TIMEOUT).await {
            return Err(format!("after a power cut: {:?}", world.first().start_failure()));
        }
    }
    world.first().log_disk.set_rates(FaultRates::default());
    let process = connect(world, 8 << 20).await?;
    let file = process.client.open(PATH, libc::O_RDONLY, 0).await.map_err(text)?;
    let mut got = vec![0; FRAGMENTS * 64];
    let len = file.pread(&mut got, 0).await.map_err(text)?;
    let wrong = |at: &usize| {
        let start = at - at % 64;
        got[*at] != 0 && (at % 64 >= 16 || got[*at] != byte_of(start))
    };
    (0..len).find(wrong).map_or(Ok(()), |at| Err(format!("byte {at} was never written")))
}

async fn few_buffers(world: &Rc<World>) -> Result<(), String> {
    const FILE_BYTES: usize = 8 << 20;
    /// Enough readers that their partly read groups need several times the client's memory.
    const READERS: usize = 24;
    const PART_BYTES: usize = 4 << 20;
    const POOL_BYTES: usize = 5 << 20;
    let writer = connect_with_timeout(world, 32 << 20, LONG_TIMEOUT).await?;
    let file = create(&writer).await?;
    let expected: Rc<Vec<u8>> = Rc::new((0..FILE_BYTES).map(byte_of).collect());
    file.pwrite(&expected, 0).await.map_err(text)?;
    file.fsync().await.map_err(text)?;
    // Every read of this device fails, so all its blocks are reconstructed. Unlike a device with
    // read errors, one that returns corrupt data keeps being read.
    let rates = if world.setup.features.may_corrupt_blocks() {
        FaultRates { bit_rot_ppm: 1_000_000, ..FaultRates::default() }
    } else {
        FaultRates { read_error_ppm: 1_000_000, ..FaultRates::default() }
    };
    world.first().disks[0].set_rates(rates);
    let reader = connect_with_timeout(world, POOL_BYTES, LONG_TIMEOUT).await?;
    let tasks: Vec<_> = (0..READERS)
        .map(|n| {
            let (process, expected) = (reader.clone(), expected.clone());
            reader.rt.spawn(async move {
                // Each reader has its own handle and does not look sequential, so each requests
                // whole groups at once.
                let at = ((n % 4) << 20) + ((n + 1) << 12);
                let file = process.client.open(PATH, libc::O_RDONLY, 0).await.map_err(text)?;
                let mut got = vec![0; PART_BYTES];
                let len = file.pread(&mut got, at as u64).await.map_err(text)?;
                let right = len == PART_BYTES && got == expected[at..at + len];
                if right { Ok(()) } else { Err("wrong bytes".to_owned()) }
            })
        })
        .collect();
    let all = async {
        for task in tasks {
            task.await.map_err(text)??;
        }
        Ok(())
    };
    let ended = world.rt.timeout(Duration::from_secs(60), all).await;
    world.first().disks[0].set_rates(FaultRates::default());
    ended.unwrap_or_else(|_| Err("deadlock: readers wait for each other's buffers".to_owned()))
}

async fn many_fragments(world: &Rc<World>) -> Result<(), String> {
    /// The number of fragments to write. The budget below holds a quarter of them.
    const FRAGMENTS: u64 = 16_000;
    const BUDGET_BYTES: u64 = 256 << 10;
    world.first().stop(Duration::from_secs(5)).await;
    world.metadata_bytes_max.set(BUDGET_BYTES);
    if !world.first().start_until_serving(START_TIMEOUT).await {
        return Err(format!("the server does not start: {:?}", world.first().start_failure()));
    }
    let process = connect(world, 16 << 20).await?;
    let file = create(&process).await?;
    let mut refused = None;
    for at in 0..FRAGMENTS {
        let mut result = file.pwrite(&[1; 16], at * 64).await.map(drop);
        if result.is_ok() && at % 500 == 499 {
            result = file.fsync().await;
        }
        if let Err(error) = result {
            refused = Some(error);
            break;
        }
    }
    match refused {
        Some(error) if error.errno() == libc::ENOSPC => {}
        Some(error) => return Err(format!("expected ENOSPC at the metadata budget, got: {error}")),
        None => return Err(format!("{FRAGMENTS} fragments fit in {BUDGET_BYTES} bytes")),
    }
    drop(file);
    world.kill_client(&process);
    let other = connect(world, 16 << 20).await?;
    let flags = libc::O_RDWR | libc::O_TRUNC;
    let file =
        other.client.open(PATH, flags, 0).await.map_err(|error| {
            format!("truncate failed with the metadata budget exhausted: {error}")
        })?;
    file.pwrite(b"again", 0)
        .await
        .map_err(|error| format!("write failed after metadata was freed: {error}"))?;
    file.fsync().await.map_err(|error| format!("write failed after metadata was freed: {error}"))
}

async fn unauthorized_client(world: &Rc<World>) -> Result<(), String> {
    let process = connect(world, 8 << 20).await?;
    let context = world.first().node().ok_or("no node")?.context().shared.clone();
    let (address, incarnation) = context.device_owner(DeviceId(1)).ok_or("no device 1")?;
    let config = context.map().partition(PartitionId(0)).ok_or("no partition 0")?.config;
    let pool = BufPool::new(1 << 20, false).map_err(text)?;
    for rights in [Rights(0), Rights::WRITE, Rights::SERVER] {
        let session = SessionId(0);
        let capability = Capability { session, rights, ..Capability::default() };
        let get = GetBlock {
            pg: PgId::default(),
            capability,
            index: 0,
            chunk_log2: 12,
            chunk_first: 0,
            chunk_count: 1,
            extra_runs: Vec::new(),
            pages: 0..0,
        }
        .encode();
        let second = Duration::from_secs(1);
        let block = Outgoing::new(Kind::GetBlock, ServiceClass::Client, second, get)
            .to(1, incarnation)
            .with_sink(pool.alloc(4096).await);
        let lookup = encode(&Lookup {
            capability: (&capability).into(),
            offset: 0,
            len: 1,
            readahead: 0,
            rest_of_group: None,
            records: None,
        });
        let map = Outgoing::new(Kind::Lookup, ServiceClass::Client, second, lookup);
        let map = map.to(0, config);
        for (what, request) in [("a block", block), ("a fragment map", map)] {
            match process.caller.call(&address, request).await {
                Err(CallError::Refused(failure, _))
                    if failure.kind() == Code::Denied || failure.is_revoked() => {}
                Err(CallError::Refused(failure, _)) => {
                    return Err(format!("request for {what} with {rights:?}: {failure}"));
                }
                Err(error) => return Err(format!("request for {what}: {error}")),
                Ok(_) => return Err(format!("{what} was sent to a client with only {rights:?}")),
            }
        }
    }
    Ok(())
}
