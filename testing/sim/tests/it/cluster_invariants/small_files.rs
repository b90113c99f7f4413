//! The log writes and BFS calls that small files cost, and the races of their removal.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, File, Place};
use bb_proto::engine::{Flush, FlushProgress};
use bb_proto::meta::{Residency, decode, encode};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::Executor;
use bb_sim::bfs::BfsFaults;
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{Machine, Setup, World};
use bb_transport::Outgoing;
use bb_transport::sim::SimNetConfig;
use futures_util::future::{join, join_all};

use super::{FLAGS, client};

const FILES: u64 = 100;
const DATA: &[u8] = &[7; 3_901];
/// Longer than the servers delay any cleanup after a close or an unlink.
const CLEANUP_TIME: Duration = Duration::from_secs(3);

/// Runs a test on four servers with one log each, after their grace period.
fn simulate(test: impl AsyncFnOnce(&Rc<World>, &Client)) {
    let executor = Executor::simulated(1);
    let rt = executor.rt();
    executor.block_on(async {
        let setup =
            Setup { shards: 1..=1, authenticates: false, ..Setup::draw(&rt, Scenario::NodesCalm) };
        let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(Duration::from_secs(90)).await;
        test(&world, &client(&world).await.client).await;
    });
}

/// Writes a file, and closes it as the mount does.
async fn create(client: &Client, path: &[u8], data: &[u8]) {
    let file = client.open(path, FLAGS, 0o644).await.expect("created");
    file.pwrite(data, 0).await.expect("written");
    file.write_back().await.expect("sent");
    file.close().await.expect("closed");
}

async fn read(client: &Client, path: &[u8]) -> bb_client::Result<Vec<u8>> {
    let file = client.open(path, libc::O_RDONLY, 0).await?;
    let mut bytes = vec![0; 2 * DATA.len()];
    let len = file.pread(&mut bytes, 0).await?;
    bytes.truncate(len);
    file.close().await.map(|()| bytes)
}

fn records(world: &World) -> usize {
    world.nodes().iter().flat_map(|node| node.partitions()).map(|p| p.state().files.len()).sum()
}

/// The rise of `total` for one call on each of the files, and for the cleanup.
async fn cost(world: &World, total: impl Fn() -> u64, call: impl AsyncFn(&[u8])) -> u64 {
    let before = total();
    for n in 0..FILES {
        call(format!("/f{n}").as_bytes()).await;
    }
    world.rt.sleep(CLEANUP_TIME).await;
    let busy = total();
    // An idle cluster logs its clock, and checks its file system.
    world.rt.sleep(CLEANUP_TIME).await;
    (busy - before).saturating_sub(total() - busy)
}

async fn log_writes(world: &World, call: impl AsyncFn(&[u8])) -> u64 {
    let total = || world.nodes().iter().map(|node| node.context().log.stats().groups).sum();
    cost(world, total, call).await
}

async fn run(client: &Client, path: &[u8], kind: Residency) -> bb_client::Result<()> {
    let file = client.open(path, libc::O_RDONLY, 0).await?;
    file.start(kind, 0, 0, 0).await?.wait(|_| ()).await?;
    file.close().await
}

/// The calls of `Bfs` for each file, in tenths, for the requests of a mount and of `bbctl`.
async fn bfs_calls(world: &World, client: &Client) -> [u64; 7] {
    let client = &client.with_xattr_names();
    let directory = client.mkdir_at(Place::Path(b"/d"), 0o777).await.expect("made").handle;
    let create = async |path: &[u8]| {
        let place = Place::Name(&directory, &path[1..]);
        client.lookup(place).await.expect_err("missing");
        let (file, _) = client.open_at(place, FLAGS, 0o644).await.expect("created");
        file.pwrite(DATA, 0).await.expect("written");
        file.close().await.expect("closed");
    };
    let stat = async |path: &[u8]| {
        client.lookup(Place::Name(&directory, &path[1..])).await.expect("found");
    };
    let read = async |path: &[u8]| {
        let found = client.lookup_to_read(Place::Name(&directory, &path[1..])).await;
        let file = found.expect("found").1.expect("open");
        assert_eq!(file.pread(&mut [0; DATA.len()], 0).await.expect("read"), DATA.len());
        file.close().await.expect("closed");
    };
    let unlink = async |path: &[u8]| {
        client.unlink_at(Place::Name(&directory, &path[1..])).await.expect("unlinked");
    };
    let total = || world.bfs.counts().calls;
    let operate = async |kind| {
        let call =
            async |path: &[u8]| run(client, &[b"/d", path].concat(), kind).await.expect("ran");
        cost(world, total, call).await
    };
    let counts = [
        cost(world, total, create).await,
        cost(world, total, stat).await,
        cost(world, total, read).await,
        operate(Residency::Sync).await,
        operate(Residency::Purge).await,
        operate(Residency::Prestage).await,
        cost(world, total, unlink).await,
    ];
    counts.map(|calls| calls * 10 / FILES)
}

