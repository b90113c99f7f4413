//! Recalls whose commits wait for space.

use std::time::Duration;

use bb_proto::meta::Residency;
use bb_sim::world::Setup;
use futures_util::future::join;

use super::{Outcome, PATH, Process, ensure, failed, in_job_with, read, seeds};

/// Longer than the silence after which claims are broken.
const FULL_TIME: Duration = Duration::from_secs(30);

/// A holder that waits for space is alive. It keeps its data, and the reader waits for it.
fn recall_in_a_full_buffer(seed: u64) -> Outcome {
    let small = |setup| Setup { device_bytes: 16 << 20, ..setup };
    in_job_with(seed, small, async |world| {
        let writer = Process::start(&world).await;
        let other = Process::start(&world).await;
        let filler = Process::start(&world).await;
        let file = writer.open(PATH).await;
        let waiting = other.open(PATH).await;
        let fill = filler.open(b"/job/fill").await;
        for offset in (0..).step_by(1 << 20) {
            fill.pwrite(&vec![1; 1 << 20], offset).await.map_err(failed)?;
            if world.rt.timeout(FULL_TIME, fill.fsync()).await.is_err() {
                break;
            }
        }
        let data = vec![7; 4 << 20];
        let began = world.rt.now();
        file.pwrite(&data, 0).await.map_err(failed)?;
        let overwrite = async {
            let seen = read(&waiting, 0, data.len()).await?;
            ensure(world.rt.now().since(began) >= FULL_TIME, || "the buffer had room".to_owned())?;
            ensure(seen == data, || "the read missed the write".to_owned())?;
            waiting.pwrite(b"later", 0).await.map_err(failed)
        };
        let free = async {
            world.rt.sleep(FULL_TIME).await;
            // The filler's own sync would first wait for its buffered data.
            let fill = other.open(b"/job/fill").await;
            for operation in [Residency::Sync, Residency::Purge] {
                let started = fill.start(operation, 0, 0, 0).await?;
                started.wait(|_| {}).await?;
            }
            bb_client::Result::Ok(())
        };
        let (overwritten, freed) = join(overwrite, free).await;
        overwritten?;
        freed.map_err(failed)?;
        let start = read(&file, 0, 6).await?;
        ensure(start == b"later\x07", || format!("wrong data: {start:?}"))?;
        file.close().await.and(waiting.close().await).map_err(failed)
    })
}

#[test]
fn invariant_27_recall_waits_for_space_and_loses_nothing() {
    assert_eq!(seeds(1).try_for_each(recall_in_a_full_buffer), Ok(()));
}
