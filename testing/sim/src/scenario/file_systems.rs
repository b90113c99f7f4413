//! Directed tests of a single node on file systems that differ from ext4. Each one sets the
//! personality that it needs.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions, File};
use bb_proto::meta::Residency;

use super::profile::Scenario;
use crate::bfs::{BfsFaults, EVICTION_TIME, HandleShape, Personality};
use crate::world::{ClientProcess, World};

/// A directed test of one property of real file systems.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileSystemTest {
    /// Calls by handle fail with ESTALE during truncates, and during unlinks of one of two links.
    TransientEstale,
    /// An fsync of a directory has no effect, and the power fails after creates and unlinks.
    NoDirectoryFsync,
    /// A dirty file is renamed directly, which makes it unreachable by handle for a while.
    DirectRename,
    /// The file system is replaced by a copy, and then put back.
    Replaced,
    /// The server loses power during a truncate and a sync, and its lock outlasts it by 150 s.
    LingeringLock,
    /// A prestaged file is rewritten with the same size, within a second or with its old mtime.
    DisguisedRewrite,
    /// An open file in a project directory is unlinked, and another is renamed over.
    ProjectDirectory,
}

impl FileSystemTest {
    /// All tests. Their number is coprime to the period of the default scenarios, so each scenario
    /// gets each test.
    pub const ALL: [Self; 7] = [
        Self::TransientEstale,
        Self::NoDirectoryFsync,
        Self::DirectRename,
        Self::Replaced,
        Self::LingeringLock,
        Self::DisguisedRewrite,
        Self::ProjectDirectory,
    ];

    /// The test that follows a run in place of a [`super::directed::DirectedTest`], if any.
    pub fn after(scenario: Scenario, seed: u64) -> Option<Self> {
        let applies =
            matches!(scenario, Scenario::Crash | Scenario::Power | Scenario::Bfs | Scenario::Names);
        applies.then(|| Self::ALL[usize::try_from(seed % Self::ALL.len() as u64).unwrap_or(0)])
    }

    /// Runs the test against a serving node that has no files.
    ///
    /// # Errors
    /// A description of the violated guarantee.
    pub async fn run(self, world: &Rc<World>) -> Result<(), String> {
        let mut personality = Personality { evicts_slowly: false, ..world.bfs.personality() };
        match self {
            Self::TransientEstale | Self::Replaced => {}
            Self::NoDirectoryFsync => personality.ignores_directory_fsync = true,
            Self::DirectRename => personality.handles = HandleShape::Opaque,
            Self::LingeringLock => personality.evicts_slowly = true,
            Self::DisguisedRewrite => personality.whole_seconds = true,
            Self::ProjectDirectory => personality.has_projects = true,
        }
        world.bfs.set_personality(personality);
        match self {
            Self::TransientEstale => transient_estale(world).await,
            Self::NoDirectoryFsync => no_directory_fsync(world).await,
            Self::DirectRename => direct_rename(world).await,
            Self::Replaced => replaced(world).await,
            Self::LingeringLock => lingering_lock(world).await,
            Self::DisguisedRewrite => disguised_rewrite(world).await,
            Self::ProjectDirectory => project_directory(world).await,
        }
    }
}

const FILE_BYTES: usize = 20_000;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a session's lease, during which a restarted server treats every file as open.
const GRACE_TIME: Duration = Duration::from_secs(30);

pub(super) fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Connects a client with the default timeouts and without a read cache.
pub(super) async fn connect(world: &World) -> Result<Rc<ClientProcess>, String> {
    let options = ClientOptions { read_cache_bytes: 0, ..ClientOptions::default() };
    world.connect_with(options, 8 << 20).await
}

pub(super) fn contents(salt: usize) -> Vec<u8> {
    (0..FILE_BYTES).map(|at| u8::try_from((at + salt) % 251).unwrap_or(0) + 1).collect()
}

async fn open(client: &Client, path: &str, flags: i32) -> Result<File, String> {
    let opened = client.open(path.as_bytes(), flags, 0o644).await;
    opened.map_err(|error| format!("cannot open {path}: {error}"))
}

