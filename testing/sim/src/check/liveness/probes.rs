//! The clients of the liveness check. A *round* does each kind of client work once, on files of its
//! own. Rounds overlap, so a file that waits must not hold up the other files of its client.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::rc::Rc;

use bb_client::{Client, ClientOptions, File, Lock, LockOwner};
use bb_proto::meta::Residency;
use bb_runtime::{Instant, Rt};

use crate::workload::{FixedFile, run_to_end};
use crate::world::{ClientProcess, World};

/// Each client's session, and thus its namespace operations, falls into a random partition.
pub(super) const CLIENTS: usize = 8;
/// One round in this many connects a new client.
const CONNECT_INTERVAL: usize = 5;
/// Too large to be stored inline.
const BLOCK_WRITE_BYTES: usize = 20_000;
/// Stored inline, and larger than a packet.
const INLINE_WRITE_BYTES: usize = 4_000;

/// What a step needs besides the buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Needs {
    Nothing,
    /// A working backing mount on some server.
    Mount,
    /// Also that no earlier change of the same file or name can still reach the backing file system.
    Fencing,
}

/// The progress of a round.
pub(super) struct Round {
    pub path: String,
    pub begun: Instant,
    pub step: Cell<(&'static str, Needs)>,
    pub ended: Cell<Option<Instant>>,
    pub failure: RefCell<Option<String>>,
}

/// A client with the default timeouts, and the files that it wrote before the fault.
struct Probe {
    process: Rc<ClientProcess>,
    closed: FixedFile,
    open: File,
}

/// The clients and their rounds. They are killed when this is dropped.
pub(super) struct Probes {
    world: Rc<World>,
    rt: Rt,
    prefix: String,
    clients: Vec<Rc<Probe>>,
    pub rounds: Vec<Rc<Round>>,
}

fn text(error: impl Display) -> String {
    error.to_string()
}

impl Probes {
    pub(super) async fn connect(world: &Rc<World>) -> Result<Self, String> {
        let prefix = format!("/probe{}", world.rt.now().as_nanos() / 1_000_000_000);
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let process = world.connect(ClientOptions::default()).await?;
            let (client, path) = (&process.client, format!("{prefix}.closed{number}"));
            let closed =
                FixedFile::write(world, client, path, 0, BLOCK_WRITE_BYTES).await.map_err(text)?;
            let path = format!("{prefix}.open{number}");
            let open = client
                .open(path.as_bytes(), libc::O_RDWR | libc::O_CREAT, 0o644)
                .await
                .map_err(text)?;
            // A file's first fsync and a client's first lock need the backing file system.
            lock_and_unlock(&open).await?;
            write_and_read(&open, &closed.bytes).await?;
            clients.push(Rc::new(Probe { process, closed, open }));
        }
        Ok(Self {
            world: world.clone(),
            rt: world.rt.new_domain(),
            prefix,
            clients,
            rounds: Vec::new(),
        })
    }

    /// Starts a round on the next client.
    pub(super) fn start_round(&mut self) {
        let (world, number) = (self.world.clone(), self.rounds.len());
        let probe = self.clients[number % CLIENTS].clone();
        let round = Rc::new(Round {
            path: format!("{}.{number}", self.prefix),
            begun: world.rt.now(),
            step: Cell::new(("start", Needs::Nothing)),
            ended: Cell::default(),
            failure: RefCell::default(),
        });
        self.rounds.push(round.clone());
        self.rt.spawn(async move {
            let connects = number.is_multiple_of(CONNECT_INTERVAL);
            let result = Box::pin(round.run(&world, &probe, connects)).await;
            round.failure.replace(result.err());
            round.ended.set(Some(world.rt.now()));
        });
    }

    /// Checks that no late call of a faulty server has undone the work of a finished round.
    pub(super) fn check_backing_files(&self) -> Result<(), String> {
        let files = self.world.bfs.files();
        for path in self.rounds.iter().map(|round| &round.path) {
            if files.contains_key(path.as_bytes()) {
                return Err(format!("{path} was removed, but is on the backing file system"));
            }
            if files.get(format!("{path}.done").as_bytes()) != Some(&final_contents()) {
                return Err(format!("{path}.done lacks the data of its last sync"));
            }
        }
        Ok(())
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.world.rt.kill(self.rt.domain());
        let processes: Vec<_> = self.clients.drain(..).map(|probe| probe.process.clone()).collect();
        processes.iter().for_each(|process| self.world.kill_client(process));
    }
}

