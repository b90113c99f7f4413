//! Strict opens (invariant 24). Ranks overwrite the records of one file and read each other's,
//! without any fsync. Every byte of a record holds the number of its write.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_client::File;
use bb_proto::meta::Residency;
use bb_runtime::{Executor, JoinHandle};
use bb_sim::scenario::profile::Scenario;
use bb_sim::world::{ClientProcess, Setup, World};

use super::{FAILOVER_TIME, FLAGS, client, home_of, primary};

const PATH: &[u8] = b"/job/shared";
const RANKS: usize = 4;
const RECORDS: u64 = 12;
/// The records fill three regions, and one spans a boundary.
const STRIDE_BYTES: u64 = 260_000;
const OPERATIONS: u64 = 48;
/// Longer than the lease of a session.
const LONG_PAUSE: Duration = Duration::from_secs(90);

type Outcome = Result<(), String>;

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    Pause,
    Failover,
    Purge,
    Death,
}

struct Record {
    range: Range<u64>,
    /// The numbers of the last write that has begun, and of the last one that has returned.
    begun: Cell<u8>,
    returned: Cell<u8>,
}

struct Model(Vec<Record>);

impl Model {
    fn new() -> Self {
        let lengths = [47_008, 100, 9_000, 150_000].into_iter().cycle();
        let record = |(index, len)| {
            let start = index * STRIDE_BYTES;
            Record { range: start..start + len, begun: Cell::new(0), returned: Cell::new(0) }
        };
        Self((0..RECORDS).zip(lengths).map(record).collect())
    }

    fn size(&self, number: fn(&Record) -> u8) -> u64 {
        self.0.iter().rfind(|record| number(record) > 0).map_or(0, |record| record.range.end)
    }

    async fn write(&self, file: &File, record: &Record) {
        let number = record.begun.get() + 1;
        record.begun.set(number);
        let data = vec![number; record.range.clone().count()];
        file.pwrite(&data, record.range.start).await.expect("writes");
        record.returned.set(number);
    }

    async fn read(&self, file: &File, record: &Record) -> Outcome {
        let Range { start, end } = record.range;
        let oldest = record.returned.get();
        let size_min = self.size(|record| record.returned.get());
        let mut data = vec![0xff; record.range.clone().count()];
        let len = file.pread(&mut data, start).await.expect("reads");
        let size_max = self.size(|record| record.begun.get());
        let reached = start + len as u64;
        if !(size_min.clamp(start, end)..=size_max.clamp(start, end)).contains(&reached) {
            return Err(format!("wrong size: {len} bytes at {start} of {size_min} to {size_max}"));
        }
        // The size must not get ahead of the data, which would show as zeros in the last record.
        let valid = oldest.max((end == size_max).into())..=record.begun.get();
        let mut samples = data[..len].iter().rev().step_by(97);
        match samples.find(|byte| !valid.contains(byte)) {
            Some(byte) => Err(format!("wrong data: write {byte} at {start}, not {valid:?}")),
            None => Ok(()),
        }
    }
}

struct Rank {
    process: Rc<ClientProcess>,
    file: Rc<File>,
}

impl Rank {
    fn start(&self, world: Rc<World>, model: Rc<Model>) -> JoinHandle<Outcome> {
        let file = self.file.clone();
        self.process.rt.spawn(async move {
            for step in 0..OPERATIONS {
                // The file grows during the round, and half of the calls are near its end.
                let last = step * RECORDS / OPERATIONS;
                let index = if world.one_in(2) { last } else { world.draw(last + 1) };
                let record = &model.0[usize::try_from(index).expect("small")];
                if world.one_in(3) && record.begun == record.returned {
                    model.write(&file, record).await;
                } else {
                    model.read(&file, record).await?;
                }
                world.sleep_up_to(Duration::from_millis(1)).await;
            }
            Ok(())
        })
    }
}