/// Writes a file and returns it, still open.
pub(super) async fn write(client: &Client, path: &str, bytes: &[u8]) -> Result<File, String> {
    let file = open(client, path, libc::O_RDWR | libc::O_CREAT).await?;
    file.pwrite(bytes, 0).await.map_err(text)?;
    file.fsync().await.map_err(text)?;
    Ok(file)
}

async fn run(file: &File, kind: Residency) -> Result<(), String> {
    let finished = async { file.start(kind, 0, 0, 0).await?.wait(|_| {}).await };
    finished.await.map(drop).map_err(|error| format!("{kind:?} failed: {error}"))
}

async fn read(file: &File) -> Result<Vec<u8>, String> {
    let mut bytes = vec![0; FILE_BYTES + 1];
    let len = file.pread(&mut bytes, 0).await.map_err(text)?;
    bytes.truncate(len);
    Ok(bytes)
}

fn compare(what: &str, found: &[u8], expected: &[u8]) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(format!("{what} is wrong: {} bytes, expected {}", found.len(), expected.len()))
}

/// Checks a file's contents in the buffer, and on the file system after a sync.
pub(super) async fn verify(
    world: &World,
    client: &Client,
    path: &str,
    expected: &[u8],
) -> Result<(), String> {
    let file = open(client, path, libc::O_RDONLY).await?;
    compare(&format!("the buffered data of {path}"), &read(&file).await?, expected)?;
    run(&file, Residency::Sync).await?;
    file.close().await.map_err(text)?;
    let synced = world.bfs.files().remove(path.as_bytes()).unwrap_or_default();
    compare(&format!("the synced data of {path}"), &synced, expected)
}

async fn restart(world: &World, limit: Duration) -> Result<(), String> {
    if world.first().start_until_serving(limit).await {
        return Ok(());
    }
    Err(format!("the server does not start: {:?}", world.first().start_failure()))
}

async fn transient_estale(world: &Rc<World>) -> Result<(), String> {
    const ROUNDS: usize = 8;
    const KEPT_BYTES: usize = 1_000;
    let process = connect(world).await?;
    let client = &process.client;
    for round in 0..ROUNDS {
        let [cut, first, second] = ["cut", "first", "second"].map(|name| format!("/{name}{round}"));
        let bytes = contents(round);
        world.bfs.external_write(cut.as_bytes(), &bytes).map_err(text)?;
        let file = open(client, &cut, libc::O_RDWR).await?;
        write(client, &first, &bytes).await?.close().await.map_err(text)?;
        world.bfs.external_link(first.as_bytes(), second.as_bytes()).map_err(text)?;

        world.bfs.set_faults(BfsFaults { stale_ppm: 400_000, ..BfsFaults::default() });
        // Either call may fail. The truncate is logged first, so it must complete regardless.
        let _ = file.truncate(KEPT_BYTES as u64).await;
        let _ = client.unlink(first.as_bytes()).await;
        world.rt.sleep(Duration::from_millis(100)).await;
        world.bfs.set_faults(BfsFaults::default());

        file.close().await.map_err(text)?;
        verify(world, client, &cut, &bytes[..KEPT_BYTES]).await?;
        verify(world, client, &second, &bytes).await?;
    }
    Ok(())
}

