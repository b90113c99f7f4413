//! Holders that are killed, stopped or cut off.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{ClientOptions, File, Lock, LockOwner};
use bb_server::partition::replication::role::Phase;
use bb_sim::world::Node;
use futures_util::future::try_join_all;

use super::super::{FAILOVER_TIME, REGION_BYTES, home_of, primary};
use super::{LONG_PAUSE, Outcome, PATH, Process, ensure, failed, in_job, read, within};

/// The longest delay that a killed program may cause.
const DELAY_MAX: Duration = Duration::from_secs(10);
const EXCLUSIVE: Lock =
    Lock { owner: LockOwner::Flock(1), range: 0..u64::MAX, exclusive: true, pid: 1 };

async fn expect(file: &File, offset: u64, expected: &[u8]) -> Outcome {
    let data = read(file, offset, expected.len()).await?;
    ensure(data == expected, || format!("wrong data: {}", data.escape_ascii()))
}

/// Three ranks die with claims on a shared file and on one of their own.
pub(super) fn kill_a_job(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let own_path = |rank: u64| format!("/job/{rank}").into_bytes();
        let mut job = Vec::new();
        for rank in 0..3 {
            let process = Process::start(&world).await;
            let files = [process.open(PATH).await, process.open(&own_path(rank)).await];
            job.push((process, files));
        }
        // A full group is committed at once, but its size stays unreported for half a second.
        let group = vec![7; 2 << 20];
        job[0].1[1].pwrite(&group, REGION_BYTES).await.map_err(failed)?;
        world.rt.sleep(Duration::from_millis(200)).await;
        for (rank, (_, files)) in (0..).zip(&job) {
            for file in files {
                file.pwrite(b"lost", rank * 100).await.map_err(failed)?;
            }
        }
        job.iter().for_each(|(process, _)| world.kill_client(&process.process));
        let restarted = Process::start(&world).await;
        let calls = async {
            let shared = restarted.open(PATH).await;
            for rank in 0..3 {
                shared.pwrite(b"next", rank * 100).await.map_err(failed)?;
                let own = restarted.open(&own_path(rank)).await;
                let size = own.size().await.map_err(failed)?;
                let expected = if rank == 0 { 3 * REGION_BYTES } else { 0 };
                ensure(size == expected, || format!("wrong size: {size} for rank {rank}"))?;
                own.close().await.map_err(failed)?;
            }
            shared.close().await.map_err(failed)
        };
        within(&world, DELAY_MAX, calls).await
    })
}

#[test]
fn invariant_27_killed_job_delays_its_successor_once() {
    assert_eq!(kill_a_job(0), Ok(()));
}

/// A rank is stopped with buffered data, which another rank overwrites. The odd seeds add a
/// failover, after which only the file's record tells of the break.
pub(super) fn stop_a_writer(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let stopped = Process::start(&world).await;
        let other = Process::start(&world).await;
        let stale = stopped.open(PATH).await;
        let file = other.open(PATH).await;
        file.pwrite(b"head", 0).await.map_err(failed)?;
        stale.pwrite(b"stale", REGION_BYTES).await.map_err(failed)?;
        let frozen = stopped.process.rt.freeze();
        let elsewhere = async {
            file.pwrite(b"free", REGION_BYTES + 5).await.map_err(failed)?;
            expect(&file, 0, b"head").await
        };
        within(&world, Duration::from_millis(500), elsewhere).await?;
        let overwrite =
            async { file.pwrite(b"fresh", REGION_BYTES).await.map(drop).map_err(failed) };
        within(&world, DELAY_MAX, overwrite).await?;
        file.fsync().await.map_err(failed)?;
        if seed % 2 == 1 {
            primary(&world, home_of(file.fid(), 0)).take_out();
            world.rt.sleep(FAILOVER_TIME).await;
        }
        // Its commit gets a start on the news that its claims are broken.
        stopped.tap.is_muted.set(true);
        drop(frozen);
        world.rt.sleep(Duration::from_secs(5)).await;
        stopped.tap.is_muted.set(false);
        let synced = stale.fsync().await.map_err(|error| error.errno());
        ensure(synced == Err(libc::EIO), || format!("the loss is not reported: {synced:?}"))?;
        // The size of such a write would stay unreported until the close.
        let written = stale.pwrite(b"late", 3 * REGION_BYTES).await.map_err(|error| error.errno());
        ensure(written == Err(libc::EIO), || format!("a later write returned {written:?}"))?;
        expect(&stale, REGION_BYTES, b"freshfree").await?;
        let closed = stale.close().await.map_err(|error| error.errno());
        ensure(closed == Err(libc::EIO), || format!("the loss is not reported: {closed:?}"))?;
        expect(&file, REGION_BYTES, b"freshfree").await?;
        // The process is not harmed beyond that open.
        let again = stopped.open(PATH).await;
        again.pwrite(b"again", REGION_BYTES).await.map_err(failed)?;
        expect(&file, REGION_BYTES, b"again").await?;
        again.close().await.map_err(failed)
    })
}