/// `operations_stay_within_their_system_calls` bounds the cost of each call for every identity method.
#[test]
fn small_files_take_few_calls_on_the_file_system_beside_trees() {
    // Create, stat, read, sync, purge, prestage and unlink. The simulator takes separate calls to
    // list a file's attributes, and to open it at its lookup. The first read after a write also
    // refreshes the access time.
    const BOUNDS: [(&str, [u64; 7]); 3] = [
        ("no tree", [53, 23, 53, 83, 23, 43, 43]),
        // A symbolic link in an absolute path could lead into the tree.
        ("write-back", [53, 23, 53, 103, 43, 63, 43]),
        // The changes in one directory share the search for its tree.
        ("cached", [55, 23, 53, 83, 23, 43, 45]),
    ];
    for (tree, bounds) in BOUNDS {
        simulate(async |world, client| {
            client.mkdir(b"/t", 0o777).await.expect("made");
            match tree {
                "write-back" => drop(client.write_back_tree(b"/t").await.expect("started")),
                "cached" => drop(client.cache_tree(b"/t").await.expect("started")),
                _ => {}
            }
            world.rt.sleep(Duration::from_secs(30)).await;
            let counts = bfs_calls(world, client).await;
            println!("{tree}: {counts:?}");
            assert!(
                counts.iter().zip(bounds).all(|(count, max)| *count <= max),
                "{tree}: {counts:?}"
            );
        });
    }
}

/// A lookup does not test for a restore, and a job starts on the strength of an earlier check.
#[test]
fn invariant_11_unnoticed_restore_or_unmount_destroys_nothing() {
    simulate(async |world, client| {
        let mount = &client.with_xattr_names();
        for (is_restore, action) in [true, false]
            .into_iter()
            .flat_map(|is_restore| (0..7).map(move |action| (is_restore, action)))
        {
            let case = format!("restore: {is_restore}, action {action}");
            let set_fault = |is_on: bool| match is_restore {
                true => world.bfs.set_replaced(is_on),
                false => world.bfs.set_mounted(!is_on),
            };
            create(client, b"/clean", DATA).await;
            run(client, b"/clean", Residency::Sync).await.expect("synced");
            create(client, b"/dirty", DATA).await;
            let clean = client.open(b"/clean", libc::O_RDWR, 0).await.expect("opened");
            let dirty = client.open(b"/dirty", libc::O_RDWR, 0).await.expect("opened");
            let original = mount.lookup(Place::Path(b"/dirty")).await.expect("found").handle;
            let backing = world.bfs.files();
            let operate = async |file: &File, kind| {
                file.start(kind, 0, 0, 0).await?.wait(|_| ()).await.map(drop)
            };

            set_fault(true);
            if is_restore {
                let restored =
                    mount.lookup(Place::Path(b"/dirty")).await.expect("unnoticed").handle;
                assert_ne!(restored.fid(), original.fid());
            }
            let result = match action {
                0 => operate(&dirty, Residency::Sync).await,
                1 => operate(&clean, Residency::Purge).await,
                2 => operate(&dirty, Residency::PurgeDirty).await,
                3 => mount.unlink_at(Place::Path(b"/dirty")).await,
                4 => mount.rename(b"/clean", b"/dirty", 0).await,
                5 => mount.truncate_at(Place::Path(b"/dirty"), 0).await,
                _ => read(mount, b"/dirty").await.map(drop),
            };
            assert!(result.is_err(), "{case}");
            set_fault(false);
            world.rt.sleep(Duration::from_secs(60)).await;

            let held = async |file: &File| file.fragment_statistics().await.expect("known").bytes;
            let clean_bytes = held(&clean).await.expect("counted");
            assert_eq!(clean_bytes.clean + clean_bytes.deletable, DATA.len() as u64, "{case}");
            assert_eq!(held(&dirty).await.expect("counted").dirty, DATA.len() as u64, "{case}");
            assert!(world.bfs.files() == backing, "{case}");
            for (path, file) in [(b"/clean", clean), (b"/dirty", dirty)] {
                assert_eq!(read(client, path).await.expect("read"), DATA, "{case}");
                file.close().await.expect("closed");
                client.unlink(path).await.expect("unlinked");
            }
        }
    });
}

