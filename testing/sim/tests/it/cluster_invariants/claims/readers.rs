//! Read-only opens, with a cache above them as on a mount (invariant 28).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bb_client::{File, O_CLOSE_TO_OPEN};
use bb_proto::{Kind, PartitionId};
use bb_sim::world::World;
use bb_transport::Address;
use futures_util::future::{Either, select};

use super::super::{FAILOVER_TIME, REGION_BYTES, home_of, primary};
use super::page_cache::Mapping;
use super::{LONG_PAUSE, Outcome, PATH, Process, ensure, failed, in_job, read, seeds, within};

/// The longest delay that a dead reader may cause: its term, and one repetition of the write's want.
const LEASE: Duration = Duration::from_secs(4);
const FILE_BYTES: u64 = 3 * REGION_BYTES;

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a small file")
}

async fn write(file: &File, data: &[u8], offset: u64) -> Outcome {
    file.pwrite(data, offset).await.map(drop).map_err(failed)
}

async fn expect(mapping: &Mapping, offset: u64, expected: u8) -> Outcome {
    let byte = mapping.load(offset).await?;
    ensure(byte == expected, || format!("the page has {byte} at {offset}, not {expected}"))
}

/// A file whose only byte is 1, and a reader that has cached it and has been idle since.
async fn cached_file(
    world: &World,
    writer: &Process,
    reader: &Process,
) -> Result<Rc<Mapping>, String> {
    let file = writer.open(PATH).await;
    write(&file, &[1], 0).await?;
    file.close().await.map_err(failed)?;
    let mapping = Mapping::new(&reader.process.rt, reader.open_for_reading(PATH).await);
    expect(&mapping, 0, 1).await?;
    world.rt.sleep(Duration::from_secs(2)).await;
    Ok(mapping)
}

/// The reader checks each change at once, without an fsync.
fn follow_a_writer(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let mapping = cached_file(&world, &writer, &reader).await?;
        let file = writer.open(PATH).await;
        let mut model = vec![1];
        writer.tap.commit_delay_max.set(Duration::from_millis(50));
        let mut offsets = vec![0];
        for byte in 2..20 {
            if byte == 10 && seed % 2 == 1 {
                primary(&world, home_of(file.fid(), 0)).take_out();
            }
            let end = model.len() as u64;
            let offset =
                [0, end, world.rt.random_below(FILE_BYTES)][index(world.rt.random_below(3))];
            if world.rt.random_below(8) == 0 {
                model.resize(index(offset), 0);
                file.truncate(offset).await.map_err(failed)?;
            } else {
                let len = [10, 100_000, REGION_BYTES][index(world.rt.random_below(3))];
                let range = index(offset)..index(offset + len);
                model.resize(model.len().max(range.end), 0);
                model[range.clone()].fill(byte);
                write(&file, &model[range], offset).await?;
                offsets.extend([offset, offset + len - 1]);
            }
            for offset in offsets.iter().filter(|offset| index(**offset) < model.len()) {
                expect(&mapping, *offset, model[index(*offset)]).await?;
            }
            let size = mapping.file.size().await.map_err(failed)?;
            ensure(index(size) == model.len(), || format!("change {byte} left the size {size}"))?;
            world.rt.sleep(Duration::from_millis(world.rt.random_below(1_500))).await;
        }
        Ok(())
    })
}

#[test]
fn invariant_28_reader_sees_each_write_that_has_returned() {
    assert_eq!(seeds(6).try_for_each(follow_a_writer), Ok(()));
}