#[test]
fn invariant_27_broken_claim_is_reported_and_never_committed() {
    assert_eq!((0..2).try_for_each(stop_a_writer), Ok(()));
}

#[test]
fn invariant_27_stopped_writer_loses_nothing_unless_another_needs_its_bytes() {
    let outcome = in_job(0, async |world| {
        let stopped = Process::start(&world).await;
        let other = Process::start(&world).await;
        let kept = stopped.open(PATH).await;
        let file = other.open(PATH).await;
        file.pwrite(b"head", 0).await.map_err(failed)?;
        kept.pwrite(b"kept", 4).await.map_err(failed)?;
        let frozen = stopped.process.rt.freeze();
        // The call is interrupted before it may have the claim broken.
        let waited = world.rt.timeout(Duration::from_secs(5), read(&file, 4, 4)).await;
        ensure(waited.is_err(), || format!("the read did not wait: {waited:?}"))?;
        world.rt.sleep(LONG_PAUSE).await;
        drop(frozen);
        expect(&file, 0, b"headkept").await?;
        kept.close().await.map_err(failed)
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn invariant_27_first_writer_keeps_only_its_bytes_once_a_second_has_opened() {
    let outcome = in_job(0, async |world| {
        let stopped = Process::start(&world).await;
        let other = Process::start(&world).await;
        let kept = stopped.open(PATH).await;
        kept.pwrite(b"kept", 0).await.map_err(failed)?;
        let file = other.open(PATH).await;
        world.rt.sleep(Duration::from_millis(50)).await;
        let frozen = stopped.process.rt.freeze();
        let elsewhere = async { file.pwrite(b"free", 4).await.map(drop).map_err(failed) };
        within(&world, Duration::from_millis(500), elsewhere).await?;
        drop(frozen);
        expect(&file, 0, b"keptfree").await
    });
    assert_eq!(outcome, Ok(()));
}

/// A rank is stopped with a claim for reads, which ends without a break.
pub(super) fn stop_a_reader(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let stopped = Process::start(&world).await;
        let other = Process::start(&world).await;
        let cached = stopped.open(PATH).await;
        let file = other.open(PATH).await;
        file.pwrite(b"old", 0).await.map_err(failed)?;
        expect(&cached, 0, b"old").await?;
        let frozen = stopped.process.rt.freeze();
        let overwrite = async { file.pwrite(b"new", 0).await.map(drop).map_err(failed) };
        within(&world, Duration::from_secs(5), overwrite).await?;
        drop(frozen);
        expect(&cached, 0, b"new").await?;
        cached.close().await.map_err(failed)
    })
}

#[test]
fn invariant_27_stopped_reader_delays_a_writer_for_one_term() {
    assert_eq!(stop_a_reader(0), Ok(()));
}

/// A holder with buffered data reaches the new primary after another writer.
pub(super) fn reclaim_late(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let slow = Process::start(&world).await;
        let other = Process::start(&world).await;
        let first = slow.open(PATH).await;
        let second = other.open(PATH).await;
        second.fsync().await.map_err(failed)?;
        first.pwrite(b"one", 0).await.map_err(failed)?;
        let frozen = slow.process.rt.freeze();
        primary(&world, home_of(first.fid(), 0)).take_out();
        let reader = super::super::client(&world).await;
        reader.client.stat(PATH).await.map_err(failed)?;
        // The new primary is serving.
        let rt = world.rt.clone();
        world.rt.spawn(async move {
            rt.sleep(Duration::from_secs(2)).await;
            drop(frozen);
        });
        expect(&second, 0, b"one").await
    })
}

#[test]
fn invariant_27_new_primary_waits_for_reclaims() {
    assert_eq!(reclaim_late(0), Ok(()));
}