#[test]
fn small_files_take_few_log_writes() {
    simulate(async |world, client| {
        let set_time = async |path: &[u8]| client.utimens(path, None, Some(5)).await.expect("set");
        let unlink = async |path: &[u8]| client.unlink(path).await.expect("unlinked");
        let untar = async |path: &[u8]| {
            let file = client.open(path, FLAGS | libc::O_EXCL, 0o644).await.expect("created");
            file.pwrite(DATA, 0).await.expect("written");
            set_time(path).await;
            file.close().await.expect("closed");
        };
        let read_twice = async |path: &[u8]| {
            world.bfs.external_write(path, DATA).expect("written");
            for _ in 0..2 {
                assert_eq!(read(client, path).await.expect("read"), DATA);
                world.rt.sleep(Duration::from_millis(10)).await;
            }
        };
        let counts = [
            ("create", log_writes(world, async |path| create(client, path, DATA).await).await, 220),
            ("utimens", log_writes(world, set_time).await, 220),
            ("unlink", log_writes(world, unlink).await, 350),
            ("untar", log_writes(world, untar).await, 660),
            ("unlink", log_writes(world, unlink).await, 350),
            ("read twice", log_writes(world, read_twice).await, 270),
        ];
        println!("log writes for {FILES} files, with their bounds: {counts:?}");
        assert!(counts.iter().all(|(_, writes, max)| writes <= max), "{counts:?}");
        assert_eq!(records(world), 0);
    });
}

#[test]
fn record_that_awaits_its_eviction_hides_no_direct_change() {
    simulate(async |world, client| {
        for len in [100, 3_000, 10, 0, 50] {
            world.bfs.external_write(b"/f", &DATA[..len]).expect("written");
            if len >= 50 {
                assert_eq!(client.stat(b"/f").await.expect("found").size, len as u64);
            }
            assert_eq!(read(client, b"/f").await.expect("read"), DATA[..len]);
            world.rt.sleep(Duration::from_millis(100)).await;
            assert_eq!(records(world), 1);
        }
        create(client, b"/f", DATA).await;
        world.rt.sleep(CLEANUP_TIME).await;
        assert_eq!(read(client, b"/f").await.expect("read"), DATA);
    });
}

#[test]
fn flush_right_after_unlinks_reports_no_failure() {
    simulate(async |world, client| {
        let admin = super::client(world).await;
        let paths = [b"/a", b"/b", b"/c", b"/d"];
        join_all(paths.map(|path| create(client, path, DATA))).await;
        for path in paths {
            client.unlink(path).await.expect("unlinked");
        }
        assert!(records(world) > 0, "some drops are pending");
        let flush = async |machine: &Rc<Machine>| -> FlushProgress {
            let body = encode(&Flush { id: 1 });
            let request = Outgoing::new(Kind::Flush, ServiceClass::Client, CLEANUP_TIME, body);
            let reply = admin.caller.call(&machine.address, request).await.expect("a reply");
            decode(&reply.body).expect("decoded")
        };
        join_all(world.machines.iter().map(flush)).await;
        world.rt.sleep(CLEANUP_TIME).await;
        for progress in join_all(world.machines.iter().map(flush)).await {
            assert!(progress.ended && progress.failed_files == 0, "{progress:?}");
        }
    });
}

