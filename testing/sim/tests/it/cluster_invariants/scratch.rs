//! Scratch directories: their size, their eviction, and their absence from the backing file system.

use std::cell::Cell;
use std::time::Duration;

use bb_client::{Client, Place, TreeInfo};
use bb_proto::meta::{Credentials, Residency};
use bb_proto::scratch::{BYTES_MIN, Scratch};
use bb_sim::world::World;
use futures_util::future::{join, join_all};
use futures_util::{StreamExt, stream};

use super::engine::{CAPACITY, contents, in_small_cluster};
use super::stranded::{settle, total};
use super::{
    FAILOVER_TIME, FLAGS, client, expect_bytes, in_cluster, in_seeded_cluster, kill_and_keep_down,
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const METADATA_BYTES: u64 = 64 << 20;

pub(super) fn user(root: &Client, uid: u32) -> Client {
    root.acting_as(Credentials { uid, gid: uid, ..Credentials::default() })
}

pub(super) const fn fixed(size: usize) -> Scratch {
    Scratch { size_bytes: size as u64, evicts: false, idle_seconds: None }
}

const fn evicting(size: usize) -> Scratch {
    Scratch { evicts: true, ..fixed(size) }
}

pub(super) async fn start(
    client: &Client,
    path: &str,
    settings: Scratch,
) -> bb_client::Result<TreeInfo> {
    client.mkdir(path.as_bytes(), 0o777).await.expect("mkdir");
    client.start_scratch(path.as_bytes(), settings).await
}

pub(super) async fn put(client: &Client, path: &str, data: &[u8]) -> Result<(), i32> {
    let file = client.open(path.as_bytes(), FLAGS, 0o644).await.map_err(|error| error.errno())?;
    let written = file.pwrite(data, 0).await;
    let closed = file.close().await;
    written.and(closed).map_err(|error| error.errno())
}

/// `None` if the file does not exist.
async fn get(client: &Client, path: &str, len: usize) -> Option<Vec<u8>> {
    let file = match client.open(path.as_bytes(), libc::O_RDONLY, 0).await {
        Err(error) if error.errno() == libc::ENOENT => return None,
        opened => opened.expect("opened"),
    };
    let mut data = vec![0; len + 1];
    let count = file.pread(&mut data, 0).await.expect("read");
    file.close().await.expect("closed");
    data.truncate(count);
    Some(data)
}

async fn used(client: &Client, path: &str) -> usize {
    let space = client.statvfs(path.as_bytes()).await.expect("statvfs");
    usize::try_from((space.blocks - space.free) * space.block_bytes).expect("small")
}

async fn exists(client: &Client, path: &str) -> bool {
    client.lookup(Place::Path(path.as_bytes())).await.is_ok()
}

fn has_files_below(world: &World, directory: &str) -> bool {
    world.bfs.files().keys().any(|path| path.starts_with(directory.as_bytes()))
}

#[test]
fn size_binds_all_writers_and_a_removal_frees_it() {
    in_cluster(4, |world| async move {
        let processes = join_all((0..3).map(|_| client(&world))).await;
        let root = &processes[0].client;
        start(root, "/s", fixed(2 * MIB)).await.expect("started");
        let fill = async |writer: usize| {
            for number in 0.. {
                let path = format!("/s/{writer}.{number}");
                if let Err(errno) =
                    put(&processes[writer].client, &path, &contents(100 * KIB, 1)).await
                {
                    return assert_eq!(errno, libc::ENOSPC);
                }
                assert!(number < 20, "the size does not bind");
            }
        };
        let began = world.rt.now();
        join_all((0..3).map(fill)).await;
        assert!(world.rt.now().since(began) < Duration::from_secs(5), "a writer has waited");
        let full = used(root, "/s").await;
        assert!((2 * MIB - 300 * KIB..=2 * MIB).contains(&full), "{full}");

        for entry in root.readdir(b"/s").await.expect("listed") {
            root.unlink(&[b"/s/", &entry.name[..]].concat()).await.expect("removed");
        }
        assert_eq!(put(root, "/s/whole", &contents(2 * MIB, 2)).await, Ok(()));
        assert_eq!(
            put(root, "/s/whole", &contents(MIB, 3)).await,
            Ok(()),
            "an overwrite needs no room"
        );
        // A shell checks the write, but not the close.
        root.mkdir(b"/s/own", 0o755).await.expect("mkdir");
        for path in ["/s/tiny", "/s/own/tiny"] {
            let file = root.open(path.as_bytes(), FLAGS, 0o644).await.expect("created");
            assert_eq!(
                file.pwrite(b"x", 0).await.map_err(|error| error.errno()),
                Err(libc::ENOSPC)
            );
            drop(file.close().await);
        }
        let refusal = root.start_scratch(b"/s", fixed(MIB)).await.expect_err("too small");
        assert_eq!(refusal.errno(), libc::EINVAL);
        root.start_scratch(b"/s", fixed(3 * MIB)).await.expect("grown");
        assert_eq!(put(root, "/s/more", &contents(MIB / 2, 2)).await, Ok(()));
    });
}

#[test]
fn files_survive_a_full_buffer_and_a_power_cut_without_reaching_the_backing_file_system() {
    in_small_cluster(METADATA_BYTES, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        let tree = start(root, "/s", fixed(8 * MIB)).await.expect("started");
        root.mkdir(b"/s/sub", 0o755).await.expect("mkdir");
        let files = [("/s/large", 5 * MIB), ("/s/sub/small", 900)];
        for (path, len) in files {
            put(root, path, &contents(len, 1)).await.expect("written");
        }
        for number in 0..16 {
            put(root, &format!("/output{number}"), &contents(CAPACITY / 8, 2))
                .await
                .expect("written");
        }
        let file = root.open(b"/s/large", FLAGS, 0).await.expect("opened");
        let sync = async { file.start(Residency::Sync, 0, 0, 0).await?.wait(|_| ()).await };
        assert_eq!(sync.await.expect_err("refused").errno(), libc::EOPNOTSUPP);
        file.close().await.expect("closed");
        assert_eq!(root.end_tree(b"/s").await.expect_err("refused").errno(), libc::EINVAL);

        world.machines.iter().for_each(|machine| machine.cut_power());
        assert!(world.wait_until_healthy(FAILOVER_TIME * 10).await);
        world.rt.sleep(Duration::from_secs(400)).await;
        kill_and_keep_down(&world.machines[1]);
        for (path, len) in files {
            expect_bytes(&world, path.as_bytes(), &contents(len, 1)).await;
        }
        assert!(!has_files_below(&world, "/s/"));
        assert_eq!(put(root, "/s/beyond", &contents(4 * MIB, 1)).await, Err(libc::ENOSPC));

        root.discard_scratch(tree).await.expect("discarded");
        assert_eq!(root.readdir(b"/s").await.expect("listed").len(), 0);
        assert!(!has_files_below(&world, "/s/"));
        let held = async || {
            total(root, |node| node.engine.as_ref().map_or(0, |all| all.scratch_bytes)).await
        };
        settle(&world, "the data leaves the buffer", async || held().await == 0).await;
    });
}

