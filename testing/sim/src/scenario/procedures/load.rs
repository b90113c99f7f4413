//! The users' files: some from before the procedure, and in two runs of three more during it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions, Error};
use bb_cluster::redundancy;
use bb_proto::meta::Residency;

use crate::scenario::file_systems::text;
use crate::workload::{FixedFile, RunContext};
use crate::world::{ClientProcess, World};

const FIRST_FILES: usize = 24;
/// An inline group, and groups of blocks.
const FILE_BYTES: [usize; 3] = [3_000, 24_000, 70_000];
/// The writer is this much quicker than the operator.
const OPERATIONS_PER_STEP: u32 = 10;
/// The writer stops at this many files, so that a long run does not fill the buffer.
const FILES_MAX: usize = 250;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The last contents of a file that a close has acknowledged.
pub(super) struct Acknowledged {
    pub file: FixedFile,
    /// The machines that were down during the write, or that were not yet backfilled.
    pub missing: BTreeSet<usize>,
}

/// The files of a run, and their writer.
pub(super) struct Load {
    ctx: Rc<RunContext>,
    /// A write-back tree, or an ordinary directory.
    directory: &'static str,
    writer: Rc<ClientProcess>,
    /// By path. A file is absent while a write of it has no result.
    files: RefCell<BTreeMap<String, Acknowledged>>,
    /// The machines that have been down since the metadata last had all its replicas.
    missing: RefCell<BTreeSet<usize>>,
}

impl Load {
    /// Writes the first files, and may leave the writer running.
    pub(super) async fn start(ctx: &Rc<RunContext>, pace: Duration) -> Result<Rc<Self>, String> {
        let world = &ctx.world;
        let options =
            ClientOptions { command_timeout: Duration::from_secs(30), ..ClientOptions::default() };
        let writer = world.connect(options).await?;
        let directory = if world.one_in(4) { "/tree" } else { "/plain" };
        writer.client.mkdir(directory.as_bytes(), 0o777).await.map_err(text)?;
        let load = Rc::new(Self {
            ctx: ctx.clone(),
            directory,
            writer,
            files: RefCell::default(),
            missing: RefCell::default(),
        });
        if load.is_in_tree() {
            load.writer.client.write_back_tree(directory.as_bytes()).await.map_err(text)?;
        }
        for number in 0..FIRST_FILES {
            load.write(number).await.map_err(text)?;
        }
        if world.one_in(3) {
            load.writer.client.clone().disconnect().await.map_err(text)?;
        } else {
            ctx.log_event(|| format!("a job keeps writing in {directory}"));
            load.writer.rt.spawn(load.clone().watch_servers());
            load.writer.rt.spawn(load.clone().keep_writing(pace / OPERATIONS_PER_STEP));
        }
        Ok(load)
    }

    pub(super) fn stop(&self) {
        self.ctx.world.kill_client(&self.writer);
    }

    pub(super) fn is_in_tree(&self) -> bool {
        self.directory == "/tree"
    }

    /// Ends the load, and returns its files.
    pub(super) fn take_files(&self) -> Vec<Acknowledged> {
        self.files.take().into_values().collect()
    }

    fn path_of(&self, number: usize) -> String {
        format!("{}/{number}", self.directory)
    }

    async fn watch_servers(self: Rc<Self>) {
        loop {
            self.update_missing();
            self.ctx.rt().sleep(POLL_INTERVAL).await;
        }
    }

    fn update_missing(&self) -> BTreeSet<usize> {
        let world = &self.ctx.world;
        let map = world.map().unwrap_or_default();
        let mut missing = self.missing.borrow_mut();
        if redundancy(&map).is_full() {
            missing.clear();
        }
        for machine in &world.machines {
            let node = map.nodes.iter().rfind(|node| node.address == *machine.address.0);
            if !machine.is_serving() || !node.is_some_and(bb_cluster::NodeEntry::is_active) {
                missing.insert(machine.number());
            }
        }
        missing.clone()
    }

    /// Creates, overwrites, syncs and purges files. Calls may fail while servers are down.
    async fn keep_writing(self: Rc<Self>, pause_max: Duration) {
        let world = &self.ctx.world;
        let mut created = FIRST_FILES;
        while created < FILES_MAX {
            let old = usize::try_from(world.draw(created as u64)).unwrap_or(0);
            let result = match world.draw(6) {
                0 => self.write(old).await,
                1 => sync_and_purge(&self.writer.client, &self.path_of(old)).await,
                _ => {
                    created += 1;
                    self.write(created - 1).await
                }
            };
            self.ctx.count("operation", if result.is_ok() { "ok" } else { "failed" });
            world.sleep_up_to(pause_max).await;
        }
    }

    /// Every second file crosses a region boundary. An overwrite covers the same range.
    async fn write(&self, number: usize) -> Result<(), Error> {
        let world: &World = &self.ctx.world;
        let path = self.path_of(number);
        let len = FILE_BYTES[number % FILE_BYTES.len()];
        let boundary = (number as u64 % 2) << world.setup.region_log2;
        let offset = boundary.saturating_sub(len as u64 / 2);
        self.files.borrow_mut().remove(&path);
        let mut missing = self.update_missing();
        let file = FixedFile::write(world, &self.writer.client, path.clone(), offset, len).await?;
        missing.extend(self.update_missing());
        self.files.borrow_mut().insert(path, Acknowledged { file, missing });
        Ok(())
    }
}

async fn sync_and_purge(client: &Client, path: &str) -> Result<(), Error> {
    run(client, path.as_bytes(), Residency::Sync).await?;
    run(client, path.as_bytes(), Residency::Purge).await
}

/// Runs an operation on a whole file, and waits for it.
pub(super) async fn run(client: &Client, path: &[u8], residency: Residency) -> Result<(), Error> {
    let flags = if residency == Residency::PurgeLost { libc::O_RDWR } else { libc::O_RDONLY };
    let file = client.open(path, flags, 0).await?;
    let ended = async { file.start(residency, 0, 0, 0).await?.wait(|_| ()).await }.await;
    file.close().await?;
    ended.map(drop)
}