/// A primary refuses a reclaim, for example, if it has dropped the file.
#[test]
fn call_that_waits_for_a_refused_reclaim_gets_its_error() {
    let outcome = in_job(0, async |world| {
        let process = Process::start(&world).await;
        process.tap.is_rejected.set(true);
        let file = process.open(PATH).await;
        file.pwrite(b"one", 0).await.map_err(failed)?;
        world.rt.sleep(Duration::from_millis(900)).await;
        within(&world, Duration::from_secs(2), async {
            let errno = file.pread(&mut [0; 3], 0).await.map_err(|error| error.errno());
            ensure(errno == Err(libc::EIO), || format!("the read returned {errno:?}"))
        })
        .await
    });
    assert_eq!(outcome, Ok(()));
}

/// After a planned handover, only the file of a holder that has yet to reclaim waits.
pub(super) fn hand_over(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let slow = Process::start(&world).await;
        let other = Process::start(&world).await;
        let mut paths = Vec::new();
        for number in 0..24 {
            paths.push(format!("/job/{number}").into_bytes());
            other.open(&paths[number]).await.close().await.map_err(failed)?;
        }
        let first = slow.open(PATH).await;
        let second = other.open(PATH).await;
        first.pwrite(b"one", 0).await.map_err(failed)?;
        let frozen = slow.process.rt.freeze();
        primary(&world, home_of(first.fid(), 0)).stop(FAILOVER_TIME).await;
        let rewrite_all = async {
            let rewrite = async |path: &Vec<u8>| {
                let file = other.open(path).await;
                file.pwrite(b"new", 0).await.map_err(failed)?;
                file.close().await.map_err(failed)
            };
            try_join_all(paths.iter().map(rewrite)).await.map(drop)
        };
        within(&world, Duration::from_secs(2), rewrite_all).await?;
        let rt = world.rt.clone();
        world.rt.spawn(async move {
            rt.sleep(Duration::from_millis(200)).await;
            drop(frozen);
        });
        within(&world, Duration::from_secs(2), expect(&second, 0, b"one")).await
    })
}

#[test]
fn invariant_27_handover_delays_only_the_files_with_holders() {
    assert_eq!(hand_over(0), Ok(()));
}

#[test]
fn invariant_27_handover_does_not_renew_the_grace_period_of_a_restart() {
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let file = writer.open(PATH).await;
        let machine = primary(&world, home_of(file.fid(), 0));
        file.close().await.map_err(failed)?;
        machine.auto_restart.set(false);
        machine.kill();
        assert!(machine.start_until_serving(FAILOVER_TIME).await);
        world.rt.sleep(Duration::from_secs(3)).await;
        machine.stop(FAILOVER_TIME).await;
        let rewrite =
            async { writer.open(PATH).await.pwrite(b"new", 0).await.map(drop).map_err(failed) };
        within(&world, Duration::from_secs(3), rewrite).await
    });
    assert_eq!(outcome, Ok(()));
}

/// A restarted server stops again while the leader gives it its share of the partitions.
#[test]
fn invariant_27_stopping_server_takes_no_partition_with_it() {
    for delay_us in (0..1_000).step_by(50) {
        let outcome = in_job(0, async |world| {
            let writer = Process::start(&world).await;
            let paths: Vec<_> = (0..24).map(|number| format!("/job/{number}")).collect();
            let rewrite = async |path: &String| {
                let file = writer.open(path.as_bytes()).await;
                file.pwrite(b"new", 0).await.map_err(failed)?;
                file.close().await.map_err(failed)
            };
            let rewrite_all = async || try_join_all(paths.iter().map(rewrite)).await.map(drop);
            rewrite_all().await?;
            let restarted = &world.machines[1];
            restarted.stop(FAILOVER_TIME).await;
            assert!(restarted.start_until_serving(FAILOVER_TIME).await);
            let is_giving = |node: &Rc<Node>| {
                node.replicas().iter().any(|replica| replica.phase() == Some(Phase::HandingOver))
            };
            while !world.nodes().iter().any(is_giving) {
                world.rt.sleep(Duration::from_micros(100)).await;
            }
            world.rt.sleep(Duration::from_micros(delay_us)).await;
            restarted.stop(FAILOVER_TIME).await;
            within(&world, Duration::from_secs(2), rewrite_all()).await
        });
        assert_eq!(outcome, Ok(()), "after {delay_us} µs");
    }
}

