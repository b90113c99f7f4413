//! Holders that are stopped while their file's primary changes, and that continue afterwards.

use std::time::Duration;

use bb_client::File;
use bb_proto::Fid;
use bb_proto::meta::Residency;
use bb_sim::world::World;

use super::super::{FAILOVER_TIME, FLAGS, client, home_of, primary};
use super::{LONG_PAUSE, Outcome, PATH, Process, ensure, failed, in_job, read, seeds};

/// Restarts the file's primary once or twice, each time with or without a handover.
async fn restart_primary(world: &World, fid: Fid) {
    for _ in 0..=world.draw(2) {
        let machine = primary(world, home_of(fid, 0));
        if world.one_in(2) {
            machine.stop(FAILOVER_TIME).await;
        } else {
            machine.take_out();
            world.rt.sleep(FAILOVER_TIME).await;
            machine.bring_back();
        }
        assert!(machine.start_until_serving(FAILOVER_TIME).await);
        world.rt.sleep(2 * FAILOVER_TIME).await;
    }
}

/// Opens the file with the durable contents "old old".
async fn open_old(process: &Process) -> Result<File, String> {
    let file = process.open(PATH).await;
    file.pwrite(b"old old", 0).await.map_err(failed)?;
    file.fsync().await.map_err(failed)?;
    Ok(file)
}

async fn expect_contents(world: &World, expected: &[u8]) -> Outcome {
    let reader = client(world).await;
    let file = reader.client.open(PATH, libc::O_RDONLY, 0).await.map_err(failed)?;
    let data = read(&file, 0, 100).await?;
    ensure(data == expected, || format!("wrong data: {}", data.escape_ascii()))
}

/// Changes the file in one of the ways that must stop its former holder. Returns its new contents.
async fn overwrite(world: &World) -> Result<&'static [u8], String> {
    let other = client(world).await;
    other.client.set_coherent(world.one_in(2));
    let file = other.client.open(PATH, FLAGS, 0o644).await.map_err(failed)?;
    let contents: &[u8] = if world.one_in(3) {
        let size = if world.one_in(2) { 0 } else { 2 };
        file.truncate(size as u64).await.map_err(failed)?;
        &b"ol"[..size]
    } else {
        file.pwrite(b"new", 0).await.map_err(failed)?;
        b"new old"
    };
    file.fsync().await.map_err(failed)?;
    let evicts = world.one_in(3);
    for operation in [Residency::Sync, Residency::Purge].into_iter().filter(|_| evicts) {
        let started = file.start(operation, 0, 0, 0).await.map_err(failed)?;
        started.wait(|_| {}).await.map_err(failed)?;
    }
    file.close().await.map_err(failed)?;
    if evicts {
        // The record goes, and with it the history of its fences.
        world.rt.sleep(2 * LONG_PAUSE).await;
    }
    Ok(contents)
}

pub(super) fn overwrite_a_stopped_writer(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let stopped = Process::start(&world).await;
        let stale = open_old(&stopped).await?;
        stale.pwrite(b"stale", 0).await.map_err(failed)?;
        let frozen = stopped.process.rt.freeze();
        restart_primary(&world, stale.fid()).await;
        let contents = overwrite(&world).await?;
        if world.one_in(2) {
            restart_primary(&world, stale.fid()).await;
        }
        drop(frozen);
        let synced = stale.fsync().await.map_err(|error| error.errno());
        ensure(synced == Err(libc::EIO), || format!("the loss is not reported: {synced:?}"))?;
        let written = stale.pwrite(b"late", 0).await.map_err(|error| error.errno());
        ensure(written == Err(libc::EIO), || format!("a later write returned {written:?}"))?;
        ensure(stale.close().await.is_err(), || "the close succeeded".to_owned())?;
        expect_contents(&world, contents).await
    })
}

#[test]
fn invariant_27_writer_that_is_stopped_through_a_failover_undoes_no_later_write() {
    assert_eq!(seeds(18).try_for_each(overwrite_a_stopped_writer), Ok(()));
}

/// Both ranks of a job have buffered data. One continues first, and needs the other's bytes.
fn suspend_a_job(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let early = Process::start(&world).await;
        let late = Process::start(&world).await;
        let first = open_old(&early).await?;
        let second = late.open(PATH).await;
        second.pwrite(b"two", 4).await.map_err(failed)?;
        first.pwrite(b"one", 0).await.map_err(failed)?;
        let early_frozen = early.process.rt.freeze();
        let late_frozen = late.process.rt.freeze();
        restart_primary(&world, first.fid()).await;
        world.rt.sleep(LONG_PAUSE).await;
        drop(early_frozen);
        let rt = world.rt.clone();
        world.rt.spawn(async move {
            rt.sleep(Duration::from_secs(2)).await;
            drop(late_frozen);
        });
        let data = read(&first, 0, 100).await?;
        ensure(data == b"one two", || format!("wrong data: {}", data.escape_ascii()))?;
        first.close().await.map_err(failed)?;
        second.close().await.map_err(failed)?;
        expect_contents(&world, b"one two").await
    })
}

#[test]
fn invariant_27_job_that_is_suspended_through_a_failover_loses_nothing() {
    assert_eq!(seeds(6).try_for_each(suspend_a_job), Ok(()));
}