async fn no_directory_fsync(world: &Rc<World>) -> Result<(), String> {
    const ROUNDS: usize = 4;
    let latency_max = Duration::from_millis(5);
    let cut_power = async |process: &ClientProcess| {
        world.first().cut_power();
        world.kill_client(process);
        world.bfs.power_cut();
        world.bfs.lose_unflushed_names();
        restart(world, START_TIMEOUT).await?;
        connect(world).await
    };
    let mut process = connect(world).await?;
    for round in 0..ROUNDS {
        let path = format!("/directory{round}/file");
        let directory = format!("/directory{round}");
        world.bfs.set_faults(BfsFaults { latency_max, ..BfsFaults::default() });
        process.client.mkdir(directory.as_bytes(), 0o755).await.map_err(text)?;
        write(&process.client, &path, &contents(round)).await?.close().await.map_err(text)?;
        // Nothing promises that this directory survives.
        process.client.mkdir(format!("/unflushed{round}").as_bytes(), 0o755).await.map_err(text)?;
        process = cut_power(&process).await?;
        // The file stays dirty, so that only the buffer has its data.
        let file = open(&process.client, &path, libc::O_RDONLY).await?;
        compare("a closed file after a power cut", &read(&file).await?, &contents(round))?;
        file.close().await.map_err(text)?;

        world.rt.sleep(if round == 0 { GRACE_TIME } else { Duration::ZERO }).await;
        process.client.unlink(path.as_bytes()).await.map_err(text)?;
        // The first round gives the server time to drop the data. The others interrupt it.
        match round {
            0 => world.rt.sleep(Duration::from_secs(2)).await,
            _ => world.sleep_up_to(latency_max).await,
        }
        process = cut_power(&process).await?;
        if world.bfs.files().contains_key(path.as_bytes()) {
            verify(world, &process.client, &path, &contents(round)).await?;
        }
    }
    world.bfs.set_faults(BfsFaults::default());
    Ok(())
}

async fn direct_rename(world: &Rc<World>) -> Result<(), String> {
    const KEPT_BYTES: usize = 5_000;
    let process = connect(world).await?;
    let client = &process.client;
    world.bfs.external_write(b"/before", &contents(1)).map_err(text)?;
    let file = write(client, "/before", &contents(2)).await?;
    world.bfs.external_rename(b"/before", b"/after").map_err(text)?;
    if run(&file, Residency::Sync).await.is_ok() {
        return Err("the sync of an unreachable file succeeded".to_owned());
    }
    // The truncate may wait for the file or fail. It is logged, so it must complete regardless.
    let truncating = process.rt.spawn(async move {
        let _ = file.truncate(KEPT_BYTES as u64).await;
        file.close().await
    });
    world.rt.sleep(Duration::from_secs(5)).await;
    client.stat(b"/after").await.map_err(text)?;
    let _ = truncating.await;
    verify(world, client, "/after", &contents(2)[..KEPT_BYTES]).await
}

async fn replaced(world: &Rc<World>) -> Result<(), String> {
    let process = connect(world).await?;
    let client = &process.client;
    let file = write(client, "/dirty", &contents(3)).await?;
    world.bfs.set_replaced(true);
    if run(&file, Residency::Sync).await.is_ok() {
        return Err("a sync to a replaced file system succeeded".to_owned());
    }
    // The server must start, so that an administrator can recover the dirty data.
    world.first().kill();
    restart(world, START_TIMEOUT).await?;
    match client.open(b"/dirty", libc::O_RDONLY, 0).await {
        Err(error) if error.errno() == libc::EIO => {}
        Err(error) => return Err(format!("expected EIO from a replaced file system: {error}")),
        Ok(_) => return Err("a file on a replaced file system was opened".to_owned()),
    }
    world.rt.sleep(GRACE_TIME).await;
    world.bfs.set_replaced(false);
    verify(world, client, "/dirty", &contents(3)).await
}