#[test]
fn invariant_8_stat_or_open_that_races_with_a_removal_never_sees_an_empty_file() {
    simulate(async |world, client| {
        let (calm, reader) = (world.net.config(), super::client(world).await);
        let size = async |call: u32| match call % 3 {
            0 => reader.client.stat(b"/f").await.map(|found| found.size),
            1 => reader.client.lookup(Place::Path(b"/f")).await.map(|found| found.attributes.size),
            _ => read(&reader.client, b"/f").await.map(|bytes| bytes.len() as u64),
        };
        for round in 0..48 {
            let replaces = round % 2 == 0;
            create(client, b"/f", DATA).await;
            create(client, b"/new", &DATA[..9]).await;
            // The removal overtakes some requests for the file's record.
            let late_max = Duration::from_millis(500);
            world.net.set_config(SimNetConfig { late_ppm: 200_000, late_max, ..calm });
            let remove = async {
                world.rt.sleep(Duration::from_millis(50)).await;
                world.net.set_config(calm.clone());
                match replaces {
                    true => client.rename(b"/new", b"/f", 0).await.expect("renamed"),
                    false => client.unlink(b"/f").await.expect("unlinked"),
                }
            };
            let after = if replaces { Ok(9) } else { Err(libc::ENOENT) };
            for seen in join(join_all((0..6).map(|_| size(round))), remove).await.0 {
                let seen = seen.map_err(|error| error.errno());
                assert!(seen == Ok(DATA.len() as u64) || seen == after, "round {round}: {seen:?}");
            }
            world.rt.sleep(late_max).await;
        }
    });
}

/// A stat of a file with several links takes their count from a later call than its lookup.
#[test]
fn stat_that_shows_an_unlink_also_shows_the_chmod_before_it() {
    simulate(async |world, client| {
        let reader = super::client(world).await;
        let hang_max = Duration::from_millis(500);
        for round in 0..20 {
            create(client, b"/f", DATA).await;
            client.link(Place::Path(b"/f"), Place::Path(b"/other")).await.expect("linked");
            // An open file gets a hidden link.
            let open = match round % 2 {
                0 => Some(client.open(b"/f", libc::O_RDONLY, 0).await.expect("opened")),
                _ => None,
            };
            world.bfs.set_faults(BfsFaults { hang_ppm: 500_000, hang_max, ..BfsFaults::default() });
            let change = async {
                world.rt.sleep(Duration::from_millis(50)).await;
                world.bfs.set_faults(BfsFaults::default());
                client.chmod(b"/f", 0o600).await.expect("changed");
                client.unlink(b"/other").await.expect("unlinked");
            };
            for seen in join(join_all((0..6).map(|_| reader.client.stat(b"/f"))), change).await.0 {
                let seen = seen.expect("found");
                assert!(seen.links > 1 || seen.mode & 0o777 == 0o600, "round {round}: {seen:?}");
            }
            if let Some(file) = open {
                file.close().await.expect("closed");
            }
            client.unlink(b"/f").await.expect("unlinked");
        }
    });
}

/// Two processes use one lock file, and the second removes it before the creator's open is known.
#[test]
fn invariant_8_create_that_an_unlink_overtakes_gets_the_deleted_file() {
    simulate(async |world, client| {
        let (calm, other) = (world.net.config(), super::client(world).await);
        let mut overtaken = 0;
        for _ in 0..60 {
            let late_max = Duration::from_millis(500);
            world.net.set_config(SimNetConfig { late_ppm: 300_000, late_max, ..calm });
            let open = async { (client.open(b"/f", FLAGS, 0o644).await, world.rt.now()) };
            let remove = async {
                world.rt.sleep(Duration::from_millis(50)).await;
                world.net.set_config(calm.clone());
                while read(&other.client, b"/f").await.is_err() {}
                other.client.unlink(b"/f").await.expect("unlinked");
                world.rt.now()
            };
            let ((file, opened), removed) = join(open, remove).await;
            overtaken += u32::from(opened > removed);
            let (file, mut bytes) = (file.expect("created"), vec![0; DATA.len()]);
            file.pwrite(DATA, 0).await.expect("written");
            file.fsync().await.expect("durable");
            file.pread(&mut bytes, 0).await.expect("read");
            assert_eq!(bytes, DATA);
            file.close().await.expect("closed");
            world.rt.sleep(CLEANUP_TIME).await;
            assert_eq!(records(world), 0);
        }
        assert!(overtaken > 0, "{overtaken}");
    });
}

