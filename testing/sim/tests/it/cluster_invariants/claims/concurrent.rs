//! Ranks whose calls overlap in time. Each block of the file holds the number of its last write.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bb_client::File;
use bb_sim::world::World;
use bb_transport::Address;

use super::super::{FAILOVER_TIME, FLAGS, REGION_BYTES, home_of, primary};
use super::{Outcome, PATH, Process, ensure, failed, in_job, read, seeds};

const RANKS: u64 = 4;
const CALLS: u64 = 60;
const BLOCKS: u64 = 48;
const BLOCK_BYTES: usize = 2_048;
/// Half of the blocks are in the second region.
const FIRST_OFFSET: u64 = REGION_BYTES - BLOCKS / 2 * BLOCK_BYTES as u64;
/// The time at which a call that has not returned will return.
const LATER: u64 = u64::MAX;

const fn offset_of(block: u64) -> u64 {
    FIRST_OFFSET + block * BLOCK_BYTES as u64
}

struct Write {
    blocks: Range<u64>,
    began: u64,
    returned: u64,
}

/// All writes so far, by their number, on a clock that counts the starts and ends of calls.
struct Model {
    writes: RefCell<Vec<Write>>,
    clock: Cell<u64>,
}

impl Model {
    fn new() -> Self {
        // Write 0 stands for the holes.
        let zeros = Write { blocks: 0..BLOCKS, began: 0, returned: 0 };
        Self { writes: RefCell::new(vec![zeros]), clock: Cell::new(0) }
    }

    fn tick(&self) -> u64 {
        self.clock.update(|time| time + 1);
        self.clock.get()
    }

    async fn write(
        &self,
        world: &World,
        file: &File,
        blocks: Range<u64>,
        is_early: bool,
    ) -> Outcome {
        let number = self.writes.borrow().len();
        let word = u16::try_from(number).expect("few writes").to_le_bytes();
        let data = word.repeat(blocks.clone().count() * BLOCK_BYTES / 2);
        let offset = offset_of(blocks.start);
        self.writes.borrow_mut().push(Write { blocks, began: self.tick(), returned: LATER });
        let range = offset..offset + data.len() as u64;
        let gate = file.write_gate().filter(|_| is_early);
        let pass = gate.and_then(|gate| gate.pass(&range));
        if pass.is_some() {
            // As on a mount, the write returns before the client has it.
            self.writes.borrow_mut()[number].returned = self.tick();
            world.sleep_up_to(Duration::from_millis(20)).await;
        }
        file.pwrite(&data, offset).await.map_err(failed)?;
        let write = &mut self.writes.borrow_mut()[number];
        write.returned = write.returned.min(self.tick());
        Ok(())
    }

    /// The end of the writes that had returned before `time`, or of all that have begun.
    fn size(&self, time: Option<u64>) -> u64 {
        let writes = self.writes.borrow();
        let counted = writes[1..].iter().filter(|write| time.is_none_or(|at| write.returned < at));
        counted.map(|write| offset_of(write.blocks.end)).max().unwrap_or(0)
    }

    async fn check_size(&self, file: &File) -> Outcome {
        let began = self.tick();
        let size = file.size().await.map_err(failed)?;
        let valid = self.size(Some(began))..=self.size(None);
        ensure(valid.contains(&size), || format!("wrong size: {size}, not in {valid:?}"))
    }

    async fn check_read(&self, file: &File, blocks: Range<u64>) -> Outcome {
        let began = self.tick();
        let start = offset_of(blocks.start);
        let end = offset_of(blocks.end);
        let data = read(file, start, blocks.clone().count() * BLOCK_BYTES).await?;
        let valid = self.size(Some(began)).clamp(start, end)..=self.size(None).clamp(start, end);
        let reached = start + data.len() as u64;
        ensure(valid.contains(&reached), || format!("wrong size: {reached}, not in {valid:?}"))?;
        let writes = self.writes.borrow();
        for (block, bytes) in blocks.zip(data.chunks(BLOCK_BYTES)) {
            let number = usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
            let seen = writes.get(number).filter(|write| write.blocks.contains(&block));
            let seen = seen.ok_or_else(|| format!("wrong data: {number} in block {block}"))?;
            let replaces = |later: &Write| {
                later.blocks.contains(&block)
                    && seen.returned < later.began
                    && later.returned < began
            };
            let later = writes.iter().position(replaces);
            ensure(later.is_none(), || {
                format!("wrong data: {number} in block {block}, not {later:?}")
            })?;
        }
        Ok(())
    }
}