#[test]
fn invariant_28_idle_readers_keep_their_pages_with_one_watch_per_partition() {
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let mut mappings = Vec::new();
        for number in 0..100 {
            let path = format!("/job/{number}").into_bytes();
            let file = writer.open(&path).await;
            write(&file, &[1], 0).await?;
            file.close().await.map_err(failed)?;
            mappings.push(Mapping::new(&world.rt, reader.open_for_reading(&path).await));
            expect(&mappings[number], 0, 1).await?;
        }
        world.rt.sleep(Duration::from_secs(2)).await;
        let before = reader.tap.count(Kind::ReadersWatch);
        world.rt.sleep(Duration::from_secs(30)).await;
        let watches = reader.tap.count(Kind::ReadersWatch) - before;
        ensure(watches <= 8 * 41, || format!("{watches} watches for 8 partitions"))?;
        assert_eq!(reader.tap.count(Kind::Claim) + reader.tap.count(Kind::ClaimWatch), 0);
        let file = writer.open(b"/job/7").await;
        within(&world, Duration::from_millis(100), write(&file, &[2], 0)).await?;
        for (number, mapping) in mappings.iter().enumerate() {
            expect(mapping, 0, if number == 7 { 2 } else { 1 }).await?;
        }
        assert_eq!(mappings.iter().map(|mapping| mapping.fills.get()).sum::<u32>(), 101);
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn invariant_28_closed_reader_costs_no_request_and_delays_no_writer() {
    let outcome = in_job(0, async |world| {
        let process = Process::start(&world).await;
        for byte in 1..4 {
            let file = process.open(PATH).await;
            write(&file, &[byte], 0).await?;
            file.close().await.map_err(failed)?;
            let file = process.open_for_reading(PATH).await;
            assert_eq!(read(&file, 0, 10).await?, [byte]);
            file.close().await.map_err(failed)?;
            world.rt.sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(process.tap.count(Kind::Claim) + process.tap.count(Kind::ReadersWatch), 0);
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

/// The reader runs, but cannot renew its claims.
pub(super) fn cut_off_a_reader(seed: u64) -> Outcome {
    in_job(seed * 3, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let mapping = cached_file(&world, &writer, &reader).await?;
        reader.tap.is_muted.set(true);
        world.rt.sleep(Duration::from_secs(1)).await;
        let file = writer.open(PATH).await;
        within(&world, LEASE, write(&file, &[2], 0)).await?;
        reader.tap.is_muted.set(false);
        expect(&mapping, 0, 2).await
    })
}

#[test]
fn invariant_28_reader_that_is_cut_off_drops_its_pages_within_its_term() {
    assert_eq!(cut_off_a_reader(0), Ok(()));
}

/// The reader learns of a planned handover later than the writer.
pub(super) fn hand_over_a_reader(seed: u64) -> Outcome {
    in_job(seed * 3, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let mapping = cached_file(&world, &writer, &reader).await?;
        reader.tap.is_muted.set(true);
        primary(&world, home_of(mapping.file.fid(), 0)).stop(FAILOVER_TIME).await;
        let file = writer.open(PATH).await;
        within(&world, LEASE, write(&file, &[2], 0)).await?;
        reader.tap.is_muted.set(false);
        expect(&mapping, 0, 2).await
    })
}

#[test]
fn invariant_28_handover_keeps_writers_from_the_pages_of_readers() {
    assert_eq!(hand_over_a_reader(0), Ok(()));
}

#[test]
fn invariant_28_running_reader_delays_no_writer_for_a_term_after_a_handover() {
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let mapping = cached_file(&world, &writer, &reader).await?;
        primary(&world, home_of(mapping.file.fid(), 0)).stop(FAILOVER_TIME).await;
        let file = writer.open(PATH).await;
        within(&world, Duration::from_millis(1_500), write(&file, &[2], 0)).await?;
        expect(&mapping, 0, 2).await
    });
    assert_eq!(outcome, Ok(()));
}

fn session_partition(world: &World, host: &str) -> PartitionId {
    let nodes = world.nodes();
    let mut partitions = nodes.iter().flat_map(|node| node.partitions());
    let found = partitions.find(|partition| {
        partition.state().sessions.iter().any(|(_, session)| session.open.host == host)
    });
    found.expect("the host has a session").id()
}

/// The writer is stopped before or after its first request for claims, and the primary may hand over.
pub(super) fn read_beside_a_stopped_writer(seed: u64) -> Outcome {
    in_job(seed * 3, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let file = writer.open(PATH).await;
        if seed % 2 == 1 {
            world.rt.sleep(Duration::from_millis(100)).await;
        }
        write(&file, b"kept", 0).await?;
        let frozen = writer.process.rt.freeze();
        // The writer is the second client, after the owner of the directory.
        let session_home = session_partition(&world, "client2");
        let session_server =
            || primary(&world, session_home).node().map(|node| node.context().shared.process());
        let first_server = session_server();
        if seed % 4 == 3 {
            let machine = primary(&world, home_of(file.fid(), 0));
            let began = world.rt.now();
            machine.stop(FAILOVER_TIME).await;
            ensure(world.rt.now().since(began) < FAILOVER_TIME, || "no handover".to_owned())?;
        }
        for pause in [Duration::ZERO, Duration::ZERO, Duration::ZERO, LONG_PAUSE] {
            world.rt.sleep(pause).await;
            // No primary knows the writer's connection then, so it counts as dead without its session.
            if pause == LONG_PAUSE && session_server() != first_server {
                break;
            }
            let attempt = async {
                let opened = reader.open_for_reading(PATH).await;
                // The waits add up to more than a writer would need for a break.
                for _ in 0..3 {
                    let error = opened.pread(&mut [0; 4], 0).await.err().ok_or("old data")?;
                    let is_explained =
                        error.errno() == libc::EIO && error.to_string().contains("host ");
                    ensure(is_explained, || format!("wrong error: {error}"))?;
                    world.rt.sleep(Duration::from_secs(1)).await;
                }
                Ok(())
            };
            within(&world, Duration::from_secs(10), attempt).await?;
        }
        drop(frozen);
        let data = read(&reader.open_for_reading(PATH).await, 0, 10).await?;
        ensure(data == b"kept", || "the writer's data is lost".to_owned())?;
        file.close().await.map_err(failed)
    })
}

