//! Shared mappings on several hosts (invariant 28).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bb_proto::meta::WHOLE_FILE;
use bb_sim::world::World;
use futures_util::future::{try_join, try_join_all};

use super::super::{FAILOVER_TIME, home_of, primary};
use super::page_cache::{Mapping, PAGE_BYTES};
use super::{Outcome, PATH, Process, ensure, failed, in_job, read, seeds, within};

const COUNTERS: usize = 5;
const PAGES: u64 = COUNTERS as u64;
/// Each page has a counter at its start.
type Counters = RefCell<[u8; COUNTERS]>;

async fn create(process: &Process) -> Outcome {
    let file = process.open(PATH).await;
    // The last page is partly beyond the size.
    file.truncate((PAGES - 1) * PAGE_BYTES + 100).await.map_err(failed)?;
    file.close().await.map_err(failed)
}

/// One thread. It increments, loads, reads and evicts at random, and checks each value against the
/// increments that have returned.
async fn use_pages(world: &World, mapping: &Mapping, counters: &Counters) -> Outcome {
    let is_writer = mapping.file.flags() & libc::O_ACCMODE == libc::O_RDWR;
    for _ in 0..30 {
        let number = world.rt.random_below(PAGES);
        let at = usize::try_from(number).expect("few pages");
        let offset = number * PAGE_BYTES;
        let before = counters.borrow()[at];
        match world.rt.random_below(6) {
            0..3 if is_writer => {
                let value = mapping.increment(offset).await?;
                counters.borrow_mut()[at] += 1;
                ensure(value == counters.borrow()[at], || {
                    format!("page {number} lost an increment")
                })?;
            }
            3 => mapping.evict(offset..offset + 1).await,
            // The kernel would write back a dirty page before a direct read.
            4 if !is_writer => {
                let value = read(&mapping.file, offset, 1).await?[0];
                ensure(value >= before, || format!("a read of page {number} is stale"))?;
            }
            _ => {
                let value = mapping.load(offset).await?;
                ensure(value == counters.borrow()[at], || format!("page {number} is stale"))?;
            }
        }
        world.rt.sleep(Duration::from_micros(world.rt.random_below(3_000))).await;
    }
    Ok(())
}

/// Three hosts change the pages, and a fourth reads them, each with two threads. Half of the seeds
/// replace the file's primary meanwhile.
pub(super) fn share_pages(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let mut hosts = Vec::new();
        for number in 0..4 {
            let process = Process::start(&world).await;
            if number == 0 {
                create(&process).await?;
            }
            let file = if number < 3 {
                process.open(PATH).await
            } else {
                process.open_for_reading(PATH).await
            };
            hosts.push((Mapping::new(&world.rt, file), process));
        }
        let counters = Counters::default();
        let threads =
            hosts.iter().chain(&hosts).map(|(mapping, _)| use_pages(&world, mapping, &counters));
        let machine = primary(&world, home_of(hosts[0].0.file.fid(), 0));
        let fault = async {
            world.rt.sleep(Duration::from_millis(world.rt.random_below(200))).await;
            match seed % 4 {
                1 => machine.take_out(),
                3 => _ = machine.stop(FAILOVER_TIME).await,
                _ => {}
            }
            Ok(())
        };
        let calls = async { try_join(try_join_all(threads), fault).await.map(drop) };
        within(&world, 3 * FAILOVER_TIME, calls).await?;
        for (mapping, _) in &hosts {
            mapping.evict(WHOLE_FILE).await;
            mapping.file.fsync().await.map_err(failed)?;
        }
        let file = hosts[3].1.open_for_reading(PATH).await;
        for (number, counter) in (0..).zip(counters.take()) {
            let stored = read(&file, number * PAGE_BYTES, 1).await?;
            ensure(stored == [counter], || format!("page {number} has {stored:?}, not {counter}"))?;
        }
        Ok(())
    })
}

#[test]
fn invariant_28_mappings_on_several_hosts_share_their_pages() {
    assert_eq!(seeds(8).try_for_each(share_pages), Ok(()));
}

/// The host is stopped with a page, which another host takes after a break.
async fn lose_a_page(world: Rc<World>, is_dirty: bool) -> Outcome {
    let stopped = Process::start(&world).await;
    let other = Process::start(&world).await;
    create(&stopped).await?;
    let stale = Mapping::new(&stopped.process.rt, stopped.open(PATH).await);
    let mapping = Mapping::new(&world.rt, other.open(PATH).await);
    if is_dirty {
        stale.increment(1).await?
    } else {
        stale.load(1).await?
    };
    let frozen = stopped.process.rt.freeze();
    mapping.increment(0).await?;
    mapping.evict(WHOLE_FILE).await;
    mapping.file.fsync().await.map_err(failed)?;
    drop(frozen);
    world.rt.sleep(Duration::from_secs(1)).await;
    let synced = stale.file.fsync().await.map_err(|error| error.errno());
    let expected = if is_dirty { Err(libc::EIO) } else { Ok(()) };
    ensure(synced == expected, || format!("the fsync returned {synced:?}"))?;
    ensure(stale.load(0).await? == 1, || "the page is stale".to_owned())?;
    let stored = read(&mapping.file, 0, 2).await?;
    ensure(stored == [1, 0], || format!("the stale page was committed: {stored:?}"))
}

#[test]
fn invariant_28_page_of_a_broken_claim_is_never_committed_and_fails_only_if_dirty() {
    for is_dirty in [false, true] {
        assert_eq!(in_job(0, |world| lose_a_page(world, is_dirty)), Ok(()));
    }
}

#[test]
fn invariant_28_write_back_of_an_unclaimed_page_fails() {
    let outcome = in_job(0, async |world| {
        let process = Process::start(&world).await;
        create(&process).await?;
        let file = process.open(PATH).await;
        let passed =
            file.pass_write_back(&(0..PAGE_BYTES)).map(drop).map_err(|error| error.errno());
        assert_eq!(passed, Err(libc::EIO));
        assert_eq!(file.close().await.map_err(|error| error.errno()), Err(libc::EIO));
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}

/// The page overlaps the claim for appends, but the recall does not overlap the page.
#[test]
fn invariant_28_page_at_the_end_does_not_keep_a_claim_for_appends() {
    let outcome = in_job(0, async |world| {
        let appender = Process::start(&world).await;
        let other = Process::start(&world).await;
        create(&other).await?;
        let file = other.open(PATH).await;
        let mapping = Mapping::new(&world.rt, appender.open(PATH).await);
        mapping.load((PAGES - 1) * PAGE_BYTES).await?;
        mapping.file.set_append(true);
        mapping.file.pwrite(b"tail", 0).await.map_err(failed)?;
        let beyond = async { file.pwrite(b"far", 9 * PAGE_BYTES).await.map(drop).map_err(failed) };
        within(&world, Duration::from_millis(500), beyond).await
    });
    assert_eq!(outcome, Ok(()));
}