async fn run_rank(world: &World, model: &Model, process: &Process, rank: u64) -> Outcome {
    let open = async || process.client().open(PATH, FLAGS, 0o644).await.map_err(failed);
    let mut file = open().await?;
    let mut own_blocks = (rank..BLOCKS).step_by(usize::try_from(RANKS).expect("small")).cycle();
    // A rank that shares its client would have to wait for its neighbour's early writes.
    let is_early = rank == 1;
    for call in 0..CALLS {
        // The file grows during the run.
        let first = world.draw(1 + call * BLOCKS / CALLS);
        let blocks = first..BLOCKS.min(first + 1 + world.draw(4));
        match world.draw(20) {
            0..5 => model.write(world, &file, blocks, is_early).await?,
            5..9 => {
                let block = own_blocks.next().expect("the blocks repeat");
                model.write(world, &file, block..block + 1, is_early).await?;
            }
            9 | 10 => model.check_size(&file).await?,
            11 => {
                file.close().await.map_err(failed)?;
                file = open().await?;
            }
            12 if world.one_in(4) => world.sleep_up_to(Duration::from_secs(2)).await,
            _ => model.check_read(&file, blocks).await?,
        }
        if world.one_in(2) {
            world.sleep_up_to(Duration::from_millis(2)).await;
        }
    }
    model.check_read(&file, 0..BLOCKS).await?;
    file.close().await.map_err(failed)
}

/// Delays and loses messages, and then kills a primary.
async fn inject_faults(world: &World, fid: bb_proto::Fid) {
    // The owner of the directory is the first client.
    let any_rank = || Address::from(format!("client{}", 2 + world.draw(RANKS - 1)).as_str());
    world.net.slow_down(&any_rank(), Duration::from_millis(20));
    for _ in 0..world.draw(8) {
        world.sleep_up_to(Duration::from_millis(50)).await;
        world.net.reset_between(&any_rank(), &primary(world, home_of(fid, 0)).address);
    }
    if world.one_in(2) {
        let machine = primary(world, home_of(fid, u32::from(world.one_in(3))));
        machine.take_out();
        world.rt.sleep(FAILOVER_TIME).await;
        machine.bring_back();
    }
}

pub(super) fn run(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let model = Rc::new(Model::new());
        let mut processes = Vec::new();
        for _ in 1..RANKS {
            processes.push(Rc::new(Process::start(&world).await));
        }
        // Two ranks share a client, as on a mount.
        processes.push(processes[0].clone());
        let start = |(rank, process): (u64, &Rc<Process>)| {
            let world = world.clone();
            let model = model.clone();
            let own = process.clone();
            process.process.rt.spawn(async move { run_rank(&world, &model, &own, rank).await })
        };
        let tasks: Vec<_> = (0..).zip(&processes).map(start).collect();
        while model.size(None) == 0 {
            world.rt.sleep(Duration::from_millis(1)).await;
        }
        let file = processes[0].client().open(PATH, libc::O_RDONLY, 0).await.map_err(failed)?;
        inject_faults(&world, file.fid()).await;
        for task in tasks {
            task.await.expect("the rank is alive")?;
        }
        let file = processes[0].client().open(PATH, libc::O_RDONLY, 0).await.map_err(failed)?;
        model.check_read(&file, 0..BLOCKS).await
    })
}

#[test]
fn invariant_27_concurrent_calls_see_all_returned_writes_despite_faults() {
    seeds(12).try_for_each(run).unwrap_or_else(|violation| panic!("{violation}"));
}

/// Two ranks keep rewriting their records, and a third reads and then overwrites both.
pub(super) fn take_turns(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let is_over = Rc::new(Cell::new(false));
        let mut writers = Vec::new();
        for block in 0..2 {
            let process = Process::start(&world).await;
            let file = process.open(PATH).await;
            let is_over = is_over.clone();
            let world = world.clone();
            writers.push(process.process.rt.spawn(async move {
                while !is_over.get() {
                    file.pwrite(&[1; BLOCK_BYTES], offset_of(block)).await?;
                    world.sleep_up_to(Duration::from_micros(200)).await;
                }
                file.close().await
            }));
        }
        let process = Process::start(&world).await;
        // Its messages take longer than the others' writes.
        world.net.slow_down(&Address::from("client4"), Duration::from_millis(20));
        let file = process.open(PATH).await;
        let calls = async {
            for _ in 0..3 {
                read(&file, offset_of(0), 2 * BLOCK_BYTES).await?;
                file.pwrite(&[2; 2 * BLOCK_BYTES], offset_of(0)).await.map_err(failed)?;
            }
            Outcome::Ok(())
        };
        let outcome = world.rt.timeout(Duration::from_secs(3), calls).await;
        is_over.set(true);
        for writer in writers {
            writer.await.expect("the writer is alive").map_err(failed)?;
        }
        outcome.map_err(|_| "the third rank starves".to_owned())?
    })
}

#[test]
fn invariant_27_busy_writers_starve_neither_a_read_nor_a_write() {
    assert_eq!(take_turns(0), Ok(()));
}