#[test]
fn invariant_28_reader_fails_beside_a_stopped_writer_which_loses_nothing() {
    assert_eq!((0..4).try_for_each(read_beside_a_stopped_writer), Ok(()));
}

/// Only the session's primary knows a writer that has sent no request to the file's. With these seeds,
/// the session and its connection are often on different shards.
#[test]
fn invariant_28_stopped_writer_is_found_on_any_shard() {
    assert_eq!((4..24).try_for_each(read_beside_a_stopped_writer), Ok(()));
}

#[test]
fn invariant_28_killed_writer_only_delays_a_reader() {
    for running_time in [Duration::ZERO, Duration::from_millis(100)] {
        let outcome = in_job(0, async |world| {
            let writer = Process::start(&world).await;
            let reader = Process::start(&world).await;
            let file = writer.open(PATH).await;
            write(&file, b"safe", 0).await?;
            file.close().await.map_err(failed)?;
            let file = writer.open(PATH).await;
            world.rt.sleep(running_time).await;
            write(&file, b"lost", 0).await?;
            world.kill_client(&writer.process);
            let calls = async {
                let data = read(&reader.open_for_reading(PATH).await, 0, 10).await?;
                ensure(data == b"safe", || "wrong data".to_owned())
            };
            within(&world, Duration::from_secs(10), calls).await
        });
        assert_eq!(outcome, Ok(()));
    }
}

