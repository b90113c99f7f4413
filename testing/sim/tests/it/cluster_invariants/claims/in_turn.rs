//! Ranks make one call at a time on a shared file. Every result must be that of a local file.

use std::rc::Rc;
use std::time::Duration;

use bb_client::File;
use bb_proto::meta::Residency;
use bb_sim::world::World;

use super::super::{FAILOVER_TIME, FLAGS, REGION_BYTES, client, home_of, primary};
use super::{LONG_PAUSE, Outcome, PATH, Process, ensure, failed, in_job, read, seeds};

const RANKS: usize = 4;
const STEPS: u32 = 160;
/// Most calls are near the start of the file, or near one of these many ends of a region.
const REGIONS: u64 = 3;
const NEIGHBOURHOOD_BYTES: u64 = 24_000;

struct Rank {
    process: Rc<Process>,
    file: File,
}

struct Job {
    world: Rc<World>,
    ranks: Vec<Rank>,
    /// The contents of a local file after the same calls.
    model: Vec<u8>,
    /// The value of the bytes of the last write.
    value: u8,
    /// The steps so far, for the report of a violation.
    history: Vec<String>,
    /// When the cluster has recovered from the last failover.
    whole_at: bb_runtime::Instant,
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("the file is small")
}

impl Job {
    fn size(&self) -> u64 {
        self.model.len() as u64
    }

    fn offset(&self) -> u64 {
        let centre = match self.world.draw(REGIONS + 2) {
            region @ 0..=REGIONS => region * REGION_BYTES,
            _ => self.size(),
        };
        centre.saturating_sub(NEIGHBOURHOOD_BYTES / 2) + self.world.draw(NEIGHBOURHOOD_BYTES)
    }

    fn len(&self) -> usize {
        let longest = [16, 3_000, 3_000, 40_000][index(self.world.draw(4))];
        1 + index(self.world.draw(longest))
    }

    /// Enters a write in the model, and returns its data.
    fn data(&mut self, offset: u64, len: usize) -> Vec<u8> {
        self.value = self.value % 250 + 1;
        let end = index(offset) + len;
        self.model.resize(self.model.len().max(end), 0);
        self.model[index(offset)..end].fill(self.value);
        self.history.push(format!("write {} to {offset}..{end}", self.value));
        vec![self.value; len]
    }

    async fn write(&mut self, rank: usize, offset: u64, len: usize) -> Outcome {
        let data = self.data(offset, len);
        self.ranks[rank].file.pwrite(&data, offset).await.map(drop).map_err(failed)
    }

    /// Writes a stream or a series, whose prediction then turns out wrong.
    async fn write_pattern(&mut self, rank: usize) -> Outcome {
        let first = self.offset();
        let len = 1 + self.world.draw(600);
        let stride = len * (1 + self.world.draw(3));
        for record in 0..3 + self.world.draw(6) {
            self.write(rank, first + record * stride, index(len)).await?;
        }
        Ok(())
    }

    async fn append(&mut self, rank: usize) -> Outcome {
        let data = self.data(self.size(), self.len());
        let file = &self.ranks[rank].file;
        file.set_append(true);
        let appended = file.pwrite(&data, 0).await;
        file.set_append(false);
        appended.map(drop).map_err(failed)
    }

    async fn check_read(&self, file: &File, offset: u64, len: usize) -> Outcome {
        let expected = self.model.get(index(offset)..).unwrap_or_default();
        let expected = &expected[..len.min(expected.len())];
        let data = read(file, offset, len).await?;
        ensure(data.len() == expected.len(), || {
            format!("wrong size: {} bytes at {offset}, not {}", data.len(), expected.len())
        })?;
        ensure(data == expected, || {
            let at = (0..data.len()).find(|at| data[*at] != expected[*at]).unwrap_or(0);
            format!("wrong data: {} at {}, not {}", data[at], index(offset) + at, expected[at])
        })
    }

    async fn check_size(&self, file: &File) -> Outcome {
        let size = match self.world.one_in(2) {
            true => file.size().await.map_err(failed)?,
            false => file.fstat().await.map_err(failed)?.size,
        };
        ensure(size == self.size(), || format!("wrong size: {size}, not {}", self.size()))
    }

    async fn truncate(&mut self, rank: usize) -> Outcome {
        let size = self.offset();
        self.model.resize(index(size), 0);
        let Rank { process, file } = &self.ranks[rank];
        let is_by_path = self.world.one_in(3);
        self.history.push(format!("truncate to {size}, by path: {is_by_path}"));
        match is_by_path {
            true => process.client().truncate(PATH, size).await.map_err(failed),
            false => file.truncate(size).await.map_err(failed),
        }
    }

    async fn extend(&mut self, rank: usize) -> Outcome {
        let end = self.offset() + 1;
        self.model.resize(self.model.len().max(index(end)), 0);
        self.history.push(format!("allocate to {end}"));
        self.ranks[rank].file.allocate(0, 0, end).await.map_err(failed)
    }

    async fn reopen(&mut self, rank: usize) -> Outcome {
        let truncates = self.world.one_in(4);
        self.history.push(format!("reopen, with O_TRUNC: {truncates}"));
        let Rank { process, file } = self.ranks.remove(rank);
        file.close().await.map_err(failed)?;
        let flags = if truncates { FLAGS | libc::O_TRUNC } else { FLAGS };
        let file = process.client().open(PATH, flags, 0o644).await.map_err(failed)?;
        self.ranks.insert(rank, Rank { process, file });
        self.model.truncate(if truncates { 0 } else { usize::MAX });
        Ok(())
    }

