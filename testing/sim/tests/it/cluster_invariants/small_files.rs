//! The log writes that small files cost, and the races of their removal.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, Place};
use bb_proto::engine::{Flush, FlushProgress};
use bb_proto::meta::{decode, encode};
use bb_proto::{Kind, ServiceClass};
use bb_runtime::Executor;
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

/// The log writes of all servers for one call on each of the files, and for the cleanup.
async fn log_writes(world: &World, call: impl AsyncFn(&[u8])) -> u64 {
    let total = || world.nodes().iter().map(|node| node.context().log.stats().groups).sum::<u64>();
    let before = total();
    for n in 0..FILES {
        call(format!("/f{n}").as_bytes()).await;
    }
    world.rt.sleep(CLEANUP_TIME).await;
    let busy = total();
    // The cluster clock is logged too.
    world.rt.sleep(CLEANUP_TIME).await;
    (busy - before).saturating_sub(total() - busy)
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
fn prestage_that_fits_only_without_parity_is_refused_at_once() {
    simulate(async |world, client| {
        let map = world.map().expect("a map");
        let raw_bytes: u64 = map.devices.iter().map(|device| device.capacity_bytes).sum();
        let file = client.open(b"/f", FLAGS, 0o644).await.expect("created");
        file.truncate(raw_bytes * 3 / 4).await.expect("extended");
        let prestage = file.start(bb_proto::meta::Residency::Prestage, 0, 0, 0).await;
        let error = prestage.expect("queued").wait(|_| ()).await.expect_err("refused");
        assert!(error.to_string().contains("without its parity"), "{error}");
    });
}
