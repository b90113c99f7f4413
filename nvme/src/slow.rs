//! A wrapper that slows a device down, for testing the code that avoids slow devices. It is used
//! only on request.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use bb_runtime::{Buf, BufMut, Rt};
use futures_util::future::join_all;

use crate::device::{
    Device, DeviceError, DeviceInfo, DeviceRef, DeviceStats, Durability, IoFuture,
};
use crate::health::Health;

type StartedOp = Pin<Box<dyn Future<Output = Box<dyn FnOnce()>>>>;
/// Starts a queued operation. The resulting future yields a closure that delivers the result.
type QueuedOp = Box<dyn FnOnce() -> StartedOp>;

/// A device that is `factor` times slower than the one it wraps, at any queue depth.
///
/// Operations run in batches. All queued operations start together. If the batch takes time T, its
/// results are delivered after `factor` × T, and only then does the next batch start. This scales
/// both the latency and the throughput. Delaying each operation separately would leave a deep queue
/// as fast as before.
pub struct SlowDevice {
    queue: Rc<Queue>,
    inner: DeviceRef,
}

struct Queue {
    rt: Rt,
    factor: u32,
    waiting: RefCell<Vec<QueuedOp>>,
    running: Cell<bool>,
}

impl SlowDevice {
    /// Wraps `inner` and makes it `factor` times slower.
    pub fn new(rt: &Rt, inner: DeviceRef, factor: u32) -> Self {
        let (waiting, running) = (RefCell::default(), Cell::new(false));
        Self { queue: Rc::new(Queue { rt: rt.clone(), factor, waiting, running }), inner }
    }

    fn submit<T: 'static>(
        &self,
        begin: impl FnOnce(DeviceRef) -> IoFuture<T> + 'static,
    ) -> IoFuture<T> {
        let (sender, receiver) = futures_channel::oneshot::channel();
        let inner = self.inner.clone();
        self.queue.waiting.borrow_mut().push(Box::new(move || {
            let operation = begin(inner);
            Box::pin(async move {
                let result = operation.await;
                // The caller may have dropped its future.
                Box::new(move || drop(sender.send(result))) as Box<dyn FnOnce()>
            })
        }));
        if !self.queue.running.replace(true) {
            let queue = self.queue.clone();
            // Dropping the handle leaves the task running.
            drop(self.queue.rt.spawn(async move { queue.run().await }));
        }
        Box::pin(async move {
            let ended = || DeviceError::Failed("its reactor has stopped".to_owned());
            receiver.await.unwrap_or_else(|_| Err(ended()))
        })
    }
}

impl Queue {
    async fn run(&self) {
        loop {
            let batch = self.waiting.take();
            if batch.is_empty() {
                self.running.set(false);
                return;
            }
            let start = self.rt.now();
            let completions = join_all(batch.into_iter().map(|begin| begin())).await;
            let took = self.rt.now() - start;
            self.rt.sleep(took * self.factor.saturating_sub(1)).await;
            completions.into_iter().for_each(|deliver| deliver());
        }
    }
}

impl Device for SlowDevice {
    fn info(&self) -> &DeviceInfo {
        self.inner.info()
    }

    fn read(&self, offset: u64, buf: BufMut) -> IoFuture<BufMut> {
        self.submit(move |inner| inner.read(offset, buf))
    }

    fn write(&self, offset: u64, buf: Buf, durability: Durability) -> IoFuture<()> {
        self.submit(move |inner| inner.write(offset, buf, durability))
    }

    fn flush(&self) -> IoFuture<()> {
        self.submit(move |inner| inner.flush())
    }

    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()> {
        self.submit(move |inner| inner.unmap(offset, len))
    }

    fn is_file(&self) -> bool {
        self.inner.is_file()
    }

    fn deallocate(&self, offset: u64, len: u64) -> IoFuture<()> {
        self.submit(move |inner| inner.deallocate(offset, len))
    }

    fn stats(&self) -> DeviceStats {
        self.inner.stats()
    }

    fn health(&self) -> Option<Health> {
        self.inner.health()
    }

    fn cache_losses(&self) -> u64 {
        self.inner.cache_losses()
    }

    fn failure(&self) -> Option<String> {
        self.inner.failure()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bb_runtime::{BufPool, Executor};

    use super::*;
    use crate::sim::{SimDisk, SimDiskOptions, SimLatency};

    /// The time for `writes` concurrent writes and a flush after them.
    fn time(factor: u32, writes: u64) -> Duration {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let pool = BufPool::new(4 << 20, false).unwrap();
        let latency = SimLatency { jitter: Duration::ZERO, ..SimLatency::default() };
        let options = SimDiskOptions { latency, ..SimDiskOptions::new("d", 4 << 20) };
        let disk = SimDisk::new(&rt, &options);
        executor.block_on(async move {
            let device = SlowDevice::new(&rt, disk.attach(), factor);
            let start = rt.now();
            let write = |i: u64| {
                let buf = pool.try_alloc(4096).unwrap().freeze();
                device.write(i * 4096, buf, Durability::Cached)
            };
            for written in join_all((0..writes).map(write)).await {
                written.unwrap();
            }
            device.flush().await.unwrap();
            let took = rt.now() - start;
            assert!(disk.is_durable(0, writes * 4096), "the flush reaches the inner device");
            assert_eq!(device.stats().write.count, writes);
            took
        })
    }

    #[test]
    fn slowdown_applies_at_any_queue_depth() {
        for writes in [1, 64] {
            let ratio = time(10, writes).as_secs_f64() / time(1, writes).as_secs_f64();
            assert!((9.9..10.1).contains(&ratio), "{writes} writes: {ratio}");
        }
    }

    #[test]
    fn later_operation_waits_for_the_current_batch() {
        let executor = Executor::simulated(1);
        let rt = executor.rt();
        let pool = BufPool::new(4 << 20, false).unwrap();
        let disk = SimDisk::new(&rt, &SimDiskOptions::new("d", 4 << 20));
        executor.block_on(async move {
            let device = SlowDevice::new(&rt, disk.attach(), 10);
            let write = |i: u64| {
                let buf = pool.try_alloc(4096).unwrap().freeze();
                device.write(i * 4096, buf, Durability::Cached)
            };
            let first = write(0);
            rt.sleep(Duration::from_micros(100)).await;
            let second = write(1);
            first.await.unwrap();
            assert_eq!(device.stats().write.count, 1, "the second one is not done yet");
            second.await.unwrap();
            assert_eq!(device.stats().write.count, 2);
        });
    }
}
