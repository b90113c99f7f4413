//! Appends (invariant 20).

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, File};
use bb_proto::meta::{FileSize, FileState, OpOpen, Residency, decode, encode};
use bb_proto::{Kind, RegionIndex, ServiceClass};
use bb_server::partition::region::mutation::RegionId;
use bb_sim::world::{ClientProcess, World};
use bb_transport::{Address, Outgoing};

use super::{
    FAILOVER_TIME, FLAGS, REGION_BYTES, bytes_of, client, expect_bytes, home_of, in_cluster,
    kill_and_keep_down, primary, spread_file,
};

/// Longer than a session lease, and than the commit window.
const EXPIRY_TIME: Duration = Duration::from_secs(150);
const RECORDS: u8 = 40;

async fn appender(client: &Client, path: &[u8]) -> File {
    client.open(path, FLAGS | libc::O_APPEND, 0o644).await.expect("opens")
}

/// A record without zeros that starts with its writer and its number. Some are inline.
fn record(writer: u8, number: u8) -> Vec<u8> {
    let len = [100, 9_000, 40_000, 150_000][usize::from(writer + number) % 4];
    [vec![writer + 1, number + 1], bytes_of(len, number.into())].concat()
}

/// Reads on from `at`, and checks that only each writer's next records follow.
async fn follow(log: &File, at: &mut u64, counts: &mut [u8]) {
    let mut bytes = vec![0; usize::try_from(log.size().await.expect("stat") - *at).expect("small")];
    assert_eq!(log.pread(&mut bytes, *at).await.expect("reads"), bytes.len());
    *at += bytes.len() as u64;
    let mut rest = &bytes[..];
    while let Some(first) = rest.first() {
        let writer = first.checked_sub(1).expect("no reserved space");
        let count = &mut counts[usize::from(writer)];
        rest = rest.strip_prefix(&record(writer, *count)[..]).expect("a whole record");
        *count += 1;
    }
}

#[test]
fn invariant_20_reader_sees_whole_appends_despite_crashes_and_syncs() {
    in_cluster(4, async |world| {
        let reader = client(&world).await;
        let log = appender(&reader.client, b"/log").await;
        let mut writers = Vec::new();
        for writer in 0..4 {
            let (process, world) = (client(&world).await, world.clone());
            let client = process.client.clone();
            let work = process.rt.spawn(async move {
                let file = appender(&client, b"/log").await;
                for number in 0..RECORDS {
                    file.pwrite(&record(writer, number), 0).await.expect("appends");
                    if number % 3 == 0 {
                        file.fsync().await.expect("fsync");
                    }
                    world.sleep_up_to(Duration::from_millis(20)).await;
                }
                file.close().await.expect("closes");
            });
            writers.push((process, work));
        }
        let (mut at, mut counts, mut crashes) = (0, [0; 4], 0);
        while !writers[1..].iter().all(|(_, work)| work.is_finished()) {
            follow(&log, &mut at, &mut counts).await;
            if at / REGION_BYTES > crashes {
                crashes += 1;
                world.kill_client(&writers[0].0);
                for step in [Residency::Sync, Residency::Purge] {
                    let started = log.start(step, 0, 0, 0).await.expect("starts");
                    started.wait(|_| {}).await.expect("completes");
                }
                world.machines.iter().for_each(|machine| machine.kill());
            }
            world.sleep_up_to(Duration::from_millis(10)).await;
        }
        follow(&log, &mut at, &mut counts).await;
        assert!(counts[0] < RECORDS && crashes > 1, "{counts:?}, {crashes} crashes");
        assert_eq!(counts[1..], [RECORDS; 3]);
    });
}

