//! The requests that claims cost.

use std::time::Duration;

use bb_proto::Kind;
use futures_util::future::try_join_all;

use super::{Outcome, PATH, Process, failed, in_job, read};

async fn write_and_read_back(process: &Process, path: &[u8]) -> Outcome {
    let file = process.open(path).await;
    file.pwrite(&[1; 4096], 0).await.map_err(failed)?;
    assert_eq!(read(&file, 0, 8192).await?.len(), 4096);
    file.truncate(100).await.map_err(failed)?;
    file.pwrite(&[2; 4096], 100).await.map_err(failed)?;
    assert_eq!(file.size().await.map_err(failed)?, 4196);
    file.close().await.map_err(failed)
}

#[test]
fn only_writer_never_asks_for_a_claim() {
    let outcome = in_job(0, async |world| {
        let first = Process::start(&world).await;
        let second = Process::start(&world).await;
        for process in [&first, &second, &first] {
            write_and_read_back(process, PATH).await?;
            process.client().truncate(PATH, 0).await.map_err(failed)?;
        }
        for process in [first, second] {
            assert_eq!(process.tap.count(Kind::Claim), 0);
        }
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn idle_writer_ends_its_claims_and_its_requests() {
    let outcome = in_job(0, async |world| {
        let idle = Process::start(&world).await;
        let other = Process::start(&world).await;
        let log = idle.open(PATH).await;
        log.pwrite(b"line", 0).await.map_err(failed)?;
        world.rt.sleep(Duration::from_secs(3)).await;
        let requests = || idle.tap.count(Kind::Claim) + idle.tap.count(Kind::ClaimWatch);
        let before = requests();
        world.rt.sleep(Duration::from_secs(60)).await;
        assert_eq!(requests(), before);
        let _frozen = idle.process.rt.freeze();
        let began = world.rt.now();
        assert_eq!(read(&other.open(PATH).await, 0, 100).await?, b"line");
        assert!(world.rt.now().since(began) < Duration::from_millis(500));
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn exiting_writer_releases_its_claims() {
    let outcome = in_job(0, async |world| {
        let exiting = Process::start(&world).await;
        let other = Process::start(&world).await;
        let unclosed = exiting.open(PATH).await;
        unclosed.pwrite(b"tail", 5 << 20).await.map_err(failed)?;
        exiting.client().clone().disconnect().await.map_err(failed)?;
        world.kill_client(&exiting.process);
        let began = world.rt.now();
        assert_eq!(read(&other.open(PATH).await, 5 << 20, 100).await?, b"tail");
        assert!(world.rt.now().since(began) < Duration::from_millis(500));
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn strided_ranks_claim_and_commit_in_batches_and_read_back_from_their_caches() {
    const RECORDS: u64 = 1_500;
    const RECORD_BYTES: usize = 500;
    let outcome = in_job(0, async |world| {
        let mut ranks = Vec::new();
        for number in 0..4_u8 {
            let process = Process::start(&world).await;
            ranks.push((number, process.open(PATH).await, process));
        }
        let offset_of = |rank: u8, record| (record * 4 + u64::from(rank)) * RECORD_BYTES as u64;
        let rt = &world.rt;
        let writes = ranks.iter().map(async |(rank, file, _)| {
            for record in 0..RECORDS {
                let data = [rank + 1; RECORD_BYTES];
                file.pwrite(&data, offset_of(*rank, record)).await.map_err(failed)?;
                rt.sleep(Duration::from_micros(100)).await;
            }
            Outcome::Ok(())
        });
        try_join_all(writes).await?;
        let claims =
            || ranks.iter().map(|(_, _, process)| process.tap.count(Kind::Claim)).sum::<u32>();
        assert!(claims() < 4 * 25, "{}", claims());
        let read_back = |records| {
            try_join_all(ranks.iter().map(move |(rank, file, _)| async move {
                let neighbour = (rank + 1) % 4;
                for record in 0..records {
                    let data = read(file, offset_of(neighbour, record), RECORD_BYTES).await?;
                    assert_eq!(data, [neighbour + 1; RECORD_BYTES]);
                }
                Outcome::Ok(())
            }))
        };
        // The first reads recall all writes.
        read_back(1).await?;
        let before = claims();
        read_back(RECORDS).await?;
        assert!(claims() - before < 4 * 5, "{}", claims() - before);
        for (_, _, process) in &ranks {
            assert!(process.tap.count(Kind::Commit) < 10);
        }
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn appenders_share_one_claim_each() {
    let outcome = in_job(0, async |world| {
        let mut ranks = Vec::new();
        for _ in 0..3 {
            let process = Process::start(&world).await;
            let file = process.open(PATH).await;
            file.set_append(true);
            ranks.push((file, process));
        }
        for _ in 0..50 {
            for (file, _) in &ranks {
                file.pwrite(b"line\n", 0).await.map_err(failed)?;
            }
        }
        for (_, process) in &ranks {
            assert!(process.tap.count(Kind::Claim) < 6, "{}", process.tap.count(Kind::Claim));
        }
        assert_eq!(ranks[0].0.size().await.map_err(failed)?, 750);
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}
