//! Measures whether the commit log limits large writes.
//!
//! Creates a data device and a log as temporary files, and interleaves three workloads:
//!
//! - durable writes of 1 MiB blocks;
//! - the same writes, each followed by its durable log records, as on a server;
//! - the records alone, which gives the block rate that the log could sustain.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;

use bb_commitlog::{
    Class, ClusterUuid, FormatOptions, Log, LogIdentity, LogUuid, Nonce, Options, StreamId,
};
use bb_nvme::{DeviceRef, Durability, UringDevice, create_file};
use bb_runtime::uring::{UringOptions, executor};
use bb_runtime::{Buf, BufPool, Rt, ThreadPool};
use clap::Parser;
use futures_util::future::join_all;

/// Measure whether the commit log limits large writes
#[derive(Parser)]
struct Arguments {
    /// Directory for the device and log files [default: the temporary directory]
    directory: Option<PathBuf>,
}

const MIB: u64 = 1 << 20;
const DATA_BYTES: u64 = 1 << 30;
const LOG_BYTES: u64 = 1 << 30;
const ROUNDS: usize = 7;
/// 1 MiB blocks per round.
const BLOCKS: u64 = 512;
/// Record sets per round of the log-only workload.
const APPENDS: u64 = 4_096;
/// Queue depth: the share of one of four devices when four clients have four parity groups in
/// flight each.
const DEPTH: u64 = 8;
/// Size of a block's put record: 68 bytes, plus 4 for each of 16 chunks.
const PUT_BYTES: usize = 132;
/// Size of a commit record with one fragment. Two of four servers log it for every three blocks.
const COMMIT_BYTES: usize = 281;

type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    Blocks,
    BlocksAndRecords,
    Records,
}

struct Bench {
    rt: Rt,
    data: DeviceRef,
    log: Log,
    block: Buf,
    at: Cell<u64>,
}

impl Bench {
    /// Writes one block, its records, or the block and then its records.
    async fn one(&self, number: u64, workload: Workload) -> Fallible<()> {
        if workload != Workload::Records {
            let offset = self.at.replace((self.at.get() + MIB) % DATA_BYTES);
            self.data.write(offset, self.block.clone(), Durability::Durable).await?;
        }
        if workload != Workload::Blocks {
            self.record(1, PUT_BYTES).await?;
            // Two of four servers log the commit of a group of three blocks.
            if number.is_multiple_of(3) {
                self.record(2, COMMIT_BYTES).await?;
                self.record(2, COMMIT_BYTES).await?;
            }
        }
        Ok(())
    }

    async fn record(&self, stream: u64, bytes: usize) -> Fallible<()> {
        let mut reservation = self.log.admit(Class::Client, bytes).await?;
        let record = [0x5A; COMMIT_BYTES];
        self.log.append(StreamId(stream), &mut reservation, &record[..bytes])?.durable.await?;
        Ok(())
    }

    /// Runs one round and returns blocks (or record sets) per second.
    async fn round(self: &Rc<Self>, workload: Workload) -> Fallible<f64> {
        let count = if workload == Workload::Records { APPENDS } else { BLOCKS };
        let since = self.rt.now();
        let worker = async |first: u64| -> Fallible<()> {
            for number in (first..count).step_by(usize::try_from(DEPTH)?) {
                self.one(number, workload).await?;
            }
            Ok(())
        };
        for result in join_all((0..DEPTH).map(worker)).await {
            result?;
        }
        let rate = count as f64 / self.rt.now().since(since).as_secs_f64();
        // Checkpoint between rounds, so that the log never fills.
        for stream in [1, 2].map(StreamId) {
            self.log.checkpoint(stream, Vec::new())?.durable.await?;
        }
        Ok(rate)
    }
}

fn median(rates: &mut [f64]) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

fn run(directory: &Path) -> Fallible<()> {
    let files = tempfile::TempDir::with_prefix_in("burstbay-bench-log-", directory)?;
    let (data, log) = (files.path().join("data"), files.path().join("log"));
    create_file(&data, DATA_BYTES, true, |_| ())?;
    create_file(&log, LOG_BYTES, false, |_| ())?;
    let (executor, uring) = executor(&UringOptions::for_reactor())?;
    let (rt, pool) = (executor.rt(), BufPool::new(64 << 20, false)?);
    let threads = ThreadPool::new("devices", 2, usize::MAX);
    executor.block_on(async {
        let data: DeviceRef = Rc::new(UringDevice::open(&rt, &uring, &threads, data).await?);
        let log: DeviceRef = Rc::new(UringDevice::open(&rt, &uring, &threads, log).await?);
        let identity =
            LogIdentity { log: LogUuid([1; 16]), cluster: ClusterUuid([2; 16]), nonce: Nonce(3) };
        Log::format(&rt, &pool, &log, &FormatOptions::new(identity), &mut |_, _| ()).await?;
        let log = Log::open(&rt, &pool, &log, Options::default(), &mut ()).await?;
        let mut block = pool.alloc(usize::try_from(MIB)?).await;
        block.fill(0xA5);
        let bench = Rc::new(Bench { rt, data, log, block: block.freeze(), at: Cell::new(0) });
        let mut rates = [Vec::new(), Vec::new(), Vec::new()];
        let mut shares = Vec::new();
        for _ in 0..ROUNDS {
            let blocks = bench.round(Workload::Blocks).await?;
            let both = bench.round(Workload::BlocksAndRecords).await?;
            let records = bench.round(Workload::Records).await?;
            shares.push(both / blocks);
            for (rates, rate) in rates.iter_mut().zip([blocks, both, records]) {
                rates.push(rate);
            }
        }
        let [blocks, both, records] = rates.each_mut().map(|rates| median(rates));
        let stats = bench.log.stats();
        println!("medians of {ROUNDS} rounds, {DEPTH} blocks of 1 MiB in flight, durable:");
        println!("  blocks alone                  {blocks:8.0} MiB/s");
        println!(
            "  blocks, then their records    {both:8.0} MiB/s, {:.2} of the first (per round)",
            median(&mut shares)
        );
        println!("  records alone (equivalent)    {records:8.0} MiB/s");
        println!(
            "  log: {} records in {} groups, {:.0} bytes a group",
            stats.records,
            stats.groups,
            stats.group_bytes as f64 / stats.groups as f64
        );
        Ok(())
    })
}

fn main() -> ExitCode {
    let directory = Arguments::parse().directory.unwrap_or_else(std::env::temp_dir);
    match run(&directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("commit_log: {error}");
            ExitCode::FAILURE
        }
    }
}