async fn lingering_lock(world: &Rc<World>) -> Result<(), String> {
    const KEPT_BYTES: usize = 3_000;
    // The run may have used node-local locks, which end with their host's power.
    world.first().kill();
    world.bfs.remount(0, false);
    restart(world, START_TIMEOUT).await?;
    let doomed = connect(world).await?;
    let truncated = write(&doomed.client, "/truncated", &contents(4)).await?;
    let synced = write(&doomed.client, "/synced", &contents(5)).await?;
    let fids = [truncated.fid(), synced.fid()];
    let latency_max = Duration::from_millis(200);
    world.bfs.set_faults(BfsFaults { latency_max, ..BfsFaults::default() });
    let has = |at: usize, state: fn(&bb_server::partition::file::FileRecord) -> bool| {
        let nodes = world.nodes();
        let mut partitions = nodes.iter().flat_map(|node| node.partitions());
        partitions.any(|partition| partition.file(fids[at]).is_some_and(|record| state(&record)))
    };
    let syncing = doomed.rt.spawn(async move { run(&synced, Residency::Sync).await });
    while !has(1, |record| record.rare().sync.is_some()) && !syncing.is_finished() {
        world.rt.sleep(Duration::from_millis(1)).await;
    }
    let truncating = doomed.rt.spawn(async move { truncated.truncate(KEPT_BYTES as u64).await });
    while !has(0, |record| record.rare().truncating.is_some()) && !truncating.is_finished() {
        world.rt.sleep(Duration::from_millis(1)).await;
    }
    let (is_interrupted, cut_at) = (!truncating.is_finished(), world.rt.now());
    world.first().cut_power();
    world.kill_client(&doomed);
    world.bfs.set_faults(BfsFaults::default());
    restart(world, START_TIMEOUT).await?;

    // With its default timeouts, a client outlasts the lock.
    let process = connect(world).await?;
    let (truncated_bytes, synced_bytes) = (contents(4), contents(5));
    let (truncated, synced) = futures_util::future::join(
        verify(world, &process.client, "/truncated", &truncated_bytes[..KEPT_BYTES]),
        verify(world, &process.client, "/synced", &synced_bytes),
    )
    .await;
    truncated.and(synced)?;
    if is_interrupted && world.rt.now().since(cut_at) < EVICTION_TIME {
        return Err("a truncate was completed before its first server was fenced".to_owned());
    }
    Ok(())
}

async fn disguised_rewrite(world: &Rc<World>) -> Result<(), String> {
    const ROUNDS: usize = 6;
    let process = connect(world).await?;
    let client = &process.client;
    for round in 0..ROUNDS {
        let path = format!("/rewritten{round}");
        world.sleep_up_to(Duration::from_secs(1)).await;
        // The clean data comes from a prestage or from a sync.
        let (file, kind) = if round % 3 == 2 {
            (write(client, &path, &contents(0)).await?, Residency::Sync)
        } else {
            world.bfs.external_write(path.as_bytes(), &contents(0)).map_err(text)?;
            (open(client, &path, libc::O_RDONLY).await?, Residency::Prestage)
        };
        run(&file, kind).await?;
        file.close().await.map_err(text)?;
        if kind == Residency::Sync && round % 2 == 1 {
            // A sync changes the ctime itself. A rewrite within that second that also restores the
            // mtime leaves no trace.
            world.rt.sleep(Duration::from_secs(1)).await;
        }
        let newer = contents(1 + round);
        match round % 2 {
            0 => world.bfs.external_write(path.as_bytes(), &newer),
            _ => world.bfs.external_write_keeping_mtime(path.as_bytes(), &newer),
        }
        .map_err(text)?;
        verify(world, client, &path, &newer).await?;
    }
    Ok(())
}

async fn project_directory(world: &Rc<World>) -> Result<(), String> {
    let process = connect(world).await?;
    let client = &process.client;
    client.mkdir(b"/project", 0o755).await.map_err(text)?;
    let unlinked = write(client, "/project/unlinked", &contents(6)).await?;
    let replaced = write(client, "/project/replaced", &contents(7)).await?;
    write(client, "/project/new", &contents(8)).await?.close().await.map_err(text)?;
    client.unlink(b"/project/unlinked").await.map_err(text)?;
    client.rename(b"/project/new", b"/project/replaced", 0).await.map_err(text)?;
    world.first().kill();
    restart(world, START_TIMEOUT).await?;
    for (file, salt) in [(unlinked, 6), (replaced, 7)] {
        // Only the hidden link leads to the data after this.
        run(&file, Residency::Sync).await?;
        run(&file, Residency::Purge).await?;
        compare("an unlinked open file", &read(&file).await?, &contents(salt))?;
        file.close().await.map_err(text)?;
    }
    verify(world, client, "/project/replaced", &contents(8)).await?;
    world.rt.sleep(GRACE_TIME).await;
    match world.bfs.hidden_names() {
        hidden if hidden.is_empty() => Ok(()),
        hidden => Err(format!("hidden links remain after the last close: {hidden:?}")),
    }
}
