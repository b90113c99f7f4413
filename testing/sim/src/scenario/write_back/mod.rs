//! The scenario `write-back-failures`: one directed test for each way in which a write-back tree
//! could lose or destroy a file. The seed varies the timing, the shards and the file system.

pub(crate) mod direct;
mod lustre;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Error, Place, PublishState};
use bb_cluster::Policy;
use bb_proto::meta::{Credentials, Residency};
use bb_proto::{NodeId, RegionIndex, partition_of};
use bb_server::bfs::{Bfs, BfsError};
use bb_server::node::SESSION_LEASE;
use futures_util::future::select;

use super::profile::Scenario;
use crate::bfs::BfsFaults;
use crate::check::{accounting, logs};
use crate::workload::{RunContext, run_to_end};
use crate::world::{ClientProcess, Operator, Setup, World, client_options};

const STAGING: &str = ".burstbay-hidden.tree";
const RECOVERY_TIME: Duration = Duration::from_secs(400);

/// The mode, the owner, the links and the data of each file by path. A directory has 0 links.
pub(crate) type Listing = BTreeMap<String, (u32, u32, u32, Vec<u8>)>;
type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Lists the backing file system at and below `root`.
pub(crate) async fn published(
    world: &World,
    root: &str,
    with_staging: bool,
) -> Result<Listing, String> {
    let (bfs, caller, mut files) = (world.bfs.process(), Credentials::default(), world.bfs.files());
    let (mut all, mut left, text) =
        (Listing::new(), vec![root.to_owned()], |it: BfsError| it.to_string());
    while let Some(path) = left.pop() {
        let of = bfs.lookup(&caller, path.as_bytes(), true).await.map_err(text)?.attributes;
        let is_directory = of.mode & libc::S_IFMT == libc::S_IFDIR;
        if is_directory {
            let page =
                bfs.readdir(&caller, path.as_bytes(), b"", usize::MAX).await.map_err(text)?;
            let names = page.entries.iter().map(|entry| entry.name.escape_ascii().to_string());
            left.extend(
                names
                    .filter(|name| with_staging || name != STAGING)
                    .map(|name| format!("{path}/{name}")),
            );
        }
        let data = files.remove(path.as_bytes()).unwrap_or_default();
        all.insert(path, (of.mode, of.uid, if is_directory { 0 } else { of.links }, data));
    }
    Ok(all)
}

pub(crate) fn expect_equal(found: &Listing, expected: &Listing) -> Result<(), String> {
    let Some(path) =
        found.keys().chain(expected.keys()).find(|it| found.get(*it) != expected.get(*it))
    else {
        return Ok(());
    };
    let shown =
        |all: &Listing| all.get(path).map(|of| (format!("{:o}", of.0), of.1, of.2, of.3.len()));
    Err(format!(
        "{path} is {:?} on the backing file system, and {:?} in the tree",
        shown(found),
        shown(expected)
    ))
}

pub(crate) async fn read(client: &Client, path: &str) -> Result<Vec<u8>, Error> {
    let (file, mut data) =
        (client.open(path.as_bytes(), libc::O_RDONLY, 0).await?, vec![0; 256 << 10]);
    let len = file.pread(&mut data, 0).await;
    file.close().await?;
    data.truncate(len?);
    Ok(data)
}

async fn write(client: &Client, path: &str, data: &[u8]) -> Result<(), Error> {
    let file =
        client.open(path.as_bytes(), libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC, 0o644).await?;
    file.pwrite(data, 0).await?;
    file.close().await
}

async fn append(client: &Client, path: &str, data: &[u8]) -> Result<(), Error> {
    let file = client.open(path.as_bytes(), libc::O_WRONLY, 0).await?;
    file.pwrite(data, client.stat(path.as_bytes()).await?.size).await?;
    file.close().await
}

async fn act(client: &Client, path: &str, residency: Residency) -> Result<(), Error> {
    let file = client.open(path.as_bytes(), libc::O_RDONLY, 0).await?;
    let result = run_to_end(&file, residency).await;
    file.close().await.and(result.map(drop))
}