/// The other ranks must finish while the last one is stopped or dead.
async fn round(world: &Rc<World>, ranks: &[Rank], fault: Fault) -> Outcome {
    let file = &ranks[0].file;
    file.truncate(0).await.expect("truncates");
    let model = Rc::new(Model::new());
    let mut tasks: Vec<_> =
        ranks.iter().map(|rank| rank.start(world.clone(), model.clone())).collect();
    let last_task = tasks.pop().expect("a rank");
    let last = &ranks[RANKS - 1].process;
    let onset = world.draw(RECORDS - 2) * STRIDE_BYTES;
    while model.size(|record| record.begun.get()) <= onset && !last_task.is_finished() {
        world.sleep_up_to(Duration::from_millis(1)).await;
    }
    let frozen = matches!(fault, Fault::Pause).then(|| last.rt.freeze());
    match fault {
        Fault::None | Fault::Pause => {}
        Fault::Death => world.kill_client(last),
        Fault::Failover => {
            let machine = primary(world, home_of(file.fid(), world.one_in(2).into()));
            machine.take_out();
            world.rt.sleep(FAILOVER_TIME).await;
            machine.bring_back();
        }
        Fault::Purge => {
            let sync = file.start(Residency::Sync, 0, 0, 0).await.expect("starts");
            sync.wait(|_| {}).await.expect("syncs");
            let purge = file.start(Residency::Purge, 0, 0, 0).await.expect("starts");
            purge.wait(|_| {}).await.expect("purges");
        }
    }
    for task in tasks {
        task.await.expect("alive")?;
    }
    if frozen.is_some() && world.one_in(2) {
        world.rt.sleep(LONG_PAUSE).await;
    }
    drop(frozen);
    if !matches!(fault, Fault::Death) {
        last_task.await.expect("alive")?;
    }
    for record in &model.0 {
        model.read(file, record).await?;
    }
    Ok(())
}

/// The seed also chooses the kind of directory.
fn run(seed: u64) -> Outcome {
    let executor = Executor::simulated(seed);
    let rt = executor.rt();
    executor.block_on(async {
        let setup = Setup::draw(&rt, Scenario::NodesCalm);
        let setup = Setup { nodes: 4, devices: 2, data: 2, parity: 1, partitions: 8, ..setup };
        let world = World::new(&rt, setup);
        world.start_cluster(0).await.expect("a cluster");
        rt.sleep(FAILOVER_TIME * 2).await;
        let owner = &client(&world).await.client;
        owner.mkdir(b"/job", 0o755).await.expect("mkdir");
        match seed % 3 {
            0 => {}
            1 => drop(owner.cache_tree(b"/job").await.expect("a tree")),
            _ => drop(owner.write_back_tree(b"/job").await.expect("a tree")),
        }
        let mut ranks: Vec<Rank> = Vec::new();
        for number in 0..RANKS {
            // Two ranks share a client, as on a mount.
            let process = if number == 1 { ranks[0].process.clone() } else { client(&world).await };
            let file = process.client.open(PATH, FLAGS, 0o644).await.expect("opens");
            file.make_strict().await.expect("becomes strict");
            ranks.push(Rank { process, file: Rc::new(file) });
        }
        for fault in [Fault::None, Fault::Pause, Fault::Purge, Fault::Failover, Fault::Death] {
            let outcome = round(&world, &ranks, fault).await;
            outcome.map_err(|violation| format!("seed {seed}, {fault:?}: {violation}"))?;
        }
        Ok(())
    })
}

#[test]
fn invariant_24_strict_reads_see_all_returned_writes_despite_faults() {
    let chosen = std::env::var("BB_SEEDS").ok().and_then(|text| text.parse().ok());
    assert_eq!((0..chosen.unwrap_or(bb_fuzz::cases(28).into())).try_for_each(run), Ok(()));
}

#[cfg(feature = "mutants")]
#[test]
fn invariant_24_mutants_are_detected() {
    use bb_mutants::Mutant;
    for (mutant, expected) in [
        (Mutant::BufferStrictWrite, "wrong"),
        (Mutant::SkipStrictSize, "wrong size"),
        (Mutant::CacheStrictMap, "wrong data"),
        (Mutant::CacheStrictSize, "wrong"),
    ] {
        let _injection = mutant.inject();
        let violation = (0..6).try_for_each(run).expect_err("the mutant is detected");
        assert!(violation.contains(expected), "{mutant:?}: {violation}");
    }
}
