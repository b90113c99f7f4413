//! A byte range of a device, as a device.

use std::cell::RefCell;
use std::rc::Rc;

use bb_runtime::{Buf, BufMut, Rt};

use crate::device::{
    Device, DeviceError, DeviceInfo, DeviceRef, DeviceStats, Durability, IoFuture, OpStats,
    check_range,
};
use crate::health::Health;

/// A slice. Its statistics cover its own operations only.
pub struct DeviceSlice {
    rt: Rt,
    whole: DeviceRef,
    start: u64,
    info: DeviceInfo,
    stats: Rc<RefCell<DeviceStats>>,
}

impl DeviceSlice {
    /// The `bytes` of `whole` from offset `start`.
    ///
    /// # Errors
    /// [`DeviceError::Range`].
    pub fn new(rt: &Rt, whole: DeviceRef, start: u64, bytes: u64) -> Result<Self, DeviceError> {
        check_range(whole.info(), start, bytes)?;
        let info = DeviceInfo { capacity_bytes: bytes, ..whole.info().clone() };
        Ok(Self { rt: rt.clone(), whole, start, info, stats: Rc::default() })
    }

    /// Checks a range, and passes its offset in the whole device to `operation`.
    fn within<T: 'static>(
        &self,
        offset: u64,
        len: u64,
        operation: impl FnOnce(u64) -> IoFuture<T>,
    ) -> IoFuture<T> {
        match check_range(&self.info, offset, len) {
            Ok(()) => operation(self.start + offset),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    /// Records an operation. `select` also learns whether it succeeded.
    fn recorded<T: 'static>(
        &self,
        bytes: u64,
        operation: IoFuture<T>,
        select: impl FnOnce(&mut DeviceStats, bool) -> &mut OpStats + 'static,
    ) -> IoFuture<T> {
        let (rt, stats, began) = (self.rt.clone(), self.stats.clone(), self.rt.cached_now());
        Box::pin(async move {
            let result = operation.await;
            let (ok, took) = (result.is_ok(), rt.cached_now().since(began));
            select(&mut stats.borrow_mut(), ok).record(ok, bytes, took);
            result
        })
    }
}

impl Device for DeviceSlice {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn read(&self, offset: u64, buf: BufMut) -> IoFuture<BufMut> {
        let len = buf.len() as u64;
        let read = self.within(offset, len, |at| self.whole.read(at, buf));
        self.recorded(len, read, |stats, _| &mut stats.read)
    }

    fn write(&self, offset: u64, buf: Buf, durability: Durability) -> IoFuture<()> {
        let len = buf.len() as u64;
        let write = self.within(offset, len, |at| self.whole.write(at, buf, durability));
        self.recorded(len, write, move |stats, ok| {
            stats.durable_writes += u64::from(ok && durability == Durability::Durable);
            &mut stats.write
        })
    }

    fn flush(&self) -> IoFuture<()> {
        self.recorded(0, self.whole.flush(), |stats, _| &mut stats.flush)
    }

    fn unmap(&self, offset: u64, len: u64) -> IoFuture<()> {
        let unmap = self.within(offset, len, |at| self.whole.unmap(at, len));
        self.recorded(len, unmap, |stats, _| &mut stats.unmap)
    }

    fn is_file(&self) -> bool {
        self.whole.is_file()
    }

    fn stats(&self) -> DeviceStats {
        self.stats.borrow().clone()
    }

    fn health(&self) -> Option<Health> {
        self.whole.health()
    }

    fn cache_losses(&self) -> u64 {
        self.whole.cache_losses()
    }

    fn failure(&self) -> Option<String> {
        self.whole.failure()
    }
}

#[cfg(test)]
mod tests {
    use bb_runtime::{BufPool, Executor};

    use super::*;
    use crate::{DeviceLoan, SimDisk, SimDiskOptions};

    #[test]
    fn slice_of_a_lent_device_writes_only_its_range() {
        let executor = Executor::simulated(1);
        let (rt, pool) = (executor.rt(), BufPool::new(2 << 20, false).expect("memory"));
        let disk = SimDisk::new(&rt, &SimDiskOptions::new("disk", 1 << 20));
        let lent = DeviceLoan::new(&rt, disk.attach()).into_device();
        assert!(DeviceSlice::new(&rt, lent.clone(), 8192, 1 << 20).is_err());
        let slice = DeviceSlice::new(&rt, lent, 8192, 8192).expect("it fits");
        executor.block_on(async {
            let mut block = pool.alloc(4096).await;
            block.fill(7);
            let block = block.freeze();
            slice.write(4096, block.clone(), Durability::Cached).await.expect("written");
            slice.flush().await.expect("flushed");
            let beyond = slice.write(8192, block.clone(), Durability::Durable).await;
            assert!(matches!(beyond, Err(DeviceError::Range { .. })));
            assert_eq!(*slice.read(4096, pool.alloc(4096).await).await.expect("read"), *block);
        });
        disk.power_loss();
        assert_eq!(disk.peek(8192, 12288), [[0; 4096], [7; 4096], [0; 4096]].concat());
        let stats = slice.stats();
        assert_eq!((stats.write.count, stats.write.errors, stats.flushes()), (1, 1, 1));
    }
}