/// Publishes `root` and syncs its `files`, as `bbctl sync -r` does.
pub(crate) async fn sync(
    client: &Client,
    root: &str,
    files: impl Iterator<Item = &String>,
) -> Result<(), String> {
    let state =
        client.publish(Place::Path(root.as_bytes()), |_| ()).await.map_err(|it| it.to_string())?;
    if let Some(first) = state.failures.first() {
        return Err(format!("{} was not published: {}", first.path.escape_ascii(), first.failure));
    }
    for path in files {
        act(client, path, Residency::Sync)
            .await
            .map_err(|error| format!("cannot sync {path}: {error}"))?;
    }
    Ok(())
}

fn calm() -> BfsFaults {
    BfsFaults { latency_max: Duration::from_millis(2), ..BfsFaults::default() }
}

fn ensure(holds: bool, why: &str) -> Outcome {
    if holds { Ok(()) } else { Err(why.into()) }
}

fn errno<T>(result: Result<T, Error>) -> i32 {
    result.map_or_else(|error| error.errno(), |_| 0)
}

/// One test, in a tree of its own.
struct Test<'a> {
    ctx: &'a Rc<RunContext>,
    process: Rc<ClientProcess>,
    root: String,
}

/// Runs the scenario on a serving cluster.
pub(crate) async fn run(ctx: &Rc<RunContext>) -> Result<(), String> {
    let world = &ctx.world;
    world.bfs.evict_dead_hosts();
    world.bfs.set_faults(calm());
    world.rt.sleep(SESSION_LEASE).await;
    let names: &[&str] = match ctx.scenario {
        Scenario::WriteBackRules => &rules::NAMES,
        _ => &[
            "swap",
            "rotate",
            "foreign",
            "lease",
            "late",
            "purged",
            "full",
            "crash",
            "power",
            "subtree",
            "interrupted",
            "xattr",
            "lost",
        ],
    };
    for name in names {
        ctx.log_event(|| format!("directed test: {name}"));
        let process = world.connect(client_options(&world.rt, false)).await?;
        let test = Test { ctx, process, root: format!("/{name}") };
        Box::pin(test.run(name)).await.map_err(|why| format!("{name}: {why}"))?;
        world.kill_client(&test.process);
        ctx.completed.update(|done| done + ctx.remaining.get().div_ceil(names.len() as u64));
    }
    Ok(())
}