/// The commit of a small file also closes it, and is then the holder's only request.
#[test]
fn invariant_27_close_by_commit_ends_the_wait_for_its_holder() {
    let outcome = in_job(0, async |world| {
        let writer = Process::start(&world).await;
        let file = writer.open(PATH).await;
        file.pwrite(b"one", 0).await.map_err(failed)?;
        let frozen = writer.process.rt.freeze();
        primary(&world, home_of(file.fid(), 0)).stop(FAILOVER_TIME).await;
        writer.tap.is_muted.set(true);
        drop(frozen);
        file.close().await.map_err(failed)?;
        let next = Process::start(&world).await;
        let rewrite =
            async { next.open(PATH).await.pwrite(b"two", 0).await.map(drop).map_err(failed) };
        within(&world, Duration::from_secs(1), rewrite).await
    });
    assert_eq!(outcome, Ok(()));
}

/// A job is suspended for longer than its command timeout, with a lock, buffered data, groups in
/// flight and a call that waits. The rank that truncates resumes first.
pub(super) fn suspend_a_job(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let options = || ClientOptions { command_timeout: LONG_PAUSE / 3, ..Default::default() };
        let writer = Process::start_with(&world, options()).await;
        let other = Process::start_with(&world, options()).await;
        let file = writer.open(PATH).await;
        let waiting = other.open(PATH).await;
        let log = writer.open(b"/job/log").await;
        log.lock(&EXCLUSIVE, None).await.map_err(failed)?;
        log.pwrite(b"kept, cut", 0).await.map_err(failed)?;
        let data = vec![7; 5 << 20];
        file.pwrite(&data, 0).await.map_err(failed)?;
        let late = writer.process.rt.freeze();
        let rt = other.process.rt.clone();
        let read = rt.spawn(async move { read(&waiting, 0, 4).await });
        world.rt.sleep(Duration::from_millis(100)).await;
        let early = rt.freeze();
        world.rt.sleep(LONG_PAUSE).await;
        drop(early);
        let rt = world.rt.clone();
        world.rt.spawn(async move {
            rt.sleep(Duration::from_secs(3)).await;
            drop(late);
        });
        other.client().truncate(b"/job/log", 4).await.map_err(failed)?;
        let first = read.await.map_err(|_| "the read was cancelled")??;
        ensure(first == [7; 4], || format!("wrong data: {first:?}"))?;
        world.rt.sleep(LONG_PAUSE).await;
        let refused = other.open(b"/job/log").await.lock(&EXCLUSIVE, Some(Duration::ZERO)).await;
        ensure(refused.is_err(), || "the lock was lost".to_owned())?;
        log.close().await.map_err(failed)?;
        file.close().await.map_err(failed)?;
        expect(&other.open(b"/job/log").await, 0, b"kept").await?;
        expect(&other.open(PATH).await, 0, &data).await
    })
}

#[test]
fn invariant_27_job_that_is_suspended_beyond_its_timeout_loses_nothing() {
    assert_eq!(suspend_a_job(0), Ok(()));
}

/// HDF5 locks its file without waiting, and gives up if that fails.
#[test]
fn invariant_18_lock_ends_soon_after_a_kill_but_outlasts_a_stop() {
    let outcome = in_job(0, async |world| {
        let first = Process::start(&world).await;
        let held = first.open(PATH).await;
        held.lock(&EXCLUSIVE, None).await.map_err(failed)?;
        let restarted = Process::start(&world).await;
        let file = restarted.open(PATH).await;
        let frozen = first.process.rt.freeze();
        let refused =
            file.lock(&EXCLUSIVE, Some(2 * DELAY_MAX)).await.map_err(|error| error.errno());
        ensure(refused == Err(libc::EAGAIN), || format!("two owners: {refused:?}"))?;
        drop(frozen);
        held.pwrite(b"lost", 0).await.map_err(failed)?;
        world.kill_client(&first.process);
        let calls = async {
            world.rt.sleep(Duration::from_millis(100)).await;
            file.lock(&EXCLUSIVE, Some(Duration::ZERO)).await.map_err(failed)?;
            file.pwrite(b"next", 0).await.map(drop).map_err(failed)
        };
        within(&world, DELAY_MAX, calls).await
    });
    assert_eq!(outcome, Ok(()));
}