#[test]
fn eviction_takes_the_least_recently_read_closed_files() {
    in_cluster(4, |world| async move {
        let (writer, reader) = join(client(&world), client(&world)).await;
        start(&writer.client, "/kv", evicting(2 * MIB)).await.expect("started");
        let data = contents(100 * KIB, 1);
        for name in ["/kv/open", "/kv/hot"] {
            put(&writer.client, name, &data).await.expect("written");
        }
        let open = reader.client.open(b"/kv/open", libc::O_RDONLY, 0).await.expect("opened");
        for number in 0..60 {
            assert_eq!(put(&writer.client, &format!("/kv/{number}"), &data).await, Ok(()));
            assert!(get(&reader.client, "/kv/hot", data.len()).await.is_some(), "{number}");
            world.rt.sleep(Duration::from_secs(1)).await;
        }
        assert!(exists(&reader.client, "/kv/open").await);
        open.close().await.expect("closed");
        for number in 0..60 {
            let is_there = exists(&reader.client, &format!("/kv/{number}")).await;
            assert!(is_there == (number >= 48) || (40..48).contains(&number), "{number}");
        }
        assert!(used(&writer.client, "/kv").await <= 2 * MIB);
        assert_eq!(put(&writer.client, "/kv/huge", &contents(3 * MIB, 1)).await, Err(libc::ENOSPC));
    });
}

#[test]
fn files_vanish_after_their_idle_time() {
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        start(root, "/kv", Scratch { idle_seconds: Some(100), ..evicting(MIB) })
            .await
            .expect("started");
        for name in ["/kv/idle", "/kv/read"] {
            put(root, name, b"data").await.expect("written");
        }
        for round in 0..4 {
            world.rt.sleep(Duration::from_secs(45)).await;
            assert!(get(root, "/kv/read", 4).await.is_some());
            assert!(exists(root, "/kv/idle").await == (round < 2) || round == 2, "{round}");
        }
    });
}

