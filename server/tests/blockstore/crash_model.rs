//! A random workload with repeated crashes at random times, checked against a model of which blocks
//! must exist.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_nvme::FaultRates;
use bb_proto::Code;
use bb_server::blockstore::BlockKey;

use crate::world::{Process, World, content, formatted, key};

/// The model's state of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expectation {
    /// A put is in flight or was interrupted. The block is either intact or absent.
    MaybePresent,
    /// A put was acknowledged, or the block was seen after a restart.
    Present,
    /// A free is in flight or was interrupted. The block is either intact or absent.
    MaybeGone,
    /// A free was acknowledged, or the block was seen to be gone.
    Gone,
}

#[derive(Default)]
struct Model {
    blocks: BTreeMap<BlockKey, (u8, Expectation)>,
    next: u32,
}

type Shared = Rc<RefCell<Model>>;

const CHUNKS: u64 = 24;

fn pick(process: &Process, model: &Shared, expectation: Expectation) -> Option<(BlockKey, u8)> {
    let model = model.borrow();
    let matching = || model.blocks.iter().filter(move |(_, (_, found))| *found == expectation);
    let count = matching().count() as u64;
    if count == 0 {
        return None;
    }
    let at = usize::try_from(process.rt.random_below(count)).unwrap();
    matching().nth(at).map(|(key, (log2, _))| (*key, *log2))
}

fn set(model: &Shared, key: BlockKey, expectation: Expectation) {
    model.borrow_mut().blocks.get_mut(&key).unwrap().1 = expectation;
}

async fn put_new(process: &Process, model: &Shared) {
    let log2 = u8::try_from(12 + process.rt.random_below(36).isqrt() % 9).unwrap();
    let block = {
        let mut model = model.borrow_mut();
        model.next += 1;
        let block = key(model.next / 3, u8::try_from(model.next % 3).unwrap());
        model.blocks.insert(block, (log2, Expectation::MaybePresent));
        block
    };
    match process.put(block, log2).await {
        Ok(()) => set(model, block, Expectation::Present),
        Err(failure) => {
            assert!(matches!(failure.kind(), Code::NoSpace | Code::Busy), "{failure}");
            set(model, block, Expectation::Gone);
        }
    }
}

/// Retries a put, as a client does that got no reply. The result must be the same.
async fn retry_put(process: &Process, model: &Shared) {
    let Some((block, log2)) = pick(process, model, Expectation::Present) else { return };
    match process.put(block, log2).await {
        Ok(()) => {}
        // Another worker freed it meanwhile.
        Err(failure) => {
            let expectation = model.borrow().blocks[&block].1;
            assert!(expectation != Expectation::Present, "{block}: {failure}");
        }
    }
    // A put retried after a free brings the block back. Only the home partition can detect that.
    let mut model = model.borrow_mut();
    let entry = model.blocks.get_mut(&block).unwrap();
    if entry.1 != Expectation::Present {
        entry.1 = Expectation::MaybeGone;
    }
}

async fn read(process: &Process, model: &Shared) {
    let Some((block, log2)) = pick(process, model, Expectation::Present) else { return };
    match process.get(block, log2).await {
        Ok(bytes) => {
            assert!(bytes == content(block, log2), "{block}: the data differs from what was put");
        }
        Err(failure) => {
            let expectation = model.borrow().blocks[&block].1;
            assert!(
                failure.kind() == Code::Stale && expectation != Expectation::Present,
                "{block}: {failure}"
            );
        }
    }
}

async fn read_gone(process: &Process, model: &Shared) {
    let Some((block, log2)) = pick(process, model, Expectation::Gone) else { return };
    let result = process.get(block, log2).await;
    let expectation = model.borrow().blocks[&block].1;
    let stale = result.as_ref().is_err_and(|failure| failure.kind() == Code::Stale);
    assert!(stale || expectation != Expectation::Gone, "{block} was freed and is served");
}

async fn free(process: &Process, model: &Shared) {
    let Some((block, log2)) = pick(process, model, Expectation::Present) else { return };
    set(model, block, Expectation::MaybeGone);
    process.free(block).await.unwrap();
    // A retried put may be in flight.
    if process.get(block, log2).await.is_err() {
        set(model, block, Expectation::Gone);
    }
}

async fn worker(process: Rc<Process>, model: Shared) {
    loop {
        match process.rt.random_below(20) {
            0..=7 => put_new(&process, &model).await,
            8 => retry_put(&process, &model).await,
            9..=13 => read(&process, &model).await,
            14 => read_gone(&process, &model).await,
            _ => free(&process, &model).await,
        }
        let sleep_us = process.rt.random_below(300);
        process.rt.sleep(Duration::from_micros(sleep_us)).await;
    }
}

/// Checks every block against the model, and resolves the model's undecided states.
async fn check_model(process: &Process, model: &Shared) {
    let blocks: Vec<_> = model.borrow().blocks.iter().map(|(key, rest)| (*key, *rest)).collect();
    let (mut count, mut bytes) = (0, 0);
    for (block, (log2, expectation)) in blocks {
        match process.get(block, log2).await {
            Ok(found) => {
                assert!(found == content(block, log2), "{block} ({expectation:?}): other bytes");
                assert!(expectation != Expectation::Gone, "{block} was freed and came back");
                set(model, block, Expectation::Present);
                count += 1;
                bytes += 1_u64 << log2;
            }
            Err(failure) => {
                assert_eq!(failure.kind(), Code::Stale, "{block}: {failure}");
                assert!(
                    expectation != Expectation::Present,
                    "{block} was acknowledged and is gone"
                );
                set(model, block, Expectation::Gone);
            }
        }
    }
    let status = process.store.status();
    assert_eq!((status.blocks, status.used_bytes), (count, bytes), "space leaked or was lost");
}

async fn run_and_crash(world: &World, model: &Shared) {
    let process = Rc::new(world.start().await);
    check_model(&process, model).await;
    // Make some operations so slow that other blocks are put and freed meanwhile.
    world.data.set_rates(FaultRates { slow_ppm: 5_000, ..FaultRates::default() });
    let tasks: Vec<_> = (0..1 + world.rt.random_below(12))
        .map(|_| process.rt.spawn(worker(process.clone(), model.clone())))
        .collect();
    let uptime_us = world.rt.random_below(60_000);
    world.rt.sleep(Duration::from_micros(uptime_us)).await;
    assert!(
        !tasks.iter().any(|task| task.is_finished()) && process.store.problem().is_none(),
        "a worker or the store stopped unexpectedly: {:?}",
        process.store.problem()
    );
    world.rt.kill(process.rt.domain());
    let process = Rc::into_inner(process).expect("its tasks are gone");
    world.data.set_rates(FaultRates::default());
    if world.rt.random_below(2) == 0 {
        world.kill(process);
    } else {
        world.cut_power(process);
    }
}

/// Runs the workload through several crashes, from one seed.
pub fn run(seed: u64) {
    formatted(seed, CHUNKS, |world| async move {
        let model = Shared::default();
        for _ in 0..6 {
            run_and_crash(&world, &model).await;
        }
        let process = world.start().await;
        check_model(&process, &model).await;
    });
}

#[test]
fn acknowledged_blocks_survive_crashes_and_no_space_leaks() {
    for seed in 0..bb_fuzz::cases(8).into() {
        run(seed);
    }
}