fn final_contents() -> Vec<u8> {
    vec![2; INLINE_WRITE_BYTES]
}

async fn write_and_read(file: &File, bytes: &[u8]) -> Result<(), String> {
    file.pwrite(bytes, 0).await.map_err(text)?;
    file.fsync().await.map_err(text)?;
    read(file, bytes).await
}

async fn read(file: &File, expected: &[u8]) -> Result<(), String> {
    file.discard_cached_state();
    let mut found = vec![0; expected.len()];
    file.pread(&mut found, 0).await.map_err(text)?;
    if found == expected { Ok(()) } else { Err("wrong contents".to_owned()) }
}

async fn lock_and_unlock(file: &File) -> Result<(), String> {
    let lock = Lock { owner: LockOwner::Fcntl(1), range: 0..1, exclusive: true, pid: 1 };
    file.lock(&lock, None).await.map_err(text)?;
    file.unlock(lock.owner, lock.range).await.map_err(text)
}

impl Round {
    fn enter(&self, name: &'static str, needs: Needs) {
        tracing::debug!(path = self.path.as_str(), step = name, "liveness round");
        self.step.set((name, needs));
    }

    async fn run(&self, world: &World, probe: &Probe, connects: bool) -> Result<(), String> {
        self.enter("I/O on an open file", Needs::Nothing);
        write_and_read(&probe.open, &probe.closed.bytes).await?;
        self.enter("lock of an open file", Needs::Nothing);
        lock_and_unlock(&probe.open).await?;
        let mut process = probe.process.clone();
        if connects {
            self.enter("connect", Needs::Nothing);
            process = world.connect(ClientOptions::default()).await?;
        }
        self.enter("read of an old file", Needs::Mount);
        probe.closed.verify(&process.client).await?;
        self.use_file(&process.client).await?;
        self.use_names(&process.client).await.map_err(text)?;
        if connects {
            world.kill_client(&process);
        }
        Ok(())
    }

    async fn use_file(&self, client: &Client) -> Result<(), String> {
        let (path, first) = (self.path.as_bytes(), vec![1; BLOCK_WRITE_BYTES]);
        self.enter("create", Needs::Fencing);
        let file = client.open(path, libc::O_RDWR | libc::O_CREAT, 0o644).await.map_err(text)?;
        self.enter("write", Needs::Mount);
        write_and_read(&file, &first).await?;
        self.enter("sync", Needs::Fencing);
        run_to_end(&file, Residency::Sync).await.map_err(text)?;
        self.enter("purge", Needs::Fencing);
        run_to_end(&file, Residency::Purge).await.map_err(text)?;
        self.enter("read through", Needs::Mount);
        read(&file, &first).await?;
        self.enter("prestage", Needs::Mount);
        run_to_end(&file, Residency::Prestage).await.map_err(text)?;
        self.enter("lock", Needs::Mount);
        lock_and_unlock(&file).await?;
        self.enter("truncate", Needs::Fencing);
        file.truncate(0).await.map_err(text)?;
        self.enter("append", Needs::Mount);
        let appender = client.open(path, libc::O_WRONLY | libc::O_APPEND, 0).await.map_err(text)?;
        match appender.pwrite(&final_contents(), 0).await {
            // Invariant 20: the commit window of a simulation is a quarter of the real one.
            Err(error) if error.to_string().contains("may or may not contain it") => {
                write_and_read(&file, &final_contents()).await?;
            }
            result => result.map(drop).map_err(text)?,
        }
        appender.close().await.map_err(text)?;
        self.enter("second sync", Needs::Fencing);
        run_to_end(&file, Residency::Sync).await.map_err(text)?;
        self.enter("close", Needs::Mount);
        file.close().await.map_err(text)
    }

    async fn use_names(&self, client: &Client) -> Result<(), bb_client::Error> {
        let (path, done) = (self.path.as_bytes(), format!("{}.done", self.path));
        self.enter("rename", Needs::Fencing);
        client.rename(path, done.as_bytes(), 0).await?;
        self.enter("mkdir", Needs::Fencing);
        client.mkdir(path, 0o755).await?;
        self.enter("stat and readdir", Needs::Mount);
        client.stat(done.as_bytes()).await?;
        client.readdir(path).await?;
        self.enter("rmdir", Needs::Fencing);
        client.rmdir(path).await?;
        self.enter("exclusive create", Needs::Fencing);
        client
            .open(path, libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL, 0o644)
            .await?
            .close()
            .await?;
        self.enter("unlink", Needs::Fencing);
        client.unlink(path).await
    }
}