/// After a crash, no server knows of the stopped writer, so the reader goes ahead.
#[test]
fn invariant_28_writer_that_returns_after_a_crash_keeps_its_data_and_recalls_the_readers() {
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let file = writer.open(PATH).await;
        write(&file, &[1], 0).await?;
        file.fsync().await.map_err(failed)?;
        write(&file, &[2], 0).await?;
        let frozen = writer.process.rt.freeze();
        primary(&world, home_of(file.fid(), 0)).take_out();
        let mapping = Mapping::new(&world.rt, reader.open_for_reading(PATH).await);
        expect(&mapping, 0, 1).await?;
        drop(frozen);
        write(&file, &[3], 1).await?;
        expect(&mapping, 0, 2).await?;
        expect(&mapping, 1, 3).await?;
        file.close().await.map_err(failed)
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn invariant_28_pages_last_a_second_beside_a_writer_that_does_not_claim() {
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let mapping = cached_file(&world, &writer, &reader).await?;
        let opened = writer.client().open(PATH, libc::O_WRONLY | O_CLOSE_TO_OPEN, 0).await;
        let file = opened.map_err(failed)?;
        assert!(!file.is_coherent() && !file.is_strict());
        expect(&mapping, 0, 1).await?;
        assert!(!mapping.file.are_pages_claimed());
        write(&file, &[2], 0).await?;
        file.close().await.map_err(failed)?;
        world.rt.sleep(Duration::from_millis(1_200)).await;
        expect(&mapping, 0, 2).await?;
        assert!(mapping.file.are_pages_claimed());
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

/// The reader asks for the size and the last page without a pause, which `tail -f` does too.
#[test]
fn invariant_28_follower_costs_a_writer_less_than_a_fifth_of_its_time() {
    let time_of_writes = async |world: &World, has_follower: bool| {
        let writer = Process::start(world).await;
        let reader = Process::start(world).await;
        let file = writer.open(PATH).await;
        file.truncate(0).await.map_err(failed)?;
        let mapping = Mapping::new(&world.rt, reader.open_for_reading(PATH).await);
        let follow = async {
            loop {
                if has_follower {
                    let size = mapping.file.size().await.map_err(failed)?;
                    mapping.load(size.saturating_sub(1)).await?;
                }
                world.rt.sleep(Duration::from_micros(100)).await;
            }
        };
        let append = async {
            let began = world.rt.now();
            for line in 0..20_000 {
                write(&file, &[1; 100], line * 100).await?;
                world.rt.sleep(Duration::from_micros(100)).await;
            }
            Ok::<_, String>(world.rt.now().since(began))
        };
        let time = select(pin!(append), pin!(follow)).await.factor_first().0?;
        assert_eq!(has_follower, mapping.fills.get() > 5);
        file.close().await.map_err(failed)?;
        Ok::<_, String>(time)
    };
    let outcome = in_job(0, async |world| {
        let alone = time_of_writes(&world, false).await?;
        let followed = time_of_writes(&world, true).await?;
        ensure(followed * 4 <= alone * 5, || format!("{followed:?} instead of {alone:?}"))
    });
    assert_eq!(outcome, Ok(()));
}

/// Each record is a group of its own, and some are replaced during every attempt of the read.
#[test]
fn read_repeats_only_the_records_that_a_busy_writer_has_replaced() {
    const RECORDS: u64 = 1_000;
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let reader = Process::start(&world).await;
        let file = writer.open(PATH).await;
        let rewrite = async |number: u64| {
            file.pwrite(&[1; 80], number % RECORDS * 80).await?;
            file.fsync().await
        };
        for number in 0..RECORDS {
            rewrite(number).await.map_err(failed)?;
        }
        let opened = reader.client().open(PATH, libc::O_RDONLY, 0).await.map_err(failed)?;
        world.net.slow_down(&Address::from("client3"), Duration::from_millis(5));
        let keep_rewriting = async {
            for number in (0..).step_by(7) {
                rewrite(number).await.map_err(failed)?;
            }
            Ok(Vec::new())
        };
        let read = pin!(read(&opened, 0, 100_000));
        let first = world.rt.timeout(LEASE, select(read, Box::pin(keep_rewriting))).await;
        let (Either::Left((data, _)) | Either::Right((data, _))) =
            first.map_err(|_| "the read starves")?;
        ensure(data? == [1; 80].repeat(index(RECORDS)), || "wrong data".to_owned())
    });
    assert_eq!(outcome, Ok(()));
}