/// Writers store entries under temporary names, as LMCache does, while a server fails and returns.
fn churn(seed: u64) {
    const SIZE: usize = 2 * MIB;
    const ENTRIES: u64 = 200;
    in_seeded_cluster(seed, 4, 0, 1, |world| async move {
        let processes = join_all((0..3).map(|_| client(&world))).await;
        start(&processes[0].client, "/kv", evicting(SIZE)).await.expect("started");
        let entry = |number: u64| {
            let salt = usize::try_from(number).expect("small");
            contents([700, 30 * KIB, 280 * KIB][salt % 3], salt)
        };
        let begun = Cell::new(0);
        let stored = Cell::new(0);
        let hits = Cell::new(0);
        let store = async |writer: &Client| {
            while begun.get() < ENTRIES {
                let number = begun.replace(begun.get() + 1);
                let temporary = format!("/kv/{number}.tmp");
                assert_eq!(put(writer, &temporary, &entry(number)).await, Ok(()), "seed {seed}");
                let renamed = writer
                    .rename(temporary.as_bytes(), format!("/kv/{number}").as_bytes(), 0)
                    .await;
                // The other writer can fill the directory while this one waits for a failover.
                assert!(
                    renamed.is_ok() || renamed.is_err_and(|error| error.errno() == libc::ENOENT)
                );
                stored.update(|count| count + 1);
                world.sleep_up_to(Duration::from_millis(200)).await;
            }
        };
        let load = async {
            while stored.get() < ENTRIES {
                let number = begun.get().saturating_sub(world.draw(30));
                let expected = entry(number);
                if let Some(data) =
                    get(&processes[2].client, &format!("/kv/{number}"), expected.len()).await
                {
                    assert!(
                        data == expected,
                        "seed {seed}: entry {number} has {} bytes",
                        data.len()
                    );
                    hits.update(|count| count + 1);
                }
                world.sleep_up_to(Duration::from_millis(100)).await;
            }
        };
        let fail = async {
            world.sleep_up_to(Duration::from_secs(6)).await;
            let machine = world.choose(world.machines.clone(), 1).remove(0);
            kill_and_keep_down(&machine);
            world.sleep_up_to(FAILOVER_TIME * 2).await;
            machine.auto_restart.set(true);
            machine.start();
        };
        join(join(store(&processes[0].client), store(&processes[1].client)), join(load, fail))
            .await;
        assert!(hits.get() > 20, "seed {seed}: {} hits", hits.get());
        let client = &processes[2].client;
        let mut bytes = 0;
        for found in client.readdir(b"/kv").await.expect("listed") {
            let path = [b"/kv/", &found.name[..]].concat();
            bytes += client.lookup(Place::Path(&path)).await.map_or(0, |file| file.attributes.size);
        }
        assert!((SIZE as u64 / 2..=SIZE as u64).contains(&bytes), "seed {seed}: {bytes}");
        assert!(!has_files_below(&world, "/kv/"));
    });
}

#[test]
fn readers_get_whole_files_while_writers_evict_through_a_failover() {
    (1..4).for_each(churn);
}

/// The registry exceeds one reply, so the node fetches it in parts.
#[test]
fn restarted_node_learns_of_many_scratch_directories() {
    const COUNT: usize = 600;
    in_cluster(4, |world| async move {
        let process = client(&world).await;
        let root = &process.client;
        root.change_cluster(bb_cluster::Command::annex(bb_cluster::AnnexChange::KeepShare(90)))
            .await
            .expect("set");
        let mut parent = String::new();
        for _ in 0..2 {
            parent = format!("{parent}/{}", "d".repeat(240));
            root.mkdir(parent.as_bytes(), 0o755).await.expect("mkdir");
        }
        let absent = &world.machines[3];
        kill_and_keep_down(absent);
        world.rt.sleep(FAILOVER_TIME).await;
        let settings = Scratch { size_bytes: BYTES_MIN, ..Scratch::default() };
        let start = async |number| {
            start(root, &format!("{parent}/{number}"), settings).await.expect("started");
        };
        stream::iter(0..COUNT).for_each_concurrent(16, start).await;
        assert!(absent.start_until_serving(FAILOVER_TIME * 5).await);
        assert!(world.wait_until_healthy(FAILOVER_TIME * 10).await);
        for node in world.nodes() {
            assert_eq!(node.context().shared.annex().trees.len(), COUNT);
        }
        assert_eq!(root.scratch_directories().await.expect("listed").len(), COUNT);
        assert_eq!(root.trees().await.expect("listed"), []);
        let space = root.statvfs(format!("{parent}/7").as_bytes()).await.expect("statvfs");
        assert_eq!(space.blocks * space.block_bytes, BYTES_MIN);
    });
}