/// Starts an append of `data` that spans two regions, and kills the first region's primary when only
/// the head is committed. Returns the path, the earlier contents and the append's task.
async fn interrupt_split_append(
    world: &Rc<World>,
    writer: &ClientProcess,
    data: Vec<u8>,
) -> (Vec<u8>, Vec<u8>, bb_runtime::JoinHandle<()>) {
    let before = bytes_of(usize::try_from(REGION_BYTES).expect("small") - 1_000, 1);
    let (file, path) = spread_file(world, writer).await;
    let id = RegionId { fid: file.fid(), region: RegionIndex(0) };
    file.set_append(true);
    file.pwrite(&before, 0).await.expect("appends");
    file.fsync().await.expect("fsync");
    let (home, next) = (primary(world, home_of(id.fid, 0)), primary(world, home_of(id.fid, 1)));
    let mut served = home.node().expect("runs").partitions();
    let partition = served.find(|partition| partition.id() == home_of(id.fid, 0)).expect("serves");
    let work = writer.rt.spawn(async move {
        file.pwrite(&data, 0).await.expect("appends");
        file.close().await.expect("closes");
    });
    while partition.state().regions.get(id).expect("open").fragments().end() < REGION_BYTES {
        partition.changed().notified().await;
    }
    // The second region's primary loses the tail with its restart.
    next.kill();
    kill_and_keep_down(&home);
    (path, before, work)
}

#[test]
fn invariant_20_split_append_is_applied_once_after_a_failover() {
    for len in [5_000, 200_000] {
        in_cluster(5, async |world| {
            let (writer, data) = (client(&world).await, bytes_of(len, 2));
            let (path, before, work) = interrupt_split_append(&world, &writer, data.clone()).await;
            work.await.expect("completes");
            expect_bytes(&world, &path, &[before, data].concat()).await;
        });
    }
}

#[test]
fn invariant_20_split_append_of_a_dead_client_leaves_nothing() {
    for wait in [FAILOVER_TIME, EXPIRY_TIME] {
        in_cluster(5, async |world| {
            let writer = client(&world).await;
            let (path, before, _) =
                interrupt_split_append(&world, &writer, bytes_of(5_000, 2)).await;
            world.kill_client(&writer);
            world.rt.sleep(FAILOVER_TIME).await;
            // The end of a writer's session raises the size to the file's data.
            let idle = client(&world).await;
            let _never_closed = std::mem::ManuallyDrop::new(appender(&idle.client, &path).await);
            world.kill_client(&idle);
            world.rt.sleep(wait).await;
            expect_bytes(&world, &path, &before).await;
            let file = appender(&client(&world).await.client, &path).await;
            file.pwrite(b"later", 0).await.expect("appends");
            file.close().await.expect("closes");
            expect_bytes(&world, &path, &[&before[..], b"later"].concat()).await;
        });
    }
}

#[test]
fn invariant_20_append_follows_buffered_writes_truncates_and_reservations() {
    in_cluster(4, async |world| {
        let (one, two) = (client(&world).await, client(&world).await);
        let (file, path) = spread_file(&world, &one).await;
        let (near, far) = (appender(&one.client, &path).await, appender(&two.client, &path).await);
        let (first, large) = (bytes_of(1_500_000, 1), bytes_of(3_300_000, 2));
        file.pwrite(&first, 0).await.expect("writes");
        near.pwritev(&[&large[..7], &large[7..]], 0).await.expect("appends");
        far.pwrite(b"far", 0).await.expect("appends");
        far.fsync().await.expect("fsync");
        expect_bytes(&world, &path, &[&first[..], &large, b"far"].concat()).await;

        file.truncate(1_200_000).await.expect("truncates");
        far.pwrite(b"one", 0).await.expect("appends");
        assert_eq!(reserve(&world, &one, &file, 2).await, 1_200_003);
        far.pwrite(b"two", 0).await.expect("appends");
        far.close().await.expect("closes");
        expect_bytes(&world, &path, &[&first[..1_200_000], b"one\0\0two"].concat()).await;
    });
}

/// Reserves a range, which a client of protocol 21 may request.
async fn reserve(world: &World, process: &ClientProcess, file: &File, len: u64) -> u64 {
    let open: OpOpen = decode(&file.identity().to_bytes()).expect("decodes");
    let capability = open.reopen.expect("a proof").capability;
    let body = encode(&FileSize { capability, append: len, ..FileSize::default() });
    let home = home_of(file.fid(), 0);
    let request = Outgoing::new(Kind::FileSize, ServiceClass::Client, FAILOVER_TIME, body)
        .to(home.0, world.map().expect("a map").config(home).0);
    let address: Address = primary(world, home).address.clone();
    let reply = process.caller.call(&address, request).await.expect("reserves");
    decode::<FileState>(&reply.body).expect("decodes").append_at
}