#[test]
fn lookup_that_opens_its_file_describes_it_alike_and_holds_off_writers() {
    simulate(async |world, client| {
        let reader = super::client(world).await;
        let reader = &reader.client;
        // With a cache, the tree would lend the file instead.
        reader.set_tree_cache(bb_client::TreeCache::new(0));
        client.mkdir(b"/t", 0o777).await.expect("made");
        client.write_back_tree(b"/t").await.expect("started");
        world.rt.sleep(Duration::from_secs(30)).await;
        client.mkdir(b"/d", 0o777).await.expect("made");
        for directory in ["/d", "/t"] {
            let path = format!("{directory}/f").into_bytes();
            create(client, &path, DATA).await;
            client.truncate(&path, 900_000).await.expect("extended");
            let directory = reader.lookup(Place::Path(directory.as_bytes())).await.expect("found");
            let place = Place::Name(&directory.handle, b"f");
            let plain = reader.lookup(place).await.expect("found");
            let began = world.rt.now();
            let (entry, file) = reader.lookup_to_read(place).await.expect("found");
            assert_eq!(entry.attributes, plain.attributes);
            let file = file.expect("the file is open");
            let opened_at = world.rt.now();
            let mut bytes = vec![0; DATA.len()];
            file.pread(&mut bytes, 0).await.expect("read");
            assert!(bytes == DATA && world.rt.now() == opened_at, "the read needs no request");
            let writer = client.open(&path, libc::O_WRONLY, 0).await.expect("opened");
            assert!(world.rt.now().since(began) >= bb_proto::meta::WRITER_HOLD);
            assert!(reader.lookup_to_read(place).await.expect("found").1.is_none());
            writer.close().await.expect("closed");
            file.close().await.expect("closed");
            client.unlink(&path).await.expect("unlinked");
        }
        world.rt.sleep(CLEANUP_TIME).await;
        assert_eq!(records(world), 0);
    });
}

#[test]
fn invariant_8_unlink_whose_result_is_lost_is_not_repeated() {
    for is_restored in [false, true] {
        simulate(async |world, client| {
            create(client, b"/f", DATA).await;
            // The directory is then not flushed again for 100 ms.
            create(client, b"/first", DATA).await;
            client.unlink(b"/first").await.expect("unlinked");
            world.rt.sleep(Duration::from_millis(30)).await;
            client.unlink(b"/f").await.expect("unlinked");
            world.machines.iter().for_each(|machine| machine.kill());
            if is_restored {
                world.bfs.lose_unflushed_names();
            }
            world.rt.sleep(Duration::from_secs(180)).await;
            // A program could have written the restored file by now.
            assert_eq!(read(client, b"/f").await.ok(), is_restored.then(|| DATA.to_vec()));
            assert_eq!(records(world), usize::from(is_restored));
        });
    }
}

#[test]
fn prestage_larger_than_the_buffer_is_refused_at_once() {
    simulate(async |world, client| {
        let map = world.map().expect("a map");
        let raw_bytes: u64 = map.devices.iter().map(|device| device.capacity_bytes).sum();
        let file = client.open(b"/f", FLAGS, 0o644).await.expect("created");
        file.truncate(raw_bytes + 1).await.expect("extended");
        let prestage = file.start(Residency::Prestage, 0, 0, 0).await;
        let error = prestage.expect("queued").wait(|_| ()).await.expect_err("refused");
        assert!(error.to_string().contains("the whole buffer holds"), "{error}");
    });
}