    /// A strict client, which claims nothing, takes part for a few calls.
    async fn visit(&mut self, rank: usize) -> Outcome {
        self.history.push("a strict client opens".into());
        let visitor = client(&self.world).await;
        visitor.client.set_strict(true);
        let file = visitor.client.open(PATH, FLAGS, 0o644).await.map_err(failed)?;
        let offset = self.offset();
        let len = self.len();
        for _ in 0..2 {
            self.check_read(&file, offset, len).await?;
            self.write(rank, offset, len).await?;
            self.check_read(&file, offset, len).await?;
            file.pwrite(&self.data(offset, len), offset).await.map_err(failed)?;
            self.check_read(&self.ranks[rank].file, offset, len).await?;
        }
        file.close().await.map_err(failed)?;
        visitor.client.clone().disconnect().await.map_err(failed)
    }

    /// Suspends the whole job. One rank is resumed first, and reads the others' data.
    async fn suspend(&mut self, rank: usize) -> Outcome {
        self.history.push("suspend".into());
        let first = &self.ranks[rank];
        let mut others: Vec<_> = self.ranks.iter().map(|rank| &rank.process).collect();
        others.retain(|process| !Rc::ptr_eq(process, &first.process));
        others.dedup_by_key(|process| Rc::as_ptr(process));
        let others: Vec<_> = others.iter().map(|other| other.process.rt.freeze()).collect();
        let frozen = first.process.process.rt.freeze();
        self.world.rt.sleep(LONG_PAUSE).await;
        drop(frozen);
        let rt = self.world.rt.clone();
        self.world.rt.spawn(async move {
            rt.sleep(Duration::from_secs(2)).await;
            drop(others);
        });
        self.check_read(&first.file, self.size().saturating_sub(50_000), 60_000).await?;
        self.world.rt.sleep(Duration::from_secs(3)).await;
        Ok(())
    }

    /// Kills the primary of the file's record, or of a region.
    fn fail_over(&mut self) {
        self.history.push("failover".into());
        let region = u32::from(self.world.one_in(3));
        let machine = primary(&self.world, home_of(self.ranks[0].file.fid(), region));
        machine.take_out();
        let rt = self.world.rt.clone();
        self.whole_at = rt.now() + 4 * FAILOVER_TIME;
        self.world.rt.spawn(async move {
            rt.sleep(FAILOVER_TIME).await;
            machine.bring_back();
        });
    }

    async fn purge(&mut self, rank: usize) -> Outcome {
        self.history.push("sync and purge".into());
        for operation in [Residency::Sync, Residency::Purge] {
            let started = self.ranks[rank].file.start(operation, 0, 0, 0).await.map_err(failed)?;
            started.wait(|_| {}).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn step(&mut self, rank: usize) -> Outcome {
        // After a crash, a rank without claims would not wait for the others to be resumed.
        let is_calm = self.world.rt.now() >= self.whole_at;
        match self.world.draw(100) {
            0..22 => self.write(rank, self.offset(), self.len()).await?,
            22..32 => self.write_pattern(rank).await?,
            32..39 => self.append(rank).await?,
            39..45 => self.check_size(&self.ranks[rank].file).await?,
            45..48 => self.truncate(rank).await?,
            48..50 => self.extend(rank).await?,
            50..54 => self.reopen(rank).await?,
            54..56 => self.ranks[rank].file.fsync().await.map_err(failed)?,
            56..60 => self.world.sleep_up_to(Duration::from_secs(3)).await,
            60 if is_calm => self.visit(rank).await?,
            61 | 62 if is_calm => self.suspend(rank).await?,
            63 if is_calm => self.fail_over(),
            64 => self.purge(rank).await?,
            _ => {
                let offset = self.offset();
                let len = self.len();
                self.history.push(format!("read {len} at {offset}"));
                self.check_read(&self.ranks[rank].file, offset, len).await?;
            }
        }
        Ok(())
    }

    async fn run(&mut self) -> Outcome {
        let mut rank = 0;
        for _ in 0..STEPS {
            if self.world.one_in(2) {
                rank = index(self.world.draw(self.ranks.len() as u64));
                self.history.push(format!("rank {rank}:"));
            }
            let stepped = self.step(rank).await;
            let sizes: Vec<_> = self.ranks.iter().map(|rank| rank.file.size_hint()).collect();
            self.history.push(format!("{:?}: sizes {sizes:?}", self.world.rt.now()));
            stepped?;
        }
        for Rank { file, .. } in std::mem::take(&mut self.ranks) {
            file.close().await.map_err(failed)?;
        }
        self.history.push("all close".into());
        let reader = client(&self.world).await;
        let file = reader.client.open(PATH, libc::O_RDONLY, 0).await.map_err(failed)?;
        self.check_read(&file, 0, self.model.len() + 1).await
    }
}

pub(super) fn run(seed: u64) -> Outcome {
    in_job(seed, async |world| {
        let mut ranks: Vec<Rank> = Vec::new();
        for number in 0..2 + world.draw(RANKS as u64 - 1) {
            // The last two of four ranks share a client, as on a mount.
            let process = match ranks.last().filter(|_| number == 3) {
                Some(neighbour) => neighbour.process.clone(),
                None => Rc::new(Process::start(&world).await),
            };
            let file = process.client().open(PATH, FLAGS, 0o644).await.map_err(failed)?;
            ranks.push(Rank { process, file });
        }
        let whole_at = world.rt.now();
        let mut job =
            Job { world, ranks, model: Vec::new(), value: 0, history: Vec::new(), whole_at };
        let outcome = job.run().await;
        let last_steps = &job.history[job.history.len().saturating_sub(40)..];
        outcome.map_err(|violation| format!("{violation}, after {last_steps:?}"))
    })
}

#[test]
fn invariant_27_calls_in_turn_have_the_results_of_a_local_file() {
    seeds(9).try_for_each(run).unwrap_or_else(|violation| panic!("{violation}"));
}
