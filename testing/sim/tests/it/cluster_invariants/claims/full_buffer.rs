//! Recalls and truncates whose commits wait for space.

use std::time::Duration;

use bb_client::{ClientOptions, File};
use bb_proto::meta::Residency;
use bb_sim::world::{Setup, World};
use futures_util::future::join;

use super::{Outcome, PATH, Process, ensure, failed, in_job_with, read, seeds};

/// Longer than the silence after which claims are broken.
const FULL_TIME: Duration = Duration::from_secs(30);

fn small(setup: Setup) -> Setup {
    Setup { device_bytes: 16 << 20, ..setup }
}

/// Writes until the buffer is full, and the client has data that waits for space.
async fn fill(world: &World, file: &File) -> Outcome {
    for offset in (0..).step_by(1 << 20) {
        file.pwrite(&vec![1; 1 << 20], offset).await.map_err(failed)?;
        if world.rt.timeout(FULL_TIME, file.fsync()).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// A holder that waits for space is alive. It keeps its data, and the reader waits for it.
fn recall_in_a_full_buffer(seed: u64) -> Outcome {
    in_job_with(seed, small, async |world| {
        let writer = Process::start(&world).await;
        let other = Process::start(&world).await;
        let filler = Process::start(&world).await;
        let file = writer.open(PATH).await;
        let waiting = other.open(PATH).await;
        let filled = filler.open(b"/job/fill").await;
        fill(&world, &filled).await?;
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

/// A writer has filled the buffer with one file. The seed chooses the call that empties the file.
fn truncate_in_a_full_buffer(seed: u64) -> Outcome {
    in_job_with(seed, small, async |world| {
        let writer = Process::start(&world).await;
        let other = Process::start(&world).await;
        let file = writer.open(PATH).await;
        fill(&world, &file).await?;
        let truncate = async {
            match seed % 4 {
                0 => other.open(PATH).await.truncate(2).await,
                1 => other.client().truncate(PATH, 2).await,
                2 => file.truncate(2).await,
                _ => other.client().open(PATH, libc::O_WRONLY | libc::O_TRUNC, 0).await.map(drop),
            }
        };
        let truncated = world.rt.timeout(FULL_TIME, truncate).await;
        truncated.map_err(|_| "the truncate waits for space")?.map_err(failed)?;
        let expected = if seed % 4 == 3 { vec![] } else { vec![1, 1] };
        let left = read(&file, 0, 8).await?;
        ensure(left == expected, || format!("wrong data: {left:?}"))?;
        file.pwrite(&vec![7; 4 << 20], 0).await.map_err(failed)?;
        let closed = world.rt.timeout(FULL_TIME, file.close()).await;
        closed.map_err(|_| "the truncate has freed no space")?.map_err(failed)?;
        let size = other.client().stat(PATH).await.map_err(failed)?.size;
        ensure(size == 4 << 20, || format!("wrong size: {size}"))
    })
}

#[test]
fn invariant_14_truncate_frees_a_full_buffer() {
    assert_eq!((0..4).try_for_each(truncate_in_a_full_buffer), Ok(()));
}

#[test]
fn write_error_belongs_to_the_opens_that_existed() {
    let outcome = in_job_with(0, small, async |world| {
        let options = ClientOptions { command_timeout: FULL_TIME * 2, ..Default::default() };
        let process = Process::start_with(&world, options).await;
        let file = process.open(PATH).await;
        let _idle = process.client().open(PATH, libc::O_RDONLY, 0).await.map_err(failed)?;
        fill(&world, &file).await?;
        let synced = file.fsync().await.map_err(|error| error.errno());
        ensure(synced == Err(libc::ENOSPC), || format!("the fsync returned {synced:?}"))?;

        let later = process.open(PATH).await;
        let size = later.size().await.map_err(failed)?;
        let last = read(&later, size - 1, 8).await?;
        ensure(last == [1], || format!("the size covers lost data: {last:?}"))?;
        later.truncate(0).await.map_err(failed)?;
        later.pwrite(b"later", 0).await.map_err(failed)?;
        let results =
            [file.pwrite(b"x", 0).await.map(drop), file.fsync().await, file.close().await];
        let errnos = results.map(|result| result.map_err(|error| error.errno()));
        ensure(errnos == [Err(libc::ENOSPC); 3], || format!("the first open got {errnos:?}"))?;
        later.close().await.map_err(failed)?;
        let data = read(&Process::start(&world).await.open(PATH).await, 0, 8).await?;
        ensure(data == b"later", || format!("wrong data: {data:?}"))
    });
    assert_eq!(outcome, Ok(()));
}