impl Test<'_> {
    async fn run(&self, name: &str) -> Outcome {
        self.client().mkdir(self.root.as_bytes(), 0o755).await?;
        self.client().write_back_tree(self.root.as_bytes()).await?;
        // The reply tells the client of the tree.
        self.client().report_usage().await;
        match name {
            "swap" => Box::pin(self.swapped_names_keep_both_files()).await,
            "rotate" => Box::pin(self.failed_rename_is_no_conflict()).await,
            "foreign" => Box::pin(self.foreign_files_stay_visible()).await,
            "lease" => Box::pin(self.others_end_an_exclusive_lease()).await,
            "late" => Box::pin(self.late_create_keeps_the_other_file()).await,
            "purged" => Box::pin(self.deleted_backing_file_is_an_error()).await,
            "full" => Box::pin(self.removed_files_free_a_full_file_system()).await,
            "crash" => Box::pin(self.publishing_survives_crashes()).await,
            "power" => Box::pin(self.staged_file_survives_a_power_cut()).await,
            "subtree" => Box::pin(self.new_subtree_appears_at_once()).await,
            "interrupted" => Box::pin(self.interrupted_subtree_shows_no_old_name()).await,
            "xattr" => Box::pin(self.refused_xattr_loses_no_file()).await,
            _ if rules::NAMES.contains(&name) => Box::pin(self.run_rule(name)).await,
            _ => {
                logs::expecting(crate::run::GROUPS_LOST, Box::pin(self.lost_names_are_errors()))
                    .await
            }
        }
    }

    fn client(&self) -> &Client {
        &self.process.client
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    async fn put(&self, name: &str, data: &[u8]) -> Result<(), Error> {
        write(self.client(), &self.path(name), data).await
    }

    async fn mkdir(&self, name: &str) -> Result<(), Error> {
        self.client().mkdir(self.path(name).as_bytes(), 0o755).await
    }

    async fn rename(&self, from: &str, to: &str, flags: u32) -> Result<(), Error> {
        self.client().rename(self.path(from).as_bytes(), self.path(to).as_bytes(), flags).await
    }

    async fn publish(&self) -> Result<PublishState, Error> {
        self.client().publish(Place::Path(self.root.as_bytes()), |_| ()).await
    }

    async fn sync(&self) -> Result<(), String> {
        sync(self.client(), &self.root, [].iter()).await
    }

    async fn other(&self) -> Result<Rc<ClientProcess>, String> {
        self.ctx.world.connect(client_options(self.ctx.rt(), false)).await
    }

    /// Checks the regular files that users see on the backing file system.
    async fn expect_files(&self, expected: &[(&str, &str)]) -> Outcome {
        let all = published(&self.ctx.world, &self.root, false).await?;
        let files = all.iter().filter(|(_, of)| of.2 > 0);
        let found: Vec<_> = files
            .map(|(path, of)| (&path[self.root.len() + 1..], str::from_utf8(&of.3).unwrap_or("?")))
            .collect();
        ensure(
            found == expected,
            &format!("the backing file system has {found:?}, not {expected:?}"),
        )
    }

    async fn cut_power(&self) -> Outcome {
        let world = &self.ctx.world;
        for machine in &world.machines {
            machine.record_device_ids();
            machine.cut_power();
        }
        world.bfs.power_cut();
        world.bfs.lose_unflushed_names();
        world.rt.sleep(Duration::from_secs(1)).await;
        ensure(world.wait_until_healthy(RECOVERY_TIME).await, "the cluster does not recover")
    }

    async fn swapped_names_keep_both_files(&self) -> Outcome {
        for directory in ["d", "e"] {
            self.mkdir(directory).await?;
        }
        for name in ["a", "b", "d/x", "e/y"] {
            self.put(name, name.as_bytes()).await?;
        }
        self.sync().await?;
        self.rename("a", "b", libc::RENAME_EXCHANGE).await?;
        // The former parent moves below its former child.
        self.rename("e", "d/e", 0).await?;
        self.sync().await?;
        self.rename("d/e", "e", 0).await?;
        self.rename("d", "e/d", 0).await?;
        self.sync().await?;
        self.expect_files(&[("a", "b"), ("b", "a"), ("e/d/x", "d/x"), ("e/y", "e/y")]).await
    }

    /// Rotates logs while calls fail or are slow. An old log may then still have the new one's name.
    async fn failed_rename_is_no_conflict(&self) -> Outcome {
        const LOGS: u32 = 30;
        let bfs = &self.ctx.world.bfs;
        for round in 0..4 {
            for log in 0..LOGS {
                let name = format!("log{log}");
                if round > 0 {
                    self.rename(&name, &format!("{name}.{round}"), 0).await?;
                }
                self.mkdir(&name).await?;
            }
            let hang_max = Duration::from_millis(100);
            bfs.set_faults(BfsFaults {
                io_error_ppm: 30_000,
                hang_ppm: 200_000,
                hang_max,
                ..calm()
            });
            let _ = self.publish().await;
            bfs.set_faults(calm());
            self.sync().await?;
        }
        let has_conflict = bfs.listing().iter().any(|file| file.path.contains(".conflict-"));
        ensure(!has_conflict, "the tree has set its own file aside")
    }

    async fn foreign_files_stay_visible(&self) -> Outcome {
        let bfs = &self.ctx.world.bfs;
        self.mkdir("d").await?;
        self.put("moved", b"own").await?;
        self.sync().await?;
        bfs.external_link(self.path("moved").as_bytes(), b"/kept")?;
        bfs.external_remove(self.path("moved").as_bytes())?;
        for name in ["moved", "taken", "d/inner"] {
            bfs.external_write(self.path(name).as_bytes(), name.as_bytes())?;
        }
        self.rename("moved", "new", 0).await?;
        self.put("taken", b"new").await?;
        self.client().rmdir(self.path("d").as_bytes()).await?;
        // The directory is removed in the background.
        self.ctx.rt().sleep(Duration::from_secs(2)).await;
        ensure(self.publish().await?.failed == 3, "the sync does not report three conflicts")?;
        self.sync().await?;
        self.expect_files(&[
            ("d.conflict-1/inner", "d/inner"),
            ("moved", "moved"),
            ("new", "own"),
            ("taken", "new"),
            ("taken.conflict-1", "taken"),
        ])
        .await
    }

    /// Returns the file `d/f`, which only its client knows.
    async fn defer_create(&self) -> Outcome<bb_client::File> {
        let rt = self.ctx.rt();
        self.mkdir("d").await?;
        self.put("d/first", b"first").await?;
        // As on a mount, the client also acts for other users.
        let user = self.client().acting_as(Credentials { uid: 7, ..Credentials::default() });
        user.stat(self.root.as_bytes()).await?;
        let began = rt.now();
        let file = self
            .client()
            .open(
                self.path("d/f").as_bytes(),
                libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC,
                0o644,
            )
            .await?;
        ensure(rt.now() == began, "the create was not deferred").map(|()| file)
    }

    async fn others_end_an_exclusive_lease(&self) -> Outcome {
        let (other, file) = (self.other().await?, self.defer_create().await?);
        ensure(
            other.client.stat(self.path("d/f").as_bytes()).await.is_ok(),
            "another client misses an open file",
        )?;
        file.close().await?;
        write(&other.client, &self.path("d/first"), b"changed").await?;
        ensure(
            read(self.client(), &self.path("d/first")).await? == b"changed",
            "the holder reads old data",
        )
    }

    async fn late_create_keeps_the_other_file(&self) -> Outcome {
        let (other, file) = (self.other().await?, self.defer_create().await?);
        let frozen = self.process.rt.freeze();
        write(&other.client, &self.path("d/f"), b"other").await?;
        drop(frozen);
        file.close().await?;
        ensure(
            read(&other.client, &self.path("d/f")).await? == b"other",
            "the other client's data is gone",
        )
    }

    async fn deleted_backing_file_is_an_error(&self) -> Outcome {
        self.put("f", b"data").await?;
        act(self.client(), &self.path("f"), Residency::Sync).await?;
        act(self.client(), &self.path("f"), Residency::Purge).await?;
        self.ctx.world.bfs.external_remove(self.path("f").as_bytes())?;
        let result = read(&self.other().await?.client, &self.path("f")).await;
        ensure(errno(result) == libc::EIO, "the file does not fail with EIO")?;
        self.client().unlink(self.path("f").as_bytes()).await?;
        Ok(self.sync().await?)
    }

    async fn removed_files_free_a_full_file_system(&self) -> Outcome {
        let (bfs, data) = (&self.ctx.world.bfs, "x".repeat(200_000));
        bfs.set_capacity(300_000);
        self.put("old", data.as_bytes()).await?;
        self.sync().await?;
        self.client().unlink(self.path("old").as_bytes()).await?;
        self.put("new", data.as_bytes()).await?;
        self.with_automatic_sync(&self.path("new")).await?;
        self.put("more", data.as_bytes()).await?;
        let failures = self.publish().await?.failures;
        let is_named = |it: &bb_client::PublishFailure| {
            it.path == self.path("more").as_bytes() && it.failure.errno == libc::ENOSPC
        };
        ensure(
            failures.len() == 1 && is_named(&failures[0]),
            &format!("the sync reports {failures:?}"),
        )?;
        bfs.set_capacity(u64::MAX);
        self.sync().await?;
        self.expect_files(&[("more", &data), ("new", &data)]).await
    }

    /// Lets the servers sync and purge by themselves until the buffer is empty.
    async fn with_automatic_sync(&self, path: &str) -> Outcome {
        let (world, operator) = (&self.ctx.world, Operator::new(&self.ctx.world)?);
        operator
            .set(Policy { sync_percent: Some(0), purge_percent: Some(100), ..Policy::default() })
            .await?;
        let deadline = world.rt.now() + RECOVERY_TIME;
        loop {
            let bytes = accounting::total_bytes(&operator.status().await);
            if bytes.dirty + bytes.pending == 0 {
                break;
            }
            ensure(world.rt.now() < deadline, "the automatic sync does not end")?;
            world.rt.sleep(Duration::from_millis(500)).await;
        }
        ensure(
            !world.bfs.files().contains_key(path.as_bytes()),
            "an automatic sync has published a name",
        )?;
        Ok(operator.set(Setup::manual()).await?)
    }

    async fn staged_file_survives_a_power_cut(&self) -> Outcome {
        self.put("f", b"data").await?;
        self.with_automatic_sync(&self.path("f")).await?;
        self.cut_power().await?;
        ensure(
            read(&self.other().await?.client, &self.path("f")).await? == b"data",
            "the file has changed",
        )?;
        self.sync().await?;
        self.expect_files(&[("f", "data")]).await
    }

    async fn publishing_survives_crashes(&self) -> Outcome {
        let (world, mut old) = (&self.ctx.world, "d0");
        self.mkdir(old).await?;
        self.put("d0/f", b"f").await?;
        for (round, new) in ["d1", "d2", "d3"].into_iter().enumerate() {
            self.rename(old, new, 0).await?;
            let placed = self.path(&format!("{new}/f"));
            let crash = async {
                // The first crash follows the last rename, and the others fall anywhere.
                while round == 0 && !world.bfs.files().contains_key(placed.as_bytes()) {
                    world.rt.sleep(Duration::from_micros(50)).await;
                }
                world.sleep_up_to(Duration::from_millis(if round == 0 { 0 } else { 60 })).await;
            };
            select(Box::pin(self.publish()), Box::pin(crash)).await;
            if round == 0 {
                world.machines.iter().for_each(|machine| machine.kill());
            } else {
                self.cut_power().await?;
            }
            old = new;
        }
        self.sync().await?;
        self.expect_files(&[("d3/f", "f")]).await?;
        Box::pin(self.remove_a_file_in_doubt()).await?;
        self.sync().await?;
        self.expect_files(&[("d3/f", "f")]).await
    }

    /// Only the intent of the interrupted pass then shows that the name has a file on the BFS.
    async fn remove_a_file_in_doubt(&self) -> Outcome {
        let world = &self.ctx.world;
        let path = self.path("late");
        self.put("late", b"").await?;
        world.bfs.set_faults(BfsFaults { latency_max: Duration::from_millis(100), ..calm() });
        let placed = async {
            while !world.bfs.files().contains_key(path.as_bytes()) {
                world.rt.sleep(Duration::from_millis(1)).await;
            }
        };
        select(Box::pin(self.publish()), Box::pin(placed)).await;
        self.client().unlink(path.as_bytes()).await?;
        world.machines.iter().for_each(|machine| machine.kill());
        world.bfs.set_faults(calm());
        Ok(())
    }

    async fn lost_names_are_errors(&self) -> Outcome {
        let (world, names) = (&self.ctx.world, (0..24).map(|number| format!("f{number:02}")));
        let names: Vec<String> = names.collect();
        let mut homes = Vec::new();
        for name in &names {
            self.mkdir(name).await?;
            self.put(&format!("{name}/f"), b"data").await?;
            homes.push(
                self.client().lookup(Place::Path(self.path(name).as_bytes())).await?.handle.fid(),
            );
        }
        self.sync().await?;
        let before = published(world, &self.root, false).await?;
        let (map, root) = (
            world.map().ok_or("no map")?,
            self.client().lookup(Place::Path(self.root.as_bytes())).await?.handle.fid(),
        );
        let replicas = |fid| -> BTreeSet<u32> {
            let partition = map.partition(partition_of(fid, RegionIndex(0), map.partition_count()));
            partition.map(|entry| entry.replicas().collect()).unwrap_or_default()
        };
        let votes = |node: &&u32| map.node(NodeId(**node)).is_some_and(|entry| entry.voter != 0);
        let is_suitable = |nodes: &BTreeSet<u32>| {
            nodes.iter().filter(votes).count() <= 1 && *nodes != replicas(root)
        };
        let Some(victims) = homes.iter().copied().map(replicas).find(is_suitable) else {
            return Ok(());
        };
        for machine in world
            .machines
            .iter()
            .filter(|it| it.entry().is_some_and(|node| victims.contains(&node.id)))
        {
            machine.auto_restart.set(false);
            machine.kill();
        }
        for node in super::partition_loss::wait_until_down(world, &victims).await? {
            world.remove_node(&node, true).await?;
        }
        world.rt.sleep(Duration::from_secs(10)).await;
        let (other, mut lost) = (self.other().await?, 0);
        for name in &names {
            match read(&other.client, &self.path(&format!("{name}/f"))).await {
                Ok(data) => ensure(data == b"data", "a file has changed")?,
                Err(error) if error.errno() == libc::EIO => lost += 1,
                Err(error) => return Err(format!("{name} looks removed: {error}").into()),
            }
        }
        ensure(lost > 0, "no name was lost")?;
        other.client.abandon_tree(self.root.as_bytes()).await?;
        Ok(expect_equal(&published(world, &self.root, true).await?, &before)?)
    }
}
