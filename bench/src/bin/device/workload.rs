//! The workloads, run through the `Device` interface.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bb_nvme::{DeviceError, DeviceRef, Durability};
use bb_runtime::{BufPool, Rt};

/// Operations in flight.
pub const DEPTH: usize = 32;
/// Enough for the writes in flight not to overlap.
pub const CAPACITY_BYTES_MIN: u64 = 4 << 20;

/// Writes come first, so that the reads find some written blocks.
pub const WORKLOADS: [Workload; 2] = [
    Workload { pattern: Pattern::Write, bytes: 128 << 10 },
    Workload { pattern: Pattern::RandomRead, bytes: 4 << 10 },
];

#[derive(Clone, Copy)]
pub struct Workload {
    pattern: Pattern,
    /// The size of one operation.
    pub bytes: usize,
}

#[derive(Clone, Copy)]
enum Pattern {
    Write,
    RandomRead,
}

impl Workload {
    /// The access pattern, as `spdk_nvme_perf` and fio name it.
    pub fn pattern_name(self) -> &'static str {
        match self.pattern {
            Pattern::Write => "write",
            Pattern::RandomRead => "randread",
        }
    }

    /// Runs one task per queue slot, as a server does, and returns operations per second.
    pub async fn run(
        self,
        rt: &Rt,
        pool: &BufPool,
        device: &DeviceRef,
        duration: Duration,
    ) -> Result<f64, DeviceError> {
        let bytes = self.bytes as u64;
        let block_count = device.info().capacity_bytes / bytes;
        let (issued, stop) = (Rc::new(Cell::new(0_u64)), Rc::new(Cell::new(false)));
        let mut tasks = Vec::new();
        for _ in 0..DEPTH {
            let mut random = fastrand::Rng::with_seed(rt.random_u64());
            let mut buf = pool.alloc(self.bytes).await;
            random.fill(&mut buf);
            let (device, issued, stop) = (device.clone(), issued.clone(), stop.clone());
            let next = move || (!stop.get()).then(|| issued.replace(issued.get() + 1));
            tasks.push(rt.spawn(async move {
                match self.pattern {
                    Pattern::RandomRead => {
                        while next().is_some() {
                            buf = device.read(random.u64(..block_count) * bytes, buf).await?;
                        }
                    }
                    Pattern::Write => {
                        let data = buf.freeze();
                        while let Some(number) = next() {
                            let offset = number % block_count * bytes;
                            device.write(offset, data.clone(), Durability::Cached).await?;
                        }
                    }
                }
                Ok::<(), DeviceError>(())
            }));
        }
        let start = rt.now();
        rt.sleep(duration).await;
        stop.set(true);
        for task in tasks {
            task.await.expect("no task is aborted")?;
        }
        Ok(issued.get() as f64 / (rt.now() - start).as_secs_f64())
    }
}
